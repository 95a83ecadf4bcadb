//! gRPC and HTTP health checks: the known services, and the status of an isolated or stopping node.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::time::{Duration, Instant};

use crate::nodes::{self, Cluster, create, get};
use tonic::{Code, Streaming};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

fn of(service: &str) -> HealthCheckRequest {
    HealthCheckRequest { service: service.to_owned() }
}

async fn watch(address: &str, service: &str) -> Streaming<HealthCheckResponse> {
    HealthClient::new(nodes::channel(address).await).watch(of(service)).await.unwrap().into_inner()
}

async fn next(statuses: &mut Streaming<HealthCheckResponse>) -> Option<ServingStatus> {
    let next = tokio::time::timeout(nodes::TEST_TIMEOUT, statuses.message()).await.expect("a status or the end");
    next.unwrap().map(|response| response.status())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_service_that_is_served_has_a_status_and_others_are_unknown() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let channel = nodes::channel(&address).await;
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut reflection = ServerReflectionClient::new(channel.clone());
    let mut answers = reflection.server_reflection_info(tokio_stream::iter([request])).await.unwrap().into_inner();
    let Some(MessageResponse::ListServicesResponse(list)) = answers.message().await.unwrap().unwrap().message_response
    else {
        panic!("a list of services expected");
    };
    let mut names: Vec<String> = list.service.into_iter().map(|service| service.name).collect();
    assert!(names.len() >= 8, "{names:?}");
    names.extend(["", "quorate.ready", "grpc.reflection.v1.ServerReflection"].map(str::to_owned));
    let mut health = HealthClient::new(channel);
    for name in names {
        let status = health.check(of(&name)).await.unwrap().into_inner().status();
        assert_eq!(status, ServingStatus::Serving, "{name:?}");
        assert_eq!(next(&mut watch(&address, &name).await).await, Some(ServingStatus::Serving), "{name:?}");
    }

    assert_eq!(health.check(of("quorate.v1.Nothing")).await.unwrap_err().code(), Code::NotFound);
    let mut unknown = watch(&address, "quorate.v1.Nothing").await;
    assert_eq!(next(&mut unknown).await, Some(ServingStatus::ServiceUnknown));
    let more = tokio::time::timeout(Duration::from_millis(300), unknown.message()).await;
    assert!(more.is_err(), "the stream stays open: {more:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn health_watchers_see_a_shutdown_and_do_not_delay_it() {
    // The node waits this long for open streams when it stops. So the test notices if the watchers' streams don't end
    // by themselves.
    let mut cluster = Cluster::start_one_with(&["limits.drain_ms=60000"]).await;
    let address = cluster.place(1).client;
    let mut watchers = Vec::new();
    for service in ["", "quorate.ready", "quorate.v1.PublisherService"] {
        let mut watcher = watch(&address, service).await;
        assert_eq!(next(&mut watcher).await, Some(ServingStatus::Serving));
        watchers.push(watcher);
    }
    let mut unknown = watch(&address, "unknown").await;
    assert_eq!(next(&mut unknown).await, Some(ServingStatus::ServiceUnknown));

    let begun = Instant::now();
    let stopping = cluster.stop_node(1);
    let hearing = async {
        for watcher in &mut watchers {
            assert_eq!(next(watcher).await, Some(ServingStatus::NotServing));
            assert_eq!(next(watcher).await, None);
        }
        assert_eq!(next(&mut unknown).await, None);
    };
    tokio::join!(stopping, hearing);
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn readiness_is_local_and_the_rolling_restart_probe_waits_for_peers() {
    let mut cluster = Cluster::prepare(3);
    for id in 1..=3 {
        let node = cluster.try_start(id, &["listen.metrics=127.0.0.1:0"]).await.unwrap();
        cluster.nodes.insert(id, node);
    }
    let address = cluster.place(1).client;
    let metrics = cluster.nodes[&1].addresses().metrics.clone().unwrap();
    for id in 1..=3 {
        nodes::ready(&cluster.place(id).client).await;
    }
    create(&address, "books", 3).await;
    assert!(get(&metrics, "/readyz/replicas?wait=30").await.starts_with("HTTP/1.1 200"));

    cluster.stop_node(3).await;
    assert!(get(&metrics, "/readyz").await.starts_with("HTTP/1.1 200"));
    let incomplete = async { while get(&metrics, "/readyz/replicas").await.starts_with("HTTP/1.1 200") {} };
    tokio::time::timeout(nodes::TEST_TIMEOUT, incomplete).await.expect("the others lack a replica");
    assert!(get(&metrics, "/readyz/replicas?wait=1").await.starts_with("HTTP/1.1 503"));

    // A waiting probe returns when the node is back.
    let waiting = tokio::spawn(async move { get(&metrics, "/readyz/replicas?wait=30").await });
    cluster.start_node(3).await;
    let answer = waiting.await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");

    let metrics = cluster.nodes[&1].addresses().metrics.clone().unwrap();
    let refused = get(&metrics, "/readyz/replicas?wait=5parsecs").await;
    assert!(refused.starts_with("HTTP/1.1 400") && refused.contains("wait: \"5parsecs\""), "{refused}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_readiness_probe_with_reserve_lets_only_one_node_at_a_time_stop() {
    let mut cluster = Cluster::prepare(3);
    for id in 1..=3 {
        let node = cluster.try_start(id, &["listen.metrics=127.0.0.1:0"]).await.unwrap();
        cluster.nodes.insert(id, node);
    }
    for id in 1..=3 {
        nodes::ready(&cluster.place(id).client).await;
    }
    let [first, second, third] = [1, 2, 3].map(|id| cluster.nodes[&id].addresses().metrics.clone().unwrap());
    let is_ok = |answer: &str| answer.starts_with("HTTP/1.1 200");

    // With `reserve`, a node takes the turn to stop for that long. The first node doesn't stop, so another node must
    // get the turn after one second.
    assert!(is_ok(&get(&first, "/readyz/replicas?wait=30&reserve=1").await));
    let one_of_two = async {
        loop {
            let path = "/readyz/replicas?reserve=1h";
            let answers = tokio::join!(get(&second, path), get(&third, path));
            match (is_ok(&answers.0), is_ok(&answers.1)) {
                (true, true) => panic!("both nodes have the turn"),
                (true, false) => break 2,
                (false, true) => break 3,
                (false, false) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let holder = tokio::time::timeout(nodes::TEST_TIMEOUT, one_of_two).await.expect("a node gets the turn");

    let refusal = format!("node {holder} has the turn to stop\n");
    nodes::eventually("the holder is named", async || {
        let answer = get(&first, "/readyz/replicas?reserve=1h").await;
        assert!(!is_ok(&answer), "{answer}");
        answer.ends_with(&refusal).then_some(())
    })
    .await;
    assert!(is_ok(&get(&first, "/readyz/replicas?wait=30").await), "a request without `reserve` ignores the turn");
    let again = get(if holder == 2 { &second } else { &third }, "/readyz/replicas?wait=30&reserve=1h").await;
    assert!(is_ok(&again), "{again}");

    // The turn is released when its holder has restarted, long before the hour is over.
    cluster.stop_node(holder).await;
    assert!(!is_ok(&get(&first, "/readyz/replicas?reserve=1h").await));
    cluster.start_node(holder).await;
    let answer = get(&first, "/readyz/replicas?wait=30&reserve=1h").await;
    assert!(is_ok(&answer), "{answer}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_node_answers_its_probes_and_does_not_delay_the_stop_hook() {
    // Node 2 stays in the middle of joining, because the cluster's only node starts only after the probes.
    let mut cluster = Cluster::prepare(1);
    let [client, peer, metrics] = [(); 3].map(|()| nodes::TestEnv::default().reserve());
    cluster.places.push(nodes::Place { id: 2, client, peer });
    let setting = format!("listen.metrics={metrics}");
    let settings = [setting.as_str()];
    let probing = async {
        nodes::eventually("it listens", async || tokio::net::TcpStream::connect(&metrics).await.ok()).await;
        assert!(get(&metrics, "/livez").await.starts_with("HTTP/1.1 200"));
        for path in ["/readyz", "/readyz/replicas?wait=10m", "/readyz/replicas?wait=10m&reserve=5m", "/metrics"] {
            let answer = get(&metrics, path).await;
            assert!(answer.starts_with("HTTP/1.1 503") && answer.ends_with("the node is starting\n"), "{answer}");
        }
        cluster.try_start(1, &[]).await
    };
    // Let node 2 finish its start. A cancelled start would still be closing its database when the process exits.
    let (second, first) = tokio::join!(cluster.try_start(2, &settings), probing);
    cluster.nodes.extend([(1, first.unwrap()), (2, second.unwrap())]);
    cluster.stop().await;
}
