//! [`Transaction`]: atomically publishes messages to several topics and acknowledges deliveries.

mod batching;
mod pending;

use futures::FutureExt as _;
use quorate_proto::v1 as pb;
use quorate_proto::v1::transaction_service_client::TransactionServiceClient;
use quorate_types::Executed;
use quorate_types::transaction::{partition_in_transaction, transaction_key};
use tokio::sync::oneshot;

pub(crate) use self::batching::Batches;
pub use self::pending::{Decided, HalfMessage, Hold, PendingTransaction, PendingTransactions};
use crate::call::{answer_of, try_nodes};
use crate::client::Client;
use crate::error::ClientError;
use crate::message::Message;
use crate::retry::Deadline;
use crate::routing::TopicRef;
use crate::subscriber::{Delivery, DeliveryHandle, DeliveryRef};
use crate::wire::{request_id, wire_message};

/// Messages that are published atomically; from [`Client::transaction`]. None is visible before all are committed.
///
/// With [`ack`](Self::ack), the results of a message are published exactly once, however often it is delivered:
///
/// ```no_run
/// # use quorate_client::{Client, ClientError, Delivery, Message, Reason};
/// # async fn invoice(client: &Client, order: Delivery) -> Result<(), ClientError> {
/// let mut tx = client.transaction();
/// tx.publish("invoices", Message::new("…").ordering_key("customer-7"));
/// tx.publish("audit", Message::new("invoiced"));
/// tx.ack(order);
/// match tx.commit().await {
///     // Another worker has already processed the order.
///     Err(error) if error.is(Reason::DeliveryLost) => Ok(()),
///     outcome => outcome.map(drop),
/// }
/// # }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens before `commit`"]
pub struct Transaction {
    client: Client,
    id: String,
    messages: Vec<pb::TransactionMessage>,
    /// The deliveries to acknowledge, each with its partition.
    acks: Vec<(DeliveryHandle, TopicRef, u32)>,
    /// Those of them that the transaction owns.
    deliveries: Vec<Delivery>,
    /// The request, once it was sent. Retries reuse it, because its deliveries may no longer be in flight.
    request: Option<pb::CommitTransactionRequest>,
    committed: Option<Committed>,
    /// Whether an earlier commit had an unknown outcome, so that a later error doesn't prove that nothing was
    /// committed.
    is_in_doubt: bool,
}

/// The result of a successful commit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Committed {
    /// The ids of the messages, in the order in which they were added. `None`: the message is committed, but its offset
    /// isn't known yet.
    pub message_ids: Vec<Option<String>>,
    /// Number of messages that aren't in their topics yet, because their partitions have no leader. The broker appends
    /// them later.
    pub pending: u32,
    /// Whether an earlier attempt, or another transaction with the same id, was already committed. If so, this one
    /// changed nothing.
    pub duplicate: bool,
}

