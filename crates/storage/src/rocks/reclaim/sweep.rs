//! Sweeps: reclamation by time rather than by the amount of garbage (docs/design/rewrites.md).
//!
//! A quiet node never fills a journal file or a write buffer, so removed messages would stay in its files indefinitely.
//! A sweep seals the open journal file, and rewrites a small node however little garbage its files hold.

use std::time::{Duration, Instant};

use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, ReadOptions};
use tracing::warn;

use crate::engine::Table;
use crate::error::StorageError;
use crate::rocks::Families;

/// The periodic work of a reclamation pass. The open journal file is sealed before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Periodic {
    /// Flushes the database. The journal's files then hold nothing that other replicas can't supply.
    Flush,
    /// Flushes, and also rewrites the files that may hold removed entries, if they are small enough.
    Sweep,
    /// Replaces all files that may hold removed entries, because an operator has asked for an erasure.
    Erase,
}

/// Decides when [`Periodic`] work is due.
pub(super) struct Schedule {
    interval: Duration,
    /// How long a deletion waits for its sweep, so that further deletions can share that sweep.
    delay: Duration,
    flushed_at: Instant,
    /// When the last sweep began; `None` before the first sweep since the node started.
    swept_at: Option<Instant>,
    /// The time of the first deletion since the last sweep.
    deleted_at: Option<Instant>,
}

impl Schedule {
    pub(super) fn new(interval: Duration, delay: Duration, now: Instant) -> Schedule {
        Schedule { interval, delay, flushed_at: now, swept_at: None, deleted_at: None }
    }

    pub(super) fn record_deletion(&mut self, now: Instant) {
        self.deleted_at.get_or_insert(now);
    }

    /// Returns the work that is due. No sweep is due on a nearly full disk, which has no space for its copies.
    pub(super) fn due(&self, now: Instant, disk_is_low: bool) -> Option<Periodic> {
        let is_over = |since: Instant| now.duration_since(since) >= self.interval;
        let has_deletions = self.deleted_at.is_some_and(|at| now.duration_since(at) >= self.delay);
        let needs_sweep = match self.swept_at {
            Some(at) => has_deletions && is_over(at),
            // Deletions from before the node's start are unknown, so the first sweep doesn't wait for a new deletion.
            None => has_deletions || is_over(self.flushed_at),
        };
        if needs_sweep && !disk_is_low {
            return Some(Periodic::Sweep);
        }
        is_over(self.flushed_at).then_some(Periodic::Flush)
    }

    pub(super) fn begin(&mut self, work: Periodic, now: Instant) {
        self.flushed_at = now;
        if work >= Periodic::Sweep {
            self.swept_at = Some(now);
            self.deleted_at = None;
        }
    }
}

/// Rewrites all files of a flushed table without its deleted rows. Returns false if it is larger than `bytes_max`,
/// or damaged.
pub(super) fn rewrite(
    db: &DB,
    table: Table,
    bytes_max: u64,
    step: impl Fn() -> Result<(), StorageError>,
) -> Result<bool, StorageError> {
    let family = Families::of(db)?.get(table);
    let property = |name: &str| db.property_int_value_cf(family, name).map(Option::unwrap_or_default);
    if property("rocksdb.live-sst-files-size")? + property("rocksdb.live-blob-file-size")? > bytes_max {
        return Ok(false);
    }
    match read_all(db, family, None, None, step) {
        Ok(()) => {}
        Err(StorageError::Closed) => return Err(StorageError::Closed),
        Err(error) => {
            warn!(table = table.name(), %error, "a table keeps its deleted rows because it can't be read");
            return Ok(false);
        }
    }
    set_moves_blobs(db, family, true)?;
    compact(db, family, None, None);
    set_moves_blobs(db, family, false)?;
    Ok(true)
}

