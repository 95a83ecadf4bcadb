//! Converts topics to and from protobuf.

use std::time::{Duration, SystemTime};

use quorate_proto::v1 as pb;

use super::{PartitionStatus, Retention, Topic, TopicOptions, TopicSpec, TopicUpdate, Unhandled};
use crate::wire::{duration, request_id, wire_duration};

impl From<pb::Topic> for Topic {
    fn from(mut topic: pb::Topic) -> Self {
        let times = [topic.create_time, topic.update_time, topic.partitions_time];
        let [create_time, update_time, partitions_time] = times.map(|time| SystemTime::try_from(time?).ok());
        let partitions = topic.partition_status.iter_mut();
        let cleanup = partitions.filter_map(|status| Some((status.partition, status.cleanup.take()?.into())));
        Self {
            cleanup: cleanup.collect(),
            removed_before_offsets: topic.partition_status.iter().map(|status| status.removed_before_offset).collect(),
            partition_status: topic.partition_status.into_iter().map(PartitionStatus::from).collect(),
            name: topic.name,
            topic_id: topic.topic_id,
            partitions: topic.partitions.unwrap_or_default(),
            replication_factor: topic.replication_factor.unwrap_or_default(),
            retention: topic.retention.map(Retention::from).unwrap_or_default(),
            max_message_bytes: topic.max_message_bytes,
            labels: topic.labels,
            etag: topic.etag,
            deduplication_window: topic.deduplication_window.map(duration).unwrap_or_default(),
            create_time,
            update_time,
            partitions_time,
            kafka_settings: topic.kafka_settings,
            queue: topic.queue,
            acknowledged_retention: topic.acknowledged_retention.map(duration),
            compaction: topic.compaction.map(Into::into),
            local_retention: topic.local_retention.map(Into::into),
            unhandled: Unhandled::named(&topic.unhandled),
            ineffective_kafka_settings: topic.ineffective_kafka_settings,
            schema: topic.schema.map(Into::into),
        }
    }
}

impl From<TopicSpec> for pb::Topic {
    fn from(spec: TopicSpec) -> Self {
        Self {
            name: spec.name,
            partitions: spec.partitions,
            replication_factor: spec.replication_factor,
            retention: spec.retention.map(Into::into),
            max_message_bytes: spec.max_message_bytes.unwrap_or_default(),
            labels: spec.labels,
            ..Self::default()
        }
    }
}

impl TopicOptions {
    /// Sets the fields that both creations and updates have.
    pub(super) fn applied_to(&self, topic: pb::Topic) -> pb::Topic {
        pb::Topic {
            deduplication_window: self.deduplication_window.map(wire_duration),
            queue: self.queue.unwrap_or_default(),
            unhandled: self.unhandled.map(|it| it.name().to_owned()).unwrap_or_default(),
            acknowledged_retention: self.acknowledged_retention.flatten().map(wire_duration),
            compaction: self.compaction.flatten().map(Into::into),
            local_retention: self.local_retention.flatten().map(Into::into),
            set_kafka_settings: self.kafka_settings.clone(),
            ..topic
        }
    }
}

impl TopicUpdate {
    pub(super) fn into_request(self, name: String, options: &TopicOptions, force: bool) -> pb::UpdateTopicRequest {
        let TopicOptions {
            deduplication_window,
            partitioner: _,
            default_limits: _,
            queue,
            acknowledged_retention,
            compaction,
            local_retention,
            unhandled,
            kafka_settings,
        } = options;

        let masked = [
            ("retention", self.retention.is_some()),
            ("max_message_bytes", self.max_message_bytes.is_some()),
            ("labels", self.labels.is_some()),
            ("partitions", self.partitions.is_some()),
            ("replication_factor", self.replication_factor.is_some()),
            ("deduplication_window", deduplication_window.is_some()),
            ("queue", queue.is_some()),
            ("acknowledged_retention", acknowledged_retention.is_some()),
            ("compaction", compaction.is_some()),
            ("local_retention", local_retention.is_some()),
            ("unhandled", unhandled.is_some()),
            ("set_kafka_settings", !kafka_settings.is_empty()),
        ];
        let paths = masked.iter().filter(|(_, given)| *given).map(|(path, _)| (*path).to_owned()).collect();

        let topic = pb::Topic {
            name,
            retention: self.retention.map(Into::into),
            max_message_bytes: self.max_message_bytes.unwrap_or_default(),
            labels: self.labels.unwrap_or_default(),
            partitions: self.partitions,
            replication_factor: self.replication_factor,
            etag: self.etag.unwrap_or_default(),
            ..pb::Topic::default()
        };
        let topic = options.applied_to(topic);
        let update_mask = Some(prost_types::FieldMask { paths });
        pb::UpdateTopicRequest { topic: Some(topic), update_mask, request_id: request_id(), force }
    }
}

impl From<Retention> for pb::Retention {
    fn from(retention: Retention) -> Self {
        Self { age: retention.age.map(wire_duration), bytes: retention.bytes, messages: retention.messages }
    }
}

impl From<pb::Retention> for Retention {
    fn from(retention: pb::Retention) -> Self {
        // The broker never sends a negative age.
        let age = retention.age.and_then(|age| Duration::try_from(age).ok());
        Self { age, bytes: retention.bytes, messages: retention.messages }
    }
}

impl From<pb::PartitionStatus> for PartitionStatus {
    fn from(status: pb::PartitionStatus) -> Self {
        Self {
            partition: status.partition,
            leader: (status.leader_node_id != 0).then_some(status.leader_node_id),
            replicas: status.replica_node_ids,
            log_start_offset: status.log_start_offset,
            end_offset: status.end_offset,
            bytes: status.bytes,
            deleted_messages: status.deleted_messages,
            unavailable: status.unavailable,
        }
    }
}
