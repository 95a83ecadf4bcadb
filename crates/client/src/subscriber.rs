//! [`Subscriber`]: the messages of a subscription as an async stream, each with its acknowledgement.
//!
//! The subscriber opens one `Subscribe` call per node that leads some of the topic's partitions. When a leader changes,
//! its partitions move to another call, and their unacknowledged messages are redelivered. Ack deadlines of in-flight
//! messages are extended in the background.

mod ack_ids;
mod answers;
mod arrival;
mod attempt;
mod batch;
mod crash_guard;
mod delivery;
mod fetch;
mod handler_error;
mod in_flight;
mod key_queues;
#[cfg(feature = "bus")]
mod lease_watch;
mod pace;
mod prefetch;
mod run;
mod running;
mod slot;
mod stream;
mod window;
mod worker;

pub use attempt::HandlerAttempt;
pub(crate) use delivery::DeliveryHandle;
pub use delivery::{Delivery, Settled};
pub use handler_error::HandlerError;
pub(crate) use in_flight::DeliveryRef;
#[cfg(feature = "bus")]
pub(crate) use lease_watch::LeaseWatch;
pub use prefetch::SubscriberControl;
#[cfg(feature = "bus")]
pub(crate) use run::within;
pub use slot::HandlerSlot;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use quorate_types::limits::ACK_DEADLINE_MS_MIN;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::answers::received;
use self::attempt::SubscriberNames;
use self::crash_guard::CrashGuard;
use self::in_flight::SubscriberCommand;
use self::pace::MESSAGES_PER_HANDLER;
use self::running::Running;
use self::worker::{Worker, WorkerSettings};
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::outage::{FOREVER, wait_out};
use crate::span::Spans;

/// The least time that [`Subscriber::shut_down`] waits for the confirmation of acks.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds a [`Subscriber`]; from [`Client::subscriber`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing before `build`"]
pub struct SubscriberBuilder {
    client: Client,
    subscription: String,
    consumer_name: String,
    label: Option<String>,
    outstanding_messages: Option<u32>,
    outstanding_bytes: u64,
    extend_for: Duration,
    leader_timeout: Duration,
    handler_timeout: Option<Duration>,
    isolation_timeout: Option<Duration>,
    spare_slots: u32,
}

impl SubscriberBuilder {
    pub(crate) fn new(client: Client, subscription: String) -> Self {
        Self {
            consumer_name: client.consumer_name.to_string(),
            client,
            subscription,
            label: None,
            outstanding_messages: None,
            outstanding_bytes: 64 << 20,
            extend_for: Duration::from_secs(3_600),
            leader_timeout: FOREVER,
            handler_timeout: None,
            isolation_timeout: None,
            spare_slots: 0,
        }
    }

