//! Reconciles this node's Raft groups with the cluster map: opens the replicas placed here, and destroys removed
//! ones. Data is deleted only for a committed tombstone, never because the map omits a group.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use futures::stream::{self, StreamExt};
use quorate_consensus::{GroupSpec, OpenGroupError, Peer, RaftGroup, RaftGroups};
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::{ClusterMap, GroupId, NodeId, Reason, ReplicaId};
use quorate_storage::{Storage, StorageError};
use tracing::{info, warn};

use crate::control::membership::readiness::Readiness;
use crate::platform::background::{Background, Pauses, report_cause};
use crate::platform::failure::{FailureSignal, NodeFailure};
use crate::platform::limits::{GROUPS_AT_ONCE, RETRY_PAUSE};
use crate::platform::settings::Voter;
use crate::routing::cluster::Cluster;
use crate::routing::map::follow_own;
use crate::routing::peers::is_encrypted;

/// The task that opens and deletes this node's replicas as the cluster map changes.
pub(crate) struct Reconciler {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) groups: RaftGroups,
    pub(crate) storage: Storage,
    pub(crate) voters: Vec<Voter>,
    /// The replicas on this disk and their groups, including those that were removed while the node was down.
    pub(crate) found: BTreeMap<ReplicaId, GroupId>,
    pub(crate) readiness: Readiness,
    pub(crate) alarm: FailureSignal,
}

/// A replica on this node's disk, and its group.
type LocalReplica = (ReplicaId, GroupId);

/// The parts of the cluster map whose change makes the node save the map again.
#[derive(PartialEq, Eq)]
struct SavedMap {
    rejoin_state: Vec<u8>,
    erasure: u64,
}

