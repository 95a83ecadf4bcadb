//! Resuming `:read`, from `next_offsets` and from the id of a server-sent event.

use serde_json::{Value as Json, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{get, send};
use crate::nodes::{Cluster, TEST_TIMEOUT, create, grow, publish};

/// The sorted data of a read up to the end, and its `next_offsets`.
async fn read(address: &str, query: &str) -> (Vec<String>, Json) {
    let answer = get(address, &format!("/v1/topics/books:read?stop_at_end=true&{query}")).await;
    assert_eq!(answer.status, 200, "{query}: {}", answer.body);
    let lines = answer.lines();
    let mut data: Vec<String> = lines.iter().filter_map(|line| Some(line["data"].as_str()?.to_owned())).collect();
    data.sort();
    (data, lines.last().unwrap()["end"]["next_offsets"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_resumes_from_its_next_offsets() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 2).await;
    publish(&address, "books", Some(0), &["old", "old", "old"]).await;
    publish(&address, "books", Some(1), &["old"]).await;
    let (_, offsets) = read(&address, "start.earliest=false").await;
    assert_eq!(offsets, json!({"0": 3, "1": 1}));

    // A partition that was added since the last read is read from its beginning, even with `start.latest`.
    grow(&address, "books", 3).await;
    for (partition, data) in [(0, "a"), (1, "b"), (2, "c")] {
        publish(&address, "books", Some(partition), &[data]).await;
    }
    let as_json = format!("next_offsets={}", offsets.to_string().replace('"', "%22"));
    for query in [as_json.as_str(), "next_offsets.0=3&next_offsets.1=1&start.latest"] {
        let (data, offsets) = read(&address, query).await;
        assert_eq!((json!(data), offsets), (json!(["a", "b", "c"]), json!({"0": 4, "1": 2, "2": 1})));
    }
    assert_eq!(read(&address, "partitions=0&start.offset=3").await.0, ["a"]);
    assert_eq!(read(&address, "partitions=0&partitions=1&next_offsets.0=3").await.0, ["a", "b", "old"]);

    for (query, named) in [
        ("next_offsets.0=99", "99"),
        ("next_offsets.7=0", "partition"),
        ("next_offsets.first=0", "next_offsets.first"),
        ("next_offsets=3", "a JSON object"),
        ("partitions=0&next_offsets.1=0", "only partitions that are in"),
    ] {
        let refused = get(&address, &format!("/v1/topics/books:read?{query}")).await;
        assert!(refused.status / 100 == 4 && refused.body.contains(named), "{query}: {}", refused.body);
    }
    cluster.stop().await;
}

/// A connection that reads server-sent events, as a browser's `EventSource` does.
struct Events {
    lines: Lines<BufReader<TcpStream>>,
    last_id: String,
}

impl Events {
    /// Connects, and waits for the first id.
    async fn connect(address: &str, last_id: &str) -> Self {
        let mut connection = TcpStream::connect(address).await.unwrap();
        let headers = format!("host: {address}\r\naccept: text/event-stream\r\nlast-event-id: {last_id}\r\n");
        let request = format!("GET /v1/topics/books:read?start.latest HTTP/1.1\r\n{headers}\r\n");
        connection.write_all(request.as_bytes()).await.unwrap();
        let mut events = Self { lines: BufReader::new(connection).lines(), last_id: String::new() };
        events.field("id: ").await;
        events
    }

    async fn field(&mut self, prefix: &str) -> String {
        loop {
            let line = timeout(TEST_TIMEOUT, self.lines.next_line()).await.unwrap().unwrap().unwrap();
            if let Some(id) = line.strip_prefix("id: ") {
                id.clone_into(&mut self.last_id);
            }
            if let Some(value) = line.strip_prefix(prefix) {
                return value.to_owned();
            }
        }
    }

    async fn object(&mut self) -> Json {
        serde_json::from_str(&self.field("data: ").await).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_source_that_reconnects_gets_each_message_once() {
    let mut cluster = Cluster::start_one_with(&["limits.readers=20"]).await;
    let address = cluster.place(1).client;
    create(&address, "books", 2).await;
    publish(&address, "books", Some(1), &["old"]).await;

    // The connection breaks before the first message, and again in the middle of a batch.
    let id = Events::connect(&address, "").await.last_id;
    assert_eq!(id, "0:0,1:1");
    publish(&address, "books", Some(0), &["a", "b"]).await;
    let mut events = Events::connect(&address, &id).await;
    assert_eq!(events.object().await["data"], "a");
    events = Events::connect(&address, &events.last_id).await;
    assert_eq!(events.object().await["data"], "b");
    publish(&address, "books", Some(1), &["c"]).await;
    assert_eq!(events.object().await["data"], "c");

    // An `EventSource` never reconnects after an HTTP error status. So only a permanent error gets one, and a temporary
    // error is sent as an event.
    create(&address, "wide", 21).await;
    let reconnect = async |topic: &str, id: &str| {
        let id = format!("last-event-id: {id}");
        send(&address, &format!("GET /v1/topics/{topic}:read"), &["accept: text/event-stream", &id], b"").await
    };
    let overloaded = reconnect("wide", "0:0").await;
    assert!(overloaded.status == 200 && overloaded.body.contains("OVERLOADED"), "{}", overloaded.body);
    let malformed = reconnect("books", "7").await;
    assert!(malformed.status == 400 && malformed.body.contains("Last-Event-ID"), "{}", malformed.body);

    cluster.stop_node(1).await;
    let last = events.object().await;
    assert_eq!((&last["error"]["reason"], &last["next_offsets"]), (&json!("DRAINING"), &json!({"0": 2, "1": 2})));
}
