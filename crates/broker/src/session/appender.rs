//! [`Appender`]: appends batches that a client has built, in the order in which they arrive.

mod submission;

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_consensus::Permit;
use quorate_model::access::{Permission, Resource};
use quorate_model::{Appended, PartitionId, RecordBatch, TopicId};
use tokio::task::unconstrained;
use tokio::time::Instant;

use self::submission::{PartitionLocks, Submission};
use super::Session;
use crate::access::caller::FairnessKey;
use crate::access::control::Ask;
use crate::access::fairness::InFlight;
use crate::access::needs::{Need, Needs};
use crate::access::quotas::Meters;
use crate::log::rules::checked::Checked;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::platform::yielding::pace_decompression;

/// A refused batch makes the node refresh its keys and grants. For this long afterwards, further batches are refused
/// without another refresh.
const REFUSED_FOR: Duration = Duration::from_secs(1);

/// How long a stream is delayed while a quota is exhausted. After that its batches are refused, because clients would
/// treat a longer silence as a lost connection and resend them.
const DELAYED_FOR: Duration = Duration::from_secs(3);

/// Appends the batches of one stream. Each batch is checked by itself, so a refused one doesn't end the stream.
pub struct Appender {
    session: Arc<Session>,
    fairness_key: FairnessKey,
    /// The hash of the caller that keeps its producers apart from those of other callers. It is fixed for the stream,
    /// so that a producer keeps its state when its token expires.
    producer_scope: u64,
    /// The version of the cluster map with which a batch was refused after a refresh, and the time until which that
    /// version needs no further refresh.
    refused_by: Option<(u64, Instant)>,
    /// The quotas that the last batch was charged to.
    meters: Meters,
    /// Since when batches have had to wait for these quotas.
    delayed_since: Option<Instant>,
    locks: PartitionLocks,
}

impl Session {
    /// Begins a stream of batches.
    #[must_use]
    pub fn appender(&self) -> Appender {
        let session = Arc::new(self.clone());
        let fairness_key = self.fairness_key();
        Appender {
            session,
            producer_scope: fairness_key.producer_scope(),
            fairness_key,
            refused_by: None,
            meters: Meters::default(),
            delayed_since: None,
            locks: PartitionLocks::default(),
        }
    }

    /// Resolves when the node begins to shut down.
    pub async fn draining(&self) {
        self.cluster.draining.cancelled().await;
    }
}

impl Appender {
    /// Waits while the last batch has exhausted a quota, which applies backpressure to the client. Cancel-safe.
    pub async fn ready(&mut self) {
        while let Some(delay) = self.meters.delay(Resource::In) {
            let since = *self.delayed_since.get_or_insert_with(Instant::now);
            let left = (since + DELAYED_FOR).saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(delay.min(left)).await;
        }
        self.delayed_since = None;
    }

    /// Returns once the batch has its place in the partition's order. The result resolves when the batch is on disk on
    /// a quorum, or has failed.
    pub async fn append(&mut self, to: PartitionId, batch: Bytes) -> BoxFuture<'static, Result<Appended, ApiError>> {
        // A batch that can't be read counts as one message.
        let messages = RecordBatch::trusted(batch.clone()).map_or(1, |batch| batch.header().count as usize);
        let publishing = self.session.cluster.metrics.publishing(messages);
        let prepared = self.prepare(to, batch).await;
        let session = Arc::clone(&self.session);
        let mut appended = Box::pin(async move {
            let result = match prepared {
                Ok((submission, _permit)) => submission.append(&session).await,
                Err(error) => Err(error),
            };
            publishing.batch_ended(result.as_ref().err());
            result
        });
        // The first poll enqueues the batch at its partition: batches keep their order, and one that has to wait there
        // delays no other partition. The poll is unconstrained, or it might yield before that.
        match futures::poll!(unconstrained(appended.as_mut())) {
            Poll::Ready(result) => std::future::ready(result).boxed(),
            Poll::Pending => appended,
        }
    }

    async fn prepare(&mut self, to: PartitionId, batch: Bytes) -> Result<(Submission, (InFlight, Permit)), ApiError> {
        self.authorize(to.topic, batch.len()).await?;
        let cluster = &self.session.cluster;
        cluster.accepting()?;
        let arrived = Instant::now();
        let received = batch.len();
        let mut permit = self.session.reserve_as(&self.fairness_key, received)?;
        let partition = cluster.partition(to.topic, to.index).await?;
        cluster.check_open(to.topic).await?;
        let batch = self.check_batch(batch, &partition).await?;
        if batch.len_bytes() > received {
            // The batch has grown, because the check of its provenance has rebuilt it without compression.
            drop(permit);
            permit = self.session.reserve_as(&self.fairness_key, batch.len_bytes())?;
            self.meters.charge(Resource::In, batch.len_bytes() - received);
        }
        let batch = match self.session.publisher() {
            Some(publisher) => batch.published_by(&publisher)?,
            None => batch,
        };
        Ok((Submission { partition, batch, scope: self.producer_scope, arrived, lock: self.locks.of(to) }, permit))
    }

    /// Checks a client's batch: its checksum (which covers the partition), its structure, and each of its messages
    /// against the limits.
    async fn check_batch(&self, bytes: Bytes, partition: &Partition) -> Result<Checked<RecordBatch>, ApiError> {
        partition.check_writable()?;
        let batch = RecordBatch::decode_from_client(bytes, partition.id)?;
        pace_decompression(batch.header()).await;
        let has_source_topic = batch.check_records_for_source(partition.max_message_bytes)?;
        let cluster = &self.session.cluster;
        let topic = partition.id.topic;
        if has_source_topic && batch.records()?.iter().any(|record| cluster.blobs.needs_registration(topic, record)) {
            cluster.blobs.register(cluster.map.current(), topic).await?;
        }
        let rules = TopicRules::of_partition(cluster, partition, Origin::Batch);
        let batch = rules.check_batch(cluster, batch, partition).await?;
        if has_source_topic { self.session.check_provenance_of_batch(batch, partition.id) } else { Ok(batch) }
    }

    /// Checks the permission to publish, and charges the quotas.
    async fn authorize(&mut self, topic: TopicId, bytes: usize) -> Result<(), ApiError> {
        let Session { broker, cluster, caller, .. } = &*self.session;
        let ask: Ask<'_> = &|needs| needs.on_topic(Permission::TopicsPublish, topic.get());
        // Many more refused batches may follow on this stream. They are answered without another refresh.
        let version = cluster.map.current().version;
        let is_newest = self.refused_by.is_some_and(|(by, until)| by == version && Instant::now() < until);
        let checked = broker.access.check(caller, ask, is_newest).await;
        let map = cluster.map.current();
        if checked.is_err() && !is_newest {
            self.refused_by = Some((map.version, Instant::now() + REFUSED_FOR));
        }
        checked?;
        let mut meters = Meters::default();
        if !map.access.quotas.is_empty() {
            meters = broker.access.quotas.on(&map, caller, Needs::of(&map, ask).iter().filter_map(Need::metered_name));
            meters.check(Resource::In)?;
            meters.check_storage()?;
            meters.charge(Resource::In, bytes);
        }
        self.meters = meters;
        Ok(())
    }
}
