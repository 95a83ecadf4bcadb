//! Compares replicas, finishes upgrades, and reports further details of the status, such as slow disks and replicas
//! that differ.

use std::collections::BTreeMap;
use std::time::SystemTime;

use futures::stream::{self, Stream, TryStreamExt as _};
use quorate_proto::v1 as pb;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use quorate_types::NodeId;
use quorate_types::forecast::Forecast;

use super::{ClusterStatus, nodes, topic};
use crate::call::call;
use crate::cluster::Cluster;
use crate::error::ClientError;
use crate::wire::system_time;

/// A cluster's status with further details; from [`Cluster::report`]. Partitions are keyed by topic and number, and the
/// metadata group has no topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterReport {
    /// The status, as [`Cluster::status`] returns it.
    pub status: ClusterStatus,
    /// The nodes that don't lead, because their disk hangs or is far slower than those of most nodes.
    pub slow_disks: Vec<NodeId>,
    /// For each partition whose replicas differ, the nodes whose replica differs from the others.
    pub differing: BTreeMap<(Option<String>, u32), Vec<NodeId>>,
    /// For each partition with a move whose new replica is far behind, the percentage that was copied.
    pub percent_copied: BTreeMap<(Option<String>, u32), u32>,
    /// The old data of differing replicas that the nodes have kept. Nodes that don't answer are left out.
    pub diverged_copies: Vec<DivergedCopy>,
    /// The forecast of when each node's disk will be full, for the nodes that have a forecast.
    pub disk_full_in: BTreeMap<NodeId, Forecast>,
    /// By node, why clients would refuse its certificate, or why its new certificate isn't in use.
    pub certificate_problems: BTreeMap<NodeId, String>,
    /// The feature level that the cluster uses. `None`: the node that answered is older than 0.4.0.
    pub feature_level: Option<u32>,
    /// Whether the cluster stays at that level until [`Cluster::finish_upgrade`] is called.
    pub upgrade_held: bool,
}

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
    /// Like [`Cluster::status`], with slow disks, differing replicas and the progress of moves.
    ///
    /// # Errors
    /// If the cluster can't be reached.
    pub async fn report(&self) -> Result<ClusterReport, ClientError> {
        let status = self.get_status().await?;
        let mut report = ClusterReport::default();
        for node in &status.nodes {
            let node_id = NodeId::new(node.node_id);
            report.slow_disks.extend(node.disk_is_slow.then_some(node_id));
            report.disk_full_in.extend(node.disk_full_in.map(|it| (node_id, crate::diagnosis::forecast(it))));
            if !node.certificate_problem.is_empty() {
                report.certificate_problems.insert(node_id, node.certificate_problem.clone());
            }
            let copy =
                |it: &pb::DivergedCopy| DivergedCopy { node_id, name: it.name.clone(), time: system_time(it.time_ms) };
            report.diverged_copies.extend(node.diverged_copies.iter().map(copy));
        }
        for condition in &status.conditions {
            let key = || (topic(condition.topic.clone()), condition.partition);
            report.percent_copied.extend(condition.r#move.and_then(|it| Some((key(), it.percent_copied?))));
            if !condition.differing_node_ids.is_empty() {
                report.differing.insert(key(), nodes(condition.differing_node_ids.clone()));
            }
        }
        let feature_level = Some(status.feature_level).filter(|it| *it > 0);
        let upgrade_held = status.upgrade_held;
        Ok(ClusterReport { status: status.into(), feature_level, upgrade_held, ..report })
    }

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
        Ok(answered.await.into_result().map_err(ClientError::unknown_rpc_as_unsupported)?.feature_level)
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
