//! Encrypted data directories: what their files reveal, wrong keys, rotation and the encryption of existing data.

mod convert;
mod keys;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use quorate_encryption::MasterKey;
use quorate_model::partition::commit::{IdRows, Outcome, Remembered};
use quorate_model::partition::rewrite::Generation;
use quorate_model::partition::streams::{IndexScope, StreamKey, StreamRow, StreamRows};
use quorate_model::{Offset, ReplicaId};
use quorate_storage::{
    Checkpoint, Completion, EntryId, EntryKind, EntrySource, Fetched, LogEntry, OpenError, RaftLog, RocksOptions,
    StateStore, Storage, TailCacheLimits,
};

const REPLICA: ReplicaId = ReplicaId::new(65_536);
const SECRET: &str = "confidential text";
const STREAM: StreamKey = StreamKey(0x1122_3344_5566_7788_99aa_bbcc_ddee_ff01);
const ID: u128 = 0xa1b2_c3d4_e5f6_0718_293a_4b5c_6d7e_8f90;
/// Sizes of entries that end up in a table, a blob file and the journal.
const SIZES: [usize; 3] = [1, 60, 600];

/// A data directory and a key file.
struct Fixture {
    root: tempfile::TempDir,
    options: RocksOptions,
    master: MasterKey,
}

impl Fixture {
    fn new() -> Fixture {
        let root = tempfile::tempdir().unwrap();
        let master = MasterKey::generate();
        let fixture = Fixture { root, options: RocksOptions::default(), master };
        fixture.set_keys(&[&fixture.master]);
        fixture
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join("data")
    }

    fn key_file(&self) -> PathBuf {
        self.root.path().join("master.key")
    }

    fn set_keys(&self, keys: &[&MasterKey]) {
        fs::write(self.key_file(), keys.iter().map(|key| key.to_line() + "\n").collect::<String>()).unwrap();
    }

    fn open(&self) -> Result<Storage, OpenError> {
        Storage::open_with_key_file(&self.dir(), &self.options, Some(&self.key_file()))
    }

    fn open_without_key(&self) -> Result<Storage, OpenError> {
        Storage::open_rocks(&self.dir(), &self.options)
    }

    /// Returns which of the secret text, the stream's hash and the id's hash are in some file.
    fn revealed(&self) -> [bool; 3] {
        let files = files(&self.dir());
        let is_found = |bytes: &[u8]| files.values().any(|file| memchr::memmem::find(file, bytes).is_some());
        [SECRET.as_bytes(), &STREAM.0.to_be_bytes(), &ID.to_be_bytes()].map(is_found)
    }
}

/// Reads every file below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read =
        |path: PathBuf| if path.is_dir() { files(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() };
    fs::read_dir(dir).unwrap().flat_map(|entry| read(entry.unwrap().path())).collect()
}

fn entries() -> Vec<LogEntry> {
    let entry = |(index, size): (u64, usize)| LogEntry {
        id: EntryId { term: 1, index },
        kind: EntryKind::Command,
        body: SECRET.repeat(size).into(),
    };
    (0..).zip(SIZES).map(entry).collect()
}

fn checkpoint() -> Checkpoint {
    Checkpoint { last_applied: Some(entries()[0].id), membership: Bytes::new(), machine: SECRET.into() }
}

fn event() -> StreamRow {
    StreamRow { offset: Offset::new(4), index: 0, position: 0, copy: Some(SECRET.into()) }
}

fn remembered() -> Remembered {
    Remembered { time_ms: 5, outcome: Outcome::Appended(Offset::new(4)) }
}

async fn open_log(storage: &Storage) -> RaftLog {
    RaftLog::open(storage, REPLICA, TailCacheLimits { bytes: 0 }).await.unwrap()
}

/// Writes a secret into every kind of row that can hold one, and closes the storage.
async fn fill(storage: Storage) {
    storage.admit_level(2);
    storage.save_cluster_map(SECRET.into()).await.unwrap();
    storage.save_credentials(SECRET.into()).await.unwrap();
    open_log(&storage).await.append(entries(), Completion::None);
    let state = StateStore::new(&storage, REPLICA);
    state.save_checkpoint(&checkpoint());
    state.keep_checkpoint(&checkpoint());
    state.put_events(&StreamRows { period: Offset::ZERO, rows: vec![(STREAM, event())] });
    state.put_ids(&IdRows { period: 1, rows: vec![(ID, remembered())], keep_from: None });
    storage.close().await;
}

