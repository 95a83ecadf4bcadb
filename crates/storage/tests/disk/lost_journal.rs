//! Journal files that are missing, truncated or damaged. Commits that RocksDB has flushed lose only their large
//! entries, which other replicas supply.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use quorate_model::ReplicaId;
use quorate_storage::{
    Completion, EntryId, EntryKind, EntrySource, Fetched, LogEntry, OpenError, RaftLog, RocksOptions, RowOp, Storage,
    Table, TailCacheLimits,
};
use tempfile::TempDir;

use super::damage::copy;
use super::logs::{JOURNAL, dir_in_memory, id, vote};

const REPLICA: ReplicaId = ReplicaId::new(65_536);
/// The number of entries in the log. All of them fit into one journal file.
const ENTRIES: u64 = 20;

fn text(index: u64) -> String {
    format!("entry-{index}-")
}

fn entry(index: u64) -> LogEntry {
    LogEntry { id: id(index), kind: EntryKind::Command, body: (text(index) + &"x".repeat(5_000)).into() }
}

/// Another replica, whose entries are of this term and not known to be committed.
struct Peer(u64);

impl EntrySource for Peer {
    fn fetch(&self, index: u64) -> BoxStream<'static, Fetched> {
        let entry = LogEntry { id: EntryId { term: self.0, index }, ..entry(index) };
        stream::iter([Fetched::Entry { entry, is_committed: false }]).boxed()
    }
}

fn open(dir: &Path, reclaim_delay: Duration) -> Result<Storage, OpenError> {
    Storage::open_rocks(dir, &RocksOptions { memory_bytes: 4 << 20, reclaim_delay, ..RocksOptions::default() })
}

async fn open_log(storage: &Storage, peer: Peer) -> Option<RaftLog> {
    RaftLog::open_with_source(storage, REPLICA, TailCacheLimits { bytes: 0 }, Some(Box::new(peer))).await.ok()
}

