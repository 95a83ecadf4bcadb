//! Damages each kind of file in a data directory. The storage must then serve every acknowledged write or return an
//! error. It must never lose data silently.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fastrand::Rng;
use quorate_storage::{
    Completion, OpenError, RocksOptions, RowOp, Storage, Table, quarantine_database, quarantined_directories,
    recorded_damage,
};

use super::logs::{self, AckedWrites, VerifyError, entry, next_index, verify, vote};

const CASES: u64 = 12;

/// A data directory, and the writes that were acknowledged in it.
struct DataDir {
    dir: tempfile::TempDir,
    acked: AckedWrites,
}

impl DataDir {
    /// Creates a cleanly closed directory with rows in every kind of file.
    async fn closed() -> DataDir {
        let dir = logs::dir_in_memory();
        let mut acked = AckedWrites::new();
        for _ in 0..2 {
            let storage = logs::open(dir.path()).unwrap();
            write(&storage, &mut acked, 150).await;
            storage.close().await;
        }
        DataDir { dir, acked }
    }

    /// Creates a directory as a kill leaves it: the newest rows are only in the write-ahead log.
    async fn killed() -> DataDir {
        let DataDir { dir, mut acked } = DataDir::closed().await;
        let storage = logs::open(dir.path()).unwrap();
        write(&storage, &mut acked, 20).await;
        let killed = copy(dir.path());
        storage.close().await;
        DataDir { dir: killed, acked }
    }

    /// Creates two directories that switched from the WAL to the journal: one killed, and one cleanly closed.
    async fn with_journal() -> [DataDir; 2] {
        let DataDir { dir, mut acked } = DataDir::closed().await;
        // Enough memory for the last commits to be in the journal only.
        let options = RocksOptions { memory_bytes: 4 << 20, reclaim_delay: Duration::MAX, ..RocksOptions::default() };
        let storage = Storage::open_rocks(dir.path(), &options).unwrap();
        storage.admit_level(logs::JOURNAL);
        write(&storage, &mut acked, 250).await;
        let killed = DataDir { dir: copy(dir.path()), acked: acked.clone() };
        storage.close().await;
        [killed, DataDir { dir, acked }]
    }

    fn copy(&self) -> DataDir {
        DataDir { dir: copy(self.dir.path()), acked: self.acked.clone() }
    }

    fn files(&self, kind: &str) -> Vec<PathBuf> {
        let all = listing(self.dir.path()).into_keys().map(|file| self.dir.path().join(file));
        let is_kind = |path: &PathBuf| {
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            name.ends_with(kind) || name.starts_with(kind)
        };
        let mut files: Vec<_> = all.filter(is_kind).collect();
        files.sort();
        files
    }

    async fn verify(&self) -> Result<(), VerifyError> {
        verify(self.dir.path(), &self.acked).await
    }
}

async fn write(storage: &Storage, acked: &mut AckedWrites, entries: u64) {
    for log in logs::open_logs(storage).await.unwrap() {
        let expected = acked.entry(log.replica()).or_default();
        expected.vote += 1;
        log.save_vote(vote(expected.vote)).await.unwrap();
        let first = next_index(&log);
        for index in first..first + entries {
            log.append(vec![entry(log.replica(), index)], Completion::None);
            // Commit a few entries at a time.
            if index % 5 == 0 {
                storage.commit(Vec::new()).await.unwrap();
            }
        }
        storage.commit(Vec::new()).await.unwrap();
        expected.next = first + entries;
    }
}

/// Takes a consistent copy of the directory. Retries if a compaction changed the files during the copy.
pub(crate) fn copy(dir: &Path) -> tempfile::TempDir {
    loop {
        let before = listing(dir);
        let copy = logs::dir_in_memory();
        for part in ["db", "journal"] {
            std::fs::create_dir(copy.path().join(part)).unwrap();
        }
        let copied = before.keys().all(|file| std::fs::copy(dir.join(file), copy.path().join(file)).is_ok());
        if copied && listing(dir) == before {
            return copy;
        }
    }
}

fn listing(dir: &Path) -> BTreeMap<PathBuf, Option<u64>> {
    let mut files = BTreeMap::new();
    for part in ["", "db", "journal"] {
        for file in std::fs::read_dir(dir.join(part)).unwrap() {
            let file = file.unwrap();
            if file.file_type().is_ok_and(|kind| kind.is_file()) {
                files.insert(Path::new(part).join(file.file_name()), file.metadata().ok().map(|found| found.len()));
            }
        }
    }
    files
}

fn flip(file: &Path, at: u64) {
    let file = OpenOptions::new().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    byte[0] ^= 1 << (at % 8);
    file.write_all_at(&byte, at).unwrap();
}

