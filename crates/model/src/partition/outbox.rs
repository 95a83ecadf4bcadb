//! The transaction outbox: committed messages that haven't reached their destination partitions yet.
//!
//! A transaction is one log entry of its *primary partition*, which makes it atomic. The entry acknowledges deliveries,
//! and adds outbox entries for any partitions. The primary's leader appends each outbox entry to its destination. After
//! a failover, the new leader continues.
//!
//! Outbox entries are numbered. Those for one destination are sent in order, one [`OutboxBatch`] at a time. The primary
//! acts as an idempotent producer, with the entry's number as the epoch. So the destination appends each entry once,
//! even across retries and leader changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::commit::Decision;
use super::payload::{MergeBudget, Payload};
use super::streams::version;
use super::subscription::{Position, SubscriptionRejected};
use super::{AppendRejected, Appended};
use crate::batch::{BatchError, BatchHeader, ProducerStamp};
use crate::command::PartitionCommand;
use crate::ids::{Offset, PartitionId, ProducerId, SubscriptionId};
use crate::invariant::{Violation, require};
use crate::limits::{
    HALF_MESSAGES_BYTES_MAX, HALF_MESSAGES_MAX, OUTBOX_BYTES_MAX, OUTBOX_ENTRIES_MAX, STALLED_MS,
    TRANSACTIONS_REMEMBERED,
};
use crate::names::TopicName;
use crate::reason::Reason;
use crate::sabotage::{Bug, is_planted};

/// Acks and appends that are committed atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// The transaction id, to deduplicate retries.
    pub id: u128,
    /// The leader's clock when it proposed the transaction.
    pub time_ms: u64,
    /// The deliveries that the transaction acknowledges.
    pub acknowledged: Option<Acknowledged>,
    /// The batches to append, without producer stamps, each with its destination. Batches for one partition are
    /// appended in this order.
    pub batches: Vec<(PartitionId, Payload)>,
}

/// The deliveries that a transaction acknowledges. They all belong to its primary partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledged {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// The subscription's generation at the time of delivery.
    pub generation: u32,
    /// The messages.
    pub positions: Vec<Position>,
}

/// An outbox entry: a committed batch that has yet to be appended to its destination partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxEntry {
    /// The id of the transaction or group commit that created the entry.
    pub transaction: u128,
    /// The entry's index among those of that transaction.
    pub nth: u32,
    /// When the transaction was committed, by the leader's clock.
    pub time_ms: u64,
    /// The destination partition.
    pub to: PartitionId,
    /// The batch, without a producer.
    pub batch: Payload,
}

/// The result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The numbers of the transaction's outbox entries.
    pub batches: Range<u64>,
    /// Whether an earlier request had already committed the transaction, so that this one changed nothing.
    pub duplicate: bool,
}