    /// Names this subscriber in the subscription's status: at most 128 bytes, without control characters. Default: the
    /// client's [name](crate::ClientBuilder::consumer_name).
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.consumer_name = name.into();
        self
    }

    /// Names the handler of [`Subscriber::run`] in logs and spans. By default, logs name the subscription, and spans
    /// the topic.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.label = Some(label.into());
        self
    }

    /// Sets a fixed limit on the fetched and unsettled messages; at least one per node that leads partitions.
    ///
    /// By default, a subscriber prefetches four times its concurrency, or the size of its batches, which leaves the
    /// backlog to other workers. For fast handlers, that grows to about 100 ms of work, but at most 1,000 messages.
    pub fn outstanding_messages(mut self, messages: u32) -> Self {
        self.outstanding_messages = Some(messages.max(1));
        self
    }

    /// Maximum data bytes of fetched and unsettled messages. The last message may exceed the limit. Default 64 MiB.
    pub fn outstanding_bytes(mut self, bytes: u64) -> Self {
        self.outstanding_bytes = bytes.max(1);
        self
    }

    /// How long the ack deadline of an in-flight message is extended automatically. After that the handler is assumed
    /// to hang, and the message is redelivered, perhaps to another subscriber. Default 1 h; zero disables extension.
    ///
    /// The time counts from when the application gets the message. If a handler of [`Subscriber::run`] still hasn't
    /// settled its message one ack deadline after that time, the subscriber logs a warning and no longer counts the
    /// handler towards its concurrency. That doesn't happen if `time` is zero, or [`Delivery::extend`] has allowed
    /// more. The handler continues, and a redelivery to this subscriber waits as long again for its result.
    ///
    /// In an ordered subscription, such a handler blocks its key. So its future is dropped once the message has had its
    /// last attempt, or after one further attempt if the subscription doesn't limit them.
    pub fn extend_for(mut self, time: Duration) -> Self {
        self.extend_for = time.min(FOREVER);
        self
    }

    /// How long a partition may stay without a reachable leader before the subscriber ends with an error. With a
    /// limit, [`build`](Self::build) fails like any other call if the cluster is unavailable. By default, both wait out
    /// any outage, and log warnings.
    pub fn patience(mut self, leader_timeout: Duration) -> Self {
        self.leader_timeout = leader_timeout.min(FOREVER);
        self
    }

    /// Removes the limit of [`patience`](Self::patience), which restores the default.
    pub fn wait_out_outages(self) -> Self {
        self.patience(FOREVER)
    }

    /// Makes [`Subscriber::run`] drop a handler's future after this time, which fails the attempt. Replaces
    /// [`extend_for`](Self::extend_for). Default: none.
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.handler_timeout = Some(timeout.min(FOREVER));
        self
    }

    /// Sets how long one handler may keep the others from running. With a dead-letter policy, [`Subscriber::run`] runs
    /// a message alone if it may have crashed a worker, for at most this time, by default 30 s. Setting a time also
    /// makes every last retry run alone. Zero turns isolation off.
    pub fn isolation_timeout(mut self, timeout: Duration) -> Self {
        self.isolation_timeout = Some(timeout.min(FOREVER));
        self
    }

    /// Sets how many hung handlers don't count towards the concurrency of [`Subscriber::run`]. A handler is hung if it
    /// blocks a thread, or keeps its [`HandlerSlot`], beyond its time limit. Default 0.
    ///
    /// While hung handlers hold all slots, the messages that haven't started go to other subscribers.
    pub fn spare_slots(mut self, slots: u32) -> Self {
        self.spare_slots = slots;
        self
    }

    /// Looks the subscription up and starts to fetch, on the current tokio runtime.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`, `INVALID_SETTING`, or a refusal of the client's credentials.
    pub async fn build(self) -> Result<Subscriber, ClientError> {
        crate::consumer_name::check(&self.consumer_name)?;
        if self.handler_timeout == Some(Duration::ZERO) {
            return Err(ClientError::invalid_setting("handler_timeout is 0; it must be longer than 0"));
        }

        let look_up = || async {
            let subscription = self.client.subscriptions().look_up(self.subscription.clone(), true).await?;
            Ok((self.client.resolve(&subscription.topic).await?, subscription))
        };
        let ((topic, view), subscription) =
            wait_out(self.leader_timeout == FOREVER, &self.subscription, look_up).await?;

        let (output, deliveries) = mpsc::unbounded_channel();
        let (sender, commands) = mpsc::unbounded_channel();
        let names = SubscriberNames { subscription: self.subscription.clone(), label: self.label };
        let settings = WorkerSettings {
            subscription: self.subscription,
            consumer_name: self.consumer_name,
            topic,
            partitions: u32::try_from(view.partitions.len()).unwrap_or(u32::MAX),
            ack_deadline: subscription.ack_deadline.max(Duration::from_millis(ACK_DEADLINE_MS_MIN)),
            outstanding_messages: self.outstanding_messages,
            outstanding_bytes: self.outstanding_bytes,
            extend_for: self.handler_timeout.unwrap_or(self.extend_for),
            cancels_handlers: self.handler_timeout.is_some(),
            leader_timeout: self.leader_timeout,
        };
        let control = SubscriberControl::new(sender, Arc::default());
        let running = Arc::new(Running::new(names, self.spare_slots));
        let worker =
            Worker::new(settings, Arc::clone(self.client.router()), output, control.clone(), Arc::clone(&running));
        tokio::spawn(worker.run(commands));

        Ok(Subscriber {
            deliveries,
            control,
            outstanding_messages: self.outstanding_messages,
            handler_timeout: self.handler_timeout,
            running,
            crash_guard: CrashGuard::new(self.isolation_timeout),
            spans: self.client.router().spans,
            topic: subscription.topic,
        })
    }
}

/// A stream of deliveries. It ends only after an error.
///
/// Dropping it returns all unsettled messages for immediate redelivery. Messages that were taken from the stream count
/// as a failed attempt; prefetched ones don't. [`Subscriber::close`] waits for the taken ones to be settled.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct Subscriber {
    deliveries: mpsc::UnboundedReceiver<Result<Delivery, ClientError>>,
    control: SubscriberControl,
    /// See [`SubscriberBuilder::outstanding_messages`].
    outstanding_messages: Option<u32>,
    handler_timeout: Option<Duration>,
    running: Arc<Running>,
    crash_guard: CrashGuard,
    spans: Spans,
    topic: String,
}

/// The result of [`Subscriber::close`]. An application may ignore it, because a failure only leads to redeliveries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloseOutcome(Result<(), ClientError>);

impl CloseOutcome {
    /// Succeeds if all acknowledgements were confirmed, including those of [`Delivery::ack_later`].
    ///
    /// # Errors
    /// If an acknowledgement failed, the timeout ran out, or the subscriber had ended with an error. Messages may then
    /// be redelivered.
    pub fn into_result(self) -> Result<(), ClientError> {
        self.0
    }
}

