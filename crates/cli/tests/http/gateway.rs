//! The streams of some clients of a gateway process don't delay its other clients.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;

use super::curl;
use crate::support::{Cluster, Running};

fn start_gateway(cluster: &Cluster) -> (Running, String) {
    let mut process = cluster.user().command(&["gateway", "--listen", "127.0.0.1:0", "-o", "json"]).spawn().unwrap();
    let line = BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    (Running(process), serde_json::from_str::<Value>(&line).unwrap()["address"].as_str().unwrap().to_owned())
}

/// Starts to read a topic over HTTP, but takes only the response's status from the connection.
fn read(address: &str, topic: &str) -> TcpStream {
    let mut connection = TcpStream::connect(address).unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    write!(connection, "GET /v1/topics/{topic}:read HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    let mut status = [0; 12];
    connection.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    connection
}

/// Reads until `count` lines have contained `text`.
fn expect_lines(connection: &TcpStream, text: &str, count: usize) {
    let lines = BufReader::new(connection).lines().map(Result::unwrap);
    assert_eq!(lines.filter(|line| line.contains(text)).take(count).count(), count);
}

#[test]
fn more_idle_readers_than_a_gateway_has_connections_do_not_block_other_calls() {
    let cluster = Cluster::start(1);
    cluster.line("topic create quiet --partitions 1").ok();
    let (_running, address) = start_gateway(&cluster);
    let readers: Vec<TcpStream> = (0..300).map(|_| read(&address, "quiet")).collect();
    let sent = curl(&address, "topics/quiet:send", &["-d", "hello"]);
    assert!(sent["message_id"].is_string(), "{sent}");
    readers.iter().for_each(|reader| expect_lines(reader, "hello", 1));
    assert_eq!(curl(&address, "projects/default/topics/quiet", &[])["name"], "projects/default/topics/quiet");
}

#[test]
fn stalled_readers_of_a_gateway_block_neither_calls_nor_other_readers() {
    let cluster = Cluster::start(1);
    cluster.line("topic create history --partitions 1").ok();
    // These 20 MB are more than the buffers between a node and a reader hold.
    let input = format!("{}\n", "x".repeat(50_000)).repeat(400);
    cluster.user().run_with_input(&["pub", "history"], input.as_bytes()).ok();
    let (_running, address) = start_gateway(&cluster);
    let _stalled: Vec<TcpStream> = (0..6).map(|_| read(&address, "history")).collect();
    // By the time that this reader has all messages, the six that read nothing have stalled.
    expect_lines(&read(&address, "history"), "message_id", 400);
    let sent = curl(&address, "topics/history:send", &["-d", "hello"]);
    assert!(sent["message_id"].is_string(), "{sent}");
}
