//! Appends commits to the open journal file, and seals it when it is full.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use rocksdb::DB;
use rustix::io::{pwritev, retry_on_intr};

use super::files::JournalFiles;
use super::frame::{Encoded, Header};
use super::index::Indexer;
use super::rows::Progress;
use crate::engine::{Durability, RowOp};
use crate::error::StorageError;
use crate::rocks::{flush, start_flush};
use crate::stagger::Stagger;

/// The number of files that are sealed between two flushes of the database. It limits how much a recovery replays.
const FILES_PER_FLUSH: u32 = 8;
/// The number of sealed files that stay in the page cache, for readers just behind the tail caches.
const CACHED_FILES: usize = 8;
/// Zeros that are written ahead of small commits. Later syncs are then faster, because overwriting blocks needs no
/// update of the file system's metadata.
static ZEROS: [u8; 256 << 10] = [0; 256 << 10];
/// Average bytes per sync above which writing zeros first costs more than it saves.
const SMALL_SYNC_BYTES: u64 = 16 << 10;

/// Appends commits to the journal and applies them to RocksDB. Must not be used after an error.
pub(in crate::rocks) struct JournalWriter {
    indexer: Indexer,
    /// The open file; `None` until its first commit creates it.
    file: Option<OpenFile>,
    buffer: Vec<u8>,
    sealed_since_flush: u32,
    /// Whether sealed files have started a flush since the database was opened.
    has_started_flush: bool,
    cached: VecDeque<u64>,
}

impl JournalWriter {
    /// Switches a database from its own write-ahead log to the journal. Commit numbers continue its sequence numbers.
    pub(in crate::rocks) fn start(db: &Arc<DB>, files: &Arc<JournalFiles>) -> Result<JournalWriter, StorageError> {
        let applied = db.latest_sequence_number();
        let progress = Progress { salt: fastrand::u64(1..), open_file: applied + 1, applied, synced: applied };
        JournalWriter::resume(Indexer::new(db, files, progress))
    }

    /// Flushes the database so that no replay is needed, and continues with a new file.
    pub(super) fn resume(mut indexer: Indexer) -> Result<JournalWriter, StorageError> {
        indexer.seal(indexer.progress.applied + 1)?;
        flush(&indexer.db)?;
        Ok(JournalWriter {
            indexer,
            file: None,
            buffer: Vec::new(),
            sealed_since_flush: 0,
            has_started_flush: false,
            cached: VecDeque::new(),
        })
    }

    /// The last commit, durable or not.
    pub(in crate::rocks) fn applied(&self) -> u64 {
        self.indexer.progress.applied
    }

    /// The last commit known to be durable.
    pub(in crate::rocks) fn synced(&self) -> u64 {
        self.indexer.progress.synced
    }

    pub(in crate::rocks) fn commit(&mut self, ops: &[RowOp], durability: Durability) -> Result<(), StorageError> {
        let Progress { salt, open_file, applied, synced } = self.indexer.progress;
        let mut frame = Encoded::new(Header { salt, number: applied + 1, synced }, ops, &mut self.buffer)?;
        let files = &self.indexer.files;
        let sync = durability == Durability::Synced;
        let failure = |error| files.failure(open_file, &error);
        let file = match &mut self.file {
            Some(file) => file,
            none => {
                assert_eq!(open_file, applied + 1, "a journal file is named after its first commit");
                none.insert(OpenFile::create(files, open_file).map_err(failure)?)
            }
        };
        assert_eq!(file.end, self.indexer.offset(), "pointers must use the offset at which the frame is written");
        file.append(&mut frame.parts).map_err(failure)?;
        if sync {
            file.sync().map_err(failure)?;
        }
        files.total_bytes.fetch_add(frame.len as u64, Ordering::Relaxed);
        self.indexer.apply_operations(applied + 1, frame.len, &frame.operations, sync)
    }

    pub(in crate::rocks) fn is_full(&self) -> bool {
        self.indexer.offset() >= self.indexer.files.file_bytes
    }

    /// Syncs and closes the open file, and starts a flush of the database if one is due.
    pub(in crate::rocks) fn seal(&mut self, stagger: Option<Stagger>) -> Result<(), StorageError> {
        let Some(OpenFile { file, end, .. }) = self.file.take() else { return Ok(()) };
        let Progress { open_file, applied, .. } = self.indexer.progress;
        assert!(applied >= open_file, "journal file {open_file} is sealed without a commit");
        assert_eq!(end, self.indexer.offset(), "a file's summary must cover all of its frames");
        let closed = file.set_len(end).and_then(|()| super::sync::sync_file(&file));
        closed.map_err(|error| self.indexer.files.failure(open_file, &error))?;
        self.evict_old_file(open_file);
        self.indexer.seal(applied + 1)?;
        self.sealed_since_flush += 1;
        if self.is_flush_due(stagger) && start_flush(&self.indexer.db)? {
            self.sealed_since_flush = 0;
            self.has_started_flush = true;
        }
        Ok(())
    }

