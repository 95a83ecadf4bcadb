//! Garbage collection of journal files.
//!
//! A file whose entries were all removed is deleted. If too much garbage remains, the live entries of the emptiest
//! files move into RocksDB, which sorts them by replica into blob files. The files are chosen by an estimate of their
//! live bytes, but an entry is moved whenever its row in the log table still points into the file. A damaged file is
//! kept until its unreadable entries are repaired or removed.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use quorate_model::ReplicaId;
use rocksdb::{DB, DBIterator, IteratorMode, ReadOptions, WriteBatch};
use tracing::warn;

use super::files::JournalFiles;
use super::rows::{Extent, Pointer, Summary};
use crate::engine::Table;
use crate::error::StorageError;
use crate::keys;
use crate::rocks::{Families, flush, stall};

/// The size of a sealed file, and an estimate of its live entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::rocks) struct Usage {
    file: u64,
    bytes: u64,
    live: u64,
}

/// Decides which files a [`plan`] chooses for deletion.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(in crate::rocks) struct Goal {
    /// The share of the journal that may stay garbage.
    pub(in crate::rocks) garbage_share_max: f64,
    /// Whether to also choose every file that by itself has more than that share of garbage.
    pub(in crate::rocks) is_for_each_file: bool,
    /// All files are chosen if their live entries total at most this.
    pub(in crate::rocks) sweep_bytes: u64,
}

/// The files to delete, emptiest first.
pub(in crate::rocks) struct Plan {
    pub(in crate::rocks) files: Vec<Usage>,
    /// The bytes that deleting them frees.
    pub(in crate::rocks) garbage: u64,
    /// Whether the plan has all sealed files.
    pub(in crate::rocks) has_all: bool,
}

/// The thread that runs a collection of journal files. It paces the work, and knows the state of the disk.
pub(in crate::rocks) trait Collector {
    /// Called after every small step, and may pause. Fails with [`StorageError::Closed`] when the storage closes.
    fn step(&self) -> Result<(), StorageError>;

    /// Whether space must be freed before more is used.
    fn disk_is_short(&self) -> bool;

    /// Whether single entries may be read with direct I/O. That takes longer than a read through the page cache, but
    /// reads fewer bytes.
    fn may_read_directly(&self) -> bool;
}

pub(in crate::rocks) fn plan(db: &DB, files: &JournalFiles, goal: Goal) -> Result<Plan, StorageError> {
    let all = estimate_usage(db)?;
    let count = all.len();
    let files = choose(all, goal, files.file_bytes);
    Ok(Plan { has_all: files.len() == count, garbage: files.iter().map(|usage| usage.bytes - usage.live).sum(), files })
}

/// Empties and deletes the files of a [`plan`]. Stops moving entries and returns false once `should_stop` returns true.
pub(in crate::rocks) fn collect(
    db: &DB,
    files: &JournalFiles,
    chosen: Vec<Usage>,
    should_stop: impl Fn() -> bool,
    collector: &impl Collector,
) -> Result<bool, StorageError> {
    let mut emptied = Vec::new();
    let mut moved = 0;
    for usage in chosen {
        if usage.live > 0 && should_stop() {
            return delete(db, files, &emptied, collector).map(|()| false);
        }
        // Each deletion needs a flush, so several files are deleted together. The files emptied so far are deleted once
        // a file's worth of entries has moved, or before the first move if the disk is short.
        if usage.live > 0 && ((moved == 0 && collector.disk_is_short()) || moved + usage.live > files.file_bytes) {
            delete(db, files, &std::mem::take(&mut emptied), collector)?;
            moved = 0;
        }
        moved += usage.live;
        match evacuate(db, files, usage, collector) {
            Ok(()) => emptied.push(usage),
            Err(error @ (StorageError::Closed | StorageError::DiskFull { .. })) => return Err(error),
            Err(error) => warn!(%error, "a journal file is kept because one of its entries can't be moved"),
        }
    }
    delete(db, files, &emptied, collector).map(|()| true)
}

