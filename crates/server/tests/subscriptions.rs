//! Subscription management: create, get, update, delete, start positions and invalid requests.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::collections::BTreeMap;

use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, position, publish, refusal};
use quorate_model::ClusterMap;
use quorate_proto::internal::WatchMapRequest;
use quorate_proto::internal::node_service_client::NodeServiceClient;
use quorate_proto::v1;
use quorate_proto::v1::position::{Earliest, Latest, Position};
use quorate_proto::v1::retry_policy::{Backoff, Exponential, Fixed, Linear};
use tonic::{Code, Status};

fn subscription(name: &str, topic: &str) -> v1::Subscription {
    v1::Subscription { name: name.to_owned(), topic: topic.to_owned(), ..Default::default() }
}

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

fn dead_letters(topic: &str) -> Option<v1::DeadLetterPolicy> {
    Some(v1::DeadLetterPolicy { topic: topic.to_owned(), max_delivery_attempts: None })
}

async fn subscribe(
    address: &str,
    subscription: v1::Subscription,
    start: Option<v1::Position>,
) -> Result<v1::Subscription, Status> {
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), start, request_id: String::new() };
    let response = nodes::subscriptions(address).await.create_subscription(request).await?;
    Ok(response.into_inner().subscription.unwrap())
}

async fn change(address: &str, subscription: v1::Subscription, paths: &[&str]) -> Result<v1::Subscription, Status> {
    let paths: Vec<String> = paths.iter().map(|path| (*path).to_owned()).collect();
    let update_mask = Some(prost_types::FieldMask { paths });
    let request = v1::UpdateSubscriptionRequest { subscription: Some(subscription), update_mask, ..Default::default() };
    let response = nodes::subscriptions(address).await.update_subscription(request).await?;
    Ok(response.into_inner().subscription.unwrap())
}

async fn get(address: &str, name: &str) -> Result<v1::Subscription, Status> {
    let request = v1::GetSubscriptionRequest { name: name.to_owned(), without_status: true };
    Ok(nodes::subscriptions(address).await.get_subscription(request).await?.into_inner().subscription.unwrap())
}

/// Lists the subscriptions of a topic, or all if `topic` is empty, and returns the names from all pages.
async fn names(address: &str, topic: &str, page_size: u32) -> Vec<String> {
    let mut client = nodes::subscriptions(address).await;
    let mut request = v1::ListSubscriptionsRequest { topic: topic.to_owned(), page_size, page_token: String::new() };
    let mut names = Vec::new();
    loop {
        let page = client.list_subscriptions(request.clone()).await.unwrap().into_inner();
        assert!(page_size == 0 || page.subscriptions.len() <= page_size as usize);
        names.extend(page.subscriptions.into_iter().map(|subscription| subscription.name));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return names;
        }
    }
}