/// Why a replica couldn't be opened or deleted.
#[derive(Debug, thiserror::Error)]
enum ReconcileError {
    #[error(transparent)]
    Open(#[from] OpenGroupError),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl Reconciler {
    pub(crate) async fn run(mut self) {
        let mut maps = self.cluster.map.watch();
        let mut pauses = Pauses::new(RETRY_PAUSE);
        let mut kept = None;
        // The last map whose replicas have all been opened and deleted. A new map is compared with it.
        let mut finished: Option<Arc<ClusterMap>> = None;
        loop {
            let map = Arc::clone(&maps.borrow_and_update());
            if self.was_removed(&map) {
                return;
            }

            self.announce(&map);
            // Until the raise, the partitions stay closed and the map unsaved, so that the older version can still open
            // this directory.
            if map.needs_raise() {
                self.place(&map).await;
                match maps.changed().await {
                    Ok(()) => continue,
                    Err(_) => return,
                }
            }

            // Most changes of the map concern no replica. The steps that visit every replica are skipped for them.
            let previous = finished.take().filter(|finished| has_same_placement(finished, &map));
            let is_placed = previous.is_some();
            let is_saved = previous.is_some_and(|previous| has_same_saved_state(&previous, &map));
            let (replaced, removed_replicas) =
                if is_placed { (Vec::new(), Vec::new()) } else { self.removed_replicas(&map).await };
            let saved = is_saved || self.save_map(&map, &mut kept, !removed_replicas.is_empty()).await;
            let destroyed = saved && self.destroy(&map, removed_replicas).await;
            for (replica, group) in &replaced {
                self.groups.retire(*group, *replica).await;
            }

            let opened = destroyed && (is_placed || self.open_missing(&map).await);
            if !is_placed {
                self.place(&map).await;
            }
            self.groups.set_placed_version(map.version);
            if opened {
                self.readiness.reconciled(map.version);
                finished = replaced.is_empty().then_some(map);
            }

            tokio::select! {
                changed = maps.changed() => if changed.is_err() { return },
                // Retry failures after a pause, unless a newer map arrives first.
                () = tokio::time::sleep(pauses.next_pause()), if !opened => {}
                // The rows of a replaced replica can go once its successor has caught up, or the disk is nearly full.
                // Neither brings a new map, so check again after a pause.
                () = tokio::time::sleep(RETRY_PAUSE.end), if !replaced.is_empty() => {}
            }
            if opened {
                pauses.reset();
            }
        }
    }

    /// Passes the map's nodes, id and feature level to the rest of the node.
    fn announce(&self, map: &ClusterMap) {
        // TLS comes first, so that a connection which replaces a plaintext one can't fall back to plaintext.
        self.cluster.node_tls.follow(map);
        self.cluster.peers.learn(map, self.cluster.node);
        self.groups.raise_level(map.writable_level());
        map.id.into_iter().for_each(|id| self.groups.identify(id));
        self.groups.set_peers(peers(self.cluster.node, &self.voters, map));

        // The gate opens after the Raft groups have learned the level, because they check each proposal against it.
        self.readiness.awaits_raise(map.needs_raise());
        if map.writable_level() >= OLDEST_LEVEL {
            self.cluster.gate.open();
        }
    }

    /// Stops the node, and returns true, if it was registered and is no longer in the map.
    fn was_removed(&self, map: &ClusterMap) -> bool {
        let removed = self.readiness.is_registered_before(map.version) && !map.nodes.contains_key(&self.cluster.node);
        if removed {
            let text = format!("node {} was removed from the cluster", self.cluster.node);
            self.alarm.raise(NodeFailure::new(Reason::NodeRemoved, text));
        }
        removed
    }

    /// Saves the map if the node needs it to rejoin its cluster, or is about to delete replicas. With an older map, a
    /// restart would recreate those replicas empty, and they could bootstrap their group a second time.
    ///
    /// Also saves it for each erasure, because an older map may have the settings of deleted resources.
    async fn save_map(&self, map: &ClusterMap, kept: &mut Option<SavedMap>, deletes: bool) -> bool {
        if map.version == 0 {
            return true;
        }
        let current = SavedMap { rejoin_state: map.rejoin_state(), erasure: map.erasure().number };
        if kept.as_ref() == Some(&current) && !deletes {
            return true;
        }
        let mut saved = self.storage.save_cluster_map(map.encode()).await;
        if saved.is_ok() && map.access.certificates.required {
            saved = self.storage.set_bootstrapping(false).await;
        }
        let failure = saved.err().map(|error| error.to_string());
        report_cause(&"saving the cluster map", failure.as_deref());
        if failure.is_some() {
            return false;
        }
        *kept = Some(current);
        true
    }

    async fn open_missing(&self, map: &ClusterMap) -> bool {
        let missing = map.replicas_on(self.cluster.node).filter(|local| self.groups.get(local.state.group).is_none());
        let specs: Vec<GroupSpec> = missing
            .map(|local| GroupSpec {
                group: local.state.group,
                replica: local.replica,
                kind: local.kind,
                placement: local.state.replicas.clone(),
                is_new: local.state.moves == 0 && local.state.replicas.iter().any(|first| first.id == local.replica),
            })
            .collect();
        all_done("opening replicas", specs, |spec| async {
            let group = self.groups.open(spec).await?;
            self.cluster.cleanup.set_queue_limits(&group, map);
            follow_leadership(&self.cluster.background, &self.cluster, &group);
            follow_own_map(&self.cluster.background, &self.cluster, &group);
            Ok(())
        })
        .await
    }

    /// Passes the placement to the open groups, and makes them abandon leaders that were removed.
    async fn place(&self, map: &ClusterMap) {
        for group in self.groups.list() {
            if let Some(state) = map.group(group.id()).filter(|state| !state.replicas.is_empty()) {
                group.set_placement(&state.replicas);
                group.abandon_leader_if(|leader| map.is_replica_removed(group.id(), leader)).await;
            }
        }
    }

    /// Finds the local replicas that the map has removed. Returns those whose rows are still needed, and then those
    /// that can be deleted.
    async fn removed_replicas(&mut self, map: &ClusterMap) -> (Vec<LocalReplica>, Vec<LocalReplica>) {
        let open = self.groups.list().into_iter().map(|group| (group.replica(), group.id()));
        self.found.extend(open);
        let mut needed = Vec::new();
        let mut obsolete = Vec::new();
        for (&replica, &group) in &self.found {
            if map.is_replica_removed(group, replica) || map.has_lost_topic_of(group, replica) {
                let list = if self.needs_rows(map, group, replica).await { &mut needed } else { &mut obsolete };
                list.push((replica, group));
            }
        }
        (needed, obsolete)
    }

    /// Whether the rows of a removed replica are kept, as a source for repairs of the other replicas. They are kept
    /// until the replica's successor on this node votes and has caught up, unless the disk is nearly full.
    async fn needs_rows(&self, map: &ClusterMap, group: GroupId, replica: ReplicaId) -> bool {
        let node = self.cluster.node;
        let Some(state) = map.group(group).filter(|state| state.replica_on(node).is_some()) else { return false };
        if self.groups.has_low_disk(node) {
            return false;
        }
        // A replica becomes a voter while it is still slightly behind.
        let successor = self.groups.get(group).filter(|open| open.replica() != replica);
        let applied = successor.and_then(|open| open.progress().borrow().applied_index);
        state.replicas.iter().any(|voter| voter.id == replica) || applied < self.storage.committed_index(replica).await
    }

    async fn destroy(&mut self, map: &ClusterMap, removed_replicas: Vec<LocalReplica>) -> bool {
        let groups = &self.groups;
        let destroyed = all_done("deleting replicas", removed_replicas.clone(), |(replica, group)| async move {
            if map.has_lost_topic_of(group, replica) {
                warn!(%group, %replica, "the replica's topic was lost in a restore: keeping it as a diverged copy");
                return Ok(groups.keep_as_diverged(group, replica).await?);
            }
            groups.destroy(group, replica).await?;
            info!(%group, %replica, "replica deleted: its topic is gone, or another one took its place");
            Ok(())
        })
        .await;
        if destroyed {
            removed_replicas.iter().for_each(|(replica, _)| _ = self.found.remove(replica));
        }
        destroyed
    }
}

/// Keeps a replica's leader in the node's cache of leaders, until the replica closes.
pub(crate) fn follow_leadership(tasks: &Background, cluster: &Cluster, group: &RaftGroup) {
    let context = (cluster.router.leaders().clone(), group.id(), group.watch_leadership());
    tasks.spawn("leader_cache", context, |(leaders, group, leadership)| leaders.follow(group, leadership));
}

/// If the replica belongs to the metadata group, starts the task that passes its cluster maps to the rest of the node.
pub(crate) fn follow_own_map(tasks: &Background, cluster: &Cluster, group: &RaftGroup) {
    if let Some(maps) = group.cluster_map() {
        tasks.spawn("local_map", (maps, cluster.map.clone()), |(maps, view)| follow_own(maps, view));
    }
}

/// Whether two maps have the same nodes, groups and replicas.
fn has_same_placement(old: &ClusterMap, new: &ClusterMap) -> bool {
    (&old.nodes, &old.metadata, &old.tombstones) == (&new.nodes, &new.metadata, &new.tombstones)
        && old.next_replica == new.next_replica
        && new.topics.has_same_partitions(&old.topics)
}

/// Whether two maps with the same placement certainly have the same [`SavedMap`], which takes long to encode.
fn has_same_saved_state(old: &ClusterMap, new: &ClusterMap) -> bool {
    old.version > 0 && old.id == new.id && Arc::ptr_eq(&old.access, &new.access) && old.erasure() == new.erasure()
}

/// Does `work` for each item, several at a time; true if none failed.
async fn all_done<T, W: Future<Output = Result<(), ReconcileError>>>(
    subject: &str,
    items: Vec<T>,
    work: impl Fn(T) -> W,
) -> bool {
    let outcomes = stream::iter(items).map(work).buffer_unordered(GROUPS_AT_ONCE);
    let failure = outcomes.fold(None, async |first, outcome| first.or(outcome.err())).await;
    report_cause(&subject, failure.as_ref().map(ToString::to_string).as_deref());
    failure.is_none()
}

/// The addresses of the other nodes. Those of voters come from the configuration: if all voters moved at once, the
/// map's stale addresses would keep them from ever committing a new map. The others come from the map.
///
/// A voter that the cluster has removed stays in the configuration, and is left out.
pub(crate) fn peers(this: NodeId, voters: &[Voter], map: &ClusterMap) -> BTreeMap<NodeId, Peer> {
    let store_id = |node: NodeId| map.nodes.get(&node).map(|info| info.store_id);
    let peer = |node: NodeId, address: &String| {
        let is_encrypted = is_encrypted(map, this, node);
        (node, Peer { address: address.clone(), store_id: store_id(node), is_encrypted })
    };
    let registered = map.nodes.iter().map(|(node, info)| peer(*node, &info.peer_address));
    let is_member = |node: NodeId| {
        map.metadata.replicas.is_empty() || map.metadata.replica_on(node).is_some() || map.nodes.contains_key(&node)
    };
    let configured = voters.iter().filter(|it| is_member(it.node)).map(|it| peer(it.node, &it.peer_address));
    registered.chain(configured).filter(|(node, _)| *node != this).collect()
}

#[cfg(test)]
mod tests {
    use quorate_model::{NodeInfo, Replica};

