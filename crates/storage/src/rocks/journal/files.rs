//! The directory of journal files, shared by the writer, the readers and the garbage collector.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nix::fcntl::{OFlag, PosixFadviseAdvice, posix_fadvise};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use quorate_model::ReplicaId;
use quorate_model::sabotage::{Bug, is_planted};
use rustix::buffer::spare_capacity;
use rustix::io::{pread, retry_on_intr};

use super::checksum;
use super::prefetch::CachedReads;
use super::rows::Pointer;
use crate::engine::Table;
use crate::error::StorageError;

const SUFFIX: &str = ".journal";
/// Alignment of the offset, length and buffer of a direct read.
const PAGE_BYTES: usize = 4096;
/// The most bytes of a deleted file that are freed at once. A file system that discards freed blocks delays all syncs
/// meanwhile, by about half a millisecond per MiB.
const FREED_AT_ONCE: u64 = 2 << 20;

pub(in crate::rocks) struct JournalFiles {
    directory: PathBuf,
    /// Size at which a file is sealed.
    pub(super) file_bytes: u64,
    /// Length of all files, for metrics.
    pub(super) total_bytes: AtomicU64,
    pub(super) cached_reads: CachedReads,
    reading: RwLock<()>,
    writing: Mutex<()>,
    /// The entries that the garbage collector could not read.
    unreadable: Mutex<BTreeSet<(ReplicaId, u64)>>,
}

impl JournalFiles {
    /// Opens the journal directory in the data directory `dir`, and creates it if it is missing.
    pub(in crate::rocks) fn open(dir: &Path, file_bytes: u64) -> io::Result<JournalFiles> {
        let directory = dir.join("journal");
        // The directory is private to the node's user, because it holds messages and keys.
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        File::open(dir)?.sync_all()?;
        let (total_bytes, cached_reads, reading, writing, unreadable) = Default::default();
        Ok(JournalFiles { directory, file_bytes, total_bytes, cached_reads, reading, writing, unreadable })
    }

    pub(in crate::rocks) fn total_bytes(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn record_unreadable(&self, replica: ReplicaId, index: u64) {
        self.unreadable.lock().insert((replica, index));
    }

    pub(in crate::rocks) fn take_unreadable(&self) -> Vec<(ReplicaId, u64)> {
        std::mem::take(&mut *self.unreadable.lock()).into_iter().collect()
    }

    pub(super) fn path(&self, file: u64) -> PathBuf {
        self.directory.join(format!("{file:020}{SUFFIX}"))
    }

    /// Returns the length of each file, by its number.
    pub(super) fn list(&self) -> Result<BTreeMap<u64, u64>, StorageError> {
        let list = || {
            let mut files = BTreeMap::new();
            for entry in fs::read_dir(&self.directory)? {
                let entry = entry?;
                let number = entry.file_name().to_str().and_then(|name| name.strip_suffix(SUFFIX)?.parse().ok());
                if let Some(number) = number {
                    files.insert(number, entry.metadata()?.len());
                }
            }
            Ok(files)
        };
        list().map_err(|error| failure(&self.directory, &error))
    }

    /// Makes the creation and deletion of files durable.
    pub(super) fn sync_directory(&self) -> io::Result<()> {
        super::sync::sync_directory(&self.directory)
    }

    /// Deletes a file that no row points into. First waits for reads that may still hold an old pointer into it.
    pub(super) fn remove(&self, file: u64) -> Result<(), StorageError> {
        drop(self.reading.write());
        match fs::remove_file(self.path(file)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.failure(file, &error)),
            _ => Ok(()),
        }
    }

    /// Like [`JournalFiles::remove`], but frees the space in steps. The rest is freed at once if `step` returns false.
    pub(super) fn remove_in_steps(&self, file: u64, mut step: impl FnMut() -> bool) -> Result<(), StorageError> {
        let open = File::options().write(true).open(self.path(file));
        // The file is unlinked first, so that a crash leaves no truncated file. `open` keeps its space allocated.
        self.remove(file)?;
        let Ok(open) = open else { return Ok(()) };
        // A file that still has a hard link isn't truncated, because that link belongs to a copy of the directory.
        let mut len = open.metadata().ok().filter(|it| it.nlink() == 0).map_or(0, |it| it.len());
        while len > FREED_AT_ONCE && open.set_len(len - FREED_AT_ONCE).is_ok() && step() {
            len -= FREED_AT_ONCE;
        }
        Ok(())
    }

    /// Excludes other writers of log rows, so that the collector never restores an entry that was just deleted or
    /// replaced.
    pub(super) fn lock_rows(&self) -> MutexGuard<'_, ()> {
        self.writing.lock()
    }

    /// Returns a resolver for journal pointers. Call it before reading the rows: it keeps the files that they point
    /// into from being deleted.
    pub(in crate::rocks) fn resolver(&self) -> Resolver<'_> {
        let _reading = self.reading.read();
        Resolver { files: self, open: None, is_direct: false, _reading }
    }

    pub(super) fn failure(&self, file: u64, error: &io::Error) -> StorageError {
        failure(&self.path(file), error)
    }
}

fn failure(path: &Path, error: &io::Error) -> StorageError {
    let detail = format!("{}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::StorageFull => StorageError::DiskFull { detail },
        io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
            StorageError::Corruption { detail }
        }
        _ => StorageError::Io { detail },
    }
}