/// Reads and scrubs the rows of [`fill`], and closes the storage.
async fn assert_filled(storage: Storage) {
    assert_eq!(storage.load_cluster_map().await.unwrap().unwrap(), SECRET);
    assert_eq!(storage.load_credentials().await.unwrap().unwrap(), SECRET);
    let log = open_log(&storage).await;
    let state = StateStore::new(&storage, REPLICA);
    assert_eq!(log.read(0..3, u64::MAX).await.unwrap(), entries());
    assert_eq!(log.read_applied(&[2], u64::MAX).await.unwrap(), [entries().pop()]);
    assert_eq!(
        storage.entry_for_peer(REPLICA, 1).await,
        Fetched::Entry { entry: entries().remove(1), is_committed: false }
    );
    assert_eq!(state.load_checkpoint().await.unwrap(), Some(checkpoint()));
    assert_eq!(state.oldest_kept_checkpoint().await.unwrap(), Some(checkpoint()));
    let scope = IndexScope {
        periods: vec![Offset::ZERO],
        offsets: Offset::ZERO..Offset::new(9),
        copies: Generation::default(),
    };
    assert_eq!(state.events(STREAM, &scope, 9).await.unwrap(), [event()]);
    assert_eq!(state.find_ids(1..=1, &[ID, 7]).await.unwrap(), BTreeMap::from([(ID, remembered())]));
    for mut scrub in [log.scrub(0), log.verify()] {
        while scrub.step().await.unwrap().is_some() {}
    }
    assert!(!log.has_damage());
    storage.close().await;
}

#[tokio::test]
async fn no_file_holds_text_or_plain_hashes_with_or_without_a_journal() {
    for journal in [true, false] {
        let fixture = Fixture { options: RocksOptions { journal, ..RocksOptions::default() }, ..Fixture::new() };
        fill(fixture.open().unwrap()).await;
        assert_eq!(fixture.revealed(), [false; 3]);
        assert_eq!(files(&fixture.dir().join("journal")).is_empty(), !journal);
        assert_filled(fixture.open().unwrap()).await;
        assert_eq!(fixture.revealed(), [false; 3]);
    }
}

#[tokio::test]
async fn trimming_deletes_rows_with_keyed_hashes() {
    let fixture = Fixture::new();
    fill(fixture.open().unwrap()).await;
    let storage = fixture.open().unwrap();
    let state = StateStore::new(&storage, REPLICA);
    state.trim_streams(Offset::new(1));
    state.put_ids(&IdRows { period: 2, rows: Vec::new(), keep_from: Some(2) });
    state.synced().await.unwrap();
    let scope = IndexScope {
        periods: vec![Offset::ZERO],
        offsets: Offset::ZERO..Offset::new(9),
        copies: Generation::default(),
    };
    assert_eq!(state.last_event(STREAM, &scope).await.unwrap(), None);
    assert!(state.find_ids(1..=2, &[ID]).await.unwrap().is_empty());
    storage.close().await;
}

struct Peer(LogEntry);

impl EntrySource for Peer {
    fn fetch(&self, _: u64) -> BoxStream<'static, Fetched> {
        stream::iter([Fetched::Entry { entry: self.0.clone(), is_committed: false }]).boxed()
    }
}

/// The last entry isn't known to be committed, so only its checksum proves that a peer's copy is the same entry.
#[tokio::test]
async fn a_damaged_entry_is_repaired_by_a_copy_with_its_checksum() {
    let fixture = Fixture::new();
    fill(fixture.open().unwrap()).await;
    fixture.open().unwrap().close().await;
    let (path, mut bytes) = files(&fixture.dir().join("journal")).into_iter().max_by_key(|(_, it)| it.len()).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();

    let storage = fixture.open().unwrap();
    let last = entries().pop().unwrap();
    let open = async |copy| {
        RaftLog::open_with_source(&storage, REPLICA, TailCacheLimits { bytes: 0 }, Some(Box::new(Peer(copy)))).await
    };
    let of_another_term = LogEntry { id: EntryId { term: 2, ..last.id }, ..last.clone() };
    assert!(open(of_another_term).await.err().unwrap().is_damage());
    open(last).await.unwrap();
    assert_eq!(storage.damage_counts().repaired_entries, 1);
    assert_filled(storage).await;
    assert_eq!(fixture.revealed(), [false; 3]);
}

#[tokio::test]
async fn encrypted_values_swapped_between_two_rows_fail_authentication() {
    let fixture = Fixture::new();
    fill(fixture.open().unwrap()).await;
    let mut options = rocksdb::Options::default();
    let path = fixture.dir().join("db");
    options.set_track_and_verify_wals_in_manifest(true);
    let db = rocksdb::DB::open_cf(&options, &path, rocksdb::DB::list_cf(&options, &path).unwrap()).unwrap();
    let node = db.cf_handle("node").unwrap();
    assert_eq!(db.get_cf(node, [0]).unwrap().unwrap(), [6], "versions without encryption refuse this layout");
    let [map, credentials] = [[2], [3]].map(|key| db.get_cf(node, key).unwrap().unwrap());
    db.put_cf(node, [2], credentials).unwrap();
    db.put_cf(node, [3], map).unwrap();
    drop(db);

    let storage = fixture.open().unwrap();
    for error in [storage.load_cluster_map().await.unwrap_err(), storage.load_credentials().await.unwrap_err()] {
        assert!(error.is_damage() && error.to_string().contains("fails authentication"), "{error}");
    }
    storage.close().await;
}
