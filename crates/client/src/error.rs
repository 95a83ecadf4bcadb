//! [`ClientError`]: what went wrong, whether the request may have been carried out, and whether to try again.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_types::{Executed, Reason, RetryAdvice};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// The `domain` of every `google.rpc.ErrorInfo` that a broker attaches.
const ERROR_DOMAIN: &str = "quorate";

/// Why a request did not succeed. Cheap to clone: a batch that fails gives every message the same error.
#[derive(Clone)]
pub struct ClientError(Arc<ErrorInner>);

#[derive(Debug, Clone)]
struct ErrorInner {
    cause: Cause,
    message: String,
    metadata: BTreeMap<String, String>,
    retry_after: Option<Duration>,
    executed: Executed,
    /// How to retry, if that differs from the usual advice for `cause`.
    advice: Option<RetryAdvice>,
}

/// The cause of an error: a [`Reason`] shared with the broker, or a failure that this client detected.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// A reason from the table in `docs/reference/errors.md`. The broker sent it, or the client made the same check as
    /// the broker before it sent the request.
    Known(Reason),
    /// A broker newer than this client gave a reason that it doesn't know, or none at all.
    Unrecognised {
        /// The reason as the broker wrote it; empty if the broker gave none.
        reason: String,
        /// The gRPC status code.
        code: i32,
    },
    /// No connection could be made, so nothing was sent.
    Unreachable,
    /// The connection broke before the answer came.
    ConnectionLost,
    /// The total time allowed for the request passed.
    Deadline,
    /// The client, publisher or reader had been closed.
    Closed,
    /// A setting or argument is invalid; nothing was sent.
    InvalidSetting,
    /// A node's answer contradicts the protocol.
    Protocol,
    /// A message's data can't be written or read as JSON; nothing was sent.
    Json,
    /// The file or stream of a blob can't be read or written.
    Io,
    /// A message can't be sealed or opened with a keyring.
    Envelope(EnvelopeFault),
    /// An earlier message of the ordering key has failed; nothing was sent.
    KeyPaused,
}

/// Why a message can't be sealed or opened. `docs/reference/envelope.md` lists the checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum EnvelopeFault {
    /// `ENVELOPE_REQUIRED`: the message isn't encrypted or signed as the reader requires.
    Required,
    /// `ENVELOPE_INVALID`: the envelope is malformed, or was changed.
    Invalid,
    /// `ENVELOPE_WRONG_TOPIC`: the message was sealed for a topic that the reader doesn't accept.
    WrongTopic,
    /// `ENVELOPE_UNTRUSTED_SIGNER`: the signer is not in the keyring, or not one that the reader accepts.
    UntrustedSigner,
    /// `ENVELOPE_KEY_MISSING`: the keyring lacks the encryption key.
    KeyMissing,
    /// `KEYRING_UNAVAILABLE`: the keyring file or the key service failed, or a writer has no current key.
    KeyringUnavailable,
}

impl ClientError {
    /// The cause of the error.
    #[must_use]
    pub fn cause(&self) -> &Cause {
        &self.0.cause
    }

    /// The stable name of the error, such as `TOPIC_NOT_FOUND`; `quorate explain` knows those of the broker.
    #[must_use]
    pub fn reason(&self) -> &str {
        match &self.0.cause {
            Cause::Known(reason) => reason.as_str(),
            Cause::Unrecognised { reason, .. } if reason.is_empty() => "UNRECOGNISED",
            Cause::Unrecognised { reason, .. } => reason,
            Cause::Unreachable => "UNREACHABLE",
            Cause::ConnectionLost => "CONNECTION_LOST",
            Cause::Deadline => "DEADLINE_EXCEEDED",
            Cause::Closed => "CLIENT_CLOSED",
            Cause::InvalidSetting => "INVALID_SETTING",
            Cause::Protocol => "PROTOCOL_VIOLATION",
            Cause::KeyPaused => "KEY_PAUSED",
            Cause::Io => "IO_ERROR",
            Cause::Json => "INVALID_JSON",
            Cause::Envelope(EnvelopeFault::Required) => "ENVELOPE_REQUIRED",
            Cause::Envelope(EnvelopeFault::Invalid) => "ENVELOPE_INVALID",
            Cause::Envelope(EnvelopeFault::WrongTopic) => "ENVELOPE_WRONG_TOPIC",
            Cause::Envelope(EnvelopeFault::UntrustedSigner) => "ENVELOPE_UNTRUSTED_SIGNER",
            Cause::Envelope(EnvelopeFault::KeyMissing) => "ENVELOPE_KEY_MISSING",
            Cause::Envelope(EnvelopeFault::KeyringUnavailable) => "KEYRING_UNAVAILABLE",
        }
    }

