//! HTTP and JSON on the port for clients: the same calls, rights and errors as by gRPC.

#![allow(clippy::unwrap_used)]

mod limits;
mod pubsub;
mod reads;
mod semantics;

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, Value};
use quorate_proto::FILE_DESCRIPTOR_SET;
use serde_json::{Value as Json, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Status};

use crate::nodes::{self, Cluster, create, publish, refusal};

pub(crate) struct Answer {
    pub(crate) status: u16,
    head: String,
    /// The raw body, including chunk sizes if it is chunked.
    pub(crate) body: String,
}

impl Answer {
    fn json(&self) -> Json {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }

    fn reason(&self) -> String {
        self.json()["error"]["reason"].as_str().unwrap().to_owned()
    }

    /// The objects of a stream.
    fn lines(&self) -> Vec<Json> {
        let objects = self.body.lines().filter(|line| line.starts_with('{'));
        objects.map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// Sends a request, and reads the response until the connection closes or two seconds pass.
pub(crate) async fn send(address: &str, line: &str, headers: &[&str], body: &[u8]) -> Answer {
    let mut connection = TcpStream::connect(address).await.unwrap();
    let head = format!("{line} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-length: {}\r\n", body.len());
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    connection.write_all(format!("{head}{headers}\r\n").as_bytes()).await.unwrap();
    connection.write_all(body).await.unwrap();
    let mut answer = Vec::new();
    let _ = timeout(Duration::from_secs(2), connection.read_to_end(&mut answer)).await;
    let answer = String::from_utf8(answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{line}: {answer:?}"));
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Answer { status, head: head.to_lowercase(), body: body.to_owned() }
}

async fn post(address: &str, path: &str, body: &Json) -> Answer {
    // This is the content type that `curl -d` sends by default.
    let form = "content-type: application/x-www-form-urlencoded";
    send(address, &format!("POST {path}"), &[form], body.to_string().as_bytes()).await
}

async fn get(address: &str, path: &str) -> Answer {
    send(address, &format!("GET {path}"), &[], b"").await
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_are_published_and_consumed_over_http() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let created = post(&address, "/v1/topics", &json!({"name": "books", "retention": {"age": "7d"}})).await;
    assert_eq!((created.status, &created.json()["topic"]["retention"]["age"]), (200, &json!("604800s")));
    let subscription = json!({"name": "printers", "topic": "books"});
    assert_eq!(post(&address, "/v1/subscriptions?start.earliest=", &subscription).await.status, 200);

    // Publish text, binary data and an event.
    let query = "POST /v1/topics/books:send?ordering_key=b%C3%BCcher&attributes.lang=en&priority=3";
    let sent = send(&address, query, &[], "grüße".as_bytes()).await;
    assert_eq!((sent.status, &sent.json()["offset"]), (200, &json!(0)));
    assert_eq!(send(&address, "POST /v1/topics/books:send", &[], b"\xff\0").await.status, 200);
    let event = ["ce-specversion: 1.0", "ce-id: a%20b", "ce-partitionkey: k", "content-type: text/plain"];
    assert_eq!(send(&address, "POST /v1/topics/books:send", &event, b"event").await.status, 200);

    let read = get(&address, "/v1/topics/books:read?stop_at_end=true").await;
    let [first, second, third, end] = &read.lines()[..] else { panic!("{}", read.body) };
    let mut expected = json!({
        "attributes": {"lang": "en"}, "data": "grüße", "message_id": sent.json()["message_id"], "offset": 0,
        "ordering_key": "bücher", "partition": 0, "priority": 3, "topic": "books"
    });
    expected["publish_time"] = first["publish_time"].clone();
    assert_eq!(*first, expected);
    assert_eq!((&second["data_base64"], &second["data"]), (&json!("/wA="), &Json::Null));
    assert_eq!((&third["ordering_key"], &third["attributes"]["ce-id"]), (&json!("k"), &json!("a b")));
    assert_eq!(*end, json!({"end": {"next_offsets": {"0": 3}}}));

    let pull = "/v1/subscriptions/printers:pull";
    let pulled = post(&address, pull, &json!({"max_messages": 10, "wait": "5s"})).await.json();
    let deliveries = pulled["deliveries"].as_array().unwrap();
    let ids: Vec<&Json> = deliveries.iter().map(|delivery| &delivery["ack_id"]).collect();
    assert_eq!(
        (deliveries.len(), &deliveries[0]["data"], &deliveries[0]["delivery_attempt"]),
        (3, &json!("grüße"), &json!(1))
    );
    let settled = post(&address, "/v1/subscriptions/printers:acknowledge", &json!({"ack_ids": ids})).await.json();
    assert_eq!(settled["settlements"][2]["outcome"], "OUTCOME_DONE");
    assert_eq!(post(&address, pull, &json!({"max_messages": 10})).await.json(), json!({"deliveries": []}));
    assert_eq!(send(&address, "DELETE /v1/topics/books", &[], b"").await.status, 200);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_http_requests_report_the_cause() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    let missing = send(&address, "POST /v1/topics/nowhere:send", &[], b"x").await;
    assert_eq!((missing.status, missing.reason().as_str()), (404, "TOPIC_NOT_FOUND"));
    let unknown = get(&address, "/index.html").await;
    assert_eq!((unknown.status, unknown.reason().as_str()), (404, "UNKNOWN_PATH"));
    let wrong_method = send(&address, "PUT /v1/topics/books", &[], b"").await;
    assert_eq!(wrong_method.status, 405);
    assert!(wrong_method.head.contains("allow: get, head, patch, delete"), "{}", wrong_method.head);
    let misspelt = post(&address, "/v1/topics", &json!({"name": "a", "partition": 3})).await;
    assert_eq!(misspelt.status, 400);
    assert!(misspelt.body.contains("partitions"), "{}", misspelt.body);
    let torn = send(&address, "POST /v1/topics", &[], b"{\"name\":").await;
    assert!(torn.status == 400 && torn.body.contains("JSON in UTF-8"), "{}", torn.body);
    // Exceed the topic's limit for a message, and then the node's limit for a request body.
    let large = send(&address, "POST /v1/topics/books:send", &[], &vec![b'x'; (1 << 20) + 1]).await;
    assert_eq!((large.status, large.reason().as_str()), (413, "MESSAGE_TOO_LARGE"));
    let large = send(&address, "POST /v1/topics", &[], &vec![b' '; (8 << 20) + 1]).await;
    assert_eq!((large.status, large.reason().as_str()), (413, "BATCH_TOO_LARGE"));
    // gRPC over HTTP/1 can't work: its answers end with trailers.
    let grpc =
        send(&address, "POST /quorate.v1.TopicService/ListTopics", &["content-type: application/grpc"], b"").await;
    assert!(grpc.status == 400 && grpc.body.contains("HTTP/2"), "{}", grpc.body);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_query_cannot_override_the_path() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    for name in ["scratch", "orders"] {
        assert_eq!(post(&address, "/v1/topics", &json!({"name": name})).await.status, 200);
    }
    let overrides = [
        "DELETE /v1/topics/scratch?name=orders",
        "GET /v1/topics/scratch?name=orders",
        "GET /v1/topics/scratch:read?topic=orders",
        "PATCH /v1/topics/scratch?topic.name=orders",
        "PATCH /v1/topics/scratch?topic=true",
    ];
    for line in overrides {
        let refused = send(&address, line, &[], b"").await;
        assert!(refused.status == 400 && refused.body.contains("the path sets"), "{line}: {}", refused.body);
    }
    for path in ["/v1/topics/orders", "/v1/topics/scratch?name=scratch"] {
        assert_eq!(get(&address, path).await.status, 200, "{path}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cross_origin_requests_are_refused_unless_allowed() {
    let cluster = Cluster::start_one_with(&["http.origins=https://console.example"]).await;
    let address = cluster.place(1).client;
    let from = async |origin: &str| {
        send(&address, "POST /v1/topics", &[&format!("origin: {origin}")], b"{\"name\":\"a\"}").await
    };
    let foreign = from("https://evil.example").await;
    assert_eq!((foreign.status, foreign.reason().as_str()), (403, "FOREIGN_ORIGIN"));
    assert_eq!(get(&address, "/v1/topics").await.json()["topics"], json!([]), "nothing was done");
    let allowed = from("https://console.example").await;
    assert_eq!(allowed.status, 200);
    assert!(allowed.head.contains("access-control-allow-origin: https://console.example"), "{}", allowed.head);
    let asked = ["origin: https://console.example", "access-control-request-headers: authorization"];
    let preflight = send(&address, "OPTIONS /v1/topics", &asked, b"").await;
    assert_eq!(preflight.status, 204);
    assert!(preflight.head.contains("access-control-allow-headers: authorization"), "{}", preflight.head);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_stream_reports_its_final_status() {
    let mut cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 2).await;
    publish(&address, "books", Some(1), &["a"]).await;
    let events =
        send(&address, "GET /v1/topics/books:read?stop_at_end=true", &["accept: text/event-stream"], b"").await;
    assert!(events.body.contains("data: {") && events.body.contains("event: end\ndata: {\"end\":"), "{}", events.body);

    let mut following = TcpStream::connect(&address).await.unwrap();
    let request = format!("GET /v1/topics/books:read HTTP/1.1\r\nhost: {address}\r\n\r\n");
    following.write_all(request.as_bytes()).await.unwrap();
    let mut head = vec![0; 12];
    following.read_exact(&mut head).await.unwrap();
    assert_eq!(head, b"HTTP/1.1 200", "before there is anything to read");
    cluster.stop_node(1).await;
    let mut rest = Vec::new();
    following.read_to_end(&mut rest).await.unwrap();
    let rest = String::from_utf8(rest).unwrap();
    assert!(rest.contains("\"data\":\"a\"") && rest.contains("\"reason\":\"DRAINING\""), "{rest}");
    cluster.stop().await;
}

/// A codec that passes encoded messages through unchanged.
#[derive(Clone, Copy, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// Each request is empty except for the fields in its path, which name resources that don't exist.
#[tokio::test(flavor = "multi_thread")]
async fn grpc_and_http_return_equivalent_responses_for_every_rpc() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
    let methods: Vec<_> = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect();
    let mut client = Grpc::new(nodes::channel(&address).await);
    for (method, template, name) in quorate_gateway::routes().filter(|(_, path, _)| !path.ends_with(":send")) {
        let rpc = methods.iter().find(|rpc| rpc.name() == name).unwrap();
        let mut request = DynamicMessage::new(rpc.input());
        let mut path = template.clone();
        while let Some((field, rest)) = path.split_once('{').and_then(|(_, rest)| rest.split_once('}')) {
            let mut message = &mut request;
            let mut last = field;
            if let Some((outer, inner)) = field.split_once('.') {
                message = message.get_field_by_name_mut(outer).unwrap().as_message_mut().unwrap();
                last = inner;
            }
            let (value, text) = match last {
                "partition" => (Value::U32(9), "9"),
                "node_id" | "group_id" => (Value::U64(9), "9"),
                _ => (Value::String("nothing".to_owned()), "nothing"),
            };
            message.set_field_by_name(last, value);
            path = format!("{}{text}{rest}", path.split('{').next().unwrap());
        }
        let over_http = send(&address, &format!("{method} {path}"), &[], b"").await;

        client.ready().await.unwrap();
        let rpc_path = format!("/{}/{name}", rpc.parent_service().full_name()).parse().unwrap();
        let request = Request::new(futures::stream::iter([Bytes::from(request.encode_to_vec())]));
        let first = async { client.streaming(request, rpc_path, Raw).await?.into_inner().message().await };
        match first.await {
            Ok(_) => assert_eq!(over_http.status, 200, "{name}: {}", over_http.body),
            Err(status) => {
                let (code, reason, facts) = refusal(&status);
                let error = &over_http.json()["error"];
                let expected =
                    json!({"code": i32::from(code), "reason": reason, "message": status.message(), "metadata": facts});
                for fact in ["code", "reason", "message", "metadata"] {
                    assert_eq!(error[fact], expected[fact], "{name}: {}", over_http.body);
                }
            }
        }
    }
    cluster.stop().await;
}
