//! Converts the settings of topics from and to `quorate.v1`. Compaction and local retention are stored as Kafka
//! settings, so that both APIs show the same values.

use std::collections::BTreeMap;
use std::time::Duration;

use prost_types::FieldMask;
use quorate_model::limits::{DEDUPLICATION_MS, LOG_SEGMENT_BYTES, MESSAGE_BYTES_DEFAULT};
use quorate_model::meta::cleanup::{
    Cleanup, CleanupChange, MAX_LAG_MS, MIN_LAG_MS, QUEUE_ACKNOWLEDGED_MS, SEGMENT_BYTES, TOMBSTONE_MS,
};
use quorate_model::meta::kafka_settings::table::Setting;
use quorate_model::meta::kafka_settings::tier::{ENABLE, LOCAL_BYTES, LOCAL_MS, OF_TIER};
use quorate_model::meta::kafka_settings::{CLEANUP_POLICY, KafkaSettings, OWN_FIELDS, RETENTION_BYTES, RETENTION_MS};
use quorate_model::meta::kept_time::KEPT_MS_DEFAULT;
use quorate_model::meta::unhandled::Unhandled;
use quorate_model::{ClusterMap, Partitioner, Reason, Retention, TopicSettings, TopicSettingsChange, TopicState};
use quorate_proto::v1;

use crate::log::convert::{duration_ms, mask, timestamp, wire_duration};
use crate::platform::error::ApiError;
use crate::session::permissions::removing_fields;

/// The longest time in a setting: a thousand years.
const LONG_MS: u64 = 1_000 * 365 * 24 * 3_600_000;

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
        cleanup: Cleanup { acknowledged_ms, is_queue, compacts, unhandled },
    } = settings;

    v1::Topic {
        name: state.name.to_string(),
        topic_id: state.id.get(),
        etag: state.etag.to_string(),
        create_time: Some(timestamp(state.created_ms)),
        update_time: Some(timestamp(map.topic_updated_ms(state))),
        partitions_time: Some(timestamp(map.partitions_since_ms(state))),
        keyed: is_keyed,
        partitioner: partitioner.to_string(),
        partitions: Some(partitions),
        replication_factor: Some(replication_factor),
        retention: Some(wire_retention(&retention)),
        max_message_bytes,
        labels,
        deduplication_window: Duration::from_millis(deduplication_window_ms).try_into().ok(),
        kafka_settings: kafka.without_native(),
        set_kafka_settings: BTreeMap::new(),
        ineffective_kafka_settings: kafka.ineffective(state),
        schema: crate::features::schemas::engine::topic_schema(map, state.name.as_str()),
        queue: is_queue,
        unhandled: match unhandled {
            Unhandled::Drop => Unhandled::Drop.to_string(),
            _ if is_queue => Unhandled::Keep.to_string(),
            _ => String::new(),
        },
        acknowledged_retention: acknowledged_ms.and_then(wire_duration),
        compaction: wire_compaction(&kafka, compacts),
        local_retention: wire_local_retention(&kafka, is_keyed),
        default_limits: Vec::new(),
        partition_status: Vec::new(),
    }
}

