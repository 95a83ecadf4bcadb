//! Keeps one caller of a closed cluster from filling the metadata (docs/design/limits.md).
//!
//! A caller's *use* of a limit is what all resources take whose names it has the permission to create. Its *share* is
//! the most that it may use. From `SHARES_LEVEL` on, each limit is a third higher, so that the share of a caller who
//! is alone equals the earlier limit.
//!
//! A cluster is *closed* while it enforces access control.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::catalog::Kind;
use super::{MetaMachine, MetaRejected, TopicState};
use crate::access::{AccessMode, Caller, Permission};
use crate::legacy::SHARES_LEVEL;
use crate::limits::{
    CATALOG_BYTES_MAX, CLUSTER_PARTITIONS_MAX, OWNERS_BYTES_MAX, PUSH_BYTES_MAX, SCHEDULES_BYTES_MAX, SCHEDULES_MAX,
    SHARE_GROUPS_BYTES_MAX, SUBSCRIPTIONS_BYTES_MAX, SUBSCRIPTIONS_MAX, TOPICS_MAX,
};
use crate::reason::Reason;

/// A caller may use up to this multiple of the part of a limit that stays free. So a caller who is alone gets three
/// quarters of the limit.
pub const USED_PER_FREE: u64 = 3;

/// The most that topics, subscriptions and the catalog may take of a checkpoint. The rest is for nodes and access.
const METADATA_BYTES_MAX: u64 = 86 << 20;

/// The last bytes of [`METADATA_BYTES_MAX`], which are reserved for callers that use less than a quarter of this
/// number. The reserve is small, because a caller that is alone must be able to store nearly as much as it could before
/// there were shares.
const METADATA_BYTES_RESERVED: u64 = 2 << 20;

/// The limits that count bytes. The size of the metadata is the sum of their uses and of the topics' size.
const SIZE_LIMITS: [SharedLimit; 6] = [
    SharedLimit::SubscriptionBytes,
    SharedLimit::OwnerBytes,
    SharedLimit::PushBytes,
    SharedLimit::CatalogBytes,
    SharedLimit::ShareGroupBytes,
    SharedLimit::ScheduleBytes,
];

/// Whether a caller that uses `own` has more than its share of a limit, of which all callers together use `all`.
pub fn exceeds_share(own: u64, all: u64, limit: u64) -> bool {
    own > limit.saturating_sub(all).saturating_mul(USED_PER_FREE)
}

/// A limit of the metadata that callers share. Replies contain it, so a new variant goes at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SharedLimit {
    /// The number of topics.
    Topics,
    /// The number of partitions.
    Partitions,
    /// The number of subscriptions.
    Subscriptions,
    /// The size of the subscriptions' definitions.
    SubscriptionBytes,
    /// The size of the names of the subscriptions' owners.
    OwnerBytes,
    /// The size of the URLs and secrets of push subscriptions.
    PushBytes,
    /// The part of the catalog that schemas and snapshots may fill. The rest is reserved for topics and subscriptions.
    SchemaBytes,
    /// The size of the catalog.
    CatalogBytes,
    /// The size of the share groups' ids, settings and lists of subscriptions.
    ShareGroupBytes,
    /// The number of schedules.
    Schedules,
    /// The size of the schedules, with their messages.
    ScheduleBytes,
}

impl SharedLimit {
    /// All limits.
    pub const ALL: [Self; 11] = [
        Self::Topics,
        Self::Partitions,
        Self::Subscriptions,
        Self::SubscriptionBytes,
        Self::OwnerBytes,
        Self::PushBytes,
        Self::SchemaBytes,
        Self::CatalogBytes,
        Self::ShareGroupBytes,
        Self::Schedules,
        Self::ScheduleBytes,
    ];

    /// The limit for all callers together, in a cluster of this feature level.
    pub fn total(self, level: u32) -> u64 {
        let alone = match self {
            Self::Topics => TOPICS_MAX as u64,
            Self::Partitions => CLUSTER_PARTITIONS_MAX as u64,
            Self::Subscriptions => SUBSCRIPTIONS_MAX as u64,
            Self::SubscriptionBytes => SUBSCRIPTIONS_BYTES_MAX,
            Self::OwnerBytes => OWNERS_BYTES_MAX,
            Self::PushBytes => PUSH_BYTES_MAX,
            Self::SchemaBytes => CATALOG_BYTES_MAX / 4 * 3,
            Self::CatalogBytes => CATALOG_BYTES_MAX,
            Self::ShareGroupBytes => SHARE_GROUPS_BYTES_MAX,
            Self::Schedules => SCHEDULES_MAX,
            Self::ScheduleBytes => SCHEDULES_BYTES_MAX,
        };
        if level >= SHARES_LEVEL { alone + alone.div_ceil(USED_PER_FREE) } else { alone }
    }