    use super::*;

    #[test]
    fn voter_addresses_come_from_the_configuration_and_others_from_the_map() {
        let registered = |port: u16| NodeInfo {
            client_address: "client:1".to_owned(),
            peer_address: format!("old:{port}"),
            store_id: u64::from(port),
            zone: String::new(),
            level: 1,
        };
        let mut map = ClusterMap::default();
        map.nodes.extend([1, 2, 4].map(|node| (NodeId::new(u64::from(node)), registered(node))));
        let voters = [1, 2, 3].map(|node| Voter { node: NodeId::new(node), peer_address: format!("new:{node}") });

        let peers = peers(NodeId::new(1), &voters, &map);
        let expected = [(2, "new:2", Some(2)), (3, "new:3", None), (4, "old:4", Some(4))];
        let expected = expected.map(|(node, address, store_id)| {
            (NodeId::new(node), Peer { address: address.to_owned(), store_id, is_encrypted: false })
        });
        assert_eq!(peers, BTreeMap::from(expected));
    }

    #[test]
    fn peers_exclude_a_removed_voter_and_include_a_voter_that_has_not_registered() {
        let replica = |node| Replica { id: ReplicaId::of_metadata_voter(node), node };
        let mut map = ClusterMap::default();
        map.metadata.replicas = [1, 3].map(NodeId::new).map(replica).into();
        let voters = [1, 2, 3].map(|node| Voter { node: NodeId::new(node), peer_address: format!("new:{node}") });
        assert_eq!(Vec::from_iter(peers(NodeId::new(1), &voters, &map).into_keys()), [NodeId::new(3)]);
    }
}
