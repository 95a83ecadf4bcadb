//! Creates the state of a queue's new subscription that names no start position. It starts with the jobs that no
//! consumer has handled, so the partition's leader must first know which those are (docs/design/retention.md).
//!
//! A queue's messages are called *jobs*, and a job is *handled* once any consumer has acknowledged it. To *begin* a
//! subscription is to create its state in a partition.

use quorate_consensus::RaftGroup;
use quorate_model::{ClusterMap, PartitionCommand, SubscriptionId};
use tokio::time::{sleep, timeout};

use crate::platform::error::ApiError;
use crate::platform::limits::SETTLEMENT_TIMEOUT;
use crate::routing::cluster::Cluster;
use crate::routing::router::LEADER_POLL;

/// Returns the command that begins a subscription with the unhandled jobs, or `None` if the subscription has begun or
/// names a start. Returns `Err` if the caller must try again, because the cluster map or the partition's cleanup lags.
fn next_step(
    cluster: &Cluster,
    map: &ClusterMap,
    group: &RaftGroup,
    id: SubscriptionId,
) -> Result<Option<PartitionCommand>, ()> {
    if map.has_ended(id) || group.look(|machine| machine.subscriptions().get(id).is_some()) != Some(false) {
        return Ok(None);
    }
    let info = map.subscription_by_id(id).ok_or(())?;
    // The cleanup must first mark the unfinished jobs of deleted subscriptions as abandoned. If it did so later, it
    // would also mark jobs that the new subscription has acknowledged by then.
    if group.look(|machine| machine.abandoning(map).next().is_some()) == Some(true) {
        return Err(());
    }

    let Some((partition, _)) = map.partition(group.id()).filter(|_| map.waits_for_unhandled(info)) else {
        return Ok(None);
    };
    if group.look(|machine| machine.knows_unhandled(map)) == Some(false) {
        return Err(());
    }
    Ok(Some(cluster.router.begin_subscription(map, id, info.start_of(partition.index))))
}

/// Begins a subscription if it takes the unhandled jobs and hasn't begun. Any new subscription of a queue first waits
/// for the partition's cleanup, if the topic has just become a queue, or another subscription was just deleted.
pub(super) async fn begin_with_unhandled(
    cluster: &Cluster,
    group: &RaftGroup,
    label: &str,
    subscription: SubscriptionId,
) -> Result<(), ApiError> {
    let begin = async {
        while group.leadership().is_self {
            match next_step(cluster, &cluster.map.current(), group, subscription) {
                Ok(None) => return Ok(()),
                Ok(Some(command)) => {
                    let begun = group.propose(command.encode()).await;
                    return begun.map(drop).map_err(|error| ApiError::from_barrier(error, label));
                }
                Err(()) => sleep(LEADER_POLL).await,
            }
        }
        Err(ApiError::no_leader(label))
    };
    timeout(SETTLEMENT_TIMEOUT, begin).await.unwrap_or_else(|_| Err(ApiError::no_leader(label)))
}
