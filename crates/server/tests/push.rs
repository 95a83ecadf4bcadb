//! Push subscriptions. They post only to a server that the test itself runs on loopback.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, StatusCode, Uri};
use quorate_proto::v1;
use serde_json::{Value as Json, json};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::nodes::stream::subscribers;
use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, eventually, message, publish, refusal};
use crate::redrive::{dead_letters, get, subscribe};

/// A request that waits for the test's response.
pub(crate) struct Post {
    pub(crate) path: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    response: oneshot::Sender<u16>,
}

pub(crate) struct Endpoint {
    pub(crate) port: u16,
    posts: mpsc::UnboundedReceiver<Post>,
}

impl Post {
    pub(crate) fn respond(self, status: u16) {
        let _ = self.response.send(status);
    }

    pub(crate) fn json(&self) -> Json {
        serde_json::from_slice(&self.body).unwrap()
    }
}

impl Endpoint {
    pub(crate) async fn start() -> Self {
        let (sender, posts) = mpsc::unbounded_channel();
        let handler = move |uri: Uri, headers: HeaderMap, body: Bytes| async move {
            let (response, responded) = oneshot::channel();
            let _ = sender.send(Post { path: uri.to_string(), headers, body, response });
            let status = StatusCode::from_u16(responded.await.unwrap_or(500)).unwrap();
            let pause = if status == StatusCode::TOO_MANY_REQUESTS { "2" } else { "0" };
            (status, [("location", "/hooks/redirected"), ("retry-after", pause)])
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(handler)).await });
        Self { port, posts }
    }

    /// The setting that allows the paths below `/hooks`.
    pub(crate) fn setting(&self) -> String {
        format!("push.allowed_urls=http://127.0.0.1:{0}/hooks/, http://localhost:{0}/hooks/", self.port)
    }

    pub(crate) async fn next(&mut self) -> Post {
        timeout(TEST_TIMEOUT, self.posts.recv()).await.unwrap().unwrap()
    }

    fn push(&self, path: &str, format: v1::PushFormat) -> v1::PushConfig {
        v1::PushConfig {
            url: format!("http://127.0.0.1:{}{path}", self.port),
            format: format.into(),
            ..Default::default()
        }
    }
}

fn pushing(push: v1::PushConfig) -> v1::Subscription {
    v1::Subscription { push: Some(push), ..Default::default() }
}

async fn three_nodes() -> (Endpoint, Cluster) {
    let endpoint = Endpoint::start().await;
    let mut cluster = Cluster::prepare(3);
    for id in 1..=3 {
        let node = cluster.try_start(id, &[&endpoint.setting(), "limits.drain_ms=2000"]).await.unwrap();
        cluster.nodes.insert(id, node);
    }
    for id in 1..=3 {
        nodes::ready(&cluster.place(id).client).await;
    }
    (endpoint, cluster)
}

async fn with_topics(cluster: &Cluster, partitions: u32) -> String {
    let address = cluster.place(1).client;
    create(&address, "orders", partitions).await;
    create(&address, "dead", 1).await;
    address
}

async fn publish_one(address: &str, message: v1::Message) -> String {
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: None, messages: vec![message] };
    let result = nodes::publisher(address).await.publish(request).await.unwrap().into_inner().results.remove(0);
    nodes::published(result).unwrap().message_id
}

/// Creates one push subscription for each format, whose requests are signed with `key`.
async fn subscribe_in_each_format(address: &str, endpoint: &Endpoint, key: &[u8]) {
    use v1::PushFormat::{CloudEvent, Raw, RawWithHeaders, Wrapped};
    for (name, format) in [("event", CloudEvent), ("headers", RawWithHeaders), ("raw", Raw), ("shop.wrapped", Wrapped)]
    {
        let mut push = endpoint.push(&format!("/hooks/{name}?token=t"), format);
        push.url = push.url.replace("127.0.0.1", "localhost");
        push.secret = Some(format!("whsec_{}", STANDARD.encode(key)));
        let shown = subscribe(address, name, pushing(push)).await.unwrap().push.unwrap();
        assert!(shown.secret.is_none() && !shown.secret_fingerprint.is_empty());
    }
}

