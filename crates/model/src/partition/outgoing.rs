//! Transactions that begin in a partition, and what of them isn't in its own partition yet.
//!
//! A transaction is one entry of the log of its *home* partition: either all of it happens or nothing. The entry acknowledges deliveries, and
//! stages batches for any partitions. The home's leader appends each staged batch where it belongs; whoever leads next goes on.
//!
//! Staged batches have numbers. Those for one partition are sent in order, one [`Shipment`] at a time. The home is a producer there,
//! and the number of a batch its epoch. So the destination appends each batch once, however often it is sent, and by how many leaders.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::commit::Decision;
use super::payload::{MergeRoom, Payload};
use super::streams::version;
use super::subscription::{Position, SubscriptionRejected};
use super::{AppendRejected, Appended};
use crate::batch::{BatchError, BatchHeader, ProducerStamp};
use crate::command::PartitionCommand;
use crate::ids::{Offset, PartitionId, ProducerId, SubscriptionId};
use crate::limits::{
    HELD_BYTES_MAX, HELD_MAX, OUTGOING_BATCHES_MAX, OUTGOING_BYTES_MAX, STALLED_MS, TRANSACTIONS_REMEMBERED,
};
use crate::reason::Reason;
use crate::sabotage::{Bug, is_planted};

/// What happens together, or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// By which a request that comes again is known.
    pub id: u128,
    /// The leader's clock when it was proposed.
    pub time_ms: u64,
    /// Deliveries that it acknowledges.
    pub acknowledged: Option<Acknowledged>,
    /// Batches to append, without a producer, and where. All of a partition are in the order in which they are to be there.
    pub batches: Vec<(PartitionId, Payload)>,
}

/// Deliveries of the transaction's home partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledged {
    /// To whom.
    pub subscription: SubscriptionId,
    /// As the subscription had it when they were delivered.
    pub generation: u32,
    /// The messages.
    pub positions: Vec<Position>,
}

/// A batch on its way to another partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedBatch {
    /// The id of the transaction or group commit that staged it.
    pub transaction: u128,
    /// Its place among the batches of that transaction.
    pub nth: u32,
    /// When the transaction was committed, by the leader's clock.
    pub time_ms: u64,
    /// Where it goes.
    pub to: PartitionId,
    /// The batch, without a producer.
    pub batch: Payload,
}

/// The answer to a transaction that was committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The numbers of its staged batches.
    pub batches: Range<u64>,
    /// An earlier request had committed it already; this one changed nothing.
    pub duplicate: bool,
}

/// Why a transaction wasn't committed. Nothing of it happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TransactionRejected {
    /// Its subscription isn't there, or was moved since the deliveries.
    #[error(transparent)]
    Subscription(SubscriptionRejected),
    /// A delivery was settled before.
    #[error("the message at offset {} was acknowledged before, or is a dead letter", .position.offset())]
    Settled {
        /// The message.
        position: Position,
    },
    /// Too much is on its way to other partitions.
    #[error(
        "{bytes} bytes in {batches} batches are on their way to other partitions; the limits are {OUTGOING_BYTES_MAX} bytes and {OUTGOING_BATCHES_MAX} batches"
    )]
    Full {
        /// Bytes that are.
        bytes: u64,
        /// Batches that are.
        batches: u64,
    },
    /// A destination has used up its share of the home.
    #[error("too many committed messages wait for one of its partitions; `quorate transaction ls` shows which")]
    Stalled,
    /// The home has as many half messages as it may.
    #[error(
        "{count} half messages with {bytes} bytes wait for a decision; the limits of a partition are {HELD_MAX} and {HELD_BYTES_MAX} bytes"
    )]
    TooManyHeld {
        /// Half messages of the partition.
        count: u64,
        /// Their size.
        bytes: u64,
    },
    /// A half message has the transaction's id.
    #[error("transaction_id: a half message with this id waits for its decision")]
    Held,
    /// No such half message is known.
    #[error("there is no such half message")]
    NotHeld,
    /// The half message was decided the other way.
    #[error("the half message was decided before: {}", .0.outcome())]
    Decided(Decision),
    /// Ids or streams changed after the leader had looked them up. The leader looks again.
    #[error("another commit came first")]
    Stale,
    /// The messages for the home itself can't be appended.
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
}

