//! Removes the state of deleted subscriptions from partitions, once the map of the partition's leader shows the
//! deletion. Also removes their metrics.

use std::sync::Arc;

use quorate_model::{PartitionCommand, Reply, SubscriptionId};
use tracing::info;

use crate::log::led_partition::{LedPartition, PartitionTask, for_led_partitions};
use crate::platform::background::Background;
use crate::platform::error::ApiError;
use crate::platform::limits::{RETENTION_PROPOSAL_TIME, SUBSCRIPTION_CLEANUP_PERIOD};
use crate::routing::cluster::Cluster;

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>) {
    let task = PartitionTask {
        name: "subscription_cleanup",
        period: SUBSCRIPTION_CLEANUP_PERIOD,
        due: deleted_subscriptions,
        run: |partition, subscription| Box::pin(end(partition, subscription)),
    };
    for_led_partitions(tasks, cluster, task);
    tasks.every("series_cleanup", SUBSCRIPTION_CLEANUP_PERIOD, Arc::clone(cluster), |cluster, (): &mut ()| {
        cluster.metrics.forget_deleted_subscriptions(|name| cluster.map.current().subscription(name).is_some());
        Box::pin(async { Ok(()) })
    });
}

/// The deleted subscriptions that still have state in a partition. In a queue, the cleanup task ends deleted
/// subscriptions instead, because it must first find the jobs that they have left unfinished.
fn deleted_subscriptions(partition: &LedPartition<'_>) -> Vec<SubscriptionId> {
    if partition.look(|machine| machine.abandoning(&partition.map).next().is_some()) {
        return Vec::new();
    }
    partition.look(|machine| machine.subscriptions().ids().filter(|id| partition.map.has_ended(*id)).collect())
}

async fn end(partition: &LedPartition<'_>, subscription: SubscriptionId) -> Result<(), ApiError> {
    match partition.commit(&PartitionCommand::EndSubscription { subscription }, RETENTION_PROPOSAL_TIME).await? {
        Reply::Subscription(Ok(_)) => {
            info!(group = %partition.group.id(), %subscription, "a deleted subscription is forgotten");
            Ok(())
        }
        other => Err(ApiError::internal(format!("the state of subscription {subscription} stays: {other:?}"))),
    }
}
