//! [`Delivery`]: an in-flight message, and the methods that settle it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use quorate_types::Reason;
use quorate_types::limits::{ACK_DEADLINE_MS_MAX, ACK_DEADLINE_MS_MIN, RETRY_PAUSE_MS_MAX};
use tokio::sync::oneshot;

use super::batch::Batch;
use super::in_flight::{Answer, DeliveryNumber, DeliveryRef, SubscriberCommand};
use super::prefetch::SubscriberControl;
use super::running::HandlerRun;
use crate::error::ClientError;
use crate::message::{Envelope, ReceivedMessage};

/// An in-flight message. Unless it is acknowledged, it is redelivered to this subscriber or another. Dropping it nacks
/// it.
#[derive(Debug)]
#[must_use = "a delivery that is dropped is returned"]
pub struct Delivery {
    /// The message.
    pub message: ReceivedMessage,
    /// The delivery attempt, 1 for the first. A leader failure doesn't reset it.
    pub attempt: u32,
    /// How many attempts may follow this one. With 0, a failure makes the message a dead letter. `None`: no limit.
    pub attempts_left: Option<u32>,
    /// The error text of this message's last nack; empty if there is none.
    pub last_error: String,
    /// Whether an earlier attempt may have ended in a crash; see `crash_guard`.
    pub(super) run_alone: bool,
    pub(super) number: DeliveryNumber,
    /// The ordering key's batch, in an ordered subscription.
    pub(super) batch: Option<Arc<Batch>>,
    /// Whether the stream that delivered the message is still open.
    pub(super) stream_open: Arc<AtomicBool>,
    /// The channel to the worker; `None` once the delivery was acked, nacked or released.
    pub(super) control: Option<SubscriberControl>,
    /// The subscription's generation, which a seek changes.
    pub(super) generation: u32,
    /// The handler call that has this delivery. If there is one, [`Subscriber::run`](crate::Subscriber::run) settles
    /// the delivery instead of `Drop`.
    pub(super) run: Option<Arc<HandlerRun>>,
}

/// The outcome of an ack, a nack or a lease extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settled {
    /// The request took effect. An acknowledged message is never redelivered.
    Done,
    /// The message was already settled.
    Already,
    /// No effect: the ack deadline had passed or the leader had failed, and the message was or will be redelivered.
    LeaseLost,
    /// No effect: a seek has moved the subscription since the delivery.
    Seeked,
}

impl Delivery {
    /// The authenticated caller that published the message, such as `key:billing`. `None` in an open cluster.
    #[must_use]
    pub fn publisher_id(&self) -> Option<&str> {
        self.message.publisher_id.as_deref()
    }

    /// The verified envelope, if a keyring has opened the message.
    #[must_use]
    pub fn envelope(&self) -> Option<&Envelope> {
        self.message.envelope.as_deref()
    }

    /// Whether this client knows that the lease has ended: the message was
    /// [cancelled](crate::Messages::cancel_even_if_running), or another subscriber may get it. A long handler can check
    /// this between its steps, and stop early.
    #[must_use]
    pub fn lease_lost(&self) -> bool {
        match &self.run {
            Some(run) => run.is_lease_lost(),
            None => self.control.as_ref().is_none_or(|control| control.is_lost(self.number, self.batch.as_deref())),
        }
    }

    /// Acknowledges the message. Resolves once the ack is durable, so that no failure causes a redelivery.
    ///
    /// # Errors
    /// If the ack couldn't be confirmed. The message may then be redelivered.
    pub async fn ack(self) -> Result<Settled, ClientError> {
        self.settle(|number, answer| SubscriberCommand::Ack { number, answer: Some(answer) }).await
    }

    /// Acknowledges the message without waiting for confirmation.
    pub fn ack_later(mut self) {
        self.send_command(|number| SubscriberCommand::Ack { number, answer: None });
    }

