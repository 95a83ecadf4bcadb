use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use nix::fcntl::OFlag;
use quorate_model::ReplicaId;
use quorate_model::sabotage::{Bug, is_planted};
use rocksdb::{Cache, DB, WriteBatch, WriteOptions};

use super::device::RocksDevice;
use super::floor::Floor;
use super::journal::{JournalFiles, JournalWriter, Recovery};
use super::manifest::{Manifest, ManifestFloor};
use super::reader::RocksReader;
use super::reclaim::Reclaimer;
use super::scrub_reader::ScrubReader;
use super::settings::{RocksOptions, column_families, database_options};
use super::{Families, quarantine, wal};
use crate::budget::BackgroundBudget;
use crate::engine::{ScanLimit, Table};
use crate::error::{OpenError, StorageError};
use crate::storage::EngineControl;
use crate::{keys, numbers};

/// The parts of an opened database from which a `Storage` is built.
pub(crate) struct RocksParts {
    pub(crate) device: RocksDevice,
    pub(crate) control: RocksControl,
}

/// Opens or creates the database in `dir`. It must be encrypted with the keys of this id, or not at all.
pub(crate) fn open(dir: &Path, options: &RocksOptions, keys_id: Option<u64>) -> Result<RocksParts, OpenError> {
    let io = |error: std::io::Error| OpenError::Io { dir: dir.to_owned(), detail: error.to_string() };
    let database = dir.join("db");
    // The directory is private to the node's user, because it holds messages and private keys.
    DirBuilder::new().recursive(true).mode(0o700).create(&database).map_err(io)?;
    check_complete(dir, &database)?;
    // Read the sync markers first: RocksDB's recovery deletes the WAL files.
    let last_synced = wal::last_synced(&database).map_err(io)?;

    let cache = Cache::new_lru_cache(options.memory());
    let families = column_families(options, &cache).map_err(|error| open_error(dir, error))?;
    let direct_io = supports_direct_io(dir).map_err(io)?;
    let db = DB::open_cf_descriptors(&database_options(options, &cache, direct_io), &database, families)
        .map_err(|error| open_error(dir, error))?;
    check_layout(dir, &db, keys_id)?;
    check_blob_files(dir, &database, &db)?;

    // The file `floor` records the last synced write and the length of the manifest, so that lost data is noticed. It
    // may be written only under the database's lock.
    let mut floor = Floor::open(&dir.join("floor")).map_err(io)?;
    let db = Arc::new(db);
    let files = Arc::new(JournalFiles::open(dir, options.journal_file_bytes()).map_err(io)?);
    let (journal, has_damage) = recover(dir, options, &db, &files, &mut floor, last_synced, keys_id.is_some())?;
    check_node_rows(&db).map_err(|error| to_open_error(dir, error))?;
    floor.watch(Manifest::of(&database)).map_err(io)?;
    quarantine::remove_marker(dir).map_err(io)?;

    let reader = Arc::new(RocksReader::start(&db, &files, options.reader_threads).map_err(io)?);
    let scrub_reader = Arc::new(ScrubReader::start(&db, &files, direct_io).map_err(io)?);
    let reclaimer = Arc::new(Reclaimer::start(&db, Arc::clone(&files), options, direct_io).map_err(io)?);
    if has_damage {
        // The journal's garbage collector lists the lost entries for repair.
        reclaimer.trims().start_pass();
    }
    let needs_tick = floor.postponed();
    let device = RocksDevice::new(
        dir.to_owned(),
        Arc::clone(&db),
        floor,
        reclaimer.trims(),
        Arc::clone(&files),
        journal,
        options.journal,
    );
    let control = RocksControl {
        db: Arc::downgrade(&db),
        files,
        reader,
        scrub_reader,
        reclaimer,
        synced: device.synced(),
        needs_tick,
    };
    Ok(RocksParts { device, control })
}

