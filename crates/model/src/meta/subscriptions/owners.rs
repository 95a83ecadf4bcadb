//! Owners of subscriptions. The broker reads and publishes for a subscription with the permissions of the caller who
//! attached it to each topic. While access control is enforced, the subscription stops reading or publishing to a topic
//! when that owner loses the permission. It resumes when the permission is granted again or another caller adopts the
//! subscription. A subscription that the members of a bus share doesn't depend on the one that happened to create it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::{AccessMode, Caller, Permission, Role};
use crate::ids::{SubscriptionId, TopicId};
use crate::meta::catalog::retired_suffix;
use crate::meta::maps::{Measure, MeasuredMap};
use crate::meta::{
    Attribution, ClusterMap, MetaMachine, MetaRejected, MetaReply, Routes, SubscriptionInfo, SubscriptionRejected,
};
use crate::names::{SubscriptionName, TopicName};

/// For each subscription, the owner of each [`TopicUse`]. There is no owner if the access dates from before feature
/// level 3, was imported from an owner that this cluster doesn't know, or was set up without the permission while
/// access control wasn't enforced.
pub type Owners = MeasuredMap<SubscriptionId, BTreeMap<TopicUse, Owner>>;

/// A subscription's access to a topic: reading or publishing. A new variant needs a new cluster map format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TopicUse {
    /// The subscription reads the topic's messages.
    Read(TopicId),
    /// The subscription publishes routed messages or dead letters to the topic.
    Publish(TopicId),
}

/// The caller with whose permission a subscription reads or publishes to a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The caller.
    pub caller: Caller,
    /// The caller's group that had the permission. The membership is never rechecked, because only a token shows it.
    pub group: Option<Caller>,
}

/// An owner in a backup or a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedOwner {
    /// The subscription's access to a topic that this owner is responsible for.
    pub used: TopicUse,
    /// The owner.
    pub owner: Owner,
    /// Whether the owner had lost the permission, so that this access was stopped.
    pub is_revoked: bool,
}

/// The owners of each subscription that has any.
pub type ExportedOwners = BTreeMap<SubscriptionId, Vec<ExportedOwner>>;

/// The lost permission that stops a subscription from reading or publishing to a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revoked {
    /// The subscription's owner for this topic.
    pub owner: Caller,
    /// The permission that the owner has lost.
    pub permission: Permission,
    /// The topic.
    pub topic: TopicName,
}

impl fmt::Display for Revoked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "its owner {} lacks {} on {}", self.owner, self.permission, self.topic)
    }
}

impl TopicUse {
    /// The topic.
    pub fn topic(self) -> TopicId {
        let (TopicUse::Read(topic) | TopicUse::Publish(topic)) = self;
        topic
    }

    /// The permission that this access to the topic needs.
    pub fn permission(self) -> Permission {
        match self {
            TopicUse::Read(_) => Permission::TopicsRead,
            TopicUse::Publish(_) => Permission::TopicsPublish,
        }
    }
}

/// Upper estimate of the size of a subscription's owners in a checkpoint.
impl Measure<SubscriptionId> for BTreeMap<TopicUse, Owner> {
    fn measure(&self, _: &SubscriptionId) -> u64 {
        const OVERHEAD_BYTES: usize = 24;
        let names = |owner: &Owner| std::iter::once(&owner.caller).chain(&owner.group).map(Caller::name_bytes).sum();
        self.values().map(names).map(|names: usize| names + OVERHEAD_BYTES).sum::<usize>() as u64
    }
}

/// Lists the topics that a subscription accesses: its own, its route's destinations, then its dead-letter topic.
pub(in crate::meta) fn uses<'a>(
    subscription: &'a SubscriptionInfo,
    routes: &'a Routes,
) -> impl Iterator<Item = TopicUse> + 'a {
    let destinations = routes.get(&subscription.id).into_iter().flat_map(|route| &route.to).map(|to| to.topic);
    let published = destinations.chain(subscription.dead_letter.iter().map(|policy| policy.topic));
    std::iter::once(TopicUse::Read(subscription.topic)).chain(published.map(TopicUse::Publish))
}

impl ClusterMap {
    /// The topics that a subscription uses, its own first.
    pub fn uses_of<'a>(&'a self, subscription: &'a SubscriptionInfo) -> impl Iterator<Item = TopicUse> + 'a {
        uses(subscription, &self.routes)
    }

