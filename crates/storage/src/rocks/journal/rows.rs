//! The rows in RocksDB that describe the journal. Each is a format byte and little-endian `u64`s.

use std::collections::BTreeMap;

use quorate_model::ReplicaId;
use rocksdb::{DB, IteratorMode, ReadOptions, WriteBatch};

use crate::engine::Table;
use crate::error::StorageError;
use crate::keys;
use crate::rocks::{Families, stall};

const FORMAT: u8 = 1;
/// The format byte of a pointer. It differs from that of an entry stored inline.
const POINTER_FORMAT: u8 = 2;

fn encode(format: u8, numbers: impl IntoIterator<Item = u64>) -> Vec<u8> {
    [format].into_iter().chain(numbers.into_iter().flat_map(u64::to_le_bytes)).collect()
}

fn decode(format: u8, row: &[u8]) -> Option<Vec<u64>> {
    let (numbers, rest) = row.strip_prefix(&[format])?.as_chunks();
    rest.is_empty().then(|| numbers.iter().copied().map(u64::from_le_bytes).collect())
}

/// The row of a log entry that is stored in a journal file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pointer {
    pub(super) file: u64,
    pub(super) offset: u64,
    pub(super) len: usize,
    pub(super) crc: u32,
}

impl Pointer {
    pub(super) fn to_row(self) -> Vec<u8> {
        encode(POINTER_FORMAT, [self.file, self.offset, self.len as u64, self.crc.into()])
    }

    /// Returns `None` if the row holds the entry itself.
    pub(super) fn from_row(row: &[u8]) -> Option<Pointer> {
        let [file, offset, len, crc] = decode(POINTER_FORMAT, row)?.try_into().ok()?;
        Some(Pointer { file, offset, len: len.try_into().ok()?, crc: crc.try_into().ok()? })
    }
}

/// How much of the journal the database contains. Written with every commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) salt: u64,
    /// The first file without a [`Summary`]: recovery starts there. It may not exist yet.
    pub(super) open_file: u64,
    /// The last commit in the database.
    pub(super) applied: u64,
    /// The last commit known to be durable.
    pub(super) synced: u64,
}

impl Progress {
    pub(super) fn to_row(self) -> Vec<u8> {
        encode(FORMAT, [self.salt, self.open_file, self.applied, self.synced])
    }

    fn from_row(row: &[u8]) -> Option<Progress> {
        let [salt, open_file, applied, synced] = decode(FORMAT, row)?.try_into().ok()?;
        Some(Progress { salt, open_file, applied, synced })
    }

    /// Returns `None` if the database has no journal yet.
    pub(super) fn load(db: &DB) -> Result<Option<Progress>, StorageError> {
        let row = db.get_cf(Families::of(db)?.get(Table::Node), keys::journal_progress())?;
        let malformed = || StorageError::malformed(Table::Node, "not the progress of the journal");
        row.map(|row| Progress::from_row(&row).ok_or_else(malformed)).transpose()
    }
}

/// The length of a journal file, and the log entries that may point into it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) bytes: u64,
    pub(super) extents: BTreeMap<ReplicaId, Extent>,
}

/// The lowest and highest index of one replica's entries in a file, and their total size. In a damaged file every size
/// is 0, so that the garbage collector examines the file in each pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) bytes: u64,
}

impl Summary {
    pub(super) fn add(&mut self, replica: ReplicaId, index: u64, bytes: u64) {
        let extent = self.extents.entry(replica).or_insert(Extent { first: index, last: index, bytes: 0 });
        *extent = Extent { first: extent.first.min(index), last: extent.last.max(index), bytes: extent.bytes + bytes };
    }

    pub(super) fn to_row(&self) -> Vec<u8> {
        let extents = self.extents.iter().flat_map(|(id, extent)| [id.get(), extent.first, extent.last, extent.bytes]);
        encode(FORMAT, [self.bytes].into_iter().chain(extents))
    }

    fn from_row(row: &[u8]) -> Option<Summary> {
        let numbers = decode(FORMAT, row)?;
        let (&bytes, extents) = numbers.split_first()?;
        let (extents, rest) = extents.as_chunks();
        let extent = |&[id, first, last, bytes]: &[u64; 4]| (ReplicaId::new(id), Extent { first, last, bytes });
        rest.is_empty().then(|| Summary { bytes, extents: extents.iter().map(extent).collect() })
    }

    /// Replaces the summary of a sealed file.
    pub(super) fn store(&self, db: &DB, file: u64) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        batch.put_cf(Families::of(db)?.get(Table::Node), keys::journal_file(file), self.to_row());
        stall::write_without_wal(db, batch)
    }

    /// Reads the summaries of the sealed files in a range, oldest first.
    pub(super) fn load(
        db: &DB,
        files: std::ops::Range<u64>,
    ) -> Result<impl Iterator<Item = Result<(u64, Summary), StorageError>>, StorageError> {
        let mut options = ReadOptions::default();
        options.set_iterate_range(keys::journal_file(files.start)..keys::journal_file(files.end));
        options.fill_cache(false);
        Ok(db.iterator_cf_opt(Families::of(db)?.get(Table::Node), options, IteratorMode::Start).map(|row| {
            let (key, row) = row?;
            let found = keys::number_of(&key).zip(Summary::from_row(&row));
            found.ok_or_else(|| StorageError::malformed(Table::Node, "not the summary of a journal file"))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn golden(format: u8, numbers: &[u8]) -> Vec<u8> {
        [format].into_iter().chain(numbers.iter().flat_map(|number| [*number, 0, 0, 0, 0, 0, 0, 0])).collect()
    }

    #[test]
    fn journal_rows_match_golden_bytes() {
        let pointer = Pointer { file: 3, offset: 4, len: 5, crc: 6 };
        let row = golden(2, &[3, 4, 5, 6]);
        assert_eq!((Pointer::from_row(&row), pointer.to_row()), (Some(pointer), row));

        let progress = Progress { salt: 3, open_file: 4, applied: 6, synced: 5 };
        let row = golden(1, &[3, 4, 6, 5]);
        assert_eq!(Pointer::from_row(&row), None);
        assert_eq!((Progress::from_row(&row), progress.to_row()), (Some(progress), row));

        let mut summary = Summary { bytes: 99, ..Summary::default() };
        let row = golden(1, &[99, 7, 4, 6, 30]);
        // Indices go back when a new leader truncates the log.
        for index in [5, 6, 4] {
            summary.add(ReplicaId::new(7), index, 10);
        }
        assert_eq!((Summary::from_row(&row), summary.to_row()), (Some(summary), row));
        assert_eq!((keys::journal_progress(), keys::journal_file(9)), (vec![4], vec![5, 0, 0, 0, 0, 0, 0, 0, 9]));
    }
}