/// Replays the journal, and fails if the recovered database lacks writes that are known to be durable. `wal_synced` is
/// the highest sync marker that was in RocksDB's write-ahead log.
///
/// Returns the journal's writer if the directory uses a journal, and whether log entries in its files are lost.
fn recover(
    dir: &Path,
    options: &RocksOptions,
    db: &Arc<DB>,
    files: &Arc<JournalFiles>,
    floor: &mut Floor,
    wal_synced: u64,
    is_encrypted: bool,
) -> Result<(Option<JournalWriter>, bool), OpenError> {
    let io = |error: std::io::Error| OpenError::Io { dir: dir.to_owned(), detail: error.to_string() };
    let recovery = Recovery::replay(db, files).map_err(|error| to_open_error(dir, error))?;
    let (recovered, last_synced) = match &recovery {
        Some(journal) => (journal.recovered, journal.last_synced),
        None => (db.latest_sequence_number(), wal_synced),
    };
    if (recovered < floor.recorded() || recovered < last_synced) && !is_planted(Bug::FlipTakenForTornTail) {
        // Recovery has discarded the sync markers. Persist their value so that the next open fails too.
        floor.raise_and_sync(last_synced).map_err(io)?;
        return Err(OpenError::LostWrites { dir: dir.to_owned(), floor: floor.recorded(), recovered });
    }

    if recovery.is_some() && !options.journal {
        return Err(OpenError::HasJournal { dir: dir.to_owned() });
    }
    let has_damage = recovery.as_ref().is_some_and(|recovery| recovery.has_damage);
    let journal = match recovery {
        Some(recovery) => Some(recovery.finish()),
        // An encrypted directory starts its journal without waiting for a feature level, because every version that
        // can open such a directory knows the journal.
        None => (options.journal && is_encrypted).then(|| JournalWriter::start(db, files)),
    };
    Ok((journal.transpose().map_err(|error| to_open_error(dir, error))?, has_damage))
}

/// Tests whether the file system of `dir` supports direct I/O. Some, such as older tmpfs, don't.
fn supports_direct_io(dir: &Path) -> std::io::Result<bool> {
    let probe = dir.join("direct-io-probe");
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).custom_flags(OFlag::O_DIRECT.bits());
    match options.open(&probe) {
        Ok(_) => std::fs::remove_file(&probe).map(|()| true),
        Err(error) if error.kind() == ErrorKind::InvalidInput => {
            // The file may have been created before the flag was rejected.
            std::fs::remove_file(&probe).or_else(|gone| match gone.kind() {
                ErrorKind::NotFound => Ok(()),
                _ => Err(gone),
            })?;
            tracing::warn!(dir = %dir.display(), "the file system has no direct I/O: flushes go through the page cache");
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Fails if the directory holds an incomplete database. RocksDB would treat it as new, and write an empty database over
/// the remaining files.
fn check_complete(dir: &Path, database: &Path) -> Result<(), OpenError> {
    let io = |error: std::io::Error| OpenError::Io { dir: dir.to_owned(), detail: error.to_string() };
    let corrupt = |missing: &str| {
        let detail = format!("the file {missing} is missing from a database that is not new");
        Err(OpenError::Corrupt { dir: dir.to_owned(), detail })
    };
    let current = database.join("CURRENT").try_exists().map_err(io)?;
    let floor = dir.join("floor").try_exists().map_err(io)?;
    // The floor file is created after the database and is never removed. The first sync writes its first number.
    if current && !floor && has_data(database).map_err(io)? {
        return corrupt("floor");
    }
    if current && floor {
        return check_manifest(dir, database);
    }
    if !current && (floor || has_data(database).map_err(io)?) {
        return corrupt("db/CURRENT");
    }
    Ok(())
}

/// Fails if the manifest is older, or its intact prefix shorter, than the floor records.
fn check_manifest(dir: &Path, database: &Path) -> Result<(), OpenError> {
    let io = |error: std::io::Error| OpenError::Io { dir: dir.to_owned(), detail: error.to_string() };
    let corrupt = |detail| OpenError::Corrupt { dir: dir.to_owned(), detail };
    let recorded = Floor::open(&dir.join("floor")).map_err(io)?.manifest();
    let found = ManifestFloor::found(database).map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
            corrupt(format!("the manifest: {error}"))
        }
        // A permission or read error doesn't mean that the data is corrupt.
        _ => OpenError::Io { dir: dir.to_owned(), detail: format!("the manifest: {error}") },
    })?;
    if found.number < recorded.number || (found.number == recorded.number && found.bytes < recorded.bytes) {
        return Err(corrupt(format!(
            "manifest {} with {} intact bytes is there, where manifest {} with at least {} should be",
            found.number, found.bytes, recorded.number, recorded.bytes
        )));
    }
    Ok(())
}

/// Returns true if there are SST or blob files. A database has them from its second open on.
fn has_data(database: &Path) -> std::io::Result<bool> {
    let mut files = std::fs::read_dir(database)?.collect::<Result<Vec<_>, _>>()?.into_iter();
    let data = |extension: &std::ffi::OsStr| extension == "sst" || extension == "blob";
    Ok(files.any(|file| file.path().extension().is_some_and(data)))
}

