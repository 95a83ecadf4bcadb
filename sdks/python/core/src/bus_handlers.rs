//! Turns Python's handlers and their options into those of the Rust bus.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::{FutureExt as _, TryFutureExt as _};
use pyo3::prelude::*;
use quorate_client::{HandlerError, HandlerOptions, RawHandler, ReceivedMessage, RetryPolicy};
use quorate_proto::v1 as pb;

use crate::duration;
use crate::error::Failure;
use crate::handlers::{Handler, Raised};
use crate::requests::{self, Attributes};

/// A retry policy, in seconds.
#[derive(FromPyObject)]
pub(crate) enum Backoff {
    Fixed(f64),
    Exponential { minimum: f64, maximum: f64 },
    Explicit(Vec<f64>),
}

impl Backoff {
    pub(crate) fn policy(self) -> Result<RetryPolicy, Failure> {
        let pause = |seconds: f64| {
            if seconds < 0.0 {
                return Err(Failure::value(format!("retry has a pause of {seconds} s; it must not be negative")));
            }
            // The broker stores milliseconds, and a handler's start compares the stored policy with this one.
            let time = duration("retry", seconds)? + Duration::from_micros(500);
            Ok(Duration::new(time.as_secs(), time.subsec_millis() * 1_000_000))
        };
        Ok(match self {
            Self::Fixed(0.0) => RetryPolicy::Immediate,
            Self::Fixed(seconds) => RetryPolicy::Fixed { pause: pause(seconds)? },
            Self::Exponential { minimum, maximum } => {
                RetryPolicy::Exponential { minimum: pause(minimum)?, maximum: pause(maximum)?, jitter_percent: None }
            }
            Self::Explicit(all) => {
                RetryPolicy::Explicit { pauses: all.into_iter().map(pause).collect::<Result<_, _>>()? }
            }
        })
    }
}

/// Python's `HandlerOptions`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Options {
    concurrency: u32,
    #[pyo3(default)]
    timeout: Option<f64>,
    #[pyo3(default)]
    attempts: Option<u32>,
    #[pyo3(default)]
    retry: Option<Backoff>,
    #[pyo3(default)]
    spare_slots: Option<u32>,
    #[pyo3(default)]
    isolation_timeout: Option<f64>,
}

impl TryFrom<Options> for HandlerOptions {
    type Error = Failure;

    fn try_from(given: Options) -> Result<Self, Failure> {
        let mut options = Self::default().concurrency(given.concurrency);
        if let Some(seconds) = given.timeout {
            options = options.timeout(duration("timeout", seconds)?);
        }
        if let Some(attempts) = given.attempts {
            options = options.attempts(attempts);
        }
        if let Some(retry) = given.retry {
            options = options.retry_policy(retry.policy()?);
        }
        if let Some(slots) = given.spare_slots {
            options = options.spare_slots(slots);
        }
        if let Some(seconds) = given.isolation_timeout {
            options = options.isolation_timeout(duration("isolation_timeout", seconds)?);
        }
        Ok(options)
    }
}

/// The source of a `BusCall`.
#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct MessageCall(quorate_client::MessageCall);

#[pymethods]
impl MessageCall {
    fn fields(&self) -> (String, u32, &str, &str, Option<SystemTime>) {
        let call = &self.0;
        (call.message_id.to_string(), call.attempt, &call.key, &call.last_error, call.planned_time)
    }

    #[getter]
    fn lease_lost(&self) -> bool {
        self.0.lease_lost()
    }
}

pub(crate) fn raw_handler(kind: &str, handler: Handler) -> Result<RawHandler, Failure> {
    Ok(match kind {
        "request" => RawHandler::Request(Arc::new(move |request| requests::answer(&handler, request).boxed())),
        "event" => RawHandler::Event(Arc::new(move |message, call| handle(&handler, message, call).boxed())),
        "task" => RawHandler::Task(Arc::new(move |message, call| handle(&handler, message, call).boxed())),
        "action" => RawHandler::Action(Arc::new(move |(attempt, limit)| run_step(&handler, attempt, limit).boxed())),
        "compensation" => {
            RawHandler::Compensation(Arc::new(move |(attempt, limit)| run_step(&handler, attempt, limit).boxed()))
        }
        _ => return Err(Failure::value(format!("{kind:?} is no kind of handler"))),
    })
}

fn handle(
    handler: &Handler,
    message: &ReceivedMessage,
    call: quorate_client::MessageCall,
) -> impl Future<Output = Result<(), HandlerError>> + Send + use<> {
    let attributes: Attributes = message.attributes.iter().cloned().collect();
    handler.call((message.data.to_vec(), attributes, MessageCall(call)), |_| Ok(())).map_err(handler_error)
}

fn run_step(
    handler: &Handler,
    attempt: pb::SagaAttempt,
    limit: Duration,
) -> impl Future<Output = Result<String, HandlerError>> + Send + use<> {
    let trace = [("traceparent", attempt.traceparent), ("tracestate", attempt.tracestate)];
    let trace: Attributes =
        trace.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.into(), value)).collect();
    let deadline = SystemTime::now() + limit;
    let until = deadline.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let call = (attempt.saga_id, attempt.key.clone(), attempt.attempt, attempt.results, until);
    handler.call_within(limit, (attempt.input.into_bytes(), trace, call), |result| result.extract()).map_err(
        move |raised| {
            // Python logs no exception for a call that is cancelled.
            if SystemTime::now() >= deadline {
                tracing::warn!(key = attempt.key, attempt = attempt.attempt, "an attempt has outlasted its timeout");
            }
            handler_error(raised)
        },
    )
}

fn handler_error(raised: Raised) -> HandlerError {
    if raised.is_permanent { HandlerError::permanent(raised.text) } else { raised.text.into() }
}
