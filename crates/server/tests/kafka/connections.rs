//! Kafka connections: negotiation, pipelining, bad input, quotas and shutdown.

use std::time::Instant;

use bytes::Bytes;
use quorate_kafka_wire::messages::fetch_request::{FetchPartition, FetchTopic};
use quorate_kafka_wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_kafka_wire::messages::{ApiVersionsRequest, FetchRequest, ProduceRequest};
use quorate_kafka_wire::{Api, ErrorCode, Field, Records};
use quorate_model::batch::kafka::{Compression, KafkaBatch, KafkaRecord};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::{Kafka, connect, connect_to_leader, metadata};
use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, eventually, read_from, texts};

/// A request with one batch for partition 0.
pub(super) fn produce(topic: &str, acks: i16, batch: &KafkaBatch) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(Records(vec![batch.encode()])) }];
    let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data }];
    ProduceRequest { transactional_id: None, acks, timeout_ms: 30_000, topic_data }
}

pub(super) fn one(value: impl Into<Bytes>) -> KafkaBatch {
    KafkaBatch::of([KafkaRecord::of(value)])
}

/// A request of version 12 that waits for a record of partition 0.
pub(super) fn fetch(topic: &str, fetch_offset: i64) -> FetchRequest {
    let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic: topic.to_owned(), partitions, ..Default::default() }];
    FetchRequest { max_wait_ms: 600_000, min_bytes: 1, topics, ..Default::default() }
}

/// Expects that the node closes the connection without sending anything.
pub(super) async fn assert_closed(stream: &mut (impl AsyncRead + Unpin), what: &str) {
    let read = tokio::time::timeout(TEST_TIMEOUT, stream.read(&mut [0])).await.expect(what);
    assert!(matches!(read, Ok(0) | Err(_)), "{what}: the node answered");
}

/// Waits until the node's metrics have this line.
async fn await_metric(cluster: &Cluster, line: &str) {
    let address = cluster.nodes[&1].addresses().metrics.clone().unwrap();
    eventually(line, async || nodes::get(&address, "/metrics").await.lines().any(|it| it == line).then_some(())).await;
}