fn len(file: &Path) -> u64 {
    std::fs::metadata(file).unwrap().len()
}

fn truncate(file: &Path, len: u64) {
    OpenOptions::new().write(true).open(file).unwrap().set_len(len).unwrap();
}

/// Damages `CASES` copies of the directory, and returns how many of them reported an error.
async fn refusals(data_dir: &DataDir, kind: &str, damage: impl Fn(&Path, &mut Rng)) -> usize {
    let mut refused = 0;
    for seed in 0..CASES {
        let mut rng = Rng::with_seed(seed);
        let damaged = data_dir.copy();
        let files = damaged.files(kind);
        let file = rng.choice(&files).unwrap();
        damage(file, &mut rng);
        match damaged.verify().await {
            Ok(()) => println!("{kind}, seed {seed}: nothing was lost"),
            Err(refusal) => {
                println!("{kind}, seed {seed}: {refusal:?}");
                refused += 1;
                // The second attempt must fail too: the first must not have erased the evidence.
                assert!(damaged.verify().await.is_err(), "the second attempt served less than was acknowledged");
            }
        }
    }
    refused
}

#[tokio::test]
async fn a_flipped_bit_in_any_kind_of_file_is_reported_or_harmless() {
    let data_dir = DataDir::closed().await;
    for kind in [".sst", ".blob", "MANIFEST", ".log"] {
        let refused = refusals(&data_dir, kind, |file, rng| {
            if len(file) > 0 {
                flip(file, rng.u64(0..len(file)));
            }
        });
        let refused = refused.await;
        assert!(refused > 0, "{kind}: no flip hit anything");
    }
}

/// RocksDB mistakes a record whose length exceeds the rest of the file for a torn write.
#[tokio::test]
async fn a_corrupt_length_in_any_manifest_record_fails_the_open() {
    let data_dir = DataDir::closed().await;
    for at in manifest_records(&data_dir) {
        assert_refused_without_record(&data_dir, at).await;
    }
}

/// The last record comes from a flush that finishes while the storage is closing.
#[tokio::test]
async fn a_corrupt_length_in_a_manifest_record_written_during_close_fails_the_open() {
    let mut data_dir = DataDir::closed().await;
    for _ in 0..10 {
        let storage = logs::open(data_dir.dir.path()).unwrap();
        while !is_flushing(&storage) {
            write(&storage, &mut data_dir.acked, 10).await;
        }
        storage.close().await;
        let last = *manifest_records(&data_dir).last().unwrap();
        assert_refused_without_record(&data_dir, last).await;
    }
}

fn is_flushing(storage: &Storage) -> bool {
    storage.metrics().engine.contains(&("rocksdb.num-running-flushes", 1))
}

const LENGTH_AT: usize = 4;

/// Returns the start offset of each manifest record.
fn manifest_records(data_dir: &DataDir) -> Vec<usize> {
    const HEADER: usize = 7;
    let manifest = std::fs::read(&data_dir.files("MANIFEST")[0]).unwrap();
    let mut records = Vec::new();
    let mut at = 0;
    while at < manifest.len() {
        records.push(at);
        at += HEADER + usize::from(manifest[at + LENGTH_AT]) + (usize::from(manifest[at + LENGTH_AT + 1]) << 8);
    }
    assert_eq!(at, manifest.len());
    records
}

async fn assert_refused_without_record(data_dir: &DataDir, at: usize) {
    let damaged = data_dir.copy();
    let manifest = &damaged.files("MANIFEST")[0];
    let mut bytes = std::fs::read(manifest).unwrap();
    bytes[at + LENGTH_AT + 1] ^= 0x40;
    std::fs::write(manifest, bytes).unwrap();
    for attempt in 1..=2 {
        let refusal = damaged.verify().await.expect_err("a part of the manifest is missing");
        assert!(matches!(refusal, VerifyError::Open(OpenError::Corrupt { .. })), "attempt {attempt}: {refusal:?}");
    }
}

#[tokio::test]
async fn a_truncated_file_of_any_kind_is_reported_or_harmless() {
    let data_dir = DataDir::closed().await;
    for kind in [".sst", ".blob", "MANIFEST", ".log"] {
        let refused = refusals(&data_dir, kind, |file, rng| truncate(file, rng.u64(0..=len(file) / 2))).await;
        assert!(refused > 0, "{kind}: no cut took anything");
    }
}

