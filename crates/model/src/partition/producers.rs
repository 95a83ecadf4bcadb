//! Idempotent producer state, which keeps a retried batch from being appended twice.
//!
//! The partition remembers each producer's epoch, next sequence and last batches. Sequences count records.
//!
//! ```text
//! sequence    0 …… 40        50       60       70        80
//! appended    forgotten      |  batch |  batch |  batch  |
//!             too old        duplicate, if the same batch | expected  gap →
//! ```
//!
//! Beyond [`PRODUCERS_PER_PARTITION_MAX`] producers, the one that appended least recently is evicted. Its next batch is
//! then rejected, unless it starts at sequence 0. Idle producers [expire](super::producer_expiry) too.
//!
//! Kafka's producers follow Kafka's rules: sequences wrap at 2³¹, a retry is recognised without its checksum, and an
//! unknown producer may start at any sequence.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::batch::ProducerStamp;
use crate::ids::{Offset, ProducerId};
use crate::invariant::{Violation, require};
use crate::limits::{PRODUCER_WINDOW_BATCHES, PRODUCERS_PER_PARTITION_MAX};
use crate::partition::AppendRejected;
use crate::sabotage::{Bug, is_planted};

/// The number of different sequence numbers in Kafka's protocol. They wrap to 0 here.
const KAFKA_SEQUENCES: u64 = 1 << 31;

/// The keys under which clients' producers are tracked. The broker's own producers have ids outside this range; see
/// [`Source::key`].
const CLIENT_IDS: std::ops::Range<ProducerId> = ProducerId::new(2)..ProducerId::new(1 << 62);

/// All producers that the partition remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Producers {
    by_id: BTreeMap<ProducerId, Producer>,
    /// The producers in the order of their last appends. The key is the append's log index. If several producers have
    /// appended in one log entry, the later ones get the next free numbers.
    by_last_append: BTreeMap<u64, ProducerId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Producer {
    epoch: u32,
    next_sequence: u64,
    last_append_index: u64,
    /// The producer's most recent batches, oldest first. It has no spare capacity, because many producers send only
    /// one.
    window: Box<[RememberedBatch]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RememberedBatch {
    base_sequence: u64,
    count: u32,
    crc: u32,
    base_offset: Offset,
}

/// The kind of sender from which a batch comes, which decides how its producer is tracked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The broker's dead letters and audit events, and all clients' batches before feature level 3.
    Plain,
    /// A client's batch. Its producer id is tracked per caller, which `scope` identifies.
    Client { scope: u64 },
    /// A Kafka client's batch. Its producer id is tracked per caller too, and separately from native producer ids.
    Kafka { scope: u64 },
    /// A batch from the outbox of another partition. `first_epoch` is the epoch of its first outbox entry.
    Outbox { first_epoch: u64 },
}

impl Source {
    /// The id under which a producer is tracked. The broker's ids have one of the two highest bits set, or are 1, so no
    /// client can reach their state.
    pub(super) fn key(self, id: ProducerId) -> ProducerId {
        let (scope, prefix): (_, u64) = match self {
            Source::Client { scope } => (scope, 1 << 61),
            Source::Kafka { scope } => (scope, 1 << 60),
            Source::Plain | Source::Outbox { .. } => return id,
        };
        let hash = xxhash_rust::xxh3::xxh3_64([scope.to_le_bytes(), id.get().to_le_bytes()].as_flattened());
        ProducerId::new(hash >> (prefix.leading_zeros() + 1) | prefix)
    }
}

/// The result of a batch's sequence check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SequenceCheck {
    /// The batch is next in sequence and should be appended.
    Expected,
    /// The batch is already in the log.
    Duplicate {
        /// Offset of the original batch's first record.
        base_offset: Offset,
    },
}