/// Whether a file of a [`plan`] still exists.
pub(in crate::rocks) fn is_stored(files: &JournalFiles, usage: &Usage) -> Result<bool, StorageError> {
    files.path(usage.file).try_exists().map_err(|error| files.failure(usage.file, &error))
}

fn estimate_usage(db: &DB) -> Result<Vec<Usage>, StorageError> {
    let mut starts = HashMap::new();
    let mut usage = |(file, summary): (u64, Summary)| {
        let live = summary.extents.into_iter().map(|(replica, Extent { first, last, bytes })| {
            // A log that can't be read counts as untrimmed, so all of its entries count as live.
            let start = *starts.entry(replica).or_insert_with(|| log_start(db, replica).unwrap_or(0));
            (bytes * (last + 1).saturating_sub(start.max(first))).div_ceil(last + 1 - first)
        });
        Usage { file, bytes: summary.bytes, live: live.sum() }
    };
    Summary::load(db, 0..u64::MAX)?.map(|sealed| sealed.map(&mut usage)).collect()
}

/// Index of a replica's first entry; `u64::MAX` if it has none.
fn log_start(db: &DB, replica: ReplicaId) -> Result<u64, StorageError> {
    let first = entries(db, replica, 0..u64::MAX)?.next().transpose()?;
    Ok(first.and_then(|(key, _)| keys::entry_index(&key)).unwrap_or(u64::MAX))
}

fn entries(db: &DB, replica: ReplicaId, indices: Range<u64>) -> Result<DBIterator<'_>, StorageError> {
    let mut options = ReadOptions::default();
    options.set_iterate_range(keys::entries(replica, indices));
    Ok(db.iterator_cf_opt(Families::of(db)?.get(Table::Log), options, IteratorMode::Start))
}

/// Chooses the files to delete, emptiest first. A journal with at most `slack` bytes of garbage is within its limit,
/// whatever the share.
fn choose(mut files: Vec<Usage>, goal: Goal, slack: u64) -> Vec<Usage> {
    let live_share = |usage: &Usage| usage.live as f64 / usage.bytes as f64;
    files.sort_by(|a, b| live_share(a).total_cmp(&live_share(b)));
    let mut total: u64 = files.iter().map(|usage| usage.bytes).sum();
    let mut garbage: u64 = files.iter().map(|usage| usage.bytes - usage.live).sum();
    // A *sweep*, which rewrites a small journal however little garbage it has, takes all files or none. With only some,
    // it would rewrite live entries and still leave removed ones behind.
    let sweeps_all = total - garbage <= goal.sweep_bytes;
    let chosen = files.into_iter().take_while(|usage| {
        let is_too_much = garbage > slack && garbage as f64 > total as f64 * goal.garbage_share_max;
        let is_worth_it = goal.is_for_each_file && 1.0 - live_share(usage) > goal.garbage_share_max;
        total -= usage.bytes;
        garbage -= usage.bytes - usage.live;
        usage.live == 0 || sweeps_all || is_too_much || is_worth_it
    });
    chosen.collect()
}

