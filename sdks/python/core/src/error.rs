//! [`Failure`]: an error on its way to Python, which can be made without the GIL.

use std::sync::Arc;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use quorate_client::{Cause, ClientError, Executed, PublishError};

#[derive(Debug, Clone)]
pub(crate) enum Failure {
    /// Becomes a `QuorateError`, or a `ValueError` if a setting is invalid.
    Client {
        error: ClientError,
        maybe_executed: bool,
    },
    /// Becomes a `QuorateError` that the binding has found itself.
    Own {
        reason: &'static str,
        message: String,
        maybe_executed: bool,
    },
    Python(Arc<PyErr>),
}

impl Failure {
    pub(crate) fn value(text: impl Into<String>) -> Self {
        PyValueError::new_err(text.into()).into()
    }

    pub(crate) fn closed(text: impl Into<String>) -> Self {
        Self::known("CLIENT_CLOSED", text)
    }

    pub(crate) fn known(reason: &'static str, text: impl Into<String>) -> Self {
        Self::Own { reason, message: text.into(), maybe_executed: false }
    }

    fn exception(self, py: Python<'_>) -> PyResult<PyErr> {
        let class = || py.import("quorate._errors")?.getattr("QuorateError");
        let exception = match self {
            Self::Python(error) => return Ok(error.clone_ref(py)),
            Self::Own { reason, message, maybe_executed } => {
                class()?.call1((reason, message, maybe_executed, reason == "DEADLINE_EXCEEDED"))?
            }
            Self::Client { error, .. } if *error.cause() == Cause::InvalidSetting => {
                return Ok(PyValueError::new_err(error.message().to_owned()));
            }
            Self::Client { error, maybe_executed } => {
                // The Rust SDK doesn't retry beyond a deadline, but the caller may.
                let retryable = error.retryable() || *error.cause() == Cause::Deadline;
                let delay = error.retry_after().unwrap_or_default().as_secs_f64();
                class()?.call1((
                    reason_of(&error),
                    error.message(),
                    maybe_executed,
                    retryable,
                    error.metadata(),
                    delay,
                ))?
            }
        };
        Ok(PyErr::from_value(exception))
    }
}

/// An error of a proxy or of an older node has no reason, so the name of its gRPC code stands in.
fn reason_of(error: &ClientError) -> &str {
    match error.cause() {
        Cause::Unrecognised { reason, code } if reason.is_empty() => match code {
            3 => "INVALID_ARGUMENT",
            7 => "PERMISSION_DENIED",
            8 => "RESOURCE_EXHAUSTED",
            12 => "UNIMPLEMENTED",
            16 => "UNAUTHENTICATED",
            _ => error.reason(),
        },
        _ => error.reason(),
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Client { maybe_executed: error.executed() == Executed::Maybe, error }
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Self {
        Self::Client { maybe_executed: error.is_unknown(), error: error.error().clone() }
    }
}

impl From<PyErr> for Failure {
    fn from(error: PyErr) -> Self {
        Self::Python(Arc::new(error))
    }
}

/// Takes the GIL, so a future must not use this conversion.
impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        Python::attach(|py| failure.exception(py).unwrap_or_else(|error| error))
    }
}