/// Fails if blob files are missing or truncated. On open, RocksDB itself checks only its SST files.
fn check_blob_files(dir: &Path, database: &Path, db: &DB) -> Result<(), OpenError> {
    let corrupt = |detail| OpenError::Corrupt { dir: dir.to_owned(), detail };
    let known = || -> Result<(u64, u64), StorageError> {
        let log = Families::of(db)?.get(Table::Log);
        let property = |name: &str| db.property_int_value_cf(log, name);
        Ok((property("rocksdb.num-blob-files")?.unwrap_or(0), property("rocksdb.live-blob-file-size")?.unwrap_or(0)))
    };
    let known = || known().map_err(|error| to_open_error(dir, error));
    let mut expected = known()?;
    loop {
        let found =
            blob_files(database).map_err(|error| OpenError::Io { dir: dir.to_owned(), detail: error.to_string() })?;
        // A compaction may delete files during the listing, so retry if the expected totals changed.
        let still_expected = known()?;
        if still_expected != expected {
            expected = still_expected;
        } else if found.0 < expected.0 || found.1 < expected.1 {
            return Err(corrupt(format!(
                "{} blob files of {} bytes are there, where {} of {} bytes should be",
                found.0, found.1, expected.0, expected.1
            )));
        } else {
            return Ok(());
        }
    }
}

/// Returns the number and total size of the blob files.
fn blob_files(database: &Path) -> std::io::Result<(u64, u64)> {
    let mut files = 0;
    let mut bytes = 0;
    for entry in std::fs::read_dir(database)? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "blob")
            && let Ok(metadata) = entry.metadata()
        {
            files += 1;
            bytes += metadata.len();
        }
    }
    Ok((files, bytes))
}

pub(super) fn open_error(dir: &Path, error: rocksdb::Error) -> OpenError {
    // RocksDB has no error kind for a held lock. These are its messages for a lock held by another process and by this
    // one.
    let text = error.to_string();
    if text.contains("While lock file") || text.contains("lock hold by current process") {
        return OpenError::InUse { dir: dir.to_owned() };
    }
    to_open_error(dir, error.into())
}

fn to_open_error(dir: &Path, error: StorageError) -> OpenError {
    let dir = dir.to_owned();
    match error {
        StorageError::Corruption { detail } => OpenError::Corrupt { dir, detail },
        other => OpenError::Io { dir, detail: other.to_string() },
    }
}

/// Fails on an unknown layout version, and on keys that aren't the database's. Writes the oldest version that fits to a
/// new directory.
fn check_layout(dir: &Path, db: &DB, keys_id: Option<u64>) -> Result<(), OpenError> {
    let expected_id = keys_id.map(|id| numbers::encode([id]).to_vec());
    let load = || -> Result<(u8, Option<Vec<u8>>), StorageError> {
        let node = Families::of(db)?.get(Table::Node);
        if db.get_cf(node, keys::layout())?.is_none() {
            let mut batch = WriteBatch::default();
            let mut synced = WriteOptions::default();
            let layout = if keys_id.is_some() { keys::LAYOUT_ENCRYPTED } else { keys::LAYOUT_FIRST };
            batch.put_cf(node, keys::layout(), [layout]);
            expected_id.iter().for_each(|id| batch.put_cf(node, keys::keys_id(), id));
            synced.set_sync(true);
            db.write_opt(batch, &synced)?;
        }
        let layout = db.get_cf(node, keys::layout())?.and_then(|row| row.first().copied());
        Ok((layout.unwrap_or(0), db.get_cf(node, keys::keys_id())?))
    };
    let (found, found_id) = load().map_err(|error| to_open_error(dir, error))?;
    let dir = dir.to_owned();
    if !(keys::LAYOUT_FIRST..=keys::LAYOUT_ENCRYPTED).contains(&found) {
        Err(OpenError::Layout { dir, found, supported: keys::LAYOUT_ENCRYPTED })
    } else if found_id == expected_id {
        Ok(())
    } else if keys_id.is_none() {
        let detail = "the files keys and keys.copy are missing from an encrypted database".to_owned();
        Err(OpenError::Corrupt { dir, detail })
    } else {
        Err(OpenError::Key { dir, why: "its files keys and keys.copy belong to another database".to_owned() })
    }
}

/// Reads the rows that a node needs to start, so that damage to them counts as damage to the whole directory.
fn check_node_rows(db: &DB) -> Result<(), StorageError> {
    let node = Families::of(db)?.get(Table::Node);
    for key in [keys::identity(), keys::cluster_map(), keys::credentials()] {
        db.get_pinned_cf(node, key)?;
    }
    Ok(())
}

