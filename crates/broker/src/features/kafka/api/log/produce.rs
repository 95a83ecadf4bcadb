//! Appends the batches of Kafka producers. Checking and submitting are separate steps, so that a transaction can add
//! the partitions of all accepted batches at once.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_consensus::Permit;
use quorate_model::access::{Permission, Resource};
use quorate_model::batch::kafka::KafkaHeader;
use quorate_model::partition::kafka_transactions::{InTransaction, Producer};
use quorate_model::{Offset, PartitionId, RecordBatch};
use tokio::time::Instant;

use super::zones::ConsumerZone;
use super::{LogRange, NamedLog};
use crate::access::fairness::InFlight;
use crate::log::append::Append;
use crate::log::rules::checked::Checked;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::session::{Admission, Session};

/// A batch that has passed all checks, and whose bytes are reserved in the node's limit on bytes in flight.
pub struct CheckedBatch {
    partition: Partition,
    batch: Checked<RecordBatch>,
    scope: u64,
    append_time_ms: Option<u64>,
    log_start: Offset,
    arrived: Instant,
    permit: (InFlight, Permit),
}

/// A batch that is on disk on a quorum.
#[derive(Clone, Copy, Debug)]
pub struct Produced {
    /// The offset of its first record.
    pub base_offset: Offset,
    /// The timestamp of its records, if the topic replaces those of producers.
    pub append_time_ms: Option<u64>,
    /// The partition's oldest offset.
    pub log_start: Offset,
}

impl CheckedBatch {
    /// The partition that the batch is for.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        self.partition.id
    }
}

impl Session {
    /// Draws a random id of 62 bits for an idempotent producer. Partitions track producer ids for each caller
    /// separately, so no caller can use another's id.
    ///
    /// # Errors
    /// If a closed cluster doesn't know the caller.
    pub async fn new_producer_id(&self) -> Result<i64, ApiError> {
        // Some clients never retry this request, so neither a quota nor a draining node refuses it.
        self.enter(Admission { while_draining: true, exempt: true, ..Admission::default() }, &|_| {}).await?;
        Ok(fastrand::i64(0..1 << 62))
    }

    /// Checks the caller, the partition and a client's bytes, and charges the quotas.
    ///
    /// # Errors
    /// If the batch is refused. Count it with [`Session::count_refused`].
    pub async fn check_produced(&self, log: &NamedLog, records: &[u8]) -> Result<CheckedBatch, ApiError> {
        let arrived = Instant::now();
        let topic = &log.topic;
        let admission = Admission { spends: Some(Resource::In), ..Admission::default() };
        let meters = self.enter(admission, &|needs| needs.on(Permission::TopicsPublish, topic.name.as_str())).await?;
        meters.check_storage()?;
        let log_start = LogRange::now(&self.serving_group(log, ConsumerZone::Ignored)?).start;
        self.cluster.check_open(topic.id).await?;
        let partition = Partition::of(topic, log.index)?;
        let map = self.cluster.map.current();
        let fairness_key = self.caller.fairness_key(&map);
        let admitted = self.reserve_as(&fairness_key, records.len());
        let permit = admitted.inspect_err(|error| self.count_limit(error))?;
        meters.charge(Resource::In, records.len());
        let settings = map.kafka_settings(topic.id);
        let append_time_ms = settings.has_log_append_time().then(|| self.now_ms());
        let batch = self.check_kafka_batch(records, &partition, settings, append_time_ms).await?;
        let scope = fairness_key.producer_scope();
        Ok(CheckedBatch { partition, batch, scope, append_time_ms, log_start, arrived, permit })
    }

    /// Submits a batch, which fixes its place in the partition's order. The returned future resolves when the batch is
    /// on disk on a quorum, or has failed. The batch is appended whether or not that future is polled.
    pub async fn produce(
        &self,
        checked: CheckedBatch,
        transaction: Option<InTransaction>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<Produced, ApiError>> {
        let CheckedBatch { partition, batch, scope, append_time_ms, log_start, arrived, permit } = checked;
        let publishing = self.cluster.metrics.publishing(batch.header().count as usize);
        let append = Append::of_kafka(&partition, &batch, scope, transaction, self.now_ms(), arrived);
        drop(batch);
        let appending = Arc::clone(&self.cluster).submit_append(partition, append, deadline).await;
        let cluster = Arc::clone(&self.cluster);
        let caller = self.caller.clone();
        async move {
            let appended = appending.await.map_err(|error| caller.name_backlog(&cluster.map.current(), error));
            drop(permit);
            publishing.batch_ended(appended.as_ref().err());
            Ok(Produced { base_offset: appended?.base_offset, append_time_ms, log_start })
        }
        .boxed()
    }

    /// Whether this node leads the partition, and the partition checks the sequence numbers of the batch's producer.
    #[must_use]
    pub fn knows_producer(&self, log: &NamedLog, header: &KafkaHeader) -> bool {
        let (Some(producer), Ok(group)) = (header.producer, self.serving_group(log, ConsumerZone::Ignored)) else {
            return false;
        };
        let scope = self.fairness_key().producer_scope();
        group.look(|machine| machine.kafka_producer(scope, producer.id).is_some()) == Some(true)
    }

    /// Whether this node leads the partition, and a producer has a transaction open in it.
    #[must_use]
    pub fn has_open_transaction(&self, log: &NamedLog, producer: Producer) -> bool {
        self.serving_group(log, ConsumerZone::Ignored)
            .is_ok_and(|group| group.look(|machine| machine.kafka_transactions().is_open(producer)) == Some(true))
    }

    fn count_limit(&self, error: &ApiError) {
        if let Some(limit) = error.fact("limit_name") {
            self.cluster.metrics.refused(limit);
        }
    }
}