impl Producers {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Checks a batch's epoch and sequence. Changes nothing.
    pub(super) fn check_sequence(
        &self,
        stamp: ProducerStamp,
        source: Source,
        count: u32,
        crc: u32,
    ) -> Result<SequenceCheck, AppendRejected> {
        let ProducerStamp { id, epoch, base_sequence } = stamp;
        // A client's producer that began before feature level 3 has its state under the plain id.
        let Some(producer) = self.by_id.get(&source.key(id)).or_else(|| self.by_id.get(&id)) else {
            if base_sequence == 0 {
                return Ok(SequenceCheck::Expected);
            }
            return Err(AppendRejected::UnknownProducer { producer: id, sequence: base_sequence });
        };
        if epoch < producer.epoch {
            return Err(AppendRejected::Fenced { producer: id, current: producer.epoch, presented: epoch });
        }
        // A new epoch restarts at sequence 0, and isn't deduplicated against the old one.
        let expected = if epoch > producer.epoch { 0 } else { producer.next_sequence };
        if base_sequence > expected {
            return Err(AppendRejected::SequenceGap { producer: id, expected, actual: base_sequence });
        }
        if base_sequence == expected {
            return Ok(SequenceCheck::Expected);
        }
        producer.check_duplicate(id, base_sequence, count, crc)
    }

    /// Checks the epoch and sequence of a Kafka batch. Changes nothing.
    pub(super) fn check_kafka_sequence(
        &self,
        stamp: ProducerStamp,
        scope: u64,
        count: u32,
    ) -> Result<SequenceCheck, AppendRejected> {
        let ProducerStamp { id, epoch, base_sequence: actual } = stamp;
        let Some(producer) = self.by_id.get(&Source::Kafka { scope }.key(id)) else {
            return Ok(SequenceCheck::Expected);
        };
        if epoch < producer.epoch {
            return Err(AppendRejected::Fenced { producer: id, current: producer.epoch, presented: epoch });
        }
        let is_new_epoch = epoch > producer.epoch;
        let expected = if is_new_epoch { 0 } else { producer.next_sequence % KAFKA_SEQUENCES };
        if actual == expected {
            return Ok(SequenceCheck::Expected);
        }
        // Sequences wrap, so a sequence counts as earlier than the expected one if it is at most half of all sequences
        // before it.
        let behind = |sequence: u64| expected.wrapping_sub(sequence) % KAFKA_SEQUENCES;
        if is_new_epoch || behind(actual) > KAFKA_SEQUENCES / 2 {
            return Err(AppendRejected::SequenceGap { producer: id, expected, actual });
        }
        let oldest = producer.window.first().map_or(expected, |batch| batch.base_sequence);
        match producer.window.iter().find(|batch| (batch.base_sequence, batch.count) == (actual, count)) {
            Some(batch) => Ok(SequenceCheck::Duplicate { base_offset: batch.base_offset }),
            None if behind(actual) > behind(oldest) => {
                Err(AppendRejected::SequenceTooOld { producer: id, oldest, actual })
            }
            None => Err(AppendRejected::SequenceConflict { producer: id, sequence: actual }),
        }
    }

    /// The epoch of the Kafka producer that is tracked under `key`, and the sequence of its last record.
    pub(super) fn last_kafka_sequence(&self, key: ProducerId) -> Option<(u32, u64)> {
        self.by_id.get(&key).map(|producer| (producer.epoch, producer.next_sequence.wrapping_sub(1) % KAFKA_SEQUENCES))
    }

    /// Fails if the producer has reached `first_epoch`, which means that part of the outbox batch is already in the
    /// log.
    pub(super) fn check_before(&self, stamp: ProducerStamp, first_epoch: u64) -> Result<(), AppendRejected> {
        match self.by_id.get(&stamp.id).map(|producer| producer.epoch) {
            Some(current) if u64::from(current) >= first_epoch && !is_planted(Bug::MergedOverlap) => {
                Err(AppendRejected::Fenced { producer: stamp.id, current, presented: stamp.epoch })
            }
            _ => Ok(()),
        }
    }

    /// Returns the stamp with the id under which the producer is tracked. A client's producer that began before feature
    /// level 3 has its state under the plain id, so that state is copied to the new id. The original stays, because it
    /// may belong to one of the broker's own producers.
    fn tracked(&mut self, stamp: ProducerStamp, source: Source, index: u64) -> ProducerStamp {
        let id = source.key(stamp.id);
        if matches!(source, Source::Client { .. })
            && !self.by_id.contains_key(&id)
            && let Some(earlier) = self.by_id.get(&stamp.id)
        {
            self.by_id.insert(id, Producer { last_append_index: index, ..earlier.clone() });
        }
        ProducerStamp { id, ..stamp }
    }

