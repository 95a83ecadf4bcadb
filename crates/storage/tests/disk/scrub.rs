//! A scrub reads the disk itself, and leaves the page cache alone.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use quorate_model::ReplicaId;
use quorate_storage::{Completion, EntryKind, LogEntry, RaftLog, RocksOptions, Storage, TailCacheLimits};

use super::logs::{JOURNAL, id};

const REPLICA: ReplicaId = ReplicaId::new(1);
/// Each kind of file, and the size of the entries that it stores.
const KINDS: [(&str, usize); 3] = [("sst", 400), ("blob", 2_000), ("journal", 10_000)];
const ENTRIES_PER_KIND: u64 = 300;

async fn open(dir: &Path) -> (Storage, RaftLog) {
    let options = RocksOptions { reclaim_delay: Duration::MAX, ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir, &options).unwrap();
    storage.admit_level(JOURNAL);
    storage.commit(Vec::new()).await.unwrap();
    let log = RaftLog::open(&storage, REPLICA, TailCacheLimits { bytes: 0 }).await.unwrap();
    (storage, log)
}

/// Creates a closed directory on a real disk.
async fn written() -> tempfile::TempDir {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (storage, log) = open(dir.path()).await;
    let sizes = KINDS.into_iter().flat_map(|(_, bytes)| (0..ENTRIES_PER_KIND).map(move |_| bytes));
    let entry = |(index, bytes): (u64, usize)| {
        let body = format!("entry-{index}-") + &"x".repeat(bytes);
        LogEntry { id: id(index), kind: EntryKind::Command, body: body.into() }
    };
    log.append((0..).zip(sizes).map(entry).collect(), Completion::None);
    storage.close().await;
    dir
}

fn files(dir: &Path, kind: &str) -> Vec<PathBuf> {
    let all = ["db", "journal"].into_iter().flat_map(|part| fs::read_dir(dir.join(part)).unwrap());
    all.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|it| it == kind)).collect()
}

fn evict(files: &[PathBuf]) {
    for file in files {
        posix_fadvise(File::open(file).unwrap(), 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
    }
}

/// Reads the files, and returns how many bytes had to come from the disk.
fn uncached_bytes(files: &[PathBuf]) -> u64 {
    let read_bytes = || -> u64 {
        let io = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        io.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()).unwrap_or(0)
    };
    let before = read_bytes();
    files.iter().for_each(|file| _ = fs::read(file).unwrap());
    read_bytes() - before
}

async fn scrub(log: &RaftLog) -> u64 {
    let mut scrub = log.scrub(0);
    let mut total = 0;
    while let Some(bytes) = scrub.step().await.unwrap() {
        total += bytes;
    }
    total
}

#[tokio::test]
async fn a_scrub_loads_no_kind_of_file_into_the_page_cache() {
    let dir = written().await;
    let (storage, log) = open(dir.path()).await;
    for (kind, entry_bytes) in KINDS {
        let files = files(dir.path(), kind);
        let bytes = ENTRIES_PER_KIND * entry_bytes as u64;
        evict(&files);
        if uncached_bytes(&files) < bytes {
            println!("skipped: this file system or kernel doesn't count reads from the disk");
            break;
        }
        evict(&files);
        assert!(scrub(&log).await > KINDS.iter().map(|(_, bytes)| ENTRIES_PER_KIND * *bytes as u64).sum());
        let uncached = uncached_bytes(&files);
        assert!(uncached >= bytes / 2, "{kind}: {uncached} of {bytes} bytes are not cached");
    }
    assert!(!log.has_damage());
    storage.close().await;
}

#[tokio::test]
async fn a_scrub_finds_damage_in_blob_and_journal_files_and_continues_after_it() {
    let dir = written().await;
    let damaged = [("blob", ENTRIES_PER_KIND + 7), ("journal", 2 * ENTRIES_PER_KIND + 7)];
    for (kind, index) in damaged {
        let file = files(dir.path(), kind).pop().unwrap();
        let mut bytes = fs::read(&file).unwrap();
        let at = memchr::memmem::find(&bytes, format!("entry-{index}-").as_bytes()).unwrap();
        bytes[at + 100] ^= 1;
        fs::write(file, bytes).unwrap();
    }
    let (storage, log) = open(dir.path()).await;
    scrub(&log).await;
    assert_eq!(storage.unreadable_entries(), [(REPLICA, damaged.map(|(_, index)| index).into())].into());
    storage.close().await;
}
