//! Kafka's share groups: their settings, and the subscription through which each consumes a topic
//! (docs/design/kafka-groups.md).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{SubscriptionId, TopicId};
use crate::meta::caller_limits::SharedLimit;
use crate::meta::maps::{Measure, MeasuredMap, SubscriptionTable};
use crate::meta::{ClusterMap, MetaMachine, MetaRejected, MetaReply, SubscriptionInfo, SubscriptionRejected};
use crate::names::SubscriptionName;

/// The estimated size of a share group's numbers and length prefixes. Each subscription and setting adds as much.
const ENTRY_BYTES: usize = 20;

/// The share groups by their ids. A group without settings and subscriptions has an entry only after
/// [`ShareChange::Keep`].
pub type ShareGroups = MeasuredMap<String, Arc<ShareGroup>>;

/// The settings that a client has set, by Kafka's names. The broker validates them.
pub type ShareSettings = BTreeMap<String, String>;

/// A share group's entry in the cluster map. Its members are only in its coordinator's memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareGroup {
    /// The group's settings. A client can set them before the group exists, and they stay after it is deleted.
    pub settings: ShareSettings,
    /// The subscription for each topic. A subscription belongs to one group at most.
    pub subscriptions: BTreeMap<TopicId, SubscriptionId>,
    /// Whether the group exists even without subscriptions.
    is_kept: bool,
}

/// A change of a share group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareCommand {
    /// The group's id.
    pub group: String,
    /// The change.
    pub change: ShareChange,
}

/// A change of a share group. A variant of a later feature level needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShareChange {
    /// Makes the group consume a topic through this subscription. Does nothing if the subscription is gone, belongs to
    /// a group, or the group has another one for the topic.
    Link(SubscriptionId),
    /// Sets these settings. `None` removes one.
    Configure(BTreeMap<String, Option<String>>),
    /// Sets whether the group exists even without subscriptions.
    Keep(bool),
}

impl ShareGroup {
    /// Whether Kafka's tools list the group, also while it has no members.
    pub fn exists(&self) -> bool {
        self.is_kept || !self.subscriptions.is_empty()
    }

    /// Upper estimate of the group's size in a checkpoint.
    pub(in crate::meta) fn bytes(&self, id: &str) -> u64 {
        let settings: usize = self.settings.iter().map(|(name, value)| name.len() + value.len()).sum();
        (id.len() + settings + ENTRY_BYTES * (1 + self.settings.len() + self.subscriptions.len())) as u64
    }
}

impl Measure<String> for Arc<ShareGroup> {
    fn measure(&self, id: &String) -> u64 {
        self.bytes(id)
    }
}

impl ShareCommand {
    /// Action, name and detail for the audit log.
    pub(in crate::meta) fn described(&self) -> (&'static str, String, String) {
        let (action, detail) = match &self.change {
            ShareChange::Link(subscription) => ("share_group.link", format!("subscription id {subscription}")),
            ShareChange::Configure(changes) => {
                let shown = |(name, value): (&String, &Option<String>)| match value {
                    Some(value) => format!("{name}={value}"),
                    None => format!("{name} removed"),
                };
                ("share_group.configure", Vec::from_iter(changes.iter().map(shown)).join(", "))
            }
            ShareChange::Keep(true) => ("share_group.keep", String::new()),
            ShareChange::Keep(false) => ("share_group.delete", String::new()),
        };
        (action, self.group.clone(), detail)
    }
}

/// Removes deleted subscriptions from their share groups, and then the groups that have no other state.
pub(in crate::meta) fn retain(groups: &mut ShareGroups, subscriptions: &SubscriptionTable) {
    let before = groups.clone();
    for (id, group) in before.iter() {
        if group.subscriptions.values().any(|id| !subscriptions.contains(id)) {
            let mut kept = ShareGroup::clone(group);
            kept.subscriptions.retain(|_, id| subscriptions.contains(id));
            groups.set(id.clone(), (kept != ShareGroup::default()).then(|| Arc::new(kept)));
        }
    }
}

fn group_of<'a>(groups: &'a ShareGroups, subscription: &SubscriptionInfo) -> Option<&'a str> {
    let has_it = |group: &ShareGroup| group.subscriptions.get(&subscription.topic) == Some(&subscription.id);
    groups.iter().find(|(_, group)| has_it(group)).map(|(id, _)| id.as_str())
}

impl ClusterMap {
    /// All share groups. An entry may hold only the settings of a group that doesn't [exist](ShareGroup::exists).
    pub fn share_groups(&self) -> &ShareGroups {
        &self.parts.share_groups
    }

