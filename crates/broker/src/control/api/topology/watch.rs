//! `WatchCluster`: sends a client the cluster map, and then what has changed for it (docs/design/cluster-map.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::stream::{self, StreamExt};
use prost::Message as _;
use quorate_model::{ClusterMap, GroupId, Reason, TopicName};
use quorate_proto::v1;
use tokio::sync::watch;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{WATCH_PAUSE, WATCHED_TOPICS_MAX};
use crate::routing::leaders::KnownLeader;
use crate::routing::topology::{Placement, Topology, without_topics};
use crate::session::operations::streaming_operations;
use crate::session::{Responses, Session};

streaming_operations! {
    /// Like [`Session::get_cluster`], now and after every change.
    watch_cluster(WatchClusterRequest) -> WatchClusterResponse = handle_watch_cluster;
}

impl Session {
    /// Streams the current map, and then its changes, at most one response per [`WATCH_PAUSE`].
    async fn handle_watch_cluster(
        &self,
        request: v1::WatchClusterRequest,
        _: Deadline,
    ) -> Result<Responses<v1::WatchClusterResponse>, ApiError> {
        let watcher = Watcher {
            session: self.clone(),
            wants_changes: request.changes,
            names: watched_names(&request)?,
            maps: self.cluster.map.watch(),
            leaders: self.cluster.router.leaders().watch(),
            sent: None,
        };
        let responses = stream::unfold(Some(watcher), |watcher| async move {
            let mut watcher = watcher?;
            let response = watcher.next().await?;
            let watcher = response.is_ok().then_some(watcher);
            Some((response, watcher))
        });
        Ok(responses.boxed())
    }
}

/// The topics that a request names. Returns `None` if it watches all topics.
fn watched_names(request: &v1::WatchClusterRequest) -> Result<Option<BTreeSet<TopicName>>, ApiError> {
    let count = request.topics.len();
    if count > 0 && !request.only_topics {
        return Err(ApiError::invalid(Reason::InvalidArgument, "only_topics", &false, "true, as `topics` is given"));
    }
    if count > WATCHED_TOPICS_MAX {
        let expected = format!("at most {WATCHED_TOPICS_MAX} names");
        let error = ApiError::invalid(Reason::InvalidArgument, "topics", &count, &expected);
        return Err(error.with("limit", &WATCHED_TOPICS_MAX));
    }
    let names = request.topics.iter().map(|name| TopicName::parse_existing(name)).collect::<Result<_, _>>()?;
    Ok(request.only_topics.then_some(names))
}

/// The state of one client's stream of cluster maps.
struct Watcher {
    session: Session,
    wants_changes: bool,
    /// The topics that the client watches, or `None` if it watches all.
    names: Option<BTreeSet<TopicName>>,
    maps: watch::Receiver<Arc<ClusterMap>>,
    leaders: watch::Receiver<BTreeMap<GroupId, KnownLeader>>,
    /// The map that the client has; `None` before the first response.
    sent: Option<Visible>,
}

/// The part of a topology that one client watches and may see.
struct Visible {
    /// The cluster map without its topics.
    head: v1::ClusterMap,
    /// The placement of each topic, in the order of the topics' names.
    topics: Vec<Arc<Placement>>,
}

impl Watcher {
    async fn next(&mut self) -> Option<Result<v1::WatchClusterResponse, ApiError>> {
        loop {
            if self.sent.is_some() {
                tokio::select! {
                    biased;
                    () = self.session.cluster.draining.cancelled() => return Some(Err(ApiError::draining())),
                    changed = self.maps.changed() => changed.ok()?,
                    changed = self.leaders.changed() => changed.ok()?,
                }
            }
            self.maps.mark_unchanged();
            self.leaders.mark_unchanged();
            let number = self.session.broker.topologies.number();
            if self.sent.is_some() {
                // Changes during the pause are combined into one response, and watchers share one topology.
                tokio::time::sleep(WATCH_PAUSE).await;
            }
            let now = self.visible(&self.session.broker.topologies.after(number));
            let response = self.response(&now);
            self.sent = Some(now);
            if let Some(response) = response {
                return Some(Ok(response));
            }
        }
    }

    fn visible(&self, topology: &Topology) -> Visible {
        let map = &topology.map;
        let visible = |name: &TopicName| {
            let is_visible = self.session.caller.sees(map, map.topics.get(name)?);
            topology.topics.get(name).filter(|_| is_visible).cloned()
        };
        let topics = match &self.names {
            Some(names) => names.iter().filter_map(visible).collect(),
            None => topology.topics.keys().filter_map(visible).collect(),
        };
        Visible { head: without_topics(&self.session.cluster, map), topics }
    }

    /// The response that brings the client's map to `now`; `None` if the client needs none.
    fn response(&self, now: &Visible) -> Option<v1::WatchClusterResponse> {
        let Some(sent) = &self.sent else { return Some(now.whole()) };
        let follows_version = self.wants_changes && self.names.is_none();
        if now.has_same_content(sent) && (!follows_version || now.head.version == sent.head.version) {
            return None;
        }
        Some(if self.wants_changes { now.changes_since(sent) } else { now.whole() })
    }
}

impl Visible {
    /// Whether both are equal, except for the version.
    fn has_same_content(&self, other: &Self) -> bool {
        self.topics.iter().map(Arc::as_ptr).eq(other.topics.iter().map(Arc::as_ptr))
            && self.head == v1::ClusterMap { version: self.head.version, ..other.head.clone() }
    }

    fn whole(&self) -> v1::WatchClusterResponse {
        let topics = self.topics.iter().map(|topic| topic.encoded());
        let encoded_cluster = std::iter::once(self.head.encode_to_vec().into()).chain(topics).collect();
        v1::WatchClusterResponse { encoded_cluster, ..Default::default() }
    }

    fn changes_since(&self, sent: &Self) -> v1::WatchClusterResponse {
        let mut changes = self.head.clone();
        if changes.nodes == sent.head.nodes {
            changes.nodes.clear();
        }
        let mut unmatched: BTreeMap<u64, _> = sent.topics.iter().map(|topic| (topic.wire.topic_id, topic)).collect();
        for topic in &self.topics {
            match unmatched.remove(&topic.wire.topic_id) {
                Some(old) if Arc::ptr_eq(old, topic) => {}
                Some(old) => changes.topics.push(topic.changes_since(old)),
                None => changes.topics.push(topic.wire.clone()),
            }
        }
        let removed_topics = unmatched.into_values().map(|topic| topic.wire.name.clone()).collect();
        v1::WatchClusterResponse { changes: Some(changes), removed_topics, ..Default::default() }
    }
}