/// Moves a file's live entries into RocksDB, by replacing each pointer into the file with the entry itself. If some
/// entries are unreadable, lists them for repair, moves the others, and then fails.
fn evacuate(db: &DB, files: &JournalFiles, usage: Usage, collector: &impl Collector) -> Result<(), StorageError> {
    let Usage { file, bytes, live } = usage;
    let log = Families::of(db)?.get(Table::Log);
    // A file that is mostly garbage is read directly. Through the page cache, the kernel would also read the garbage
    // between the entries.
    let mut resolver = files.resolver().with_direct_io(live < bytes / 2 && collector.may_read_directly());
    let Some((_, summary)) = Summary::load(db, file..file + 1)?.next().transpose()? else { return Ok(()) };
    let mut unreadable = Summary { bytes: summary.bytes, ..Summary::default() };
    let mut failure = None;

    for (&replica, extent) in &summary.extents {
        for row in entries(db, replica, extent.first..extent.last + 1)? {
            collector.step()?;
            let (key, row) = row?;
            if Pointer::from_row(&row).is_none_or(|pointer| pointer.file != file) {
                continue;
            }
            let entry = match resolver.value(Table::Log, &row) {
                Ok(entry) => entry,
                Err(error) => {
                    let Some(index) = keys::entry_index(&key) else { return Err(error) };
                    files.record_unreadable(replica, index);
                    unreadable.add(replica, index, 0);
                    failure.get_or_insert(error);
                    continue;
                }
            };

            // The row is replaced only if it hasn't been deleted or overwritten since it was read.
            let mut batch = WriteBatch::default();
            batch.put_cf(log, &key, entry);
            let _rows = files.lock_rows();
            if db.get_pinned_cf(log, &key)?.is_some_and(|current| *current == *row) {
                stall::write_without_wal(db, batch)?;
            }
        }
    }

    let Some(failure) = failure else { return Ok(()) };
    if unreadable != summary {
        unreadable.store(db, file)?;
    }
    Err(failure)
}

fn delete(db: &DB, files: &JournalFiles, emptied: &[Usage], collector: &impl Collector) -> Result<(), StorageError> {
    if emptied.is_empty() {
        return Ok(());
    }
    let mut batch = WriteBatch::default();
    let node = Families::of(db)?.get(Table::Node);
    for usage in emptied {
        batch.delete_cf(node, keys::journal_file(usage.file));
    }
    stall::write_without_wal(db, batch)?;
    flush(db)?;
    for usage in emptied {
        if let Err(error) = files.remove_in_steps(usage.file, || collector.step().is_ok()) {
            warn!(%error, "an unused journal file is kept until the next start");
        }
        files.total_bytes.fetch_sub(usage.bytes, Ordering::Relaxed);
        // The error is ignored, so that the remaining files are deleted even while the storage closes.
        _ = collector.step();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Goal = Goal { garbage_share_max: 1.0 / 3.0, is_for_each_file: false, sweep_bytes: 0 };

    fn chosen(live: &[u64], goal: Goal) -> Vec<u64> {
        let files = (0..).zip(live).map(|(file, &live)| Usage { file, bytes: 100, live }).collect();
        choose(files, goal, 100).iter().map(|usage| usage.file).collect()
    }

    #[test]
    fn journal_gc_deletes_empty_files_and_rewrites_others_only_above_the_garbage_limit() {
        assert_eq!(chosen(&[100, 0, 100, 100, 100], USUAL), [1]);
        assert_eq!(chosen(&[0, 10, 100], USUAL), [0], "within the slack");
        assert_eq!(chosen(&[70; 10], USUAL), [0; 0], "within the share");
        assert_eq!(chosen(&[20, 10, 30, 60, 100, 100], USUAL), [1, 0]);
    }

    #[test]
    fn journal_gc_rewrites_at_most_two_bytes_for_each_byte_that_it_frees() {
        let after_deletion = Goal { is_for_each_file: true, ..USUAL };
        assert_eq!(chosen(&[80; 10], after_deletion), [0; 0]);
        assert_eq!(chosen(&[100, 100, 70, 60, 100, 10, 100], after_deletion), [5, 3]);
    }

    #[test]
    fn a_sweep_rewrites_all_files_of_a_small_journal_and_none_of_a_large_one() {
        assert_eq!(chosen(&[90, 80, 70, 100], Goal { sweep_bytes: 340, ..USUAL }), [2, 1, 0, 3]);
        assert_eq!(chosen(&[90, 80, 70, 100], Goal { sweep_bytes: 339, ..USUAL }), [0; 0]);
    }
}
