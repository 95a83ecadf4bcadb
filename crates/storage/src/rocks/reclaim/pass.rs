//! [`Pass`]: one round of freeing space, paced by the node's budget for background work.

use std::cell::Cell;
use std::thread;
use std::time::{Duration, Instant};

use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};
use tracing::debug;

use super::sweep::{self, Periodic};
use super::{SEALED_FILES_MAX, Shared, Task, erase};
use crate::budget::{Pacer, Urgency};
use crate::engine::Table;
use crate::error::StorageError;
use crate::rocks::journal::{self, Collector, Goal, JournalFiles};
use crate::rocks::{Families, flush};

/// The share of garbage above which live entries are moved. With a third, the files take at most 1.5 times their live
/// data, and moving writes at most two bytes for each byte freed.
const GARBAGE_SHARE_MAX: f64 = 1.0 / 3.0;
/// The journal's garbage limit while the disk is nearly full. Journal files mix all topics, so with the normal limit,
/// trimming one topic might free nothing.
const GARBAGE_SHARE_ON_LOW_DISK: f64 = 1.0 / 50.0;
/// How often to check whether enough payloads have been moved.
pub(super) const POLL_EVERY: Duration = Duration::from_millis(50);
/// If this many checks in a row find no compaction, RocksDB has nothing more to move.
const IDLE_POLLS_MAX: u32 = 20;
/// RocksDB estimates the size of a range in whole blocks of 4 KiB, so with fewer bytes of keys than this, it may report
/// nothing for ranges that hold most entries.
const ESTIMATED_KEY_BYTES_MIN: u64 = 64 << 10;

/// The pause after choosing journal files, as a multiple of the time that took. Choosing reads one row per file; the
/// pause limits its cost to 2 % of a core.
const PAUSE_FACTOR: u32 = 50;

/// A collection of journal files that was interrupted because too many new files were sealed.
#[derive(Clone, Copy)]
pub(super) struct UnfinishedCollection {
    follows_deletion: bool,
    /// The bytes that it had planned to free.
    garbage: u64,
}

pub(super) struct Pass<'a> {
    pub(super) db: &'a DB,
    pub(super) files: &'a JournalFiles,
    pub(super) shared: &'a Shared,
    task: &'a Task,
    pacer: Pacer,
    /// Whether collection is falling behind: the garbage hasn't shrunk, although the last collection ran until it was
    /// interrupted.
    is_behind: Cell<bool>,
}

impl Collector for Pass<'_> {
    fn step(&self) -> Result<(), StorageError> {
        // The pauses shrink while new files are sealed, so a faster load gets a faster collection.
        let sealed = || f64::from(self.shared.lock().sealed_files) / f64::from(SEALED_FILES_MAX);
        let urgency = || Urgency(if self.is_behind.get() || self.disk_is_short() { 1.0 } else { sealed() });
        match self.pacer.end_slice(urgency) {
            Some(pause) => self.rest(pause),
            None if self.shared.is_closing() => Err(StorageError::Closed),
            None => Ok(()),
        }
    }

    fn disk_is_short(&self) -> bool {
        self.shared.budget.disk_is_short()
    }

    fn may_read_directly(&self) -> bool {
        self.shared.has_direct_io && !self.is_behind.get() && !self.disk_is_short()
    }
}

impl<'a> Pass<'a> {
    pub(super) fn begin(db: &'a DB, files: &'a JournalFiles, task: &'a Task, shared: &'a Shared) -> Self {
        Pass { db, files, shared, task, pacer: shared.budget.pacer(), is_behind: Cell::new(false) }
    }

    /// Sleeps without using up the budget for background work. Fails at once when the storage closes.
    pub(super) fn rest(&self, time: Duration) -> Result<(), StorageError> {
        self.shared.rest(time).map(|()| self.pacer.resume())
    }

    /// Runs the pass. Returns false if too little was deleted to justify a compaction.
    pub(super) fn run(&self) -> Result<bool, StorageError> {
        let Self { db, shared, task, .. } = *self;
        if task.periodic == Some(Periodic::Erase) {
            let erased = shared.lock().erasure.take();
            if let Some(erased) = erased {
                // The caller tries again after a failure, and may have stopped waiting.
                let _ = erased.send(erase::run(self));
            }
        }
        let is_sweep = task.periodic == Some(Periodic::Sweep);
        let has_all_files = self.collect_journal(if is_sweep { shared.sweep_bytes } else { 0 })?;
        if task.periodic.is_some() {
            flush(db)?;
        }
        // A sweep rewrites RocksDB's tables, to drop the bytes of removed messages, only if it has chosen all journal
        // files too. Otherwise those bytes may stay in the journal anyway.
        if is_sweep && has_all_files {
            // The state table is swept too, because its stream index holds copies of messages.
            sweep::rewrite(db, Table::State, shared.sweep_bytes, || self.step())?;
            if sweep::rewrite(db, Table::Log, shared.sweep_bytes, || self.step())? {
                return Ok(true);
            }
        }
        if !task.force_compaction && !self.is_worth_compacting()? {
            return Ok(false);
        }
        self.collect_blobs().map(|()| true)
    }

