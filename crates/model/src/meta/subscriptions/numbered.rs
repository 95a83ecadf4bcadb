//! The settings of subscriptions from feature level 4 on. Each has a number, so a new one needs no new format.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codec::{self, CodecError};
use crate::command::MetaCommand;
use crate::controls::{ControlsChange, within};
use crate::ids::{SubscriptionId, TopicId};
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::meta::details::{ControlsCommand, SubscriptionCommand};
use crate::meta::maps::SharedMap;
use crate::meta::{ClusterMap, MetaMachine, MetaRejected, MetaReply, SubscriptionInfo, SubscriptionRejected};
use crate::names::SubscriptionName;
use crate::period::Period;

/// The version byte of exported settings.
const EXPORT_VERSION: u8 = 1;

/// Declares the settings. The number is in commands and in the cluster map, and the name in the JSON of backups.
macro_rules! settings {
    ($($(#[$doc:meta])* $variant:ident = $number:literal, $name:literal;)*) => {
        /// A numbered setting of a subscription. A replica can't decode an unknown number, so a command that contains a
        /// setting of a later feature level needs a new tag.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Setting {
            $($(#[$doc])* $variant = $number,)*
        }

        impl Serialize for Setting {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let name = match self {
                    $(Self::$variant => $name,)*
                };
                serializer.serialize_unit_variant("Setting", *self as u32, name)
            }
        }

        impl<'de> Deserialize<'de> for Setting {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    return match String::deserialize(deserializer)?.as_str() {
                        $($name => Ok(Self::$variant),)*
                        other => Err(D::Error::unknown_variant(other, &[$($name),*])),
                    };
                }
                match u32::deserialize(deserializer)? {
                    $($number => Ok(Self::$variant),)*
                    other => Err(D::Error::custom(format!("setting {other} is not known"))),
                }
            }
        }
    };
}

settings! {
    /// The most deliveries per second.
    MaxDeliveriesPerSecond = 0, "max_deliveries_per_second";
    /// 1: the route skips destinations whose subscriptions are all unhealthy.
    SkipUnhealthy = 1, "skip_unhealthy";
    /// The age of a backlog, in ms, above which the route counts its subscription as unhealthy.
    MaxBacklogAgeMs = 2, "max_backlog_age_ms";
    /// 1: the subscription also gets the jobs of its queue that were unhandled at its creation.
    TakesUnhandled = 3, "takes_unhandled";
    /// 1: the retry policy sets the pauses between the attempts of a saga's step.
    RetriesSteps = 4, "retries_steps";
}

/// The settings of one subscription.
pub type Settings = BTreeMap<Setting, u64>;

/// The settings of each subscription that has any.
pub type SettingsBySubscription = SharedMap<SubscriptionId, Settings>;

/// New values for some of a subscription's settings. `None` removes a setting.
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
    /// Whether the setting came with feature level 5, whose commands and exports store it apart from the earlier ones.
    pub(crate) fn is_of_level_5(self) -> bool {
        match self {
            Self::MaxDeliveriesPerSecond | Self::SkipUnhealthy | Self::MaxBacklogAgeMs => false,
            Self::TakesUnhandled | Self::RetriesSteps => true,
        }
    }

    /// Validates a value.
    pub fn check(self, value: u64) -> Result<(), SubscriptionRejected> {
        let number = |number: u64| number.to_string();
        match self {
            Self::MaxDeliveriesPerSecond => within("max_deliveries_per_second", value, 1..=1_000_000, number),
            Self::SkipUnhealthy => within("route.skip_unhealthy", value, 1..=1, number),
            Self::TakesUnhandled => within("takes_unhandled", value, 1..=1, number),
            Self::RetriesSteps => within("retries_steps", value, 1..=1, number),
            Self::MaxBacklogAgeMs => {
                within("route.skip_unhealthy.max_backlog_age", value, 1_000..=7 * 86_400_000, |ms| {
                    Period(ms).to_string()
                })
            }
        }
    }
}

