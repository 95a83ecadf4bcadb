//! Opens RocksDB on directories that are in use, damaged, incomplete or of another layout version.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_model::{NodeId, ReplicaId};
use quorate_storage::{
    Completion, EntryId, EntryKind, LogEntry, NodeIdentity, OpenError, RaftLog, RocksOptions, RowOp, Storage,
    StorageError, Table, TailCacheLimits, peek_identity,
};

const REPLICA: ReplicaId = ReplicaId::new(65_536);

fn open(dir: &Path) -> Result<Storage, OpenError> {
    Storage::open_rocks(dir, &RocksOptions::default())
}

fn entries(count: u64) -> Vec<LogEntry> {
    let entry = |index| LogEntry {
        id: EntryId { term: 1, index },
        kind: EntryKind::Command,
        body: Bytes::from(vec![b'x'; 5000]),
    };
    (0..count).map(entry).collect()
}

/// Appends entries and closes the storage. The next open flushes them to blob files.
async fn write_log(dir: &Path, count: u64) {
    let storage = open(dir).unwrap();
    let log = RaftLog::open(&storage, REPLICA, TailCacheLimits::default()).await.unwrap();
    log.append(entries(count), Completion::None);
    storage.close().await;
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let all = std::fs::read_dir(dir.join("db")).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<_> = all.filter(|path| path.extension().is_some_and(|e| e == extension)).collect();
    files.sort();
    files
}

fn damage(file: &Path, at: u64) {
    let file = OpenOptions::new().read(true).write(true).open(file).unwrap();
    let mut bytes = [0; 4];
    file.read_exact_at(&mut bytes, at).unwrap();
    file.write_all_at(&bytes.map(|byte| !byte), at).unwrap();
}

#[tokio::test]
async fn a_directory_in_use_is_refused_until_it_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path()).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert!(matches!(&error, OpenError::InUse { dir: named } if named == dir.path()), "{error}");
    assert!(error.to_string().contains("in use by another process"));

    // Closing frees the directory even if another handle remains. That handle then fails.
    let left_over = storage.clone();
    storage.close().await;
    let reopened = open(dir.path()).unwrap();
    assert_eq!(left_over.commit(Vec::new()).await, Err(StorageError::Closed));
    assert_eq!(left_over.load_identity().await, Err(StorageError::Closed));
    reopened.close().await;
}

#[tokio::test]
async fn the_error_names_a_directory_that_cannot_be_created() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, b"not a directory").unwrap();
    let error = open(&file).err().unwrap();
    assert!(matches!(error, OpenError::Io { .. }), "{error}");
    assert!(error.to_string().contains(&*file.to_string_lossy()));
}

#[tokio::test]
async fn identity_and_log_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path()).unwrap();
    assert_eq!(storage.load_identity().await.unwrap(), None);
    let identity = NodeIdentity { cluster: "books".to_owned(), node: NodeId::new(3), store_id: 77 };
    storage.save_identity(&identity).await.unwrap();
    storage.close().await;
    write_log(dir.path(), 50).await;

    let storage = open(dir.path()).unwrap();
    assert_eq!(storage.load_identity().await.unwrap(), Some(identity));
    let log = RaftLog::open(&storage, REPLICA, TailCacheLimits::default()).await.unwrap();
    assert_eq!(log.read(0..100, u64::MAX).await.unwrap(), entries(50));
    assert_eq!(storage.list_replicas().await.unwrap(), [REPLICA]);

    let metrics = storage.metrics();
    assert!(metrics.engine.iter().any(|(name, value)| *name == "rocksdb.total-blob-file-size" && *value > 50 * 5000));
    storage.close().await;
}

#[tokio::test]
async fn a_damaged_payload_is_corruption_and_is_never_returned() {
    let dir = tempfile::tempdir().unwrap();
    write_log(dir.path(), 50).await;
    open(dir.path()).unwrap().close().await;
    let blobs = files(dir.path(), "blob");
    damage(&blobs[0], 20_000);

    let storage = open(dir.path()).unwrap();
    let log = RaftLog::open(&storage, REPLICA, TailCacheLimits::default()).await.unwrap();
    let error = log.read(0..100, u64::MAX).await.unwrap_err();
    assert!(matches!(error, StorageError::Corruption { .. }), "{error}");
    assert_eq!(log.read(10..20, u64::MAX).await.unwrap(), entries(50)[10..20], "the others are intact");
    storage.close().await;
}

#[tokio::test]
async fn damage_in_the_middle_of_the_wal_is_not_mistaken_for_a_torn_tail() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path()).unwrap();
    let log = RaftLog::open(&storage, REPLICA, TailCacheLimits::default()).await.unwrap();
    for entry in entries(50) {
        log.append(vec![entry], Completion::None);
        storage.commit(Vec::new()).await.unwrap();
    }
    storage.close().await;
    damage(files(dir.path(), "log").last().unwrap(), 100_000);

    let error = open(dir.path()).err().unwrap();
    let OpenError::LostWrites { floor, recovered, .. } = &error else { panic!("{error}") };
    assert!(recovered < floor, "{error}");
}

