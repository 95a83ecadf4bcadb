//! The disk space of deleted entries is freed, even if they share files with live entries.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_model::ReplicaId;
use quorate_storage::{Completion, EntryId, EntryKind, LogEntry, RaftLog, RocksOptions, Storage, TailCacheLimits};

use super::logs::{JOURNAL, WAL, dir_in_memory, id};

const ENTRY_BYTES: u64 = 16 << 10;
const ENTRIES: u64 = 100;

/// Logs whose entries are interleaved in every commit and fill many write buffers.
struct Logs {
    dir: tempfile::TempDir,
    storage: Storage,
    logs: Vec<RaftLog>,
}

impl Logs {
    async fn written(replicas: u64, level: u32) -> Logs {
        let dir = dir_in_memory();
        // The delay is long enough for one pass to cover the purges of all logs. Otherwise a small remainder might not
        // justify another pass.
        let delay = Duration::from_millis(500);
        // Buffers of 1 MiB and blob files of 32 KiB.
        let options = RocksOptions { memory_bytes: 4 << 20, reclaim_delay: delay, ..RocksOptions::default() };
        let storage = Storage::open_rocks(dir.path(), &options).unwrap();
        storage.admit_level(level);
        let mut logs = Vec::new();
        for replica in 1..=replicas {
            let cache = TailCacheLimits { bytes: 0 };
            logs.push(RaftLog::open(&storage, ReplicaId::new(replica), cache).await.unwrap());
        }
        for index in 0..ENTRIES {
            for log in &logs {
                log.append(vec![entry(log, index)], Completion::None);
            }
            storage.commit(Vec::new()).await.unwrap();
        }
        Logs { dir, storage, logs }
    }

    fn written_bytes(&self) -> u64 {
        self.logs.len() as u64 * ENTRIES * ENTRY_BYTES
    }

    /// Waits until the log's files hold at most `kept` bytes plus the allowed garbage.
    async fn shrink_to(&self, kept: u64) {
        self.shrink_below(kept * 3 / 2 + (2 << 20)).await;
    }

