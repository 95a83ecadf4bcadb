//! [`Zone`]: the replicas in a reader's zone, and which of them are fit to be read.
//!
//! The stream of a replica that is cut off or behind looks like that of an idle partition. So each node is checked
//! apart from the streams, which also keeps filters and a slow application out of the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::v1 as pb;
use quorate_proto::v1::read_response::Content;
use quorate_proto::v1::reader_service_client::ReaderServiceClient;
use quorate_types::NodeId;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::Start;
use crate::routing::{Route, Router, TopicRef};

/// A replica must reach its leader's end within this time. It is also the interval of the checks.
const LAG_MAX: Duration = Duration::from_secs(5);

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a new reader waits for the first connections to its zone.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Zone {
    name: String,
    router: Arc<Router>,
    topic: TopicRef,
    /// The partitions that are read; empty for all.
    chosen: BTreeSet<u32>,
    verdicts: Mutex<Verdicts>,
}

/// By address and partition: whether the replica is usable, and when that was found.
#[derive(Debug, Default)]
struct Verdicts(BTreeMap<(Arc<str>, u32), (bool, Instant)>);

impl Verdicts {
    /// A check that began before the last verdict doesn't replace it.
    fn record(&mut self, address: &Arc<str>, partition: u32, is_usable: bool, at: Instant) {
        let verdict = self.0.entry((Arc::clone(address), partition)).or_insert((is_usable, at));
        if verdict.1 <= at {
            *verdict = (is_usable, at);
        }
    }

    fn is_usable(&self, address: &Arc<str>, partition: u32) -> Option<bool> {
        self.0.get(&(Arc::clone(address), partition)).map(|(is_usable, _)| *is_usable)
    }
}

impl Zone {
    /// Waits briefly for the zone's nodes, and logs a warning if none can be used.
    pub(super) async fn connect(name: String, router: Arc<Router>, topic: TopicRef, chosen: BTreeSet<u32>) -> Self {
        let mut changes = router.watch_routes();
        let connected = async {
            while router.zone_routes(&name).values().any(Option::is_none) {
                changes.changed().await;
            }
        };
        let _ = timeout(CONNECT_TIMEOUT, connected).await;

        let zones = router.zones();
        if !zones.contains(&name) {
            warn!(topic = %topic.name, "reading from leaders: no node is in zone {name:?}; the zones are {zones:?}");
        } else if router.zone_routes(&name).values().all(Option::is_none) {
            warn!(topic = %topic.name, "reading from leaders: no node in zone {name:?} is available directly");
        }
        Self { name, router, topic, chosen, verdicts: Mutex::default() }
    }

    /// Returns a route to a usable replica for each of the partitions that has one.
    pub(super) fn replicas(&self, partitions: impl Iterator<Item = u32>) -> BTreeMap<u32, Route> {
        let view = self.router.view();
        let routes = self.router.zone_routes(&self.name);
        let verdicts = self.verdicts();
        let replica = |partition: u32| {
            let usable_route = |node: NodeId| {
                let route = routes.get(&node)?.as_ref()?;
                // A check overrides the map, which may come from a node that is cut off itself.
                let is_reachable = view.nodes.get(&node).is_some_and(|node| node.reachable);
                verdicts.is_usable(&route.connection.address, partition).unwrap_or(is_reachable).then_some(route)
            };
            let usable: Vec<_> = view.replicas(&self.topic, partition).into_iter().filter_map(usable_route).collect();
            let leader = view.leadership(&self.topic, partition).node.and_then(usable_route);
            let route = leader.or_else(|| Some(usable[(partition as usize).checked_rem(usable.len())?]))?;
            Some((partition, route.clone()))
        };
        partitions.filter_map(replica).collect()
    }

    /// Excludes replicas until they pass a check that begins later.
    pub(super) fn avoid(&self, route: &Route, partitions: impl IntoIterator<Item = u32>) {
        let mut verdicts = self.verdicts();
        for partition in partitions {
            verdicts.record(&route.connection.address, partition, false, Instant::now());
        }
    }

    /// Checks the zone's nodes again and again.
    pub(super) async fn supervise(self: Arc<Self>) {
        loop {
            let routes = self.router.zone_routes(&self.name);
            let checks = routes.into_iter().filter_map(|(node, route)| Some(self.check(node, route?)));
            tokio::join!(join_all(checks), sleep(LAG_MAX));
        }
    }

    /// Gets the leaders' ends through the node, which fails if it is cut off. Its replicas must then reach them.
    async fn check(&self, node: NodeId, route: Route) {
        let began = Instant::now();
        let view = self.router.view();
        let is_read = |partition: &u32| self.chosen.is_empty() || self.chosen.contains(partition);
        let is_held = |partition: &u32| view.replicas(&self.topic, *partition).contains(&node);
        let count = view.partition_count(&self.topic).unwrap_or_default();
        let partitions: Vec<u32> = (0..count).filter(is_read).filter(is_held).collect();
        if partitions.is_empty() {
            return;
        }

        let Some(due) = self.ends(&route, &partitions, pb::Consistency::Leader).await else { return };
        sleep(LAG_MAX).await;
        let Some(reached) = self.ends(&route, &partitions, pb::Consistency::Local).await else { return };
        let mut verdicts = self.verdicts();
        for partition in partitions {
            let has_caught_up = reached.get(&partition) >= due.get(&partition);
            verdicts.record(&route.connection.address, partition, has_caught_up, began);
        }
    }

    /// Asks a node for the end offsets. If it doesn't tell, its replicas are avoided.
    async fn ends(
        &self,
        route: &Route,
        partitions: &[u32],
        consistency: pb::Consistency,
    ) -> Option<BTreeMap<u32, u64>> {
        let position = |partition: &u32| pb::PartitionPosition { partition: *partition, start: None };
        let request = pb::ReadRequest {
            topic: self.topic.name.to_string(),
            partitions: partitions.iter().map(position).collect(),
            start: Some(Start::Latest.to_wire()),
            stop_at_end: true,
            consistency: consistency.into(),
            ..Default::default()
        };
        let read = async {
            let mut client = ReaderServiceClient::new(route.connection.channel.clone());
            let mut responses = client.read(route.request(request)).await.ok()?.into_inner();
            let mut ends = BTreeMap::new();
            while ends.len() < partitions.len() {
                if let Some(Content::End(end)) = responses.message().await.ok()??.content {
                    ends.insert(end.partition, end.end_offset);
                }
            }
            Some(ends)
        };
        let ends = timeout(CHECK_TIMEOUT, read).await.ok().flatten();
        if ends.is_none() {
            self.avoid(route, partitions.iter().copied());
        }
        ends
    }

    fn verdicts(&self) -> MutexGuard<'_, Verdicts> {
        self.verdicts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::{Arc, Instant, LAG_MAX, Verdicts};

    #[test]
    fn a_replica_that_has_failed_returns_only_after_a_check_that_began_later() {
        let address: Arc<str> = "node:1".into();
        let began = Instant::now();
        let mut verdicts = Verdicts::default();
        verdicts.record(&address, 0, false, began + LAG_MAX / 2);
        verdicts.record(&address, 0, true, began);
        assert_eq!([0, 1].map(|partition| verdicts.is_usable(&address, partition)), [Some(false), None]);
        verdicts.record(&address, 0, true, began + LAG_MAX);
        assert_eq!(verdicts.is_usable(&address, 0), Some(true));
    }
}
