//! Hostile clients against a real node: it doesn't panic or exit, and stays within twice its memory budget.

#![allow(clippy::unwrap_used)]

pub(crate) mod every_rpc;
mod grpc;
mod values;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use futures::future::join_all;
use quorate_model::{Codec, PartitionId, Record, RecordBatchBuilder, TopicId};

use self::grpc::{Connection, field, frame, gzip_frame, number};
use crate::support::{Cluster, eventually};
use crate::teams::Teams;

/// Twice the default of `limits.memory_bytes`.
const MEMORY_KIB_MAX: u64 = 2 * 576 * 1_024;

const PUBLISH: &str = "quorate.v1.PublisherService/Publish";

fn assert_unharmed(cluster: &Cluster, context: &str) {
    let log = fs::read_to_string(&cluster.node(1).log).unwrap();
    assert!(!log.contains("panicked") && !log.contains("group died"), "{context}: {log}");
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid(1).unwrap())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the node runs");
    let peak: u64 = peak.split_whitespace().next().unwrap().parse().unwrap();
    assert!(peak < MEMORY_KIB_MAX, "{context}: {peak} KiB");
}

/// Sends the same request 50 times at once, and returns the statuses.
fn fifty(cluster: &Cluster, key: &str, method: &str, body: &[u8], is_gzip: bool) -> Vec<(u32, String)> {
    tokio::runtime::Runtime::new().unwrap().block_on(join_all((0..50).map(|_| async {
        let connection = Connection::open(&cluster.node(1).client, key).await;
        let response = connection.call(method, body.to_vec(), is_gzip, Duration::from_secs(120)).await.unwrap();
        (response.code, response.text)
    })))
}

#[test]
fn requests_are_limited_by_their_decoded_size_and_need_a_key_first() {
    let teams = Teams::start(1);
    teams.by("a.lead", "topic create a.in").ok();
    let empty_messages = [field(1, b"a.in"), field(3, b"").repeat(5 << 20)].concat();
    let plain = frame(&empty_messages);
    let compressed = gzip_frame(&empty_messages);
    for (body, is_gzip) in [(&plain, false), (&compressed, true)] {
        for (code, text) in fifty(&teams.0, "", PUBLISH, body, is_gzip) {
            assert!(code == 16 && text.contains("no API key"), "{code} {text}");
        }
        for (code, text) in fifty(&teams.0, &teams.key("a.lead"), PUBLISH, body, is_gzip) {
            assert!(text.contains("decoded request") || text.contains("limits.receive_bytes"), "{code} {text}");
        }
    }
    let reflection = "grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let connection = Connection::open(&teams.0.node(1).client, "").await;
        // Reflection needs no key, and repeats the request's host in its response. So a large request must be refused.
        for (host_bytes, is_served) in [(100, true), (1 << 20, false)] {
            let list = frame(&[field(1, &vec![b'a'; host_bytes]), field(7, b"")].concat());
            let response = connection.call(reflection, list, false, Duration::from_secs(60)).await.unwrap();
            assert_eq!(!response.body.is_empty(), is_served, "{host_bytes}");
        }
    });
    let valid = gzip_frame(&[field(1, b"a.in"), field(3, &field(1, &[7; 300_000]))].concat());
    assert!(fifty(&teams.0, &teams.key("a.lead"), PUBLISH, &valid, true).iter().all(|(code, _)| *code == 0));

    let json = format!("{{\"messages\":[{}{{}}]}}", "{},".repeat(2 << 20));
    let head =
        format!("POST /v1/topics/a.in:publish HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n", json.len());
    assert_eq!(status_line(&teams.0.node(1).client, (head + &json).as_bytes()), "HTTP/1.1 401");
    assert_unharmed(&teams.0, "after the requests");
}

