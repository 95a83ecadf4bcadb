//! Replicas: their number, their comparison, and moves under load.

#![allow(clippy::unwrap_used)]

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::disasters::assert_replicas_agree;
use crate::support::{Cluster, eventually};

/// Creates a topic with Kafka's `CreateTopics`, version 2.
fn create_as_kafka(cluster: &Cluster, name: u8, replicas: u8) {
    let header = [0, 19, 0, 2, 0, 0, 0, 1, 0, 0];
    let one = 1_u32.to_be_bytes();
    let none = [0; 4];
    let timeout = 30_000_u32.to_be_bytes();
    let request = [&header[..], &one, &[0, 1, name], &one, &[0, replicas], &none, &none, &timeout, &[0]].concat();
    let mut stream = TcpStream::connect(&cluster.node(1).client).unwrap();
    stream.write_all(&[&u32::try_from(request.len()).unwrap().to_be_bytes(), &request[..]].concat()).unwrap();
    // The length, correlation id, throttle time, count and name precede the error code.
    let mut response = [0; 21];
    stream.read_exact(&mut response).unwrap();
    assert_eq!(response[19..], [0, 0]);
}

#[test]
fn a_replication_factor_of_two_becomes_three_for_kafka_and_gives_native_clients_a_warning() {
    let cluster = Cluster::start(3);
    create_as_kafka(&cluster, b'k', 2);
    assert_eq!(cluster.line("topic get k -o json").ok().object()["replication_factor"], 3);
    cluster.line("topic create pair --replication-factor 2").fails(0, &["failure"]);
    let found = crate::support::typed(&cluster, cluster.user().home(), "quorate diagnose --watch 0s 2>&1").text();
    assert!(found.contains("pair"), "{found}");

    cluster.line("cluster verify --topic missing").fails(1, &["TOPIC_NOT_FOUND"]);
    cluster.line("dev kill 2").ok();
    cluster.line("pub k survives").ok();
    cluster.line("cluster verify --topic k").fails(3, &[]);
}

#[test]
fn a_replica_rebuild_finishes_although_publishers_write_faster_than_the_catch_up_limit() {
    let cluster = Cluster::start(3);
    cluster.line("dev kill all").ok();
    let _nodes = [1, 2, 3].map(|node| cluster.start_server(node, &["limits.catch_up_bytes_per_second=1MiB/s"]));
    cluster.wait_healthy();
    cluster.line("topic create load").ok();
    let mut load = cluster.background("bench pub --topic load --rate 40 --size 50000 --duration 10m", "load.log");
    eventually("there is load", || {
        let shown = cluster.line("topic get load -o json").ok().object();
        shown["partition_status"][0]["bytes"].as_u64().filter(|bytes| *bytes > 3 << 20)
    });
    let follower = cluster.leader("load", 0) % 3 + 1;
    cluster.line(&format!("partition move load 0 --from {follower} --to {follower}")).ok();
    assert_eq!(load.0.try_wait().unwrap(), None);
    drop(load);
    cluster.line("topic create small").ok();
    assert_replicas_agree(&cluster, "small");
}

#[test]
fn an_http_request_for_another_cluster_is_refused_and_stores_nothing() {
    let cluster = Cluster::start(1);
    cluster.line("topic create orders").ok();
    eventually("the node knows its cluster", || {
        let mut stream = TcpStream::connect(&cluster.node(1).client).unwrap();
        let mut response = String::new();
        let headers = "host: localhost\r\nquorate-cluster-id: 1\r\nconnection: close\r\ncontent-length: 1";
        write!(stream, "POST /v1/topics/orders:send HTTP/1.1\r\n{headers}\r\n\r\nx").unwrap();
        stream.read_to_string(&mut response).unwrap();
        response.find("CLUSTER_MISMATCH")
    });
    assert_eq!(cluster.line("read orders --exit -o raw").ok().text(), "");
}