async fn until(what: &str, is_done: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_done() {
        assert!(began.elapsed() < Duration::from_secs(60), "{what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Writes one commit per entry. Returns the running storage.
async fn written() -> (TempDir, Storage, RaftLog) {
    let dir = dir_in_memory();
    let storage = open(dir.path(), Duration::MAX).unwrap();
    storage.admit_level(JOURNAL);
    let log = open_log(&storage, Peer(1)).await.unwrap();
    log.save_vote(vote(1)).await.unwrap();
    for index in 0..ENTRIES {
        log.append(vec![entry(index)], Completion::None);
        storage.commit(Vec::new()).await.unwrap();
    }
    (dir, storage, log)
}

/// Returns a killed directory. RocksDB has flushed all entries, but not the vote that follows them in the open file.
async fn killed_after_a_flush() -> TempDir {
    let (dir, storage, log) = written().await;
    let gauge = |name| storage.metrics().engine.into_iter().find(|(it, _)| *it == name).unwrap().1;
    let before = gauge("rocksdb.total-sst-files-size");
    // The large row fills its write buffer, and the next write starts the flush.
    for bytes in [100_000, 1] {
        let row = RowOp::Put { table: Table::Index, key: vec![9], value: vec![9; bytes].into() };
        storage.commit(vec![row]).await.unwrap();
    }
    until("a flush", || gauge("rocksdb.total-sst-files-size") > before && gauge("rocksdb.num-running-flushes") == 0)
        .await;
    log.save_vote(vote(2)).await.unwrap();
    storage.commit(Vec::new()).await.unwrap();
    let killed = copy(dir.path());
    storage.close().await;
    killed
}

fn only_file(dir: &Path) -> PathBuf {
    let mut files: Vec<_> = fs::read_dir(dir.join("journal")).unwrap().map(|file| file.unwrap().path()).collect();
    assert_eq!(files.len(), 1, "{files:?}");
    files.remove(0)
}

fn offset_of(bytes: &[u8], index: u64) -> usize {
    memchr::memmem::find(bytes, text(index).as_bytes()).unwrap()
}

/// Expects that exactly the entries `lost` are listed without any read, that they are repaired, and that the damaged
/// file is then deleted.
async fn assert_heals(dir: &Path, file: &Path, lost: impl IntoIterator<Item = u64>, last_vote: u64) {
    let lost: BTreeSet<u64> = lost.into_iter().collect();
    // A restart before the repair must not forget the damage.
    open(dir, Duration::MAX).unwrap().close().await;
    let storage = open(dir, Duration::ZERO).unwrap();
    until("the lost entries are listed", || storage.unreadable_entries().get(&REPLICA) == Some(&lost)).await;
    let log = open_log(&storage, Peer(1)).await.unwrap();
    assert_eq!(log.vote(), Some(vote(last_vote)));
    for index in &lost {
        log.repair(*index).await.unwrap();
    }
    assert_eq!(storage.damage_counts().repaired_entries, lost.len() as u64);
    assert_eq!(storage.damage_counts().found_replicas, 0);
    storage.close().await;

    let storage = open(dir, Duration::ZERO).unwrap();
    until("the damaged file is deleted", || !file.exists()).await;
    let log = RaftLog::open(&storage, REPLICA, TailCacheLimits { bytes: 0 }).await.unwrap();
    assert!(log.read(0..ENTRIES, u64::MAX).await.unwrap().into_iter().eq((0..ENTRIES).map(entry)));
    storage.close().await;
}

#[tokio::test]
async fn the_entries_of_a_missing_truncated_or_outdated_sealed_file_are_repaired() {
    let (dir, storage, _) = written().await;
    storage.close().await;
    let bytes = fs::read(only_file(dir.path())).unwrap();
    let kept = &bytes[..offset_of(&bytes, 12)];
    // A copy from before the file was sealed has a preallocated end.
    let outdated = [kept, &vec![0; bytes.len()]].concat();
    for (content, first_lost) in [(None, 0), (Some(kept), 12), (Some(&outdated[..]), 12)] {
        let damaged = copy(dir.path());
        let file = only_file(damaged.path());
        content.map_or_else(|| fs::remove_file(&file), |content| fs::write(&file, content)).unwrap();
        assert_heals(damaged.path(), &file, first_lost..ENTRIES, 1).await;
    }
}

#[tokio::test]
async fn an_uncommitted_last_entry_is_repaired_only_by_a_copy_with_its_checksum() {
    let (dir, storage, _) = written().await;
    storage.close().await;
    let file = only_file(dir.path());
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..offset_of(&bytes, ENTRIES - 1)]).unwrap();
    let storage = open(dir.path(), Duration::MAX).unwrap();
    assert!(open_log(&storage, Peer(2)).await.is_none());
    assert_eq!(open_log(&storage, Peer(1)).await.unwrap().bounds().last, Some(id(ENTRIES - 1)));
    storage.close().await;
}

/// The intact entries in the damaged frames must survive the collection of the file, although the file's summary can't
/// list them.
#[tokio::test]
async fn recovery_skips_damaged_commits_that_the_database_has_and_replays_the_later_ones() {
    let dir = killed_after_a_flush().await;
    let file = only_file(dir.path());
    let mut bytes = fs::read(&file).unwrap();
    let payload = offset_of(&bytes, 5);
    let before_last = offset_of(&bytes, ENTRIES - 1);
    bytes[payload + 100] ^= 1;
    // The last entry itself stays intact: this byte is in the key before it.
    bytes[before_last - 12] ^= 1;
    fs::write(&file, bytes).unwrap();
    assert_heals(dir.path(), &file, [5], 2).await;
}

/// Without the end of the open file, the node can't know whether it has forgotten a vote.
#[tokio::test]
async fn a_missing_or_truncated_open_file_is_refused_even_if_the_floor_is_lost() {
    let dir = killed_after_a_flush().await;
    fs::write(dir.path().join("floor"), []).unwrap();
    let bytes = fs::read(only_file(dir.path())).unwrap();
    for content in [None, Some(&bytes[..offset_of(&bytes, 12)])] {
        let damaged = copy(dir.path());
        let file = only_file(damaged.path());
        content.map_or_else(|| fs::remove_file(&file), |content| fs::write(&file, content)).unwrap();
        for attempt in 1..=2 {
            let refusal = open(damaged.path(), Duration::MAX).err();
            assert!(matches!(refusal, Some(OpenError::LostWrites { .. })), "attempt {attempt}: {refusal:?}");
        }
    }
}

#[tokio::test]
async fn a_quiet_node_seals_and_flushes_its_journal_so_that_the_loss_of_the_file_is_repairable() {
    let (dir, storage, _) = written().await;
    storage.close().await;
    let options = RocksOptions { sweep_interval: Duration::from_millis(50), ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir.path(), &options).unwrap();
    // A nearly full disk prevents sweeps, which would empty the journal files.
    storage.set_disk_is_low(true);
    open_log(&storage, Peer(1)).await.unwrap().save_vote(vote(2)).await.unwrap();
    let began = Instant::now();
    loop {
        storage.flush_deferred();
        let killed = copy(dir.path());
        fs::remove_dir_all(killed.path().join("journal")).unwrap();
        if let Ok(reopened) = open(killed.path(), Duration::MAX) {
            assert_eq!(open_log(&reopened, Peer(1)).await.unwrap().vote(), Some(vote(2)));
            reopened.close().await;
            break;
        }
        assert!(began.elapsed() < Duration::from_secs(60), "the vote stays in the journal only");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    storage.close().await;
}
