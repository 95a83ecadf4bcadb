//! [`DeletedFilters`]: remembers the filters that the subscriptions of queues had when they were deleted.
//!
//! A queue's cleanup needs such a filter to find the jobs that the subscription has left unfinished, and the cluster
//! map no longer has it by then. Without the filter, the cleanup takes every unsettled job as unfinished, which keeps
//! and reports too many jobs. An outdated filter would hide jobs, so a filter is remembered only if it was the last one
//! (docs/design/retention.md).

use std::collections::VecDeque;

use parking_lot::Mutex;
use quorate_model::meta::catalog::Kind;
use quorate_model::{ClusterMap, SubscriptionId, SubscriptionInfo};

/// The most filters that a node remembers. A further one replaces the oldest.
const FILTERS_MAX: usize = 1_000;

/// The filters of the latest deleted subscriptions, the oldest first.
#[derive(Default)]
pub(super) struct DeletedFilters(Mutex<VecDeque<(SubscriptionId, String)>>);

impl DeletedFilters {
    /// Remembers the filters of the subscriptions that were deleted between two maps. A node can miss versions of the
    /// map, and a missed version may have changed a filter. So the deletion must account for all versions in between.
    pub(super) fn note(&self, before: &ClusterMap, after: &ClusterMap) {
        if before.id != after.id || after.subscriptions.len() >= before.subscriptions.len() {
            return;
        }

        let versions = after.version.saturating_sub(before.version);
        for info in before.subscriptions.values().filter(|it| !it.filter.is_empty() && after.has_ended(it.id)) {
            if after.reports_abandoned(info.topic) && versions <= versions_of_deletion(before, info) {
                self.remember(info.id, info.filter.clone());
            }
        }
    }

    /// The last filter of a deleted subscription; `None` if it had none, or if this node doesn't know it.
    pub(super) fn get(&self, subscription: SubscriptionId) -> Option<String> {
        self.0.lock().iter().find(|(id, _)| *id == subscription).map(|(_, filter)| filter.clone())
    }

    fn remember(&self, subscription: SubscriptionId, filter: String) {
        let mut filters = self.0.lock();
        if filters.len() >= FILTERS_MAX {
            filters.pop_front();
        }
        filters.push_back((subscription, filter));
    }
}

/// By how much the deletion of a subscription raises the version of the map. The Pub/Sub API changes the subscription's
/// document in the same command, which takes a second version.
fn versions_of_deletion(map: &ClusterMap, subscription: &SubscriptionInfo) -> u64 {
    1 + u64::from(map.catalog.get(Kind::Subscription, subscription.name.as_str()).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_filter_is_forgotten_only_beyond_the_limit() {
        let filters = DeletedFilters::default();
        let remember = |number: u64| filters.remember(SubscriptionId::new(number), number.to_string());

        (0..FILTERS_MAX as u64).for_each(remember);
        assert_eq!(filters.get(SubscriptionId::new(0)).as_deref(), Some("0"));

        remember(FILTERS_MAX as u64);
        assert_eq!(filters.get(SubscriptionId::new(0)), None);
        assert_eq!(filters.get(SubscriptionId::new(1)).as_deref(), Some("1"));
    }
}