/// Reads the rows from the key `first` to the key `last`, to find damage before they are compacted. Damage that a
/// compaction meets stops the database. If it is left alone, it may still be repaired from other replicas. A key of
/// `None` means no bound.
pub(super) fn read_all(
    db: &DB,
    family: &ColumnFamily,
    first: Option<&[u8]>,
    last: Option<&[u8]>,
    step: impl Fn() -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    let mut cursor = db.raw_iterator_cf_opt(family, options);
    cursor.seek(first.unwrap_or_default());
    while cursor.key().is_some_and(|key| last.is_none_or(|last| key <= last)) {
        step()?;
        cursor.next();
    }
    Ok(cursor.status()?)
}

/// Sets whether compactions move every payload that they meet into a new blob file.
pub(super) fn set_moves_blobs(db: &DB, family: &ColumnFamily, moves: bool) -> Result<(), StorageError> {
    let options = [
        ("blob_garbage_collection_age_cutoff", "1.0"),
        ("blob_garbage_collection_force_threshold", "1.0"),
        ("enable_blob_garbage_collection", if moves { "true" } else { "false" }),
    ];
    Ok(db.set_options_cf(family, &options)?)
}

pub(super) fn compact(db: &DB, family: &ColumnFamily, first: Option<&[u8]>, last: Option<&[u8]>) {
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    db.compact_range_cf_opt(family, first, last, &options);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rocksdb::Cache;

    use super::Periodic::{Flush, Sweep};
    use super::*;
    use crate::rocks::flush;
    use crate::rocks::settings::{RocksOptions, column_families, database_options};

    #[test]
    fn a_table_that_is_too_large_or_has_a_damaged_blob_is_not_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions::default();
        let cache = Cache::new_lru_cache(1 << 28);
        let families = column_families(&options, &cache).unwrap();
        let db = DB::open_cf_descriptors(&database_options(&options, &cache, false), dir.path(), families).unwrap();
        let log = Families::of(&db).unwrap().get(Table::Log);
        db.put_cf(log, [1; 16], [7; 2_000]).unwrap();
        flush(&db).unwrap();
        assert_eq!(rewrite(&db, Table::Log, 2_000, || Ok(())), Ok(false));

        let mut files = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
        let blob = files.find(|path| path.extension().is_some_and(|it| it == "blob")).unwrap();
        let mut bytes = std::fs::read(&blob).unwrap();
        bytes[1_000] ^= 1;
        std::fs::write(blob, bytes).unwrap();
        assert_eq!(rewrite(&db, Table::Log, 1 << 20, || Ok(())), Ok(false));

        // A repair replaces the row.
        db.put_cf(log, [1; 16], [7; 2_000]).unwrap();
        flush(&db).unwrap();
        assert_eq!(rewrite(&db, Table::Log, 1 << 20, || Ok(())), Ok(true));
        db.put_cf(log, [2; 16], []).unwrap();
    }

    #[test]
    fn a_sweep_follows_deletions_at_most_once_per_interval_and_never_on_a_nearly_full_disk() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut schedule = Schedule::new(Duration::from_secs(100), Duration::from_secs(10), start);
        let due = |schedule: &Schedule, seconds: [u64; 2]| seconds.map(|seconds| schedule.due(at(seconds), false));
        assert_eq!(due(&schedule, [99, 100]), [None, Some(Sweep)], "for deletions from before the start");

        schedule.record_deletion(at(5));
        assert_eq!(due(&schedule, [14, 15]), [None, Some(Sweep)]);
        schedule.begin(Sweep, at(15));
        assert_eq!(due(&schedule, [114, 115]), [None, Some(Flush)]);

        schedule.record_deletion(at(20));
        assert_eq!(due(&schedule, [114, 115]), [None, Some(Sweep)]);
        assert_eq!(schedule.due(at(115), true), Some(Flush));
        schedule.begin(Flush, at(115));
        assert_eq!(schedule.due(at(116), false), Some(Sweep));
    }
}
