//! The traits of a storage engine, and the rows that it writes and reads.

use std::future::Future;
use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::error::StorageError;

/// A table of rows. Each table is a RocksDB column family with its own tuning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// Node-wide rows: identity, cluster map, credentials and journal state.
    Node,
    /// Each replica's vote, last purged entry and commit index.
    Raft,
    /// Log entries with their payloads; payloads live in journal or blob files and are never compacted.
    Log,
    /// The offset index, which maps message offsets to log entries.
    Index,
    /// Checkpoints of the state machines.
    State,
}

impl Table {
    /// Every table, in the order of their column families. The journal stores a table's index in this array: never
    /// change it.
    pub const ALL: [Table; 5] = [Table::Node, Table::Raft, Table::Log, Table::Index, Table::State];

    /// The name of the column family. Persisted: never change one.
    pub fn name(self) -> &'static str {
        match self {
            Table::Node => "node",
            Table::Raft => "raft",
            Table::Log => "log",
            Table::Index => "index",
            Table::State => "state",
        }
    }
}

/// A write to one row or to a range of rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowOp {
    /// Write a row, replacing an older one.
    Put {
        /// The table.
        table: Table,
        /// The whole key.
        key: Vec<u8>,
        /// The whole value.
        value: Bytes,
    },
    /// Remove a row.
    Delete {
        /// The table.
        table: Table,
        /// The whole key.
        key: Vec<u8>,
    },
    /// Remove every row in `from..to`.
    DeleteRange {
        /// The table.
        table: Table,
        /// The start of the range, inclusive.
        from: Vec<u8>,
        /// The end of the range, exclusive.
        to: Vec<u8>,
    },
}

impl RowOp {
    /// Returns the size of key and value in bytes, for limits and metrics.
    pub fn len_bytes(&self) -> u64 {
        let len = match self {
            RowOp::Put { key, value, .. } => key.len() + value.len(),
            RowOp::Delete { key, .. } => key.len(),
            RowOp::DeleteRange { from, to, .. } => from.len() + to.len(),
        };
        len as u64
    }
}

/// The durability that a commit guarantees when it completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The rows are readable and ordered before every later commit, but may be lost in a power failure.
    Ordered,
    /// The rows, and all rows committed before them, survive a power loss.
    Synced,
}

/// The write side of a storage engine. A commit is atomic, and commits keep their order across a crash.
pub trait LogDevice: Send + 'static {
    /// Applies `ops` in order. After an error the device must not be used again.
    fn commit(
        &mut self,
        ops: Vec<RowOp>,
        durability: Durability,
    ) -> impl Future<Output = Result<(), StorageError>> + Send;

    /// Does work that earlier commits have postponed. The writer calls it when the engine asks for it, even if no
    /// commit follows.
    fn tick(&mut self) -> Result<(), StorageError> {
        Ok(())
    }
}

/// Limits of one scan. A scan of a non-empty range returns at least one row, however large.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanLimit {
    /// Maximum number of rows to return.
    pub rows: usize,
    /// The scan stops after the row that brings the total size of the values to this many bytes.
    pub bytes: u64,
}

/// The order of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Ascending key order.
    Forward,
    /// Descending key order.
    Backward,
    /// Descending key order. Of the rows whose keys share a prefix of this length, only the last is read.
    LastOfEachPrefix(usize),
}

/// The read side of a storage engine. In production, reads run on dedicated threads.
pub trait RowReader: Send + Sync + 'static {
    /// Reads one row; `None` if it doesn't exist.
    fn get(&self, table: Table, key: Vec<u8>) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>>;

    /// Reads the rows with these keys, in the same order. Stops after the row that reaches `bytes_max`, so the result
    /// may be shorter than `keys`. It always covers the first key.
    fn get_many(
        &self,
        table: Table,
        keys: Vec<Vec<u8>>,
        bytes_max: u64,
    ) -> BoxFuture<'static, Result<Vec<Option<Bytes>>, StorageError>>;

    /// Reads the rows in a half-open key range.
    fn scan(
        &self,
        table: Table,
        range: Range<Vec<u8>>,
        limit: ScanLimit,
        direction: Direction,
    ) -> BoxFuture<'static, Result<Vec<(Bytes, Bytes)>, StorageError>>;
}

/// Implements [`RowReader::get_many`] with a function that reads one row.
pub(crate) fn get_many<K, T>(
    keys: impl ExactSizeIterator<Item = K>,
    bytes_max: u64,
    mut get: impl FnMut(K) -> Result<Option<T>, StorageError>,
) -> Result<Vec<Option<Bytes>>, StorageError>
where
    Bytes: From<T>,
{
    let mut rows = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for key in keys {
        let row = get(key)?.map(Bytes::from);
        bytes += row.as_ref().map_or(0, |row| row.len() as u64);
        rows.push(row);
        if bytes >= bytes_max {
            break;
        }
    }
    Ok(rows)
}