/// Why a transaction was rejected. A rejected transaction has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TransactionRejected {
    /// The subscription doesn't exist, or had a seek after the deliveries.
    #[error(transparent)]
    Subscription(SubscriptionRejected),
    /// A message to acknowledge is already settled.
    #[error("the message at offset {} was acknowledged before, or is a dead letter", .position.offset())]
    Settled {
        /// The message.
        position: Position,
    },
    /// The outbox is full.
    #[error(
        "{bytes} bytes in {batches} batches are on their way to other partitions; the limits are \
         {OUTBOX_BYTES_MAX} bytes and {OUTBOX_ENTRIES_MAX} batches"
    )]
    Full {
        /// Bytes in the outbox.
        bytes: u64,
        /// Entries in the outbox.
        batches: u64,
    },
    /// A destination partition has used up its part of the outbox.
    #[error("too many committed messages wait for one of its partitions; `quorate transaction ls` shows which")]
    Stalled,
    /// The primary partition has reached its limit of half messages.
    #[error(
        "{count} half messages with {bytes} bytes wait for a decision; the limits of a partition are \
         {HALF_MESSAGES_MAX} and {HALF_MESSAGES_BYTES_MAX} bytes"
    )]
    TooManyHeld {
        /// Half messages of the partition.
        count: u64,
        /// Total size of the partition's half messages.
        bytes: u64,
    },
    /// A half message has the transaction's id.
    #[error("transaction_id: a half message with this id waits for its decision")]
    HalfMessage,
    /// No such half message is known.
    #[error("there is no such half message")]
    NotHeld,
    /// The half message already has a conflicting decision.
    #[error("the half message was decided before: {}", .0.outcome())]
    Decided(Decision),
    /// Another command changed ids or streams after the leader's lookup. The leader repeats the lookup.
    #[error("another commit came first")]
    Stale,
    /// The append to the primary partition itself was rejected.
    #[error(transparent)]
    Append(AppendRejected),
    /// A stream doesn't have the version that an append expects.
    #[error("the stream is at version {}, not {}", version(*.partition, *.current), version(*.partition, *.expected))]
    VersionMismatch {
        /// The stream's partition.
        partition: PartitionId,
        /// Offset of the last message that the writer knew.
        expected: Option<Offset>,
        /// Offset of the stream's last message.
        current: Option<Offset>,
    },
    /// An ack id names a message that the partition doesn't have, or that isn't due. Only a leader's plan reports
    /// this, never `apply`.
    #[error("ack_ids: no message was delivered from position {}; the partition ends at offset {end}", .position.place)]
    NeverDelivered {
        /// The position in the ack id.
        position: Position,
        /// The offset that the partition's next message gets.
        end: Offset,
    },
    /// The acks would add gaps to a subscription that has too many. Only a leader's plan reports this, never `apply`.
    #[error(
        "ack_ids: the subscription's acknowledged messages would form {intervals} separate ranges in this \
         partition, the limit is {limit}; acknowledge older messages first"
    )]
    TooScattered {
        /// The settled intervals that the subscription would have.
        intervals: u64,
        /// Maximum number of settled intervals that the subscription may have.
        limit: u64,
    },
    /// A half message can't be published to all its topics. Only a leader's plan reports this, never `apply`.
    #[error("the half message can only be discarded: its topic {topic} was deleted")]
    DestinationDeleted {
        /// The name that the topic had.
        topic: TopicName,
    },
}

/// A partition's transaction outbox, and the ids of its recent transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionOutbox {
    staged: BTreeMap<u64, OutboxEntry>,
    next: u64,
    bytes: u64,
    /// Recent transaction ids with the numbers of their outbox entries, oldest first.
    recent: VecDeque<(u128, Range<u64>)>,
}

impl TransactionOutbox {
    /// Builds the outbox of an imported partition. `series` determines the upper half of the entries' numbers, from
    /// which the producer id is derived. So each `series` has its own producer id, which differs from the source's.
    pub(super) fn imported(series: u32, batches: impl Iterator<Item = OutboxEntry>) -> Self {
        let first = u64::from(series >> 1 | 1 << 30) << 32;
        let staged: BTreeMap<u64, OutboxEntry> = (first..).zip(batches).collect();
        let bytes = staged.values().map(|staged| staged.batch.0.len() as u64).sum();
        Self { next: first + staged.len() as u64, staged, bytes, recent: VecDeque::new() }
    }

    /// Whether there was no transaction yet.
    pub fn is_unused(&self) -> bool {
        self.next == 0 && self.recent.is_empty()
    }

    /// The outbox entries with their numbers, in order. Their arrival isn't confirmed yet.
    pub fn staged(&self) -> impl Iterator<Item = (u64, &OutboxEntry)> {
        self.staged.iter().map(|(number, batch)| (*number, batch))
    }

    /// The outbox entries from this number on.
    pub fn staged_from(&self, number: u64) -> impl Iterator<Item = (u64, &OutboxEntry)> {
        self.staged.range(number..).map(|(number, batch)| (*number, batch))
    }

    /// Looks up an outbox entry by number.
    pub fn get(&self, number: u64) -> Option<&OutboxEntry> {
        self.staged.get(&number)
    }

    /// Number of outbox entries.
    pub fn len(&self) -> usize {
        self.staged.len()
    }

    /// Whether the outbox is empty.
    pub fn is_empty(&self) -> bool {
        self.staged.is_empty()
    }

    /// The number of the next outbox entry.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// The destinations of the outbox entries with numbers below `end`.
    pub fn destinations_before(&self, end: u64) -> BTreeSet<PartitionId> {
        self.staged.range(..end).map(|(_, staged)| staged.to).collect()
    }