    /// Acknowledges several messages together. Resolves once all acks are confirmed, with their outcomes in order.
    ///
    /// ```no_run
    /// # async fn example(mut jobs: quorate_client::Subscriber) -> Result<(), quorate_client::ClientError> {
    /// use futures::StreamExt;
    /// use quorate_client::Delivery;
    ///
    /// // Take the deliveries that are ready, at most 100.
    /// if let Some(batch) = jobs.by_ref().ready_chunks(100).next().await {
    ///     let batch = batch.into_iter().collect::<Result<Vec<Delivery>, _>>()?;
    ///     // Store them together, then:
    ///     Delivery::ack_all(batch).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The first error of an ack that couldn't be confirmed. The other messages are still acknowledged.
    pub async fn ack_all(deliveries: impl IntoIterator<Item = Self>) -> Result<Vec<Settled>, ClientError> {
        let settle =
            |delivery: Self| delivery.settle(|number, answer| SubscriberCommand::Ack { number, answer: Some(answer) });
        // Send all acks before awaiting the first, so that they share a request.
        let answers: Vec<_> = deliveries.into_iter().map(settle).collect();
        let mut outcomes = Vec::with_capacity(answers.len());
        for answered in answers {
            outcomes.push(answered.await);
        }
        outcomes.into_iter().collect()
    }

    /// Extends the lease to at least `time` from now, 1 s to 12 h, even beyond what
    /// [`SubscriberBuilder::extend_for`](super::SubscriberBuilder::extend_for) allows. [`Settled::LeaseLost`] means
    /// that it was too late: the message was or will be redelivered.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if `time` is out of range, or the error that left the outcome unknown.
    pub async fn extend(&self, time: Duration) -> Result<Settled, ClientError> {
        within("time", time, ACK_DEADLINE_MS_MIN, ACK_DEADLINE_MS_MAX)?;
        let (answer, answered) = oneshot::channel();
        let number = self.run.as_ref().map_or(self.number, |run| run.newest());
        let command = SubscriberCommand::Extend { number, time, answer };
        let closed = || ClientError::closed("subscriber");
        self.control.as_ref().ok_or_else(closed)?.send(command).map_err(|_| closed())?;
        answered.await.unwrap_or_else(|_| Err(closed()))
    }

    /// Reports a failed attempt. The message is redelivered according to the subscription's retry policy.
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn nack(self, error: impl Into<String>) -> Result<Settled, ClientError> {
        self.nack_with(None, error.into()).await
    }

    /// Like [`Delivery::nack`], but the message is redelivered after `pause`: 0 to 12 h.
    ///
    /// # Errors
    /// As [`Delivery::ack`]. `INVALID_ARGUMENT` for a longer pause; the retry policy then applies.
    pub async fn nack_after(self, pause: Duration, error: impl Into<String>) -> Result<Settled, ClientError> {
        within("pause", pause, 0, RETRY_PAUSE_MS_MAX)?;
        self.nack_with(Some(pause), error.into()).await
    }

    fn nack_with(self, pause: Option<Duration>, error: String) -> impl Future<Output = Result<Settled, ClientError>> {
        self.settle(move |number, answer| SubscriberCommand::Nack { number, pause, error, answer: Some(answer) })
    }

    /// Makes the message a dead letter at once, because another attempt is useless. Like [`Delivery::nack`] if the
    /// subscription has no dead-letter policy.
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn dead_letter(self, error: impl Into<String>) -> Result<Settled, ClientError> {
        let error = error.into();
        self.settle(|number, answer| SubscriberCommand::DeadLetter { number, error, answer }).await
    }

    /// Returns the message unprocessed. It is redelivered at once, and this attempt doesn't count.
    pub fn release(mut self) {
        self.send_command(|number| SubscriberCommand::Release { number, answer: None });
    }

    /// Like [`Delivery::release`], but waits for the outcome.
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn release_and_wait(self) -> Result<Settled, ClientError> {
        self.settle(|number, answer| SubscriberCommand::Release { number, answer: Some(answer) }).await
    }