    /// Whether the error has this reason, from the table in `docs/reference/errors.md`.
    #[must_use]
    pub fn is(&self, reason: Reason) -> bool {
        self.0.cause == Cause::Known(reason)
    }

    /// A human-readable description.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// Details by name, such as `limit` and `size` of a message that is too large.
    #[must_use]
    pub fn metadata(&self) -> &BTreeMap<String, String> {
        &self.0.metadata
    }

    /// How long the broker asked to wait before trying again.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }

    /// Whether the request may have taken effect. After `Maybe`, check the outcome before repeating it.
    #[must_use]
    pub fn executed(&self) -> Executed {
        self.0.executed
    }

    /// Whether the same request may succeed later without any change. The client itself has already
    /// retried until the deadline where that was safe.
    #[must_use]
    pub fn retryable(&self) -> bool {
        self.advice() != RetryAdvice::Surface
    }

    pub(crate) fn advice(&self) -> RetryAdvice {
        if let Some(advice) = self.0.advice {
            return advice;
        }
        match &self.0.cause {
            Cause::Known(reason) => reason.retry(),
            Cause::Unrecognised { code, .. } => {
                let transient = [Code::Unavailable, Code::ResourceExhausted, Code::Aborted, Code::DeadlineExceeded];
                if transient.iter().any(|candidate| *candidate as i32 == *code) {
                    RetryAdvice::BackOff
                } else {
                    RetryAdvice::Surface
                }
            }
            Cause::Unreachable | Cause::ConnectionLost => RetryAdvice::Move,
            Cause::Envelope(_) | Cause::Io | Cause::KeyPaused => RetryAdvice::Surface,
            Cause::Deadline | Cause::Closed | Cause::InvalidSetting | Cause::Protocol | Cause::Json => {
                RetryAdvice::Surface
            }
        }
    }

    /// Whether the connection, rather than the node behind it, failed.
    pub(crate) fn is_transport(&self) -> bool {
        matches!(self.0.cause, Cause::Unreachable | Cause::ConnectionLost)
    }

    pub(crate) fn new(cause: Cause, message: impl Into<String>) -> Self {
        let executed = match &cause {
            Cause::Known(reason) => reason.executed(),
            Cause::Envelope(_) | Cause::Io | Cause::KeyPaused => Executed::No,
            Cause::Unreachable | Cause::Closed | Cause::InvalidSetting | Cause::Json => Executed::No,
            Cause::Unrecognised { .. } | Cause::ConnectionLost | Cause::Deadline | Cause::Protocol => Executed::Maybe,
        };
        let message = message.into();
        let metadata = BTreeMap::new();
        Self(Arc::new(ErrorInner { cause, message, metadata, retry_after: None, executed, advice: None }))
    }

    pub(crate) fn known(reason: Reason, message: impl Into<String>) -> Self {
        Self::new(Cause::Known(reason), message)
    }

    pub(crate) fn deadline(message: impl Into<String>, executed: Executed) -> Self {
        Self::new(Cause::Deadline, message).with_executed(executed)
    }

    pub(crate) fn closed(what: &str) -> Self {
        Self::new(Cause::Closed, format!("the {what} is closed"))
    }

    pub(crate) fn invalid_setting(message: impl Into<String>) -> Self {
        Self::new(Cause::InvalidSetting, message)
    }

    pub(crate) fn with_executed(mut self, executed: Executed) -> Self {
        Arc::make_mut(&mut self.0).executed = executed;
        self
    }

    /// Makes the client try again after this pause, whatever the cause advises. Zero: at once.
    pub(crate) fn with_retry(mut self, pause: Duration) -> Self {
        let facts = Arc::make_mut(&mut self.0);
        facts.retry_after = (!pause.is_zero()).then_some(pause);
        facts.advice = Some(if pause.is_zero() { RetryAdvice::Move } else { RetryAdvice::HonourDelay });
        self
    }

