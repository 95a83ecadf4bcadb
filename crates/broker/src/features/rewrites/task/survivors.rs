//! Chooses the records that survive a compaction. The map of keys has a limited size, so a log with many keys is read
//! in several passes, each for a range of the keys' hashes.

use std::collections::HashMap;

use quorate_model::Offset;
use quorate_model::batch::CompactionKey;
use quorate_model::partition::block::CopiedBatch;
use quorate_model::sabotage::{Bug, is_planted};
use roaring::RoaringTreemap;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::scan::{Attempt, OldPart};
use crate::platform::error::ApiError;
use crate::routing::batch_parts::corrupt;

/// The most keys in memory. Their map takes 50 MiB. With more, the log is read once for each range of the hashes.
const KEYS_MAX: usize = 1_800_000;

/// The keys whose hashes lie in one range of all hashes, each with a value.
pub(super) struct KeyHashRange {
    /// The seed of the hash. It is random, so that no publisher can choose keys with the same hash.
    seed: u64,
    /// The range, as the first and the last value of a hash's upper half.
    first: u64,
    last: u64,
    keys: HashMap<[u64; 2], u64>,
    limit: usize,
}

impl KeyHashRange {
    /// Creates a range that covers all keys. `records` is an upper limit of their number.
    pub(super) fn new(records: u64) -> Self {
        let capacity = usize::try_from(records).unwrap_or(usize::MAX).min(KEYS_MAX);
        // The map gets its whole capacity now, because growing a large map would block the thread while it moves its
        // keys.
        Self {
            seed: fastrand::u64(..),
            first: 0,
            last: u64::MAX,
            keys: HashMap::with_capacity(capacity),
            limit: KEYS_MAX,
        }
    }

    /// Sets the value of a key, unless it is in another range. Returns `false` if the map is full.
    pub(super) fn set(&mut self, key: &[u8], value: u64) -> bool {
        let hash = xxh3_128_with_seed(key, self.seed).to_le_bytes();
        let [lower, upper] = [&hash[..8], &hash[8..]].map(|half| u64::from_le_bytes(half.try_into().expect("8 bytes")));
        if (self.first..=self.last).contains(&upper) {
            self.keys.insert([lower, upper], value);
        }
        self.keys.len() <= self.limit
    }

    pub(super) fn values(&self) -> impl Iterator<Item = u64> {
        self.keys.values().copied()
    }

    /// The part of all hashes that the range covers, within 0 to 1.
    pub(super) fn place(&self) -> std::ops::Range<f64> {
        self.first as f64 / u64::MAX as f64..self.last as f64 / u64::MAX as f64
    }

    /// Narrows the range, and empties the map. The map was full after the fraction `read` of the log, so a range that
    /// is somewhat narrower than that fraction should fit.
    pub(super) fn narrow(&mut self, read: f64) {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is from 1 to 12")]
        let sixteenths = (read * 15.0).clamp(1.0, 12.0) as u64;
        self.last = self.first + (self.last - self.first) / 16 * sixteenths;
        self.keys.clear();
    }

    /// Moves on to the next range, and empties the map. The new width is chosen so that the map gets nearly full,
    /// judging by the keys in this range. Returns `false` after the last range.
    pub(super) fn advance(&mut self) -> bool {
        let Some(first) = self.last.checked_add(1) else { return false };
        let width =
            u128::from(self.last - self.first) * (self.limit as u128 * 15 / 16) / self.keys.len().max(1) as u128;
        self.first = first;
        self.last = first.saturating_add(u64::try_from(width).unwrap_or(u64::MAX));
        self.keys.clear();
        true
    }

    /// Returns to the first range, with the given width, and empties the map.
    pub(super) fn rewind(&mut self, width: u64) {
        self.first = 0;
        self.last = width;
        self.keys.clear();
    }

    pub(super) fn width(&self) -> u64 {
        self.last - self.first
    }
}

/// The result of [`Attempt::survivors`].
pub(super) struct Survivors {
    pub(super) offsets: RoaringTreemap,
    /// The empty map for the verification. It is set to the first range, whose keys are known to fit.
    pub(super) key_range: KeyHashRange,
}

