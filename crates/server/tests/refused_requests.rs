//! A refused request must not close its connection: neither because of its frames that were already in flight, nor
//! because its error is too large.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use crate::nodes::{Cluster, TEST_TIMEOUT, channel, create, refusal, topics};
use quorate_proto::v1;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use quorate_proto::v1::topic_service_client::TopicServiceClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// A raw HTTP/2 connection. A library would stop sending after a refusal, but these tests need the frames that were in
/// flight.
struct Wire(TcpStream);

impl Wire {
    async fn connect(address: &str) -> Self {
        let mut wire = Self(TcpStream::connect(address).await.unwrap());
        wire.0.set_nodelay(true).unwrap();
        wire.0.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        wire.send(SETTINGS, 0, 0, &[]).await;
        wire
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = (payload.len() as u32).to_be_bytes();
        let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
        self.0.write_all(&[&head[..], payload].concat()).await.unwrap();
    }

    /// Reads the next frame, and returns its kind, flags and stream.
    async fn receive(&mut self) -> (u8, u8, u32) {
        let mut head = [0; 9];
        self.0.read_exact(&mut head).await.expect("the connection stays open");
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        self.0.read_exact(&mut vec![0; length]).await.unwrap();
        let kind = head[3];
        let flags = head[4];
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        assert_ne!(kind, GO_AWAY, "the connection ends");
        assert!((kind, stream) != (RESET, 1), "the stream that is served is reset");
        (kind, flags, stream)
    }

    /// Waits for the headers of an answer; returns their flags.
    async fn answer(&mut self, stream: u32) -> u8 {
        loop {
            match self.receive().await {
                (HEADERS, flags, answered) if answered == stream => return flags,
                (SETTINGS, 0, _) => self.send(SETTINGS, 1, 0, &[]).await,
                _ => {}
            }
        }
    }

    /// Begins a request whose message comes later.
    async fn ask(&mut self, stream: u32, path: &str) {
        // Literal fields without indexing (RFC 7541, 6.2.2); 0x83 and 0x86 are `:method: POST` and `:scheme: http`.
        let mut fields = vec![0x83, 0x86, 0x04, path.len() as u8];
        fields.extend(path.as_bytes());
        for (name, value) in [("te", "trailers"), ("content-type", "application/grpc")] {
            fields.extend([0, name.len() as u8]);
            fields.extend(name.as_bytes());
            fields.push(value.len() as u8);
            fields.extend(value.as_bytes());
        }
        self.send(HEADERS, END_HEADERS, stream, &fields).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_frames_of_a_refused_request_do_not_close_the_connection() {
    let cluster = Cluster::start_one_with(&["limits.streams_per_connection=1"]).await;
    let mut wire = Wire::connect(&cluster.place(1).client).await;
    let refusals = async {
        // This request occupies the only slot, because its message never arrives.
        wire.ask(1, "/quorate.v1.PublisherService/PublishStream").await;
        assert_eq!(wire.answer(1).await & END_STREAM, 0, "it is served");
        for stream in (3..2_003).step_by(2) {
            wire.ask(stream, "/quorate.v1.PublisherService/PublishStream").await;
            assert_eq!(wire.answer(stream).await & END_STREAM, END_STREAM, "refused at once");
            for flags in [0, 0, END_STREAM] {
                wire.send(DATA, flags, stream, &[7; 100]).await;
            }
        }
        wire.send(PING, 0, 0, &[7; 8]).await;
        while wire.receive().await.0 != PING {}
    };
    tokio::time::timeout(TEST_TIMEOUT, refusals).await.expect("every request is answered");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_addresses_is_accepted_in_the_http2_authority_header() {
    let cluster = Cluster::start_one_with(&[]).await;
    let mut wire = Wire::connect(&cluster.place(1).client).await;
    let path = b"/quorate.v1.PublisherService/PublishStream";
    let list = b"127.0.0.1:1,127.0.0.1:2,127.0.0.1:3";
    // The fields as gRPC's C core sends them: it adds each to the header table, and later refers to its index.
    let mut fields = vec![0x83, 0x86];
    let literals: [(&[u8], &[u8]); 3] =
        [(b":path", path), (b":authority", list), (b"content-type", b"application/grpc")];
    for (name, value) in literals {
        fields.extend([&[0x40, name.len() as u8][..], name, &[value.len() as u8], value].concat());
    }
    for (stream, fields) in [(1, fields), (3, vec![0x83, 0x86, 0xc0, 0xbf, 0xbe])] {
        wire.send(HEADERS, END_HEADERS, stream, &fields).await;
        let flags = tokio::time::timeout(TEST_TIMEOUT, wire.answer(stream)).await.unwrap();
        assert_eq!(flags & END_STREAM, 0, "it is served");
    }
    drop(wire);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_about_a_long_value_does_not_close_the_connection() {
    let cluster = Cluster::start_one_with(&[]).await;
    let address = cluster.place(1).client;
    let shared = channel(&address).await;
    let watching = ClusterServiceClient::new(shared.clone()).watch_cluster(v1::WatchClusterRequest::default()).await;
    let mut watching = watching.unwrap().into_inner();
    watching.message().await.unwrap().unwrap();

    for value in ["x", "å", "\"", "\u{1}"] {
        for length in [200, 3_500, 20_000, 100_000] {
            let request = v1::ListTopicsRequest { page_token: value.repeat(length), ..Default::default() };
            let status = TopicServiceClient::new(shared.clone()).list_topics(request).await.unwrap_err();
            let (_, reason, facts) = refusal(&status);
            assert_eq!((reason.as_str(), facts["field"].as_str()), ("INVALID_PAGE_TOKEN", "page_token"));
            assert!(status.message().starts_with("page_token: "), "{}", status.message());
            // gRPC clients in other languages refuse headers above 8 KiB by default.
            let headers = status.message().len() + status.details().len().div_ceil(3) * 4;
            assert!(headers < 8_000, "{headers} bytes of headers");
        }
    }
    create(&address, "books", 1).await;
    let map = tokio::time::timeout(TEST_TIMEOUT, watching.message()).await.expect("the other stream goes on");
    assert!(map.unwrap().is_some());
    assert!(topics(&address).await.list_topics(v1::ListTopicsRequest::default()).await.is_ok());
    cluster.stop().await;
}