/// Builds a request frame with correlation id 7, whose header has the old format without tagged fields.
fn frame(key: i16, version: i16, body: &[u8]) -> Vec<u8> {
    let content = [&key.to_be_bytes()[..], &version.to_be_bytes(), &[0, 0, 0, 7, 0xff, 0xff], body].concat();
    [&u32::try_from(content.len()).unwrap().to_be_bytes()[..], &content].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_clients_negotiate_versions_and_pipeline_requests_on_the_native_client_port() {
    let cluster = Cluster::start_one_with(&["listen.metrics=127.0.0.1:0"]).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    let mut client = connect_to_leader(&cluster, "orders", 0).await;

    versions_are_negotiated(&mut client).await;

    // Send more requests than the node's pipeline holds. Every third has `acks=0`, and so gets no response. The final
    // fetch must see the records of all of them.
    let acks = |number: i64| if number % 3 == 1 { 0 } else { -1 };
    for number in 0..60 {
        client.send(9, &produce("orders", acks(number), &one(number.to_string()))).await.unwrap();
    }
    client.send(12, &fetch("orders", 59)).await.unwrap();
    for number in (0..60).filter(|number| acks(*number) != 0) {
        let response = client.receive::<ProduceRequest>(9).await.unwrap();
        assert_eq!(response.responses[0].partition_responses[0].base_offset, number, "{response:?}");
    }
    assert_eq!(client.receive::<FetchRequest>(12).await.unwrap().responses[0].partitions[0].high_watermark, 60);

    // A producer with acks=0 may close at once.
    for number in 60..100 {
        client.send(9, &produce("orders", 0, &one(number.to_string()))).await.unwrap();
    }
    drop(client);
    let all = async || Some(texts(&read_from(&address, "orders", None).await.unwrap())).filter(|all| all.len() == 100);
    assert_eq!(eventually("all are stored", all).await, (0..100).map(|it| it.to_string()).collect::<Vec<_>>());

    let mut client = connect(&address).await;
    client.send(9, &produce("missing", 0, &one("lost"))).await.unwrap();
    assert_closed(client.stream(), "an error with acks=0").await;
    await_metric(&cluster, r#"quorate_kafka_closed_connections_total{cause="produce_failed"} 1"#).await;
    await_metric(&cluster, r#"quorate_kafka_requests_total{api="Produce",error="NONE"} 100"#).await;

    // If a client disconnects, its waiting fetch ends.
    let mut client = connect(&address).await;
    client.send(12, &fetch("orders", 100)).await.unwrap();
    await_metric(&cluster, "quorate_kafka_open_connections 1").await;
    drop(client);
    await_metric(&cluster, r#"quorate_kafka_requests_total{api="Fetch",error="NONE"} 2"#).await;
    await_metric(&cluster, "quorate_kafka_open_connections 0").await;

    // A shutdown closes idle connections, and doesn't wait for a waiting request.
    let mut waiting = connect(&address).await;
    let mut idle = connect(&address).await;
    metadata(&mut idle, &[]).await;
    metadata(&mut waiting, &[]).await;
    waiting.send(12, &fetch("orders", 100)).await.unwrap();
    await_metric(&cluster, "quorate_kafka_open_connections 2").await;
    cluster.stop().await;
    // There is no response if the node hadn't read the request yet.
    let _ = waiting.receive::<FetchRequest>(12).await;
    assert_closed(waiting.stream(), "after the response").await;
    assert_closed(idle.stream(), "an idle connection").await;
}

async fn versions_are_negotiated(client: &mut Kafka) {
    // A client that sends too new a version of ApiVersions is told the supported range, and keeps its connection.
    client.stream().write_all(&frame(18, 99, b"anything")).await.unwrap();
    let (number, refused) = client.receive_numbered::<ApiVersionsRequest>(0).await.unwrap();
    let ranges: Vec<_> = refused.api_keys.iter().map(|it| (it.api_key, it.min_version, it.max_version)).collect();
    assert_eq!((number, refused.error_code, ranges), (7, ErrorCode::UNSUPPORTED_VERSION, vec![(18, 0, 4)]));
    for version in Api::ApiVersions.versions() {
        let offered = client.call(version, &ApiVersionsRequest::default()).await.unwrap();
        assert_eq!((offered.error_code, offered.api_keys.len()), (ErrorCode::NONE, Api::ALL.len()));
        let features: Vec<_> = offered.finalized_features.iter().map(|it| (&*it.name, it.max_version_level)).collect();
        let expected = [("group.version", 1), ("transaction.version", 2), ("share.version", 2)];
        assert!(version < 3 || features == expected, "{features:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_frame_closes_only_its_connection_and_a_bad_batch_fails_alone() {
    let cluster = Cluster::start_one_with(&["listen.metrics=127.0.0.1:0", "limits.receive_bytes=21MiB"]).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    let mut good = connect_to_leader(&cluster, "orders", 0).await;
    let cases = [
        ("a frame of 2 GB", i32::MAX.to_be_bytes().to_vec()),
        ("a negative length", (-1_i32).to_be_bytes().to_vec()),
        ("one byte beyond the limit", ((20 << 20) + 1_i32).to_be_bytes().to_vec()),
        ("an empty frame", vec![0; 4]),
        ("an array of 2^31 elements", frame(3, 1, &i32::MAX.to_be_bytes())),
        ("100,001 elements", frame(3, 1, &[&100_001_i32.to_be_bytes()[..], &vec![0; 200_002]].concat())),
        ("an unknown API", frame(999, 0, &[])),
        ("a version that isn't offered", frame(1, 0, &[])),
    ];
    for (what, bytes) in cases {
        let mut client = connect(&address).await;
        client.call(0, &ApiVersionsRequest::default()).await.unwrap();
        client.stream().write_all(&bytes).await.unwrap();
        assert_closed(client.stream(), what).await;
    }
    for (cause, count) in [("too_large", 3), ("malformed", 3), ("unsupported", 2)] {
        await_metric(&cluster, &format!("quorate_kafka_closed_connections_total{{cause=\"{cause}\"}} {count}")).await;
    }

    let bomb = KafkaBatch { compression: Compression::Gzip, ..one(vec![0; 18 << 20]) };
    let refused = good.call(9, &produce("orders", -1, &bomb)).await.unwrap();
    assert_eq!(refused.first_error(), ErrorCode::MESSAGE_TOO_LARGE, "{refused:?}");

    // A frame that never completes holds nearly all of `limits.receive_bytes`. Small requests still pass. A large one
    // waits until the stalled connection is closed.
    let mut stalled = connect(&address).await;
    stalled.stream().write_all(&(20_i32 << 20).to_be_bytes()).await.unwrap();
    stalled.stream().write_all(&vec![0; 19 << 20]).await.unwrap();
    let mut large = connect(&address).await;
    large.send(9, &produce("orders", -1, &one(vec![b'x'; 20_000]))).await.unwrap();
    let small = good.call(9, &produce("orders", -1, &one("small"))).await.unwrap();
    assert_eq!(small.responses[0].partition_responses[0].base_offset, 0, "{small:?}");
    nodes::publish(&address, "orders", None, &["native"]).await;
    drop(stalled);
    let late = large.receive::<ProduceRequest>(9).await.unwrap();
    assert_eq!(late.responses[0].partition_responses[0].base_offset, 2, "{late:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_pauses_a_producer_and_refuses_nothing() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    crate::quotas::set(&address, "", "orders", |quota| quota.in_bytes_per_second = Some(100_000)).await;
    let mut client = connect_to_leader(&cluster, "orders", 0).await;
    let begun = Instant::now();
    let first = client.call(9, &produce("orders", -1, &one(vec![b'x'; 150_000]))).await.unwrap();
    assert!(!first.first_error().is_error() && (1..=600).contains(&first.throttle_time_ms), "{first:?}");
    let second = client.call(9, &produce("orders", -1, &one("after the pause"))).await.unwrap();
    assert_eq!(second.first_error(), ErrorCode::NONE);
    assert!(begun.elapsed().as_millis() >= 400, "the node didn't pause");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_requests_are_not_answered_until_the_cluster_is_bootstrapped() {
    let mut cluster = Cluster::prepare(2);
    cluster.start_node(1).await;
    let address = cluster.place(1).client;
    let mut early = connect(&address).await;
    early.send(0, &ApiVersionsRequest::default()).await.unwrap();
    assert_closed(early.stream(), "before the bootstrap").await;

    cluster.start_node(2).await;
    let ask = async |mut client: Kafka| client.call(0, &ApiVersionsRequest::default()).await.ok();
    eventually("the node answers after the bootstrap", async || ask(connect(&address).await).await).await;
    cluster.stop().await;
}
