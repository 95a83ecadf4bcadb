//! [`KeyGate`]: after a message has failed, fails the later messages of its ordering key, so that the key's messages
//! are stored without gaps. The gate serves one partition. It passes on one batch at a time, so that no later message
//! of a key is in flight when a message fails.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use super::lane::{LaneSettings, Queued};
use crate::error::{Cause, ClientError};

/// The most keys that a partition pauses individually. Beyond this limit, it pauses all its keys.
const PAUSED_KEYS_MAX: usize = 10_000;

/// A message with its deduplication id.
type Entry<T> = (Option<String>, Queued<T>);

pub(super) struct KeyGate<T> {
    /// The waiting messages, each with whether it must fail because its key is paused. Such a message fails only when
    /// it reaches the front, because flushes rely on the order of outcomes.
    waiting: VecDeque<(Entry<T>, bool)>,
    /// The number of messages that were passed on and have no outcome.
    in_flight: usize,
    paused: PausedKeys,
    /// Whether a key was paused whose messages in `waiting` aren't marked to fail yet.
    has_new_pause: bool,
    /// The number of messages that the gate has failed because their key was paused.
    pub(super) refused: u64,
}

#[derive(Default)]
struct PausedKeys {
    keys: BTreeSet<Bytes>,
    has_all: bool,
}

impl PausedKeys {
    fn contains(&self, key: &Bytes) -> bool {
        !key.is_empty() && (self.has_all || self.keys.contains(key))
    }
}

impl<T> KeyGate<T> {
    pub(super) fn new() -> Self {
        let (waiting, in_flight, paused) = Default::default();
        Self { waiting, in_flight, paused, has_new_pause: false, refused: 0 }
    }

    pub(super) fn push(&mut self, id: Option<String>, queued: Queued<T>) {
        let is_paused = self.paused.contains(&queued.record.ordering_key);
        self.waiting.push_back(((id, queued), is_paused));
    }

    /// Records the outcome of messages with these keys. If they were in flight and weren't stored, pauses the keys.
    pub(super) fn resolved<'a>(&mut self, keys: impl ExactSizeIterator<Item = &'a Bytes>, is_stored: bool) {
        // A message that the gate itself has failed must not pause a key that was resumed since.
        if self.in_flight == 0 {
            return;
        }
        self.in_flight = self.in_flight.saturating_sub(keys.len());
        for key in keys.filter(|key| !is_stored && !key.is_empty()) {
            self.paused.keys.insert(key.clone());
            self.paused.has_all |= self.paused.keys.len() > PAUSED_KEYS_MAX;
            self.has_new_pause = true;
        }
    }

    /// Accepts new messages of a key again, or with `None` of all keys.
    pub(super) fn resume(&mut self, key: Option<&Bytes>) {
        self.mark_paused();
        match key {
            Some(key) => _ = self.paused.keys.remove(key),
            None => self.paused = PausedKeys::default(),
        }
    }

    fn mark_paused(&mut self) {
        if std::mem::take(&mut self.has_new_pause) {
            for ((_, queued), is_paused) in &mut self.waiting {
                *is_paused |= self.paused.contains(&queued.record.ordering_key);
            }
        }
    }

    /// Removes and returns the next message if its key is paused and all earlier messages have their outcomes. The
    /// caller fails it.
    pub(super) fn pop_refused(&mut self) -> Option<Queued<T>> {
        self.mark_paused();
        self.waiting.front().filter(|(_, is_paused)| *is_paused && self.in_flight == 0)?;
        self.refused += 1;
        self.waiting.pop_front().map(|((_, queued), _)| queued)
    }

    /// Returns the next messages to send, once the earlier ones have their outcomes. Call `pop_refused` first.
    pub(super) fn pop_batch(&mut self, limits: &LaneSettings) -> Vec<Entry<T>> {
        let Some(((id, first), false)) = self.waiting.front().filter(|_| self.in_flight == 0) else {
            return Vec::new();
        };
        let has_ids = id.is_some();
        let is_timed = first.claim.is_some();
        let deadline = first.deadline;
        let mut bytes = 0;
        let mut keys = BTreeSet::new();
        let fitting = self.waiting.iter().take(limits.batch_records).take_while(|((id, queued), is_paused)| {
            bytes += queued.bytes;
            let key = &queued.record.ordering_key;
            !is_paused
                && id.is_some() == has_ids
                && queued.claim.is_some() == is_timed
                && bytes <= limits.batch_bytes
                && queued.has_deadline_near(deadline)
                // Messages with a deduplication id or a timeout of their own can fail individually, so a batch of them
                // takes only one message of each key.
                && (!(has_ids || is_timed) || key.is_empty() || keys.insert(key.clone()))
        });
        let count = fitting.count().max(1);
        // All messages get the deadline of the first, so that none is stored after an earlier one has expired.
        let batch: Vec<_> = self.waiting.drain(..count).map(|((id, it), _)| (id, Queued { deadline, ..it })).collect();
        self.in_flight = batch.len();
        batch
    }
}

pub(super) fn key_paused(key: &[u8]) -> ClientError {
    let key = String::from_utf8_lossy(key);
    let error = ClientError::new(Cause::KeyPaused, format!("an earlier message of key {key:?} has failed"));
    error.with_fact("ordering_key", key)
}