/// Returns a subscription's start offset in each partition, from the internal cluster map.
async fn starts(cluster: &Cluster, node: u64, name: &str) -> Vec<u64> {
    let peer = format!("http://{}", cluster.place(node).peer);
    let watch = async {
        let mut client = NodeServiceClient::connect(peer).await.unwrap();
        let mut maps = client.watch_map(WatchMapRequest::default()).await.unwrap().into_inner();
        while let Some(response) = maps.message().await.unwrap() {
            let map = ClusterMap::decode(&response.cluster_map).unwrap();
            if let Some(found) = map.subscription(name) {
                return found.start.iter().map(|offset| offset.get()).collect();
            }
        }
        panic!("the map's stream ended");
    };
    tokio::time::timeout(TEST_TIMEOUT, watch).await.expect("the map shows the subscription")
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_lifecycle_from_creation_to_deletion() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 2).await;
    create(&address, "films", 1).await;
    create(&address, "dead", 1).await;
    let mut client = nodes::subscriptions(&address).await;

    // A new subscription gets the defaults.
    let request = v1::CreateSubscriptionRequest {
        subscription: Some(subscription("billing", "books")),
        start: None,
        request_id: "first".to_owned(),
    };
    let created = client.create_subscription(request.clone()).await.unwrap().into_inner().subscription.unwrap();
    assert_eq!((created.topic.as_str(), created.ack_deadline), ("books", seconds(30)));
    let exponential = Exponential { minimum: seconds(1), maximum: seconds(600), jitter_percent: Some(20) };
    assert_eq!(created.retry_policy, Some(v1::RetryPolicy { backoff: Some(Backoff::Exponential(exponential)) }));
    assert_eq!((&created.dead_letter_policy, created.ordered), (&None, false));
    // Repeating the request with the same request id returns the same subscription, with its original start.
    let before = starts(&cluster, 1, "billing").await;
    publish(&address, "books", Some(1), &["a", "b"]).await;
    let again = client.create_subscription(request).await.unwrap().into_inner().subscription.unwrap();
    assert_eq!(again, created);
    assert_eq!(starts(&cluster, 1, "billing").await, before);
    let taken = subscribe(&address, subscription("billing", "films"), None).await.unwrap_err();
    assert_eq!((taken.code(), refusal(&taken).1.as_str()), (Code::AlreadyExists, "SUBSCRIPTION_EXISTS"));

    updates_follow_their_mask(&address, &created).await;

    // Subscriptions are listed in pages, ordered by name, for all topics or for one.
    for (name, topic) in [("archive", "books"), ("search", "films"), ("zoo", "books")] {
        subscribe(&address, subscription(name, topic), None).await.unwrap();
    }
    assert_eq!(names(&address, "", 3).await, ["archive", "billing", "search", "zoo"]);
    assert_eq!(names(&address, "books", 1).await, ["archive", "billing", "zoo"]);
    assert_eq!(names(&address, "dead", 0).await, Vec::<String>::new());

    // After a deletion the name can be used again, but the new subscription gets a new id.
    let request =
        v1::DeleteSubscriptionRequest { name: "billing".to_owned(), request_id: "gone".to_owned(), force: false };
    client.delete_subscription(request.clone()).await.unwrap();
    assert_eq!(refusal(&get(&address, "billing").await.unwrap_err()).1, "SUBSCRIPTION_NOT_FOUND");
    let remade = subscribe(&address, subscription("billing", "films"), None).await.unwrap();
    assert!(remade.subscription_id > created.subscription_id);
    client.delete_subscription(request).await.unwrap();
    assert_eq!(get(&address, "billing").await.unwrap(), remade, "the same request again, and not another one");

    deleting_a_topic_deletes_its_subscriptions(&address).await;
    cluster.stop().await;
}

async fn updates_follow_their_mask(address: &str, created: &v1::Subscription) {
    // An update changes only the fields in its mask, and only if the etag is still current.
    let labels = BTreeMap::from([("team".to_owned(), "blue".to_owned())]);
    let wanted = v1::Subscription {
        labels: labels.clone(),
        ack_deadline: seconds(60),
        dead_letter_policy: dead_letters("dead"),
        ..created.clone()
    };
    let changed = change(address, wanted.clone(), &["labels", "dead_letter_policy"]).await.unwrap();
    assert_eq!((&changed.labels, changed.ack_deadline), (&labels, seconds(30)));
    let policy = v1::DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(5) };
    assert_eq!(changed.dead_letter_policy, Some(policy));
    assert_eq!(refusal(&change(address, wanted, &["labels"]).await.unwrap_err()).1, "ETAG_MISMATCH");
    assert_eq!(get(address, "billing").await.unwrap(), changed);
    // Without a mask, all non-empty fields are updated. An empty field in the mask is reset to its default.
    let fixed = v1::RetryPolicy { backoff: Some(Backoff::Fixed(Fixed { pause: seconds(5) })) };
    let wanted = v1::Subscription { retry_policy: Some(fixed.clone()), ..subscription("billing", "") };
    let changed = change(address, wanted, &[]).await.unwrap();
    assert_eq!((changed.retry_policy, &changed.labels), (Some(fixed), &labels));
    assert!(changed.dead_letter_policy.is_some());
    let changed = change(address, subscription("billing", ""), &["retry_policy", "dead_letter_policy"]).await.unwrap();
    assert_eq!((changed.retry_policy, changed.dead_letter_policy), (created.retry_policy.clone(), None));
}

