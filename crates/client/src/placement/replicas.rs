//! Compares replicas, deletes their diverged copies, and finishes upgrades.

use std::time::SystemTime;

use futures::stream::{self, Stream, TryStreamExt as _};
use quorate_proto::v1 as pb;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use quorate_types::NodeId;

use super::{nodes, topic};
use crate::call::call;
use crate::cluster::Cluster;
use crate::error::ClientError;

/// The old data of a replica that differed from the others.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DivergedCopy {
    /// The node that keeps the copy.
    pub node_id: NodeId,
    /// Names the replica: `TOPIC/PARTITION`, `metadata`, or `group ID` if the cluster doesn't know the topic.
    pub name: String,
    /// When the difference was found.
    pub time: SystemTime,
}

/// The result of comparing a partition's replicas; from [`Cluster::verify`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifiedPartition {
    /// The partition's topic; `None` for the metadata group.
    pub topic: Option<String>,
    /// The partition's number.
    pub partition: u32,
    /// The nodes whose replica differs from the majority. If no majority agrees, this lists all nodes that were
    /// compared.
    pub differing: Vec<NodeId>,
    /// The index of the first log entry that differs. `None` if the logs agree; the replicas' states may still differ.
    pub differing_log_index: Option<u64>,
    /// Whether the differing replicas are being rebuilt.
    pub rebuilding: bool,
    /// The nodes whose replica wasn't compared completely: it is down, behind or slow, or runs another version.
    pub unchecked: Vec<NodeId>,
}

impl Cluster {
    /// Finishes an upgrade that the nodes hold back: raises the cluster's feature level, and returns the new level. No
    /// node can go back to an older version afterwards. Changes nothing if the upgrade is already finished.
    ///
    /// # Errors
    /// `NOT_YET_SUPPORTED` if a node is down, or runs an older version.
    pub async fn finish_upgrade(&self) -> Result<u32, ClientError> {
        let answered = call(self.client().router(), "FinishUpgrade", |channel| {
            Box::pin(
                async move { ClusterServiceClient::new(channel).finish_upgrade(pb::FinishUpgradeRequest {}).await },
            )
        });
        Ok(answered.await.into_result()?.feature_level)
    }

    /// Compares the replicas of a topic's partitions, or of all partitions and the metadata. That reads all their
    /// messages. A replica whose log differs from that of a majority is rebuilt, and its old data is kept.
    pub fn verify(
        &self,
        of_topic: Option<&str>,
    ) -> impl Stream<Item = Result<VerifiedPartition, ClientError>> + Send + use<'_> {
        let first =
            pb::VerifyClusterRequest { topic: of_topic.unwrap_or_default().to_owned(), page_token: String::new() };
        let pages = stream::try_unfold(Some(first), move |request| async move {
            let Some(request) = request else { return Ok::<_, ClientError>(None) };
            let response = call(self.client().router(), "VerifyCluster", |channel| {
                let request = request.clone();
                Box::pin(async move { ClusterServiceClient::new(channel).verify_cluster(request).await })
            });
            let pb::VerifyClusterResponse { partitions, next_page_token: page_token } = response.await.into_result()?;
            let next = (!page_token.is_empty()).then_some(pb::VerifyClusterRequest { page_token, ..request });
            Ok(Some((stream::iter(partitions.into_iter().map(Ok)), next)))
        });
        pages.try_flatten().map_ok(|it: pb::VerifiedPartition| VerifiedPartition {
            topic: topic(it.topic),
            partition: it.partition,
            differing: nodes(it.differing_node_ids),
            differing_log_index: it.differing_log_index,
            rebuilding: it.rebuilding,
            unchecked: nodes(it.unchecked_node_ids),
        })
    }

    /// Permanently deletes the diverged copies that a node keeps, and returns their number.
    ///
    /// # Errors
    /// `NODE_NOT_FOUND`, or if the node doesn't answer.
    pub async fn delete_diverged_copies(&self, node: NodeId) -> Result<u32, ClientError> {
        let request = pb::DeleteDivergedCopiesRequest { node_id: node.get() };
        let response = call(self.client().router(), "DeleteDivergedCopies", |channel| {
            Box::pin(async move { ClusterServiceClient::new(channel).delete_diverged_copies(request).await })
        });
        Ok(response.await.into_result()?.deleted)
    }
}
