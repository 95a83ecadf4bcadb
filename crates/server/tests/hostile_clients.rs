//! Malicious or broken clients are held to the limits, while a well-behaved client is still served.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::time::Duration;

use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, publish, read_from};
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use h2::client::SendRequest;
use http::{HeaderMap, Request};
use tokio::net::{TcpSocket, TcpStream};

const PUBLISH_STREAM: &str = "/quorate.v1.PublisherService/PublishStream";
const PUBLISH: &str = "/quorate.v1.PublisherService/Publish";
const READ: &str = "/quorate.v1.ReaderService/Read";

/// Connects from another loopback address than the well-behaved clients use.
async fn connect(address: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.66:0".parse().unwrap()).unwrap();
    socket.connect(address.parse().unwrap()).await.unwrap()
}

/// Opens a raw HTTP/2 connection. The task returns the connection's final result.
async fn http2(address: &str) -> (SendRequest<Bytes>, tokio::task::JoinHandle<Result<(), h2::Error>>) {
    let mut builder = h2::client::Builder::new();
    builder.initial_max_send_streams(20_000).max_concurrent_reset_streams(20_000);
    let (client, connection) = builder.handshake(connect(address).await).await.unwrap();
    (client, tokio::spawn(connection))
}

fn request(address: &str, path: &str) -> Request<()> {
    Request::post(format!("http://{address}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .unwrap()
}

/// The frame of a gRPC message that claims `length` bytes, followed by only the bytes in `sent`.
fn message(length: u32, sent: &[u8]) -> Bytes {
    [&[0][..], &length.to_be_bytes(), sent].concat().into()
}

/// Checks that a normal client can publish and read.
async fn a_good_client_is_served(address: &str, text: &str) {
    let served = async {
        publish(address, "books", None, &[text]).await;
        let read = read_from(address, "books", None).await.unwrap();
        assert_eq!(nodes::texts(&read).last().map(String::as_str), Some(text));
    };
    tokio::time::timeout(TEST_TIMEOUT, served).await.expect("a good client is served");
}

async fn node(settings: &[&str]) -> (Cluster, String) {
    let cluster = Cluster::start_one_with(settings).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    (cluster, address)
}

/// Returns the gRPC status from the trailers, or from the headers if the response has no message.
fn grpc_status(headers: &HeaderMap) -> Option<&str> {
    headers.get("grpc-status").and_then(|status| status.to_str().ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_four_gigabyte_length_prefix_is_refused_without_waiting_for_the_message() {
    let (cluster, address) = node(&[]).await;
    let (mut client, _connection) = http2(&address).await;
    let (response, mut body) = client.send_request(request(&address, PUBLISH), false).unwrap();
    body.send_data(message(u32::MAX, b"x"), false).unwrap();
    let response = tokio::time::timeout(TEST_TIMEOUT, response).await.unwrap().unwrap();
    // tonic reports an oversized message as OUT_OF_RANGE.
    assert_eq!(grpc_status(response.headers()), Some("11"), "{response:?}");
    a_good_client_is_served(&address, "after").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_without_a_body_do_not_block_other_clients() {
    let (cluster, address) = node(&["limits.streams_per_connection=100"]).await;
    let mut connections = Vec::new();
    let mut silent = Vec::new();
    for _ in 0..5 {
        let (mut client, connection) = http2(&address).await;
        for path in [PUBLISH, PUBLISH_STREAM].into_iter().cycle().take(100) {
            client = client.ready().await.unwrap();
            silent.push(client.send_request(request(&address, path), false).unwrap());
        }
        connections.push((client, connection));
    }
    a_good_client_is_served(&address, "meanwhile").await;
    // Send part of a message on each stream, and never complete it.
    for (_, body) in &mut silent {
        body.send_data(message(1 << 20, &[7; 1_000]), false).unwrap();
    }
    a_good_client_is_served(&address, "still").await;
    assert!(connections.iter().all(|(_, connection)| !connection.is_finished()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_messages_share_one_memory_limit() {
    // This is the smallest valid limit: one message of the maximum size.
    let (cluster, address) = node(&["limits.receive_bytes=22020096"]).await;
    let (mut client, _connection) = http2(&address).await;
    let mut bodies = Vec::new();
    let mut refused = 0;
    for _ in 0..30 {
        client = client.ready().await.unwrap();
        let (mut response, mut body) = client.send_request(request(&address, PUBLISH), false).unwrap();
        body.reserve_capacity(1 << 20);
        // Send only the beginning of a Protobuf field of 16 MiB.
        let part = [&[0x7a, 0x80, 0x80, 0x80, 0x08][..], &vec![7; 1 << 20]].concat();
        body.send_data(message(19 << 20, &part), false).unwrap();
        // The request is either refused at once, or never answered, because the rest of its message is missing.
        match tokio::time::timeout(Duration::from_millis(200), &mut response).await {
            Ok(answer) => {
                assert_eq!(grpc_status(answer.unwrap().headers()), Some("8"), "RESOURCE_EXHAUSTED");
                refused += 1;
            }
            Err(_) => bodies.push((response, body)),
        }
    }
    assert!((1..=21).contains(&bodies.len()) && refused >= 9, "{} wait, {refused} were refused", bodies.len());
    // A small message arrives in one piece, so it needs nothing from `limits.receive_bytes`.
    a_good_client_is_served(&address, "meanwhile").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn opening_ten_thousand_streams_on_one_connection_stops_at_the_stream_limit() {
    let (cluster, address) = node(&["limits.streams_per_connection=128"]).await;
    let (mut client, connection) = http2(&address).await;

    let mut open = Vec::new();
    for _ in 0..10_000 {
        // Open streams without waiting for the connection to be ready.
        match client.send_request(request(&address, PUBLISH_STREAM), false) {
            Ok(stream) => open.push(stream),
            Err(_) => match tokio::time::timeout(Duration::from_millis(100), client.ready()).await {
                Ok(Ok(ready)) => client = ready,
                _ => break,
            },
        }
    }
    a_good_client_is_served(&address, "meanwhile").await;

    // Streams beyond the limit are refused, reset, or still queued in the client. A client that opens thousands before
    // it learns the limit loses its connection instead.
    let mut answers: FuturesUnordered<_> = open.iter_mut().map(|(response, _)| response).collect();
    let mut served = 0;
    let mut refused = 0;
    let mut count = |answer: Result<http::Response<h2::RecvStream>, h2::Error>| {
        match answer.as_ref().map(|answer| grpc_status(answer.headers())) {
            Ok(None) => served += 1,
            Ok(Some("8")) => refused += 1,
            _ => {}
        }
        refused > 0
    };

    let first = async {
        while let Some(answer) = answers.next().await {
            if count(answer) {
                return;
            }
        }
        connection.await.unwrap().expect_err("a connection on which all streams ended was ended");
    };
    tokio::time::timeout(TEST_TIMEOUT, first).await.expect("a stream is refused, or the connection ends");

    while let Some(Some(answer)) = answers.next().now_or_never() {
        count(answer);
    }
    assert!(served <= 128, "{served} streams are served, {refused} were refused");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_resets_ends_its_connection() {
    let (cluster, address) = node(&[]).await;
    let (mut client, connection) = http2(&address).await;
    let flood = async {
        loop {
            client = match client.ready().await {
                Ok(client) => client,
                Err(_) => return,
            };
            match client.send_request(request(&address, PUBLISH_STREAM), false) {
                Ok((_, mut body)) => body.send_reset(h2::Reason::CANCEL),
                Err(_) => return,
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, flood).await.expect("the flood is ended");
    let ended = tokio::time::timeout(TEST_TIMEOUT, connection).await.unwrap().unwrap().unwrap_err();
    // The node's GOAWAY frame with its reason may be lost in the flood, which leaves only an I/O error.
    assert!(ended.is_io() || ended.reason() == Some(h2::Reason::ENHANCE_YOUR_CALM), "{ended:?}");
    a_good_client_is_served(&address, "after").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_idle_connections_do_not_block_other_clients() {
    let (cluster, address) = node(&["limits.connections_per_address=200"]).await;
    let mut idle = Vec::new();
    for _ in 0..1_000 {
        idle.push(connect(&address).await);
    }
    a_good_client_is_served(&address, "meanwhile").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_readers_do_not_block_other_clients() {
    let (cluster, address) = node(&["limits.read_ahead_bytes=4194304"]).await;
    let large = "x".repeat(1 << 20);
    for _ in 0..8 {
        publish(&address, "books", None, &[&large]).await;
    }
    let read = quorate_proto::v1::ReadRequest { topic: "books".to_owned(), as_batches: true, ..Default::default() };
    let read = prost::Message::encode_to_vec(&read);
    let mut stuck = Vec::new();
    for _ in 0..4 {
        let (mut client, connection) = http2(&address).await;
        for _ in 0..16 {
            client = client.ready().await.unwrap();
            let (response, mut body) = client.send_request(request(&address, READ), false).unwrap();
            body.send_data(message(read.len() as u32, &read), true).unwrap();
            // Receive the headers, then never read the body.
            stuck.push(tokio::time::timeout(TEST_TIMEOUT, response).await.unwrap().unwrap());
        }
        stuck.shrink_to_fit();
        tokio::spawn(async move {
            let _client = client;
            connection.await
        });
    }
    a_good_client_is_served(&address, "meanwhile").await;
    cluster.stop().await;
}
