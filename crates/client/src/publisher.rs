//! [`Publisher`]: batches, numbers and sends the messages of one topic.
//!
//! ```text
//!   send() ─▶ byte budget ─▶ worker: partitioner ─▶ lane (one per partition) ─▶ stream (one per node)
//!   Receipt ◀──────────────────────── outcome ◀──────── lane ◀─── answers ◀───────┘
//! ```
//!
//! The rules of retry, order and identity are all in `lane`, which does no IO.

mod batch;
mod congestion;
mod deduplicated;
mod key_gate;
mod lane;
mod outcome;
mod partitioner;
mod registry;
mod settings;
mod status;
mod stream;
mod timed;
mod worker;

pub use outcome::{PublishError, Published, Receipt, Totals};
pub(crate) use registry::PublisherRegistry;
pub use settings::PublisherBuilder;

use std::sync::Arc;

use bytes::Bytes;
use quorate_types::{Executed, Reason, Record};
use tokio::sync::{RwLock, Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use self::settings::Settings;
use self::status::PublisherStatus;
use self::timed::Claim;
use self::worker::{Request, Ticket, Worker};
use crate::client::{Client, WallClock};
use crate::error::ClientError;
use crate::message::Message;
use crate::routing::{Router, TopicRef, TopicView};

/// Bytes that a message takes from the byte budget in addition to its content.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// Publishes to one topic. Cheap to clone; the clones share one producer identity, one buffer and one order.
///
/// When its topic is deleted, every further message fails with `TOPIC_NOT_FOUND`, also if a topic of the same name is
/// created: build a new publisher then.
///
/// When the last clone is dropped, what was accepted is still sent, in the background and within its deadline.
/// [`Client::close`] waits for that.
#[derive(Debug, Clone)]
pub struct Publisher(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    topic: TopicRef,
    /// The partition count when the publisher was built. The topic may grow.
    partitions: u32,
    router: Arc<Router>,
    status: Arc<PublisherStatus>,
    settings: Settings,
    clock: WallClock,
    requests: mpsc::UnboundedSender<Request>,
    budget: Arc<Semaphore>,
    /// The callers of `send_within` share this lock, so that a flush waits for their messages only as long as they do.
    waiting_callers: Arc<RwLock<()>>,
}

impl Publisher {
    fn start(client: &Client, topic: TopicRef, view: &TopicView, settings: Settings) -> Result<Self, ClientError> {
        let router = Arc::clone(client.router());
        let clock = client.wall_clock().clone();
        let partitions = u32::try_from(view.partitions.len()).unwrap_or(u32::MAX);
        if partitions == 0 {
            let message = format!("topic {:?} has no partitions", topic.name);
            return Err(ClientError::new(crate::error::Cause::Protocol, message).with_executed(Executed::No));
        }
        // The channel needs no limit of its own: each queued message holds a part of the byte budget.
        let (requests, receiver) = mpsc::unbounded_channel();
        let status = Arc::new(PublisherStatus::new(Arc::clone(&router), view.max_message_bytes));
        let for_worker = settings.for_worker(topic.clone(), partitions);
        tokio::spawn(Worker::new(for_worker, Arc::clone(&router), Arc::clone(&status), receiver).run());
        let budget = Arc::new(Semaphore::new(settings.buffer_bytes as usize));
        let waiting_callers = Arc::default();
        let shared = Shared { topic, partitions, router, status, settings, clock, requests, budget, waiting_callers };
        client.publishers.add(&shared);
        Ok(Self(Arc::new(shared)))
    }

    /// The topic's name.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.0.topic.name
    }

    /// The id of the publisher's topic. A topic that is recreated with the same name has another id.
    #[must_use]
    pub fn topic_id(&self) -> u64 {
        self.0.topic.id.get()
    }

    /// Whether the client has learnt that the topic was deleted, so that only a new publisher can publish again.
    #[must_use]
    pub fn is_topic_deleted(&self) -> bool {
        self.0.router.view().partition_count(&self.0.topic).is_none()
    }

    /// Whether every accepted message has its outcome.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.0.budget.available_permits() == self.0.settings.buffer_bytes as usize
    }

    /// Queues a message, and returns once the buffer has accepted it: this wait is the back-pressure. The receipt
    /// resolves to the outcome by the delivery deadline.
    ///
    /// Messages of one partition are appended in the order in which `send` accepted them. A `send` that is dropped
    /// while it waits has sent nothing. The publisher uses partitions that are added to the topic. Some ordering keys
    /// then map to another partition, and their order isn't kept across that change.
    ///
    /// # Errors
    /// [`PublishError::Failed`] if the message exceeds a limit (`MESSAGE_TOO_LARGE`, `TOO_MANY_ATTRIBUTES`, …) or names
    /// a partition that the topic doesn't have.
    pub async fn send(&self, message: Message) -> Result<Receipt, PublishError> {
        self.enqueue(message, None).await
    }

    /// `timed` has the deadline and the claim of a message from [`send_within`](Self::send_within).
    async fn enqueue(&self, mut message: Message, timed: Option<(Instant, Claim)>) -> Result<Receipt, PublishError> {
        #[cfg(feature = "envelope")]
        if let Some(sealer) = &self.0.settings.sealer {
            // Boxed, so that the future of a publisher without a keyring stays small.
            let sealed = Box::pin(sealer.seal_bytes(self.topic(), &message.data)).await;
            message.data = sealed.map_err(|error| PublishError::Failed { error })?;
        }
        let partition = message.partition;
        let id = message.deduplication_id.take();
        let named = self.0.settings.span_attribute.and_then(|key| message.attributes.iter().find(|pair| pair.0 == key));
        let span = self.0.router.spans.send_as(named.map_or(self.topic(), |pair| pair.1.as_str()), self.topic());
        span.inject(&mut message.attributes);
        let record = message.into_record(self.0.clock.now_ms());
        if let Err(error) = self.check(partition, &record) {
            return span.end(Err(PublishError::Failed { error }));
        }
        let bytes = record_bytes(&record);
        let share = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.0.settings.buffer_bytes);
        let closed = || PublishError::Failed { error: ClientError::closed("publisher") };
        let budget = Arc::clone(&self.0.budget).acquire_many_owned(share).await.map_err(|_| closed())?;
        let (reply, receipt) = Receipt::new();
        let (deadline, claim) = timed.unzip();
        let deadline = deadline.unwrap_or_else(|| Instant::now() + self.0.settings.delivery_timeout);
        let key = if self.0.settings.pauses_keys { record.ordering_key.clone() } else { Bytes::new() };
        let ticket = Ticket { reply, span, key, is_timed: claim.is_some(), _budget: budget };
        self.0
            .requests
            .send(Request::Publish { record, partition, id, bytes, deadline, claim, ticket })
            .map_err(|_| closed())?;
        Ok(receipt)
    }

    /// Calls [`send`](Self::send), and waits for the message's outcome. Publishing one message after another in this
    /// way is slow. For throughput, call `send` and await several receipts together.
    ///
    /// # Errors
    /// [`PublishError::Failed`] if the message certainly wasn't published; [`PublishError::Unknown`] if it may have
    /// been.
    pub async fn publish(&self, message: Message) -> Result<Published, PublishError> {
        self.send(message).await?.await
    }

    /// Calls [`send`](Self::send) for each message, then returns all outcomes in order. The sends are pipelined, so
    /// they take little longer than one.
    #[must_use = "each message has an outcome of its own"]
    pub async fn publish_all(
        &self,
        messages: impl IntoIterator<Item = Message>,
    ) -> Vec<Result<Published, PublishError>> {
        let mut receipts = Vec::new();
        for message in messages {
            receipts.push(self.send(message).await);
        }
        let mut outcomes = Vec::with_capacity(receipts.len());
        for receipt in receipts {
            outcomes.push(match receipt {
                Ok(receipt) => receipt.await,
                Err(error) => Err(error),
            });
        }
        outcomes
    }

    /// Sends what is buffered without further lingering, and waits until every message accepted before
    /// this call has its outcome. Returns the publisher's totals so far.
    pub async fn flush(&self) -> Totals {
        drop(self.0.waiting_callers.write().await);
        self.flush_receipts().await
    }

    /// Like [`flush`](Self::flush), but doesn't wait for the messages of [`send_within`](Self::send_within), so it ends
    /// even if their futures are no longer polled.
    pub async fn flush_receipts(&self) -> Totals {
        let (reply, totals) = oneshot::channel();
        // Sending fails only if the worker has ended, and then no message is left to flush.
        let _ = self.0.requests.send(Request::Flush(reply));
        totals.await.unwrap_or_default()
    }

    /// Returns the first failure of a receipt since the last call. After a flush, it tells a caller that has dropped
    /// its receipts what went wrong.
    #[must_use]
    pub fn take_failure(&self) -> Option<PublishError> {
        self.0.status.take_failure()
    }

    /// Whether a message has failed whose receipt wasn't awaited, since the last [`take_failure`](Self::take_failure).
    #[must_use]
    pub fn has_unseen_failure(&self) -> bool {
        self.0.status.has_unseen_failure()
    }

    /// Accepts messages with this ordering key again; see [`PublisherBuilder::pause_keys_on_failure`].
    pub fn resume_key(&self, key: impl Into<String>) {
        // Sending fails only if the worker has ended, and then no key can be used again anyway.
        let _ = self.0.requests.send(Request::Resume(Some(key.into().into())));
    }

    /// Resumes all paused ordering keys. A partition with more than 10,000 paused keys pauses all its keys, and only
    /// this call resumes them.
    pub fn resume_all_keys(&self) {
        let _ = self.0.requests.send(Request::Resume(None));
    }

    /// Makes all clones of this publisher refuse new messages, and then [flushes](Self::flush).
    pub async fn close(self) -> Totals {
        self.0.budget.close();
        self.flush().await
    }

    fn check(&self, partition: Option<u32>, record: &Record) -> Result<(), ClientError> {
        let partitions = || self.0.router.view().partition_count(&self.0.topic).unwrap_or(self.0.partitions);
        if let Some(partition) = partition.filter(|named| *named >= self.0.partitions && *named >= partitions()) {
            let message =
                format!("topic {:?} has partitions 0 to {}, not {partition}", self.0.topic.name, partitions() - 1);
            return Err(ClientError::known(Reason::PartitionNotFound, message).with_fact("partition", partition));
        }
        if record.data.len() as u64 > self.0.status.message_bytes_max() {
            // The worker may not have seen the newest map yet.
            self.0.status.update_limit(&self.0.topic);
        }
        record.validate(self.0.status.message_bytes_max()).map_err(|error| {
            let refused = ClientError::known(error.reason(), error.to_string()).with_executed(Executed::No);
            #[cfg(feature = "envelope")]
            let refused = match self.0.settings.sealer {
                Some(_) if refused.is(Reason::MessageTooLarge) => refused.with_note("the size includes the envelope"),
                _ => refused,
            };
            error.metadata().into_iter().fold(refused, |refused, (name, value)| refused.with_fact(name, value))
        })
    }
}

fn record_bytes(record: &Record) -> usize {
    let attributes: usize = record.attributes.iter().map(|(key, value)| key.len() + value.len()).sum();
    record.data.len() + record.ordering_key.len() + attributes + MESSAGE_OVERHEAD_BYTES
}
