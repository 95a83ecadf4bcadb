//! The one list of everything that the broker runs with the permissions of an owner.
//!
//! The findings about missing owners, restores and promotions all read this list. It follows the
//! [inventory](crate::inventory), so a new kind of replicated state doesn't compile until the list names it.

use serde::Serialize;

use super::schedules::Schedule;
use super::{ClusterMap, SubscriptionInfo, TopicUse};
use crate::access::is_redrive;
use crate::ids::TopicId;
use crate::inventory::State;
use crate::names::ScheduleName;

/// A kind of resource that the broker runs with an owner's permissions. The variants are sorted by how much they do
/// without any client, the most first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum OwnedKind {
    /// A schedule.
    Schedule,
    /// A subscription whose messages the broker posts to a URL.
    PushSubscription,
    /// A route.
    Route,
    /// A subscription with consumers.
    Subscription,
}

/// A resource that acts for an owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedResource {
    /// The kind of the resource.
    pub kind: OwnedKind,
    /// The resource's name. It is unique only with the kind, because a schedule can have the name of a subscription.
    pub name: String,
    /// The topic that the resource belongs to. It is copied and deleted together with that topic.
    pub topic: TopicId,
    /// How many of the resource's [uses of topics](TopicUse) have an owner.
    pub owned_uses: usize,
    /// Whether the resource reads or publishes to a topic without an owner. No revocation of a permission stops that.
    pub lacks_owner: bool,
    /// Whether the resource is paused. In an exported map, a schedule that is stopped also appears as paused.
    pub is_paused: bool,
    /// Whether a subscription delivers nothing, or a schedule publishes nothing, because its owner has lost a
    /// permission.
    pub is_stopped: bool,
}

impl OwnedKind {
    /// The name of the kind in a sentence.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Schedule => "schedule",
            Self::PushSubscription => "push subscription",
            Self::Route => "route",
            Self::Subscription => "subscription",
        }
    }

    /// The command of `quorate` that has `get`, `pause` and `resume` for this kind.
    pub fn command(self) -> &'static str {
        match self {
            Self::Schedule => "schedule",
            Self::PushSubscription | Self::Route | Self::Subscription => "subscription",
        }
    }

    /// The command that makes its caller the owner of a resource that has none.
    pub fn take_over_command(self, name: &str) -> String {
        match self {
            Self::Schedule => format!("quorate schedule update {name}"),
            Self::PushSubscription | Self::Route | Self::Subscription => format!("quorate subscription adopt {name}"),
        }
    }

    /// Whether the API treats the resource as a subscription.
    pub fn is_subscription(self) -> bool {
        match self {
            Self::Schedule => false,
            Self::PushSubscription | Self::Route | Self::Subscription => true,
        }
    }

    /// Whether the resource is a *sender*: it starts work without any client, so a cluster and its copy would both do
    /// that work. A route is none, because it only moves messages within its cluster.
    pub fn is_sender(self) -> bool {
        match self {
            Self::Schedule | Self::PushSubscription => true,
            Self::Route | Self::Subscription => false,
        }
    }
}

impl ClusterMap {
    /// Lists the resources that act for an owner: those of one topic, or all. They are sorted by kind and name.
    pub fn owned_resources(&self, topic: Option<TopicId>) -> Vec<OwnedResource> {
        let mut all = Vec::from_iter(State::ALL.iter().flat_map(|state| self.owned_resources_in(*state, topic)));
        all.sort_by(|one, other| (one.kind, &one.name).cmp(&(other.kind, &other.name)));
        all
    }

    /// Lists the owned resources in one kind of state. The match has no wildcard, so that a new kind of state can't
    /// stay out of the list.
    fn owned_resources_in(&self, state: State, topic: Option<TopicId>) -> Vec<OwnedResource> {
        match state {
            // The subscription that holds a topic's dead letters is the broker's own, and needs no owner.
            State::Subscriptions => match topic {
                Some(topic) => self.consumers_of(topic).map(|it| self.owned_subscription(it)).collect(),
                None => {
                    let consumers = self.subscriptions.values().filter(|it| !is_redrive(it.name.as_str()));
                    consumers.map(|it| self.owned_subscription(it)).collect()
                }
            },
            State::Schedules => {
                let selected =
                    self.schedules().iter().filter(|(_, it)| topic.is_none_or(|id| it.definition.topic == id));
                selected.map(|(name, schedule)| self.owned_schedule(name, schedule)).collect()
            }
            State::Topics
            | State::Messages
            | State::Deletions
            | State::Gaps
            | State::Owners
            | State::Positions
            | State::PendingTransactions
            | State::Catalog
            | State::GroupOffsets
            | State::Blobs
            | State::Access
            | State::Authority
            | State::AuditLog
            | State::Retries
            | State::KafkaSessions
            | State::Erasures
            | State::Statistics
            | State::Nodes => Vec::new(),
        }
    }

    fn owned_subscription(&self, subscription: &SubscriptionInfo) -> OwnedResource {
        let id = subscription.id;
        let controls = self.controls(subscription.id);
        let kind = if self.routes.contains_key(&id) {
            OwnedKind::Route
        } else if controls.push.is_some() {
            OwnedKind::PushSubscription
        } else {
            OwnedKind::Subscription
        };

        // An exported map has its owners in `exported_owners`, where each says whether its permission was revoked.
        let exported = self.exported_owners.as_ref().and_then(|all| all.get(&id));
        let exported_owner = |used: TopicUse| exported.and_then(|owners| owners.iter().find(|it| it.used == used));
        let has_owner = |used: &TopicUse| self.owner_of(id, *used).is_some() || exported_owner(*used).is_some();
        let is_revoked = |used: TopicUse| {
            self.revoked(id, used).is_some() || exported_owner(used).is_some_and(|owner| owner.is_revoked)
        };

        let owned_uses = self.uses_of(subscription).filter(has_owner).count();
        OwnedResource {
            kind,
            name: subscription.name.to_string(),
            topic: subscription.topic,
            owned_uses,
            lacks_owner: owned_uses < self.uses_of(subscription).count(),
            is_paused: controls.paused,
            is_stopped: self.delivery_uses_of(subscription).any(is_revoked),
        }
    }

    fn owned_schedule(&self, name: &ScheduleName, schedule: &Schedule) -> OwnedResource {
        OwnedResource {
            kind: OwnedKind::Schedule,
            name: name.to_string(),
            topic: schedule.definition.topic,
            owned_uses: usize::from(schedule.owner.is_some()),
            lacks_owner: schedule.owner.is_none(),
            is_paused: schedule.is_paused,
            is_stopped: self.schedule_revoked(schedule).is_some(),
        }
    }
}