#[tokio::test]
async fn a_damaged_manifest_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    write_log(dir.path(), 5).await;
    let all = std::fs::read_dir(dir.path().join("db")).unwrap().map(|file| file.unwrap().path());
    let manifest =
        all.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("MANIFEST")).max().unwrap();
    damage(&manifest, 10);
    let error = open(dir.path()).err().unwrap();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
}

#[tokio::test]
async fn an_unknown_layout_version_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path()).unwrap();
    let layout = RowOp::Put { table: Table::Node, key: vec![0], value: Bytes::from_static(&[9]) };
    storage.commit(vec![layout]).await.unwrap();
    storage.close().await;
    let error = open(dir.path()).err().unwrap();
    assert!(matches!(error, OpenError::Layout { found: 9, supported: 6, .. }), "{error}");
}

#[tokio::test]
async fn admitting_feature_level_2_raises_the_layout_version() {
    let dir = tempfile::tempdir().unwrap();
    let layout = |storage: &Storage| {
        let reader = Arc::clone(storage.reader());
        async move { reader.get(Table::Node, vec![0]).await.unwrap().unwrap() }
    };
    let storage = open(dir.path()).unwrap();
    storage.admit_level(1);
    storage.commit(Vec::new()).await.unwrap();
    assert_eq!(layout(&storage).await, [3][..]);
    storage.admit_level(2);
    // The layout row is committed with the next write.
    storage.commit(Vec::new()).await.unwrap();
    assert_eq!(layout(&storage).await, [5][..]);
    storage.close().await;
    open(dir.path()).unwrap().close().await;
}

#[tokio::test]
async fn checksums_use_hardware_crc_instructions() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).unwrap().close().await;
    let log = std::fs::read_to_string(dir.path().join("db/LOG")).unwrap();
    let output = log.lines().find(|line| line.contains("Fast CRC32 supported:")).unwrap();
    assert!(output.contains("Supported on"), "built without them: {output}");
}

/// Reads RocksDB's `OPTIONS` file to check that the info log is rotated by size and that few files are kept.
#[tokio::test]
async fn the_rocksdb_info_log_has_a_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path()).unwrap();
    let names = std::fs::read_dir(dir.path().join("db")).unwrap().map(|file| file.unwrap().path());
    let settings =
        names.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("OPTIONS-")).max().unwrap();
    let settings = std::fs::read_to_string(settings).unwrap();
    let number = |name: &str| -> u64 {
        let line = settings.lines().find_map(|line| line.trim().strip_prefix(&format!("{name}="))).unwrap();
        line.parse().unwrap()
    };
    let bytes = number("max_log_file_size") * number("keep_log_file_num");
    assert!((1..=64 << 20).contains(&bytes), "{bytes} bytes of logs");
    storage.close().await;
}

/// With little memory, RocksDB creates and deletes many files while the directory is read.
#[tokio::test(flavor = "multi_thread")]
async fn the_identity_is_readable_while_the_storage_is_writing() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(peek_identity(dir.path()).unwrap(), None);
    let options = RocksOptions { memory_bytes: RocksOptions::MEMORY_BYTES_MIN, ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir.path(), &options).unwrap();
    let identity = NodeIdentity { cluster: "here".to_owned(), node: NodeId::new(3), store_id: 9 };
    storage.save_identity(&identity).await.unwrap();
    let log = RaftLog::open(&storage, REPLICA, TailCacheLimits::default()).await.unwrap();
    for entry in entries(2_000) {
        let index = entry.id.index;
        log.append(vec![entry], Completion::None);
        storage.admit_level(if index < 1_000 { 1 } else { 2 });
        if index % 100 == 0 {
            assert_eq!(peek_identity(dir.path()).unwrap().as_ref(), Some(&identity));
        }
    }
    storage.close().await;
    assert_eq!(peek_identity(dir.path()).unwrap(), Some(identity));
}

/// A node may set a corrupt database aside, so a read error must not count as corruption.
#[tokio::test]
async fn an_unreadable_manifest_is_no_corruption_and_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    write_log(dir.path(), 5).await;
    let current = std::fs::read_to_string(dir.path().join("db/CURRENT")).unwrap();
    let manifest = dir.path().join("db").join(current.trim());
    let aside = dir.path().join("aside");
    // Unlike a file without permissions, a directory fails the reads of root too.
    std::fs::rename(&manifest, &aside).unwrap();
    std::fs::create_dir(&manifest).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert!(matches!(&error, OpenError::Io { detail, .. } if detail.starts_with("the manifest: ")), "{error}");

    std::fs::remove_dir(&manifest).unwrap();
    std::fs::rename(&aside, &manifest).unwrap();
    let storage = open(dir.path()).unwrap();
    let log = RaftLog::open(&storage, REPLICA, TailCacheLimits::default()).await.unwrap();
    assert_eq!(log.read(0..100, u64::MAX).await.unwrap(), entries(5));
    storage.close().await;
}
