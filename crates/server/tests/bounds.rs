//! Client-facing limits: requests at a limit succeed, and requests beyond it get an error that names the limit.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::io;

use crate::nodes::{self, Cluster, TEST_TIMEOUT, channel, clusters, create, publish, read_from, refusal, texts};
use quorate_proto::v1;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use quorate_proto::v1::key_value_service_client::KeyValueServiceClient;
use quorate_proto::v1::topic_service_client::TopicServiceClient;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

fn check(status: &Status, limit_name: &str, limit: &str) {
    let (code, reason, facts) = refusal(status);
    assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "OVERLOADED"), "{status:?}");
    assert_eq!((facts["limit_name"].as_str(), facts["limit"].as_str()), (limit_name, limit));
    assert_eq!(facts["executed"], "no");
    let details = tonic_types::StatusExt::get_error_details(status);
    assert!(details.retry_info().is_some_and(|info| info.retry_delay.is_some()), "{status:?}");
}

async fn watch(channel: &Channel) -> Result<Streaming<v1::WatchClusterResponse>, Status> {
    let request = v1::WatchClusterRequest::default();
    ClusterServiceClient::new(channel.clone()).watch_cluster(request).await.map(tonic::Response::into_inner)
}

/// Retries a watch while the limit is reached, because released capacity becomes available asynchronously.
async fn watch_with_retries(channel: &Channel) -> Streaming<v1::WatchClusterResponse> {
    let attempts = async {
        loop {
            match watch(channel).await {
                Ok(stream) => return stream,
                Err(status) => assert_eq!(refusal(&status).1, "OVERLOADED"),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, attempts).await.expect("there is room again")
}

/// Connects from `source`, another loopback address of this machine.
async fn connect_from(source: &str, address: &str) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(format!("{source}:0").parse().unwrap())?;
    socket.connect(address.parse().unwrap()).await
}

/// Whether the node closes the connection. On an accepted connection it sends nothing before the client does.
async fn is_refused(connection: &mut TcpStream) -> bool {
    let mut byte = [0; 1];
    let read = connection.read(&mut byte);
    match tokio::time::timeout(std::time::Duration::from_millis(300), read).await {
        Ok(ended) => !matches!(ended, Ok(1)),
        Err(_) => false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_per_connection_are_limited() {
    let cluster = Cluster::start_one_with(&["limits.streams_per_connection=3"]).await;
    let address = cluster.place(1).client;
    let greedy = channel(&address).await;
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(watch(&greedy).await.unwrap());
    }
    check(&watch(&greedy).await.unwrap_err(), "limits.streams_per_connection", "3");
    // The limit applies to each connection separately.
    assert!(watch(&channel(&address).await).await.is_ok());
    // Streams within the limit keep working.
    for stream in &mut open {
        assert!(stream.message().await.unwrap().is_some());
    }
    open.pop();
    let _again = watch_with_retries(&greedy).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_per_node_are_limited() {
    let cluster = Cluster::start_one_with(&["limits.requests=3"]).await;
    let address = cluster.place(1).client;
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(watch_with_retries(&channel(&address).await).await);
    }
    let late = channel(&address).await;
    check(&watch(&late).await.unwrap_err(), "limits.requests", "3");
    // Health checks still succeed at the request limit.
    let request = HealthCheckRequest { service: "quorate.ready".to_owned() };
    assert!(HealthClient::new(late.clone()).check(request).await.is_ok());
    open.pop();
    let _again = watch_with_retries(&late).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_per_address_are_limited() {
    let cluster = Cluster::start_one_with(&["limits.connections_per_address=2"]).await;
    let address = cluster.place(1).client;
    let mut inside =
        [connect_from("127.0.0.9", &address).await.unwrap(), connect_from("127.0.0.9", &address).await.unwrap()];
    for connection in &mut inside {
        assert!(!is_refused(connection).await);
    }
    assert!(is_refused(&mut connect_from("127.0.0.9", &address).await.unwrap()).await);
    assert!(!is_refused(&mut connect_from("127.0.0.8", &address).await.unwrap()).await);
    drop(inside);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_per_node_are_limited() {
    let cluster = Cluster::start_one_with(&["limits.connections=3"]).await;
    let address = cluster.place(1).client;
    let client = channel(&address).await;
    // Retry until two connections are accepted. The test's channel from the node's start may still be closing, and
    // counts until it is closed.
    let mut kept = Vec::new();
    while kept.len() < 2 {
        let mut connection = connect_from("127.0.0.10", &address).await.unwrap();
        if !is_refused(&mut connection).await {
            kept.push(connection);
        }
    }
    for host in 11..14 {
        let mut connection = connect_from(&format!("127.0.0.{host}"), &address).await.unwrap();
        assert!(is_refused(&mut connection).await, "one too many from {host}");
    }
    assert!(watch(&client).await.is_ok(), "who is inside is served");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_per_node_are_limited() {
    let cluster = Cluster::start_one_with(&["limits.readers=3"]).await;
    let address = cluster.place(1).client;
    create(&address, "books", 3).await;
    create(&address, "films", 1).await;
    publish(&address, "films", None, &["a"]).await;
    // Each partition counts as one reader, regardless of the number of streams.
    let request = v1::ReadRequest { topic: "books".to_owned(), ..Default::default() };
    let reading = nodes::reader(&address).await.read(request).await.unwrap();
    check(&read_from(&address, "films", None).await.unwrap_err(), "limits.readers", "3");
    // The limit on readers doesn't affect publishers.
    publish(&address, "films", None, &["b"]).await;
    drop(reading);
    let attempts = async {
        loop {
            match read_from(&address, "films", None).await {
                Ok(read) => return read,
                Err(status) => check(&status, "limits.readers", "3"),
            }
        }
    };
    let read = tokio::time::timeout(TEST_TIMEOUT, attempts).await.expect("there is room again");
    assert_eq!(texts(&read), ["a", "b"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_a_store_needs_only_one_reader() {
    let cluster = Cluster::start_one_with(&["limits.readers=1"]).await;
    let channel = channel(&cluster.place(1).client).await;
    let compaction = Some(v1::Compaction::default());
    let topic = Some(v1::Topic { name: "flags".to_owned(), keyed: true, compaction, ..Default::default() });
    let request = v1::CreateTopicRequest { topic, ..Default::default() };
    TopicServiceClient::new(channel.clone()).create_topic(request).await.unwrap();
    let request = v1::ListValuesRequest { store: "flags".to_owned(), prefix: "a".to_owned(), ..Default::default() };
    let page = KeyValueServiceClient::new(channel).list_values(request).await.unwrap().into_inner();
    assert_eq!(page, v1::ListValuesResponse::default());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_per_node_are_limited() {
    let cluster = Cluster::start_one_with(&["limits.partitions_per_node=4"]).await;
    let address = cluster.place(1).client;
    create(&address, "books", 3).await;
    let topic = |partitions| {
        let topic = v1::Topic { name: "films".to_owned(), partitions: Some(partitions), ..Default::default() };
        v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() }
    };
    let mut topics = nodes::topics(&address).await;
    let (code, reason, facts) = refusal(&topics.create_topic(topic(2)).await.unwrap_err());
    assert_eq!((code, reason.as_str()), (Code::InvalidArgument, "TOO_MANY_PARTITIONS"));
    assert_eq!((facts["limit_name"].as_str(), facts["limit"].as_str()), ("limits.partitions_per_node", "4"));
    topics.create_topic(topic(1)).await.unwrap();
    let (_, reason, facts) = refusal(&topics.update_topic(resizing("films", "partitions", 2)).await.unwrap_err());
    assert_eq!((reason.as_str(), facts["field"].as_str()), ("TOO_MANY_PARTITIONS", "partitions"));
    // At the limit, an update that adds no partition succeeds. Otherwise the retry of a successful update would fail.
    topics.update_topic(resizing("books", "partitions", 3)).await.unwrap();
    // At the limit, creating an existing topic still reports that it exists.
    assert_eq!(refusal(&topics.create_topic(topic(1)).await.unwrap_err()).1, "TOPIC_EXISTS");
    let map = clusters(&address).await.get_cluster(v1::GetClusterRequest {}).await.unwrap().into_inner();
    assert_eq!(map.cluster.unwrap().topics.len(), 2);
    cluster.stop().await;
}

/// An update that sets either `partitions` or `replication_factor`.
fn resizing(name: &str, field: &str, value: u32) -> v1::UpdateTopicRequest {
    let topic = v1::Topic {
        name: name.to_owned(),
        partitions: (field == "partitions").then_some(value),
        replication_factor: (field == "replication_factor").then_some(value),
        ..Default::default()
    };
    v1::UpdateTopicRequest { topic: Some(topic), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_higher_replication_factor_counts_against_partitions_per_node_before_its_replicas_exist() {
    let mut cluster = Cluster::prepare(3);
    for id in 1..=3 {
        let node = cluster.try_start(id, &["limits.partitions_per_node=2"]).await.unwrap();
        cluster.nodes.insert(id, node);
    }
    for id in 1..=3 {
        nodes::ready(&cluster.place(id).client).await;
    }
    let mut topics = nodes::topics(&cluster.place(1).client).await;
    for (name, partitions) in [("books", 1), ("films", 2)] {
        let topic = v1::Topic {
            name: name.to_owned(),
            partitions: Some(partitions),
            replication_factor: Some(1),
            ..Default::default()
        };
        topics.create_topic(v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() }).await.unwrap();
    }

    topics.update_topic(resizing("books", "replication_factor", 3)).await.unwrap();
    let refused = topics.update_topic(resizing("films", "replication_factor", 2)).await.unwrap_err();
    let (_, reason, facts) = refusal(&refused);
    assert_eq!((reason.as_str(), facts["field"].as_str()), ("TOO_MANY_PARTITIONS", "replication_factor"));
    assert!(refused.message().starts_with("replication_factor: 2 partitions with 2 replicas each"), "{refused:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn publishes_beyond_the_in_flight_byte_limit_are_refused_as_overloaded() {
    // This is the smallest valid limit: one batch of the maximum size.
    let bytes = 18 << 20;
    let in_flight = format!("limits.in_flight_bytes={bytes}");
    let cluster = Cluster::start_one_with(&[&in_flight, "limits.receive_bytes=1073741824"]).await;
    let address = cluster.place(1).client;

    let topic = v1::Topic { max_message_bytes: 16 << 20, ..create(&address, "books", 1).await };
    let update_mask = Some(prost_types::FieldMask { paths: vec!["max_message_bytes".to_owned()] });
    let update = v1::UpdateTopicRequest { topic: Some(topic), update_mask, ..Default::default() };
    nodes::topics(&address).await.update_topic(update).await.unwrap();

    let message = v1::Message { data: vec![7; 10 << 20].into(), ..Default::default() };
    let request = v1::PublishRequest { topic: "books".to_owned(), partition: None, messages: vec![message] };
    // Ten concurrent batches exceed the limit. Each is accepted or refused with a reason; none waits or is lost.
    let sends = (0..10).map(|_| {
        let request = request.clone();
        let address = address.clone();
        async move { nodes::publisher(&address).await.publish(request).await.unwrap().into_inner() }
    });

    let mut taken = 0;
    for response in futures::future::join_all(sends).await {
        match nodes::published(response.results.into_iter().next().unwrap()) {
            Ok(_) => taken += 1,
            Err(error) => {
                assert_eq!((error.reason.as_str(), error.metadata["executed"].as_str()), ("OVERLOADED", "no"));
                assert!(
                    ["limits.in_flight_bytes", "limits.queued_bytes"].contains(&error.metadata["limit_name"].as_str())
                );
                assert!(error.retry_after_ms.is_some());
            }
        }
    }
    assert!(taken > 0);
    assert_eq!(read_from(&address, "books", None).await.unwrap().len(), taken);
    cluster.stop().await;
}
