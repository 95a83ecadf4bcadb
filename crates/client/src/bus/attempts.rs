//! A worker of sagas: takes attempts of one step from the broker, calls the handler, and reports the outcomes.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use quorate_proto::v1 as pb;
use quorate_proto::v1::report_saga_step_request::Outcome;
use quorate_types::saga::TEXT_BYTES_MAX;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, warn};

use super::handler::StepHandler;
use super::{Parts, RawAttempt};
use crate::outage::{OutageLog, is_outage};
use crate::wire::{duration, wire_duration};
use crate::{ClientError, HandlerError, Reason};

/// The pause before a request to take an attempt, or to report its outcome, is sent again during an outage.
const OUTAGE_PAUSE: Duration = Duration::from_millis(200);

/// The pause after an attempt was returned because taking it was too slow. Taking the next attempt at once would add to
/// the load of a cluster that is already slow.
const SLOW_CLAIM_PAUSE: Duration = Duration::from_secs(1);

/// How long the broker holds a poll open while no step is due. A stopping bus lets the poll end instead of cancelling
/// it, because a token in a lost response would delay its saga.
const POLL_WAIT: Duration = Duration::from_secs(1);

/// The broker's limit on the tokens of one poll. Each token lets a worker take one attempt of a step.
const TOKENS_MAX: usize = 100;

/// How long a handler may outlast its time limit before it is logged as hung.
const HUNG_AFTER: Duration = Duration::from_secs(1);

/// Polls for attempts of `step` and runs them, until the bus stops. Each running attempt holds one of `permits`, which
/// limit the handler's concurrency.
pub(super) async fn take_attempts(
    parts: &Arc<Parts>,
    step: &str,
    handler: &StepHandler,
    permits: &Arc<Semaphore>,
) -> Result<(), ClientError> {
    while parts.stopping.run_until_cancelled(permits.acquire()).await.is_some() {
        let request = &pb::PollSagaStepsRequest {
            bus: parts.name.clone(),
            step: step.to_owned(),
            max_tokens: permits.available_permits().min(TOKENS_MAX).try_into().unwrap_or(1),
            wait: Some(wire_duration(POLL_WAIT)),
            consumer_name: parts.client.consumer_name.to_string(),
        };

        // Retries end sooner than usual, so that an outage doesn't delay the stop.
        let time = 2 * parts.client.router().retry().attempt;
        let polled = parts.sagas.call_within("PollSagaSteps", "", time, |mut service| async move {
            service.poll_saga_steps(request.clone()).await
        });

        for token in polled.await?.tokens {
            let permit = Arc::clone(permits).acquire_owned().await;
            let parts_of_task = Arc::clone(parts);
            let step = step.to_owned();
            let handler = Arc::clone(handler);
            parts.work.spawn(async move {
                if let Some((sent, attempt)) = take(&parts_of_task, &token).await {
                    let outcome = run(&parts_of_task, &step, &handler, &attempt, sent).await;
                    let is_returned = matches!(outcome, Ok(Outcome::Untouched(_)));
                    report(&parts_of_task, token, &attempt, outcome).await;
                    if is_returned {
                        parts_of_task.stopping.run_until_cancelled(sleep(SLOW_CLAIM_PAUSE)).await;
                    }
                }
                drop(permit);
            });
        }
    }
    Ok(())
}

/// Claims the attempt that `token` stands for. Keeps trying through an outage, because a claim whose response is lost
/// would count as a failed attempt. Returns the time at which the successful request was sent, and the attempt.
async fn take(parts: &Parts, token: &str) -> Option<(Instant, pb::SagaAttempt)> {
    let request = &pb::TakeSagaStepRequest { bus: parts.name.clone(), token: token.to_owned() };
    let time = parts.client.router().retry().total;
    let mut log = OutageLog::default();
    loop {
        let taken = parts.sagas.call_within("TakeSagaStep", "", time, |mut service| async move {
            let sent = Instant::now();
            Ok(service.take_saga_step(request.clone()).await?.map(|response| Some(sent).zip(response.attempt)))
        });
        match taken.await {
            Ok(taken) => return taken,
            Err(error) if is_worth_repeating(parts, &error) => {
                log.warn(&parts.name, &error);
                sleep(OUTAGE_PAUSE).await;
            }
            Err(error) => {
                warn!(token, %error, "a saga's step can't be taken");
                return None;
            }
        }
    }
}

fn is_worth_repeating(parts: &Parts, error: &ClientError) -> bool {
    is_outage(error) && !parts.stopping.is_cancelled()
}

