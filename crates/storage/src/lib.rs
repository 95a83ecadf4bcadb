//! Storage: one database and one writer loop per node, shared by all Raft groups.
//!
//! Only this crate depends on `rocksdb`. It stores opaque rows: it neither interprets entries nor decides when they are
//! committed. It guarantees order and durability. Rows are applied in the order in which they were enqueued, a prefix
//! of them survives any crash, and that prefix contains every synced write whose completion has run.
//! `docs/internals/data-layout.md` describes every row.
//!
//! - `engine` — the engine traits: `LogDevice` writes rows, `RowReader` reads them
//! - `rocks` — the production engine; `sim` — an in-memory disk that simulates power loss
//! - `keys` — every key layout and tag byte
//! - `log_writer` — group commit: one loop that batches the writes of all Raft groups into few fsyncs
//! - `storage` — the node's handle, which combines the writer and the reader
//! - `raft_log`, `entry`, `tail_cache` — one replica's log, with its repair from peers and its scrub
//! - `state_store`, `checkpoint` — one replica's checkpoint and offset index
//! - `records` — reads message batches directly from the log
//! - `budget` — paces the background work of the whole node; `stagger` — shifts it against that of other nodes
//! - `damage` — tracks which replicas have corrupt rows
//! - `encryption` — encrypts the rows of a node that has a key file, and rotates its keys
//! - `history` — recognises a data directory that was restored from an older copy
//!
//! Failed writes are never retried. The writer stops permanently after the first one, because the state of the disk
//! after a failed fsync is unknown. The process is expected to stop as well.

mod aborted;
mod blocks;
mod bootstrap;
mod budget;
mod checkpoint;
mod damage;
mod diverged;
mod encryption;
mod engine;
mod entry;
mod erasure;
mod error;
mod history;
mod identity;
mod ids;
mod keys;
mod lanes;
mod log_writer;
mod numbers;
mod raft_log;
mod records;
mod rocks;
mod sim;
mod stagger;
mod state_store;
mod storage;
mod streams;
mod tail_cache;

pub use blocks::{BlockIndex, SharedBlocks};
pub use budget::{BackgroundBudget, Pacer, Urgency};
pub use checkpoint::Checkpoint;
pub use damage::{DamageCounts, Damaged};
pub use diverged::DivergedCopy;
pub use encryption::{EncryptionStatus, check_key_file, is_conversion_unfinished};
pub use engine::{Direction, Durability, LogDevice, RowOp, RowReader, ScanLimit, Table};
pub use entry::{EntryId, EntryKind, LogEntry};
pub use error::{OpenError, StorageError};
pub use history::{StoreHistory, StorePosition};
pub use identity::NodeIdentity;
pub use log_writer::{BatchReport, Completion, Cork};
pub use raft_log::{EntrySource, Fetched, LogBounds, PurgeOutcome, RaftLog, Scrub, ScrubProgress};
pub use records::{ReadRecordsError, RecordReader, StoredBatch, TierBlock, TierSource};
pub use rocks::{
    RocksOptions, peek_cluster_map, peek_identity, peek_older_copy, quarantine_database, quarantined_directories,
    recorded_damage,
};
pub use sim::SimDisk;
pub use stagger::Stagger;
pub use state_store::StateStore;
pub use storage::{Storage, StorageMetrics};
pub use streams::LastEvents;
pub use tail_cache::TailCacheLimits;
