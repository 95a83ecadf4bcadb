//! This node's copy of the cluster map. It is fed by the local replica of the metadata group or, without one, by
//! another node's `WatchMap`. A node that learns of a newer map elsewhere requests it.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::meta::difference::DIFFERENCE_FORMAT;
use quorate_model::{ClusterMap, CodecError, GroupId, NodeId, Replica};
use quorate_proto::internal::{WatchMapRequest, WatchMapResponse};
use tokio::sync::watch;
use tonic::Status;
use tracing::{debug, warn};

use super::cluster::Cluster;
use super::peers::{Peers, Traffic};
use crate::platform::background::Pauses;
use crate::platform::deadline::Deadline;
use crate::platform::limits::{MAP_CATCH_UP, RETRY_PAUSE};

/// The newest map that this node has.
#[derive(Clone)]
pub(crate) struct MapView {
    newest: Arc<watch::Sender<Arc<ClusterMap>>>,
    /// The metadata group's initial replicas, used until a map lists the current ones.
    initial_voters: Arc<[Replica]>,
}

impl MapView {
    pub(crate) fn new(recovered: ClusterMap, initial_voters: &[Replica]) -> Self {
        Self { newest: Arc::new(watch::Sender::new(Arc::new(recovered))), initial_voters: initial_voters.into() }
    }

    /// Adopts a map if it is newer than the current one. Ignores the map of another cluster, whose node may have
    /// taken a peer's address.
    pub(crate) fn offer(&self, map: Arc<ClusterMap>) {
        self.newest.send_if_modified(|newest| {
            let is_foreign = newest.id.zip(map.id).is_some_and(|(own, offered)| own != offered);
            let newer = map.version > newest.version && !is_foreign;
            if newer {
                *newest = map;
            }
            newer
        });
    }

    /// Overrides the address of a node that has moved, until a newer map arrives. The new address can't wait for its
    /// commit, because without that node there may be no majority to commit it.
    pub(crate) fn relocate(&self, node: NodeId, store_id: u64, peer_address: &str) {
        self.newest.send_if_modified(|newest| {
            let has_moved =
                newest.nodes.get(&node).is_some_and(|it| it.store_id == store_id && it.peer_address != peer_address);
            if has_moved && let Some(info) = Arc::make_mut(newest).nodes.get_mut(&node) {
                peer_address.clone_into(&mut info.peer_address);
            }
            has_moved
        });
    }

    /// Where the metadata group has its replicas.
    pub(crate) fn metadata_replicas(&self) -> Vec<Replica> {
        let map = self.newest.borrow();
        if map.metadata.replicas.is_empty() { self.initial_voters.to_vec() } else { map.metadata.replicas.clone() }
    }

    pub(crate) fn current(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.newest.borrow())
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.newest.subscribe()
    }

    /// Waits for a map of at least this version; `None` if the deadline passes first.
    pub(crate) async fn reaching(&self, version: u64, deadline: Deadline) -> Option<Arc<ClusterMap>> {
        let mut newest = self.newest.subscribe();
        let reached = newest.wait_for(|map| map.version >= version);
        let map = deadline.limit(reached).await.ok()?.ok()?;
        Some(Arc::clone(&map))
    }

    /// Looks `what` up in the current map, and waits up to a quarter second for it to appear: another node may have
    /// answered the request that created it before the new map reached this node.
    pub(crate) async fn find<T>(&self, what: impl Fn(&ClusterMap) -> Option<T>) -> Option<T> {
        if let Some(found) = what(&self.newest.borrow()) {
            return Some(found);
        }
        let mut newest = self.newest.subscribe();
        let appears = newest.wait_for(|map| what(map).is_some());
        let map = tokio::time::timeout(MAP_CATCH_UP, appears).await.ok()?.ok()?;
        what(&map)
    }
}

/// Publishes the maps of the local metadata replica, until that closes.
pub(crate) async fn follow_own(mut maps: watch::Receiver<Arc<ClusterMap>>, view: MapView) {
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        view.offer(map);
        if maps.changed().await.is_err() {
            return;
        }
    }
}

/// Follows the maps of other nodes while this one has no metadata replica. Watches one replica until the stream breaks,
/// then the next. A lagging replica is harmless: an older map never replaces a newer one.
pub(crate) async fn follow_others(cluster: Arc<Cluster>) {
    let mut pauses = Pauses::new(RETRY_PAUSE);
    let mut pause = pauses.next_pause();
    // Start at a random replica, to spread the load of nodes that start together.
    let mut turn = fastrand::usize(..1024);
    loop {
        if let Some(maps) = own_maps(&cluster) {
            closed(maps).await;
        }
        let mut others = cluster.map.metadata_replicas();
        others.retain(|replica| replica.node != cluster.node);
        turn = turn.wrapping_add(1);
        if let Some(replica) = turn.checked_rem(others.len()).and_then(|index| others.get(index)) {
            match watch_node(replica.node, &cluster.peers, &cluster.map).await {
                Ok(()) => pauses.reset(),
                Err(why) => debug!(node = %replica.node, why, "cluster map not available"),
            }
            pause = pauses.next_pause();
        }
        tokio::time::sleep(jittered(pause)).await;
    }
}

/// Watches the maps of the local metadata replica, if there is one. The watch closes with the replica.
pub(crate) fn own_maps(cluster: &Cluster) -> Option<watch::Receiver<Arc<ClusterMap>>> {
    // Return only the watch: a handle would keep the replica open.
    cluster.router.groups().get(GroupId::METADATA)?.cluster_map()
}

/// How often a node checks whether it leads the metadata group.
const LEADERSHIP_POLL: Duration = Duration::from_secs(1);