/// Parses the settings that an update names.
pub(crate) fn change(
    topic: &v1::Topic,
    update_mask: Option<&FieldMask>,
    present: &TopicSettings,
) -> Result<TopicSettingsChange, ApiError> {
    let fields = [
        ("max_message_bytes", topic.max_message_bytes != 0),
        ("labels", !topic.labels.is_empty()),
        ("partitions", topic.partitions.is_some()),
        ("replication_factor", topic.replication_factor.is_some()),
        ("deduplication_window", topic.deduplication_window.is_some()),
    ];
    let removing = removing_fields(Some(topic));
    let settings = [
        ("set_kafka_settings", !topic.set_kafka_settings.is_empty()),
        ("local_retention", topic.local_retention.is_some()),
    ];
    let meant = mask::meant(update_mask, &[&removing[..1], &fields, &removing[1..], &settings].concat())?;
    let is_meant = |field| meant.contains(field);

    // Only a topic that was read has an id. Its sender hasn't chosen the replication factor in it.
    let is_factor_sent_back = topic.topic_id != 0 && topic.replication_factor == Some(present.replication_factor);
    let change = TopicSettingsChange {
        deduplication_window_ms: is_meant("deduplication_window").then(|| window_ms(topic)).transpose()?,
        retention: is_meant("retention").then(|| retention(topic.retention.unwrap_or_default())).transpose()?,
        max_message_bytes: is_meant("max_message_bytes").then(|| max_message_bytes(topic)),
        labels: is_meant("labels").then(|| topic.labels.clone()),
        partitions: topic.partitions.filter(|_| is_meant("partitions")),
        replication_factor: topic.replication_factor.filter(|_| is_meant("replication_factor") && !is_factor_sent_back),
        kafka: None,
        cleanup: None,
    };

    let is_limited = change.retention.unwrap_or(present.retention) != Retention::UNLIMITED;
    let kafka = changed_kafka_settings(topic, present, is_limited, is_meant)?;

    let compacts = kafka.as_ref().filter(|it| it.is_compacted() && !present.kafka.is_compacted()).map(|_| true);
    let is_queue = Some(topic.queue).filter(|is_queue| is_meant("queue") && *is_queue != present.cleanup.is_queue);
    let will_be_queue = is_queue.unwrap_or(present.cleanup.is_queue);
    let unhandled = is_meant("unhandled").then(|| unhandled(topic, will_be_queue)).transpose()?;
    // Unchanged values are left out, so that a client may send back the topic that it has read.
    let is_changed = |new: &Unhandled| match present.cleanup.is_queue {
        true => (*new == Unhandled::Drop) != (present.cleanup.unhandled == Unhandled::Drop),
        false => *new != present.cleanup.unhandled,
    };
    let mut cleanup =
        CleanupChange { is_queue, compacts, unhandled: unhandled.filter(is_changed), ..CleanupChange::default() };
    if is_meant("acknowledged_retention") {
        cleanup.acknowledged_ms = named_kept_time(topic, present, change.retention, cleanup)?;
    }

    let kafka = kafka.filter(|it| *it != present.kafka);
    let cleanup = Some(cleanup).filter(|it| *it != Default::default());
    Ok(TopicSettingsChange { kafka, cleanup, ..change })
}

/// The kept time of an update that has this field, or `None` if the command needn't name it. An unchanged time is named
/// if the other changes, `retention` and `cleanup`, would otherwise remove it.
fn named_kept_time(
    topic: &v1::Topic,
    present: &TopicSettings,
    retention: Option<Retention>,
    cleanup: CleanupChange,
) -> Result<Option<Option<u64>>, ApiError> {
    let kept_ms = acknowledged_ms(topic)?;
    if kept_ms != present.cleanup.acknowledged_ms {
        return Ok(Some(kept_ms));
    }

    // Only a topic that was read has an id. Its sender hasn't chosen the default kept time in it.
    let is_default_sent_back = topic.topic_id != 0 && present.cleanup.has_default_kept_time();
    let changes_age = retention.is_some_and(|new| new.age_ms != present.retention.age_ms);
    if is_default_sent_back && (changes_age || cleanup.compacts.or(cleanup.is_queue).is_some()) {
        return Ok(Some(None));
    }
    let is_at_stake = retention.is_some() && kept_ms == Some(KEPT_MS_DEFAULT);
    Ok((is_at_stake || cleanup.is_queue.is_some() || cleanup.compacts.and(kept_ms).is_some()).then_some(kept_ms))
}

