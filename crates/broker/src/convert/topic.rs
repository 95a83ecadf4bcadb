//! Converts the settings of topics.

use std::time::Duration;

use prost_types::FieldMask;
use quorate_model::limits::{DEDUPLICATION_MS, MESSAGE_BYTES_DEFAULT};
use quorate_model::{ClusterMap, Partitioner, Reason, Retention, TopicSettings, TopicSettingsChange, TopicState};
use quorate_proto::v1;

use super::{duration_ms, mask, timestamp};
use crate::error::ApiError;

/// Converts a topic to protobuf, without the status of its partitions.
pub(crate) fn to_wire(state: &TopicState, settings: TopicSettings, map: &ClusterMap) -> v1::Topic {
    let TopicSettings {
        is_keyed,
        partitioner,
        partitions,
        replication_factor,
        retention,
        max_message_bytes,
        labels,
        deduplication_window_ms,
        kafka,
    } = settings;
    v1::Topic {
        name: state.name.to_string(),
        topic_id: state.id.get(),
        etag: state.etag.to_string(),
        create_time: Some(timestamp(state.created_ms)),
        update_time: Some(timestamp(map.topic_updated_ms(state))),
        keyed: is_keyed,
        partitioner: partitioner.to_string(),
        partitions: Some(partitions),
        replication_factor: Some(replication_factor),
        retention: Some(wire_retention(&retention)),
        max_message_bytes,
        labels,
        deduplication_window: Duration::from_millis(deduplication_window_ms).try_into().ok(),
        kafka_settings: kafka.without_native(),
        default_limits: Vec::new(),
        partition_status: Vec::new(),
    }
}

/// Parses the settings that an update names.
pub(crate) fn change(topic: &v1::Topic, update_mask: Option<&FieldMask>) -> Result<TopicSettingsChange, ApiError> {
    let fields = [
        ("retention", topic.retention.is_some()),
        ("max_message_bytes", topic.max_message_bytes != 0),
        ("labels", !topic.labels.is_empty()),
        ("partitions", topic.partitions.is_some()),
        ("replication_factor", topic.replication_factor.is_some()),
        ("deduplication_window", topic.deduplication_window.is_some()),
    ];
    let meant = mask::meant(update_mask, &fields)?;
    let is_meant = |field| meant.contains(field);
    Ok(TopicSettingsChange {
        deduplication_window_ms: is_meant("deduplication_window").then(|| window_ms(topic)).transpose()?,
        retention: is_meant("retention").then(|| retention(topic.retention.unwrap_or_default())).transpose()?,
        max_message_bytes: is_meant("max_message_bytes").then(|| max_message_bytes(topic)),
        labels: is_meant("labels").then(|| topic.labels.clone()),
        partitions: topic.partitions.filter(|_| is_meant("partitions")),
        replication_factor: topic.replication_factor.filter(|_| is_meant("replication_factor")),
        // Only Kafka's clients change these.
        kafka: None,
    })
}

/// Parses a topic's retention limits. An absent field means no limit.
pub(crate) fn retention(wire: v1::Retention) -> Result<Retention, ApiError> {
    let age_ms = wire.age.map(|age| duration_ms(age, "topic.retention.age", 1..=u64::MAX)).transpose()?;
    Ok(Retention { age_ms, bytes: wire.bytes, messages: wire.messages })
}

fn wire_retention(retention: &Retention) -> v1::Retention {
    let age = retention.age_ms.map(Duration::from_millis).and_then(|age| prost_types::Duration::try_from(age).ok());
    v1::Retention { age, bytes: retention.bytes, messages: retention.messages }
}

/// The deduplication window in a request, or the default. The metadata group checks its range.
pub(crate) fn window_ms(topic: &v1::Topic) -> Result<u64, ApiError> {
    let parse = |window| duration_ms(window, "deduplication_window", 0..=u64::MAX);
    topic.deduplication_window.map_or(Ok(DEDUPLICATION_MS), parse)
}

/// The partitioner in a request, if it names one.
pub(crate) fn partitioner(topic: &v1::Topic) -> Result<Option<Partitioner>, ApiError> {
    let invalid =
        |expected| ApiError::invalid(Reason::InvalidArgument, "topic.partitioner", &topic.partitioner, expected);
    (!topic.partitioner.is_empty()).then(|| topic.partitioner.parse().map_err(invalid)).transpose()
}

/// The maximum message size in a request, or the default.
pub(crate) fn max_message_bytes(topic: &v1::Topic) -> u64 {
    if topic.max_message_bytes == 0 { MESSAGE_BYTES_DEFAULT } else { topic.max_message_bytes }
}
