//! Checks the batches of Kafka producers.

use std::ops::RangeInclusive;

use quorate_model::batch::kafka::{self, Accepted, KafkaBatch, KafkaRecord, ProduceRules, Refused};
use quorate_model::limits::MESSAGE_BYTES_CAP;
use quorate_model::meta::kafka_settings::KafkaSettings;
use quorate_model::{Reason, RecordBatch};

use crate::log::rules::checked::Checked;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::platform::yielding::{pace_costly, pace_decompression};
use crate::session::Session;

impl Session {
    /// Checks a producer's batch against the rules of the topic, and returns it as a batch of version 2 that names the
    /// caller as its publisher.
    pub(super) async fn check_kafka_batch(
        &self,
        records: &[u8],
        partition: &Partition,
        settings: &KafkaSettings,
        append_time_ms: Option<u64>,
    ) -> Result<Checked<RecordBatch>, ApiError> {
        partition.check_writable()?;
        let publisher = self.publisher();
        let topic_rules = TopicRules::of_partition(&self.cluster, partition, Origin::Kafka);
        let limit = partition.max_message_bytes;
        let requires_keys = topic_rules.requires_keys();
        let message_bytes_max = if settings.has_kafka_limits() { MESSAGE_BYTES_CAP } else { limit };
        if settings.has_kafka_limits() && records.len() as u64 > limit {
            let text =
                format!("{}: the batch has {} bytes, max.message.bytes is {limit}", partition.label(), records.len());
            return Err(ApiError::new(Reason::MessageTooLarge, text));
        }

        let rules = ProduceRules { message_bytes_max, requires_keys, append_time_ms, publisher: publisher.as_deref() };
        // Parsing may have been costly, so other tasks get a turn afterwards. The decompressed size is known only for
        // an accepted batch, so a refused batch is assumed to have been large.
        let Accepted { batch, names_blob, timestamps_ms } = match kafka::accept(records, partition.id, &rules) {
            Ok(accepted) => accepted,
            Err(refused) => {
                pace_costly().await;
                let error = ApiError::new(refused.reason(), format!("{}: {refused}", partition.label()));
                // Finding all records without a key decodes the batch, which is safe only if it is within all other
                // limits.
                let without_keys = ProduceRules { requires_keys: false, ..rules };
                return Err(match refused {
                    Refused::NoKey { .. } if kafka::accept(records, partition.id, &without_keys).is_ok() => {
                        error.with_positions(&positions(records, |record| record.key.is_none()))
                    }
                    Refused::NoKey { index } => error.with_positions(&[index as usize]),
                    _ => error,
                });
            }
        };
        pace_decompression(batch.header()).await;
        check_timestamps(records, timestamps_ms, settings.allowed_timestamps(self.now_ms().cast_signed()))?;

        let cluster = &self.cluster;
        let topic = partition.id.topic;
        if topic.is_keyed() && batch.kafka_header().is_some_and(|header| header.is_transactional) {
            let text = format!("topic {} is keyed, and takes no batches of Kafka transactions", partition.topic);
            return Err(ApiError::new(Reason::InvalidArgument, text));
        }
        let batch = topic_rules.check_batch(cluster, batch, partition).await?;
        if names_blob && batch.records()?.iter().any(|record| cluster.blobs.needs_registration(topic, record)) {
            cluster.blobs.register(cluster.map.current(), topic).await?;
        }
        Ok(batch)
    }
}

/// Refuses a batch with a timestamp that its topic doesn't allow. `timestamps_ms` has the batch's lowest and highest.
fn check_timestamps(
    batch: &[u8],
    timestamps_ms: Option<(i64, i64)>,
    allowed: Option<RangeInclusive<i64>>,
) -> Result<(), ApiError> {
    let Some((allowed, (least, most))) = allowed.zip(timestamps_ms) else { return Ok(()) };
    let Some(ms) = [least, most].into_iter().find(|ms| !allowed.contains(ms)) else { return Ok(()) };

    let expected = format!("{} to {}, by the topic's message.timestamp settings", allowed.start(), allowed.end());
    let outside = positions(batch, |record| record.timestamp_ms != -1 && !allowed.contains(&record.timestamp_ms));
    Err(ApiError::invalid(Reason::InvalidArgument, "timestamp", &ms, &expected).with_positions(&outside))
}

/// The indexes of the faulty records within a checked batch. Without them, a client blames all records (KIP-467).
fn positions(batch: &[u8], is_faulty: impl Fn(&KafkaRecord) -> bool) -> Vec<usize> {
    let records = KafkaBatch::decode_all(batch).into_iter().flatten().flat_map(|batch| batch.records);
    records.enumerate().filter(|(_, record)| is_faulty(record)).map(|(position, _)| position).collect()
}
