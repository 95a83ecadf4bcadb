//! Kafka's topic names and settings. The cluster map that is exported for a backup or a mirror omits them, so that the
//! `quorate` commands of earlier releases can still decode it. An *extended* name is one that only feature level 3
//! allows, because it doesn't begin with a letter.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::ids::TopicId;
use crate::limits::{CHECKPOINT_BYTES_MAX, NAME_BYTES_MAX};
use crate::meta::ClusterMap;
use crate::meta::kafka_settings::SettingsByTopic;
use crate::names::TopicName;

/// The version byte of the encoding.
const VERSION: u8 = 1;

/// The names and settings that accompany an exported map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KafkaTopics {
    /// The real names of the topics that the map has under an alias.
    pub(in crate::meta) names: BTreeMap<TopicId, TopicName>,
    pub(in crate::meta) settings: SettingsByTopic,
}

impl KafkaTopics {
    /// Whether no topic has an alias or Kafka settings.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.settings.is_empty()
    }

    /// Encodes the names and settings for a backup or a mirror. The result is empty if there are none.
    pub fn encode(&self) -> Bytes {
        if self.is_empty() { Bytes::new() } else { codec::encode(VERSION, self) }
    }

    /// Decodes [`KafkaTopics::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        codec::decode("Kafka's topics", VERSION, CHECKPOINT_BYTES_MAX, bytes)
    }
}

impl ClusterMap {
    /// The topic names that released commands can't decode.
    pub(in crate::meta) fn extended_names(&self) -> BTreeMap<TopicId, TopicName> {
        let extended = self.topics.values().filter(|topic| topic.name.is_extended());
        extended.map(|topic| (topic.id, topic.name.clone())).collect()
    }

    /// Gives each topic with an extended name the alias `topic-ID.NAME`. A released command can't decode such a name,
    /// or skips it as a system topic. Under the alias, it copies the messages.
    pub(in crate::meta) fn alias_extended_names(&mut self) {
        let alias = |(id, name): (TopicId, TopicName)| {
            let candidates = (0..NAME_BYTES_MAX / 2).map(|attempt| format!("topic-{}{id}.{name}", "0".repeat(attempt)));
            let mut names = candidates.filter_map(|it| TopicName::parse(&it[..it.len().min(NAME_BYTES_MAX)]).ok());
            Some((id, names.find(|name| !self.topics.contains_key(name))?))
        };
        let aliases = self.extended_names().into_iter().filter_map(alias).collect();
        self.rename_topics(aliases);
    }
}
