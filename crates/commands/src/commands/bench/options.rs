//! Benchmark options and their limits.

use super::payload::Payload;
use crate::commands::publish::Codec;
use crate::failure::Failure;
use crate::values::{counted, size, size_up_to};
use clap::Args;
use quorate_client::{Client, ClientError, Publisher};
use quorate_model::period::{duration_text, parse_duration};
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum number of publishers, each of which has its own connections.
const CLIENTS_MAX: i64 = 1000;
const IN_FLIGHT_MAX: i64 = 100_000;
/// Maximum rate. A higher one would measure only the clock's resolution.
const RATE_MAX: u64 = 10_000_000;
/// The broker's maximum message size.
pub(super) const SIZE_MAX: u64 = 16 << 20;

/// Default duration, without `--messages` and `--duration`.
const DURATION: Duration = Duration::from_secs(10);

/// Buffer space per in-flight message, in addition to its payload.
const MESSAGE_MARGIN_BYTES: u64 = 2048;

/// The SDK's default buffer size.
const BUFFER_BYTES: u64 = 64 << 20;

/// Options of the published load.
#[derive(Clone, Debug, Args)]
pub(super) struct Load {
    /// Messages per second of all publishers together [default: as fast as possible]
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u64).range(1..=RATE_MAX))]
    pub(super) rate: Option<u64>,
    /// Payload size of a message, such as 1KiB; several sizes, separated by commas, alternate
    #[arg(long, value_name = "SIZE", default_value = "1024", value_delimiter = ',', value_parser = size_up_to::<u32>(SIZE_MAX))]
    pub(super) size: Vec<u32>,
    /// Number of publishers, each with its own connections
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=CLIENTS_MAX))]
    pub(super) publishers: u32,
    /// Maximum number of unacknowledged messages per publisher
    #[arg(long, value_name = "COUNT", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=IN_FLIGHT_MAX))]
    pub(super) in_flight: u32,
    /// Number of messages to publish after the warm-up
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) messages: Option<u64>,
    /// Duration of the measurement after the warm-up [default: 10s, or until --messages are sent]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) duration: Option<Duration>,
    /// Duration of the warm-up: its messages are published, but not measured
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    pub(super) warm_up: Duration,
    /// Content of the messages, which decides what compression saves
    #[arg(long, value_enum, default_value_t = Payload::Hex)]
    pub(super) payload: Payload,
    /// Compression of batches
    #[arg(long, value_enum, default_value_t = Codec::Auto)]
    pub(super) compression: Codec,
    /// Maximum number of messages in a batch [default: 500]
    #[arg(long, value_name = "COUNT")]
    pub(super) batch_records: Option<usize>,
    /// Maximum size of a batch, such as 64KiB [default: 1MB]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(super) batch_bytes: Option<u64>,
    /// Maximum time to fill a batch while an earlier one is in flight [default: 5ms]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) linger: Option<Duration>,
    /// Send every message in a batch of its own
    #[arg(long, conflicts_with_all = ["batch_records", "batch_bytes", "linger"])]
    pub(super) unbatched: bool,
    /// Number of different ordering keys [default: messages have none]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) keys: Option<u64>,
}

/// Options of the benchmark's topic.
#[derive(Clone, Debug, Args)]
pub(super) struct Target {
    /// Existing topic to use [default: a new topic, which is deleted afterwards]
    #[arg(long)]
    pub(super) topic: Option<String>,
    /// Number of partitions of the new topic [default: 3]
    #[arg(long, value_name = "COUNT", conflicts_with = "topic", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) partitions: Option<u32>,
    /// Number of replicas of each partition of the new topic [default: 3, but 1 until the cluster has 3 nodes]
    #[arg(long, value_name = "COUNT", conflicts_with = "topic", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) replication_factor: Option<u32>,
    /// Keep the new topic and its messages
    #[arg(long, conflicts_with = "topic")]
    pub(super) keep: bool,
}

/// Optional output files.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct Files {
    /// Write counts, throughput and latencies of every second to this CSV file
    #[arg(long, value_name = "FILE")]
    pub(super) csv: Option<PathBuf>,
    /// Write the latency distribution to this file, in the text format of HdrHistogram, in milliseconds
    #[arg(long, value_name = "FILE")]
    pub(super) hdr: Option<PathBuf>,
}