/// The [`EngineControl`] of RocksDB: metrics, space reclamation and shutdown.
pub(crate) struct RocksControl {
    /// The reference is weak, so that the database closes as soon as its writer and readers have ended.
    db: Weak<DB>,
    files: Arc<JournalFiles>,
    reader: Arc<RocksReader>,
    scrub_reader: Arc<ScrubReader>,
    reclaimer: Arc<Reclaimer>,
    synced: Arc<AtomicU64>,
    needs_tick: Arc<AtomicBool>,
}

impl RocksControl {
    pub(crate) fn reader(&self) -> Arc<dyn crate::engine::RowReader> {
        Arc::clone(&self.reader) as _
    }
}

const MEMTABLE_BYTES: &str = "rocksdb.cur-size-all-mem-tables";
/// RocksDB properties that are reported as sums over all column families.
const FAMILY_PROPERTIES: [&str; 6] = [
    MEMTABLE_BYTES,
    "rocksdb.total-sst-files-size",
    "rocksdb.total-blob-file-size",
    "rocksdb.live-blob-file-size",
    "rocksdb.estimate-pending-compaction-bytes",
    "rocksdb.num-immutable-mem-table",
];
/// Properties of the database as a whole.
const DATABASE_PROPERTIES: [&str; 5] = [
    "rocksdb.num-running-flushes",
    "rocksdb.num-running-compactions",
    "rocksdb.background-errors",
    "rocksdb.actual-delayed-write-rate",
    "rocksdb.is-write-stopped",
];

fn family_sum(db: &DB, families: &Families<'_>, property: &str) -> u64 {
    let value = |table| db.property_int_value_cf(families.get(table), property).ok().flatten();
    Table::ALL.into_iter().filter_map(value).sum()
}

impl EngineControl for RocksControl {
    fn properties(&self) -> Vec<(&'static str, u64)> {
        let Some(db) = self.db.upgrade() else { return Vec::new() };
        let Ok(families) = Families::of(&db) else { return Vec::new() };
        let whole = |name| Some((name, db.property_int_value(name).ok().flatten()?));
        let sums = FAMILY_PROPERTIES.into_iter().map(|name| (name, family_sum(&db, &families, name)));
        let journal = ("journal.total-file-size", self.files.total_bytes());
        let paused = ("background.paused-seconds", self.budget().paused().as_secs());
        sums.chain(DATABASE_PROPERTIES.into_iter().filter_map(whole)).chain([journal, paused]).collect()
    }

    fn budget(&self) -> &BackgroundBudget {
        self.reclaimer.budget()
    }

    fn synced_commit(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    fn take_unreadable_entries(&self) -> Vec<(ReplicaId, u64)> {
        self.files.take_unreadable()
    }

    fn take_tick_request(&self) -> bool {
        self.needs_tick.swap(false, Ordering::Relaxed) || self.reclaimer.trims().is_periodic_pass_due()
    }

    fn scan_disk(
        &self,
        table: Table,
        range: Range<Vec<u8>>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Option<Vec<(Bytes, Bytes)>>> {
        self.scrub_reader.scan(table, range, limit)
    }

    fn has_checksum_of(&self, key: Vec<u8>, entry: Bytes) -> BoxFuture<'static, bool> {
        self.reader.has_checksum_of(key, entry)
    }

    fn unchecked_prefix(&self, key: Vec<u8>, len: usize) -> BoxFuture<'static, Option<Vec<u8>>> {
        self.reader.unchecked_prefix(key, len)
    }

    fn memtable_bytes(&self) -> u64 {
        let Some(db) = self.db.upgrade() else { return 0 };
        Families::of(&db).map_or(0, |families| family_sum(&db, &families, MEMTABLE_BYTES))
    }

    fn set_disk_is_low(&self, is_low: bool) {
        self.reclaimer.set_disk_is_low(is_low);
    }

    fn erase(&self) -> BoxFuture<'static, Result<(), StorageError>> {
        let outcome = self.reclaimer.erase();
        Box::pin(async { outcome.await.unwrap_or(Err(StorageError::Closed)) })
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        let reader = Arc::clone(&self.reader);
        let scrub_reader = Arc::clone(&self.scrub_reader);
        let reclaimer = Arc::clone(&self.reclaimer);
        let db = self.db.upgrade();
        async move {
            reclaimer.close(db).await;
            scrub_reader.close().await;
            reader.close().await;
        }
        .boxed()
    }
}
