//! Messages with a timeout of their own, which their caller withdraws when it stops waiting.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use quorate_types::Executed;
use tokio::time::{Instant, timeout_at};

use super::lane::DEADLINE_SPREAD;
use super::{PublishError, Published, Publisher};
use crate::error::ClientError;
use crate::message::Message;

/// How much longer than the worker a caller waits, because the worker's error also names the last failure.
const GRACE: Duration = Duration::from_millis(50);

/// Decides the race between the worker, which takes a message to send it, and the caller, which takes it back.
#[derive(Debug, Clone, Default)]
pub(crate) struct Claim(Arc<AtomicBool>);

impl Claim {
    /// Returns true for the first caller only.
    pub(super) fn take(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }

    pub(super) fn is_taken(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

struct WithdrawOnDrop(Claim);

impl Drop for WithdrawOnDrop {
    fn drop(&mut self) {
        self.0.take();
    }
}

impl Publisher {
    /// Like [`publish`](Self::publish), with `timeout` instead of the delivery timeout. It includes the wait for the
    /// buffer. If this future ends or is dropped while the message is still queued, the message is never sent.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    pub async fn publish_within(&self, message: Message, timeout: Duration) -> Result<Published, PublishError> {
        self.send_within(message, timeout).await?.await
    }

    /// The two steps of [`publish_within`](Self::publish_within): it returns once the message has its place in the
    /// publisher's order. A flush waits until the returned future has ended or is dropped.
    ///
    /// # Errors
    /// As [`send`](Self::send), or the timeout.
    pub async fn send_within(
        &self,
        message: Message,
        timeout: Duration,
    ) -> Result<impl Future<Output = Result<Published, PublishError>> + Send + use<>, PublishError> {
        let deadline = Instant::now() + timeout;
        let status = Arc::clone(&self.0.status);
        let timed_out = move |text, executed| status.explain(&ClientError::deadline(text, executed), None);
        let claim = WithdrawOnDrop(Claim::default());
        let queueing = async {
            let waiting = Arc::clone(&self.0.waiting_callers).read_owned().await;
            self.enqueue(message, Some((deadline, claim.0.clone()))).await.map(|receipt| (receipt, waiting))
        };
        let Ok(queued) = timeout_at(deadline, queueing).await else {
            return Err(PublishError::Failed { error: timed_out("not queued before the timeout", Executed::No) });
        };
        let (mut receipt, waiting) = queued?;

        Ok(async move {
            let _waiting = waiting;
            let claim = claim;
            if let Ok(outcome) = timeout_at(deadline + GRACE, &mut receipt).await {
                return outcome;
            }
            // The message waits behind one with a later deadline.
            if claim.0.take() {
                let error = timed_out("not sent before the timeout", Executed::No);
                return receipt.now_or_never().unwrap_or(Err(PublishError::Failed { error }));
            }
            timeout_at(deadline + DEADLINE_SPREAD + GRACE, receipt).await.unwrap_or_else(|_| {
                Err(PublishError::Unknown { error: timed_out("no answer before the timeout", Executed::Maybe) })
            })
        })
    }
}
