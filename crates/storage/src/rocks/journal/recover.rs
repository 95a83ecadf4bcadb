//! Replays the commits that RocksDB hadn't flushed when the node stopped.
//!
//! Damage to a commit that RocksDB has flushed loses only the large entries in it, which other replicas can supply. The
//! directory then opens, and the garbage collector lists those entries for repair. A synced commit that RocksDB lacks
//! may hold a vote, or entries that this node has confirmed to a leader. So its loss fails the open.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use rocksdb::DB;
use tracing::error;

use super::files::JournalFiles;
use super::frame::{Frame, last_synced};
use super::index::Indexer;
use super::rows::{Progress, Summary};
use super::writer::JournalWriter;
use crate::error::StorageError;

/// A replayed journal. Its files are unchanged until [`Recovery::finish`], so a directory that fails to open also fails
/// on the next attempt.
pub(in crate::rocks) struct Recovery {
    indexer: Indexer,
    /// The state of the database before the replay.
    flushed: Progress,
    /// The sealed files that are missing, truncated or outdated.
    damaged_files: Vec<u64>,
    /// Whether rows may point at bytes that are lost.
    pub(in crate::rocks) has_damage: bool,
    /// The last commit before the first torn, damaged or missing one that the database lacks.
    pub(in crate::rocks) recovered: u64,
    /// The last commit that the journal or the database reports as synced.
    pub(in crate::rocks) last_synced: u64,
}

impl Recovery {
    /// Replays the journal. Returns `None` if the database still uses its own write-ahead log.
    pub(in crate::rocks) fn replay(db: &Arc<DB>, files: &Arc<JournalFiles>) -> Result<Option<Self>, StorageError> {
        let found = files.list()?;
        let newest = found.keys().next_back().copied();
        let Some(progress) = Progress::load(db)? else {
            let detail = "there are journal files, but the database has no record of them".to_owned();
            return if found.is_empty() { Ok(None) } else { Err(StorageError::Corruption { detail }) };
        };
        let damaged_files = check_sealed(db, files, &found, progress.salt)?;
        // A file is created only when all commits before it are durable.
        let last_synced = progress.synced.max(newest.unwrap_or(0).saturating_sub(1));
        let indexer = Indexer::new(db, files, progress);
        let has_damage = !damaged_files.is_empty();
        let recovered = progress.open_file - 1;
        let mut recovery = Recovery { indexer, flushed: progress, damaged_files, has_damage, recovered, last_synced };
        let mut unread_bytes = 0;
        for (&file, _) in found.range(progress.open_file..) {
            if file != recovery.recovered + 1 && !recovery.skip_to(file, unread_bytes) {
                break;
            }
            recovery.indexer.seal(file)?;
            let bytes = read(files, file, Some(file) == newest).map_err(|error| files.failure(file, &error))?;
            unread_bytes = recovery.replay_file(&bytes)?;
        }
        Ok(Some(recovery))
    }

    /// Replays the frames of one file. Returns the number of bytes after the last frame that was replayed.
    fn replay_file(&mut self, mut bytes: &[u8]) -> Result<usize, StorageError> {
        let salt = self.indexer.progress.salt;
        while let Some((at, frame)) = Frame::find(salt, bytes)
            && ((at == 0 && frame.header.number == self.recovered + 1) || self.skip_to(frame.header.number, at))
        {
            self.indexer.apply(&frame, true)?;
            self.recovered += 1;
            bytes = &bytes[at + frame.bytes.len()..];
        }
        self.last_synced = self.last_synced.max(last_synced(salt, bytes));
        Ok(bytes.len())
    }

    /// Skips `bytes` of damage before the commit `next`, if the database has all commits in them.
    ///
    /// Damage without a later frame or file is never skipped: it could hide commits that the database lacks.
    fn skip_to(&mut self, next: u64, bytes: usize) -> bool {
        let first = self.recovered + 1;
        if next <= first || next > self.flushed.applied + 1 {
            return false;
        }
        // Rows point only into synced commits. An unsynced commit may simply have been torn, which is no damage.
        let was_synced = first <= self.flushed.synced;
        if was_synced {
            let path = self.indexer.files.path(self.indexer.progress.open_file);
            report(&path, &format!("has lost its commits {first} to {}", next - 1));
        }
        self.indexer.skip(bytes, was_synced);
        self.has_damage |= was_synced;
        self.recovered = next - 1;
        true
    }

    /// Accepts the replayed commits. Truncates a torn tail, and deletes orphaned files that a crash left.
    pub(in crate::rocks) fn finish(mut self) -> Result<JournalWriter, StorageError> {
        let db = Arc::clone(&self.indexer.db);
        let files = Arc::clone(&self.indexer.files);
        // Files are truncated and deleted before the flush, which needs free disk space.
        self.indexer.seal(self.indexer.progress.applied + 1)?;
        let mut unknown = files.list()?;
        for sealed in Summary::load(&db, 0..u64::MAX)? {
            let (file, mut summary) = sealed?;
            if self.damaged_files.binary_search(&file).is_ok() {
                summary.extents.values_mut().for_each(|extent| extent.bytes = 0);
                summary.store(&db, file)?;
            }
            let bytes = summary.bytes;
            files.total_bytes.fetch_add(bytes, Ordering::Relaxed);
            if unknown.remove(&file) > Some(bytes) {
                let cut = File::options().write(true).open(files.path(file)).and_then(|file| file.set_len(bytes));
                cut.map_err(|error| files.failure(file, &error))?;
            }
        }
        unknown.into_keys().try_for_each(|file| files.remove(file))?;
        JournalWriter::resume(self.indexer)
    }
}

/// Lists the sealed files that are missing, truncated or outdated, in order. Contents are checked when they are read.
fn check_sealed(
    db: &DB,
    files: &JournalFiles,
    found: &BTreeMap<u64, u64>,
    salt: u64,
) -> Result<Vec<u64>, StorageError> {
    let mut damaged = Vec::new();
    for sealed in Summary::load(db, 0..u64::MAX)? {
        let (file, Summary { bytes, .. }) = sealed?;
        let problem = match found.get(&file) {
            None => "is missing".to_owned(),
            Some(&len) if len < bytes => format!("has {len} bytes instead of {bytes}"),
            // A file restored from a copy of its unsealed state is longer, because of its preallocated end.
            Some(&len) if len > bytes && intact_bytes(files, file, salt)? < bytes => {
                "lacks its last commits".to_owned()
            }
            Some(_) => continue,
        };
        report(&files.path(file), &problem);
        damaged.push(file);
    }
    Ok(damaged)
}

fn report(path: &Path, problem: &str) {
    error!("the journal file {} {problem}; its log entries are fetched from other replicas", path.display());
}

fn intact_bytes(files: &JournalFiles, file: u64, salt: u64) -> Result<u64, StorageError> {
    let bytes = read(files, file, false).map_err(|error| files.failure(file, &error))?;
    let mut end = 0;
    while let Some(frame) = Frame::decode(salt, &bytes[end..]) {
        end += frame.bytes.len();
    }
    Ok(end as u64)
}

/// Reads the durable content of a file.
fn read(files: &JournalFiles, file: u64, is_newest: bool) -> io::Result<Vec<u8>> {
    let mut file = File::open(files.path(file))?;
    if is_newest {
        super::sync::sync_file(&file)?;
        // The file is dropped from the page cache, because after a failed sync the cache may hold bytes that never
        // reached the disk.
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}
