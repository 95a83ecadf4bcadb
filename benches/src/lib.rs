//! Measurements, of parts and of whole clusters. Compare figures of one run on one machine only: as ratios,
//! before and after a change.
//!
//! Micro-benchmarks of the parts that every message passes; run `cargo bench -p quorate-benches`:
//! - `model`: record batch, encodings, partition machine, placement
//! - `storage`: group commit on RocksDB, with the fsync that an acknowledgement waits for
//! - `engine`: rows of the database below it
//!
//! Clusters of processes; run `cargo xtask bench`:
//! - [`availability`]: the share of publishes and retries that succeed while nodes are killed
//! - [`compaction`]: the time and memory of a rewrite, and the latency beside it
//! - [`compare`]: an older version against this one, or an open cluster against a closed one
//! - [`failover`]: how long publishing stops when nodes die, freeze, or are restarted
//! - [`idle`]: CPU and memory of an idle cluster
//! - [`instructions`]: instructions per message, which show smaller gains than times do
//! - [`kafka`]: Kafka's own load tools against Quorate and against Kafka, which [`processes`] runs
//! - [`memory`]: peak memory of a node under load and overload, and a restart after a crash
//! - [`neighbours`]: latency of a small caller beside a greedy one
//! - [`removal`]: latency while retention or a deleted topic frees space
//! - [`scale`]: a model of replacing one node of a large cluster
//! - [`stalls`]: latency in the seconds in which RocksDB flushes or compacts
//! - [`steady`]: latency, processor time and memory at a fixed rate
//! - [`streams`]: loading a stream among millions of events, and the cost of an expected version
//! - [`subscriptions`]: the cost of many filtered subscriptions, and the memory of idle ones and of past producers
//! - [`survey`]: each feature through each interface, beside the plain path or one of the [`peers`]
//! - [`sweep`]: throughput and latency as one parameter grows, with plots
//! - [`tier`]: cold reads from MinIO at a distance, their memory, and the bytes of a replica's move
//! - [`training`]: the load for a profile-guided build
//! - [`warm_up`]: decides when a broker is warm
//! - [`cluster`], [`loads`], [`usage`], [`figures`]: clusters, their loads, resource usage, and result tables
//! - [`machine`], [`disk`], [`pauses`], [`steal`]: the limits and disturbances of the machine itself
//!
//! The same load on other brokers is in `peers/`, a workspace of its own.

pub mod availability;
pub mod cluster;
pub mod compaction;
pub mod compare;
pub mod disk;
mod distance;
pub mod failover;
pub mod failure;
pub mod figures;
pub mod idle;
pub mod instructions;
pub mod kafka;
pub mod loads;
pub mod machine;
pub mod memory;
pub mod neighbours;
pub mod pauses;
pub mod peers;
mod plot;
pub mod processes;
pub mod removal;
pub mod scale;
pub mod stalls;
pub mod steady;
pub mod steal;
pub mod streams;
pub mod subscriptions;
pub mod survey;
pub mod sweep;
pub mod tier;
pub mod training;
pub mod usage;
pub mod warm_up;

use bytes::Bytes;
use quorate_model::{
    BatchError, Codec, PartitionId, ProducerId, ProducerStamp, Record, RecordBatch, RecordBatchBuilder, TopicId,
};

/// The partition that all benchmarks write to.
pub const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);

/// A message of `bytes` bytes that compresses about as well as text does.
#[must_use]
pub fn record(bytes: usize) -> Record {
    const TEXT: &[u8] = b"the quick brown fox jumps over the lazy dog; pack my box with five dozen jugs. ";
    let data: Bytes = TEXT.iter().copied().cycle().take(bytes).collect();
    Record::new(1_700_000_000_000, "key", [], data)
}

/// A batch as the SDK would send it: `records` messages of `bytes` bytes, with a producer's `sequence`.
///
/// # Errors
/// If the sizes exceed the limits of a batch.
pub fn batch(codec: Codec, records: usize, bytes: usize, sequence: u64) -> Result<RecordBatch, BatchError> {
    let producer = ProducerStamp { id: ProducerId::new(7), epoch: 0, base_sequence: sequence };
    let mut builder = RecordBatchBuilder::new(PARTITION, codec, Some(producer));
    for _ in 0..records {
        builder.push(record(bytes))?;
    }
    builder.build()
}
