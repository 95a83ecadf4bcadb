//! `listen.kafka`, `node.kafka_address` and `kafka.enabled`.

use quorate_kafka_wire::messages::ApiVersionsRequest;
use tokio::io::AsyncWriteExt;

use super::connections::assert_closed;
use super::{connect, metadata};
use crate::nodes::{self, Cluster, eventually};

/// Starts a node, and returns the address of its Kafka listener.
async fn start(cluster: &mut Cluster, id: u64, settings: &[&str]) -> Option<String> {
    let node = cluster.try_start(id, settings).await.unwrap();
    let address = node.addresses().kafka.clone();
    cluster.nodes.insert(id, node);
    address
}

/// Waits until a listener names these addresses of the brokers.
async fn await_brokers(listener: &str, expected: &[&str]) {
    eventually(&format!("{listener} names {expected:?}"), async || {
        let mut client = connect(listener).await;
        client.call(0, &ApiVersionsRequest::default()).await.ok()?;
        let brokers = metadata(&mut client, &[]).await.brokers;
        (brokers.iter().map(|it| format!("{}:{}", it.host, it.port)).collect::<Vec<_>>() == expected).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_given_the_addresses_of_the_listener_that_it_came_through() {
    let mut cluster = Cluster::prepare(2);
    let listen = "listen.kafka=127.0.0.1:0";
    let first = start(&mut cluster, 1, &[listen, "node.kafka_address=kafka-1.example.com:9092"]).await.unwrap();
    let second = start(&mut cluster, 2, &[listen]).await.unwrap();
    let inside = [cluster.place(1).client, cluster.place(2).client];
    await_brokers(&first, &["kafka-1.example.com:9092", &second]).await;
    await_brokers(&second, &["kafka-1.example.com:9092", &second]).await;
    await_brokers(&inside[0], &[&inside[0], &inside[1]]).await;

    let mut http = connect(&first).await;
    http.stream().write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert_closed(http.stream(), "the listener serves nothing but Kafka").await;

    // If a node restarts without `listen.kafka`, Kafka clients are given its ordinary client address.
    cluster.stop_node(2).await;
    start(&mut cluster, 2, &[]).await;
    await_brokers(&first, &["kafka-1.example.com:9092", &inside[1]]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_kafka_listener_and_the_client_listener_share_the_limit_of_connections() {
    let mut cluster = Cluster::prepare(1);
    let kafka = start(&mut cluster, 1, &["listen.kafka=127.0.0.1:0", "limits.connections=2"]).await.unwrap();
    let served = async |address: &str| {
        let mut client = connect(address).await;
        client.call(0, &ApiVersionsRequest::default()).await.ok().map(|_| client)
    };
    let shared = cluster.place(1).client;
    let first = eventually("the shared listener serves", async || served(&shared).await).await;
    let _second = eventually("the Kafka listener serves", async || served(&kafka).await).await;
    assert!(served(&kafka).await.is_none() && served(&shared).await.is_none());
    drop(first);
    eventually("a closed connection frees its slot", async || served(&kafka).await).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_kafka_serves_only_its_other_clients() {
    let cluster = Cluster::start_one_with(&["kafka.enabled=false"]).await;
    let address = cluster.place(1).client;
    nodes::create(&address, "orders", 1).await;
    assert!(connect(&address).await.call(0, &ApiVersionsRequest::default()).await.is_err());
    cluster.stop().await;
}
