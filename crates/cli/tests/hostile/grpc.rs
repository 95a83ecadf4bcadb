//! A gRPC client that sends any bytes to any method.

use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use prost::encoding::{WireType, encode_key, encode_varint};

pub(super) struct Connection {
    requests: SendRequest<Bytes>,
    key: String,
}

pub(super) struct Response {
    pub(super) code: u32,
    pub(super) text: String,
    /// The response's messages, each with gRPC's five-byte frame header.
    pub(super) body: Vec<u8>,
}

impl Connection {
    pub(super) async fn open(address: &str, key: &str) -> Self {
        let socket = tokio::net::TcpStream::connect(address).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let (requests, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::spawn(connection);
        Self { requests, key: key.to_owned() }
    }

    pub(super) async fn begin(
        &self,
        method: &str,
        body: Vec<u8>,
        is_gzip: bool,
        ends: bool,
    ) -> (ResponseFuture, SendStream<Bytes>) {
        let mut request =
            http::Request::post(format!("http://localhost/{method}")).header("content-type", "application/grpc");
        if is_gzip {
            request = request.header("grpc-encoding", "gzip");
        }
        if !self.key.is_empty() {
            request = request.header("authorization", format!("Bearer {}", self.key));
        }
        let mut requests = self.requests.clone().ready().await.unwrap();
        let (response, mut stream) = requests.send_request(request.body(()).unwrap(), false).unwrap();
        // A refusal may have ended the stream already.
        let _ = stream.send_data(body.into(), ends);
        (response, stream)
    }

    /// Makes a call. Returns `None` if the call hasn't ended within `timeout`.
    pub(super) async fn call(&self, method: &str, body: Vec<u8>, is_gzip: bool, timeout: Duration) -> Option<Response> {
        let (response, _stream) = self.begin(method, body, is_gzip, true).await;
        let read = async {
            let (head, mut parts) = response.await.expect("the stream isn't reset").into_parts();
            let mut headers = head.headers;
            let mut body = Vec::new();
            if !headers.contains_key("grpc-status") {
                while let Some(part) = parts.data().await.transpose().expect("the stream isn't reset") {
                    parts.flow_control().release_capacity(part.len()).unwrap();
                    body.extend(part);
                }
                headers = parts.trailers().await.unwrap().expect("a status");
            }
            let header = |name| headers.get(name).map_or("", |value| value.to_str().unwrap()).replace("%20", " ");
            Response { code: header("grpc-status").parse().unwrap(), text: header("grpc-message"), body }
        };
        tokio::time::timeout(timeout, read).await.ok()
    }
}

pub(super) fn frame(message: &[u8]) -> Vec<u8> {
    [&[0], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat()
}

pub(super) fn gzip_frame(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(message).unwrap();
    let mut compressed = frame(&encoder.finish().unwrap());
    compressed[0] = 1;
    compressed
}

/// Encodes a length-delimited field.
pub(super) fn field(tag: u32, value: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode_key(tag, WireType::LengthDelimited, &mut encoded);
    encode_varint(value.len() as u64, &mut encoded);
    [&encoded, value].concat()
}

pub(super) fn number(tag: u32, value: u64) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::uint64::encode(tag, &value, &mut encoded);
    encoded
}