/// The cluster maps that this node gets as the leader of the metadata group.
pub(crate) struct LeadersMaps {
    cluster: Arc<Cluster>,
    maps: Option<watch::Receiver<Arc<ClusterMap>>>,
}

impl LeadersMaps {
    pub(crate) fn new(cluster: &Arc<Cluster>) -> Self {
        Self { cluster: Arc::clone(cluster), maps: None }
    }

    /// Waits until this node leads the metadata group, and returns the newest map. It returns as soon as the map
    /// changes, and otherwise after a second.
    pub(crate) async fn next(&mut self) -> Arc<ClusterMap> {
        loop {
            match &mut self.maps {
                Some(maps) if maps.has_changed().is_ok() => {
                    let _ = tokio::time::timeout(LEADERSHIP_POLL, maps.changed()).await;
                }
                // This node has no metadata replica, or the replica was replaced.
                maps => {
                    *maps = own_maps(&self.cluster);
                    if maps.is_none() {
                        tokio::time::sleep(LEADERSHIP_POLL).await;
                    }
                }
            }
            let leads = self.cluster.router.groups().get(GroupId::METADATA).is_some_and(|it| it.leadership().is_self);
            if let Some(maps) = self.maps.as_mut().filter(|_| leads) {
                return Arc::clone(&maps.borrow_and_update());
            }
        }
    }
}

/// Waits until the replica that produces these maps closes.
pub(crate) async fn closed(mut maps: watch::Receiver<Arc<ClusterMap>>) {
    while maps.changed().await.is_ok() {}
}

/// Fetches another node's current map; `None` if it can't be decoded or the node's address is unknown.
pub(crate) async fn ask(node: NodeId, peers: &Peers) -> Result<Option<ClusterMap>, Status> {
    let Some(mut client) = peers.client(node, Traffic::Control) else { return Ok(None) };
    let mut maps = client.watch_map(WatchMapRequest::default()).await?.into_inner();
    let response = maps.message().await?;
    Ok(response.and_then(|response| ClusterMap::decode(&response.cluster_map).ok()))
}

/// Follows one node's maps. Returns `Ok` if at least one arrived before the stream ended.
async fn watch_node(node: NodeId, peers: &Peers, view: &MapView) -> Result<(), String> {
    let mut client = peers.client(node, Traffic::Control).ok_or("no usable address")?;
    let response = client.watch_map(WatchMapRequest { difference_format: DIFFERENCE_FORMAT.into() }).await;
    let mut maps = response.map_err(|status| status.to_string())?.into_inner();
    let mut last: Option<Arc<ClusterMap>> = None;
    loop {
        match maps.message().await {
            Ok(Some(response)) => match decode(&response, last.as_deref()) {
                Ok(map) => view.offer(Arc::clone(last.insert(Arc::new(map)))),
                Err(error) => {
                    warn!(%node, %error, "cluster map can't be decoded");
                    return Err(error.to_string());
                }
            },
            Ok(None) if last.is_some() => return Ok(()),
            Ok(None) => return Err("stream ended before a map came".to_owned()),
            Err(_) if last.is_some() => return Ok(()),
            Err(status) => return Err(status.to_string()),
        }
    }
}

/// Converts the maps of one `WatchMap` call to its responses. All but the first are differences, if the caller can read
/// them.
pub(crate) fn encoder(request: WatchMapRequest) -> impl FnMut(Arc<ClusterMap>) -> WatchMapResponse {
    let mut last: Option<Arc<ClusterMap>> = None;
    move |map| match last
        .replace(Arc::clone(&map))
        .filter(|_| request.difference_format == u32::from(DIFFERENCE_FORMAT))
    {
        Some(base) => WatchMapResponse { difference: map.encode_difference(&base), ..WatchMapResponse::default() },
        None => WatchMapResponse { cluster_map: map.encode(), ..WatchMapResponse::default() },
    }
}

/// Decodes the map in a response. A difference is applied to `last`, the map of the previous response.
fn decode(response: &WatchMapResponse, last: Option<&ClusterMap>) -> Result<ClusterMap, CodecError> {
    match last.filter(|_| !response.difference.is_empty()) {
        Some(base) => base.with_difference(&response.difference),
        None => ClusterMap::decode(&response.cluster_map),
    }
}

/// A random duration between half of `pause` and all of it.
pub(crate) fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(0.5 + fastrand::f64() / 2.0)
}

#[cfg(test)]
mod tests {
    use quorate_model::ClusterId;

    use super::*;

    fn map(id: Option<u64>, version: u64) -> ClusterMap {
        let mut map = ClusterMap::default();
        map.id = id.map(ClusterId::new);
        map.version = version;
        map
    }

    #[test]
    fn a_watcher_of_the_cluster_map_gets_differences_only_if_it_asks_for_the_known_format() {
        for difference_format in [0, DIFFERENCE_FORMAT.into(), 200] {
            let mut encode = encoder(WatchMapRequest { difference_format });
            let [first, second] = [1, 2].map(|version| encode(Arc::new(map(Some(7), version))));
            assert_eq!(second.cluster_map.is_empty(), difference_format == u32::from(DIFFERENCE_FORMAT));
            let first = decode(&first, None).expect("a whole map");
            assert_eq!(decode(&second, Some(&first)), Ok(map(Some(7), 2)));
        }
    }

    #[test]
    fn a_newer_map_of_another_cluster_is_ignored() {
        let view = MapView::new(map(None, 1), &[]);
        for (id, version, expected) in [(7, 2, 2), (8, 9, 2), (7, 3, 3)] {
            view.offer(Arc::new(map(Some(id), version)));
            assert_eq!(view.current().version, expected, "after version {version} of cluster {id}");
        }
    }
}