    async fn shrink_below(&self, most: u64) {
        let started = Instant::now();
        while payload_bytes(self.dir.path()) > most {
            let now = payload_bytes(self.dir.path());
            assert!(started.elapsed() < Duration::from_secs(60), "{now} bytes are left, where {most} would do");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Checks that these logs have all unpurged entries, and closes the storage.
    async fn close_after_reading(self, logs: impl IntoIterator<Item = usize>) {
        for log in logs.into_iter().map(|number| &self.logs[number]) {
            let first = log.bounds().purged.map_or(0, |purged| purged.index + 1);
            let expected: Vec<_> = (first..ENTRIES).map(|index| entry(log, index)).collect();
            assert_eq!(log.read(0..ENTRIES, u64::MAX).await.unwrap(), expected);
        }
        self.storage.close().await;
    }
}

fn entry(log: &RaftLog, index: u64) -> LogEntry {
    let mut rng = fastrand::Rng::with_seed(log.replica().get() << 32 | index);
    let body: Bytes = std::iter::repeat_with(|| rng.u8(..)).take(ENTRY_BYTES as usize).collect();
    LogEntry { id: id(index), kind: EntryKind::Command, body }
}

fn payload_bytes(dir: &Path) -> u64 {
    let files = ["db", "journal"]
        .into_iter()
        .flat_map(|part| std::fs::read_dir(dir.join(part)).unwrap())
        .filter_map(Result::ok);
    let payloads = files
        .filter(|file| file.path().extension().is_some_and(|extension| extension == "blob" || extension == "journal"));
    payloads.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

#[tokio::test]
async fn space_is_reclaimed_when_all_logs_are_purged_equally() {
    for level in [WAL, JOURNAL] {
        let logs = Logs::written(8, level).await;
        for log in &logs.logs {
            log.purge(id(ENTRIES * 3 / 4 - 1));
        }
        logs.shrink_to(logs.written_bytes() / 4).await;
        logs.close_after_reading(0..8).await;
    }
}

/// The keys of a few large entries share one block of a table, in which RocksDB's estimate of any range is zero.
#[tokio::test]
async fn the_space_of_a_few_large_entries_is_reclaimed_after_the_first_pass() {
    let dir = dir_in_memory();
    let options = RocksOptions { memory_bytes: 4 << 20, reclaim_delay: Duration::ZERO, ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir.path(), &options).unwrap();
    let mut logs = Vec::new();
    for replica in 1..=3 {
        logs.push(RaftLog::open(&storage, ReplicaId::new(replica), TailCacheLimits { bytes: 0 }).await.unwrap());
    }
    for index in 0..17 {
        for log in &logs {
            let body = vec![7; 256 << 10].into();
            log.append(vec![LogEntry { id: id(index), kind: EntryKind::Command, body }], Completion::None);
        }
        storage.commit(Vec::new()).await.unwrap();
    }
    logs[1].purge(id(15));
    let logs = Logs { dir, storage, logs };
    logs.shrink_below(10 << 20).await;
    logs.close_after_reading([]).await;
}

#[tokio::test]
async fn a_short_disk_frees_space_without_the_reclaim_delay() {
    let dir = dir_in_memory();
    let options = RocksOptions { memory_bytes: 4 << 20, reclaim_delay: Duration::MAX, ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir.path(), &options).unwrap();
    storage.admit_level(JOURNAL);
    storage.background_budget().set_disk_is_short(true);
    let log = RaftLog::open(&storage, ReplicaId::new(1), TailCacheLimits { bytes: 0 }).await.unwrap();
    for index in 0..ENTRIES {
        log.append(vec![entry(&log, index)], Completion::None);
        storage.commit(Vec::new()).await.unwrap();
    }
    log.purge(id(ENTRIES - 2));
    let logs = Logs { dir, storage, logs: vec![log] };
    logs.shrink_below(logs.written_bytes() / 2).await;
    logs.close_after_reading([0]).await;
}

/// Most entries of every journal file stay live, so nothing would be freed at the normal garbage limit.
#[tokio::test]
async fn a_small_share_of_garbage_is_reclaimed_on_a_nearly_full_disk() {
    let logs = Logs::written(16, JOURNAL).await;
    for log in &logs.logs[..3] {
        log.purge(id(ENTRIES - 2));
    }
    logs.storage.set_disk_is_low(true);
    logs.shrink_below(logs.written_bytes() * 14 / 16 + (1 << 20)).await;
    logs.close_after_reading(0..16).await;
}

/// With 64 replicas, every file holds entries of several. Every second replica keeps all its entries.
#[tokio::test]
async fn space_is_reclaimed_when_only_some_logs_are_purged() {
    for level in [WAL, JOURNAL] {
        let logs = Logs::written(64, level).await;
        for log in logs.logs.iter().step_by(2) {
            log.purge(id(ENTRIES - 2));
        }
        logs.shrink_to(logs.written_bytes() / 2).await;
        logs.close_after_reading(0..64).await;
    }
}

#[tokio::test]
async fn deleting_replicas_reclaims_their_space_and_keeps_other_logs_intact() {
    for level in [WAL, JOURNAL] {
        let logs = Logs::written(64, level).await;
        for log in logs.logs.iter().skip(1).step_by(2) {
            logs.storage.destroy_replica(log.replica()).await.unwrap();
        }
        logs.shrink_to(logs.written_bytes() / 2).await;
        logs.close_after_reading((0..64).step_by(2)).await;
    }
}

#[tokio::test]
async fn space_is_reclaimed_for_deletions_from_before_a_restart() {
    for level in [WAL, JOURNAL] {
        let logs = Logs::written(8, level).await;
        let kept = logs.written_bytes() / 2;
        for log in logs.logs.iter().skip(4) {
            logs.storage.destroy_replica(log.replica()).await.unwrap();
        }
        let Logs { dir, storage, .. } = logs;
        storage.close().await;

        let options =
            RocksOptions { memory_bytes: 4 << 20, reclaim_delay: Duration::from_millis(20), ..RocksOptions::default() };
        let storage = Storage::open_rocks(dir.path(), &options).unwrap();
        let logs = Logs { dir, storage, logs: Vec::new() };
        logs.shrink_to(kept).await;
        logs.close_after_reading([]).await;
    }
}

/// The collector moves entries and deletes their files while they are read and replaced.
#[tokio::test]
async fn journal_gc_never_fails_a_read_or_restores_a_replaced_entry() {
    let logs = Logs::written(16, JOURNAL).await;
    for log in &logs.logs[4..] {
        logs.storage.destroy_replica(log.replica()).await.unwrap();
    }
    let kept = &logs.logs[..4];
    let mut expected: Vec<Vec<_>> = kept.iter().map(|log| (0..ENTRIES).map(|at| entry(log, at)).collect()).collect();
    let churn = async {
        for term in 2_u64.. {
            for (log, expected) in kept.iter().zip(&mut expected) {
                let index = ENTRIES.saturating_sub(term).max(ENTRIES / 2);
                let new = LogEntry { id: EntryId { term, index }, kind: EntryKind::Blank, body: Bytes::new() };
                log.truncate_after(Some(id(index - 1)));
                log.append(vec![new.clone()], Completion::None);
                expected.splice(index as usize.., [new]);
                logs.storage.commit(Vec::new()).await.unwrap();
                assert!(log.read(0..ENTRIES, u64::MAX).await.unwrap() == *expected, "term {term}");
            }
        }
    };
    tokio::select! {
        () = churn => {}
        () = logs.shrink_to(logs.written_bytes() / 4) => {}
    }
    logs.storage.close().await;
    let storage = super::logs::open(logs.dir.path()).unwrap();
    for (log, expected) in kept.iter().zip(expected) {
        let log = RaftLog::open(&storage, log.replica(), TailCacheLimits::default()).await.unwrap();
        assert!(log.read(0..ENTRIES, u64::MAX).await.unwrap() == expected);
    }
    storage.close().await;
}

#[tokio::test]
async fn large_entries_are_written_once() {
    let logs = Logs::written(8, JOURNAL).await;
    let written = logs.written_bytes();
    logs.storage.close().await;
    let storage = super::logs::open(logs.dir.path()).unwrap();
    let gauges: BTreeMap<_, _> = storage.metrics().engine.into_iter().collect();
    // The first commit may have been shared with the switch to the journal.
    assert!(gauges["rocksdb.total-blob-file-size"] < written / 50, "{gauges:?}");
    assert!(gauges["journal.total-file-size"].abs_diff(written) < written / 50, "{gauges:?}");
    storage.close().await;
}

#[tokio::test]
async fn journal_files_of_small_entries_are_deleted_without_the_reclaim_delay() {
    let dir = dir_in_memory();
    let options = RocksOptions { memory_bytes: 1 << 20, reclaim_delay: Duration::MAX, ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir.path(), &options).unwrap();
    storage.admit_level(JOURNAL);
    let log = RaftLog::open(&storage, ReplicaId::new(1), TailCacheLimits::default()).await.unwrap();
    for index in 0..4_000 {
        log.append(
            vec![LogEntry { id: id(index), kind: EntryKind::Command, body: vec![1; 2_000].into() }],
            Completion::None,
        );
        storage.commit(Vec::new()).await.unwrap();
    }
    let logs = Logs { dir, storage, logs: Vec::new() };
    logs.shrink_to(4_000 * 2_000).await;
    logs.close_after_reading([]).await;
}

/// The flush matters because each read after a range deletion sorts all range deletions in the write buffer.
#[tokio::test]
async fn many_purges_flush_the_write_buffer_long_before_it_is_full() {
    let dir = dir_in_memory();
    let options = RocksOptions { reclaim_delay: Duration::MAX, ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir.path(), &options).unwrap();
    let log = RaftLog::open(&storage, ReplicaId::new(1), TailCacheLimits::default()).await.unwrap();
    let blank = |index| LogEntry { id: id(index), kind: EntryKind::Blank, body: Bytes::new() };
    log.append((0..5_000).map(blank).collect(), Completion::None);
    (0..4_999).for_each(|index| _ = log.purge(id(index)));
    let began = Instant::now();
    while storage.metrics().engine.contains(&("rocksdb.total-sst-files-size", 0)) {
        assert!(began.elapsed() < Duration::from_secs(60), "nothing was flushed");
        log.save_vote(Bytes::new()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    storage.close().await;
}

/// Entries below 512 bytes are stored in tables, not in blob files.
#[tokio::test]
async fn the_space_of_small_entries_is_reclaimed_without_further_writes() {
    const COUNT: u64 = 20_000;
    let dir = dir_in_memory();
    let options = RocksOptions { memory_bytes: 4 << 20, reclaim_delay: Duration::ZERO, ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir.path(), &options).unwrap();
    storage.admit_level(JOURNAL);
    let log = RaftLog::open(&storage, ReplicaId::new(1), TailCacheLimits { bytes: 0 }).await.unwrap();
    for first in (0..COUNT).step_by(200) {
        let small = |index| LogEntry { id: id(index), kind: EntryKind::Command, body: vec![7; 400].into() };
        log.append((first..first + 200).map(small).collect(), Completion::None);
        storage.commit(Vec::new()).await.unwrap();
    }
    let table_bytes = || {
        let mut properties = storage.metrics().engine.into_iter();
        properties.find(|(name, _)| *name == "rocksdb.total-sst-files-size").unwrap().1
    };
    assert!(table_bytes() > 5 << 20);

    log.purge(id(COUNT - 2));
    let began = Instant::now();
    while table_bytes() > 1 << 20 {
        assert!(began.elapsed() < Duration::from_secs(60), "{} bytes are left", table_bytes());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    storage.close().await;
}