    /// Destinations whose outbox entries are too old or too large in total. Empty while the outbox is less than half
    /// full. The `half_message_bytes` of half messages count, because they may enter the outbox at any time.
    pub(super) fn stalled(&self, half_message_bytes: u64, now_ms: u64) -> BTreeSet<PartitionId> {
        if self.bytes + half_message_bytes < OUTBOX_BYTES_MAX / 2 && self.staged.len() < OUTBOX_ENTRIES_MAX / 2 {
            return BTreeSet::new();
        }
        let mut bytes: BTreeMap<PartitionId, u64> = BTreeMap::new();
        let is_stalled = |staged: &&OutboxEntry| {
            let bytes = bytes.entry(staged.to).or_default();
            *bytes += staged.batch.0.len() as u64;
            *bytes >= OUTBOX_BYTES_MAX / 4 || now_ms.saturating_sub(staged.time_ms) >= STALLED_MS
        };
        self.staged.values().filter(is_stalled).map(|staged| staged.to).collect()
    }

    /// Builds an outbox batch from as many of these entries as fit into one append. They must be in order and for one
    /// partition. Skips entries that have left the outbox; `None` if all have.
    pub fn outbox_batch(&self, numbers: impl IntoIterator<Item = u64>) -> Option<OutboxBatch> {
        let mut staged = numbers.into_iter().filter_map(|number| Some((number, self.get(number)?))).peekable();
        let (first, _) = *staged.peek()?;
        let mut budget = MergeBudget::default();
        // The upper 32 bits of an outbox entry's number are part of the producer id, so they must match in a batch.
        let fitting = staged.take_while(|(number, staged)| number >> 32 == first >> 32 && budget.take([&staged.batch]));
        let batches: Vec<_> = fitting.map(|(number, staged)| (number, staged.clone())).collect();
        assert!(!batches.is_empty(), "the first entry always fits");
        Some(OutboxBatch { batches })
    }

    /// The outbox entry numbers of a recently committed transaction.
    pub(super) fn committed(&self, id: u128) -> Option<Range<u64>> {
        self.recent.iter().rev().find(|(known, _)| *known == id).map(|(_, batches)| batches.clone())
    }

    /// Fails if the outbox can't take these batches.
    pub(super) fn check_capacity(&self, batches: &[(PartitionId, Payload)]) -> Result<(), TransactionRejected> {
        let is_full =
            self.bytes + bytes_of(batches) > OUTBOX_BYTES_MAX || self.staged.len() + batches.len() > OUTBOX_ENTRIES_MAX;
        // An empty outbox takes any transaction, even one built under other limits.
        if is_full && !self.staged.is_empty() {
            return Err(TransactionRejected::Full { bytes: self.bytes, batches: self.staged.len() as u64 });
        }
        Ok(())
    }

    /// Adds the batches of one log entry to the outbox.
    pub(super) fn stage(&mut self, id: u128, time_ms: u64, batches: Vec<(PartitionId, Payload)>) {
        for (nth, (to, batch)) in (0..).zip(batches) {
            self.bytes += batch.0.len() as u64;
            let replaced = self.staged.insert(self.next, OutboxEntry { transaction: id, nth, time_ms, to, batch });
            debug_assert!(replaced.is_none(), "outbox entry number {} was used twice", self.next);
            self.next += 1;
        }
    }

    /// Adds a transaction's batches to the outbox and remembers its id. Returns the entries' numbers.
    pub(super) fn commit(&mut self, transaction: Transaction) -> Range<u64> {
        let Transaction { id, time_ms, batches, .. } = transaction;
        debug_assert!(self.recent.back().is_none_or(|(_, last)| last.end <= self.next), "entry numbers only grow");
        let first = self.next;
        self.stage(id, time_ms, batches);
        self.recent.push_back((id, first..self.next));
        if self.recent.len() > TRANSACTIONS_REMEMBERED {
            self.recent.pop_front();
        }
        first..self.next
    }

    /// Drops outbox entries that were delivered, or whose destination is deleted.
    pub(super) fn sent(&mut self, numbers: &[u64]) {
        for number in numbers {
            if let Some(batch) = self.staged.remove(number) {
                self.bytes -= batch.batch.0.len() as u64;
            }
        }
        assert!(self.bytes == 0 || !self.staged.is_empty(), "an empty outbox counts {} bytes", self.bytes);
    }

