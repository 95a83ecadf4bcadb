//! The dead-letter outbox: settled messages that the leader has yet to publish to the dead-letter topic. After a
//! failover, the new leader continues.
//!
//! Dead letters are numbered, and published in batches of consecutive letters. A batch's producer id is derived from
//! the subscription and the partition, and its producer epoch is the number of its last letter. The destination refuses
//! a batch unless all its numbers are above that epoch. So retries and leader changes cause no duplicates.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{Offset, PartitionId, ProducerId, SubscriptionId};
use crate::level::Tag;
use crate::partition::OffsetSet;
use crate::{PartitionCommand, RecordBatch};

/// A message that has used up its delivery attempts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The message's offset.
    pub offset: Offset,
    /// Number of delivery attempts.
    pub attempts: u32,
    /// When the message was first delivered.
    pub first_delivered_ms: u64,
    /// When the message's last delivery attempt failed.
    pub returned_ms: u64,
    /// The subscriber's error text. Empty: none was given.
    pub error: String,
}

/// Dead letters that aren't published yet, by number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterOutbox {
    letters: BTreeMap<u32, DeadLetter>,
    next: u32,
}

impl DeadLetterOutbox {
    /// The feature level from which on [`PartitionCommand::AppendLetters`] may be proposed.
    pub const BATCH_LEVEL: u32 = 7;

    /// The pending dead letters with their numbers, in publishing order.
    pub fn letters(&self) -> impl Iterator<Item = (u32, &DeadLetter)> {
        self.letters.iter().map(|(number, letter)| (*number, letter))
    }

    /// Number of pending dead letters.
    pub fn len(&self) -> usize {
        self.letters.len()
    }

    /// Whether no dead letters are pending.
    pub fn is_empty(&self) -> bool {
        self.letters.is_empty()
    }

    /// The number of the next dead letter. It stops at `u32::MAX`, which no dead letter gets.
    pub(in crate::partition) fn next_number(&self) -> u32 {
        self.next
    }

    /// Adds a dead letter. Returns `false` if the numbers are used up: the destination would reject a reused one.
    pub(super) fn push(&mut self, letter: DeadLetter) -> bool {
        let Some(next) = self.next.checked_add(1) else { return false };
        self.letters.insert(self.next, letter);
        self.next = next;
        true
    }

    /// Drops the dead letters with numbers below `next`, which are published.
    pub(super) fn sent(&mut self, next: u32) {
        self.letters = self.letters.split_off(&next);
    }

    /// Drops the error texts of the dead letters whose messages are removed.
    pub(super) fn drop_errors(&mut self, removed: &OffsetSet) {
        self.letters.values_mut().filter(|it| removed.contains(it.offset)).for_each(|letter| letter.error.clear());
    }

    /// The producer id for the dead letters of a subscription in a partition. The highest bit is set, so that it is
    /// never zero, and differs from that of the audit log.
    pub fn producer(subscription: SubscriptionId, partition: PartitionId) -> ProducerId {
        let mut place = Vec::with_capacity(20);
        place.extend(subscription.get().to_le_bytes());
        place.extend(partition.topic.get().to_le_bytes());
        place.extend(partition.index.to_le_bytes());
        ProducerId::new(xxhash_rust::xxh3::xxh3_64(&place) | 1 << 63)
    }

    /// Whether an encoded command appends dead letters. Below [`Self::BATCH_LEVEL`], a letter is a plain append with
    /// the producer id of an outbox. A client's batch with a producer id has another command.
    pub fn is_letter(encoded: &Bytes) -> bool {
        let has_producer_of_outbox = || {
            PartitionCommand::decode(encoded)
                .ok()
                .and_then(|command| RecordBatch::trusted(command.into_batch()?).ok()?.header().producer)
                .is_some_and(|stamp| stamp.id.get() >> 63 == 1)
        };
        encoded.first() == Some(&(Tag::AppendLetters as u8))
            || (encoded.first() == Some(&(Tag::Append as u8)) && has_producer_of_outbox())
    }
}
