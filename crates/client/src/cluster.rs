//! [`Cluster`]: the cluster map, the health of nodes, leadership.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{Stream, StreamExt as _};
use quorate_proto::v1 as pb;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use quorate_proto::v1::diagnostics_service_client::DiagnosticsServiceClient;
use quorate_types::NodeId;
use tokio_stream::wrappers::WatchStream;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::call::call;
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::retry::Deadline;
use crate::routing::{ClusterView, Interest};

/// The health service's name for "ready to serve requests".
const READY: &str = "quorate.ready";

/// Reads the cluster's map, health and status, and manages its nodes and replicas; from [`Client::cluster`].
#[derive(Debug, Clone)]
pub struct Cluster {
    client: Client,
}

/// The result of one node's health check.
#[derive(Debug, Clone)]
pub struct NodeHealth {
    /// The node's id.
    pub node_id: u64,
    /// The address at which the node was checked, `host:port`.
    pub address: String,
    /// The node's health.
    pub status: HealthStatus,
}

/// The metrics and settings of one node; from [`Cluster::metrics`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NodeMetrics {
    /// The node's metrics, in the text format of Prometheus.
    pub text: String,
    /// The node's settings, by `section.key`. URLs are left out.
    pub settings: BTreeMap<String, String>,
    /// The number of processors that the node may use.
    pub processors: u32,
    /// The time since the node started.
    pub uptime: Duration,
    /// The keys of the node's data directory; `None` if the directory isn't encrypted.
    pub encryption: Option<NodeEncryption>,
}

/// The keys of a node's encrypted data directory.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NodeEncryption {
    /// The id of the master key that encrypts the data keys.
    pub master_key_id: String,
    /// When each data key was created, in ms since 1970, the oldest first. The last one encrypts new data.
    pub data_keys_created_ms: Vec<u64>,
    /// Why the node can't read its key file or store its data keys.
    pub problem: Option<String>,
}

/// The state of a node according to its health check; see [`NodeHealth`].
#[derive(Debug, Clone)]
pub enum HealthStatus {
    /// Serves requests.
    Ready,
    /// Runs, but doesn't serve requests yet or any more.
    NotReady,
    /// Gave no answer to this client; other nodes may well reach it.
    Unreachable(ClientError),
}

impl Cluster {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Asks a node for the cluster map. From then on the client watches all topics, not only those that it uses.
    ///
    /// # Errors
    /// Why no node answered within the client's deadline.
    pub async fn get(&self) -> Result<Arc<ClusterView>, ClientError> {
        let router = self.client.router();
        let map = self.fetch_map().await?;
        // The merge puts all topics into the client's view. They must all be watched from now on, or the view would
        // keep outdated entries.
        router.watch_topic(None);
        router.merge(map, &Interest::All)?;
        Ok(router.view())
    }

    /// Waits until a node is reachable. A worker waits out any outage, so call this first to fail without a cluster.
    ///
    /// # Errors
    /// Why no node was reached within the client's deadline.
    pub async fn reach(&self) -> Result<(), ClientError> {
        let router = self.client.router();
        router.any_by(Deadline::after(router.retry().total)).await.map(drop)
    }

    /// Brings the client's map of one topic up to date, so that the next message already follows a change of the topic.
    ///
    /// # Errors
    /// Why no node answered within the client's deadline.
    pub async fn refresh_topic(&self, name: &str) -> Result<(), ClientError> {
        let map = self.fetch_map().await?;
        self.client.router().watch_topic(Some(name));
        self.client.router().merge(map, &Interest::Named([name.to_owned()].into()))
    }

    async fn fetch_map(&self) -> Result<pb::ClusterMap, ClientError> {
        let response = call(self.client.router(), "GetCluster", |channel| {
            Box::pin(async move {
                let client = ClusterServiceClient::new(channel);
                client.max_decoding_message_size(crate::ANSWER_BYTES_MAX).get_cluster(pb::GetClusterRequest {}).await
            })
        });
        let map = response.await.into_result()?.cluster;
        map.ok_or_else(|| ClientError::new(Cause::Protocol, "an answer without a cluster map"))
    }

    /// Returns a stream of this client's cluster map. The first item comes as soon as the map has all topics, and
    /// another after every change. From then on the client watches all topics, not only those that it uses.
    pub fn watch(&self) -> impl Stream<Item = Arc<ClusterView>> + Send + Unpin + use<> {
        let client = self.client.clone();
        client.router().watch_topic(None);
        let views = async move {
            client.router().covered(None).await;
            // The closure keeps the client alive, so that the map is updated as long as this stream exists.
            WatchStream::new(client.router().watch_view()).inspect(move |_| _ = &client)
        };
        futures::stream::once(views).flatten().boxed()
    }

