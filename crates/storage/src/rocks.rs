//! The production engine: one RocksDB for all Raft groups of a node.
//!
//! ```text
//! DIR/db/       the database: column families node, raft, log, index, state
//! DIR/journal/  recent commits and large log entries (see `journal`)
//! DIR/floor     how many writes are known to be durable (see `floor`)
//! DIR/keys      the data keys, if the directory is encrypted (see `crate::encryption`); also DIR/keys.copy
//! DIR/damage    the corruption that stopped the database, if any (see `quarantine`)
//! ```

mod device;
mod floor;
mod journal;
mod manifest;
mod open;
mod peek;
mod quarantine;
mod reader;
mod reclaim;
mod records;
mod scrub_reader;
mod settings;
mod stall;
mod wal;

pub(crate) use open::open;
pub use peek::{peek_cluster_map, peek_identity, peek_older_copy};
pub(crate) use quarantine::unless_missing;
pub use quarantine::{quarantine_database, quarantined_directories, recorded_damage};
pub use settings::RocksOptions;

use rocksdb::{ColumnFamily, DB, FlushOptions};

use crate::engine::Table;
use crate::error::StorageError;

/// The handles of all column families, looked up once per commit or read rather than once per row.
struct Families<'db>([&'db ColumnFamily; Table::ALL.len()]);

impl<'db> Families<'db> {
    fn of(db: &'db DB) -> Result<Families<'db>, StorageError> {
        let missing = |table: Table| StorageError::Corruption { detail: format!("no column family {}", table.name()) };
        let handle = |table: Table| db.cf_handle(table.name()).ok_or_else(|| missing(table));
        let [node, raft, log, index, state] = Table::ALL.map(handle);
        Ok(Families([node?, raft?, log?, index?, state?]))
    }

    fn get(&self, table: Table) -> &'db ColumnFamily {
        self.0[table as usize]
    }
}

/// Flushes all tables atomically, and waits. A table must never be flushed alone, because it would then contain commits
/// beyond the one that the stored progress of the journal names.
fn flush(db: &DB) -> Result<(), StorageError> {
    // The flush is called twice, because RocksDB 11 waits for the wrong memtable ids in an atomic flush. The first call
    // may return when an earlier flush has ended. The second call then waits for the flush of the first.
    for _ in 0..2 {
        db.flush_cfs_opt(&Families::of(db)?.0, &FlushOptions::default())?;
    }
    Ok(())
}

/// The number of files on level 0 from which no background flush is started. RocksDB slows writes down from 20 files.
const LEVEL_0_FILES_MAX: u64 = 16;

/// Starts a [`flush`] in the background. Returns false if the database is too busy for it.
fn start_flush(db: &DB) -> Result<bool, StorageError> {
    // Even for a flush in the background, RocksDB blocks the caller until that flush would stall no writes. So this
    // checks first that it wouldn't.
    for family in Families::of(db)?.0 {
        let count = |property: &str| db.property_int_value_cf(family, property).map(Option::unwrap_or_default);
        if count("rocksdb.num-immutable-mem-table")? > 0 || count("rocksdb.num-files-at-level0")? >= LEVEL_0_FILES_MAX {
            return Ok(false);
        }
    }
    let mut options = FlushOptions::default();
    options.set_wait(false);
    match db.flush_cfs_opt(&Families::of(db)?.0, &options) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == rocksdb::ErrorKind::TryAgain => Ok(false),
        Err(error) => Err(error.into()),
    }
}

impl From<rocksdb::Error> for StorageError {
    fn from(error: rocksdb::Error) -> StorageError {
        let kind = error.kind();
        let detail = error.into_string();
        match kind {
            rocksdb::ErrorKind::Corruption => StorageError::Corruption { detail },
            rocksdb::ErrorKind::ShutdownInProgress => StorageError::Closed,
            _ if detail.contains("No space left") => StorageError::DiskFull { detail },
            _ => StorageError::Io { detail },
        }
    }
}