/// The transactions that a partition is home to, as far as it has to remember them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outgoing {
    staged: BTreeMap<u64, StagedBatch>,
    next: u64,
    bytes: u64,
    /// The last ones, the oldest first.
    recent: VecDeque<(u128, Range<u64>)>,
}

impl Outgoing {
    /// Stages the batches of a copy. Each `series` is another producer to their destinations, and none is the original's.
    pub(super) fn imported(series: u32, batches: impl Iterator<Item = StagedBatch>) -> Self {
        let first = u64::from(series >> 1 | 1 << 30) << 32;
        let staged: BTreeMap<u64, StagedBatch> = (first..).zip(batches).collect();
        let bytes = staged.values().map(|staged| staged.batch.0.len() as u64).sum();
        Self { next: first + staged.len() as u64, staged, bytes, recent: VecDeque::new() }
    }

    /// Whether there was no transaction yet.
    pub fn is_unused(&self) -> bool {
        self.next == 0 && self.recent.is_empty()
    }

    /// Batches that aren't known to be in their partitions, by number.
    pub fn staged(&self) -> impl Iterator<Item = (u64, &StagedBatch)> {
        self.staged.iter().map(|(number, batch)| (*number, batch))
    }

    /// Those from this number on.
    pub fn staged_from(&self, number: u64) -> impl Iterator<Item = (u64, &StagedBatch)> {
        self.staged.range(number..).map(|(number, batch)| (*number, batch))
    }

    /// A batch by its number.
    pub fn get(&self, number: u64) -> Option<&StagedBatch> {
        self.staged.get(&number)
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.staged.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.staged.is_empty()
    }

    /// The number that the next staged batch will get.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// The destinations of the staged batches with numbers below `end`.
    pub fn destinations_before(&self, end: u64) -> BTreeSet<PartitionId> {
        self.staged.range(..end).map(|(_, staged)| staged.to).collect()
    }

    /// Destinations with old or many staged bytes; none while the home is less than half full. `held_bytes` of half messages count, because
    /// they may be staged at any time.
    pub(super) fn stalled(&self, held_bytes: u64, now_ms: u64) -> BTreeSet<PartitionId> {
        if self.bytes + held_bytes < OUTGOING_BYTES_MAX / 2 && self.staged.len() < OUTGOING_BATCHES_MAX / 2 {
            return BTreeSet::new();
        }
        let mut bytes: BTreeMap<PartitionId, u64> = BTreeMap::new();
        let is_stalled = |staged: &&StagedBatch| {
            let bytes = bytes.entry(staged.to).or_default();
            *bytes += staged.batch.0.len() as u64;
            *bytes >= OUTGOING_BYTES_MAX / 4 || now_ms.saturating_sub(staged.time_ms) >= STALLED_MS
        };
        self.staged.values().filter(is_stalled).map(|staged| staged.to).collect()
    }

    /// Collects as many of these batches as fit into one append. All are for one partition, in order. Leaves out those that are no longer
    /// staged; `None` if none is.
    pub fn shipment(&self, numbers: impl IntoIterator<Item = u64>) -> Option<Shipment> {
        let mut staged = numbers.into_iter().filter_map(|number| Some((number, self.get(number)?))).peekable();
        let (first, _) = *staged.peek()?;
        let mut room = MergeRoom::default();
        // The upper half of a number is part of the producer id.
        let fitting = staged.take_while(|(number, staged)| number >> 32 == first >> 32 && room.take([&staged.batch]));
        Some(Shipment { batches: fitting.map(|(number, staged)| (number, staged.clone())).collect() })
    }

    /// The batches of a transaction that was committed before.
    pub(super) fn committed(&self, id: u128) -> Option<Range<u64>> {
        self.recent.iter().rev().find(|(known, _)| *known == id).map(|(_, batches)| batches.clone())
    }

    /// Fails if there is no room for the batches of a transaction.
    pub(super) fn check_room(&self, batches: &[(PartitionId, Payload)]) -> Result<(), TransactionRejected> {
        let is_full = self.bytes + bytes_of(batches) > OUTGOING_BYTES_MAX
            || self.staged.len() + batches.len() > OUTGOING_BATCHES_MAX;
        // One alone passes, whatever the bounds were when it was made.
        if is_full && !self.staged.is_empty() {
            return Err(TransactionRejected::Full { bytes: self.bytes, batches: self.staged.len() as u64 });
        }
        Ok(())
    }

