//! Removes the state of deleted subscriptions from partitions, once the map of the partition's leader shows the
//! deletion. Also removes their metrics.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use quorate_consensus::{RaftGroup, RaftGroups};
use quorate_model::{ClusterMap, PartitionCommand, Reply, SubscriptionId};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info};

use crate::limits::{GROUPS_AT_ONCE, RETENTION_PROPOSAL_TIME, SUBSCRIPTION_CLEANUP_PERIOD};
use crate::metrics::Metrics;

pub(crate) struct SubscriptionCleanup {
    pub(crate) groups: RaftGroups,
    pub(crate) map: watch::Receiver<Arc<ClusterMap>>,
    pub(crate) metrics: Arc<Metrics>,
}

impl SubscriptionCleanup {
    /// Runs for as long as the node does.
    pub(crate) async fn run(self) {
        let mut period = tokio::time::interval(SUBSCRIPTION_CLEANUP_PERIOD);
        period.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            period.tick().await;
            self.metrics.forget_deleted_subscriptions(|name| self.map.borrow().subscription(name).is_some());
            stream::iter(self.due())
                .for_each_concurrent(
                    GROUPS_AT_ONCE,
                    |(group, subscription)| async move { end(&group, subscription).await },
                )
                .await;
        }
    }

    /// Deleted subscriptions that still have state in a partition that this node leads.
    fn due(&self) -> Vec<(RaftGroup, SubscriptionId)> {
        let map = Arc::clone(&self.map.borrow());
        let led = self.groups.list().into_iter().filter(|group| group.leadership().is_self);
        led.flat_map(|group| {
            let known: Vec<_> = group.look(|machine| machine.subscriptions().ids().collect()).unwrap_or_default();
            let ended = known.into_iter().filter(|subscription| map.has_ended(*subscription));
            ended.map(|subscription| (group.clone(), subscription)).collect::<Vec<_>>()
        })
        .collect()
    }
}

/// Removes a subscription's state. A failure is retried in the next period, by the leader at that time.
async fn end(group: &RaftGroup, subscription: SubscriptionId) {
    let command = PartitionCommand::EndSubscription { subscription };
    match tokio::time::timeout(RETENTION_PROPOSAL_TIME, group.propose(command.encode())).await {
        Ok(Ok(Reply::Subscription(Ok(_)))) => {
            info!(group = %group.id(), %subscription, "a deleted subscription is forgotten")
        }
        other => debug!(group = %group.id(), %subscription, ?other, "forgetting a subscription has to wait"),
    }
}
