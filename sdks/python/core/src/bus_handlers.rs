//! Turns Python's handlers and their options into those of the Rust bus.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::{FutureExt as _, TryFutureExt as _};
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use quorate_client::{HandlerError, HandlerOptions, RawAttempt, RawHandler, Request, RetryPolicy};

use crate::duration;
use crate::error::Failure;
use crate::handlers::{Handler, Raised};
use crate::requests::Attributes;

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
    has_result: bool,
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
        let mut options = Self::default().concurrency(given.concurrency).has_result(given.has_result);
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

type CallFields<'a> = (String, u32, &'a str, &'a str, Option<SystemTime>, &'a Attributes, Option<u32>);

/// The source of a `BusCall`.
#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct MessageCall(quorate_client::MessageCall);

#[pymethods]
impl MessageCall {
    fn fields(&self) -> CallFields<'_> {
        let quorate_client::MessageCall { message_id, attempt, key, last_error, attributes, .. } = &self.0;
        (message_id.to_string(), *attempt, key, last_error, self.0.planned_time, attributes, self.0.attempts_left)
    }

    #[getter]
    fn lease_lost(&self) -> bool {
        self.0.lease_lost()
    }
}

pub(crate) fn raw_handler(kind: &str, handler: Handler) -> Result<RawHandler, Failure> {
    Ok(match kind {
        "request" => RawHandler::Request(Arc::new(move |request| answer(&handler, request).boxed())),
        "event" => RawHandler::Event(Arc::new(move |(json, call)| handle(&handler, &json, call).boxed())),
        "task" => RawHandler::Task(Arc::new(move |(json, call)| handle(&handler, &json, call).boxed())),
        "action" => RawHandler::Action(Arc::new(move |attempt| run_step(&handler, attempt).boxed())),
        "compensation" => RawHandler::Compensation(Arc::new(move |attempt| run_step(&handler, attempt).boxed())),
        _ => return Err(Failure::value(format!("{kind:?} is no kind of handler"))),
    })
}

fn output(json: &Bound<'_, PyAny>) -> PyResult<Bytes> {
    Ok(Bytes::copy_from_slice(json.cast::<PyBytes>()?.as_bytes()))
}

fn answer(handler: &Handler, request: Request) -> impl Future<Output = Result<Bytes, HandlerError>> + Send + use<> {
    handler.call((Vec::from(request.data), request.attributes, None::<bool>), output).map_err(Raised::into_error)
}

fn handle(
    handler: &Handler,
    json: &[u8],
    call: quorate_client::MessageCall,
) -> impl Future<Output = Result<Bytes, HandlerError>> + Send + use<> {
    handler.call((json.to_vec(), call.attributes.clone(), MessageCall(call)), output).map_err(Raised::into_error)
}

fn run_step(handler: &Handler, raw: RawAttempt) -> impl Future<Output = Result<Bytes, HandlerError>> + Send + use<> {
    let RawAttempt { attempt, limit, .. } = raw;
    let trace = [("traceparent", attempt.traceparent), ("tracestate", attempt.tracestate)];
    let trace: Attributes =
        trace.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.into(), value)).collect();
    let deadline = SystemTime::now() + limit;
    let until = deadline.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let call = (attempt.saga_id, attempt.key.clone(), attempt.attempt, attempt.results, until);
    handler.call_within(limit, (attempt.input.into_bytes(), trace, call), output).map_err(move |raised| {
        // Python logs no exception for a call that is cancelled.
        if SystemTime::now() >= deadline {
            tracing::warn!(key = attempt.key, attempt = attempt.attempt, "an attempt has outlasted its timeout");
        }
        raised.into_error()
    })
}
