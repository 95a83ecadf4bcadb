//! Moves leadership back to the preferred replicas after a restart, a failover or a move. A leader transfers a
//! partition once the preferred node has been healthy for a while. Transfers are limited per target, and back off from
//! one that fails (docs/design/failures.md).

mod backoff;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_consensus::{RaftGroup, TransferError};
use quorate_model::{ClusterMap, NodeId, Replica};
use tokio::time::Instant;
use tracing::{info, warn};

use self::backoff::Backoff;
use crate::platform::background::{Background, Next};
use crate::platform::limits::{IN_SYNC_ENTRIES, LEADERS_RETURNED_AT_ONCE};
use crate::routing::cluster::Cluster;

/// The time between two rounds of transfers. A round starts no transfer after half of it.
const ROUND: Duration = Duration::from_secs(1);

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>) {
    tasks.repeat("preferred_leaders", Duration::ZERO, Arc::clone(cluster), |cluster, targets| {
        Box::pin(round(cluster, targets))
    });
}

/// Makes one round of transfers. `targets` has the back-off for each other node.
async fn round(cluster: &Cluster, targets: &mut BTreeMap<NodeId, Backoff>) -> Next {
    let map = cluster.map.current();
    let groups = cluster.router.groups();
    let now = Instant::now();
    targets.retain(|node, _| map.nodes.contains_key(node));
    for node in map.nodes.keys().filter(|node| **node != cluster.node) {
        let backoff = targets.entry(*node).or_insert_with(|| Backoff::new(now));
        backoff.observe(now, groups.reachable_since(*node), groups.last_unhealthy(*node));
    }

    // The limit on transfers applies to their target, so each node sends only its part of it. If there are more nodes
    // than the limit allows transfers, they skip rounds at random.
    let senders = targets.len().max(1);
    if fastrand::usize(..senders) >= LEADERS_RETURNED_AT_ONCE || groups.has_slow_disk(cluster.node) {
        return Next::At(now + ROUND);
    }

    let is_due = |node| targets.get(&node).is_some_and(|backoff| backoff.is_over(now));
    let mut due: BTreeMap<NodeId, Vec<(RaftGroup, Replica)>> = BTreeMap::new();
    for group in groups.list() {
        if let Some(next) = successor(cluster, &map, &group, is_due) {
            due.entry(next.node).or_default().push((group, next));
        }
    }

    let share = (LEADERS_RETURNED_AT_ONCE / senders).max(1);
    let rounds = targets.iter_mut().filter_map(|(node, backoff)| Some(transfer(due.remove(node)?, share, backoff)));
    join_all(rounds).await;
    Next::At(now + ROUND)
}

/// Transfers leaderships to one node until the round is over or a transfer fails. A single transfer tests the node
/// first, and the others follow `share` at a time.
async fn transfer(mut due: Vec<(RaftGroup, Replica)>, share: usize, backoff: &mut Backoff) {
    // A group whose transfer always fails must not block the others.
    fastrand::shuffle(&mut due);
    let began = Instant::now();
    let (first, others) = due.split_at(1);
    for batch in [first].into_iter().chain(others.chunks(share)).take_while(|_| began.elapsed() < ROUND / 2) {
        let outcomes = join_all(batch.iter().map(|(group, next)| group.transfer_leader(Some(next.id)))).await;
        for ((group, next), outcome) in batch.iter().zip(outcomes) {
            match outcome {
                Ok(leader) if leader == next.id => {
                    backoff.on_transfer(Instant::now());
                    info!(group = %group.id(), to = %next.node, "leadership moved to the preferred replica");
                }
                Err(TransferError::NotLeader | TransferError::Stopped | TransferError::NoTarget) => {}
                Err(TransferError::Unreachable) => return,
                Ok(_) | Err(TransferError::Timeout(_)) => {
                    let pause = backoff.on_failure(Instant::now());
                    return warn!(group = %group.id(), to = %next.node, ?pause, "the preferred replica didn't take over");
                }
            }
        }
    }
}

/// The replica that should take over a group led here, if any: the first by zone and placement that is healthy and in
/// sync, and whose node isn't draining and has a disk that is neither slow nor nearly full.
pub(super) fn successor(
    cluster: &Cluster,
    map: &ClusterMap,
    group: &RaftGroup,
    is_healthy: impl Fn(NodeId) -> bool,
) -> Option<Replica> {
    let groups = cluster.router.groups();
    let state = map.group(group.id()).filter(|_| group.leadership().is_self)?;
    // A replica move handles leadership itself.
    if state.moving.is_some() && !groups.has_slow_disk(cluster.node) {
        return None;
    }
    let may_lead =
        |node| !map.draining.contains_key(&node) && !groups.has_low_disk(node) && !groups.has_slow_disk(node);
    let first = map.by_preference(&state.replicas).into_iter().find(|replica| {
        may_lead(replica.node)
            && (replica.node == cluster.node || (is_healthy(replica.node) && is_in_sync(group, replica)))
    })?;
    (first.node != cluster.node).then_some(first)
}

fn is_in_sync(group: &RaftGroup, replica: &Replica) -> bool {
    group.has_answered(replica.id)
        && group.status().lag.get(&replica.id).is_some_and(|entries| *entries <= IN_SYNC_ENTRIES)
}
