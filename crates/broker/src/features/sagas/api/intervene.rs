//! `RetrySaga` and `SkipSagaStep`, with which an operator gets a stuck saga going again.

use std::time::Duration;

use quorate_model::Reason;
use quorate_model::saga::{SagaEvent, SagaState, check_reason, transition};
use quorate_proto::v1;

use super::topic_of;
use crate::features::sagas::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// How long a request waits for a running attempt, at most.
const ATTEMPT_WAIT: Duration = Duration::from_secs(3);

/// How often the request checks whether the attempt has ended.
const ATTEMPT_POLL: Duration = Duration::from_millis(50);

struct Intervention {
    /// `true` for a skip, `false` for a retry.
    skipped: bool,
    reason: String,
    /// The step and the position that the caller has seen, if it names them.
    step: String,
    position: Option<u32>,
}

unary_operations! {
    /// Makes the current step of a saga available now.
    retry_saga(RetrySagaRequest) -> RetrySagaResponse = handle_retry_saga;
    /// Skips the current compensation of a saga.
    skip_saga_step(SkipSagaStepRequest) -> SkipSagaStepResponse = handle_skip_saga_step;
}

impl Session {
    async fn handle_retry_saga(
        &self,
        request: v1::RetrySagaRequest,
        deadline: Deadline,
    ) -> Result<v1::RetrySagaResponse, ApiError> {
        let v1::RetrySagaRequest { bus, id, reason, step, position } = request;
        let saga = self.intervene(&bus, &id, Intervention { skipped: false, reason, step, position }, deadline).await?;
        Ok(v1::RetrySagaResponse { saga: Some(saga) })
    }

    async fn handle_skip_saga_step(
        &self,
        request: v1::SkipSagaStepRequest,
        deadline: Deadline,
    ) -> Result<v1::SkipSagaStepResponse, ApiError> {
        let v1::SkipSagaStepRequest { bus, id, reason, step, position } = request;
        let saga = self.intervene(&bus, &id, Intervention { skipped: true, reason, step, position }, deadline).await?;
        Ok(v1::SkipSagaStepResponse { saga: Some(saga) })
    }

    async fn intervene(
        &self,
        bus: &str,
        id: &str,
        mut asked: Intervention,
        deadline: Deadline,
    ) -> Result<v1::Saga, ApiError> {
        let topic = topic_of(bus)?;
        check_reason(&asked.reason)?;

        let action = if asked.skipped { "sagas.skip" } else { "sagas.retry" };
        let step = self.current_saga(&topic, id, deadline).await?.state.next();
        self.audit(action, &topic, format!("saga {id:?}, step {step}: {}", asked.reason), deadline).await?;

        let until = deadline.within(ATTEMPT_WAIT.min(deadline.remaining() / 2));
        loop {
            let stored = self.current_saga(&topic, id, deadline).await?;
            if !asked.is_at(&stored.state) {
                return if asked.is_last_of(&stored.state) {
                    Ok(convert::saga(&stored))
                } else {
                    Err(moved(&stored.state))
                };
            }

            // From now on, the intervention applies only to this step.
            asked.step = stored.state.next();
            asked.position = stored.state.position.try_into().ok();
            let skipped = asked.skipped;
            let reason = asked.reason.clone();
            let mut event = SagaEvent::Intervened { skipped, reason, time_ms: self.now_ms() };
            if stored.state.claimed {
                // Try the transition first: if it is refused, the caller needn't wait for the running attempt.
                // Otherwise the claim must expire and be abandoned before the intervention is stored.
                transition(stored.state.clone(), event)?;
                event = SagaEvent::Abandoned;
            }

            if self.claim_time(&stored, deadline).await?.is_some() {
                if until.expired() {
                    let text = format!("an attempt of {} of saga {id:?} may be running", asked.step);
                    return Err(ApiError::new(Reason::SagaBusy, text).with("id", &id));
                }
                tokio::time::sleep(ATTEMPT_POLL).await;
                continue;
            }

            let was_claimed = stored.state.claimed;
            if let Some(next) = self.advance_saga(stored, event, deadline).await?.filter(|_| !was_claimed) {
                return Ok(convert::saga(&next));
            }
        }
    }
}

impl Intervention {
    fn is_at(&self, state: &SagaState) -> bool {
        (self.step.is_empty() || self.step == state.next())
            && self.position.is_none_or(|position| usize::try_from(position) == Ok(state.position))
    }

    /// Whether an earlier try of this request has been applied.
    fn is_last_of(&self, state: &SagaState) -> bool {
        let last = state.interventions.last();
        last.is_some_and(|last| last.skipped == self.skipped && last.step == self.step && last.reason == self.reason)
    }
}

fn moved(state: &SagaState) -> ApiError {
    let SagaState { id, status, position, .. } = state;
    let text = match status.is_over() {
        true => format!("saga {id:?} has ended: it is {}", status.as_str()),
        false => format!("saga {id:?} has gone on to {} at position {position}", state.next()),
    };
    ApiError::new(Reason::SagaConflict, text).with("id", id)
}