    /// Waits until the map fulfils a condition.
    ///
    /// # Errors
    /// `DEADLINE_EXCEEDED` after `timeout`.
    pub async fn wait_for(
        &self,
        timeout: Duration,
        condition: impl Fn(&ClusterView) -> bool,
    ) -> Result<Arc<ClusterView>, ClientError> {
        let mut views = pin!(self.watch().filter(|view| std::future::ready(condition(view))));
        match tokio::time::timeout(timeout, views.next()).await {
            Ok(Some(view)) => Ok(view),
            _ => Err(ClientError::deadline(
                "the cluster didn't reach the awaited state in time",
                quorate_types::Executed::No,
            )),
        }
    }

    /// Transfers a partition's leadership to `target`, which also becomes the preferred leader. With `None`, the most
    /// caught-up replica leads until the preferred leader takes over again. Returns the new leader.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, `PARTITION_NOT_FOUND`, `NODE_NOT_FOUND`, or why the leader refused.
    pub async fn transfer_leader(
        &self,
        topic: impl Into<String>,
        partition: u32,
        target: Option<NodeId>,
    ) -> Result<NodeId, ClientError> {
        let target_node_id = target.map_or(0, NodeId::get);
        let request = pb::TransferLeaderRequest { topic: topic.into(), partition, target_node_id };
        let response = call(self.client.router(), "TransferLeader", |channel| {
            let request = request.clone();
            Box::pin(async move { ClusterServiceClient::new(channel).transfer_leader(request).await })
        });
        Ok(NodeId::new(response.await.into_result()?.leader_node_id))
    }

    /// Checks the health of all nodes in the map concurrently, each for at most `timeout`.
    ///
    /// # Errors
    /// Why no node could be asked for the cluster map; a single node that doesn't answer is no error.
    pub async fn health(&self, timeout: Duration) -> Result<Vec<NodeHealth>, ClientError> {
        let view = self.client.first_view(Deadline::after(self.client.router().retry().total)).await?;
        let checks = view.nodes.iter().map(|(node, known)| async {
            let status = self.check(&known.address, timeout).await;
            NodeHealth { node_id: node.get(), address: known.address.clone(), status }
        });
        Ok(join_all(checks).await)
    }

    /// Reads the metrics and settings of a node, through any node.
    ///
    /// # Errors
    /// `NODE_NOT_FOUND`, or why that node didn't answer.
    pub async fn metrics(&self, node: NodeId) -> Result<NodeMetrics, ClientError> {
        let response = call(self.client.router(), "GetMetrics", |channel| {
            let mut client = DiagnosticsServiceClient::new(channel).max_decoding_message_size(crate::ANSWER_BYTES_MAX);
            Box::pin(async move { client.get_metrics(pb::GetMetricsRequest { node_id: node.get() }).await })
        });
        let pb::GetMetricsResponse { metrics, settings, processors, uptime_ms, encryption } =
            response.await.into_result()?;
        let encryption = encryption.map(|it| NodeEncryption {
            master_key_id: it.master_key_id,
            data_keys_created_ms: it.data_keys_created_ms,
            problem: Some(it.problem).filter(|problem| !problem.is_empty()),
        });
        Ok(NodeMetrics { text: metrics, settings, processors, uptime: Duration::from_millis(uptime_ms), encryption })
    }

    async fn check(&self, address: &str, timeout: Duration) -> HealthStatus {
        let asked = async {
            let connection = self.client.router().connection_to(address).await;
            HealthClient::new(connection.channel).check(HealthCheckRequest { service: READY.to_owned() }).await
        };
        match tokio::time::timeout(timeout, asked).await {
            Ok(Ok(response)) if response.get_ref().status() == ServingStatus::Serving => HealthStatus::Ready,
            Ok(Ok(_)) => HealthStatus::NotReady,
            Ok(Err(status)) => HealthStatus::Unreachable(ClientError::from_status(&status)),
            Err(_) => {
                let failure = self.client.router().connection_failure(address);
                let why = failure.unwrap_or_else(|| format!("no answer from {address} within {timeout:?}"));
                HealthStatus::Unreachable(ClientError::new(Cause::Unreachable, why))
            }
        }
    }
}