#[tokio::test]
async fn a_missing_file_of_any_kind_is_reported_or_harmless() {
    let data_dir = DataDir::closed().await;
    for kind in [".sst", ".blob", "MANIFEST", "CURRENT", ".log"] {
        let refused = refusals(&data_dir, kind, |file, _| std::fs::remove_file(file).unwrap()).await;
        assert!(refused > 0, "{kind}: no file was missed");
    }
    let damaged = data_dir.copy();
    std::fs::remove_file(damaged.dir.path().join("floor")).unwrap();
    let refusal = damaged.verify().await.unwrap_err();
    assert!(matches!(&refusal, VerifyError::Open(OpenError::Corrupt { detail, .. }) if detail.contains("floor")));
}

/// The test erases the file `floor`, which records the last synced write only once a second. The sync markers of later
/// commits must suffice.
#[tokio::test]
async fn wal_damage_is_detected_by_a_later_sync_marker() {
    let data_dir = DataDir::killed().await;
    std::fs::write(data_dir.dir.path().join("floor"), []).unwrap();
    let newest = data_dir.files(".log").pop().unwrap();
    let data = len(&newest);
    for seed in 0..CASES {
        let mut rng = Rng::with_seed(seed);
        let damaged = data_dir.copy();
        // Spare the last 48 KiB: the last commits take a few KiB, and a damaged record hides the rest of its 32 KiB
        // block.
        flip(&damaged.files(".log").pop().unwrap(), rng.u64(0..data - (48 << 10)));
        let refusal = damaged.verify().await.unwrap_err();
        assert!(matches!(refusal, VerifyError::Open(OpenError::LostWrites { .. })), "{refusal:?}");
        assert!(damaged.verify().await.is_err(), "the second attempt finds the evidence in the floor");
    }
}

/// The last write is unsynced, and was never acknowledged. So the directory must open wherever that write is torn.
#[tokio::test]
async fn a_wal_with_a_torn_tail_opens() {
    let DataDir { dir, acked } = DataDir::killed().await;
    let storage = logs::open(dir.path()).unwrap();
    let log = logs::open_logs(&storage).await.unwrap().remove(0);
    storage.commit(Vec::new()).await.unwrap();
    let killed = DataDir { dir: copy(dir.path()), acked: acked.clone() };
    let before = len(&killed.files(".log").pop().unwrap());
    log.save_committed(Some(logs::id(7)));
    // An ordered write is in the file once it is readable, but isn't synced.
    let (done, readable) = tokio::sync::oneshot::channel();
    storage.write_ordered(Vec::new(), Completion::call(|result| done.send(result).unwrap()));
    readable.await.unwrap().unwrap();
    let torn = DataDir { dir: copy(dir.path()), acked };
    storage.close().await;

    let newest = torn.files(".log").pop().unwrap();
    let after = len(&newest);
    assert!(after > before, "the write is there to be torn");
    for end in (before..after).step_by(3) {
        let case = torn.copy();
        truncate(&case.files(".log").pop().unwrap(), end);
        case.verify().await.unwrap();
        let case = torn.copy();
        flip(&case.files(".log").pop().unwrap(), end);
        case.verify().await.unwrap();
    }
}

#[tokio::test]
async fn damage_to_a_directory_with_a_journal_is_reported_or_harmless() {
    let [killed, closed] = DataDir::with_journal().await;
    killed.verify().await.unwrap();
    for kind in [".journal", ".sst", ".blob", "MANIFEST"] {
        let flipped = refusals(&closed, kind, |file, rng| (0..3).for_each(|_| flip(file, rng.u64(0..len(file))))).await;
        let cut = refusals(&closed, kind, |file, rng| truncate(file, rng.u64(0..len(file)))).await;
        let missing = refusals(&closed, kind, |file, _| std::fs::remove_file(file).unwrap()).await;
        assert!(flipped > 0 && cut > 0 && missing > 0, "{kind}: {flipped}, {cut}, {missing}");
    }
}

#[tokio::test]
async fn a_journal_without_its_database_fails_the_open() {
    let [_, data_dir] = DataDir::with_journal().await;
    std::fs::remove_dir_all(data_dir.dir.path().join("db")).unwrap();
    std::fs::remove_file(data_dir.dir.path().join("floor")).unwrap();
    assert!(matches!(data_dir.verify().await, Err(VerifyError::Open(OpenError::Corrupt { .. }))));
}

/// Length of a journal file without its preallocated end.
fn used(file: &Path) -> u64 {
    std::fs::read(file).unwrap().iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1
}