    /// The uses without which a subscription delivers nothing: reading its topic, and publishing for its route.
    pub(in crate::meta) fn delivery_uses_of<'a>(
        &'a self,
        subscription: &'a SubscriptionInfo,
    ) -> impl Iterator<Item = TopicUse> + 'a {
        let count = 1 + self.routes.get(&subscription.id).map_or(0, |route| route.to.len());
        self.uses_of(subscription).take(count)
    }

    /// The caller with whose permission a subscription accesses a topic.
    pub fn owner_of(&self, subscription: SubscriptionId, used: TopicUse) -> Option<&Owner> {
        self.owners.get(&subscription)?.get(&used)
    }

    /// The lost permission that blocks a subscription's access to a topic; `None` if the access is allowed.
    pub fn revoked(&self, subscription: SubscriptionId, used: TopicUse) -> Option<Revoked> {
        if self.access.mode != AccessMode::Closed {
            return None;
        }
        let Owner { caller, group } = self.owner_of(subscription, used)?;
        let topic = &self.topic_by_id(used.topic())?.name;
        let permission = used.permission();
        // A retired topic was renamed, but grants still have its former name.
        let former = topic
            .as_str()
            .strip_suffix(&retired_suffix(used.topic()))
            .filter(|_| self.catalog.is_retired(used.topic()));
        let is_allowed = |caller: &Caller| {
            former
                .into_iter()
                .chain([topic.as_str()])
                .any(|name| self.access.allows(caller, permission, name).is_some())
        };
        let is_revoked = !is_allowed(caller) && !group.as_ref().is_some_and(is_allowed);
        (is_revoked && !self.is_kept_by_members(subscription, is_allowed)).then(|| Revoked {
            owner: caller.clone(),
            permission,
            topic: topic.clone(),
        })
    }

    /// Whether a subscription has members of a bus, and delivers only to callers for which `is_allowed` holds. It then
    /// gives nobody an access that they lack, so it needs no owner.
    fn is_kept_by_members(&self, subscription: SubscriptionId, is_allowed: impl Fn(&Caller) -> bool) -> bool {
        let is_pulled = !self.routes.contains_key(&subscription) && self.controls(subscription).push.is_none();
        let Some(info) = self.subscription_by_id(subscription).filter(|_| is_pulled) else { return false };
        let mut has_member = false;
        for (caller, grants) in &self.access.grants {
            for grant in grants.iter().filter(|grant| grant.pattern.matches(info.name.as_str())) {
                if grant.role.permits(Permission::SubscriptionsConsume) && !is_allowed(caller) {
                    return false;
                }
                has_member |= grant.role == Role::Member;
            }
        }
        has_member
    }

    /// Lists all owners for a backup or a mirror.
    pub fn owners_for_export(&self) -> ExportedOwners {
        let exported = |id, used, owner: &Owner| ExportedOwner {
            used,
            owner: owner.clone(),
            is_revoked: self.revoked(id, used).is_some(),
        };
        let of = |id, owners: &BTreeMap<_, _>| owners.iter().map(|(used, it)| exported(id, *used, it)).collect();
        self.owners.iter().map(|(id, owners)| (*id, of(*id, owners))).collect()
    }

    /// Drops those imported owners that lack their permission here, if the subscription is neither a route nor a push
    /// subscription. They would stop a subscription that ran in the source cluster. Dropping them is safe, because its
    /// consumers' own permissions are checked, and a key with the owner's name may belong to somebody else here.
    ///
    /// An import from this same cluster keeps all owners, because there a missing permission was revoked on purpose.
    pub fn drop_owners_that_stop_pulls(&self, subscription: &SubscriptionInfo, owners: &mut Vec<ExportedOwner>) {
        let is_from_here = self.imports.get(&subscription.topic).is_some_and(|it| Some(it.origin.cluster) == self.id);
        if is_from_here || self.routes.contains_key(&subscription.id) || self.controls(subscription.id).push.is_some() {
            return;
        }
        owners.retain(|ExportedOwner { used, owner, is_revoked }| {
            let Some(topic) = self.topic_by_id(used.topic()) else { return true };
            let mut callers = std::iter::once(&owner.caller).chain(&owner.group);
            *is_revoked || callers.any(|it| self.access.allows(it, used.permission(), topic.name.as_str()).is_some())
        });
    }

    /// The lost permission that blocks a subscription's deliveries: to read its topic, or to publish to a destination
    /// of its route.
    pub fn delivery_revoked(&self, subscription: &SubscriptionInfo) -> Option<Revoked> {
        self.delivery_uses_of(subscription).find_map(|used| self.revoked(subscription.id, used))
    }

    /// The lost permission that blocks a subscription's deliveries. If there is none, the one that blocks its dead
    /// letters.
    pub fn any_revoked(&self, subscription: &SubscriptionInfo) -> Option<Revoked> {
        self.uses_of(subscription).find_map(|used| self.revoked(subscription.id, used))
    }
}

