//! The Kafka front end of whole nodes. This file has the setup that its modules share.

#![allow(clippy::unwrap_used)]

mod addresses;
mod admin;
mod connections;
mod consumer_protocol;
mod dead_letter_topics;
mod groups;
mod log;
mod metadata;
mod records;
mod refusals;
mod security;
mod share;
mod transactions;

use bytes::Bytes;
use quorate_kafka_wire::client::Client;
use quorate_kafka_wire::messages::metadata_request::MetadataRequestTopic;
use quorate_kafka_wire::messages::metadata_response::MetadataResponseTopic;
use quorate_kafka_wire::messages::{
    MetadataRequest, MetadataResponse, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
};
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_proto::v1;
use quorate_proto::v1::diagnostics_service_client::DiagnosticsServiceClient;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::access::with_key;
use crate::nodes::{Cluster, channel, create, eventually};

/// A connection to a node.
pub(crate) type Kafka = Client<TcpStream>;

/// Connects to a node's address. The node answers requests only once the cluster has reached the feature level that
/// Kafka's protocol needs.
pub(crate) async fn connect(address: &str) -> Kafka {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    Client::new(stream)
}

/// Connects, and authenticates with an API key.
pub(crate) async fn connect_with_key(address: &str, key: &str) -> Kafka {
    let mut client = connect(address).await;
    let response = authenticate(&mut client, "PLAIN", &format!("\0user\0{key}")).await;
    assert_eq!(response.error_code, ErrorCode::NONE, "{response:?}");
    client
}

/// Runs a SASL exchange of one message.
pub(crate) async fn authenticate<S: AsyncRead + AsyncWrite + Unpin>(
    client: &mut Client<S>,
    mechanism: &str,
    message: &str,
) -> SaslAuthenticateResponse {
    let handshake = client.call(1, &SaslHandshakeRequest { mechanism: mechanism.to_owned() }).await.unwrap();
    assert_eq!(handshake.error_code, ErrorCode::NONE);
    client.call(2, &SaslAuthenticateRequest { auth_bytes: Bytes::from(message.to_owned()) }).await.unwrap()
}

/// A Metadata request for these topics, which creates none.
pub(crate) fn metadata_request(topics: &[&str]) -> MetadataRequest {
    let topic = |name: &&str| MetadataRequestTopic { name: Some((*name).to_owned()), topic_id: Uuid::ZERO };
    let topics = Some(topics.iter().map(topic).collect());
    MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() }
}

/// Asks for the metadata of these topics.
pub(crate) async fn metadata(client: &mut Kafka, topics: &[&str]) -> MetadataResponse {
    client.call(12, &metadata_request(topics)).await.unwrap()
}

/// Waits until all nodes name the same running leader for each partition of a topic, and returns the topic's metadata.
/// It uses no API key, so the cluster must be open.
pub(crate) async fn led_topic(cluster: &Cluster, topic: &str) -> MetadataResponseTopic {
    let mut clients = std::collections::BTreeMap::new();
    for id in cluster.nodes.keys() {
        clients.insert(i32::try_from(*id).unwrap(), connect(&cluster.place(*id).client).await);
    }
    eventually("all nodes name the same leaders", async || {
        let mut views = Vec::new();
        for client in clients.values_mut() {
            views.push(metadata(client, &[topic]).await.topics.remove(0));
        }
        let leaders = |view: &MetadataResponseTopic| view.partitions.iter().map(|it| it.leader_id).collect::<Vec<_>>();
        let first = leaders(&views[0]);
        let is_led = !first.is_empty() && first.iter().all(|leader| clients.contains_key(leader));
        (is_led && views.iter().all(|view| leaders(view) == first)).then(|| views.remove(0))
    })
    .await
}

/// The id of the node that leads a partition.
pub(crate) async fn leader(cluster: &Cluster, topic: &str, partition: usize) -> u64 {
    u64::try_from(led_topic(cluster, topic).await.partitions[partition].leader_id).unwrap()
}

/// Connects to the node that leads a partition.
pub(crate) async fn connect_to_leader(cluster: &Cluster, topic: &str, partition: usize) -> Kafka {
    connect(&cluster.place(leader(cluster, topic, partition).await).client).await
}

/// The causes of the notices of one kind that `Diagnose` shows to a key. The key is empty in an open cluster.
async fn notices(address: &str, key: &str, kind: &str) -> Vec<String> {
    let mut client = DiagnosticsServiceClient::new(channel(address).await);
    let response = client.diagnose(with_key(key, v1::DiagnoseRequest::default())).await.unwrap().into_inner();
    response.notices.into_iter().filter(|notice| notice.kind == kind).map(|notice| notice.cause).collect()
}

/// Starts one node with these topics, each of one partition. Returns its address and a connection.
async fn one_node(topics: &[&str]) -> (Cluster, String, Kafka) {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    for topic in topics {
        create(&address, topic, 1).await;
        led_topic(&cluster, topic).await;
    }
    let client = connect(&address).await;
    (cluster, address, client)
}
