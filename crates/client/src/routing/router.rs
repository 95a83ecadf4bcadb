//! [`Router`]: chooses the connection for every request of a client.

mod identity;
mod zones;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_types::{NodeId, Reason};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::metadata::MetadataValue;

use super::choice::{Candidates, Choice};
use super::interest::Interest;
use super::view::{ClusterView, LeaderHint, Leadership, TopicRef};
use super::watched_map::WatchedMap;
use super::watcher::Watcher;
use crate::batching::Batches;
use crate::connection::{Connection, Links};
use crate::error::{Cause, ClientError};
use crate::retry::{Deadline, RetrySettings};
use crate::span::Spans;

/// The request header that asks a node to answer `NOT_LEADER` with a leader hint instead of forwarding.
const ROUTING_KEY: &str = "quorate-routing";
const ROUTING_DIRECT: &str = "direct";

/// Whether a request goes to the leader directly or through another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RoutingMode {
    /// The node is believed to be the leader, and answers `NOT_LEADER` if it isn't.
    Direct,
    /// The node forwards the request to the leader.
    Forwarded,
}

/// The connection and routing mode for a request.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub(crate) connection: Connection,
    pub(crate) mode: RoutingMode,
    /// The partition's leader as known when the route was chosen, whether or not the route is direct.
    pub(crate) leadership: Leadership,
}

/// Number of nodes whose cluster maps are watched at once. If one freezes, the other still reports the failover.
const SEED_NODES: usize = 2;

/// Maximum number of request names whose last replier node is cached.
const REPLIERS_REMEMBERED: usize = 10_000;

#[derive(Default)]
struct SeedNodes {
    /// The nodes being watched: at most [`SEED_NODES`], one per watcher.
    watched: Vec<SeedNode>,
    /// The error that ended the most recent watch, if any.
    last_error: Option<ClientError>,
}

struct SeedNode {
    address: Arc<str>,
    /// Whether the node has sent a cluster map.
    confirmed: bool,
}

/// A client's cluster map, and its connections to the nodes in the map.
pub(crate) struct Router {
    map: WatchedMap,
    nodes: zones::KnownNodes,
    links: Links,
    /// The addresses that the caller configured. They are always tried, even if the map doesn't list them.
    bootstrap: Vec<Arc<str>>,
    seeds: Mutex<SeedNodes>,
    /// For each request name, the node whose replier answered last.
    repliers: Mutex<BTreeMap<String, NodeId>>,
    pub(crate) request_batches: Arc<Batches<pb::SendRequestRequest>>,
    pub(crate) value_batches: Arc<Batches<pb::ValueOperation>>,
    /// Notified when a watcher leaves its seed node.
    left: Notify,
    stale: Arc<Notify>,
    /// Whether the client has stopped waiting to learn the cluster id: a node has answered a watch of the cluster map,
    /// or the wait has timed out.
    is_identified: watch::Sender<bool>,
    retry: RetrySettings,
    pub(crate) spans: Spans,
    /// The end of the startup grace period, during which refused connections aren't an error. `None`: it never ends.
    may_start_until: Option<Instant>,
    ends_watchers: DropGuard,
}