#[test]
fn small_compressed_batches_take_no_more_memory_than_the_budget() {
    const BATCHES: u64 = 100;
    let cluster = Cluster::start(1);
    let topic = cluster.line("topic create large --partitions 1 --max-message-bytes 16MiB -o json").ok().object();
    let topic = topic["topic_id"].as_u64().unwrap();
    cluster.line("subscription create small --topic large --filter size<10").ok();
    cluster.line("subscription create all --topic large").ok();
    let mut batch = RecordBatchBuilder::new(PartitionId::new(TopicId::new(topic), 0), Codec::Zstd, None);
    for bytes in [1, 16 << 20] {
        batch.push(Record::new(1, "", [], vec![0; bytes])).unwrap();
    }
    let batch = batch.build().unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let connection = Connection::open(&cluster.node(1).client, "").await;
        let timeout = Duration::from_secs(120);
        let requests =
            (1..=BATCHES).flat_map(|n| frame(&[number(1, n), number(2, topic), field(4, batch.bytes())].concat()));
        let published =
            connection.call("quorate.v1.PublisherService/PublishStream", requests.collect(), false, timeout);
        assert_eq!(published.await.unwrap().code, 0);
        // Open a subscriber that has credit for all messages, but reads none.
        let credit = [number(1, 100_000), number(2, 1 << 30)].concat();
        let open = frame(&field(1, &[field(1, b"all"), field(3, &credit)].concat()));
        let _unread = connection.begin("quorate.v1.SubscriberService/Subscribe", open, false, false).await;
        // Each small message shares a batch with one of 16 MiB. Its delivery must not keep the whole batch in memory.
        let pulled = tokio::task::block_in_place(|| cluster.line(&format!("sub small --count {BATCHES} -o raw")).ok());
        assert_eq!(pulled.text().lines().count() as u64, BATCHES);
    });

    cluster.line("message ls large --filter size<10").ok();
    assert_unharmed(&cluster, "after the deliveries");
}

#[test]
fn headers_and_metrics_connections_are_limited() {
    let cluster = Cluster::start(1);
    let node = cluster.node(1);
    for (address, path) in [(&node.client, "/v1/topics"), (&node.metrics, "/livez")] {
        let head = |bytes| format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nx: {}", "a".repeat(bytes));
        assert_eq!(status_line(address, (head(100_000) + "\r\n\r\n").as_bytes()), "HTTP/1.1 200");
        assert_eq!(status_line(address, &head(1 << 17).as_bytes()[..1 << 17]), "HTTP/1.1 431");
    }
    let slow = |address: &str| {
        let mut connection = TcpStream::connect(address).unwrap();
        connection.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        // The node may have closed the connection already.
        let _ = connection.write_all(b"GET /v1/topics HTTP/1.1\r\nhost: localhost\r\n");
        connection
    };
    let connections: Vec<_> =
        [&node.client].into_iter().chain([&node.metrics; 40]).map(|address| slow(address)).collect();
    for mut connection in connections {
        let ended = connection.read(&mut [0]).map_err(|error| error.kind());
        assert!(matches!(ended, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)), "{ended:?}");
    }
    eventually("refusals are counted", || {
        (cluster.metric("quorate_refused_total{limit=\"listen.metrics\"}") > 0).then_some(())
    });
}

#[test]
fn a_batch_that_is_rebuilt_without_forged_attributes_counts_against_the_quota_with_its_new_size() {
    let teams = Teams::start(1);
    let topic =
        teams.by("a.lead", "topic create a.in --partitions 1 -o json").ok().object()["topic_id"].as_u64().unwrap();
    teams.by("admin", "access quota set key:a.lead --in 10KB").ok();
    let mut batch = RecordBatchBuilder::new(PartitionId::new(TopicId::new(topic), 0), Codec::Zstd, None);
    let forged = [("quorate.source_topic".to_owned(), "b.orders".to_owned())];
    batch.push(Record::new(1, "", forged, vec![0; 1 << 20])).unwrap();
    let request = frame(&[number(1, 1), number(2, topic), field(4, batch.build().unwrap().bytes())].concat());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let connection = Connection::open(&teams.0.node(1).client, &teams.key("a.lead")).await;
        let timeout = Duration::from_secs(60);
        connection.call("quorate.v1.PublisherService/PublishStream", request, false, timeout).await.unwrap();
        let next = frame(&[field(1, b"a.in"), field(3, &field(1, b"x"))].concat());
        let refused = connection.call(PUBLISH, next, false, timeout).await.unwrap();
        assert!(refused.text.contains("may be published per second"), "{}", refused.text);
    });
}

/// Sends bytes, and returns the version and status of the response.
fn status_line(address: &str, request: &[u8]) -> String {
    let mut connection = TcpStream::connect(address).unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    connection.write_all(request).unwrap();
    let mut status = [0; 12];
    connection.read_exact(&mut status).unwrap();
    String::from_utf8_lossy(&status).into_owned()
}
