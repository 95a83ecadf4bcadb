//! Converts between [`Parts`] and the numbered settings of topics, which is how the metadata's format 10 stores most
//! parts. That format belongs to the released feature level 4, so nothing may be added here.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{Offset, PartitionId, TopicId};
use crate::meta::formats::parts::Parts;
use crate::meta::zones::LeaderZone;

/// The id under which the settings of the cluster are stored. No topic has it.
const CLUSTER: TopicId = TopicId::new(0);

/// A numbered setting. The position of its variant is its stored number. A switch that is on has the value 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::meta) enum TopicSetting {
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

/// The numbered settings of each topic that has any.
pub(in crate::meta) type TopicNumbers = BTreeMap<TopicId, BTreeMap<TopicSetting, u64>>;

impl Parts {
    /// Converts the parts of feature level 4 to numbered settings. The settings of subscriptions have a section of
    /// their own.
    pub(in crate::meta) fn topic_numbers(&self) -> TopicNumbers {
        let mut numbers = TopicNumbers::new();
        let mut set = |topic: TopicId, setting, value: Option<u64>| {
            if let Some(value) = value {
                numbers.entry(topic).or_default().insert(setting, value);
            }
        };
        for (&topic, &base) in &self.leader_epoch_bases {
            set(topic, TopicSetting::LeaderEpochBase, Some(base));
        }
        for (&topic, cleanup) in &self.cleanup {
            set(topic, TopicSetting::AcknowledgedMs, cleanup.acknowledged_ms);
            set(topic, TopicSetting::Queue, cleanup.is_queue.then_some(1));
            set(topic, TopicSetting::Compacts, cleanup.compacts.then_some(1));
        }
        for (&topic, &version) in &self.compaction_requests {
            set(topic, TopicSetting::CompactionRequest, Some(version));
        }

        if self.erasure.number > 0 {
            set(CLUSTER, TopicSetting::Erasure, Some(self.erasure.number));
            set(CLUSTER, TopicSetting::ErasureMs, Some(self.erasure.time_ms));
            set(CLUSTER, TopicSetting::ErasureGroups, Some(self.erasure.first_newer_group));
            set(CLUSTER, TopicSetting::ErasureEveryMs, self.erasure.every_ms);
        }

        for pin in &self.pins {
            set(pin.topic, TopicSetting::Pinned(pin.index), Some(1));
        }
        for (&topic, used) in &self.saga_steps {
            set(topic, TopicSetting::SagaStepsEnd, Some(used.end.get()));
            for (word, bits) in (0..).zip(used.steps.0) {
                set(topic, TopicSetting::SagaSteps(word), Some(bits).filter(|bits| *bits != 0));
            }
        }
        set(CLUSTER, TopicSetting::LeaderZone, self.zones.leader_zone.as_ref().map(LeaderZone::hash));
        set(CLUSTER, TopicSetting::KafkaReadsInZone, self.zones.kafka_reads_in_zone.then_some(1));
        numbers
    }

    /// Undoes [`Parts::topic_numbers`].
    pub(in crate::meta) fn add_topic_numbers(&mut self, numbers: TopicNumbers) {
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
