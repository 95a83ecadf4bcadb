//! Metrics for publishing, topics, disk and version. Series start at zero, so that alerts see the first event.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::collections::BTreeMap;

use crate::nodes::stream::{Stream, ids};
use crate::nodes::{self, Cluster, create, get, message, position, publish};
use quorate_model::{Codec, FEATURE_LEVEL, PartitionId, Record, RecordBatchBuilder, TopicId};
use quorate_proto::v1;
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_proto::v1::position::{Earliest, Position};
use quorate_proto::v1::subscribe_request::Request;
use quorate_proto::v1::transaction_service_client::TransactionServiceClient;

/// Starts a cluster with metrics enabled, and returns node 1's metrics address.
pub(crate) async fn with_metrics(nodes: u64) -> (Cluster, String) {
    let mut cluster = Cluster::prepare(nodes);
    for id in 1..=nodes {
        let node = cluster.try_start(id, &["listen.metrics=127.0.0.1:0"]).await.unwrap();
        cluster.nodes.insert(id, node);
    }
    for place in cluster.places.clone() {
        nodes::ready(&place.client).await;
    }
    let metrics = cluster.nodes[&1].addresses().metrics.clone().unwrap();
    (cluster, metrics)
}

/// All series with their values.
async fn scrape(metrics: &str) -> BTreeMap<String, f64> {
    let text = get(metrics, "/metrics").await;
    let lines = text.lines().filter(|line| line.starts_with("quorate_"));
    lines
        .map(|line| {
            let (series, value) = line.rsplit_once(' ').unwrap();
            (series.to_owned(), value.parse().unwrap())
        })
        .collect()
}

/// Returns a counter of a topic, such as `messages_in`.
fn total(series: &BTreeMap<String, f64>, topic: &str, what: &str) -> Option<f64> {
    series.get(&format!("quorate_topic_{what}_total{{topic=\"{topic}\"}}")).copied()
}

