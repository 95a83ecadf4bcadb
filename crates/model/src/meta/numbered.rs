//! The settings of subscriptions and topics from feature level 4 on. Each has a number, so a new one needs no new
//! format.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::details::{ControlsCommand, SubscriptionCommand};
use super::{ClusterMap, MetaMachine, MetaRejected, MetaReply, SubscriptionInfo, SubscriptionRejected};
use crate::codec::{self, CodecError};
use crate::command::MetaCommand;
use crate::controls::{ControlsChange, within};
use crate::ids::{SubscriptionId, TopicId};
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::names::SubscriptionName;
use crate::period::Period;

/// The version byte of exported settings.
const EXPORT_VERSION: u8 = 1;

/// A setting. Its position is its number. An unknown one fails to decode, so one of a later level needs a new tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Setting {
    /// The most deliveries per second.
    MaxDeliveriesPerSecond,
    /// 1: the route skips destinations whose subscriptions are all unhealthy.
    SkipUnhealthy,
    /// The age of a backlog, in ms, above which the route counts its subscription as unhealthy.
    MaxBacklogAgeMs,
}

/// A setting of a topic, numbered like a [`Setting`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicSetting {
    /// Is added to Raft's terms to get the leader epochs of a copied topic. Kafka's clients ignore a leader whose epoch
    /// is below one that they saw in the original.
    LeaderEpochBase,
    /// [`Cleanup::acknowledged_ms`](super::cleanup::Cleanup::acknowledged_ms).
    AcknowledgedMs,
    /// 1: the topic is a queue.
    Queue,
    /// 1: compaction has been started.
    Compacts,
    /// The map version of the last request to compact now.
    CompactionRequest,
    /// Of all topics: the number of the last erasure.
    Erasure,
    /// Of all topics: when that erasure was requested.
    ErasureMs,
    /// Of all topics: the first group that was created after that request.
    ErasureGroups,
    /// Of all topics: the interval of regular erasures.
    ErasureEveryMs,
    /// 1: an operator has moved a replica of the partition with this index.
    Pinned(u32),
    /// The offset before which a bus's states use only its [`TopicSetting::SagaSteps`].
    SagaStepsEnd,
    /// One word of a [`StepSet`](super::hints::StepSet).
    SagaSteps(u8),
    /// Of all topics: the hash of the name of the zone that is preferred for leaders.
    LeaderZone,
    /// Of all topics. 1: Kafka's consumers fetch in their own zone.
    KafkaReadsInZone,
}

/// The numbered settings of each topic that has any.
pub type NumbersByTopic = BTreeMap<TopicId, BTreeMap<TopicSetting, u64>>;

/// The settings of one subscription.
pub type Settings = BTreeMap<Setting, u64>;

/// The settings of each subscription that has any.
pub type SettingsBySubscription = BTreeMap<SubscriptionId, Settings>;

/// New values. `None` removes a setting.
pub type SettingsChange = BTreeMap<Setting, Option<u64>>;

/// Creates or updates a subscription, and changes its controls and numbered settings, atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsCommand {
    /// The subscription's other settings.
    pub subscription: SubscriptionCommand,
    /// The change of the controls.
    pub controls: Option<ControlsChange>,
    /// The change of the numbered settings.
    pub change: SettingsChange,
}

impl Setting {
    /// Validates a value.
    pub fn check(self, value: u64) -> Result<(), SubscriptionRejected> {
        let number = |number: u64| number.to_string();
        match self {
            Self::MaxDeliveriesPerSecond => within("max_deliveries_per_second", value, 1..=1_000_000, number),
            Self::SkipUnhealthy => within("route.skip_unhealthy", value, 1..=1, number),
            Self::MaxBacklogAgeMs => {
                within("route.skip_unhealthy.max_backlog_age", value, 1_000..=7 * 86_400_000, |ms| {
                    Period(ms).to_string()
                })
            }
        }
    }
}

/// Decodes a map or a checkpoint that ends with the numbered settings of subscriptions, or with `has_topics` with those
/// of topics after them. The caller has checked the version byte.
pub(super) fn decode_with<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
    has_topics: bool,
) -> Result<(T, SettingsBySubscription, NumbersByTopic), CodecError> {
    let version = bytes.first().copied().unwrap_or_default();
    if has_topics {
        return codec::decode(what, version, CHECKPOINT_BYTES_MAX, bytes);
    }
    let (earlier, settings) = codec::decode(what, version, CHECKPOINT_BYTES_MAX, bytes)?;
    Ok((earlier, settings, NumbersByTopic::new()))
}

/// Encodes the settings for a backup or a mirror. Empty if there are none.
pub fn export(settings: &SettingsBySubscription) -> Bytes {
    if settings.is_empty() { Bytes::new() } else { codec::encode(EXPORT_VERSION, settings) }
}