    /// Appends a remark to the message.
    pub(crate) fn with_note(mut self, note: &str) -> Self {
        let inner = Arc::make_mut(&mut self.0);
        inner.message = format!("{}; {note}", inner.message);
        self
    }

    pub(crate) fn with_fact(mut self, name: &str, value: impl fmt::Display) -> Self {
        Arc::make_mut(&mut self.0).metadata.insert(name.to_owned(), value.to_string());
        self
    }

    /// Converts a gRPC status, using the broker's error details if it has them.
    pub(crate) fn from_status(status: &Status) -> Self {
        let retry_after = status.get_details_retry_info().and_then(|info| info.retry_delay);
        let Some(info) = status.get_details_error_info().filter(|info| info.domain == ERROR_DOMAIN) else {
            return Self::from_bare_status(status, retry_after);
        };
        Self::from_parts(
            &info.reason,
            status.code() as i32,
            status.message(),
            info.metadata.into_iter().collect(),
            retry_after,
        )
    }

    /// Converts an error that a response carries for one of its items, such as a batch of a publish stream. The call
    /// itself hasn't failed.
    pub(crate) fn from_publish_error(error: pb::PublishError) -> Self {
        let retry_after = error.retry_after_ms.map(Duration::from_millis);
        Self::from_parts(&error.reason, error.code, &error.message, error.metadata, retry_after)
    }

    fn from_parts(
        reason: &str,
        code: i32,
        message: &str,
        metadata: BTreeMap<String, String>,
        retry_after: Option<Duration>,
    ) -> Self {
        let cause = match Reason::parse(reason) {
            Some(reason) => Cause::Known(reason),
            None => Cause::Unrecognised { reason: reason.to_owned(), code },
        };
        let mut error = Self::new(cause, message);
        let facts = Arc::make_mut(&mut error.0);
        facts.metadata = metadata;
        facts.retry_after = retry_after;
        error
    }

    /// Converts a status without Quorate's error details. It comes from the local transport, a proxy, or tonic in the
    /// node. Its chain of sources shows what happened to the connection.
    fn from_bare_status(status: &Status, retry_after: Option<Duration>) -> Self {
        let message = describe(status);
        let transport = status.source().is_some();
        let cause = match status.code() {
            _ if transport && connection_was_refused(status) => Cause::Unreachable,
            _ if transport => Cause::ConnectionLost,
            Code::Unavailable | Code::Cancelled | Code::Unknown => Cause::ConnectionLost,
            Code::DeadlineExceeded => Cause::Known(Reason::DeadlineExceeded),
            // tonic returns this before any service has read the request.
            Code::OutOfRange if message.contains("message length too large") => Cause::Known(Reason::BatchTooLarge),
            code => Cause::Unrecognised { reason: String::new(), code: code as i32 },
        };
        // A call that the node doesn't have, or doesn't let this caller make, was not carried out.
        let refused = matches!(
            status.code(),
            Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument
        );
        let mut error = Self::new(cause, message);
        let facts = Arc::make_mut(&mut error.0);
        facts.retry_after = retry_after;
        if refused && !transport {
            facts.executed = Executed::No;
        }
        error
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.reason(), self.0.message)
    }
}

/// Prints the same as `Display`, because a `main` that returns an error prints it with `Debug`. `{:#?}` shows all
/// fields.
impl fmt::Debug for ClientError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if out.alternate() { self.0.fmt(out) } else { fmt::Display::fmt(self, out) }
    }
}

impl std::error::Error for ClientError {}

impl Eq for ClientError {}

/// Compares the cause, `executed` and the metadata, and ignores the human-readable message.
impl PartialEq for ClientError {
    fn eq(&self, other: &Self) -> bool {
        self.0.cause == other.0.cause && self.0.executed == other.0.executed && self.0.metadata == other.0.metadata
    }
}

fn connection_was_refused(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Returns the status's message with its innermost cause, which is more specific than tonic's "transport error".
fn describe(status: &Status) -> String {
    let mut innermost = None;
    let mut source = status.source();
    while let Some(error) = source {
        innermost = Some(error.to_string());
        source = error.source();
    }
    match (innermost, status.message()) {
        (Some(cause), "") => cause,
        (Some(cause), message) if !message.contains(&cause) => format!("{message}: {cause}"),
        (_, "") => format!("status {}", status.code()),
        (_, message) => message.to_owned(),
    }
}

#[cfg(test)]
#[path = "error_tests.rs"]
mod tests;
