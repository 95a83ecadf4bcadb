//! [`HandlerError`]: the failure of a handler, and its choice of what happens next.

use std::fmt::Display;
use std::time::Duration;

use quorate_types::limits::RETRY_PAUSE_MS_MAX;

/// The failure of a handler. `?` converts any error into one that is retried as the retry policy says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandlerError {
    pub(crate) text: String,
    pub(crate) is_permanent: bool,
    pub(crate) retry_after: Option<Duration>,
}

impl HandlerError {
    /// An error that isn't retried: the message becomes a dead letter at once, or the saga compensates. Without a
    /// dead-letter policy, it is an ordinary failure.
    pub fn permanent(error: impl Display) -> Self {
        Self { is_permanent: true, ..error.into() }
    }

    /// An error after which the message is retried after `delay`, but at most 12 h. It counts as a failed attempt. The
    /// step of a saga keeps its own backoff.
    pub fn retry_after(delay: Duration, error: impl Display) -> Self {
        Self { retry_after: Some(delay.min(Duration::from_millis(RETRY_PAUSE_MS_MAX))), ..error.into() }
    }
}

/// The error's text.
impl AsRef<str> for HandlerError {
    fn as_ref(&self) -> &str {
        &self.text
    }
}

impl<E: Display> From<E> for HandlerError {
    fn from(error: E) -> Self {
        Self { text: format!("{error:#}"), is_permanent: false, retry_after: None }
    }
}