    /// Infers which total `wanted` has exceeded: the one from before or from after [`SHARES_LEVEL`]. Some released
    /// errors have no field for the limit, and their messages need it.
    pub(super) fn total_below(self, wanted: u64) -> u64 {
        self.total(if wanted > self.total(SHARES_LEVEL) { SHARES_LEVEL } else { SHARES_LEVEL - 1 })
    }

    pub(super) fn reason(self) -> Reason {
        match self {
            Self::Topics => Reason::TooManyTopics,
            Self::Partitions => Reason::TooManyPartitions,
            Self::Subscriptions | Self::SubscriptionBytes | Self::OwnerBytes | Self::PushBytes => {
                Reason::TooManySubscriptions
            }
            Self::SchemaBytes | Self::CatalogBytes | Self::ShareGroupBytes | Self::Schedules | Self::ScheduleBytes => {
                Reason::CatalogFull
            }
        }
    }
}

impl fmt::Display for SharedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Topics => "the cluster's topics",
            Self::Partitions => "the cluster's partitions",
            Self::Subscriptions => "the cluster's subscriptions",
            Self::SubscriptionBytes => "the bytes of subscription definitions",
            Self::OwnerBytes => "the bytes of owners' names",
            Self::PushBytes => "the bytes of push URLs and secrets",
            Self::SchemaBytes => "the bytes of schemas and snapshots",
            Self::CatalogBytes => "the bytes of the catalog",
            Self::ShareGroupBytes => "the bytes of share groups",
            Self::Schedules => "the cluster's schedules",
            Self::ScheduleBytes => "the bytes of schedules",
        })
    }
}

impl MetaMachine {
    /// The limit for all callers together.
    pub(super) fn total(&self, limit: SharedLimit) -> u64 {
        limit.total(self.nodes.level)
    }

    /// Returns a function that tells whether any of the caller's identities has a permission for a name. Resources for
    /// which it does count as the caller's own.
    fn is_own(&self, identities: &[Caller]) -> impl Fn(Permission, &str) -> bool {
        move |permission, name| identities.iter().any(|it| self.access.allows(it, permission, name).is_some())
    }

    /// Checks a caller's shares after its change. A use that is already beyond its share may stay, but not grow.
    pub(super) fn check_shares(&self, before: &MetaMachine, identities: &[Caller]) -> Result<(), MetaRejected> {
        let Some(caller) = identities.first() else { return Ok(()) };
        let is_own = self.is_own(identities);
        // Only a grant on `*` matches the empty name. All resources count as such a caller's own, so it has no share.
        if self.nodes.level < SHARES_LEVEL
            || self.access.mode != AccessMode::Closed
            || is_own(Permission::TopicsCreate, "")
        {
            return Ok(());
        }
        for limit in SharedLimit::ALL {
            let all = self.used_by_all(limit);
            let total = self.total(limit);
            if !exceeds_share(all, all, total) {
                continue;
            }
            let wanted = self.used(limit, &is_own);
            if exceeds_share(wanted, all, total) && wanted > before.used(limit, &is_own) {
                let free = total.saturating_sub(all);
                return Err(MetaRejected::ShareExceeded { caller: caller.to_string(), limit, wanted, free });
            }
        }
        Ok(())
    }

    /// Refuses a change that would make the metadata too large for a checkpoint. The other limits don't prevent that,
    /// because none of them limits the total size of the topics' labels.
    pub(super) fn check_size(&self, before: &MetaMachine, identities: &[Caller]) -> Result<(), MetaRejected> {
        let bytes = self.estimated_bytes_of_all();
        let unreserved = METADATA_BYTES_MAX - METADATA_BYTES_RESERVED;
        if self.nodes.level < SHARES_LEVEL || bytes <= unreserved || bytes <= before.estimated_bytes_of_all() {
            return Ok(());
        }
        let is_small = self.estimated_bytes(&self.is_own(identities)) < METADATA_BYTES_RESERVED / 4;
        let limit = if is_small { METADATA_BYTES_MAX } else { unreserved };
        if bytes <= limit { Ok(()) } else { Err(MetaRejected::MetadataFull { bytes, limit }) }
    }

