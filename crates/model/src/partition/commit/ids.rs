//! Deduplication ids and transaction ids, by which a partition detects retries.
//!
//! Ten minutes of ids don't fit a checkpoint, so they are storage rows, grouped in *periods*. A period ends once it has
//! lasted [`DEDUPLICATION_MS`], or the topic's window if that is longer, and holds [`TRANSACTIONS_REMEMBERED`] ids; the
//! period before it is then deleted. The newest ids are also in the state machine, because a replica that starts
//! from a snapshot has no rows.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::Decision;
use crate::codec::{self, CodecError};
use crate::ids::Offset;
use crate::limits::{DEDUPLICATION_MS, TRANSACTIONS_REMEMBERED};
use crate::partition::streams::StreamKey;

const ROW_VERSION: u8 = 1;
const ROW_BYTES_MAX: usize = 64;

/// The hash of a deduplication id. Feature level 2 remembers the id under this hash, whatever the ordering key. The
/// hash is stored, so this function must never change.
pub fn deduplication_key(id: &str) -> u128 {
    xxh3_128_with_seed(id.as_bytes(), 1)
}

/// The hash under which a deduplication id is remembered for one ordering key, which may be empty. `id` is the
/// [`deduplication_key`]. The hash is stored, so this function must never change.
pub(super) fn keyed_deduplication_key(id: u128, ordering_key: &[u8]) -> u128 {
    xxh3_128_with_seed(&[&id.to_le_bytes(), ordering_key].concat(), 3)
}

/// The rules by which a leader deduplicates messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deduplication {
    /// For how long after a message another one with its id is a duplicate.
    pub window_ms: u64,
}

impl Default for Deduplication {
    fn default() -> Self {
        Self { window_ms: DEDUPLICATION_MS }
    }
}

/// The hash under which the id of an append to a stream is remembered. The hash is stored, so this function must never
/// change.
pub fn append_key(stream: StreamKey, id: &str) -> u128 {
    xxh3_128_with_seed(&[&stream.0.to_le_bytes(), id.as_bytes()].concat(), 2)
}

/// The outcome of the first request with an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The message is at this offset.
    Appended(Offset),
    /// The transaction was published or discarded.
    Decided(Decision),
}

/// The stored outcome of a deduplicated request, and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remembered {
    /// The leader's wall-clock time.
    pub time_ms: u64,
    /// The outcome.
    pub outcome: Outcome,
}

impl Remembered {
    /// Encodes the outcome as the value of a storage row.
    pub fn encode(&self) -> Bytes {
        codec::encode(ROW_VERSION, self)
    }

    /// Reads the value of a row.
    pub fn decode(row: &[u8]) -> Result<Self, CodecError> {
        codec::decode("remembered id", ROW_VERSION, ROW_BYTES_MAX, row)
    }
}

/// The storage rows of deduplication and transaction ids that one log entry writes and deletes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdRows {
    /// The number of the deduplication period that the new rows belong to.
    pub period: u64,
    /// The new rows.
    pub rows: Vec<(u128, Remembered)>,
    /// Rows of periods before this one are to be deleted.
    pub keep_from: Option<u64>,
}

/// A partition's deduplication state: the current period, and the newest deduplication and transaction ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ids {
    period: u64,
    period_began_ms: u64,
    period_ids: u64,
    /// The newest ids with their outcomes, oldest first.
    newest: VecDeque<(u128, Remembered)>,
}

impl Ids {
    /// Looks up ids among the newest ones, which the state machine keeps in memory.
    pub fn find(&self, ids: &BTreeSet<u128>) -> BTreeMap<u128, Remembered> {
        let mut found = BTreeMap::new();
        if !ids.is_empty() {
            // Ids are hashes, so a filter on 14 bits rules out most of them much faster than a set lookup.
            const SLOTS: usize = 1 << 14;
            let mut may_be_wanted = [false; SLOTS];
            let slot = |id: &u128| usize::try_from(id % SLOTS as u128).unwrap_or_default();
            ids.iter().for_each(|id| may_be_wanted[slot(id)] = true);
            // If an id occurs twice, the later entry wins.
            found.extend(self.newest.iter().filter(|(id, _)| may_be_wanted[slot(id)] && ids.contains(id)).copied());
        }
        found
    }

    /// The deduplication periods to search in storage for ids that [`Ids::find`] misses; `None` if it has all ids.
    pub fn periods(&self) -> Option<RangeInclusive<u64>> {
        (self.newest.len() >= TRANSACTIONS_REMEMBERED).then(|| self.period.saturating_sub(1)..=self.period)
    }

    /// A time that no id is newer than, among the ids that are only in storage rows. Returns `None` if the state
    /// machine, and so its checkpoint, has all ids.
    pub fn newest_outside_ms(&self) -> Option<u64> {
        self.periods().and(self.newest.front()).map(|(_, remembered)| remembered.time_ms)
    }

    /// A time that no message with a deduplication id is newer than; `None` if there is no such message.
    pub fn newest_appended_ms(&self) -> Option<u64> {
        let appended = self.newest.iter().filter(|(_, remembered)| matches!(remembered.outcome, Outcome::Appended(_)));
        appended.map(|(_, remembered)| remembered.time_ms).max().or(self.newest_outside_ms())
    }

    pub(super) fn remember(
        &mut self,
        time_ms: u64,
        window_ms: Option<u64>,
        ids: impl Iterator<Item = (u128, Outcome)>,
    ) -> Option<IdRows> {
        let rows: Vec<_> = ids.map(|(id, outcome)| (id, Remembered { time_ms, outcome })).collect();
        if rows.is_empty() {
            return None;
        }
        // Restarts a period that a wrong clock started in the future, since it would never end.
        if self.period_ids == 0 || self.period_began_ms.saturating_sub(time_ms) > DEDUPLICATION_MS {
            self.period_began_ms = time_ms;
        }
        let period_ms = window_ms.unwrap_or_default().max(DEDUPLICATION_MS);
        let is_over = time_ms.saturating_sub(self.period_began_ms) >= period_ms
            && self.period_ids >= TRANSACTIONS_REMEMBERED as u64;
        let keep_from = is_over.then_some(self.period);
        if is_over {
            self.period += 1;
            self.period_began_ms = time_ms;
            self.period_ids = 0;
        }
        self.period_ids += rows.len() as u64;
        self.newest.extend(&rows);
        self.newest.drain(..self.newest.len().saturating_sub(TRANSACTIONS_REMEMBERED));
        Some(IdRows { period: self.period, rows, keep_from })
    }
}