impl Subscriber {
    /// Stops delivering until [`resume`](Self::resume). Prefetched messages go to other subscribers without counting as
    /// an attempt. Messages that the application has taken stay in flight.
    pub fn pause(&self) {
        self.control.pause();
    }

    /// Delivers again after [`pause`](Self::pause).
    pub fn resume(&self) {
        self.control.resume();
    }

    /// Returns a handle that pauses and resumes the subscriber, for example from a handler of [`run`](Self::run).
    #[must_use]
    pub fn control(&self) -> SubscriberControl {
        self.control.clone()
    }

    /// The name of the subscription's topic.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Changes the [`handler_timeout`](SubscriberBuilder::handler_timeout) before a call of [`run`](Self::run).
    pub fn set_handler_timeout(&mut self, timeout: Duration) {
        let timeout = timeout.clamp(Duration::from_nanos(1), FOREVER);
        self.handler_timeout = Some(timeout);
        // Sending fails only if the worker has ended, which `run` reports.
        let _ = self.control.send(SubscriberCommand::LimitHandlers(timeout));
    }

    /// Changes the [`isolation_timeout`](SubscriberBuilder::isolation_timeout) before a call of [`run`](Self::run).
    pub fn set_isolation_timeout(&mut self, timeout: Duration) {
        self.crash_guard.set_isolation_timeout(timeout.min(FOREVER));
    }

    /// Changes the number of [`spare_slots`](SubscriberBuilder::spare_slots).
    pub fn set_spare_slots(&mut self, slots: u32) {
        self.running.spare_slots.store(slots as usize, Ordering::Relaxed);
    }

    /// Like [`close`](Self::close), but waits only for the handlers of [`run`](Self::run), and drops those that outlast
    /// `timeout`. Every message that is unsettled then fails its attempt. After that, it waits at least 5 s for the
    /// confirmation of acks.
    pub async fn shut_down(mut self, timeout: Duration) -> CloseOutcome {
        self.control.stop();
        let deadline = Instant::now() + timeout.min(FOREVER);
        while !self.running.is_idle() && timeout_at(deadline, self.running.ended.notified()).await.is_ok() {}
        for run in self.running.all() {
            run.fail(format!("not done within the shutdown timeout of {timeout:?}"));
            if let Some((task, _)) = run.task.get() {
                task.abort();
            }
            self.running.forget(&run);
        }
        // Sending fails only if the worker has ended, which the next step reports.
        let _ = self.control.send(SubscriberCommand::Abandon);
        CloseOutcome(self.wait_until_settled((deadline - Instant::now()).max(CONFIRMATION_TIMEOUT)).await)
    }

    /// Stops fetching, and returns prefetched messages without counting an attempt. Then waits up to `timeout` for the
    /// messages that the application has taken to be settled.
    pub async fn close(mut self, timeout: Duration) -> CloseOutcome {
        CloseOutcome(self.wait_until_settled(timeout).await)
    }

    async fn wait_until_settled(&mut self, timeout: Duration) -> Result<(), ClientError> {
        let (done, closed) = oneshot::channel();
        // Send `Close` before closing the channel, or the worker would treat this as a drop.
        let sent = self.control.send(SubscriberCommand::Close(done));
        self.release_prefetched();
        sent.map_err(|_| ClientError::closed("subscriber"))?;
        let late = |_| ClientError::new(Cause::Deadline, format!("no confirmation within {timeout:?}"));
        tokio::time::timeout(timeout, closed).await.map_err(late)?.map_err(|_| ClientError::closed("subscriber"))?
    }

    /// The most unsettled messages that [`run`](Self::run) has at present.
    fn window(&self) -> usize {
        if let Some(limit) = self.outstanding_messages {
            return limit as usize;
        }
        let minimum = self.running.concurrency.load(Ordering::Relaxed).saturating_mul(MESSAGES_PER_HANDLER as usize);
        self.running.window.load(Ordering::Relaxed).max(minimum)
    }

    fn release_prefetched(&mut self) {
        self.deliveries.close();
        while let Ok(delivery) = self.deliveries.try_recv() {
            if let Ok(delivery) = delivery {
                delivery.release();
            }
        }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        // Release prefetched deliveries explicitly: dropping one would count as a failed attempt.
        self.release_prefetched();
    }
}

impl Stream for Subscriber {
    type Item = Result<Delivery, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.running.has_handlers.load(Ordering::Relaxed) {
            self.running.has_handlers.store(false, Ordering::Relaxed);
        }
        loop {
            match self.deliveries.poll_recv(context) {
                // Skip a delivery that will be redelivered: its leader is gone, the subscriber is paused, or an earlier
                // message of its key was nacked.
                Poll::Ready(Some(Ok(delivery))) if !delivery.is_deliverable(&self.control) => delivery.release(),
                other => return other,
            }
        }
    }
}