    /// The encoded size of the resources that `is_own` accepts.
    fn estimated_bytes(&self, is_own: &dyn Fn(Permission, &str) -> bool) -> u64 {
        let topics = self.topics.values().filter(|it| is_own(Permission::TopicsCreate, it.name.as_str()));
        let others = SIZE_LIMITS.map(|limit| self.used(limit, is_own));
        topics.map(|topic| estimated_topic_bytes(topic)).chain(others).sum()
    }

    /// The encoded size of all resources, from the running totals.
    fn estimated_bytes_of_all(&self) -> u64 {
        self.topics.bytes() + SIZE_LIMITS.into_iter().map(|limit| self.used_by_all(limit)).sum::<u64>()
    }

    /// A limit's use by all resources, from the running totals.
    fn used_by_all(&self, limit: SharedLimit) -> u64 {
        match limit {
            SharedLimit::Topics => self.topics.counts().topics,
            SharedLimit::Partitions => self.topics.counts().partitions,
            SharedLimit::Subscriptions => self.subscriptions.table.len() as u64,
            SharedLimit::SubscriptionBytes => self.subscriptions.table.bytes(),
            SharedLimit::OwnerBytes => self.owners.bytes(),
            SharedLimit::PushBytes => self.details.controls.bytes(),
            // The limit of schemas and snapshots applies to the size of the whole catalog.
            SharedLimit::SchemaBytes | SharedLimit::CatalogBytes => self.catalog.bytes(),
            SharedLimit::ShareGroupBytes => self.parts.share_groups.bytes(),
            SharedLimit::Schedules => self.parts.schedules.len() as u64,
            SharedLimit::ScheduleBytes => self.parts.schedules.bytes(),
        }
    }

    /// Sums a limit's use over the resources that `is_own` accepts, by their create permission and name.
    fn used(&self, limit: SharedLimit, is_own: &dyn Fn(Permission, &str) -> bool) -> u64 {
        let topics = self.topics.values().filter(|it| it.name.counts_against_limits());
        let topics = topics.filter(|it| is_own(Permission::TopicsCreate, it.name.as_str()));
        let subscriptions = self.subscriptions.table.values();
        let subscriptions = subscriptions.filter(|it| is_own(Permission::SubscriptionsCreate, it.name.as_str()));

        let documents = |kind: Kind, permission| self.catalog.bytes_of(kind, |name| is_own(permission, name));
        let schemas = || {
            documents(Kind::Schema, Permission::TopicsCreate)
                + documents(Kind::Snapshot, Permission::SubscriptionsCreate)
        };
        let schedules = self.parts.schedules.iter();
        let schedules = schedules.filter(|(name, _)| is_own(Permission::SubscriptionsCreate, name.as_str()));
        match limit {
            SharedLimit::Schedules => schedules.count() as u64,
            SharedLimit::ScheduleBytes => schedules.map(|(name, it)| it.bytes(name)).sum(),
            SharedLimit::Topics => topics.count() as u64,
            SharedLimit::Partitions => topics.map(|it| it.partitions.len() as u64).sum(),
            SharedLimit::Subscriptions => subscriptions.count() as u64,
            SharedLimit::SubscriptionBytes => subscriptions.map(|it| it.bytes()).sum(),
            SharedLimit::OwnerBytes => subscriptions.map(|it| self.owners.bytes_of(&it.id)).sum(),
            SharedLimit::PushBytes => {
                subscriptions.filter_map(|it| self.details.controls.get(&it.id)).map(|it| it.push_bytes()).sum()
            }
            SharedLimit::ShareGroupBytes => {
                let groups = self.parts.share_groups.iter();
                groups.filter(|(id, _)| is_own(Permission::SubscriptionsConsume, id)).map(|(id, it)| it.bytes(id)).sum()
            }
            SharedLimit::SchemaBytes => schemas(),
            SharedLimit::CatalogBytes => {
                let settings = documents(Kind::Subscription, Permission::SubscriptionsCreate);
                schemas() + settings + documents(Kind::Topic, Permission::TopicsCreate)
            }
        }
    }
}

/// The encoded size of a topic: its texts with their lengths, and allowances for its numbers.
pub(super) fn estimated_topic_bytes(topic: &TopicState) -> u64 {
    const TOPIC_BYTES: usize = 64;
    const PARTITION_BYTES: usize = 12;
    const REPLICA_BYTES: usize = 4;
    let labels: usize = topic.labels.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
    let partitions = topic.partitions.len() * (PARTITION_BYTES + REPLICA_BYTES * topic.replication_factor as usize);
    (TOPIC_BYTES + topic.name.as_str().len() + labels + partitions) as u64
}