/// Applies the three fields of an update that are stored as Kafka settings. Returns `None` if `is_meant` selects none
/// of them. `is_limited` says whether the topic has retention limits after the update.
fn changed_kafka_settings(
    topic: &v1::Topic,
    present: &TopicSettings,
    is_limited: bool,
    is_meant: impl Fn(&'static str) -> bool,
) -> Result<Option<KafkaSettings>, ApiError> {
    let mut kafka = None;
    if is_meant("compaction") {
        kafka = Some(with_compaction(&present.kafka, topic.compaction, is_limited)?);
    } else if is_limited && present.is_keyed && present.cleanup.compacts && present.kafka.keeps_everything() {
        // In a key-value store, a limit can only mean that values expire.
        kafka = Some(with_compaction(&present.kafka, wire_compaction(&present.kafka, true), is_limited)?);
    }

    if is_meant("set_kafka_settings") {
        let before = kafka.unwrap_or_else(|| present.kafka.clone());
        kafka = Some(with_given_settings(before, topic)?);
    }

    // Limits that a client sends back must not replace the Kafka settings from which they were derived.
    let is_sent_back =
        wire_local_retention(&present.kafka, present.is_keyed).is_some_and(|it| topic.local_retention == Some(it));
    if is_meant("local_retention") && !is_sent_back {
        let before = kafka.unwrap_or_else(|| present.kafka.clone());
        kafka = Some(with_local_retention(before, topic.local_retention, present.is_keyed)?);
    }
    Ok(kafka)
}

/// The queue and compaction settings of a new topic. `None`: it has none.
pub(crate) fn new_cleanup(topic: &v1::Topic) -> Result<Option<Cleanup>, ApiError> {
    let is_queue = topic.queue;
    let compacts = topic.compaction.is_some();
    let acknowledged_ms = acknowledged_ms(topic)?.or(is_queue.then_some(QUEUE_ACKNOWLEDGED_MS));
    let cleanup = Cleanup { acknowledged_ms, is_queue, compacts, unhandled: unhandled(topic, is_queue)? };
    Ok(Some(cleanup).filter(|it| *it != Cleanup::default()))
}

/// Parses `unhandled`. A queue stores its default as `keep`, so that a leader of 0.5.0 keeps the jobs too.
fn unhandled(topic: &v1::Topic, is_queue: bool) -> Result<Unhandled, ApiError> {
    match topic.unhandled.as_str() {
        "" | "report" if !is_queue => Ok(Unhandled::default()),
        "" | "report" | "keep" => Ok(Unhandled::Keep),
        "drop" => Ok(Unhandled::Drop),
        other => Err(ApiError::invalid(Reason::InvalidArgument, "topic.unhandled", other, "keep or drop")),
    }
}

pub(super) fn acknowledged_ms(topic: &v1::Topic) -> Result<Option<u64>, ApiError> {
    topic.acknowledged_retention.map(|age| duration_ms(age, "topic.acknowledged_retention", 0..=LONG_MS)).transpose()
}

/// Returns a topic's Kafka settings after a change of its `compaction`, where `None` ends compaction. `is_limited` says
/// whether the topic has retention limits.
pub(crate) fn with_compaction(
    present: &KafkaSettings,
    compaction: Option<v1::Compaction>,
    is_limited: bool,
) -> Result<KafkaSettings, ApiError> {
    let mut kafka = present.clone();
    let Some(v1::Compaction { tombstone_retention, min_lag, max_lag, started: _ }) = compaction else {
        kafka.0.retain(|name, _| name != CLEANUP_POLICY || !present.is_compacted());
        return Ok(kafka);
    };
    if !present.is_compacted() || (is_limited && present.keeps_everything()) {
        kafka.0.insert(CLEANUP_POLICY.to_owned(), if is_limited { "compact,delete" } else { "compact" }.to_owned());
    }
    if !present.is_compacted() {
        // With Kafka's default segment size, a small topic would collect 1 GiB of updates before its first compaction,
        // and the native API has no field for that size.
        kafka.0.entry(SEGMENT_BYTES.to_owned()).or_insert_with(|| LOG_SEGMENT_BYTES.to_string());
    }
    let shown = wire_compaction(present, false).unwrap_or_default();
    for (name, field, least, value, before) in [
        (TOMBSTONE_MS, "topic.compaction.tombstone_retention", 0, tombstone_retention, shown.tombstone_retention),
        (MIN_LAG_MS, "topic.compaction.min_lag", 0, min_lag, shown.min_lag),
        (MAX_LAG_MS, "topic.compaction.max_lag", 1, max_lag, shown.max_lag),
    ] {
        if value != before {
            let ms = value.map(|value| duration_ms(value, field, least..=LONG_MS)).transpose()?;
            kafka.0.remove(name);
            kafka.0.extend(ms.map(|ms| (name.to_owned(), ms.to_string())));
        }
    }
    Ok(kafka)
}

fn wire_local_retention(kafka: &KafkaSettings, is_keyed: bool) -> Option<v1::LocalRetention> {
    let limits = kafka.local_retention(is_keyed).ok()?;
    Some(v1::LocalRetention { age: limits.age_ms.and_then(wire_duration), bytes: limits.bytes })
}

/// Returns a topic's Kafka settings after a change of its local retention, where `None` removes it.
pub(crate) fn with_local_retention(
    mut kafka: KafkaSettings,
    limits: Option<v1::LocalRetention>,
    is_keyed: bool,
) -> Result<KafkaSettings, ApiError> {
    const FIELD: &str = "topic.local_retention";
    kafka.0.retain(|name, _| !OF_TIER.contains(&name.as_str()));
    let Some(v1::LocalRetention { age, bytes }) = limits else { return Ok(kafka) };
    let invalid = |why: &str| ApiError::new(Reason::InvalidArgument, format!("{FIELD}: {why}")).with("field", &FIELD);
    if is_keyed || kafka.is_compacted() {
        return Err(invalid("a keyed or compacted topic keeps all its messages on the nodes"));
    }
    if age.is_none() && bytes.is_none() {
        return Err(invalid("it has no limit; expected an age, bytes or both"));
    }
    let age_ms = age.map(|age| duration_ms(age, "topic.local_retention.age", 0..=LONG_MS - 1)).transpose()?;
    for (name, limit) in [(LOCAL_MS, age_ms), (LOCAL_BYTES, bytes)] {
        let text = limit.map(|limit| Setting::named(name)?.parse(&limit.to_string())).transpose();
        kafka.0.extend(text.map_err(|why| invalid(&why))?.map(|text| (name.to_owned(), text)));
    }
    kafka.0.insert(ENABLE.to_owned(), true.to_string());
    Ok(kafka)
}

/// Applies a request's `set_kafka_settings`.
pub(crate) fn with_given_settings(mut kafka: KafkaSettings, topic: &v1::Topic) -> Result<KafkaSettings, ApiError> {
    let invalid = |text| ApiError::new(Reason::InvalidArgument, text).with("field", &"topic.set_kafka_settings");
    for (name, value) in &topic.set_kafka_settings {
        let setting = Setting::named(name).map_err(invalid)?;
        // As in Kafka, a topic that is only compacted remembers the limits for a later policy with `delete`.
        let is_remembered = kafka.keeps_everything() && [RETENTION_MS, RETENTION_BYTES].contains(&setting.name);
        if OWN_FIELDS.contains(&setting.name) && !is_remembered {
            return Err(invalid(format!("{name} is set through the topic's own options, not as a Kafka setting")));
        }
        match value.as_str() {
            "" => kafka.0.remove(name),
            value => kafka.0.insert(name.clone(), setting.parse(value).map_err(invalid)?),
        };
    }
    Ok(kafka)
}

fn wire_compaction(kafka: &KafkaSettings, started: bool) -> Option<v1::Compaction> {
    let duration = |name: &str| kafka.0.get(name)?.parse().ok().filter(|ms| *ms <= LONG_MS).and_then(wire_duration);
    kafka.is_compacted().then(|| v1::Compaction {
        tombstone_retention: duration(TOMBSTONE_MS),
        min_lag: duration(MIN_LAG_MS),
        max_lag: duration(MAX_LAG_MS),
        started,
    })
}

/// Parses a topic's retention limits. An absent field means no limit.
pub(crate) fn retention(wire: v1::Retention) -> Result<Retention, ApiError> {
    let age_ms = wire.age.map(|age| duration_ms(age, "topic.retention.age", 1..=u64::MAX)).transpose()?;
    Ok(Retention { age_ms, bytes: wire.bytes, messages: wire.messages })
}

fn wire_retention(retention: &Retention) -> v1::Retention {
    let age = retention.age_ms.and_then(wire_duration);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_that_is_sent_back_keeps_the_default_kept_time_only_with_its_age() {
        let cleanup = Cleanup { acknowledged_ms: Some(KEPT_MS_DEFAULT), ..Cleanup::default() };
        let present = TopicSettings { retention: Retention::UNLIMITED, cleanup, ..TopicSettings::default() };
        let named = |topic_id, age_ms: Option<u64>| {
            let retention = Some(v1::Retention { age: age_ms.and_then(wire_duration), ..Default::default() });
            let acknowledged_retention = wire_duration(KEPT_MS_DEFAULT);
            let topic = v1::Topic { topic_id, retention, acknowledged_retention, ..Default::default() };
            change(&topic, None, &present).expect("a valid topic").cleanup.and_then(|it| it.acknowledged_ms)
        };
        assert_eq!(named(1, None), Some(Some(KEPT_MS_DEFAULT)));
        assert_eq!(named(1, Some(4 * KEPT_MS_DEFAULT)), Some(None));
        assert_eq!(named(0, Some(4 * KEPT_MS_DEFAULT)), Some(Some(KEPT_MS_DEFAULT)), "a new request names the time");
    }

    #[test]
    fn a_local_retention_that_is_sent_back_changes_no_kafka_setting() {
        let mut present = TopicSettings::default();
        let stored = [(ENABLE, "true"), (LOCAL_MS, "1000"), (LOCAL_BYTES, "-2")];
        present.kafka.0.extend(stored.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let mut topic =
            v1::Topic { local_retention: wire_local_retention(&present.kafka, false), ..Default::default() };
        assert!(topic.local_retention.is_some());
        assert_eq!(change(&topic, None, &present).expect("a valid topic").kafka, None);

        topic.set_kafka_settings.insert("remote.log.copy.disable".to_owned(), "true".to_owned());
        let changed = change(&topic, None, &present).expect("a valid topic").kafka.expect("a change");
        assert_eq!(changed.0.len(), stored.len() + 1);
    }
}