/// Encodes the settings for a backup or a mirror. Empty if there are none.
pub fn export(settings: &SettingsBySubscription) -> Bytes {
    if settings.is_empty() { Bytes::new() } else { codec::encode(EXPORT_VERSION, settings) }
}

/// Decodes [`export`].
pub fn import(bytes: &[u8]) -> Result<SettingsBySubscription, CodecError> {
    if bytes.is_empty() {
        return Ok(SharedMap::new());
    }
    codec::decode("subscription settings", EXPORT_VERSION, CHECKPOINT_BYTES_MAX, bytes)
}

impl ClusterMap {
    /// A subscription's setting, if it is set.
    pub fn setting(&self, subscription: SubscriptionId, setting: Setting) -> Option<u64> {
        self.parts.subscription_settings.get(&subscription)?.get(&setting).copied()
    }

    /// The settings of each subscription that has any.
    pub fn subscription_settings(&self) -> &SettingsBySubscription {
        &self.parts.subscription_settings
    }
}

impl SubscriptionCommand {
    /// Builds the metadata command with the lowest possible feature level. It needs level 4 only if `change` isn't
    /// empty.
    pub fn with_settings(self, controls: Option<ControlsChange>, change: SettingsChange) -> MetaCommand {
        if change.is_empty() {
            return self.with_controls(controls);
        }
        MetaCommand::Settings(Box::new(SettingsCommand { subscription: self, controls, change }))
    }
}

impl MetaMachine {
    pub(in crate::meta) fn apply_with_settings(&mut self, command: SettingsCommand) -> Result<MetaReply, MetaRejected> {
        let SettingsCommand { subscription, controls, change } = command;
        change.iter().try_for_each(|(setting, value)| value.map_or(Ok(()), |value| setting.check(value)))?;
        let name = subscription.name().to_owned();
        let is_applied = self.has_applied(&subscription)?;
        let before = self.version;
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
    pub(in crate::meta) fn import_settings(
        &mut self,
        topic: TopicId,
        name: &SubscriptionName,
        new: Settings,
    ) -> Result<MetaReply, MetaRejected> {
        let present = self.subscriptions.table.get(name).filter(|it| it.topic == topic);
        present.ok_or_else(|| SubscriptionRejected::NotFound { name: name.clone() })?;
        new.iter().try_for_each(|(setting, value)| setting.check(*value))?;
        self.change_settings(name.as_str(), self.version, |settings| *settings = new);
        Ok(self.reply_with_version(false))
    }

    /// Raises the base of the leader epochs of a topic that is being imported.
    pub(in crate::meta) fn import_leader_epoch_base(&mut self, topic: TopicId, base: u32) -> MetaReply {
        let is_higher = self.parts.leader_epoch_bases.get(&topic).is_none_or(|present| *present < base.into());
        if is_higher {
            Arc::make_mut(&mut self.parts).leader_epoch_bases.insert(topic, base.into());
        }
        self.reply_with_version(is_higher)
    }

    /// Changes a subscription's settings. If they differ afterwards, gives the subscription a new etag and returns it.
    /// `before` is the map's version before the command, so that the command raises the version only once.
    fn change_settings(
        &mut self,
        name: &str,
        before: u64,
        change: impl FnOnce(&mut Settings),
    ) -> Option<Arc<SubscriptionInfo>> {
        let subscription = self.subscriptions.table.get(name)?;
        let old = self.parts.subscription_settings.get(&subscription.id).cloned().unwrap_or_default();
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return None;
        }
        let all = &mut Arc::make_mut(&mut self.parts).subscription_settings;
        if new.is_empty() {
            all.remove(&subscription.id)
        } else {
            all.insert(subscription.id, new)
        };
        self.version = self.version.max(before + 1);
        self.subscriptions.table.set_etag(name, self.version)
    }
}