/// Checks the signature of each request, and that no attribute has replaced a reserved header.
fn assert_signed(posts: &[Post], id: &str, port: u16, key: &[u8]) {
    for Post { path, headers, body, .. } in posts {
        assert!(path.ends_with("?token=t") && headers["webhook-id"] == id, "{path}: {headers:?}");
        assert_eq!(headers["host"], format!("localhost:{port}"));
        let signed = [format!("{id}.{}.", headers["webhook-timestamp"].to_str().unwrap()).as_bytes(), body].concat();
        let signature = STANDARD.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &signed));
        assert_eq!(headers["webhook-signature"], format!("v1,{signature}"));
    }
}

/// Checks how each format carries the message `id`. `posts` are sorted by the names of their subscriptions.
fn assert_formats(posts: &[Post; 4], id: &str, data: &str) {
    let [event, headers, raw, wrapped] = posts;
    let fields = ["specversion", "id", "source", "region", "partitionkey"].map(|field| event.json()[field].clone());
    assert_eq!(json!(fields), json!(["1.0", id, "/topics/orders", "Zürich", "é"]));
    assert!(event.body.ends_with(format!(r#""data":{data}}}"#).as_bytes()), "{:?}", event.body);

    assert!(headers.body == data && raw.body == data && !raw.headers.contains_key("region"));
    assert!(headers.headers["region"] == "Zürich" && headers.headers["x-goog-pubsub-ordering-key"] == "é");
    assert!(!headers.headers.contains_key("line") && !headers.headers.contains_key("b"));

    let body = wrapped.json();
    assert_eq!(
        json!([body["subscription"], body["deliveryAttempt"]]),
        json!(["projects/shop/subscriptions/wrapped", 1])
    );
    let fields = ["data", "messageId", "message_id", "orderingKey"].map(|field| body["message"][field].clone());
    assert_eq!(json!(fields), json!([STANDARD.encode(data), id, id, "é"]));
}

/// Checks that the push subscription `raw` can't be pulled, and that a wrong URL, a wrong secret and a route with push
/// settings are refused.
async fn assert_refusals(address: &str, endpoint: &Endpoint) {
    use v1::PushFormat::Raw;
    let pull = v1::PullRequest { subscription: "raw".to_owned(), max_messages: 1, ..Default::default() };
    assert!(subscribers(address).await.pull(pull).await.unwrap_err().message().contains("is a push subscription"));

    let refused = subscribe(address, "x", pushing(endpoint.push("/hooks/../admin", Raw))).await.unwrap_err();
    assert!(refused.message().contains("push.allowed_urls") && refusal(&refused).2["field"] == "push.url");
    for secret in ["whsec_c2hvcnQga2V5", "whsec_============", "whsec_this is not base64"] {
        let push = v1::PushConfig { secret: Some(secret.to_owned()), ..endpoint.push("/hooks/", Raw) };
        let refused = subscribe(address, "x", pushing(push)).await.unwrap_err();
        assert!(refused.message().contains("at least 16 bytes") && !refused.message().contains(secret), "{refused}");
    }

    let to = vec![v1::RouteDestination { topic: "dead".to_owned(), weight: 1 }];
    let route = v1::Subscription {
        route: Some(v1::Route { to, ..Default::default() }),
        ..pushing(endpoint.push("/hooks/", Raw))
    };
    assert!(subscribe(address, "x", route).await.unwrap_err().message().contains("can't be set for a route"));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_format_is_posted_and_signed_and_attributes_cannot_set_reserved_headers() {
    let mut endpoint = Endpoint::start().await;
    let cluster = Cluster::start_one_with(&[&endpoint.setting()]).await;
    let address = with_topics(&cluster, 1).await;
    let key = b"0123456789abcdef";
    subscribe_in_each_format(&address, &endpoint, key).await;

    let attributes =
        [("Host", "other"), ("webhook-id", "forged"), ("line", "a\r\nb: c"), ("id", "own"), ("region", "Zürich")];
    let attributes = attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let data = r#"{"total": 12345678901234567890123}"#;
    let id = publish_one(&address, v1::Message { attributes, ordering_key: "é".to_owned(), ..message(data) }).await;

    let mut posts = [endpoint.next().await, endpoint.next().await, endpoint.next().await, endpoint.next().await];
    posts.sort_by_key(|post| post.path.clone());
    assert_signed(&posts, &id, endpoint.port, key);
    assert_formats(&posts, &id, data);

    // A 2xx acknowledges. A redirect isn't followed, and fails like an error.
    let [event, headers, raw, wrapped] = posts;
    [event, headers, raw].into_iter().zip([200, 202, 204]).for_each(|(post, status)| post.respond(status));
    wrapped.respond(307);
    let retry = endpoint.next().await;
    assert_eq!((retry.path.as_str(), &retry.json()["deliveryAttempt"]), ("/hooks/shop.wrapped?token=t", &json!(2)));
    retry.respond(503);
    let letter = dead_letters(&address, 1).await.remove(0).message.unwrap();
    assert_eq!(letter.attributes["quorate.last_error"], "push: HTTP 503 Service Unavailable");
    assert_eq!(get(&address, "raw").await.partition_status[0].acknowledged_total, 1);

    assert_refusals(&address, &endpoint).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn push_keeps_key_order_and_its_concurrency_limit_and_survives_an_endpoint_outage_and_a_stopped_leader() {
    let (mut endpoint, mut cluster) = three_nodes().await;
    let address = with_topics(&cluster, 1).await;
    let push = v1::PushConfig { max_concurrency: Some(2), ..endpoint.push("/hooks/", v1::PushFormat::Raw) };
    let probe_interval = Duration::from_millis(300).try_into().ok();
    let circuit_breaker = Some(v1::CircuitBreaker { min_failures: Some(2), probe_interval, ..Default::default() });
    // The stopped leader abandons its probe, whose message is posted again only after this deadline.
    let ack_deadline = Duration::from_secs(5).try_into().ok();
    let subscription = v1::Subscription { ordered: true, circuit_breaker, ack_deadline, ..pushing(push) };
    subscribe(&address, "billing", subscription).await.unwrap();
    for data in ["a1", "a2", "b1", "c1", "b2"] {
        publish_one(&address, v1::Message { ordering_key: data[..1].to_owned(), ..message(data) }).await;
    }

    let mut first = [endpoint.next().await, endpoint.next().await];
    first.sort_by_key(|post| post.body.clone());
    assert!(first[0].body == "a1" && first[1].body == "b1");
    assert_eq!(get(&address, "billing").await.partition_status[0].in_flight_messages, 2);
    first.into_iter().for_each(|post| post.respond(503));
    for _ in 0..7 {
        endpoint.next().await.respond(503);
    }
    let probe = endpoint.next().await;
    let status = get(&address, "billing").await.partition_status.remove(0);
    assert_eq!((status.breaker_state(), status.dead_lettered_total), (v1::BreakerState::Probing, 0));
    assert_eq!(status.consumers[0].kind(), v1::ConsumerKind::Push);

    let leader = status.consumers[0].node_id;
    cluster.stop_node(leader).await;
    drop(probe);
    let mut received = Vec::new();
    while received.len() < 5 {
        let post = endpoint.next().await;
        received.push(post.body.clone());
        post.respond(200);
        // The sort is stable, so it keeps the order within each key. After an election, the requests that were in
        // flight are posted again. Each repeats the latest message of its key, so `dedup` removes it.
        received.sort_by_key(|data| data[0]);
        received.dedup();
    }
    assert_eq!(received, ["a1", "a2", "b1", "b2", "c1"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_transfer_nor_a_shutdown_repeats_a_request_in_flight() {
    let (mut endpoint, mut cluster) = three_nodes().await;
    let address = with_topics(&cluster, 1).await;
    let push = endpoint.push("/hooks/", v1::PushFormat::Raw);
    let ack_deadline = Duration::from_secs(600);
    let subscription = v1::Subscription { ack_deadline: ack_deadline.try_into().ok(), ..pushing(push) };
    subscribe(&address, "billing", subscription).await.unwrap();
    publish(&address, "orders", None, &["first", "second"]).await;
    let [answered, unanswered] = [endpoint.next().await, endpoint.next().await];
    let status = async || get(&address, "billing").await.partition_status.remove(0);
    let pusher = status().await.consumers[0].node_id;
    let request =
        v1::TransferLeaderRequest { topic: "orders".to_owned(), partition: 0, target_node_id: pusher % 3 + 1 };
    let transfer = async || nodes::clusters(&address).await.transfer_leader(request.clone()).await.ok();
    eventually("the leadership is transferred", transfer).await;

    nodes::publish_with_retries(&address, "orders", 0, "third").await;
    let next = endpoint.next().await;
    assert_eq!(next.body, "third", "a repeated request would come first");
    [answered, next].into_iter().for_each(|post| post.respond(200));
    eventually("both responses count", async || (status().await.backlog_messages == 1).then_some(())).await;

    cluster.stop_node(pusher).await;
    let survivor = cluster.place(pusher % 3 + 1).client;
    nodes::publish_with_retries(&survivor, "orders", 0, "fourth").await;
    let next = endpoint.next().await;
    assert_eq!(next.body, "fourth", "the abandoned request for {:?} would come first", unanswered.body);
    next.respond(200);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_a_stopping_node_abandons_is_repeated_after_its_deadline_and_costs_no_attempt() {
    let (mut endpoint, mut cluster) = three_nodes().await;
    let address = with_topics(&cluster, 1).await;
    let push = endpoint.push("/hooks/", v1::PushFormat::Raw);
    // The node must abandon the request well before this deadline, because a request that times out is a failure.
    let ack_deadline = Duration::from_secs(8);
    let subscription = v1::Subscription { ack_deadline: ack_deadline.try_into().ok(), ..pushing(push) };
    subscribe(&address, "billing", subscription).await.unwrap();

    let published = std::time::Instant::now();
    publish(&address, "orders", None, &["first"]).await;
    let abandoned = endpoint.next().await;
    let pusher = get(&address, "billing").await.partition_status[0].consumers[0].node_id;
    cluster.stop_node(pusher).await;

    let repeated = endpoint.next().await;
    assert!(published.elapsed() >= ack_deadline, "posted again after {:?}", published.elapsed());
    assert_eq!(repeated.body, abandoned.body);
    assert_eq!(repeated.headers["quorate-delivery-attempt"], "1");
    repeated.respond(200);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_times_out_and_push_stops_when_its_url_is_no_longer_allowed() {
    let mut endpoint = Endpoint::start().await;
    let mut cluster = Cluster::start_one_with(&[&endpoint.setting()]).await;
    let address = with_topics(&cluster, 1).await;
    let push = pushing(endpoint.push("/hooks/", v1::PushFormat::Raw));
    let ack_deadline = Duration::from_secs(1).try_into().ok();
    subscribe(&address, "billing", v1::Subscription { ack_deadline, ..push.clone() }).await.unwrap();
    publish(&address, "orders", None, &["slow"]).await;
    let _unanswered = endpoint.next().await;
    let retry = endpoint.next().await;
    assert_eq!(retry.headers["quorate-delivery-attempt"], "2");
    assert_eq!(get(&address, "billing").await.partition_status[0].last_error, "push: no response within 1s");

    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    nodes::ready(&address).await;
    let refused = subscribe(&address, "other", push).await.unwrap_err();
    assert!(refused.message().contains("push is off"), "{refused}");
    let stopped = eventually("the partition has a leader", async || {
        Some(get(&address, "billing").await).filter(|it| !it.partition_status[0].unavailable)
    });
    let stopped = stopped.await;
    assert!(stopped.stopped.contains("push is off") && stopped.partition_status[0].consumer_count == 0, "{stopped:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_after_holds_back_all_messages_of_the_subscription() {
    let mut endpoint = Endpoint::start().await;
    let cluster = Cluster::start_one_with(&[&endpoint.setting()]).await;
    let address = with_topics(&cluster, 1).await;
    let push = v1::PushConfig { max_concurrency: Some(1), ..endpoint.push("/hooks/", v1::PushFormat::Wrapped) };
    subscribe(&address, "billing", pushing(push)).await.unwrap();
    for data in ["a", "b"] {
        publish_one(&address, message(data)).await;
    }
    let refused = endpoint.next().await;
    let began = std::time::Instant::now();
    refused.respond(429);
    let mut attempts = 0;
    for _ in 0..2 {
        let post = endpoint.next().await;
        assert!(began.elapsed() >= Duration::from_secs(2));
        attempts += post.json()["deliveryAttempt"].as_u64().unwrap();
        post.respond(200);
    }
    assert_eq!(attempts, 2, "waiting costs no attempt");
    cluster.stop().await;
}