impl Attempt<'_> {
    /// The readable records of a batch, each with its offset.
    pub(super) fn readable_keys(&self, copy: &CopiedBatch) -> Result<Vec<(Offset, CompactionKey)>, ApiError> {
        let kept = if is_planted(Bug::AbortedRecordReplaces) {
            self.led.group.kept_uncommitted(copy.offsets())
        } else {
            self.led.group.kept(copy.offsets())
        };
        if kept.is_empty() {
            return Ok(Vec::new());
        }
        let mut keys = copy.batch.compaction_keys().map_err(|error| corrupt(copy.base_offset, &error.to_string()))?;
        if self.led.id.topic.is_keyed() {
            // A key-value store looks keys up by their ordering key, also those that Kafka's producers wrote.
            let records = copy.batch.records().map_err(|error| corrupt(copy.base_offset, &error.to_string()))?;
            keys.iter_mut()
                .zip(records)
                .for_each(|(key, it)| key.key = Some(it.ordering_key).filter(|it| !it.is_empty()));
        }
        // The records from `compacts_before` on must survive and replace nothing, so they are treated as having no key.
        let compacted = self.compacts_before.checked_since(copy.base_offset).unwrap_or(0);
        keys.iter_mut().skip(usize::try_from(compacted).unwrap_or(usize::MAX)).for_each(|it| it.key = None);
        let is_kept =
            |offset: Offset| kept.get(kept.partition_point(|it| it.end <= offset)).is_some_and(|it| it.start <= offset);
        Ok((copy.base_offset.get()..).map(Offset::new).zip(keys).filter(|(offset, _)| is_kept(*offset)).collect())
    }

    /// Finds the last record of each key, unless it is an expired tombstone. Records without a key survive, and so does
    /// the last record of the log.
    pub(super) async fn survivors(&self) -> Result<Survivors, ApiError> {
        /// The value of a key whose last record is an expired tombstone, so that none of its records survives.
        const REMOVED: u64 = u64::MAX;
        let mut key_range = KeyHashRange::new(self.led.group.count_present(&(self.start..self.rewrite.end)));
        let mut offsets = RoaringTreemap::new();
        let mut first_width = None;

        'key_ranges: loop {
            let mut scan = self.scan("reading", key_range.place(), self.start);
            let mut last = None;
            while let Some(old) = scan.next().await? {
                let OldPart::Batch(copy, _) = old else { continue };
                for (offset, CompactionKey { key, is_tombstone }) in self.readable_keys(&copy)? {
                    last = Some(offset.get());
                    let Some(key) = key else {
                        offsets.insert(offset.get());
                        continue;
                    };
                    let has_expired = is_tombstone && offset < self.rewrite.purpose.tombstones_before;
                    if !key_range.set(&key, if has_expired { REMOVED } else { offset.get() }) {
                        key_range.narrow(self.share_before(offset));
                        continue 'key_ranges;
                    }
                }
            }

            offsets.extend(last);
            for (count, offset) in key_range.values().filter(|offset| *offset != REMOVED).enumerate() {
                offsets.insert(offset);
                if count % 4_096 == 0 {
                    tokio::task::yield_now().await;
                }
            }

            let width = *first_width.get_or_insert(key_range.width());
            if !key_range.advance() {
                key_range.rewind(width);
                return Ok(Survivors { offsets, key_range });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_do_not_fit_in_memory_are_split_into_ranges_that_hold_each_key_once() {
        let mut key_range = KeyHashRange { limit: 500, ..KeyHashRange::new(0) };
        let mut found = Vec::new();
        let mut passes = 0;
        loop {
            passes += 1;
            if let Some(full_at) = (0..10_000_u64).find(|key| !key_range.set(&key.to_le_bytes(), *key)) {
                key_range.narrow(full_at as f64 / 10_000.0);
                continue;
            }
            found.extend(key_range.values());
            if !key_range.advance() {
                break;
            }
        }
        found.sort_unstable();
        assert_eq!(found, Vec::from_iter(0..10_000));
        assert!(passes < 60, "{passes} passes for 20 full maps");
    }
}