    /// Stages the batches of one log entry.
    pub(super) fn stage(&mut self, id: u128, time_ms: u64, batches: Vec<(PartitionId, Payload)>) {
        for (nth, (to, batch)) in (0..).zip(batches) {
            self.bytes += batch.0.len() as u64;
            self.staged.insert(self.next, StagedBatch { transaction: id, nth, time_ms, to, batch });
            self.next += 1;
        }
    }

    /// Stages the batches of a transaction and remembers its id; returns their numbers.
    pub(super) fn commit(&mut self, transaction: Transaction) -> Range<u64> {
        let Transaction { id, time_ms, batches, .. } = transaction;
        let first = self.next;
        self.stage(id, time_ms, batches);
        self.recent.push_back((id, first..self.next));
        if self.recent.len() > TRANSACTIONS_REMEMBERED {
            self.recent.pop_front();
        }
        first..self.next
    }

    /// These batches are in their partitions, or their partitions are gone.
    pub(super) fn sent(&mut self, numbers: &[u64]) {
        for number in numbers {
            if let Some(batch) = self.staged.remove(number) {
                self.bytes -= batch.batch.0.len() as u64;
            }
        }
    }
}

/// Consecutive staged batches for one partition that are appended there as one.
#[derive(Clone, Debug)]
pub struct Shipment {
    /// With their numbers; at least one.
    batches: Vec<(u64, StagedBatch)>,
}

impl Shipment {
    /// The batches with their numbers, in order.
    pub fn batches(&self) -> &[(u64, StagedBatch)] {
        &self.batches
    }

    /// The command that appends the batches, and the header of the merged batch.
    ///
    /// # Errors
    /// If a batch can't be read.
    pub fn command(&self, home: PartitionId, time_ms: u64) -> Result<(PartitionCommand, BatchHeader), BatchError> {
        let (Some((first, staged)), Some((last, _))) = (self.batches.first(), self.batches.last()) else {
            return Err(BatchError::Empty);
        };
        let mut place = Vec::with_capacity(28);
        place.extend(home.topic.get().to_le_bytes());
        place.extend(home.index.to_le_bytes());
        place.extend(if is_planted(Bug::StagedTwice) { time_ms } else { 0 }.to_le_bytes());
        place.extend((first >> 32).to_le_bytes());
        // The highest bit but one is set, so that it is never zero.
        let id = ProducerId::new(xxhash_rust::xxh3::xxh3_64(&place) | 1 << 62);
        let parts: Vec<Payload> = self.batches.iter().map(|(_, staged)| staged.batch.clone()).collect();
        let stamp = ProducerStamp { id, epoch: epoch(*last), base_sequence: 0 };
        let merged = Payload::merged(staged.to, &parts)?.batch()?.stamped(staged.to, stamp)?;
        let (first_epoch, batch) = (epoch(*first).into(), merged.bytes().clone());
        Ok((PartitionCommand::AppendStaged { time_ms, first_epoch, batch }, *merged.header()))
    }

    /// How many of the batches are in the destination, according to its answer. These are always the first ones.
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
    /// The entry of the error table.
    pub fn reason(&self) -> Reason {
        match self {
            TransactionRejected::Subscription(_) | TransactionRejected::Settled { .. } => Reason::DeliveryLost,
            TransactionRejected::Full { .. }
            | TransactionRejected::Stalled
            | TransactionRejected::TooManyHeld { .. }
            | TransactionRejected::Stale => Reason::Overloaded,
            TransactionRejected::Held => Reason::InvalidArgument,
            TransactionRejected::NotHeld => Reason::TransactionNotFound,
            TransactionRejected::Decided(_) => Reason::TransactionDecided,
            TransactionRejected::VersionMismatch { .. } => Reason::VersionMismatch,
            TransactionRejected::Append(rejected) => rejected.reason(),
        }
    }

    /// Facts for a program.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        match self {
            TransactionRejected::Decided(decision) => vec![("decision", decision.outcome().to_owned())],
            TransactionRejected::VersionMismatch { partition, current, .. } => {
                vec![("version", version(*partition, *current))]
            }
            _ => Vec::new(),
        }
    }
}
