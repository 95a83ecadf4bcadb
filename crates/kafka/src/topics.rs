//! Topics, nodes and leaders as Kafka's clients name them.

use std::sync::Arc;

use quorate_broker::Session;
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_model::{AUDIT_TOPIC, ClusterMap, NodeId, PartitionState, TopicId, TopicState};

use crate::call::{Call, Listener};

/// Looks up the topics of one request. It refreshes the cluster map at most once, when a topic is missing.
pub(crate) struct Topics<'a> {
    session: &'a Session,
    map: Arc<ClusterMap>,
    /// Whether the refresh of the cluster map has succeeded. `None` if none was tried yet.
    is_newest: Option<bool>,
}

impl<'a> Topics<'a> {
    pub(crate) fn new(call: &'a Call) -> Self {
        Self { session: &call.session, map: call.session.metadata(), is_newest: None }
    }

    /// Finds a topic by its name.
    ///
    /// # Errors
    /// `TOPIC_AUTHORIZATION_FAILED` if the caller has no permission on the name, whether or not the topic exists.
    /// `UNKNOWN_TOPIC_OR_PARTITION`, or `NOT_LEADER_OR_FOLLOWER` if the node's map may be outdated.
    pub(crate) async fn by_name(&mut self, name: &str) -> Result<Arc<TopicState>, ErrorCode> {
        let session = self.session;
        self.find(|map| match map.topic(name).filter(|topic| !is_hidden(topic)) {
            Some(topic) if session.sees(topic) => Ok(Arc::clone(topic)),
            None if session.sees_name(name) => Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
            _ => Err(ErrorCode::TOPIC_AUTHORIZATION_FAILED),
        })
        .await
    }

    /// Finds a topic by its UUID.
    ///
    /// # Errors
    /// As [`Topics::by_name`], but `UNKNOWN_TOPIC_ID` for a missing topic.
    pub(crate) async fn by_id(&mut self, id: Uuid) -> Result<Arc<TopicState>, ErrorCode> {
        let session = self.session;
        self.find(|map| match topic_id(map, id).and_then(|id| map.topic_by_id(id)).filter(|it| !is_hidden(it)) {
            Some(topic) if session.sees(topic) => Ok(Arc::clone(topic)),
            Some(_) => Err(ErrorCode::TOPIC_AUTHORIZATION_FAILED),
            None => Err(ErrorCode::UNKNOWN_TOPIC_ID),
        })
        .await
    }

    async fn find<T>(&mut self, look: impl Fn(&ClusterMap) -> Result<T, ErrorCode>) -> Result<T, ErrorCode> {
        let mut found = look(&self.map);
        if found.is_err() && self.is_newest.is_none() {
            // Another node may have just created the topic or the grant.
            self.is_newest = Some(self.session.metadata_with(|_| false).await.is_ok());
            self.map = self.session.metadata();
            found = look(&self.map);
        }
        let is_uncertain = |code| self.is_newest == Some(false) && code != ErrorCode::TOPIC_AUTHORIZATION_FAILED;
        found.map_err(|code| if is_uncertain(code) { ErrorCode::NOT_LEADER_OR_FOLLOWER } else { code })
    }
}

/// Whether a topic doesn't exist for Kafka's clients. The audit log is the only system topic with records to read.
pub(crate) fn is_hidden(topic: &TopicState) -> bool {
    topic.name.is_of_system() && topic.name.as_str() != AUDIT_TOPIC
}

/// A topic's UUID: the cluster's id, then the topic's, both big-endian.
pub(crate) fn uuid(map: &ClusterMap, topic: TopicId) -> Uuid {
    Uuid(((u128::from(cluster_number(map)) << 64) | u128::from(topic.get())).to_be_bytes())
}

/// The topic id in a UUID; `None` if it is of another cluster.
pub(crate) fn topic_id(map: &ClusterMap, id: Uuid) -> Option<TopicId> {
    let (cluster, topic) = id.0.split_first_chunk::<8>()?;
    let topic = u64::from_be_bytes(topic.try_into().ok()?);
    (u64::from_be_bytes(*cluster) == cluster_number(map)).then_some(TopicId::new(topic))
}

/// The cluster's id, as `quorate cluster status` shows it.
pub(crate) fn cluster_id(map: &ClusterMap) -> String {
    format!("{:016x}", cluster_number(map))
}

fn cluster_number(map: &ClusterMap) -> u64 {
    map.id.map_or(0, quorate_model::ClusterId::get)
}

/// A node's broker id.
pub(crate) fn broker_id(node: NodeId) -> i32 {
    i32::try_from(node.get()).unwrap_or(-1)
}

/// Where a client reaches a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) node_id: i32,
    pub(crate) host: String,
    pub(crate) port: i32,
    pub(crate) rack: Option<String>,
}

/// A node's address for the listener of this call. A node without `listen.kafka` is reached at its client address.
pub(crate) fn endpoint(call: &Call, map: &ClusterMap, node: NodeId) -> Option<Endpoint> {
    let info = map.nodes.get(&node)?;
    let dedicated = map.kafka_address(node).filter(|_| call.listener == Listener::Kafka);
    let (host, port) = host_and_port(dedicated.unwrap_or(&info.client_address))?;
    let rack = Some(info.zone.clone()).filter(|zone| !zone.is_empty());
    Some(Endpoint { node_id: broker_id(node), host: host.to_owned(), port: port.into(), rack })
}

/// Splits `host:port`. Kafka's clients expect an IPv6 address without brackets.
fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}

/// A partition's leader and its leader epoch. The epoch is the Raft term; a topic that was copied from another cluster
/// adds a base, so that its epochs exceed the original's. `None` if no leader is known, or it is unreachable.
pub(crate) fn leader(call: &Call, topic: TopicId, partition: &PartitionState) -> Option<(NodeId, i32)> {
    let (node, term) = call.session.known_leader(partition.group)?;
    Some((node, call.session.metadata().leader_epoch(topic, term)))
}

#[cfg(test)]
mod tests {
    use quorate_model::ClusterId;

    use super::*;

    #[test]
    fn a_uuid_names_a_topic_only_in_its_own_cluster() {
        let mut map = ClusterMap::default();
        let topic = TopicId::new(7).keyed();
        map.id = Some(ClusterId::new(0x0102));
        let id = uuid(&map, topic);
        assert_eq!(id.0, [0, 0, 0, 0, 0, 0, 1, 2, 0, 0x10, 0, 0, 0, 0, 0, 7]);
        assert_eq!(topic_id(&map, id), Some(topic));
        map.id = Some(ClusterId::new(3));
        assert_eq!(topic_id(&map, id), None);
    }

    #[test]
    fn an_ipv6_host_loses_its_brackets() {
        assert_eq!(host_and_port("[2001:db8::1]:9092"), Some(("2001:db8::1", 9092)));
        assert_eq!(host_and_port("node.example.com:50051"), Some(("node.example.com", 50051)));
    }
}