fn published(series: &BTreeMap<String, f64>, outcome: &str) -> f64 {
    series.get(&format!("quorate_published_total{{outcome=\"{outcome}\"}}")).copied().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_fail_do_not_count_as_published() {
    let (cluster, metrics) = with_metrics(1).await;
    let address = cluster.place(1).client;
    let topic = create(&address, "books", 1).await;
    publish(&address, "books", None, &["a", "b"]).await;
    let large = v1::Message { data: vec![0; 2 << 20].into(), ..Default::default() };
    let request = v1::PublishRequest {
        topic: "books".to_owned(),
        partition: None,
        messages: vec![message("c"), large.clone(), large],
    };
    nodes::publisher(&address).await.publish(request).await.unwrap();
    let nowhere = v1::PublishRequest { topic: "nothing".to_owned(), partition: None, messages: vec![message("d")] };
    nodes::publisher(&address).await.publish(nowhere).await.unwrap_err();

    // Each batch of a stream is counted with its own outcome, regardless of the stream's status.
    let batch = |partition| {
        let id = PartitionId::new(TopicId::new(topic.topic_id), partition);
        let mut builder = RecordBatchBuilder::new(id, Codec::None, None);
        (0..5).for_each(|_| builder.push(Record::new(1, "", [], b"e".to_vec())).unwrap());
        let batch = builder.build().unwrap().bytes().clone();
        v1::PublishStreamRequest { sequence: partition.into(), topic_id: topic.topic_id, partition, batch }
    };
    let requests = tokio_stream::iter([batch(0), batch(7)]);
    let mut answers = nodes::publisher(&address).await.publish_stream(requests).await.unwrap().into_inner();
    while answers.message().await.unwrap().is_some() {}

    let series = scrape(&metrics).await;
    let outcomes = ["ok", "MESSAGE_TOO_LARGE", "TOPIC_NOT_FOUND", "PARTITION_NOT_FOUND"];
    assert_eq!(outcomes.map(|outcome| published(&series, outcome)), [8.0, 2.0, 1.0, 5.0]);
    // `quorate_requests_total` keeps the code labels of earlier versions. `quorate_rpcs_total` has gRPC's own
    // spellings.
    for (name, codes) in
        [("requests", ["Ok", "InvalidArgument", "NotFound"]), ("rpcs", ["OK", "INVALID_ARGUMENT", "NOT_FOUND"])]
    {
        for code in codes {
            let series = &series[&format!("quorate_{name}_total{{code=\"{code}\",rpc=\"Publish\"}}")];
            assert_eq!(*series, 1.0, "{name} {code}");
        }
    }
    assert_eq!(series["quorate_append_seconds_count"], 3.0, "what was refused has no latency");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn publishing_without_a_quorum_counts_as_failed() {
    let (mut cluster, metrics) = with_metrics(3).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    nodes::publish_with_retries(&address, "books", 0, "a").await;
    cluster.stop_node(2).await;
    cluster.stop_node(3).await;
    let before = scrape(&metrics).await;
    let request = v1::PublishRequest { topic: "books".to_owned(), partition: None, messages: vec![message("b")] };
    let mut request = tonic::Request::new(request);
    request.set_timeout(std::time::Duration::from_secs(2));
    // A timeout and an error response both count as failures.
    let _ = nodes::publisher(&address).await.publish(request).await;

    let counted = async {
        loop {
            let now = scrape(&metrics).await;
            let outcomes = now.keys().filter(|series| series.starts_with("quorate_published_total"));
            let grown: Vec<&String> = outcomes.filter(|series| now.get(*series) != before.get(*series)).collect();
            if !grown.is_empty() {
                return (grown.into_iter().cloned().collect::<Vec<_>>(), now);
            }
        }
    };
    let (grown, now) = tokio::time::timeout(nodes::TEST_TIMEOUT, counted).await.expect("the failure is counted");
    assert!(grown.len() == 1 && !grown[0].contains("\"ok\""), "{grown:?}");
    assert!(before.contains_key(&grown[0]), "{grown:?} begins at 0, or nobody would see the first failure");
    let ok = "quorate_requests_total{code=\"Ok\",rpc=\"Publish\"}";
    assert_eq!(now[ok], before[ok]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn series_used_by_alerts_start_at_zero() {
    let (cluster, metrics) = with_metrics(1).await;
    let series = scrape(&metrics).await;
    for expected in [
        "quorate_published_total{outcome=\"NO_LEADER\"}",
        "quorate_published_total{outcome=\"COMMIT_UNKNOWN\"}",
        "quorate_published_total{outcome=\"ok\"}",
        "quorate_rpcs_total{code=\"INTERNAL\",rpc=\"CreateTopic\"}",
        "quorate_rpcs_total{code=\"UNAVAILABLE\",rpc=\"Publish\"}",
        "quorate_requests_total{code=\"Unavailable\",rpc=\"Subscribe\"}",
        "quorate_refused_total{limit=\"limits.connections\"}",
        "quorate_refused_total{limit=\"limits.in_flight_bytes\"}",
        "quorate_open_streams{rpc=\"Subscribe\"}",
    ] {
        assert_eq!(series.get(expected), Some(&0.0), "{expected}");
    }
    // The histogram keeps the buckets of earlier versions, and has one for a latency target of 500 ms.
    for bound in ["0.4096", "0.5", "0.8192"] {
        assert!(series.contains_key(&format!("quorate_append_seconds_bucket{{le=\"{bound}\"}}")), "{bound}");
    }
    let version = format!("quorate_build_info{{level=\"{FEATURE_LEVEL}\",version=\"{}\"}}", env!("CARGO_PKG_VERSION"));
    assert_eq!(series.get(&version), Some(&1.0));
    let free = series["quorate_disk_free_bytes"];
    let all = series["quorate_disk_bytes"];
    assert!(free > 0.0 && free <= all, "{free} of {all}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_metrics_count_incoming_and_outgoing_messages_and_bytes() {
    let (cluster, metrics) = with_metrics(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    let request = v1::CreateSubscriptionRequest {
        subscription: Some(v1::Subscription {
            name: "printers".to_owned(),
            topic: "books".to_owned(),
            ..Default::default()
        }),
        start: position(Position::Earliest(Earliest {})),
        request_id: String::new(),
    };
    nodes::subscriptions(&address).await.create_subscription(request).await.unwrap();
    let series = scrape(&metrics).await;
    for what in ["messages_in", "bytes_in", "messages_out", "bytes_out"] {
        assert_eq!(total(&series, "books", what), Some(0.0), "{what}");
    }

    let text = "x".repeat(1_000);
    publish(&address, "books", None, &[text.as_str(); 4]).await;
    nodes::read_from(&address, "books", None).await.unwrap();
    let batches =
        v1::ReadRequest { topic: "books".to_owned(), stop_at_end: true, as_batches: true, ..Default::default() };
    nodes::read(&address, batches).await.unwrap();
    let mut stream = Stream::open(&address, "printers", 100).await;
    stream.at_least(4).await;

    let series = scrape(&metrics).await;
    let count = |what| total(&series, "books", what).unwrap();
    assert_eq!((count("messages_in"), count("messages_out")), (4.0, 12.0));
    for (bytes, at_least) in [(count("bytes_in"), 4_000.0), (count("bytes_out"), 12_000.0)] {
        assert!(bytes >= at_least && bytes < at_least * 1.1, "{bytes}");
    }
    drop(stream);

    let request =
        v1::DeleteSubscriptionRequest { name: "printers".to_owned(), request_id: String::new(), force: false };
    nodes::subscriptions(&address).await.delete_subscription(request).await.unwrap();
    let request = v1::DeleteTopicRequest { name: "books".to_owned(), ..Default::default() };
    nodes::topics(&address).await.delete_topic(request).await.unwrap();
    assert_eq!(total(&scrape(&metrics).await, "books", "messages_in"), None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_and_routes_increment_the_destination_topics_metrics_once() {
    let (cluster, metrics) = with_metrics(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    create(&address, "prints", 1).await;
    let to = vec![v1::RouteDestination { topic: "prints".to_owned(), weight: 0 }];
    let request = v1::CreateSubscriptionRequest {
        subscription: Some(v1::Subscription {
            name: "printing".to_owned(),
            topic: "books".to_owned(),
            route: Some(v1::Route { to, ..Default::default() }),
            ..Default::default()
        }),
        start: position(Position::Earliest(Earliest {})),
        request_id: String::new(),
    };
    nodes::subscriptions(&address).await.create_subscription(request).await.unwrap();

    let new =
        |data| v1::TransactionMessage { topic: "books".to_owned(), message: Some(message(data)), ..Default::default() };
    let request = v1::CommitTransactionRequest {
        transaction_id: "first".to_owned(),
        messages: vec![new("a"), new("b")],
        ..Default::default()
    };
    let mut transactions = TransactionServiceClient::new(nodes::channel(&address).await);
    // Retry, as after a lost response.
    for _ in 0..2 {
        transactions.commit_transaction(request.clone()).await.unwrap();
    }

    let expected = (Some(2.0), Some(2.0), 0.0);
    let mut counted = (None, None, 0.0);
    let counting = async {
        while counted != expected {
            let series = scrape(&metrics).await;
            let messages_in = |topic| total(&series, topic, "messages_in");
            counted = (messages_in("books"), messages_in("prints"), published(&series, "ok"));
        }
    };
    let in_time = tokio::time::timeout(nodes::TEST_TIMEOUT, counting).await;
    assert!(in_time.is_ok(), "{counted:?} instead of {expected:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_increment_the_metrics_of_the_dead_letter_topic() {
    let (cluster, metrics) = with_metrics(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    create(&address, "failed", 1).await;
    let policy = v1::DeadLetterPolicy { topic: "failed".to_owned(), max_delivery_attempts: Some(1) };
    let request = v1::CreateSubscriptionRequest {
        subscription: Some(v1::Subscription {
            name: "billing".to_owned(),
            topic: "orders".to_owned(),
            dead_letter_policy: Some(policy),
            ..Default::default()
        }),
        start: position(Position::Earliest(Earliest {})),
        request_id: String::new(),
    };
    nodes::subscriptions(&address).await.create_subscription(request).await.unwrap();
    publish(&address, "orders", None, &["a"]).await;
    let mut stream = Stream::open(&address, "billing", 1).await;
    let ack_ids = ids(&stream.at_least(1).await);
    stream.send(Request::Nack(v1::Nack { ack_ids, ..Default::default() })).await;

    let counting = async { while total(&scrape(&metrics).await, "failed", "messages_in") != Some(1.0) {} };
    tokio::time::timeout(nodes::TEST_TIMEOUT, counting).await.expect("the dead letter is counted");
    assert_eq!(published(&scrape(&metrics).await, "ok"), 1.0, "only what clients published");
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn get_and_list_messages_increment_the_messages_out_metric() {
    let (cluster, metrics) = with_metrics(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    let message_id = publish(&address, "books", None, &["a", "b"]).await.remove(0).message_id;
    let mut messages = MessageServiceClient::new(nodes::channel(&address).await);
    messages.get_message(v1::GetMessageRequest { message_id }).await.unwrap();
    messages.list_messages(v1::ListMessagesRequest { topic: "books".to_owned(), ..Default::default() }).await.unwrap();
    assert_eq!(total(&scrape(&metrics).await, "books", "messages_out"), Some(3.0));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn get_metrics_returns_the_metrics_of_the_named_node() {
    let cluster = Cluster::start(1).await;
    let channel = nodes::channel(&cluster.place(1).client).await;
    let mut diagnostics = v1::diagnostics_service_client::DiagnosticsServiceClient::new(channel);

    let metrics = diagnostics.get_metrics(v1::GetMetricsRequest { node_id: 1 }).await.unwrap().into_inner().metrics;
    assert!(metrics.contains("quorate_build_info{"), "{metrics}");
    assert!(diagnostics.get_metrics(v1::GetMetricsRequest { node_id: 7 }).await.is_err());
    cluster.stop().await;
}