impl MetaMachine {
    /// The topics that the subscription with this name uses.
    pub(in crate::meta) fn uses_by_name(&self, name: &str) -> Vec<TopicUse> {
        self.subscriptions.table.get(name).into_iter().flat_map(|it| uses(it, &self.routes)).collect()
    }

    /// Makes the caller the owner of each [`TopicUse`] of a subscription, except those in `kept`. Returns whether any
    /// owner changed.
    pub(in crate::meta) fn record_owner(&mut self, name: &str, kept: &[TopicUse], attribution: &Attribution) -> bool {
        let subscription = self.subscriptions.table.get(name).map(|it| it.id);
        let (Some(subscription), Some((caller, groups))) = (subscription, attribution.identities.split_first()) else {
            return false;
        };
        let mut is_changed = false;
        for used in self.uses_by_name(name).into_iter().filter(|used| !kept.contains(used)) {
            let Some(topic) = self.topic_name(used.topic()) else { continue };
            let is_allowed = |caller: &&Caller| self.access.allows(caller, used.permission(), topic.as_str()).is_some();
            let owner = Owner { caller: caller.clone(), group: groups.iter().find(is_allowed).cloned() };
            // While access control isn't enforced, a caller without the permission doesn't become the owner, or
            // enforcing it later would stop the subscription. While it is enforced, such a caller had the permission
            // when its request was checked, and has lost it since. So it does become the owner.
            if self.access.mode != AccessMode::Closed && owner.group.is_none() && !is_allowed(&caller) {
                continue;
            }
            let mut owners = self.owners.get(&subscription).cloned().unwrap_or_default();
            is_changed |= owners.insert(used, owner.clone()) != Some(owner);
            Arc::make_mut(&mut self.owners).insert(subscription, owners);
        }
        is_changed
    }

    /// Replaces the owners of a subscription of a topic that is being imported. An owner that had its permission in the
    /// source cluster, but is unknown in this one, is left out, because it would stop the subscription.
    pub(in crate::meta) fn import_owners(
        &mut self,
        topic: TopicId,
        name: &SubscriptionName,
        exported: Vec<ExportedOwner>,
    ) -> Result<MetaReply, MetaRejected> {
        let present = self.subscriptions.table.get(name).filter(|it| it.topic == topic);
        let id = present.ok_or_else(|| SubscriptionRejected::NotFound { name: name.clone() })?.id;
        let is_from_here = self.imports.get(&topic).is_some_and(|import| Some(import.origin.cluster) == self.id);
        let uses = self.uses_by_name(name.as_str());
        let access = &self.access;
        let is_kept = |ExportedOwner { used, owner, is_revoked }: &ExportedOwner| {
            let Some(topic) = self.topic_name(used.topic()).filter(|_| uses.contains(used)) else { return false };
            let mut callers = std::iter::once(&owner.caller).chain(&owner.group);
            let has_key = matches!(&owner.caller, Caller::Key(key) if access.keys.contains_key(key));
            *is_revoked
                || if access.mode == AccessMode::Closed {
                    is_from_here || has_key || callers.any(|caller| access.grants_of(caller).next().is_some())
                } else {
                    callers.any(|caller| access.allows(caller, used.permission(), topic.as_str()).is_some())
                }
        };
        let new: BTreeMap<_, _> = exported.into_iter().filter(is_kept).map(|it| (it.used, it.owner)).collect();
        let new = Some(new).filter(|new| !new.is_empty());
        let is_changed = self.owners.get(&id) != new.as_ref();
        if is_changed {
            Arc::make_mut(&mut self.owners).set(id, new);
        }
        Ok(self.reply_with_version(is_changed))
    }

    /// Drops the owners for topics that their subscription no longer accesses.
    pub(in crate::meta) fn prune_owners(&mut self) {
        let before = Arc::clone(&self.owners);
        for (id, owners) in before.iter() {
            let subscription = self.subscriptions.table.with_id(*id);
            let is_used =
                |used: &TopicUse| subscription.is_some_and(|it| uses(it, &self.routes).any(|other| other == *used));
            if !owners.keys().all(is_used) {
                let mut kept = owners.clone();
                kept.retain(|used, _| is_used(used));
                Arc::make_mut(&mut self.owners).set(*id, Some(kept).filter(|kept| !kept.is_empty()));
            }
        }
    }
}