#[tokio::test]
async fn journal_damage_is_detected_by_a_later_commit_or_file() {
    let [data_dir, _] = DataDir::with_journal().await;
    std::fs::write(data_dir.dir.path().join("floor"), []).unwrap();
    let newest = data_dir.files(".journal").len() - 1;
    let mut rng = Rng::with_seed(1);
    for case in 0..CASES {
        let damaged = data_dir.copy();
        let files = damaged.files(".journal");
        let before = &files[newest - 1];
        let last = &files[newest];
        match case % 3 {
            // The last commit with entries is at most 25 kB.
            0 => flip(last, rng.u64(0..used(last) - (32 << 10))),
            1 => truncate(before, rng.u64(0..len(before))),
            _ => std::fs::remove_file(before).unwrap(),
        }
        for attempt in 1..=2 {
            assert!(matches!(damaged.verify().await, Err(VerifyError::Open(_))), "case {case}, attempt {attempt}");
        }
    }
}

/// In the second case RocksDB has flushed the torn commit, so that the database is ahead of the journal.
#[tokio::test]
async fn a_journal_with_a_torn_tail_opens_and_accepts_writes() {
    for is_flushed in [false, true] {
        let dir = logs::dir_in_memory();
        let options = RocksOptions { memory_bytes: 4 << 20, reclaim_delay: Duration::MAX, ..RocksOptions::default() };
        let storage = Storage::open_rocks(dir.path(), &options).unwrap();
        let mut acked = AckedWrites::new();
        storage.admit_level(logs::JOURNAL);
        write(&storage, &mut acked, 5).await;

        let running = DataDir { dir, acked };
        // This offset lies in the first unsynced frame. The margin is needed because the last synced frame may end in
        // zeros.
        let synced = used(&running.files(".journal")[0]) + 40;
        let tables = running.files(".sst");
        let unsynced = async |bytes: usize| {
            let row = RowOp::Put { table: Table::Index, key: vec![9], value: vec![9; bytes].into() };
            let (done, readable) = tokio::sync::oneshot::channel();
            storage.write_ordered(vec![row], Completion::call(|result| done.send(result).unwrap()));
            readable.await.unwrap().unwrap();
        };
        // The large row fills its write buffer, and the next write starts the flush.
        unsynced(if is_flushed { 100_000 } else { 100 }).await;
        unsynced(100).await;
        while is_flushed && (running.files(".sst") == tables || is_flushing(&storage)) {
            tokio::task::yield_now().await;
        }

        for tear in [truncate, flip] {
            let mut torn = running.copy();
            tear(&torn.files(".journal")[0], synced);
            let reopened = Storage::open_rocks(torn.dir.path(), &options).unwrap();
            assert_eq!(reopened.reader().get(Table::Index, vec![9]).await.unwrap().is_some(), is_flushed);
            write(&reopened, &mut torn.acked, 5).await;
            torn.copy().verify().await.unwrap();
            reopened.close().await;
        }
        storage.close().await;
    }
}

#[tokio::test]
async fn corruption_found_by_compaction_is_recorded_and_the_database_can_be_quarantined() {
    let dir = logs::dir_in_memory();
    let data_dir = DataDir { dir, acked: AckedWrites::new() };
    let dir = data_dir.dir.path();
    let mut rng = Rng::with_seed(1);
    let mut random = |bytes| std::iter::repeat_with(|| rng.u8(..)).take(bytes).collect::<Vec<u8>>();
    let put = |key: u8, value: Vec<u8>| RowOp::Put { table: Table::Index, key: vec![key], value: value.into() };
    let storage = logs::open(dir).unwrap();
    let marked = random(2_000);
    storage.commit(vec![put(5, marked.clone())]).await.unwrap();
    storage.close().await;
    // Opening moves the row from the write-ahead log to a table.
    logs::open(dir).unwrap().close().await;
    let find = |file: PathBuf| {
        let at = std::fs::read(&file).unwrap().windows(64).position(|bytes| bytes == &marked[..64])?;
        Some((file, at as u64))
    };
    let (file, at) = data_dir.files(".sst").into_iter().find_map(find).unwrap();
    flip(&file, at);

    let storage = logs::open(dir).unwrap();
    let mut commits = 0;
    while storage.commit(vec![put(1, random(20_000)), put(9, random(20_000))]).await.is_ok() {
        commits += 1;
        assert!(commits < 10_000, "no compaction read the table");
    }
    storage.close().await;
    assert!(recorded_damage(dir).unwrap().contains(file.file_name().unwrap().to_str().unwrap()));

    let aside = quarantine_database(dir).unwrap();
    assert!(aside.join(file.strip_prefix(dir).unwrap()).exists());
    assert_eq!((recorded_damage(dir), quarantined_directories(dir)), (None, vec![aside]));
    let storage = logs::open(dir).unwrap();
    assert_eq!(storage.reader().get(Table::Index, vec![1]).await.unwrap(), None);
    storage.close().await;
}
