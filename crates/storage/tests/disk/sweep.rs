//! A node that writes nothing more still removes the bytes of deleted entries from its files.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_model::ReplicaId;
use quorate_storage::{Completion, EntryKind, LogEntry, RaftLog, RocksOptions, RowOp, Storage, Table, TailCacheLimits};

use super::logs::{JOURNAL, WAL, dir_in_memory, id};

/// Sizes of entries that are stored in a table, in a blob file and in the journal.
const SIZES: [usize; 3] = [100, 1_000, 5_000];

fn entry(index: u64, text: &str) -> LogEntry {
    let body = text.to_owned() + &"x".repeat(SIZES[index as usize % SIZES.len()]);
    LogEntry { id: id(index), kind: EntryKind::Command, body: body.into() }
}

fn files_with(dir: &Path, text: &str) -> Vec<PathBuf> {
    let files = ["db", "journal"].into_iter().flat_map(|part| fs::read_dir(dir.join(part)).unwrap());
    let has_text = |path: &PathBuf| fs::read(path).is_ok_and(|it| memchr::memmem::find(&it, text.as_bytes()).is_some());
    files.map(|file| file.unwrap().path()).filter(has_text).collect()
}

async fn open(dir: &Path, level: u32) -> (Storage, [RaftLog; 2]) {
    let reclaim_delay = Duration::ZERO;
    let sweep_interval = Duration::from_millis(200);
    let options = RocksOptions { memory_bytes: 8 << 20, reclaim_delay, sweep_interval, ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir, &options).unwrap();
    storage.admit_level(level);
    let open = async |replica| RaftLog::open(&storage, ReplicaId::new(replica), TailCacheLimits { bytes: 0 }).await;
    let logs = [open(1).await.unwrap(), open(2).await.unwrap()];
    (storage, logs)
}

async fn append(storage: &Storage, log: &RaftLog, indices: std::ops::Range<u64>, text: &str) {
    log.append(indices.map(|index| entry(index, text)).collect(), Completion::None);
    storage.commit(Vec::new()).await.unwrap();
}

#[tokio::test]
async fn purged_entries_leave_every_file_although_they_are_a_small_share_of_it() {
    for level in [WAL, JOURNAL] {
        let dir = dir_in_memory();
        let (storage, [purged, kept]) = open(dir.path(), level).await;
        append(&storage, &kept, 0..60, "kept").await;
        append(&storage, &purged, 0..3, "flushed-secret").await;
        storage.close().await;
        let (storage, [purged, kept]) = open(dir.path(), level).await;
        append(&storage, &purged, 3..6, "buffered-secret").await;
        assert!(!files_with(dir.path(), "flushed-secret").is_empty());

        for (upto, text) in [(2, "flushed-secret"), (5, "buffered-secret")] {
            purged.purge(id(upto));
            let began = Instant::now();
            // The files are listed twice, because a compaction may replace a file during one listing.
            while let files = [files_with(dir.path(), text), files_with(dir.path(), text)].concat()
                && !files.is_empty()
            {
                assert!(began.elapsed() < Duration::from_secs(60), "level {level}: {text} is in {files:?}");
                storage.flush_deferred();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        assert!(kept.read(0..60, u64::MAX).await.unwrap().into_iter().eq((0..60).map(|index| entry(index, "kept"))));
        storage.close().await;
    }
}

/// Runs an erasure. It begins only when the writer gets a tick, so this calls `flush_deferred` as a node's timer does.
async fn erase(storage: &Storage, number: u64) {
    let mut erasing = std::pin::pin!(storage.erase(number));
    loop {
        storage.flush_deferred();
        if let Ok(outcome) = tokio::time::timeout(Duration::from_millis(20), &mut erasing).await {
            return outcome.unwrap();
        }
    }
}

#[tokio::test]
async fn an_erasure_leaves_no_file_with_a_purged_entry_or_a_deleted_row() {
    let dir = dir_in_memory();
    let key = [&[0; 7][..], &[9, 5, 1]].concat();
    // With the default options, nothing else removes the bytes within the test's time.
    let open = async || {
        let storage = Storage::open_rocks(dir.path(), &RocksOptions::default()).unwrap();
        storage.admit_level(JOURNAL);
        let log = RaftLog::open(&storage, ReplicaId::new(1), TailCacheLimits { bytes: 0 }).await.unwrap();
        (storage, log)
    };
    let (storage, log) = open().await;
    append(&storage, &log, 0..3, "purged-entry").await;
    append(&storage, &log, 3..60, "kept").await;
    let value = "deleted-row".into();
    storage.commit(vec![RowOp::Put { table: Table::State, key: key.clone(), value }]).await.unwrap();
    storage.save_cluster_map("earlier-map".into()).await.unwrap();
    erase(&storage, 1).await;
    append(&storage, &log, 60..63, "kept").await;
    storage.close().await;

    let (storage, log) = open().await;
    let texts = ["purged-entry", "deleted-row", "earlier-map"];
    assert!(texts.iter().all(|text| !files_with(dir.path(), text).is_empty()));
    append(&storage, &log, 63..66, "purged-entry").await;
    append(&storage, &log, 66..120, "kept").await;
    log.purge(id(65));
    storage.commit(vec![RowOp::Delete { table: Table::State, key }]).await.unwrap();
    storage.save_cluster_map("present-map".into()).await.unwrap();
    erase(&storage, 2).await;
    for text in texts {
        assert_eq!(files_with(dir.path(), text), [""; 0].map(PathBuf::from), "a file still has the {text}");
    }
    assert_eq!(storage.load_erasure().await.unwrap(), 2);
    assert_eq!(storage.load_cluster_map().await.unwrap().unwrap(), "present-map");
    assert!(log.read(66..120, u64::MAX).await.unwrap().into_iter().eq((66..120).map(|index| entry(index, "kept"))));
    storage.close().await;
}

/// The erasure's flush adds the fourth file of level 0, which starts a compaction. That compaction's new table file
/// must not keep an older blob file in use.
#[tokio::test]
async fn an_erasure_succeeds_at_once_although_its_flush_starts_a_compaction() {
    let dir = dir_in_memory();
    for file in 0..4 {
        let storage = Storage::open_rocks(dir.path(), &RocksOptions::default()).unwrap();
        storage.admit_level(JOURNAL);
        // With two replicas, the files overlap.
        for replica in [1, 2].map(ReplicaId::new) {
            let log = RaftLog::open(&storage, replica, TailCacheLimits { bytes: 0 }).await.unwrap();
            append(&storage, &log, 900 * file..900 * (file + 1), "kept").await;
        }
        if file == 3 {
            // These rows make the state table slow to rewrite, so that the compaction ends meanwhile.
            let key = |row: u16| [&[0; 7][..], &[9, 5], &row.to_be_bytes()].concat();
            let put = |row| RowOp::Put { table: Table::State, key: key(row), value: vec![7; 100].into() };
            storage.commit((0..50_000).map(put).collect()).await.unwrap();
            erase(&storage, 1).await;
        }
        storage.close().await;
    }
}