    /// Drops the delivery without nacking it. The message stays in flight until
    /// [`extend_for`](super::SubscriberBuilder::extend_for) or the subscriber ends.
    pub fn forget(mut self) {
        self.control = None;
    }

    pub(crate) fn handle(&self) -> DeliveryHandle {
        DeliveryHandle { control: self.control.clone(), number: self.number, run: self.run.clone() }
    }

    /// Sends an ack or nack, and returns a future of its outcome. The future is small: it doesn't hold the message.
    fn settle<F: FnOnce(DeliveryNumber, Answer) -> SubscriberCommand>(
        mut self,
        command_for: F,
    ) -> impl Future<Output = Result<Settled, ClientError>> + use<F> {
        let (answer, answered) = oneshot::channel();
        self.send_command(|number| command_for(number, answer));
        answered.map(|outcome| outcome.unwrap_or_else(|_| Err(ClientError::closed("subscriber"))))
    }

    /// Like [`Delivery::mark_taken`], for a delivery that the application starts to handle now. If the node afterwards
    /// asks to have the delivery back (a *recall*), the subscriber's worker task no longer returns it.
    pub(super) fn is_deliverable(&self, control: &SubscriberControl) -> bool {
        if let Some(batch) = &self.batch {
            batch.note_start(self.number);
        }
        self.mark_taken(control)
    }

    /// Marks the delivery as taken by the application. Returns false if it is revoked, or the subscriber is paused.
    pub(super) fn mark_taken(&self, control: &SubscriberControl) -> bool {
        self.is_valid() && control.take(self.number)
    }

    /// Keeps [`Subscriber::run`](crate::Subscriber::run) from logging this attempt's failure.
    pub fn mark_error_logged(&self) {
        if let Some(run) = &self.run {
            run.slot.mark_error_logged();
        }
    }

    /// Returns true unless this client knows that the lease is lost or the delivery is revoked.
    pub(super) fn is_valid(&self) -> bool {
        // Leases end with their stream, so the message may already have gone to another subscriber.
        self.stream_open.load(Ordering::Relaxed) && self.batch.as_ref().is_none_or(|batch| batch.is_valid(self.number))
    }

    pub(super) fn send_command(&mut self, command_for: impl FnOnce(DeliveryNumber) -> SubscriberCommand) {
        if let Some(control) = self.control.take() {
            match &self.run {
                Some(run) => run.settle(command_for(self.number)),
                None => control.settle(self.batch.as_deref(), command_for(self.number)),
            }
        }
    }
}

/// Refers to a delivery without owning it. Dropping it settles nothing.
#[derive(Debug)]
pub(crate) struct DeliveryHandle {
    control: Option<SubscriberControl>,
    number: DeliveryNumber,
    run: Option<Arc<HandlerRun>>,
}

impl DeliveryHandle {
    /// Asks the worker for the delivery's subscription and ack id.
    pub(crate) fn identify(&self, answer: oneshot::Sender<Option<DeliveryRef>>) -> Result<(), ClientError> {
        let closed = || ClientError::closed("subscriber");
        let control = self.control.as_ref().ok_or_else(closed)?;
        let number = self.run.as_ref().map_or(self.number, |run| run.transact());
        control.send(SubscriberCommand::Identify { number, answer }).map_err(|_| closed())
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if self.run.is_some() || self.control.is_none() {
            return;
        }
        let error = "dropped by the subscriber".to_owned();
        self.send_command(|number| SubscriberCommand::Nack { number, pause: None, error, answer: None });
    }
}

fn within(name: &str, time: Duration, min_ms: u64, max_ms: u64) -> Result<(), ClientError> {
    let min = Duration::from_millis(min_ms);
    let max = Duration::from_millis(max_ms);
    if (min..=max).contains(&time) {
        return Ok(());
    }
    let message = format!("{name} is {time:?}; it must be {min:?} to {max:?}");
    Err(ClientError::known(Reason::InvalidArgument, message).with_fact("field", name))
}
