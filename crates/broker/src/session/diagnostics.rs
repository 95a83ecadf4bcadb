//! `DiagnosticsService`: the metrics of any node, and summaries, history and findings from all nodes.

mod dead_letters;
pub(crate) mod destinations;
mod findings;
mod history;
pub(crate) mod led;
mod schedules;
mod summaries;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use quorate_model::{ClusterMap, NodeId, Reason};
use quorate_proto::internal::FetchMetricsRequest;
use quorate_proto::v1;

use super::Session;
use crate::deadline::Deadline;
use crate::error::ApiError;
use crate::routing::peers::Traffic;

/// How long a node may take to report on all the partitions that it leads.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The answers of all nodes to one request.
struct Answers<T> {
    by_node: BTreeMap<NodeId, T>,
    /// Nodes that are down, slow, or too old to know the request.
    missing: Vec<u64>,
}

impl Session {
    /// Asks all nodes at once. Doesn't wait for nodes that are known to be down.
    async fn ask_all<'a, T: Send>(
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

    pub(super) async fn handle_get_metrics(
        &self,
        request: v1::GetMetricsRequest,
        deadline: Deadline,
    ) -> Result<v1::GetMetricsResponse, ApiError> {
        let node = NodeId::new(request.node_id);
        if node == self.cluster.node {
            return Ok(self.broker.diagnostics().await);
        }
        let unknown = || ApiError::invalid(Reason::NodeNotFound, "node_id", &node, "a node of the cluster");
        let mut client = self.cluster.peers.client(node, Traffic::Records).ok_or_else(unknown)?;
        let answer =
            deadline.limit(client.fetch_metrics(FetchMetricsRequest {})).await.map_err(|_| ApiError::expired())?;
        answer.map(tonic::Response::into_inner).map_err(|status| ApiError::from_peer(node, &status))
    }
}
