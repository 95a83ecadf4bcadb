//! Bootstraps a new cluster. An empty data directory doesn't prove that no cluster exists: the disk may have been lost,
//! or the node replaced. So the metadata group is created only after every other initial voter reports no cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{NodeId, Replica};
use quorate_proto::internal::WatchLeadersRequest;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::platform::background::Pauses;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::Cluster;
use crate::routing::map::jittered;
use crate::routing::peers::Traffic;

/// The shortest and the longest pause between two polls of the other initial voters.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Creates the metadata group once all initial voters report that no cluster exists. Returns early if one does exist:
/// registration then admits this node, or fails with the reason.
pub(crate) async fn agree(cluster: Arc<Cluster>, metadata: RaftGroup, initial_voters: Vec<Replica>) {
    let others = initial_voters.iter().map(|voter| voter.node).filter(|node| *node != cluster.node);
    let mut unconfirmed: BTreeSet<NodeId> = others.filter(|_| !is_planted(Bug::FoundedUnasked)).collect();
    let mut pauses = Pauses::new(PAUSE_MIN..PAUSE_MAX);
    while !unconfirmed.is_empty() {
        // Another initial voter has bootstrapped the group, and is replicating its log here.
        if metadata.has_entries() || cluster.map.current().version > 0 {
            return;
        }
        // A voter that has asked for votes with only the first log entry knows of no earlier cluster. That counts as
        // its answer, because it may have died since.
        let candidate = initial_voters.iter().find(|voter| Some(voter.id) == metadata.first_candidate());
        unconfirmed.retain(|node| candidate.is_none_or(|it| it.node != *node));
        let is_led = metadata.leadership().leader.is_some_and(|leader| cluster.is_up(leader.node));
        for node in unconfirmed.clone().into_iter().filter(|_| !is_led) {
            let Ok(Some(version)) = timeout(PEER_CALL_TIMEOUT, map_version(&cluster, node)).await else { continue };
            if version > 0 {
                warn!(%node, "the cluster exists already, and this node's data directory is empty");
                return;
            }
            unconfirmed.remove(&node);
        }
        if !unconfirmed.is_empty() {
            tokio::time::sleep(jittered(pauses.next_pause())).await;
        }
    }
    info!("all founders are there: founding the cluster");
    cluster.router.groups().create(metadata, initial_voters);
}

/// Asks another node for the version of its cluster map. The version is 0 if that node knows of no cluster.
async fn map_version(cluster: &Cluster, node: NodeId) -> Option<u64> {
    let asked = cluster.peers.client(node, Traffic::Control)?.watch_leaders(WatchLeadersRequest::default()).await;
    Some(asked.ok()?.into_inner().message().await.ok()??.map_version)
}
