//! Builds the copy of a dead letter whose original can't be reopened. The copy goes to the original's partition, and is
//! addressed to the subscription that failed, so that all others pass it.

use quorate_model::access::Permission;
use quorate_model::provenance::{SHARE_GROUP_PREFIX, is_provenance};
use quorate_model::record::REDRIVEN_TO;
use quorate_model::{ClusterMap, DeliveryOptions, Offset, PartitionId, Reason, Record};

use super::{FoundLetter, RedriveCall};
use crate::delivery::dispatch::content_bytes;
use crate::delivery::dispatch::redrive::RouteCondition;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::error::ApiError;
use crate::platform::limits::TRANSACTION_DATA_BYTES;
use crate::platform::partition::Partition;

/// The first feature level at which every leader knows addresses. An older one would deliver a copy to everybody.
const ADDRESSED_COPIES_LEVEL: u32 = 7;

impl RedriveCall<'_> {
    /// Returns the copy of a letter with its partition, or the reason why the letter can't be copied.
    pub(super) async fn copy_of(
        &self,
        found: &FoundLetter,
        condition: &RouteCondition,
    ) -> Result<(PartitionId, Record), ApiError> {
        let cluster = &self.session.cluster;
        let map = cluster.map.current();
        // The partition is missing if the topic was deleted, and created again with fewer.
        let partition = Partition::of(&self.topic, found.source % self.topic.partition_count())?;
        let record = self.addressed(found.record.clone(), &map);
        if condition.fails(&partition, Offset::ZERO, &record).await {
            return Err(ApiError::new(Reason::InvalidArgument, "the route's condition still fails"));
        }
        self.check_copy(&record, &map).await.map_err(|error| {
            let text = format!("the original can't be delivered again, and a copy is refused: {}", error.message());
            ApiError::new(error.reason(), text)
        })?;
        Ok((partition.id, record))
    }

    fn addressed(&self, mut record: Record, map: &ClusterMap) -> Record {
        let is_share_group = map.share_group_of(&self.subscription).is_some();
        let is_added = |name: &str| is_provenance(name) || (is_share_group && name.starts_with(SHARE_GROUP_PREFIX));
        record.attributes.retain(|(name, _)| !is_added(name));
        record.attributes.push((REDRIVEN_TO.to_owned(), format!("{}/{}", self.topic.name, self.subscription.name)));
        record.attributes.sort();
        // A subscription without a filter doesn't read a message with a priority, and so wouldn't see its address.
        Record { timestamp_ms: self.session.cluster.env.wall_clock_ms(), options: DeliveryOptions::default(), ..record }
    }

    async fn check_copy(&self, record: &Record, map: &ClusterMap) -> Result<(), ApiError> {
        let session = self.session;
        let topic = self.topic.name.as_str();
        let refusal = |text: String| Err(ApiError::new(Reason::InvalidArgument, text));
        let level = map.writable_level();
        if level < ADDRESSED_COPIES_LEVEL {
            return refusal(format!(
                "the cluster has feature level {level}, and a copy needs {ADDRESSED_COPIES_LEVEL}"
            ));
        }
        if self.topic.id.is_keyed() || map.kafka_settings(self.topic.id).is_compacted() {
            return refusal(format!("topic {topic} is keyed or compacted, so a copy could overwrite newer state"));
        }
        if !session.may(Permission::TopicsPublish, topic) {
            return refusal(format!("it needs the permission topics.publish on {topic}"));
        }
        let bytes = content_bytes(record);
        if bytes > TRANSACTION_DATA_BYTES {
            return refusal(format!("it has {bytes} bytes, and the limit is {TRANSACTION_DATA_BYTES}"));
        }

        let rules = TopicRules::of_topic(&session.cluster, &self.topic, Origin::Transaction);
        rules.check(record, None)?;
        rules.check_schema(&session.cluster, record).await
    }

    /// Does what a publish of these copies needs first: charges the caller's quotas, and registers the topic as a user
    /// of blobs.
    pub(super) async fn admit_copies(&self, copies: &[&Record]) -> Result<(), ApiError> {
        let Self { session, topic, .. } = self;
        let sizes = copies.iter().map(|record| (topic.name.as_str(), content_bytes(record)));
        session.broker.access.publishing(&session.caller, sizes)?.charge();
        if copies.iter().any(|record| session.cluster.blobs.needs_registration(topic.id, record)) {
            session.cluster.blobs.register(session.cluster.map.current(), topic.id).await?;
        }
        Ok(())
    }
}