/// Also checks that a dead-letter topic can't be deleted while a subscription uses it.
async fn deleting_a_topic_deletes_its_subscriptions(address: &str) {
    let wanted = v1::Subscription { dead_letter_policy: dead_letters("dead"), ..subscription("zoo", "") };
    change(address, wanted, &["dead_letter_policy"]).await.unwrap();
    let mut topics = nodes::topics(address).await;
    let mut delete = async |name: &str| {
        topics.delete_topic(v1::DeleteTopicRequest { name: name.to_owned(), ..Default::default() }).await
    };
    let (code, reason, facts) = refusal(&delete("dead").await.unwrap_err());
    assert_eq!(
        (code, reason.as_str(), facts["subscription"].as_str()),
        (Code::FailedPrecondition, "TOPIC_IN_USE", "zoo")
    );
    delete("books").await.unwrap();
    delete("dead").await.unwrap();
    // After a change through this node, reads from it see all earlier changes.
    subscribe(address, subscription("last", "films"), None).await.unwrap();
    assert_eq!(names(address, "", 0).await, ["billing", "last", "search"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_starts_at_the_requested_position() {
    let cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", 2).await;
    publish(&first, "books", Some(0), &["a", "b", "c"]).await;
    publish(&first, "books", Some(1), &["d"]).await;
    let time = |seconds| Position::Time(prost_types::Timestamp { seconds, nanos: 0 });
    let cases = [
        (None, [3, 1]),
        (position(Position::Latest(Latest {})), [3, 1]),
        (position(Position::Earliest(Earliest {})), [0, 0]),
        (position(Position::Offset(1)), [1, 1]),
        (position(Position::Last(2)), [1, 0]),
        (position(Position::Last(0)), [3, 1]),
        (position(time(0)), [0, 0]),
        (position(time(1 << 40)), [3, 1]),
    ];
    // Subscribe at every node, so that most partitions' leaders are on other nodes.
    for place in &cluster.places {
        for (number, (start, expected)) in cases.iter().enumerate() {
            let name = format!("case-{number}-at-{}", place.id);
            subscribe(&place.client, subscription(&name, "books"), *start).await.unwrap();
            assert_eq!(starts(&cluster, place.id, &name).await, expected, "{name}: {start:?}");
        }
        let beyond = subscribe(&place.client, subscription("beyond", "books"), position(Position::Offset(2))).await;
        let (code, reason, facts) = refusal(&beyond.unwrap_err());
        assert_eq!((code, reason.as_str()), (Code::OutOfRange, "OFFSET_OUT_OF_RANGE"));
        let fact = |key: &str| facts[key].as_str();
        assert_eq!((fact("field"), fact("value"), fact("topic")), ("start.offset", "2", "books"));
        assert_eq!((fact("partition"), fact("log_start_offset"), fact("end_offset")), ("1", "0", "1"));
    }

    // Messages acknowledged before the create are excluded. Messages published after its response are included.
    for round in 0..10_u64 {
        let place = &cluster.places[round as usize % 3];
        let name = format!("round-{round}");
        let sent = publish(&first, "books", Some(0), &["before"]).await;
        subscribe(&place.client, subscription(&name, "books"), None).await.unwrap();
        assert_eq!(starts(&cluster, place.id, &name).await[0], sent[0].offset + 1);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn creating_a_subscription_fails_while_a_partition_has_no_leader() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    // Each partition has only one replica, and the three partitions are on three nodes.
    let topic = v1::Topic {
        name: "books".to_owned(),
        partitions: Some(3),
        replication_factor: Some(1),
        ..v1::Topic::default()
    };
    let request = v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() };
    nodes::topics(&first).await.create_topic(request).await.unwrap();
    let request = v1::GetTopicRequest { name: "books".to_owned() };
    let status = nodes::topics(&first).await.get_topic(request).await.unwrap().into_inner().topic.unwrap();
    let down = status.partition_status.iter().map(|it| it.replica_node_ids[0]).find(|node| *node != 1).unwrap();
    cluster.stop_node(down).await;

    let refused = subscribe(&first, subscription("billing", "books"), None).await.unwrap_err();
    let (code, reason, facts) = refusal(&refused);
    assert_eq!((code, reason.as_str(), facts["executed"].as_str()), (Code::Unavailable, "NO_LEADER", "no"));
    assert_eq!(names(&first, "", 0).await, Vec::<String>::new());

    cluster.start_node(down).await;
    nodes::ready(&cluster.place(down).client).await;
    let made = async {
        loop {
            match subscribe(&first, subscription("billing", "books"), None).await {
                Ok(made) => return made,
                Err(status) => assert_eq!(refusal(&status).1, "NO_LEADER"),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, made).await.expect("every partition is led again");
    cluster.stop().await;
}

/// A valid subscription.
fn billing() -> v1::Subscription {
    subscription("billing", "books")
}

fn with_dead_letters(topic: &str, attempts: u32) -> v1::Subscription {
    let policy = v1::DeadLetterPolicy { topic: topic.to_owned(), max_delivery_attempts: Some(attempts) };
    v1::Subscription { dead_letter_policy: Some(policy), ..billing() }
}

fn with_ack_deadline(seconds: i64, nanos: i32) -> v1::Subscription {
    v1::Subscription { ack_deadline: Some(prost_types::Duration { seconds, nanos }), ..billing() }
}

/// Checks an error's reason, field, value and limit, and that the request had no effect.
fn check(status: &Status, expected: [&str; 4]) {
    let (_, reason, facts) = refusal(status);
    let fact = |key: &str| facts.get(key).map_or("", String::as_str);
    assert_eq!([reason.as_str(), fact("field"), fact("value"), fact("limit")], expected, "{status:?}");
    assert_eq!(facts["executed"], "no");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_subscriptions_are_refused() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    create(&address, "dead", 1).await;
    let retry = |backoff| v1::Subscription { retry_policy: Some(v1::RetryPolicy { backoff }), ..billing() };
    let many = (0..65).map(|n| (format!("label-{n}"), String::new())).collect::<BTreeMap<_, _>>();
    let linear = |first, step, maximum| Some(Backoff::Linear(Linear { first, step, maximum }));
    // Each case has an invalid subscription, and the reason, field, value and limit of its error.
    let cases = [
        (subscription("", "books"), ["INVALID_NAME", "name", "", "249"]),
        (subscription("_system", "books"), ["RESERVED_NAME", "name", "_system", ""]),
        (subscription("no spaces", "books"), ["INVALID_NAME", "name", "no spaces", ""]),
        (subscription(&"n".repeat(250), "books"), ["INVALID_NAME", "name", "250", "249"]),
        (subscription("billing", ""), ["INVALID_NAME", "topic", "", "249"]),
        (subscription("billing", "films"), ["TOPIC_NOT_FOUND", "topic", "", ""]),
        (with_ack_deadline(0, 999_000_000), ["INVALID_ARGUMENT", "ack_deadline", "999", "1000"]),
        (with_ack_deadline(43_200, 1_000_000), ["INVALID_ARGUMENT", "ack_deadline", "43200001", "43200000"]),
        (with_ack_deadline(-1, 0), ["INVALID_ARGUMENT", "ack_deadline", "-1 s 0 ns", ""]),
        (retry(None), ["INVALID_ARGUMENT", "retry_policy.backoff", "", ""]),
        (retry(linear(seconds(1), None, None)), ["INVALID_ARGUMENT", "retry_policy.linear.step", "", ""]),
        (
            retry(linear(seconds(2), seconds(1), seconds(1))),
            ["INVALID_ARGUMENT", "retry_policy.linear.first", "2000", "1000"],
        ),
        (
            retry(Some(Backoff::Fixed(Fixed { pause: seconds(43_201) }))),
            ["INVALID_ARGUMENT", "retry_policy.fixed.pause", "43201000", "43200000"],
        ),
        (with_dead_letters("books", 5), ["INVALID_ARGUMENT", "dead_letter_policy.topic", "", ""]),
        (with_dead_letters("films", 5), ["TOPIC_NOT_FOUND", "dead_letter_policy.topic", "", ""]),
        (with_dead_letters("", 5), ["INVALID_NAME", "dead_letter_policy.topic", "", "249"]),
        (with_dead_letters("dead", 0), ["INVALID_ARGUMENT", "dead_letter_policy.max_delivery_attempts", "0", "1"]),
        (
            with_dead_letters("dead", 1_001),
            ["INVALID_ARGUMENT", "dead_letter_policy.max_delivery_attempts", "1001", "1000"],
        ),
        (v1::Subscription { labels: many, ..billing() }, ["INVALID_ARGUMENT", "labels", "65", "64"]),
    ];
    for (wrong, expected) in cases {
        check(&subscribe(&address, wrong, None).await.unwrap_err(), expected);
    }
    invalid_starts_and_requests_are_refused(&address).await;

    invalid_updates_and_lookups_are_refused(&address).await;

    // The refused requests changed nothing.
    assert_eq!(names(&address, "", 0).await, ["billing"]);
    assert_eq!(get(&address, "billing").await.unwrap().ack_deadline, seconds(30));
    cluster.stop().await;
}

async fn invalid_starts_and_requests_are_refused(address: &str) {
    let empty = Some(v1::Position { position: None });
    check(&subscribe(address, billing(), empty).await.unwrap_err(), ["INVALID_POSITION", "start", "", ""]);
    let before_1970 = position(Position::Time(prost_types::Timestamp { seconds: -1, nanos: 0 }));
    let refused = subscribe(address, billing(), before_1970).await.unwrap_err();
    check(&refused, ["INVALID_POSITION", "start.time", "-1 s 0 ns", ""]);
    let mut client = nodes::subscriptions(address).await;
    let request = v1::CreateSubscriptionRequest::default();
    check(&client.create_subscription(request).await.unwrap_err(), ["INVALID_ARGUMENT", "subscription", "", ""]);
    let request =
        v1::CreateSubscriptionRequest { subscription: Some(billing()), start: None, request_id: "r".repeat(129) };
    check(&client.create_subscription(request).await.unwrap_err(), ["INVALID_ARGUMENT", "request_id", "129", "128"]);
}

/// Creates the valid subscription `billing` first.
async fn invalid_updates_and_lookups_are_refused(address: &str) {
    let mut client = nodes::subscriptions(address).await;

    subscribe(address, billing(), None).await.unwrap();
    let refused = change(address, billing(), &["labels", "topic"]).await.unwrap_err();
    check(&refused, ["INVALID_ARGUMENT", "update_mask", "topic", ""]);
    check(
        &change(address, with_dead_letters("books", 5), &[]).await.unwrap_err(),
        ["INVALID_ARGUMENT", "dead_letter_policy.topic", "", ""],
    );
    let etag = v1::Subscription { etag: "yesterday".to_owned(), ..with_ack_deadline(2, 0) };
    check(&change(address, etag, &[]).await.unwrap_err(), ["INVALID_ARGUMENT", "subscription.etag", "yesterday", ""]);
    let missing = change(address, v1::Subscription { name: "nobody".to_owned(), ..with_ack_deadline(2, 0) }, &[]).await;
    check(&missing.unwrap_err(), ["SUBSCRIPTION_NOT_FOUND", "", "", ""]);
    check(&get(address, "nobody").await.unwrap_err(), ["SUBSCRIPTION_NOT_FOUND", "", "", ""]);
    let mut list = async |topic: &str, page_size, page_token: &str| {
        let topic = topic.to_owned();
        let page_token = page_token.to_owned();
        client.list_subscriptions(v1::ListSubscriptionsRequest { topic, page_size, page_token }).await.unwrap_err()
    };
    check(&list("films", 0, "").await, ["TOPIC_NOT_FOUND", "topic", "", ""]);
    check(&list("", 1_001, "").await, ["INVALID_ARGUMENT", "page_size", "1001", ""]);
    let (_, reason, facts) = refusal(&list("", 0, "made up").await);
    assert_eq!((reason.as_str(), facts["field"].as_str()), ("INVALID_PAGE_TOKEN", "page_token"));
}