/// Resolves journal pointers to log entries for the duration of one read.
pub(in crate::rocks) struct Resolver<'a> {
    pub(in crate::rocks) files: &'a JournalFiles,
    /// The file that was read last.
    open: Option<(u64, ReadOnlyFile)>,
    is_direct: bool,
    _reading: RwLockReadGuard<'a, ()>,
}

impl Resolver<'_> {
    /// Sets whether reads bypass the page cache. A direct read that fails also drops its file from the cache, so that
    /// normal reads find the damage too, and repair it.
    pub(in crate::rocks) fn with_direct_io(self, is_direct: bool) -> Self {
        Resolver { is_direct, open: None, ..self }
    }

    /// Returns a row's value, reading it from the journal if the row is a pointer.
    pub(in crate::rocks) fn value(&mut self, table: Table, row: &[u8]) -> Result<Bytes, StorageError> {
        match (table == Table::Log).then(|| Pointer::from_row(row)).flatten() {
            Some(pointer) => self.read(pointer).map_err(|error| self.failure(pointer.file, &error)),
            None => Ok(Bytes::copy_from_slice(row)),
        }
    }

    /// Reads the first `len` bytes that a pointer refers to, without checking them. `None` if the row is no pointer, or
    /// the read fails.
    pub(in crate::rocks) fn unchecked_prefix(&self, row: &[u8], len: usize) -> Option<Vec<u8>> {
        let pointer = Pointer::from_row(row)?;
        let mut prefix = vec![0; len];
        File::open(self.files.path(pointer.file)).ok()?.read_exact_at(&mut prefix, pointer.offset).ok()?;
        Some(prefix)
    }

    fn read(&mut self, Pointer { file, offset, len, crc }: Pointer) -> io::Result<Bytes> {
        let (_, open) = match &mut self.open {
            Some(open) if open.0 == file => open,
            other => other.insert((file, ReadOnlyFile::open(&self.files.path(file), self.is_direct)?)),
        };
        let value = open.read(offset, len)?;
        if checksum(&value) != crc && !is_planted(Bug::EntryChecksumSkipped) {
            let detail = format!("checksum mismatch in the {len} bytes at offset {offset}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, detail));
        }
        Ok(value.into())
    }

    fn failure(&self, file: u64, error: &io::Error) -> StorageError {
        if let Some((_, open)) = self.open.as_ref().filter(|(open, _)| self.is_direct && *open == file) {
            // The error is ignored. If the file stays cached, a later scrub finds the damage again.
            let _ = posix_fadvise(&open.file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        }
        self.files.failure(file, error)
    }
}

/// A journal file that is read through the page cache, or directly.
struct ReadOnlyFile {
    file: File,
    is_direct: bool,
}

impl ReadOnlyFile {
    fn open(path: &Path, is_direct: bool) -> io::Result<ReadOnlyFile> {
        let flags = if is_direct { OFlag::O_DIRECT.bits() } else { 0 };
        Ok(ReadOnlyFile { file: File::options().read(true).custom_flags(flags).open(path)?, is_direct })
    }

    /// Reads exactly `len` bytes.
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        if self.is_direct {
            return self.read_pages(offset, len);
        }
        // The buffer is left uninitialised, because zeroing it would cost about as much as copying into it.
        let mut value = Vec::with_capacity(len);
        while value.len() < len {
            let at = offset + value.len() as u64;
            if retry_on_intr(|| pread(&self.file, spare_capacity(&mut value), at))? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        value.truncate(len);
        Ok(value)
    }

    /// Reads the whole pages around the bytes into an aligned buffer, as a direct read must.
    fn read_pages(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let skipped = usize::try_from(offset % PAGE_BYTES as u64).map_err(io::Error::other)?;
        let pages_len = (skipped + len).next_multiple_of(PAGE_BYTES);
        let mut buffer = vec![0; pages_len + PAGE_BYTES];
        let aligned = buffer.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
        let pages = &mut buffer[aligned..aligned + pages_len];
        let read = self.file.read_at(pages, offset - skipped as u64)?;
        Ok(pages[..read].get(skipped..skipped + len).ok_or(io::ErrorKind::UnexpectedEof)?.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_file(directory: &Path) -> JournalFiles {
        let files = JournalFiles::open(directory, 1 << 20).expect("a directory");
        File::create(files.path(1)).and_then(|file| file.set_len(3 * FREED_AT_ONCE + 1)).expect("a file");
        files
    }

    #[test]
    fn a_journal_file_is_unlinked_first_and_then_truncated_in_steps() {
        let directory = tempfile::tempdir().expect("a directory");
        let files = with_file(directory.path());
        let watched = File::open(files.path(1)).expect("it exists");
        let mut lengths = Vec::new();
        let step = || {
            assert!(!files.path(1).exists());
            lengths.push(watched.metadata().expect("it is open").len());
            true
        };
        files.remove_in_steps(1, step).expect("removed");
        assert_eq!(lengths, [2 * FREED_AT_ONCE + 1, FREED_AT_ONCE + 1, 1]);
    }

    #[test]
    fn a_hard_link_to_a_removed_file_stays_whole() {
        let directory = tempfile::tempdir().expect("a directory");
        let files = with_file(directory.path());
        let link = directory.path().join("link");
        fs::hard_link(files.path(1), &link).expect("a link");
        files.remove_in_steps(1, || true).expect("removed");
        assert!(!files.path(1).exists());
        assert_eq!(fs::metadata(link).expect("it exists").len(), 3 * FREED_AT_ONCE + 1);
    }
}
