//! [`DeletedFilters`]: remembers the filters that the subscriptions of queues had when they were deleted.
//!
//! A queue's cleanup needs such a filter to find the jobs that the subscription has left unfinished, and the cluster
//! map no longer has it by then. Without the filter, the cleanup takes every unsettled job as unfinished, which keeps
//! and reports too many jobs. An outdated filter would hide jobs, so a filter is remembered only if it was the last one
//! (docs/design/retention.md).

use std::collections::VecDeque;

use parking_lot::Mutex;
use quorate_model::{ClusterMap, SubscriptionId};

/// The most filters that a node remembers. A further one replaces the oldest.
const FILTERS_MAX: usize = 1_000;

/// The filters of the latest deleted subscriptions, the oldest first.
#[derive(Default)]
pub(super) struct DeletedFilters(Mutex<VecDeque<(SubscriptionId, String)>>);

impl DeletedFilters {
    /// Remembers the filters of the subscriptions that were deleted between two maps. A node can miss versions of the
    /// map, and a missed version may have changed a filter. So `after` must be the version that follows `before`.
    pub(super) fn note(&self, before: &ClusterMap, after: &ClusterMap) {
        let is_next_version = before.id == after.id && after.version == before.version + 1;
        if !is_next_version || after.subscriptions.len() >= before.subscriptions.len() {
            return;
        }

        for info in before.subscriptions.values().filter(|it| !it.filter.is_empty() && after.has_ended(it.id)) {
            if after.reports_abandoned(info.topic) {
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_model::level::FEATURE_LEVEL;
    use quorate_model::meta::catalog::{CatalogCommand, Kind, ResourceChange};
    use quorate_model::meta::cleanup::CleanupChange;
    use quorate_model::meta::deduplication::TopicCommand;
    use quorate_model::meta::topic_options::TopicOptions;
    use quorate_model::{
        MetaCommand, MetaMachine, NewSubscription, NewTopic, NodeCommand, NodeId, NodeInfo, Reply, Retention,
        RetryPolicy, SubscriptionChange,
    };

    use super::*;

    const NAME: &str = "workers";
    const FIRST_FILTER: &str = "attributes:first";

    fn apply(machine: &mut MetaMachine, command: MetaCommand) {
        let reply = machine.apply(command).reply;
        assert!(matches!(reply, Reply::Meta(Ok(_))), "{reply:?}");
    }

    /// A change of the subscription as the Pub/Sub API makes it, together with the subscription's document.
    fn pubsub_command(machine: &MetaMachine, bytes: Option<Vec<u8>>, change: ResourceChange) -> MetaCommand {
        MetaCommand::Catalog(Box::new(CatalogCommand {
            kind: Kind::Subscription,
            name: NAME.to_owned(),
            expected: machine.cluster_map().catalog.get(Kind::Subscription, NAME).map(|it| it.version),
            bytes,
            owner: None,
            change: Some(change),
        }))
    }

    /// A cluster of one node, with a queue and a filtered subscription of the Pub/Sub API.
    fn cluster_with_subscription() -> MetaMachine {
        let mut machine = MetaMachine::new();
        let info = NodeInfo {
            client_address: "a:1".to_owned(),
            peer_address: "a:2".to_owned(),
            store_id: 1,
            zone: String::new(),
            level: FEATURE_LEVEL,
        };
        apply(&mut machine, MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info }));

        let queue = TopicCommand::Create(NewTopic {
            time_ms: 0,
            request_id: String::new(),
            name: "jobs".parse().unwrap(),
            partitions: 1,
            replication_factor: Some(1),
            retention: Retention::UNLIMITED,
            max_message_bytes: 1,
            labels: [].into(),
        });
        let cleanup = Some(CleanupChange { is_queue: Some(true), ..CleanupChange::default() });
        apply(&mut machine, queue.with_options(TopicOptions { cleanup, ..TopicOptions::default() }));

        let subscription = NewSubscription {
            time_ms: 0,
            request_id: String::new(),
            name: NAME.parse().unwrap(),
            topic: machine.cluster_map().topic("jobs").unwrap().id,
            start: Vec::new(),
            ack_deadline_ms: 1_000,
            retry: RetryPolicy::Immediate,
            dead_letter: None,
            ordered: false,
            filter: FIRST_FILTER.to_owned(),
            labels: [].into(),
        };
        let creation = pubsub_command(&machine, Some(vec![1]), ResourceChange::CreateSubscription(subscription));
        apply(&mut machine, creation);
        machine
    }

    /// The filter that a node remembers if it gets only the maps before and after all of `commands`.
    fn remembered_after(mut machine: MetaMachine, commands: Vec<MetaCommand>) -> Option<String> {
        let before = machine.cluster_map();
        for command in commands {
            apply(&mut machine, command);
        }

        let after = machine.cluster_map();

        let filters = DeletedFilters::default();
        filters.note(&before, &after);
        filters.get(before.subscription(NAME).unwrap().id)
    }

    fn native_deletion() -> MetaCommand {
        MetaCommand::DeleteSubscription { request_id: String::new(), name: NAME.parse().unwrap() }
    }

    #[test]
    fn a_filter_is_remembered_after_a_deletion_through_either_api_and_after_detaching() {
        let machine = cluster_with_subscription();
        let ending = |bytes| pubsub_command(&machine, bytes, ResourceChange::DeleteSubscription(NAME.parse().unwrap()));

        for command in [native_deletion(), ending(None), ending(Some(vec![2]))] {
            let remembered = remembered_after(machine.clone(), vec![command.clone()]);
            assert_eq!(remembered.as_deref(), Some(FIRST_FILTER), "{command:?}");
        }
    }

    #[test]
    fn a_filter_that_a_missed_version_has_replaced_is_not_remembered() {
        let new_filter = MetaCommand::UpdateSubscription(SubscriptionChange {
            request_id: String::new(),
            name: NAME.parse().unwrap(),
            etag: None,
            ack_deadline_ms: None,
            retry: None,
            dead_letter: None,
            filter: Some("attributes:second".to_owned()),
            labels: None,
        });

        assert_eq!(remembered_after(cluster_with_subscription(), vec![new_filter, native_deletion()]), None);
    }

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
