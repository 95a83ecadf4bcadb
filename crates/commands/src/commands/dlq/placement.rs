//! Chooses the partition of a redriven message, so that its key stays in one partition.

use quorate_client::{Partitioner, ReceivedMessage, Topic, TopicId};
use quorate_model::Record;
use quorate_model::batch::kafka::partition_for_record;
use quorate_model::meta::kafka_settings::{KEEP_SOURCE_PARTITION, RECORD_LIMITS};

use super::letters::provenance;

/// Returns the partition of the topic `to` that a dead letter must be published to, or `None` if the publisher may
/// choose it as for any message.
pub(super) fn partition(letter: &ReceivedMessage, to: &Topic) -> Option<u32> {
    let id = TopicId::new(to.topic_id);
    let count = to.partitions;
    let key = letter.ordering_key().as_bytes();
    let source = provenance(&letter.attributes, "source_partition").and_then(|text| text.parse::<u32>().ok());
    let source = source.filter(|it| *it < count && provenance(&letter.attributes, "source_topic") == Some(&to.name));
    if id.has_fixed_placement() {
        return partition_for_record(id, &Record::new(0, key.to_vec(), letter.attributes.clone(), ""), count)
            .or(source);
    }
    // A Kafka producer places keys with its own hash, so only the partition that the message came from says where its
    // key belongs. A key from a native publisher goes back to that partition too, unless the topic has got more
    // partitions since, and the key has moved to another one.
    let is_set = |name: &str, value: &str| to.kafka_settings.get(name).is_some_and(|it| it == value);
    let has_kafka_key = letter.attribute("quorate.key_form").is_some();
    let has_moved = |source: u32| {
        to.partitions_time
            .or(to.update_time)
            .is_some_and(|time| Some(time) != to.create_time && time > letter.publish_time())
            && !is_set(RECORD_LIMITS, "kafka")
            && !is_set(KEEP_SOURCE_PARTITION, "true")
            && Partitioner::Murmur2.partition(key, count) != source
            && (source + 1..count).any(|earlier| id.partition_for_key(key, earlier) == source)
    };
    source.filter(|source| has_kafka_key || (!key.is_empty() && !has_moved(*source)))
}
