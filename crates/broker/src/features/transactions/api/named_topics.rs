//! Keeps a topic from being deleted while a half message names it, as a destination or for checks.
//!
//! The metadata's Raft group doesn't know of half messages, so the nodes are asked. They can miss a half message that
//! is just being stored, or whose replicas are all down. If one of its destinations is then deleted, its partition's
//! leader refuses to publish it.

use futures::future::join_all;
use quorate_consensus::RaftGroup;
use quorate_model::{NodeId, Reason, TopicId, TopicState};
use quorate_proto::internal::ListPendingRequest;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::Cluster;
use crate::routing::peers::Traffic;

/// Fails if a node that is up knows of a half message that names the topic.
pub(super) async fn check_unnamed(cluster: &Cluster, topic: &TopicState, deadline: Deadline) -> Result<(), ApiError> {
    let id = topic.id;
    let name = &topic.name;
    let deadline = deadline.within(PEER_CALL_TIMEOUT.min(deadline.remaining() / 2));
    let ask = |node: NodeId| async move {
        if node == cluster.node {
            return find_on_node(cluster, id);
        }
        let mut client = cluster.peers.client(node, Traffic::Control)?;
        let request = ListPendingRequest { topic_id: Some(id.get()), finds_naming: true, ..Default::default() };
        let answer = deadline.limit(client.list_pending(request)).await.ok()?.ok()?.into_inner();
        Some(answer.naming_handle).filter(|handle| !handle.is_empty())
    };
    let nodes: Vec<NodeId> = cluster.map.current().nodes.keys().copied().filter(|node| cluster.is_up(*node)).collect();
    let Some(handle) = join_all(nodes.into_iter().map(ask)).await.into_iter().flatten().next() else { return Ok(()) };
    let text = format!(
        "topic {name} can't be deleted: half message {handle} names it. Publish or discard that first; `quorate \
         transaction ls` lists all half messages"
    );
    Err(ApiError::new(Reason::TopicInUse, text).with("topic", name).with("handle", &handle))
}

/// Returns the handle of a half message that names the topic, from this node's replicas.
///
/// A follower answers only while its partition has no leader, because it may not have applied a decision yet. The
/// topic's own partitions count only while they can take a decision, so that a broken or unfinished copy of a topic can
/// be deleted.
pub(super) fn find_on_node(cluster: &Cluster, topic: TopicId) -> Option<String> {
    let map = cluster.map.current();
    let find = |group: RaftGroup| {
        let (primary, _) = map.partition(group.id())?;
        let has_leader = group.has_working_leader();
        let is_own = primary.topic == topic;
        let answers = if has_leader { group.leadership().is_self } else { !is_own };
        if !answers || map.is_importing(primary.topic) {
            return None;
        }
        group.look(|machine| {
            let (id, held) = machine.commits().held().iter().find(|(_, held)| held.names(topic))?;
            Some(held.handle(primary, *id).to_string())
        })?
    };
    cluster.router.groups().list().into_iter().find_map(find)
}
