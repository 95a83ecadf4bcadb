//! Quotas on the number of topics, partitions, subscriptions and schemas, and on the bytes of schemas and snapshots.

use super::catalog::{Catalog, Kind};
use super::maps::{SubscriptionTable, TopicTable};
use super::{AccessRejected, ClusterMap, MetaMachine};
use crate::access::{Pattern, QuotaScope, Resource, subject};

/// The parts of the metadata that quotas count.
struct CountedResources<'a> {
    topics: &'a TopicTable,
    subscriptions: &'a SubscriptionTable,
    catalog: &'a Catalog,
    schedules: &'a super::schedules::Schedules,
}

impl CountedResources<'_> {
    /// The usage of a quota resource by the topics, subscriptions or documents that match `names`.
    fn usage(&self, names: &Pattern, resource: Resource) -> u64 {
        let topics =
            self.topics.values().filter(|it| it.name.counts_against_limits() && names.matches(it.name.as_str()));
        let documents = |kind| self.catalog.all(kind).filter(|(name, _)| names.matches(name));
        let amount = match resource {
            Resource::Topics => topics.count(),
            Resource::Partitions => topics.map(|topic| topic.partitions.len()).sum(),
            Resource::Subscriptions => {
                self.subscriptions.keys().filter(|it| names.matches(subject(it.as_str()))).count()
                    + self.schedules.keys().filter(|it| names.matches(it.as_str())).count()
            }
            Resource::Schemas => documents(Kind::Schema).count(),
            Resource::Storage => {
                documents(Kind::Schema).chain(documents(Kind::Snapshot)).map(|(_, it)| it.bytes.len()).sum()
            }
            Resource::In | Resource::Out | Resource::Requests | Resource::Connections => 0,
        };
        amount as u64
    }
}

impl ClusterMap {
    /// How much of a quota's `resource` is used by the topics, subscriptions, schedules or schemas whose names match
    /// `names`.
    pub fn count(&self, names: &Pattern, resource: Resource) -> u64 {
        let topics = &self.topics;
        let subscriptions = &self.subscriptions;
        let schedules = self.schedules();
        CountedResources { topics, subscriptions, catalog: &self.catalog, schedules }.usage(names, resource)
    }
}

impl MetaMachine {
    fn counted_resources(&self) -> CountedResources<'_> {
        let subscriptions = &self.subscriptions.table;
        let schedules = &self.parts.schedules;
        CountedResources { topics: &self.topics, subscriptions, catalog: &self.catalog, schedules }
    }

    /// Checks the quotas on a name after a change. Usage that already exceeds a limit may stay, but not grow.
    pub(super) fn check_quotas(&self, before: &MetaMachine, name: &str) -> Result<(), AccessRejected> {
        for (scope, quota) in self.access.quotas_on(&[], [name]) {
            let QuotaScope::Names(names) = scope else { continue };
            for resource in Resource::ALL.into_iter().filter(|resource| quota.get(*resource) > 0) {
                let wanted = self.counted_resources().usage(names, resource);
                let limit = quota.get(resource);
                if wanted > limit && wanted > before.counted_resources().usage(names, resource) {
                    return Err(AccessRejected::QuotaExceeded { scope: scope.clone(), resource, wanted, limit });
                }
            }
        }
        Ok(())
    }
}