    pub(super) fn check_invariants(&self) -> Result<(), Violation> {
        let bytes: u64 = self.staged.values().map(|entry| entry.batch.0.len() as u64).sum();
        require("the outbox counts the bytes of its entries", bytes == self.bytes)?;

        let last_number = self.staged.keys().next_back();
        require("the next outbox entry gets a new number", last_number.is_none_or(|last| *last < self.next))
    }
}

/// An outbox batch: consecutive outbox entries for one partition, which are appended there as one record batch.
#[derive(Clone, Debug)]
pub struct OutboxBatch {
    /// The entries with their numbers; never empty.
    batches: Vec<(u64, OutboxEntry)>,
}

impl OutboxBatch {
    /// The entries with their numbers, in order.
    pub fn batches(&self) -> &[(u64, OutboxEntry)] {
        &self.batches
    }

    /// The command that appends the batches, and the header of the merged batch.
    ///
    /// # Errors
    /// If a batch can't be read.
    pub fn command(&self, primary: PartitionId, time_ms: u64) -> Result<(PartitionCommand, BatchHeader), BatchError> {
        let (Some((first, staged)), Some((last, _))) = (self.batches.first(), self.batches.last()) else {
            return Err(BatchError::Empty);
        };
        let mut place = Vec::with_capacity(28);
        place.extend(primary.topic.get().to_le_bytes());
        place.extend(primary.index.to_le_bytes());
        place.extend(if is_planted(Bug::StagedTwice) { time_ms } else { 0 }.to_le_bytes());
        place.extend((first >> 32).to_le_bytes());
        // Bit 62 is set, so that the id is never zero.
        let id = ProducerId::new(xxhash_rust::xxh3::xxh3_64(&place) | 1 << 62);
        let parts: Vec<Payload> = self.batches.iter().map(|(_, staged)| staged.batch.clone()).collect();
        let stamp = ProducerStamp { id, epoch: epoch(*last), base_sequence: 0 };
        let merged = Payload::merged(staged.to, &parts)?.batch()?.stamped(staged.to, stamp)?;
        let first_epoch = epoch(*first).into();
        let batch = merged.bytes().clone();
        Ok((PartitionCommand::AppendOutboxBatch { time_ms, first_epoch, batch }, *merged.header()))
    }

    /// How many of the batch's entries the destination has appended, judging by its reply. They are always the first
    /// entries of the batch.
    pub fn arrived(&self, answer: &Result<Appended, AppendRejected>) -> usize {
        match answer {
            Ok(_) => self.batches.len(),
            Err(AppendRejected::Fenced { current, .. }) => {
                self.batches.partition_point(|(number, _)| epoch(*number) <= *current)
            }
            Err(_) => 0,
        }
    }
}

fn epoch(number: u64) -> u32 {
    u32::try_from(number & u64::from(u32::MAX)).expect("it is masked")
}

pub(super) fn bytes_of(batches: &[(PartitionId, Payload)]) -> u64 {
    batches.iter().map(|(_, batch)| batch.0.len() as u64).sum()
}

impl TransactionRejected {
    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        match self {
            TransactionRejected::Subscription(_) | TransactionRejected::Settled { .. } => Reason::DeliveryLost,
            TransactionRejected::Full { .. }
            | TransactionRejected::Stalled
            | TransactionRejected::TooManyHeld { .. }
            | TransactionRejected::TooScattered { .. }
            | TransactionRejected::Stale => Reason::Overloaded,
            TransactionRejected::HalfMessage | TransactionRejected::NeverDelivered { .. } => Reason::InvalidArgument,
            TransactionRejected::DestinationDeleted { .. } => Reason::TopicNotFound,
            TransactionRejected::NotHeld => Reason::TransactionNotFound,
            TransactionRejected::Decided(_) => Reason::TransactionDecided,
            TransactionRejected::VersionMismatch { .. } => Reason::VersionMismatch,
            TransactionRejected::Append(rejected) => rejected.reason(),
        }
    }

    /// Machine-readable error details.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        match self {
            TransactionRejected::DestinationDeleted { topic } => vec![("topic", topic.to_string())],
            TransactionRejected::Decided(decision) => vec![("decision", decision.outcome().to_owned())],
            TransactionRejected::VersionMismatch { partition, current, .. } => {
                vec![("version", version(*partition, *current))]
            }
            _ => Vec::new(),
        }
    }
}
