//! Asks all nodes for a report, such as the status of the partitions that they lead.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use quorate_model::{ClusterMap, NodeId};

use super::Session;
use crate::platform::deadline::Deadline;

/// How long a node may take to report on all the partitions that it leads.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The answers of all nodes to one request.
pub(crate) struct Answers<T> {
    pub(crate) by_node: BTreeMap<NodeId, T>,
    /// Nodes that are down or slow.
    pub(crate) missing: Vec<u64>,
}

impl Session {
    /// Asks all nodes at once. Doesn't wait for nodes that are known to be down.
    pub(crate) async fn ask_all<'a, T: Send>(
        &self,
        map: &ClusterMap,
        deadline: Deadline,
        ask: impl Fn(NodeId) -> BoxFuture<'a, Option<T>>,
    ) -> Answers<T> {
        let deadline = deadline.within(REPORT_TIMEOUT);
        let mut calls = Vec::new();
        for node in map.nodes.keys().copied().filter(|node| self.cluster.is_up(*node)) {
            let call = ask(node);
            calls.push(async move { Some((node, deadline.limit(call).await.ok()??)) });
        }
        let by_node: BTreeMap<NodeId, T> = join_all(calls).await.into_iter().flatten().collect();
        let missing = map.nodes.keys().filter(|node| !by_node.contains_key(node)).map(|node| node.get()).collect();
        Answers { by_node, missing }
    }
}