/// Decodes [`export`].
pub fn import(bytes: &[u8]) -> Result<SettingsBySubscription, CodecError> {
    if bytes.is_empty() {
        return Ok(BTreeMap::new());
    }
    codec::decode("subscription settings", EXPORT_VERSION, CHECKPOINT_BYTES_MAX, bytes)
}

impl ClusterMap {
    /// A subscription's setting, if it is set.
    pub fn setting(&self, subscription: SubscriptionId, setting: Setting) -> Option<u64> {
        self.details.settings.get(&subscription)?.get(&setting).copied()
    }

    /// The epoch of a partition's leader for Kafka's clients.
    pub fn leader_epoch(&self, topic: TopicId, term: u64) -> i32 {
        let base = self.topic_setting(topic, TopicSetting::LeaderEpochBase).unwrap_or(0);
        i32::try_from(base.saturating_add(term)).unwrap_or(i32::MAX)
    }

    /// A topic's numbered setting, if it is set.
    pub fn topic_setting(&self, topic: TopicId, setting: TopicSetting) -> Option<u64> {
        self.details.topic_numbers.get(&topic)?.get(&setting).copied()
    }
}

impl SubscriptionCommand {
    /// Builds the command. Only one with a `change` needs feature level 4.
    pub fn with_settings(self, controls: Option<ControlsChange>, change: SettingsChange) -> MetaCommand {
        if change.is_empty() {
            return self.with_controls(controls);
        }
        MetaCommand::Settings(Box::new(SettingsCommand { subscription: self, controls, change }))
    }
}

impl MetaMachine {
    pub(super) fn apply_with_settings(&mut self, command: SettingsCommand) -> Result<MetaReply, MetaRejected> {
        let SettingsCommand { subscription, controls, change } = command;
        change.iter().try_for_each(|(setting, value)| value.map_or(Ok(()), |value| setting.check(value)))?;
        let (name, is_applied, before) =
            (subscription.name().to_owned(), self.has_applied(&subscription)?, self.version);
        let reply = self.apply_with_controls(ControlsCommand { subscription, change: controls.unwrap_or_default() })?;
        if is_applied {
            return Ok(reply);
        }
        let changed = self.change_settings(&name, before, |settings| {
            settings.retain(|setting, _| !change.contains_key(setting));
            settings.extend(change.iter().filter_map(|(setting, value)| Some((*setting, (*value)?))));
        });
        Ok(match (reply, changed) {
            (MetaReply::SubscriptionUpdated { .. }, Some(subscription)) => {
                MetaReply::SubscriptionUpdated { subscription }
            }
            (reply, _) => reply,
        })
    }

    /// Replaces the settings of a subscription of a topic that is being imported.
    pub(super) fn import_settings(
        &mut self,
        topic: TopicId,
        name: &SubscriptionName,
        new: Settings,
    ) -> Result<MetaReply, MetaRejected> {
        let present = self.subscriptions.by_name.get(name).filter(|it| it.topic == topic);
        present.ok_or_else(|| SubscriptionRejected::NotFound { name: name.clone() })?;
        new.iter().try_for_each(|(setting, value)| setting.check(*value))?;
        self.change_settings(name.as_str(), self.version, |settings| *settings = new);
        Ok(self.reply_with_version(false))
    }

    /// Raises the [`TopicSetting::LeaderEpochBase`] of a topic that is being imported.
    pub(super) fn import_leader_epoch_base(&mut self, topic: TopicId, base: u32) -> MetaReply {
        let numbers = Arc::make_mut(&mut self.details).topic_numbers.entry(topic).or_default();
        let is_higher = numbers.get(&TopicSetting::LeaderEpochBase).is_none_or(|present| *present < base.into());
        if is_higher {
            numbers.insert(TopicSetting::LeaderEpochBase, base.into());
        }
        self.reply_with_version(is_higher)
    }

    /// Returns the subscription with a new etag if its settings have changed. `before` is the map's version before the
    /// command.
    fn change_settings(
        &mut self,
        name: &str,
        before: u64,
        change: impl FnOnce(&mut Settings),
    ) -> Option<Arc<SubscriptionInfo>> {
        let subscription = self.subscriptions.by_name.get_mut(name)?;
        let old = self.details.settings.get(&subscription.id).cloned().unwrap_or_default();
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return None;
        }
        let all = &mut Arc::make_mut(&mut self.details).settings;
        if new.is_empty() {
            all.remove(&subscription.id)
        } else {
            all.insert(subscription.id, new)
        };
        self.version = self.version.max(before + 1);
        Arc::make_mut(subscription).etag = self.version;
        Some(Arc::clone(subscription))
    }
}
