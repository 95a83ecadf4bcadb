//! Half messages, and the listing of pending transactions.

use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::transaction_service_client::TransactionServiceClient;
use quorate_types::transaction::HANDLE_ATTRIBUTE;

use crate::call::call;
use crate::client::Client;
use crate::error::ClientError;
use crate::message::ReceivedMessage;
use crate::wire::{duration, wire_duration};

/// The settings of a half message, which is a transaction that waits for a decision. While the decision is overdue, the
/// broker can ask for it with a check-back: a message to `check_topic`. By default there is no check-back, and the half
/// message expires after 24 hours.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hold {
    /// The topic that gets copies of the first message while the decision is overdue; see [`Client::half_message_of`].
    pub check_topic: Option<String>,
    /// Time until the first check, 30 s by default. The pause then doubles, up to an hour.
    pub check_after: Option<Duration>,
    /// Time after which an undecided half message is discarded: 1 s to 24 h. By default it stays.
    pub expire_after: Option<Duration>,
}

impl Hold {
    /// Creates settings with which the broker publishes check-backs to this topic while the decision is overdue.
    #[must_use]
    pub fn checked_on(topic: impl Into<String>) -> Self {
        Self { check_topic: Some(topic.into()), ..Self::default() }
    }

    pub(super) fn into_wire(self) -> pb::Hold {
        pb::Hold {
            check_topic: self.check_topic.unwrap_or_default(),
            check_after: self.check_after.map(wire_duration),
            expire_after: self.expire_after.map(wire_duration),
        }
    }
}

/// A transaction that waits for a decision; from [`Transaction::hold`](crate::Transaction::hold). Dropping this handle
/// leaves it undecided.
#[derive(Debug, Clone)]
pub struct HalfMessage {
    client: Client,
    handle: String,
}

/// The result of publishing or discarding a half message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Decided {
    /// True if this decision was already recorded.
    pub duplicate: bool,
    /// Number of published messages that aren't in their topics yet. The broker appends them later.
    pub pending: u32,
}

/// The result of [`Client::pending_transactions`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingTransactions {
    /// Up to 1,000 transactions: committed ones, then half messages, each oldest first.
    pub transactions: Vec<PendingTransaction>,
    /// Number of transactions that aren't listed.
    pub omitted: u64,
    /// Number of partitions whose leader didn't answer. Their transactions are missing.
    pub unavailable_partitions: u32,
}

/// A half message, or all committed messages that one partition has yet to forward to another.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingTransaction {
    /// The handle of a half message; `None` for committed messages.
    pub handle: Option<String>,
    /// The transaction id of a half message; may be empty.
    pub transaction_id: String,
    /// The primary partition, which stores the transaction, as `topic/partition`.
    pub home: String,
    /// The first ten destination partitions.
    pub to: Vec<String>,
    /// Number of messages.
    pub messages: u64,
    /// The stored size of the messages.
    pub bytes: u64,
    /// Age of the oldest message.
    pub age: Duration,
    /// Human-readable reason why the messages are still pending.
    pub waits_for: String,
}

impl Client {
    /// Returns the half message with this [handle](HalfMessage::handle). Any process may decide it.
    #[must_use]
    pub fn half_message(&self, handle: impl Into<String>) -> HalfMessage {
        HalfMessage { client: self.clone(), handle: handle.into() }
    }

    /// Returns the half message that a check-back asks about; `None` if `check` isn't a check-back.
    #[must_use]
    pub fn half_message_of(&self, check: &ReceivedMessage) -> Option<HalfMessage> {
        check.attribute(HANDLE_ATTRIBUTE).map(|handle| self.half_message(handle))
    }

    /// Lists half messages, and committed messages that aren't in their topics yet: all, or those stored in one topic.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`.
    pub async fn pending_transactions(&self, topic: Option<&str>) -> Result<PendingTransactions, ClientError> {
        let answered = call(self.router(), "ListTransactions", |channel| {
            let request = pb::ListTransactionsRequest { topic: topic.unwrap_or_default().to_owned() };
            Box::pin(async move { TransactionServiceClient::new(channel).list_transactions(request).await })
        });
        let pb::ListTransactionsResponse { transactions, omitted, unavailable_partitions } =
            answered.await.into_result()?;
        let pending = |pb::PendingTransaction { handle, transaction_id, home, to, messages, bytes, age, waits_for }| {
            let handle = Some(handle).filter(|handle| !handle.is_empty());
            let age = age.map(duration).unwrap_or_default();
            PendingTransaction { handle, transaction_id, home, to, messages, bytes, age, waits_for }
        };
        Ok(PendingTransactions {
            transactions: transactions.into_iter().map(pending).collect(),
            omitted,
            unavailable_partitions,
        })
    }
}

impl HalfMessage {
    /// Returns the handle that identifies the half message to other processes, and to `quorate transaction publish` and
    /// `discard`.
    #[must_use]
    pub fn handle(&self) -> &str {
        &self.handle
    }

    /// Publishes the transaction's messages. Idempotent.
    ///
    /// # Errors
    /// `TRANSACTION_DECIDED` if it was discarded or has expired; `TRANSACTION_NOT_FOUND` if the broker no longer
    /// remembers the decision.
    pub async fn publish(&self) -> Result<Decided, ClientError> {
        self.decide(pb::TransactionDecision::Publish).await
    }

    /// Discards the transaction's messages.
    ///
    /// # Errors
    /// `TRANSACTION_DECIDED` if it was published; `TRANSACTION_NOT_FOUND` if the broker no longer remembers the
    /// decision.
    pub async fn discard(&self) -> Result<Decided, ClientError> {
        self.decide(pb::TransactionDecision::Discard).await
    }

    async fn decide(&self, decision: pb::TransactionDecision) -> Result<Decided, ClientError> {
        let answered = call(self.client.router(), "DecideTransaction", |channel| {
            let request = pb::DecideTransactionRequest { handle: self.handle.clone(), decision: decision.into() };
            Box::pin(async move { TransactionServiceClient::new(channel).decide_transaction(request).await })
        });
        let pb::DecideTransactionResponse { duplicate, pending } = answered.await.into_result()?;
        Ok(Decided { duplicate, pending })
    }
}
