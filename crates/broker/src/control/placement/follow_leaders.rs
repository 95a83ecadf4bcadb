//! Learns from the other nodes which groups they lead, for groups without a replica on this node, and which version of
//! the cluster map they have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use quorate_model::{GroupId, NodeId, Reason, ReplicaId};
use quorate_proto::internal::WatchLeadersRequest;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::debug;

use super::lost_leaders;
use crate::platform::background::Pauses;
use crate::platform::deadline::Deadline;
use crate::platform::error::reason_of;
use crate::platform::failure::{FailureSignal, NodeFailure};
use crate::platform::limits::{MAP_FETCH_DELAY, PEER_CALL_TIMEOUT, RETRY_PAUSE};
use crate::routing::cluster::Cluster;
use crate::routing::leaders::KnownLeader;
use crate::routing::led_groups::LedGroups;
use crate::routing::map::{ask, jittered};
use crate::routing::peers::Traffic;
use crate::routing::router::Router;

/// How long a leader that was removed from the cache stays out of it, although its node still reports it. Requests try
/// other replicas meanwhile.
const REFILL_PAUSE: Duration = Duration::from_secs(1);

/// Listens to every other node of the map, for as long as the node runs.
pub(crate) async fn listen(cluster: Arc<Cluster>, alarm: FailureSignal) {
    let mut maps = cluster.map.watch();
    let mut heard: BTreeMap<NodeId, DropGuard> = BTreeMap::new();
    loop {
        let nodes: BTreeSet<NodeId> = maps.borrow_and_update().nodes.keys().copied().collect();
        heard.retain(|node, _| nodes.contains(node));
        for node in nodes.into_iter().filter(|node| *node != cluster.node) {
            heard.entry(node).or_insert_with(|| {
                let ending = CancellationToken::new();
                let context = (Arc::clone(&cluster), alarm.clone(), node);
                cluster.background.until(ending.clone()).spawn(
                    "node_watch",
                    context,
                    async |(cluster, alarm, node)| {
                        let (report, reported) = watch::channel(BTreeSet::new());
                        join(listen_to(&cluster, node, &alarm, &report), lost_leaders::watch(&cluster, node, reported))
                            .await;
                    },
                );
                ending.drop_guard()
            });
        }
        if maps.changed().await.is_err() {
            return;
        }
    }
}

/// Listens to one node, reconnecting as needed, and keeps the groups that it leads in `report`.
async fn listen_to(cluster: &Cluster, node: NodeId, alarm: &FailureSignal, report: &watch::Sender<BTreeSet<GroupId>>) {
    let mut pauses = Pauses::new(RETRY_PAUSE);
    loop {
        match cluster.peers.client(node, Traffic::Control) {
            Some(mut client) => match client.watch_leaders(WatchLeadersRequest { changes: true }).await {
                Ok(responses) => {
                    let mut responses = responses.into_inner();
                    let mut led = LedGroups::default();
                    let mut cached = cluster.router.leaders().watch();

                    while let Ok(Some(response)) =
                        refill_until(responses.message(), &cluster.router, node, &led, &mut cached).await
                    {
                        pauses.reset();
                        led.apply(&response);
                        // Record all groups, because a failed request may have removed a leader from the cache.
                        report.send_replace(record_leaders(&cluster.router, node, &led));
                        catch_up(cluster, node, response.map_version).await;
                    }
                }
                // A removed node gets no more maps, so this error is how it learns of its removal.
                Err(status) if reason_of(&status) == Some(Reason::NodeRemoved) => {
                    alarm.raise(NodeFailure::new(Reason::NodeRemoved, status.message()));
                }
                Err(status) => debug!(%node, message = status.message(), "node doesn't say what it leads"),
            },
            // The map may list the node before `Peers` has learned its address.
            None => debug!(%node, "no usable address yet"),
        }

        // Forget the leaderships of a disconnected node, so that no request is routed to it.
        report.send_replace(record_leaders(&cluster.router, node, &LedGroups::default()));
        tokio::time::sleep(jittered(pauses.next_pause())).await;
    }
}

/// Waits for a node's next report, and meanwhile keeps its last one, `led`, in the cache.
async fn refill_until<T>(
    report: impl Future<Output = T>,
    router: &Router,
    node: NodeId,
    led: &LedGroups,
    cached: &mut watch::Receiver<BTreeMap<GroupId, KnownLeader>>,
) -> T {
    let mut report = std::pin::pin!(report);
    loop {
        tokio::select! {
            biased;
            report = &mut report => return report,
            () = cache_changed(cached) => drop(record_leaders(router, node, led)),
        }
    }
}

/// Waits until the cache of leaders changes, and then for [`REFILL_PAUSE`]. A failed request or a closed replica
/// removes a leader from the cache. It must be put back from the last report, because its node reports only changes.
async fn cache_changed(cached: &mut watch::Receiver<BTreeMap<GroupId, KnownLeader>>) {
    if cached.changed().await.is_err() {
        return std::future::pending().await;
    }
    tokio::time::sleep(REFILL_PAUSE).await;
}

/// Fetches another node's newer map unless it arrives soon by itself. A replica that was removed from the metadata
/// group gets no more updates, and isn't notified.
async fn catch_up(cluster: &Cluster, node: NodeId, version: u64) {
    let by = Deadline::after(MAP_FETCH_DELAY);
    if cluster.map.current().version < version
        && cluster.map.reaching(version, by).await.is_none()
        && let Ok(Ok(Some(map))) = tokio::time::timeout(PEER_CALL_TIMEOUT, ask(node, &cluster.peers)).await
    {
        cluster.map.offer(Arc::new(map));
    }
}

/// Records `node` as the leader of the groups that have no replica here. Returns all groups that it leads.
fn record_leaders(router: &Router, node: NodeId, groups: &LedGroups) -> BTreeSet<GroupId> {
    let leaders = router.leaders();
    let is_here = |group: GroupId| router.groups().get(group).is_some();
    let mut led = BTreeSet::new();
    for (id, group) in groups.iter() {
        led.insert(id);
        if !is_here(id) {
            let leader = KnownLeader { replica: ReplicaId::new(group.replica_id), node, term: group.term };
            leaders.heard(id, leader);
        }
    }
    for group in leaders.led_by(node) {
        if !led.contains(&group) && !is_here(group) {
            leaders.forget(group);
        }
    }
    led
}

#[cfg(test)]
mod tests {
    use quorate_consensus::Leadership;
    use quorate_proto::internal::{LedGroup, WatchLeadersResponse};

    use super::*;
    use crate::routing::router::tests::isolated_router;

    #[tokio::test(start_paused = true)]
    async fn the_leader_cache_is_refilled_from_the_last_report_after_the_local_replica_closes() {
        let router = isolated_router().await;
        let group = GroupId::new(5);
        let leader = KnownLeader { replica: ReplicaId::new(7), node: NodeId::new(2), term: 3 };
        let mut led = LedGroups::default();
        let mut cached = router.leaders().watch();
        let groups = vec![LedGroup { group_id: 5, replica_id: 7, term: 3 }];
        led.apply(&WatchLeadersResponse { groups, ..WatchLeadersResponse::default() });

        // The local replica closes after the leader's last report.
        let (_, closed) = watch::channel(Leadership { leader: Some(leader.as_replica()), term: 3, is_self: false });
        router.leaders().clone().follow(group, closed).await;
        assert_eq!(router.leader(group), None);

        let next_report = tokio::time::sleep(2 * REFILL_PAUSE);
        refill_until(next_report, &router, leader.node, &led, &mut cached).await;
        assert_eq!(router.leader(group), Some(leader));
    }
}