    /// Whether a share group with this id exists in the metadata. A group that only has members isn't known here.
    pub fn has_share_group(&self, id: &str) -> bool {
        self.parts.share_groups.get(id).is_some_and(|group| group.exists())
    }

    /// The subscription through which a share group consumes a topic.
    pub fn share_subscription(&self, group: &str, topic: TopicId) -> Option<&Arc<SubscriptionInfo>> {
        self.subscription_by_id(*self.parts.share_groups.get(group)?.subscriptions.get(&topic)?)
    }

    /// All subscriptions of a share group, in the order of their topics' ids.
    pub fn share_subscriptions(&self, group: &str) -> Vec<Arc<SubscriptionInfo>> {
        let ids = self.parts.share_groups.get(group).into_iter().flat_map(|group| group.subscriptions.values());
        ids.filter_map(|id| self.subscription_by_id(*id)).cloned().collect()
    }

    /// The id of the share group that consumes through a subscription. Visits all groups.
    pub fn share_group_of(&self, subscription: &SubscriptionInfo) -> Option<&str> {
        group_of(&self.parts.share_groups, subscription)
    }

    /// Whether an import may replace a share group's settings: the group consumes only topics that are being imported.
    pub fn imports_share_settings(&self, group: &str) -> bool {
        let topics = self.parts.share_groups.get(group).into_iter().flat_map(|group| group.subscriptions.keys());
        topics.copied().all(|topic| self.is_importing(topic))
    }
}

impl MetaMachine {
    pub(in crate::meta) fn change_share_group(&mut self, command: ShareCommand) -> Result<MetaReply, MetaRejected> {
        let mut group = self.share_group(&command.group);
        match command.change {
            ShareChange::Link(id) => {
                let subscription = self.subscriptions.table.with_id(id);
                subscription.into_iter().for_each(|subscription| self.link(&mut group, subscription));
            }
            ShareChange::Configure(changes) => {
                group.settings.retain(|name, _| !changes.contains_key(name));
                group.settings.extend(changes.into_iter().filter_map(|(name, value)| Some((name, value?))));
            }
            ShareChange::Keep(is_kept) => group.is_kept = is_kept,
        }
        self.store_share_group(command.group, group)
    }

    /// Links a subscription of a topic that is being imported to a share group. If `settings` are given, they replace
    /// the group's settings.
    pub(in crate::meta) fn import_share_group(
        &mut self,
        topic: TopicId,
        name: &SubscriptionName,
        id: String,
        settings: Option<ShareSettings>,
    ) -> Result<MetaReply, MetaRejected> {
        let subscription = self.subscriptions.table.get(name).filter(|it| it.topic == topic);
        let subscription = subscription.ok_or_else(|| SubscriptionRejected::NotFound { name: name.clone() })?;
        let mut group = self.share_group(&id);
        self.link(&mut group, subscription);
        group.settings = settings.unwrap_or(group.settings);
        self.store_share_group(id, group)
    }

    pub(in crate::meta) fn import_share_settings(
        &mut self,
        id: String,
        settings: ShareSettings,
    ) -> Result<MetaReply, MetaRejected> {
        if self.share_group(&id).exists() {
            return Ok(self.reply_with_version(false));
        }
        self.store_share_group(id, ShareGroup { settings, ..ShareGroup::default() })
    }

    fn share_group(&self, id: &str) -> ShareGroup {
        self.parts.share_groups.get(id).map(|group| ShareGroup::clone(group)).unwrap_or_default()
    }

    /// Adds a subscription to `group`, unless it belongs to a group already, or `group` has another one for the topic.
    fn link(&self, group: &mut ShareGroup, subscription: &SubscriptionInfo) {
        if group_of(&self.parts.share_groups, subscription).is_none() {
            group.subscriptions.entry(subscription.topic).or_insert(subscription.id);
        }
    }

    fn store_share_group(&mut self, id: String, group: ShareGroup) -> Result<MetaReply, MetaRejected> {
        let stored = self.parts.share_groups.get(&id);
        let group = Some(Arc::new(group)).filter(|group| **group != ShareGroup::default());
        if stored == group.as_ref() {
            return Ok(self.reply_with_version(false));
        }
        let [before, after] = [stored, group.as_ref()].map(|group| group.map_or(0, |group| group.bytes(&id)));
        let bytes = self.parts.share_groups.bytes() - before + after;
        let limit = self.total(SharedLimit::ShareGroupBytes);
        if after > before && bytes > limit {
            return Err(MetaRejected::ShareGroupsFull { bytes, limit });
        }
        Arc::make_mut(&mut self.parts).share_groups.set(id, group);
        Ok(self.reply_with_version(true))
    }
}