    /// Whether enough files were sealed for a flush. Replicas fill their files at the same pace, and shouldn't all
    /// flush at once. So the first flush comes early by a number of files that depends on the node's id, and the later
    /// ones keep that distance from the flushes of other nodes. No flush comes late, which would lengthen a recovery.
    fn is_flush_due(&self, stagger: Option<Stagger>) -> bool {
        let head_start = match stagger {
            Some(stagger) if !self.has_started_flush => stagger.offset_in_files(FILES_PER_FLUSH),
            _ => 0,
        };
        self.sealed_since_flush + head_start >= FILES_PER_FLUSH
    }

    /// Keeps only the newest sealed files in the page cache, which would otherwise fill up with unread data.
    fn evict_old_file(&mut self, sealed: u64) {
        self.cached.push_back(sealed);
        if self.cached.len() > CACHED_FILES
            && let Some(Ok(file)) = self.cached.pop_front().map(|old| File::open(self.indexer.files.path(old)))
        {
            // Errors are ignored: the file may have been deleted, and a failure costs nothing but memory.
            let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        }
    }
}

struct OpenFile {
    file: File,
    /// End of the last frame.
    end: u64,
    synced_end: u64,
    zeroed_end: u64,
    /// Moving average of the bytes written between two syncs.
    bytes_per_sync: u64,
}

impl OpenFile {
    fn create(files: &JournalFiles, number: u64) -> io::Result<OpenFile> {
        let file = File::create_new(files.path(number))?;
        // Preallocation only saves time. If the disk is full, the write reports it.
        let _ = fallocate(&file, FallocateFlags::empty(), 0, files.file_bytes.cast_signed());
        files.sync_directory()?;
        Ok(OpenFile { file, end: 0, synced_end: 0, zeroed_end: 0, bytes_per_sync: 2 * SMALL_SYNC_BYTES })
    }

    fn append(&mut self, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        while !parts.is_empty() {
            let written = retry_on_intr(|| pwritev(&self.file, parts, self.end))?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.end += written as u64;
            IoSlice::advance_slices(&mut parts, written);
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.bytes_per_sync = (self.bytes_per_sync * 15 + (self.end - self.synced_end)) / 16;
        self.synced_end = self.end;
        if self.end >= self.zeroed_end && self.bytes_per_sync < SMALL_SYNC_BYTES {
            self.file.write_all_at(&ZEROS, self.end)?;
            self.zeroed_end = self.end + ZEROS.len() as u64;
        }
        super::sync::sync_file(&self.file)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use quorate_model::NodeId;
    use rocksdb::Cache;

    use super::*;
    use crate::engine::Table;
    use crate::rocks::Families;
    use crate::rocks::settings::{RocksOptions, column_families, database_options};

    /// Seals sixteen files, and returns the numbers of those that have started a flush.
    fn files_that_start_a_flush(node: u64) -> Vec<u32> {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions::default();
        let cache = Cache::new_lru_cache(options.memory_bytes);
        let families = column_families(&options, &cache).unwrap();
        let db = DB::open_cf_descriptors(&database_options(&options, &cache, false), dir.path().join("db"), families);
        let db = Arc::new(db.unwrap());
        let files = Arc::new(JournalFiles::open(dir.path(), 4096).unwrap());
        let mut writer = JournalWriter::start(&db, &files).unwrap();

        let table = Families::of(&db).unwrap().get(Table::Node);
        let mut flushed = Vec::new();
        for file in 1..=16 {
            writer.commit(&[], Durability::Synced).unwrap();
            writer.seal(Some(Stagger::of(NodeId::new(node)))).unwrap();
            // Sealing writes a row. Only the start of a flush replaces the write buffer by an empty one.
            if db.property_int_value_cf(table, "rocksdb.num-entries-active-mem-table").unwrap() == Some(0) {
                flushed.push(file);
                // The writer would postpone its next flush while this one runs.
                flush(&db).unwrap();
            }
        }
        flushed
    }

    #[test]
    fn nodes_flush_at_different_journal_files_and_at_least_after_every_eighth() {
        assert_eq!([1, 2, 3].map(files_that_start_a_flush), [[4, 12], [7, 15], [2, 10]]);
    }
}