/// The load options, as printed with the result.
#[derive(Debug, Serialize)]
pub(super) struct LoadRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    rate_per_second: Option<u64>,
    message_bytes: Vec<u32>,
    publishers: u32,
    in_flight_per_publisher: u32,
    payload: &'static str,
    compression: &'static str,
    batching: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<u64>,
}

impl Load {
    /// A load that fills a topic as fast as it can.
    pub(super) fn filling(messages: u64, size: u32, payload: Payload, compression: Codec) -> Load {
        Load {
            rate: None,
            size: vec![size],
            publishers: 1,
            in_flight: 10_000,
            messages: Some(messages),
            duration: None,
            warm_up: Duration::ZERO,
            payload,
            compression,
            batch_records: None,
            batch_bytes: None,
            linger: None,
            unbatched: false,
            keys: None,
        }
    }

    pub(super) fn size_max(&self) -> u32 {
        self.size.iter().copied().max().unwrap_or(0)
    }

    /// The duration of the measurement, or `None` if it lasts until `--messages` are sent.
    pub(super) fn measured_for(&self) -> Option<Duration> {
        self.duration.or_else(|| self.messages.is_none().then_some(DURATION))
    }

    /// Rejects sizes above the topic's limit, which would make every message fail.
    pub(super) fn check_sizes(&self, topic: &str, limit: u64) -> Result<(), Failure> {
        match self.size.iter().find(|size| u64::from(**size) > limit) {
            None => Ok(()),
            Some(size) => Err(Failure::usage(format!(
                "--size {size} exceeds the maximum message size of topic {topic}, {limit} bytes"
            ))
            .advise("`quorate topic update --max-message-bytes` raises it")),
        }
    }

    pub(super) async fn publisher(&self, client: &Client, topic: &str) -> Result<Publisher, ClientError> {
        // The buffer must hold all messages in flight, so that only `--in-flight` limits sending. A full buffer would
        // block the task that follows the schedule.
        let in_flight_bytes = u64::from(self.in_flight) * (u64::from(self.size_max()) + MESSAGE_MARGIN_BYTES);
        let buffer = u32::try_from(in_flight_bytes.max(BUFFER_BYTES)).unwrap_or(u32::MAX);
        let mut builder = self.compression.choose(client.publisher(topic)).buffer_bytes(buffer);
        if let Some(records) = self.batch_records.or(self.unbatched.then_some(1)) {
            builder = builder.batch_records(records);
        }
        if let Some(bytes) = self.batch_bytes {
            builder = builder.batch_bytes(usize::try_from(bytes).unwrap_or(usize::MAX));
        }
        if let Some(linger) = self.linger {
            builder = builder.linger(linger);
        }
        builder.build().await
    }

    pub(super) fn row(&self) -> LoadRow {
        LoadRow {
            rate_per_second: self.rate,
            message_bytes: self.size.clone(),
            publishers: self.publishers,
            in_flight_per_publisher: self.in_flight,
            payload: self.payload.name(),
            compression: self.compression.name(),
            batching: self.batching(),
            keys: self.keys,
        }
    }

    fn batching(&self) -> String {
        if self.unbatched {
            return "none".to_owned();
        }
        let chosen = [
            self.batch_records.map(|records| counted(records as u64, "message")),
            self.batch_bytes.map(|bytes| counted(bytes, "byte")),
            self.linger.map(|linger| format!("linger {}", duration_text(linger))),
        ];
        let chosen: Vec<String> = chosen.into_iter().flatten().collect();
        if chosen.is_empty() { "the SDK's".to_owned() } else { chosen.join(", ") }
    }
}

impl LoadRow {
    pub(super) fn text(&self) -> String {
        let sizes: Vec<String> = self.message_bytes.iter().map(u32::to_string).collect();
        let rate = self.rate_per_second.map_or_else(|| "as fast as possible".to_owned(), |rate| format!("{rate}/s"));
        let plural = if self.publishers == 1 { "publisher" } else { "publishers" };
        format!(
            "{} {plural} × {} in flight, {} bytes of {}, {rate}, compression {}, batching {}",
            self.publishers,
            self.in_flight_per_publisher,
            sizes.join(" and "),
            self.payload,
            self.compression,
            self.batching
        )
    }
}
