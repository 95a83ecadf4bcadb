//! Starts an election where a leader's node is up but its replica isn't running, for instance because it is too damaged
//! to open. Failure detection watches nodes only, so the followers would wait for that leader for ever, also after
//! their own restart.

use std::collections::BTreeSet;

use quorate_consensus::RaftGroup;
use quorate_model::{GroupId, NodeId};
use tokio::sync::watch;
use tracing::warn;

use crate::platform::limits::LOST_LEADER_PERIOD;
use crate::routing::cluster::Cluster;
use crate::routing::status::status_of;

/// Checks the groups that follow a leader on `node` against `reported`, the groups that the node itself says it leads.
pub(crate) async fn watch(cluster: &Cluster, node: NodeId, reported: watch::Receiver<BTreeSet<GroupId>>) {
    loop {
        tokio::time::sleep(LOST_LEADER_PERIOD).await;
        let suspects = unconfirmed(cluster, node, &reported.borrow());
        if suspects.is_empty() || !cluster.is_up(node) {
            continue;
        }
        // Stop following a leader whose replica the map has removed. The status below doesn't show that case, because
        // the node reports the group as sound once a healthy replica has replaced the old one.
        let map = cluster.map.current();
        for (group, _) in &suspects {
            group.abandon_leader_if(|leader| map.is_replica_removed(group.id(), leader)).await;
        }
        // The report may just be late, so confirm with the node before deposing its replica.
        let Some(status) = status_of(cluster, node).await else { continue };
        let unsound: BTreeSet<u64> = status.unsound_group_ids.into_iter().collect();
        // After a failed transfer, a replica can't restart while its disk hangs.
        let is_lost = |group: &RaftGroup| status.disk_is_slow || unsound.contains(&group.id().get());
        for (group, term) in suspects.into_iter().filter(|(group, _)| is_lost(group)) {
            warn!(group = %group.id(), %node, "the leader's replica isn't running, electing another leader");
            group.doubt_leader(term).await;
        }
    }
}

/// The local replicas that follow a leader on `node` which that node doesn't report, each with the leader's term.
fn unconfirmed(cluster: &Cluster, node: NodeId, reported: &BTreeSet<GroupId>) -> Vec<(RaftGroup, u64)> {
    let unreported = cluster.router.leaders().led_by(node).into_iter().filter(|group| !reported.contains(group));
    let following = unreported.filter_map(|group| {
        let group = cluster.router.groups().get(group)?;
        let now = group.leadership();
        (now.leader?.node == node).then_some((group, now.term))
    });
    following.collect()
}
