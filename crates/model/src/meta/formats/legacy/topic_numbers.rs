//! Reads the numbered settings of topics, which is how the metadata's format 10 stores most [`Parts`].

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::ids::{Offset, PartitionId, TopicId};
use crate::meta::formats::parts::Parts;
use crate::meta::zones::LeaderZone;

/// A numbered setting. The position of its variant is its stored number. A switch that is on has the value 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) enum TopicSetting {
    LeaderEpochBase,
    AcknowledgedMs,
    Queue,
    Compacts,
    CompactionRequest,
    Erasure,
    ErasureMs,
    ErasureGroups,
    ErasureEveryMs,
    /// The partition with this index is pinned.
    Pinned(u32),
    SagaStepsEnd,
    /// The value is the word with this index in the Bloom filter of saga steps.
    SagaSteps(u8),
    /// The value is the hash of the zone's name.
    LeaderZone,
    KafkaReadsInZone,
}

/// The numbered settings of each topic that has any. Those of the cluster have the id 0.
pub(super) type TopicNumbers = BTreeMap<TopicId, BTreeMap<TopicSetting, u64>>;

impl Parts {
    pub(super) fn add_topic_numbers(&mut self, numbers: TopicNumbers) {
        for (topic, settings) in numbers {
            settings.into_iter().for_each(|(setting, value)| self.add_topic_number(topic, setting, value));
        }
    }

    fn add_topic_number(&mut self, topic: TopicId, setting: TopicSetting, value: u64) {
        match setting {
            TopicSetting::LeaderEpochBase => _ = self.leader_epoch_bases.insert(topic, value),
            TopicSetting::AcknowledgedMs => self.cleanup.get_or_default(&topic).acknowledged_ms = Some(value),
            TopicSetting::Queue => self.cleanup.get_or_default(&topic).is_queue = true,
            TopicSetting::Compacts => self.cleanup.get_or_default(&topic).compacts = true,
            TopicSetting::CompactionRequest => _ = self.compaction_requests.insert(topic, value),
            TopicSetting::Erasure => self.erasure.number = value,
            TopicSetting::ErasureMs => self.erasure.time_ms = value,
            TopicSetting::ErasureGroups => self.erasure.first_newer_group = value,
            TopicSetting::ErasureEveryMs => self.erasure.every_ms = Some(value),
            TopicSetting::Pinned(index) => _ = self.pins.insert(PartitionId::new(topic, index)),
            TopicSetting::SagaStepsEnd => self.saga_steps.get_or_default(&topic).end = Offset::new(value),
            TopicSetting::SagaSteps(word) => {
                if let Some(bits) = self.saga_steps.get_or_default(&topic).steps.0.get_mut(usize::from(word)) {
                    *bits = value;
                }
            }
            TopicSetting::LeaderZone => self.zones.leader_zone = Some(LeaderZone::Hash(value)),
            TopicSetting::KafkaReadsInZone => self.zones.kafka_reads_in_zone = true,
        }
    }
}
