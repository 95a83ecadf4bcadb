//! After a record with an ordering key has failed, fails the key's later records that are in the [`Lane`] at that
//! moment. Their sender couldn't know of the failure, and they would be stored past a gap.
//!
//! Records with a timeout of their own are exempt. Each has a caller who waits for it, and those are independent.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Effect, Lane, Queued};
use crate::publisher::batch::State;

/// The keys whose queued records must fail. These fail at the front of the queue, because flushes rely on the order of
/// outcomes.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// For each key, the position in the queue before which its records fail.
    ends: BTreeMap<Bytes, u64>,
    last_end: u64,
    /// The position of the queue's front.
    front: u64,
}

impl Gaps {
    pub(super) fn advance(&mut self) {
        self.front += 1;
        if self.front == self.last_end {
            self.ends.clear();
        }
    }

    /// Whether the record at the front of the queue must fail.
    pub(super) fn precede<T>(&self, front: &Queued<T>) -> bool {
        front.claim.is_none() && self.ends.get(&front.record.ordering_key).is_some_and(|end| self.front < *end)
    }
}

impl<T> Lane<T> {
    /// Marks the queued records of a failed key.
    pub(super) fn note_gap(&mut self, key: Bytes) {
        if !key.is_empty() && !self.queue.is_empty() {
            self.gaps.last_end = self.gaps.front + self.queue.len() as u64;
            self.gaps.ends.insert(key, self.gaps.last_end);
        }
    }

    /// Fails the records of these keys in the queue, and in the batches from `index` on that certainly aren't appended.
    pub(super) fn fail_behind_gaps(&mut self, keys: BTreeSet<Bytes>, index: usize, effects: &mut Vec<Effect<T>>) {
        let effects_before = effects.len();
        for batch in self.window.iter_mut().skip(index) {
            if self.settings.idempotent && batch.state == State::Waiting && !batch.may_be_appended() {
                effects.extend(batch.remove_keys(&keys));
            }
        }
        if effects.len() > effects_before {
            self.next_epoch(0, None);
        }
        keys.into_iter().for_each(|key| self.note_gap(key));
    }
}