    /// Collects journal files until the garbage is within its limit, or until too many new files have been sealed.
    /// Returns whether it has chosen all files.
    pub(super) fn collect_journal(&self, sweep_bytes: u64) -> Result<bool, StorageError> {
        let Self { db, files, shared, .. } = *self;
        let unfinished = shared.lock().unfinished;
        let follows_deletion = self.task.follows_deletion || unfinished.is_some_and(|it| it.follows_deletion);
        let disk_is_low = shared.lock().disk_is_low;
        let goal = match disk_is_low {
            true => Goal { garbage_share_max: GARBAGE_SHARE_ON_LOW_DISK, is_for_each_file: false, sweep_bytes },
            false => Goal { garbage_share_max: GARBAGE_SHARE_MAX, is_for_each_file: follows_deletion, sweep_bytes },
        };
        let started = Instant::now();
        let plan = journal::plan(db, files, goal);
        let pause = started.elapsed() * PAUSE_FACTOR;
        shared.lock().sealed_files = 0;
        let plan = plan?;
        self.is_behind.set(unfinished.is_some_and(|it| plan.garbage >= it.garbage));
        let is_done = journal::collect(db, files, plan.files, || shared.is_closing() || shared.is_journal_due(), self)?;
        let unfinished = UnfinishedCollection { follows_deletion, garbage: plan.garbage };
        let mut state = shared.lock();
        (state.unfinished, state.pause) = if is_done { (None, pause) } else { (Some(unfinished), Duration::ZERO) };
        Ok(plan.has_all)
    }

    fn log_property(&self, name: &str) -> u64 {
        let value = |families: Families<'_>| self.db.property_int_value_cf(families.get(Table::Log), name).ok()?;
        Families::of(self.db).ok().and_then(value).unwrap_or(0)
    }

    /// Whether compacting the log's keys frees more bytes than it rewrites.
    fn is_worth_compacting(&self) -> Result<bool, StorageError> {
        let log = Families::of(self.db)?.get(Table::Log);
        let key_bytes = self.log_property("rocksdb.total-sst-files-size");
        let ranges: Vec<_> = self.task.trimmed.values().map(|it| rocksdb::Range::new(&it.start, &it.end)).collect();
        let trimmed_key_bytes: u64 = match key_bytes < ESTIMATED_KEY_BYTES_MIN && !ranges.is_empty() {
            true => key_bytes,
            false => self.db.get_approximate_sizes_cf(log, &ranges).into_iter().sum(),
        };
        let blob_bytes = self.log_property("rocksdb.live-blob-file-size");
        let share = trimmed_key_bytes as f64 / (key_bytes as f64).max(1.0);
        // Small entries are stored with their keys, so deleted key bytes count as freed too.
        let freed = blob_bytes as f64 * share + trimmed_key_bytes as f64;
        Ok(freed >= self.shared.bytes_min.max(key_bytes.saturating_sub(trimmed_key_bytes)) as f64)
    }

    /// Compacts the log's keys, and moves live payloads while the blob files hold too much garbage.
    fn collect_blobs(&self) -> Result<(), StorageError> {
        let Self { db, shared, .. } = *self;
        let started = Instant::now();
        let blob_bytes = self.log_property("rocksdb.total-blob-file-size");
        flush(db)?;
        self.step()?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Skip);
        db.compact_range_cf_opt(Families::of(db)?.get(Table::Log), None::<&[u8]>, None::<&[u8]>, &options);

        let garbage_share = || {
            let garbage = self.log_property("rocksdb.live-blob-file-garbage-size") as f64;
            garbage / (self.log_property("rocksdb.live-blob-file-size") as f64).max(1.0)
        };
        let garbage = garbage_share();
        if garbage > GARBAGE_SHARE_MAX {
            move_payloads(db, || {
                // RocksDB's rate limiter paces the move, so the wait for it doesn't use up the budget for background
                // work.
                self.pacer.resume();
                // Moving may take minutes, in which the journal must not grow unchecked.
                let has_failed = shared.is_journal_due() && self.collect_journal(0).is_err();
                has_failed || shared.is_closing() || garbage_share() <= GARBAGE_SHARE_MAX
            })?;
        }
        debug!(
            bytes = blob_bytes.saturating_sub(self.log_property("rocksdb.total-blob-file-size")),
            garbage_before = garbage,
            garbage_after = garbage_share(),
            elapsed_ms = started.elapsed().as_millis(),
            "took back the space of deleted entries"
        );
        Ok(())
    }
}

/// Enables RocksDB's blob garbage collection, oldest files first, until `enough` returns true or RocksDB is idle.
fn move_payloads(db: &DB, enough: impl Fn() -> bool) -> Result<(), StorageError> {
    let log = Families::of(db)?.get(Table::Log);
    let force = GARBAGE_SHARE_MAX.to_string();
    // Enabled only temporarily: ordinary compactions would otherwise move every payload that they touch.
    let on = [
        ("blob_garbage_collection_age_cutoff", "1.0"),
        ("blob_garbage_collection_force_threshold", &force),
        ("enable_blob_garbage_collection", "true"),
    ];
    db.set_options_cf(log, &on)?;
    let busy = || {
        let jobs = ["rocksdb.num-running-compactions", "rocksdb.compaction-pending"];
        jobs.into_iter().any(|name| db.property_int_value_cf(log, name).ok().flatten().unwrap_or(0) > 0)
    };
    // RocksDB schedules these compactions itself, and has no call to wait for only them. It also looks idle before the
    // first and between two of them, so the loop ends only after a longer idle time. That time is counted in checks,
    // because `enough` may itself take seconds.
    let mut idle_polls = 0;
    while !enough() && idle_polls < IDLE_POLLS_MAX {
        idle_polls = if busy() { 0 } else { idle_polls + 1 };
        thread::sleep(POLL_EVERY);
    }
    db.set_options_cf(log, &[("enable_blob_garbage_collection", "false")])?;
    Ok(())
}
