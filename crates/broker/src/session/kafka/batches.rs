//! Checks the batches of Kafka producers.

use quorate_model::batch::kafka::{self, Accepted, ProduceRules};
use quorate_model::{Reason, RecordBatch};

use crate::error::ApiError;
use crate::pacing::{pace_costly, pace_decompression};
use crate::partition::Partition;
use crate::session::Session;

impl Session {
    /// Checks a producer's batch against the rules of the topic, and returns it as a batch of version 2 that names the
    /// caller as its publisher.
    pub(super) async fn check_kafka_batch(
        &self,
        records: &[u8],
        partition: &Partition,
        requires_keys: bool,
        append_time_ms: Option<u64>,
    ) -> Result<RecordBatch, ApiError> {
        partition.check_writable()?;
        let publisher = self.publisher();
        let message_bytes_max = partition.max_message_bytes;
        let rules = ProduceRules { message_bytes_max, requires_keys, append_time_ms, publisher: publisher.as_deref() };
        // The decompressed size is known only afterwards, so other tasks run then. A refused batch may have been large.
        let Accepted { batch, names_blob } = match kafka::accept(records, partition.id, &rules) {
            Ok(accepted) => accepted,
            Err(refused) => {
                pace_costly().await;
                return Err(ApiError::new(refused.reason(), format!("{}: {refused}", partition.label())));
            }
        };
        pace_decompression(batch.header()).await;
        let (cluster, topic) = (&self.cluster, partition.id.topic);
        if topic.is_keyed() {
            if batch.kafka_header().is_some_and(|header| header.is_transactional) {
                let text = format!("topic {} is keyed, and takes no batches of Kafka transactions", partition.topic);
                return Err(ApiError::new(Reason::InvalidArgument, text));
            }
            batch.records()?.iter().try_for_each(|record| partition.check_key(&record.ordering_key))?;
        }
        if names_blob && batch.records()?.iter().any(|record| cluster.blobs.needs_registration(topic, record)) {
            cluster.blobs.register(cluster.map.current(), topic).await?;
        }
        Ok(batch)
    }
}
