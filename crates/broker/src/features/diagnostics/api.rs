//! `DiagnosticsService`: the metrics of any node, and summaries, history and findings from all nodes.

mod dead_letters;
mod findings;
mod history;
mod kafka_clients;
pub(crate) mod led;
mod summaries;
mod topic_facts;

use quorate_model::{NodeId, Reason};
use quorate_proto::internal::FetchMetricsRequest;
use quorate_proto::v1;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::peers::Traffic;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Returns the metrics and settings of a node.
    get_metrics(GetMetricsRequest) -> GetMetricsResponse = handle_get_metrics;
}

impl Session {
    async fn handle_get_metrics(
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