    /// Records an append that [`Producers::check_sequence`] accepted.
    pub(super) fn remember(
        &mut self,
        stamp: ProducerStamp,
        source: Source,
        count: u32,
        crc: u32,
        base_offset: Offset,
        index: u64,
    ) {
        let index = self.by_last_append.last_key_value().map_or(index, |(last, _)| index.max(last.saturating_add(1)));
        let stamp = self.tracked(stamp, source, index);
        let producer = self.by_id.entry(stamp.id).or_insert_with(|| Producer {
            epoch: stamp.epoch,
            next_sequence: 0,
            last_append_index: index,
            window: Box::default(),
        });
        if stamp.epoch > producer.epoch {
            producer.epoch = stamp.epoch;
            producer.window = Box::default();
        }
        producer.next_sequence = stamp.base_sequence + u64::from(count);
        let batch = RememberedBatch { base_sequence: stamp.base_sequence, count, crc, base_offset };
        if producer.window.len() < PRODUCER_WINDOW_BATCHES {
            producer.window = [&producer.window[..], &[batch]].concat().into();
        } else {
            producer.window[0] = batch;
            producer.window.rotate_left(1);
        }
        self.by_last_append.remove(&producer.last_append_index);
        producer.last_append_index = index;
        self.by_last_append.insert(index, stamp.id);
        debug_assert_eq!(self.by_id.len(), self.by_last_append.len());
    }

    /// The producers that aren't the broker's own.
    pub(super) fn of_clients(&self) -> impl Iterator<Item = &ProducerId> {
        self.by_id.range(CLIENT_IDS).map(|(id, _)| id)
    }

    /// The highest key in `by_last_append`, which belongs to the newest append.
    pub(super) fn last_append(&self) -> u64 {
        self.by_last_append.last_key_value().map_or(0, |(last, _)| *last)
    }

    /// Forgets the clients' producers whose key in `by_last_append` is at most `last_append`, apart from those in
    /// `kept`.
    pub(super) fn forget_clients_through(&mut self, last_append: u64, kept: &BTreeSet<ProducerId>) {
        let stays = |id: &ProducerId, at: u64| at > last_append || !CLIENT_IDS.contains(id) || kept.contains(id);
        self.by_id.retain(|id, producer| stays(id, producer.last_append_index));
        self.by_last_append.retain(|at, id| stays(id, *at));
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.by_id.len() > PRODUCERS_PER_PARTITION_MAX
    }

    /// Evicts the producer that appended least recently, apart from those in `kept`.
    pub(super) fn forget_least_recent(&mut self, kept: &BTreeSet<ProducerId>) {
        if let Some((&index, &id)) = self.by_last_append.iter().find(|(_, id)| !kept.contains(id)) {
            self.by_last_append.remove(&index);
            self.by_id.remove(&id);
        }
    }

    /// Checks the invariants, for a log that ends before `end`.
    pub(super) fn check_invariants(&self, end: Offset) -> Result<(), Violation> {
        require("only remembered producers can be evicted", self.by_last_append.len() == self.by_id.len())?;

        for (id, producer) in &self.by_id {
            let is_indexed = self.by_last_append.get(&producer.last_append_index) == Some(id);
            require("every producer can be evicted", is_indexed)?;

            let after_last = producer.window.last().map(|batch| batch.base_sequence.wrapping_add(batch.count.into()));
            require("a producer continues after its last batch", after_last == Some(producer.next_sequence))?;

            let is_appended = |batch: &RememberedBatch| batch.base_offset < end;
            require("only appended batches count as duplicates", producer.window.iter().all(is_appended))?;
        }
        Ok(())
    }
}

impl Producer {
    /// Checks a batch that starts below the next expected sequence.
    fn check_duplicate(
        &self,
        id: ProducerId,
        base_sequence: u64,
        count: u32,
        crc: u32,
    ) -> Result<SequenceCheck, AppendRejected> {
        let oldest = self.window.first().map_or(self.next_sequence, |batch| batch.base_sequence);
        if base_sequence < oldest {
            return Err(AppendRejected::SequenceTooOld { producer: id, oldest, actual: base_sequence });
        }
        // The checksum distinguishes a retry from a different batch with the same sequence. Acknowledging the latter as
        // a duplicate would lose its records.
        self.window
            .iter()
            .find(|batch| (batch.base_sequence, batch.count, batch.crc) == (base_sequence, count, crc))
            .map(|batch| SequenceCheck::Duplicate { base_offset: batch.base_offset })
            .ok_or(AppendRejected::SequenceConflict { producer: id, sequence: base_sequence })
    }
}
