//! How publishing a message ends: published, failed, or unknown.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use quorate_types::MessageId;
use tokio::sync::oneshot;

use crate::error::ClientError;

/// The message is on disk on a majority of its partition's replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    /// The message's id, which the cluster never uses again.
    pub message_id: MessageId,
    /// Partition number, from 0.
    pub partition: u32,
    /// Position in the partition.
    pub offset: u64,
    /// Whether an earlier attempt, or a message with the same deduplication id, was appended already. Nothing was
    /// stored twice.
    pub duplicate: bool,
}

/// The message was not published, or its outcome is unknown.
#[derive(Clone, PartialEq, thiserror::Error)]
pub enum PublishError {
    /// The message is not in the log and never will be. Publishing it again is safe.
    #[error("not published: {error}")]
    Failed {
        /// The cause.
        error: ClientError,
    },
    /// The message may be in the log. Publishing it again may store it twice; only reading can tell.
    ///
    /// This happens when every attempt within the delivery deadline ended without a clear answer.
    #[error("may or may not have been published: {error}")]
    Unknown {
        /// The cause.
        error: ClientError,
    },
}

/// Prints the same as `Display`; `{:#?}` shows all fields, as for [`ClientError`].
impl fmt::Debug for PublishError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !out.alternate() {
            return fmt::Display::fmt(self, out);
        }
        let name = if self.is_unknown() { "Unknown" } else { "Failed" };
        out.debug_struct(name).field("error", self.error()).finish()
    }
}

impl PublishError {
    /// The underlying error of either variant.
    #[must_use]
    pub fn error(&self) -> &ClientError {
        match self {
            Self::Failed { error } | Self::Unknown { error } => error,
        }
    }

    /// The stable name of the reason, such as `MESSAGE_TOO_LARGE`.
    #[must_use]
    pub fn reason(&self) -> &str {
        self.error().reason()
    }

    /// Whether the message may be in the log all the same.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }
}

/// The number of a publisher's failures that no receipt has given to the application.
pub(super) type UnseenCount = Arc<AtomicU64>;

/// The outcome of a message, on its way to the receipt.
#[derive(Debug)]
pub(super) struct Resolution {
    pub(super) outcome: Result<Published, PublishError>,
    /// The count that includes this outcome.
    pub(super) unseen: Option<UnseenCount>,
}

/// Resolves to the outcome of one message. Dropping it doesn't cancel the message.
#[derive(Debug)]
#[must_use = "the outcome of a message is known only here"]
pub struct Receipt(oneshot::Receiver<Resolution>);

impl Receipt {
    pub(super) fn new() -> (oneshot::Sender<Resolution>, Self) {
        let (sender, receiver) = oneshot::channel();
        (sender, Self(receiver))
    }
}

impl Future for Receipt {
    type Output = Result<Published, PublishError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // The publisher's task reports every outcome before it ends, so the sender is dropped only if the task's
        // runtime was shut down.
        let Ok(resolution) = ready!(Pin::new(&mut self.0).poll(context)) else {
            return Poll::Ready(Err(PublishError::Unknown { error: ClientError::closed("publisher") }));
        };
        if let Some(unseen) = resolution.unseen {
            unseen.fetch_sub(1, Ordering::Relaxed);
        }
        Poll::Ready(resolution.outcome)
    }
}

/// How many messages a publisher took and how they ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// Messages that the publisher accepted.
    pub accepted: u64,
    /// Messages that were published, including duplicates.
    pub published: u64,
    /// Published messages that the broker recognised as duplicates.
    pub duplicates: u64,
    /// Messages that certainly weren't published.
    pub failed: u64,
    /// Messages that may or may not have been published.
    pub unknown: u64,
    /// How many times a batch was sent again, after a refusal or a lost response.
    pub repeated_batches: u64,
}