impl Transaction {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            id: request_id(),
            messages: Vec::new(),
            acks: Vec::new(),
            deliveries: Vec::new(),
            request: None,
            committed: None,
            is_in_doubt: false,
        }
    }

    /// Sets the transaction's id, at most 128 bytes. For at least ten minutes, another transaction with this id is a
    /// [duplicate](Committed::duplicate) if it acknowledges deliveries of the same subscription and partition, or has
    /// its first message in the same partition. Don't reuse ids.
    pub fn with_id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Adds a message for a topic. A transaction holds at most 1,000 messages and 4 MiB. Messages added after the first
    /// commit attempt aren't published.
    pub fn publish(&mut self, topic: impl Into<String>, mut message: Message) {
        let partition = message.partition;
        let now_ms = self.client.wall_clock().now_ms();
        let id = message.deduplication_id.take();
        let message = Some(wire_message(&message.into_record(now_ms), id));
        self.messages.push(pb::TransactionMessage { topic: topic.into(), partition, message });
    }

    /// Adds a delivery to acknowledge on commit. All deliveries of a transaction must belong to one subscription and
    /// partition; use one transaction per partition.
    pub fn ack(&mut self, delivery: Delivery) {
        self.ack_borrowed(&delivery);
        self.deliveries.push(delivery);
    }

    /// Like [`ack`](Self::ack), for a caller that settles the delivery itself if the commit fails. After a successful
    /// commit, call [`Delivery::ack_later`], which frees the subscriber's credit.
    pub fn ack_borrowed(&mut self, delivery: &Delivery) {
        let message = &delivery.message;
        let topic = TopicRef { name: message.topic.clone(), id: message.message_id.topic };
        self.acks.push((delivery.handle(), topic, message.partition));
    }

    /// Commits the transaction, with retries until the client's deadline. After a failure the deliveries are still in
    /// flight, and dropping the transaction nacks them. Small concurrent transactions share a call, but succeed or fail
    /// independently.
    ///
    /// # Errors
    /// Nothing happened if [`ClientError::executed`] is [`Executed::No`]: `DELIVERY_LOST` if a delivery was already
    /// acknowledged, `TOPIC_NOT_FOUND`, `MESSAGE_TOO_LARGE`, … Otherwise the transaction may have been committed, and
    /// committing it again is safe.
    pub async fn commit(&mut self) -> Result<Committed, ClientError> {
        if let Some(committed) = &self.committed {
            return Ok(committed.clone());
        }
        let response = self.send(None).await?;
        // The commit has settled the deliveries. These acks only free the subscriber's credit.
        self.deliveries.drain(..).for_each(Delivery::ack_later);
        let id = |published: pb::Published| Some(published.message_id).filter(|id| !id.is_empty());
        let message_ids = response.published.into_iter().map(id).collect();
        Ok(self
            .committed
            .insert(Committed { message_ids, pending: response.pending, duplicate: response.duplicate })
            .clone())
    }

    /// Stores the transaction as a half message: durable, but invisible until it is published or discarded.
    ///
    /// ```no_run
    /// # use quorate_client::{Client, ClientError, Hold, Message};
    /// # async fn example(client: &Client, commit_database: impl Future<Output = bool>) -> Result<(), ClientError> {
    /// let mut tx = client.transaction().with_id("order-7");
    /// tx.publish("orders", Message::new("placed"));
    /// let half = tx.hold(Hold::checked_on("order-checks")).await?;
    /// if commit_database.await { half.publish().await? } else { half.discard().await? };
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`commit`](Self::commit). `INVALID_ARGUMENT` if it acknowledges deliveries; `TRANSACTION_DECIDED` if a half
    /// message with its id was decided.
    pub async fn hold(&mut self, hold: Hold) -> Result<HalfMessage, ClientError> {
        let handle = self.send(Some(hold.into_wire())).await?.handle;
        Ok(self.client.half_message(handle))
    }

    async fn send(&mut self, hold: Option<pb::Hold>) -> Result<pb::CommitTransactionResponse, ClientError> {
        let span = self.client.router().spans.send(self.messages.first().map_or("transaction", |first| &first.topic));
        let primary = self.primary();
        let request = match &mut self.request {
            Some(request) => request,
            None => self.request.insert(self.first_request().await?),
        };
        request.hold = hold;
        let request = &*request;
        let router = self.client.router();
        let batches = self.client.batches();
        let deadline = Deadline::after(router.retry().total);
        let in_progress = batches.begin();
        let mut may_batch = in_progress.is_concurrent;
        let answered = try_nodes(router, "CommitTransaction", primary, deadline, |address, channel| {
            // Retries aren't batched: they have less time left than new commits.
            let may_batch = std::mem::take(&mut may_batch);
            async move {
                let timeout = router.retry().attempt;
                if may_batch && let Some(outcome) = batches.call(&address, timeout, || channel.clone(), request).await {
                    return outcome;
                }
                let mut client = TransactionServiceClient::new(channel);
                answer_of(client.commit_transaction(request.clone()).boxed().await)
            }
        });
        // The flag is set before the wait, because the caller may drop this future, which leaves the outcome unknown.
        let was_in_doubt = std::mem::replace(&mut self.is_in_doubt, true);
        let mut answered = answered.await;
        answered.earlier_attempt_lost |= was_in_doubt;
        span.end(answered.into_result()).inspect_err(|error| self.is_in_doubt = error.executed() == Executed::Maybe)
    }

    /// Returns the primary partition, whose leader commits the transaction, according to the client's cluster map.
    fn primary(&self) -> Option<(TopicRef, u32)> {
        if let Some((_, topic, partition)) = self.acks.first() {
            return Some((topic.clone(), *partition));
        }
        let first = self.messages.first()?;
        let view = self.client.router().view_with(&first.topic);
        let topic = TopicRef { name: first.topic.as_str().into(), id: view.topic(&first.topic)?.id };
        let key = first.message.as_ref()?.ordering_key.as_bytes();
        let partitioner = topic.id.partitioner();
        let count = view.partition_count(&topic)?;
        let chosen = partition_in_transaction(transaction_key(&self.id), key, partitioner, count);
        Some((topic, first.partition.unwrap_or(chosen)))
    }

    async fn first_request(&self) -> Result<pb::CommitTransactionRequest, ClientError> {
        let (subscription, ack_ids) = self.names().await?;
        let transaction_id = self.id.clone();
        let messages = self.messages.clone();
        Ok(pb::CommitTransactionRequest {
            transaction_id,
            messages,
            subscription,
            ack_ids,
            hold: None,
            // Nodes of 0.5.0 refuse a delay beyond the retention only if asked to.
            refuse_long_delays: true,
        })
    }

    /// Returns the subscription and the ack ids of the deliveries.
    async fn names(&self) -> Result<(String, Vec<String>), ClientError> {
        let mut subscription = String::new();
        let mut ack_ids = Vec::with_capacity(self.acks.len());
        for (delivery, ..) in &self.acks {
            let (answer, named) = oneshot::channel();
            delivery.identify(answer)?;
            let lost = || ClientError::closed("subscriber").with_executed(Executed::No);
            let DeliveryRef { subscription: of, ack_id } = named.await.map_err(|_| lost())?.ok_or_else(lost)?;
            if !subscription.is_empty() && subscription != of {
                let text = format!(
                    "a transaction acknowledges deliveries of one subscription, not of {subscription} and {of}"
                );
                return Err(ClientError::invalid_setting(text));
            }
            subscription = of;
            ack_ids.push(ack_id);
        }
        Ok((subscription, ack_ids))
    }
}
