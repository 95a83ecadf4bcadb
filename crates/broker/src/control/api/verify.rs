//! `VerifyCluster` and `DeleteDivergedCopies`.

use std::time::Duration;

use quorate_model::{NodeId, PartitionState, Reason, TopicName};
use quorate_proto::internal::Comparison;
use quorate_proto::v1;

use super::placement::name;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::peers::Traffic;
use crate::routing::status::delete_diverged_copies;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// After this time, a call begins no further comparison step, and returns a page token with which the client continues.
const WORK_TIME: Duration = Duration::from_secs(2);
/// The size limit of a page token, which has three numbers, and one more for each replica that couldn't be checked.
const TOKEN_BYTES_MAX: usize = 256;

unary_operations! {
    /// Compares the replicas of partitions.
    verify_cluster(VerifyClusterRequest) -> VerifyClusterResponse = handle_verify_cluster;
    /// Deletes a node's diverged copies.
    delete_diverged_copies(DeleteDivergedCopiesRequest) -> DeleteDivergedCopiesResponse = handle_delete_diverged_copies;
}

impl Session {
    async fn handle_verify_cluster(
        &self,
        request: v1::VerifyClusterRequest,
        deadline: Deadline,
    ) -> Result<v1::VerifyClusterResponse, ApiError> {
        let invalid =
            || ApiError::invalid(Reason::InvalidArgument, "page_token", &request.page_token, "a next_page_token");
        let (first, resumed) = parse_token(&request.page_token).ok_or_else(invalid)?;
        let map = self.cluster.known_map(deadline).await?;
        let mut states: Vec<&PartitionState> = if request.topic.is_empty() {
            map.groups().collect()
        } else {
            TopicName::parse_existing(&request.topic)?;
            map.topic(&request.topic)
                .ok_or_else(|| ApiError::topic_not_found(&request.topic))?
                .partitions
                .iter()
                .collect()
        };
        if request.page_token.is_empty() {
            // A verification must also work while the audit log doesn't.
            let detail = "compares replicas, and rebuilds those that differ".to_owned();
            self.audit_frequent("cluster.verify", &request.topic, detail).await;
        }
        states.retain(|state| state.group.get() >= first);
        states.sort_by_key(|state| state.group);

        let pause_at = deadline.within(WORK_TIME.min(deadline.remaining() / 4));
        let mut response = v1::VerifyClusterResponse::default();
        let mut has_worked = false;
        for state in states {
            let mut comparison = if state.group.get() == first { resumed.clone() } else { Comparison::default() };
            while !comparison.is_finished {
                if std::mem::replace(&mut has_worked, true) && pause_at.expired() {
                    response.next_page_token = token(state, &comparison);
                    return Ok(response);
                }
                comparison = deadline.limit(self.compare(state, comparison)).await.map_err(|_| ApiError::expired())?;
            }
            let (topic, partition) = name(&map, state.group);
            response.partitions.push(v1::VerifiedPartition {
                topic,
                partition,
                differing_node_ids: comparison.differing_node_ids,
                differing_log_index: comparison.differing_index,
                rebuilding: comparison.is_rebuilt,
                unchecked_node_ids: comparison.unchecked_node_ids,
            });
        }
        Ok(response)
    }

    /// Has a replica take the next step of a comparison. The leader is preferred, because it has applied the most
    /// entries. A replica that fails to take the step is recorded as unchecked.
    async fn compare(&self, state: &PartitionState, mut so_far: Comparison) -> Comparison {
        let leader = self.cluster.router.leader(state.group).map(|leader| leader.node);
        let checked = state.replicas.iter().filter(|it| !so_far.unchecked_node_ids.contains(&it.node.get()));
        let Some(&by) = checked.max_by_key(|replica| Some(replica.node) == leader) else {
            return Comparison { is_finished: true, ..so_far };
        };
        let next = self.cluster.router.groups().compare(state.group, by, so_far.clone()).await;
        so_far.unchecked_node_ids.push(by.node.get());
        next.unwrap_or(so_far)
    }

    async fn handle_delete_diverged_copies(
        &self,
        request: v1::DeleteDivergedCopiesRequest,
        deadline: Deadline,
    ) -> Result<v1::DeleteDivergedCopiesResponse, ApiError> {
        let node = NodeId::new(request.node_id);
        let unknown = || ApiError::invalid(Reason::NodeNotFound, "node_id", &node, "a node of the cluster");
        self.cluster.known_map(deadline).await?.nodes.get(&node).ok_or_else(unknown)?;
        self.audit("nodes.delete_diverged", &node.to_string(), String::new(), deadline).await?;
        let deleting = async {
            if node == self.cluster.node {
                return delete_diverged_copies(&self.cluster).await;
            }
            let mut client = self.cluster.peers.client(node, Traffic::Control).ok_or_else(unknown)?;
            let answer = client.delete_diverged_copies(request).await;
            answer.map(tonic::Response::into_inner).map_err(|status| ApiError::from_peer(node, &status))
        };
        deadline.limit(deleting).await.map_err(|_| ApiError::expired())?
    }
}

/// Encodes the page token with which a later call resumes the comparison of this Raft group.
fn token(state: &PartitionState, so_far: &Comparison) -> String {
    let position = [state.group.get(), so_far.next_index, so_far.end_index];
    Vec::from_iter(position.iter().chain(&so_far.unchecked_node_ids).map(u64::to_string)).join(".")
}

/// Decodes a page token into the id of the Raft group to continue with, and its comparison so far.
fn parse_token(token: &str) -> Option<(u64, Comparison)> {
    if token.is_empty() {
        return Some(Default::default());
    }
    let parts = Some(token).filter(|token| token.len() <= TOKEN_BYTES_MAX)?.split('.');
    let numbers: Vec<u64> = parts.map(|number| number.parse().ok()).collect::<Option<_>>()?;
    let (&[group, next_index, end_index], unchecked) = numbers.split_first_chunk()?;
    Some((group, Comparison { next_index, end_index, unchecked_node_ids: unchecked.to_vec(), ..Comparison::default() }))
}