/// Calls the handler for one attempt, and returns the outcome to report. The attempt's lease is counted from `sent`,
/// when the request that claimed it was sent. If the lease leaves less than half of the step's timeout, or the bus is
/// stopping, the handler isn't called and the outcome is `Untouched`.
async fn run(
    parts: &Parts,
    step: &str,
    handler: &StepHandler,
    attempt: &pb::SagaAttempt,
    sent: Instant,
) -> Result<Outcome, HandlerError> {
    let claim_time = sent.elapsed();
    let Some(limit) = time_limit(attempt, claim_time) else {
        let saga = &attempt.saga_id;
        let timeout = duration(attempt.timeout.unwrap_or_default());
        warn!(saga, step, ?claim_time, ?timeout, "a saga's step is returned: taking it was too slow for its timeout");
        return Ok(Outcome::Untouched(true));
    };
    if parts.stopping.is_cancelled() {
        return Ok(Outcome::Untouched(true));
    }
    let handled = call_handler(handler, attempt, limit);
    #[cfg(feature = "otel")]
    let handled = {
        let trace = [attempt.traceparent.as_str(), attempt.tracestate.as_str()];
        crate::otel::within(crate::otel::process_step(parts.sagas.topic(), trace), handled)
    };
    let result = handled.await.inspect_err(|error| {
        warn!(saga = attempt.saga_id, step, attempt = attempt.attempt, error = error.text, "an attempt failed");
    })?;
    // The result of a compensation isn't stored.
    Ok(Outcome::Result(if step.starts_with("undo:") { String::new() } else { result }))
}

/// How long an attempt may take, after claiming it took `claim_time`; `None` if that is too short to begin it.
fn time_limit(attempt: &pb::SagaAttempt, claim_time: Duration) -> Option<Duration> {
    let timeout = duration(attempt.timeout.unwrap_or_default());
    let limit = duration(attempt.lease.unwrap_or_default()).saturating_sub(claim_time).min(timeout);
    (limit >= timeout / 2).then_some(limit)
}

/// Reports the outcome of an attempt. Keeps trying through an outage, because a step that succeeded counts as failed if
/// its report is lost.
async fn report(parts: &Parts, token: String, attempt: &pb::SagaAttempt, outcome: Result<Outcome, HandlerError>) {
    let permanent = outcome.as_ref().is_err_and(|error| error.is_permanent);
    let outcome = Some(outcome.unwrap_or_else(|error| failed(&error.text)));
    let mut request = pb::ReportSagaStepRequest { bus: parts.name.clone(), token, outcome, permanent };
    let saga = &attempt.saga_id;
    let time = parts.client.router().retry().total;
    let mut log = OutageLog::default();
    loop {
        let asked = &request;
        let reported = parts.sagas.call_within("ReportSagaStep", saga, time, |mut service| async move {
            service.report_saga_step(asked.clone()).await
        });
        let error = match reported.await {
            Ok(response) if response.accepted => return,
            Ok(_) => return warn!(saga, key = attempt.key, "the outcome of a saga's step came too late"),
            Err(error) => error,
        };
        let is_invalid =
            [Reason::InvalidArgument, Reason::BatchTooLarge, Reason::MessageTooLarge].map(|it| error.is(it));
        if is_invalid.contains(&true) && matches!(request.outcome, Some(Outcome::Result(_))) {
            request.outcome = Some(failed(&format!("the result can't be stored: {}", error.message())));
        } else if is_worth_repeating(parts, &error) {
            log.warn(saga, &error);
            sleep(OUTAGE_PAUSE).await;
        } else {
            return warn!(saga, key = attempt.key, %error, "the outcome of a saga's step can't be reported");
        }
    }
}

fn failed(error: &str) -> Outcome {
    Outcome::Error(error[..error.floor_char_boundary(TEXT_BYTES_MAX)].to_owned())
}

/// Calls a handler, which ends itself after `limit`. A panic is an error.
async fn call_handler(
    handler: &StepHandler,
    attempt: &pb::SagaAttempt,
    limit: Duration,
) -> Result<String, HandlerError> {
    let input = RawAttempt { attempt: attempt.clone(), limit, deadline: Instant::now() + limit };
    let mut handled = pin!(AssertUnwindSafe(async { handler(input).await }).catch_unwind());
    let outcome = match timeout(limit + HUNG_AFTER, &mut handled).await {
        Ok(outcome) => outcome,
        Err(_) => {
            // Reporting a failure now would let the next attempt overlap with this one.
            error!(key = attempt.key, "a handler hangs beyond the step's timeout, and keeps its slot");
            handled.await
        }
    };
    let json = outcome.unwrap_or_else(|panic| Err(format!("the handler panicked: {}", text_of(&*panic)).into()))?;
    Ok(String::from_utf8(json.into())?)
}

fn text_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("without a text")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_claim_shortens_an_attempt_by_at_most_half_of_its_timeout() {
        let seconds = Duration::from_secs;
        let timeout = Some(wire_duration(seconds(10)));
        let attempt = pb::SagaAttempt { timeout, lease: Some(wire_duration(seconds(11))), ..Default::default() };
        let limits = [0, 1, 6, 7, 60].map(|claim_time| time_limit(&attempt, seconds(claim_time)));
        assert_eq!(limits, [Some(seconds(10)), Some(seconds(10)), Some(seconds(5)), None, None]);
    }
}