impl Router {
    /// Starts to connect and to follow the cluster map, on the current tokio runtime.
    pub(crate) fn start(
        bootstrap: Vec<Arc<str>>,
        links: Links,
        retry: RetrySettings,
        startup_timeout: Duration,
        spans: Spans,
    ) -> Arc<Self> {
        let stop = CancellationToken::new();
        let stale = Arc::new(Notify::new());
        let router = Arc::new(Self {
            map: WatchedMap::new(),
            nodes: zones::KnownNodes::default(),
            links,
            bootstrap,
            seeds: Mutex::default(),
            repliers: Mutex::default(),
            request_batches: Arc::new(Batches::new()),
            value_batches: Arc::new(Batches::new()),
            left: Notify::new(),
            stale: Arc::clone(&stale),
            is_identified: watch::Sender::new(false),
            retry,
            spans,
            may_start_until: Instant::now().checked_add(startup_timeout),
            ends_watchers: stop.clone().drop_guard(),
        });
        for _ in 0..SEED_NODES {
            let links = router.links.changes();
            let interest = router.map.interest.subscribe();
            let watcher = Watcher::new(Arc::downgrade(&router), retry, links, interest, Arc::clone(&stale));
            tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.run()));
        }
        router
    }

    /// Returns the current cluster view. It has only the topics that are watched.
    pub(crate) fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.map.view.borrow())
    }

    /// Like [`Router::view`], and begins to watch a topic, so that later views have it.
    pub(crate) fn view_with(&self, topic: &str) -> Arc<ClusterView> {
        self.watch_topic(Some(topic));
        self.view()
    }

    /// Begins to watch a topic, or with `None` all topics.
    pub(crate) fn watch_topic(&self, topic: Option<&str>) {
        self.map.watch(topic);
    }

    /// Waits until the view shows whether a watched topic exists, or with `None` until it has all topics.
    pub(crate) async fn covered(&self, topic: Option<&str>) {
        self.map.covered(topic).await;
    }

    pub(crate) fn watch_view(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.map.view.subscribe()
    }

    /// Returns a handle that wakes whenever the view or a connection changes.
    pub(crate) fn watch_routes(&self) -> RouteChanges {
        RouteChanges { view: self.map.view.subscribe(), links: self.links.changes() }
    }

    pub(crate) fn close(&self) {
        self.ends_watchers.token().cancel();
        self.links.close();
    }

    pub(crate) fn retry(&self) -> RetrySettings {
        self.retry
    }

    /// Returns the best current route to a partition's leader.
    pub(crate) fn partition(&self, topic: &TopicRef, partition: u32) -> Option<Route> {
        let view = self.view();
        let leadership = view.leadership(topic, partition);
        let leader = leadership.node.and_then(|node| view.address(node));
        self.choose(&view, leader, leadership)
    }

    /// Returns a route to one of a partition's replicas, preferably a follower, and a different one for each `attempt`.
    /// A node that holds no replica forwards the request.
    pub(crate) fn replica(&self, topic: &TopicRef, partition: u32, attempt: u32) -> Option<Route> {
        let view = self.view();
        let leadership = view.leadership(topic, partition);
        let mut holders = view.replicas(topic, partition);
        holders.sort_by_key(|node| Some(*node) == leadership.node);
        if let Some(first) = (attempt as usize).checked_rem(holders.len()) {
            holders.rotate_left(first);
        }
        let addresses: Vec<&str> = holders.into_iter().filter_map(|node| view.address(node)).collect();
        // Look up every address before choosing, because a lookup starts the connection.
        let up: Vec<Connection> = addresses.iter().filter_map(|address| self.links.connection(address)).collect();
        match up.into_iter().next() {
            Some(connection) => Some(Route { connection, mode: RoutingMode::Forwarded, leadership }),
            None => self.any(),
        }
    }

    /// Returns true if the view shows the node at this address as the partition's leader.
    pub(crate) fn is_leader(&self, topic: &TopicRef, partition: u32, address: &str) -> bool {
        let view = self.view();
        view.leadership(topic, partition).node.and_then(|node| view.address(node)) == Some(address)
    }

    /// Returns a route to any reachable node, for requests that every node serves or forwards.
    pub(crate) fn any(&self) -> Option<Route> {
        self.choose(&self.view(), None, Leadership::default())
    }

    /// Returns a route to the node that last answered a request of this name.
    pub(crate) fn replier(&self, name: &str) -> Option<Route> {
        let node = *self.repliers.lock().unwrap_or_else(PoisonError::into_inner).get(name)?;
        let view = self.view();
        self.choose(&view, view.address(node), Leadership::default())
    }

    pub(crate) fn learn_replier(&self, name: &str, node: NodeId) {
        let mut repliers = self.repliers.lock().unwrap_or_else(PoisonError::into_inner);
        if repliers.get(name) != Some(&node) {
            repliers.insert(name.to_owned(), node);
        }
        if repliers.len() > REPLIERS_REMEMBERED {
            repliers.pop_first();
        }
    }

    /// Waits until a node is reachable and has named its cluster, or fails with the reasons why none is reachable.
    pub(crate) async fn any_by(&self, deadline: Deadline) -> Result<Route, ClientError> {
        let mut changes = self.watch_routes();
        let reachable = async {
            loop {
                match self.any() {
                    Some(route) if *self.is_identified.borrow() => return route,
                    Some(_) => Box::pin(self.identified(deadline)).await,
                    None => changes.changed().await,
                }
            }
        };
        self.unless_absent(deadline, reachable).await
    }

    /// Waits for `awaited`. Fails at the deadline, or earlier if no node was ever reached and no node listens at any
    /// known address. A cluster that was reached before may come back, so it gets the full deadline.
    pub(crate) async fn unless_absent<T>(
        &self,
        deadline: Deadline,
        awaited: impl Future<Output = T>,
    ) -> Result<T, ClientError> {
        let absent = async {
            match self.may_start_until {
                Some(until) => tokio::time::sleep_until(until).await,
                None => std::future::pending().await,
            }
            let mut links = self.links.changes();
            while !self.links.are_all_absent() {
                // This fails only without a sender, and `self.links` holds the sender.
                let _ = links.changed().await;
            }
        };
        tokio::select! {
            biased;
            answer = awaited => Ok(answer),
            () = self.links.closed.cancelled() => Err(ClientError::closed("client")),
            () = absent => Err(self.nothing_reachable()),
            () = tokio::time::sleep_until(deadline.instant()) => Err(self.nothing_reachable()),
        }
    }

    /// Waits for a connection to this address. The connection may be one that doesn't carry the API key.
    pub(crate) async fn connection_to(&self, address: &str) -> Connection {
        let mut changes = self.watch_routes();
        loop {
            if let Some(connection) = self.links.any_connection(address) {
                return connection;
            }
            changes.changed().await;
        }
    }

    /// The reason why there is no connection to this address, if an attempt has failed.
    pub(crate) fn connection_failure(&self, address: &str) -> Option<String> {
        self.links.failure(address)
    }

    /// Updates the router after a failed request: replaces a broken connection, and applies a `NOT_LEADER` hint to the
    /// view.
    pub(crate) fn learn(&self, route: &Route, topic: &TopicRef, partition: u32, error: &ClientError) {
        if error.is_transport() {
            self.links.suspect(&route.connection);
        }
        if error.is(Reason::NotLeader) {
            self.map.update(|view| match LeaderHint::from_metadata(error.metadata()) {
                Some(hint) => view.hinted(topic, partition, &hint),
                None if route.mode == RoutingMode::Direct => view.denied(topic, partition, route.leadership.node?),
                None => None,
            });
        }
    }

    /// Returns true if a node reports a topic or partition as missing while the client's map has the topic. That node's
    /// metadata is only lagging.
    pub(crate) fn is_metadata_lag(&self, topic: &TopicRef, error: &ClientError) -> bool {
        let not_found = error.is(Reason::TopicNotFound) || error.is(Reason::PartitionNotFound);
        not_found && self.view().partition_count(topic).is_some()
    }

    /// Makes an `UNAUTHENTICATED` error retryable if the key file has, or may soon get, a new key. Only a client that
    /// the cluster has served before waits for a new key. `CLUSTER_MISMATCH` is retried at another address.
    pub(crate) fn classify_refusal(&self, connection: &Connection, error: ClientError) -> ClientError {
        if error.is(Reason::ClusterMismatch) {
            self.links.mark_foreign(&connection.address, &error);
            return error.with_retry(Duration::ZERO);
        }
        if !error.is(Reason::Unauthenticated) {
            return error;
        }
        let view = self.view();
        // A cluster that enforces access control sends its map only to authenticated callers.
        let was_served = view.version > 0 || !view.cluster.is_empty();
        match connection.channel.pause_after_refusal(was_served) {
            Some(pause) => error.with_retry(pause),
            None => error,
        }
    }

    /// Asks a watcher to switch to another reachable node, because the map seems stale.
    pub(crate) fn refresh(&self) {
        self.stale.notify_one();
    }

    pub(crate) fn suspect(&self, connection: &Connection) {
        self.links.suspect(connection);
    }

    pub(crate) fn nothing_reachable(&self) -> ClientError {
        let down = self.links.describe_down();
        // If a node was reachable but refused to send the map, report its error.
        let last_error = self.seeds().last_error.clone().filter(|error| down.is_empty() || !error.retryable());
        let unreachable =
            || ClientError::new(Cause::Unreachable, format!("no node of the cluster can be reached: {down}"));
        self.mismatch().or(last_error).unwrap_or_else(unreachable)
    }

    /// Merges a node's map of the topics in `interest` into the view. Fails if the node belongs to another cluster.
    pub(crate) fn merge(&self, answer: pb::ClusterMap, interest: &Interest) -> Result<(), ClientError> {
        let id = answer.cluster_id.clone();
        let version = answer.version;
        let nodes = answer.nodes.clone();
        // The cluster id is learned before the view changes. The change wakes the requests that wait for a topic, and
        // they must carry the id.
        let outcome = self.map.merge(answer, interest, || {
            self.nodes.learn(version, &nodes);
            self.links.cluster_id.learn_from_map(&id);
        });
        let view = self.view();
        self.links
            .retain(|address| self.is_bootstrap(address) || view.nodes.values().any(|node| node.address == address));
        if outcome.is_ok() {
            nodes.iter().filter(|node| !node.reachable).for_each(|node| self.links.doubt(&node.address));
        }
        // A watcher without a seed node waits for a connection, and a lookup starts one. Otherwise, a client that needs
        // only its first node wouldn't learn of a failover while that node is frozen.
        let lacks_seed = self.seeds().watched.len() < SEED_NODES;
        if lacks_seed {
            self.addresses(&view).into_iter().for_each(|address| drop(self.links.connection_to_watch(address)));
        }
        outcome
    }

    /// Reserves a connected node that no other watcher uses, as the seed node of a watcher. Chooses the watcher's
    /// `last` node again only if no other is available.
    pub(super) fn take_seed(&self, last: Option<&Arc<str>>) -> Option<Connection> {
        let view = self.view();
        let candidates = self.addresses(&view);
        let after_last =
            last.and_then(|last| candidates.iter().position(|address| **address == **last)).map_or(0, |at| at + 1);
        let (before, after) = candidates.split_at(after_last);
        // Look up every candidate before choosing, because a lookup starts the connection.
        let up = after
            .iter()
            .chain(before)
            .filter_map(|address| self.links.connection_to_watch(address))
            .collect::<Vec<_>>();
        let mut seeds = self.seeds();
        let seed =
            up.into_iter().find(|candidate| seeds.watched.iter().all(|seed| seed.address != candidate.address))?;
        seeds.watched.push(SeedNode { address: Arc::clone(&seed.address), confirmed: false });
        Some(seed)
    }

    pub(super) fn confirm_seed(&self, address: &str) {
        if let Some(seed) = self.seeds().watched.iter_mut().find(|seed| *seed.address == *address) {
            seed.confirmed = true;
        }
        self.end_identification();
    }

    pub(super) fn leave_seed(&self, address: &str, why: Option<ClientError>) {
        match &why {
            Some(error) if error.is(Reason::ClusterMismatch) => self.links.mark_foreign(address, error),
            Some(error) if !error.is_transport() => self.end_identification(),
            _ => {}
        }
        let mut seeds = self.seeds();
        seeds.watched.retain(|seed| *seed.address != *address);
        seeds.last_error = why;
        self.left.notify_waiters();
    }

    /// Waits until a node rejects the watch of its cluster map as `UNAUTHENTICATED` or `TLS_REQUIRED`.
    pub(crate) async fn refused(&self) -> ClientError {
        let is_refusal = |why: &ClientError| why.is(Reason::Unauthenticated) || why.is(Reason::TlsRequired);
        loop {
            let left = self.left.notified();
            if let Some(why) = self.seeds().last_error.clone().filter(is_refusal) {
                return why;
            }
            left.await;
        }
    }

    fn choose(&self, view: &ClusterView, leader: Option<&str>, leadership: Leadership) -> Option<Route> {
        let seed = self.seeds().watched.iter().find(|seed| seed.confirmed).map(|seed| Arc::clone(&seed.address));
        let candidates = Candidates { leader, seed: seed.as_deref(), others: &self.addresses(view) };
        let (address, mode) = match candidates.choose(|address| self.links.is_up(address))? {
            Choice::Direct(address) => (address, RoutingMode::Direct),
            Choice::Forwarded(address) => (address, RoutingMode::Forwarded),
        };
        let connection = self.links.connection(address)?;
        Some(Route { connection, mode, leadership })
    }

    fn addresses<'a>(&'a self, view: &'a ClusterView) -> Vec<&'a str> {
        let mapped =
            view.nodes.values().map(|node| node.address.as_str()).filter(|address| !self.is_bootstrap(address));
        self.bootstrap.iter().map(|address| &**address).chain(mapped).collect()
    }

    fn is_bootstrap(&self, address: &str) -> bool {
        self.bootstrap.iter().any(|candidate| **candidate == *address)
    }

    fn seeds(&self) -> MutexGuard<'_, SeedNodes> {
        self.seeds.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Router").field("bootstrap", &self.bootstrap).finish_non_exhaustive()
    }
}

impl Route {
    /// Wraps a message in a request, with the routing header if the route is direct.
    pub(crate) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if self.mode == RoutingMode::Direct {
            request.metadata_mut().insert(ROUTING_KEY, MetadataValue::from_static(ROUTING_DIRECT));
        }
        request
    }
}

/// Notifies of changes of the view and of the connections; from [`Router::watch_routes`].
#[derive(Debug)]
pub(crate) struct RouteChanges {
    view: watch::Receiver<Arc<ClusterView>>,
    links: watch::Receiver<u64>,
}

impl RouteChanges {
    /// Waits for a change of the view or a connection. Never resolves once the router is dropped.
    pub(crate) async fn changed(&mut self) {
        let changed = tokio::select! {
            changed = self.view.changed() => changed,
            changed = self.links.changed() => changed,
        };
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
