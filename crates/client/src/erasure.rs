//! Erasure: removes deleted messages from the files of all nodes.

use std::time::{Duration, SystemTime};

use quorate_proto::v1 as pb;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::call::call;
use crate::cluster::Cluster;
use crate::error::ClientError;
use crate::wire::{request_id, wire_duration};

/// The last erasure; from [`Cluster::erasure`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Erasure {
    /// The number of this erasure, counted from 1. It is 0 if there has been no erasure.
    pub number: u64,
    /// When the erasure was requested.
    pub request_time: Option<SystemTime>,
    /// The interval of regular erasures.
    pub every: Option<Duration>,
    /// The progress of each node.
    pub nodes: Vec<NodeErasure>,
}

/// One node's part of an [`Erasure`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeErasure {
    /// The node's id.
    pub node_id: u64,
    /// Whether the node answered. If not, the following fields are unknown.
    pub answers: bool,
    /// The number of the last erasure that the node has finished. No file of the node holds a message that was deleted
    /// before that erasure.
    pub erased: u64,
    /// The node's present step or obstacle, as a clause. Empty: it is done.
    pub activity: String,
    /// Up to 20 compacted partitions, as `TOPIC/INDEX`, that keep replaced messages because compaction had to wait.
    pub uncompacted_partitions: Vec<String>,
    /// Whether the node still has to search the blob store for blobs that no message names. [`Erasure::has_reached`]
    /// doesn't wait for this search.
    pub searches_blobs: bool,
    /// The number of blobs that no message named in the search of the blob store, and that stay until their grace
    /// period ends.
    pub unused_blobs: u64,
}

impl Erasure {
    /// Whether every node has finished the erasure with this number.
    #[must_use]
    pub fn has_reached(&self, number: u64) -> bool {
        self.number >= number && self.nodes.iter().all(|node| node.answers && node.erased >= number)
    }
}

impl Cluster {
    /// Starts an erasure of all messages that were deleted before the call, and returns its number at once. `every`
    /// also sets the interval of regular erasures; zero ends them.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`.
    pub async fn erase(&self, every: Option<Duration>) -> Result<u64, ClientError> {
        let request = pb::EraseClusterRequest { every: every.map(wire_duration), request_id: request_id() };
        let answered = call(self.client().router(), "EraseCluster", |channel| {
            let request = request.clone();
            Box::pin(async move { ClusterServiceClient::new(channel).erase_cluster(request).await })
        });
        Ok(answered.await.into_result()?.number)
    }

    /// Returns the last erasure, with the progress of each node.
    ///
    /// # Errors
    /// If the cluster can't be reached.
    pub async fn erasure(&self) -> Result<Erasure, ClientError> {
        let answered = call(self.client().router(), "GetErasure", |channel| {
            Box::pin(async move { ClusterServiceClient::new(channel).get_erasure(pb::GetErasureRequest {}).await })
        });
        let pb::GetErasureResponse { number, request_time, every, nodes } = answered.await.into_result()?;
        let node = |it: pb::NodeErasure| NodeErasure {
            node_id: it.node_id,
            answers: it.answers,
            erased: it.erased,
            activity: it.activity,
            uncompacted_partitions: it.uncompacted_partitions,
            searches_blobs: it.searches_blobs,
            unused_blobs: it.unused_blobs,
        };
        Ok(Erasure {
            number,
            request_time: request_time.and_then(|time| time.try_into().ok()),
            every: every.and_then(|every| every.try_into().ok()),
            nodes: nodes.into_iter().map(node).collect(),
        })
    }
}
