//! The journal: append-only files that replace RocksDB's write-ahead log, so that large log entries are written once.
//!
//! ```text
//!   commit ──▶ a frame at the end of the open file ── fdatasync ──▶ rows in RocksDB, without its WAL
//!                     ▲                                                 │
//!                     └──────── the row of a large entry is a pointer ──┘
//! ```
//!
//! Commits are numbered without gaps, and a file is named after its first commit. Three rules make a crash safe:
//! - RocksDB flushes all tables atomically, together with the number of the last commit in them. Recovery replays the
//!   later ones.
//! - A pointer is stored only after its bytes were synced.
//! - A file is deleted only after a flush that left no pointer to it.
//!
//! `docs/design/storage.md` has the reasons, `docs/internals/data-layout.md` the formats.

mod collect;
mod files;
mod frame;
mod index;
mod prefetch;
mod recover;
mod rows;
mod sync;
mod writer;

pub(super) use collect::{Collector, Goal, collect, is_stored, plan};
pub(super) use files::{JournalFiles, Resolver};
pub(super) use prefetch::prefetch;
pub(super) use recover::Recovery;
pub(super) use writer::JournalWriter;

/// Whether the database has switched from its write-ahead log to the journal.
pub(super) fn is_in_use(db: &rocksdb::DB) -> bool {
    matches!(rows::Progress::load(db), Ok(Some(_)))
}

/// Whether a row of the log is a pointer with the length and checksum of `entry`.
pub(super) fn points_at(row: &[u8], entry: &[u8]) -> bool {
    rows::Pointer::from_row(row).is_some_and(|pointer| pointer.len == entry.len() && pointer.crc == checksum(entry))
}

fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}
