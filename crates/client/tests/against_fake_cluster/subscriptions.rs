//! Subscription administration against an in-memory cluster: a retry repeats the identical request.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::time::Duration;

use crate::fake_cluster::{FakeCluster, Fault, TOPIC};
use futures::StreamExt as _;
use quorate_client::{
    DeadLetterPolicy, Executed, Message, Reason, RetryPolicy, Route, SkipUnhealthy, Start, SubscriptionSpec,
    SubscriptionUpdate, TopicSpec,
};
use quorate_proto::v1::position::Position;

#[tokio::test(start_paused = true)]
async fn an_unanswered_create_is_retried_with_the_same_request() {
    let cluster = FakeCluster::start(3, 1);
    let subscriptions = cluster.client(&[1, 2, 3]).subscriptions();
    cluster.fail_next(&[Fault::Refuse(Reason::NoLeader), Fault::Silence]);
    let spec = SubscriptionSpec {
        start: Some(Start::Last(7)),
        retry_policy: Some(RetryPolicy::Fixed { pause: Duration::from_secs(5) }),
        dead_letter_policy: Some(DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: None }),
        ..SubscriptionSpec::named("billing", TOPIC)
    };
    let created = subscriptions.create(spec.clone()).await.unwrap();
    assert_eq!((created.name.as_str(), created.topic.as_str()), ("billing", TOPIC));
    assert_eq!((created.retry_policy, created.dead_letter_policy), (spec.retry_policy, spec.dead_letter_policy));
    let asked = cluster.subscribed();
    assert_eq!(asked.len(), 3);
    assert!(!asked[0].request_id.is_empty() && asked.iter().all(|request| *request == asked[0]), "{asked:?}");
    assert_eq!(asked[0].start.and_then(|start| start.position), Some(Position::Last(7)));

    // A new creation gets a new request id.
    subscriptions.create(SubscriptionSpec::named("search", TOPIC)).await.unwrap();
    assert_ne!(cluster.subscribed()[3].request_id, asked[0].request_id);
}

#[tokio::test(start_paused = true)]
async fn non_retryable_errors_are_not_retried() {
    let cluster = FakeCluster::start(1, 1);
    let subscriptions = cluster.client(&[1]).subscriptions();
    cluster.fail_next(&[Fault::Refuse(Reason::SubscriptionExists)]);
    let refused = subscriptions.create(SubscriptionSpec::named("billing", TOPIC)).await.unwrap_err();
    assert!(refused.is(Reason::SubscriptionExists));
    assert_eq!((refused.executed(), cluster.subscribed().len()), (Executed::No, 1));
    let missing = subscriptions.get("search").await.unwrap_err();
    assert!(missing.is(Reason::SubscriptionNotFound));
    assert_eq!(missing.metadata()["subscription"], "search");
}

#[tokio::test(start_paused = true)]
async fn a_subscription_is_created_once_however_often_its_program_starts() {
    let cluster = FakeCluster::start(1, 1);
    let subscriptions = cluster.client(&[1]).subscriptions();
    let spec = SubscriptionSpec::named("billing", TOPIC);
    for _ in 0..3 {
        assert_eq!(subscriptions.create_if_missing(spec.clone()).await.unwrap().name, "billing");
    }
    assert_eq!(cluster.subscribed().len(), 1);

    // Simulates another client that creates the subscription between the lookup and the creation.
    cluster.fail_next(&[Fault::Refuse(Reason::SubscriptionExists)]);
    let search = subscriptions.create_if_missing(SubscriptionSpec::named("search", TOPIC)).await.unwrap();
    assert_eq!((search.name.as_str(), cluster.subscribed().len()), ("search", 2));

    let taken = subscriptions.create_if_missing(SubscriptionSpec::named("billing", "films")).await.unwrap_err();
    assert!(taken.is(Reason::SubscriptionExists));
    assert!(taken.message().contains("belongs to topic \"orders\", not \"films\""), "{taken}");
}

#[tokio::test(start_paused = true)]
async fn list_reads_all_pages_and_update_masks_the_changed_fields() {
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client(&[1]);
    client.topics().create(TopicSpec::named("films")).await.unwrap();
    let subscriptions = client.subscriptions();
    for (number, topic) in [TOPIC, "films", TOPIC, TOPIC, "films"].into_iter().enumerate() {
        subscriptions.create(SubscriptionSpec::named(format!("s{number}"), topic)).await.unwrap();
    }
    let names = |listed: Vec<quorate_client::Subscription>| -> Vec<String> {
        listed.into_iter().map(|subscription| subscription.name).collect()
    };
    assert_eq!(names(subscriptions.list().await.unwrap()), ["s0", "s1", "s2", "s3", "s4"]);
    assert_eq!(names(subscriptions.list_of(TOPIC).await.unwrap()), ["s0", "s2", "s3"]);

    let update = SubscriptionUpdate {
        ack_deadline: Some(Duration::from_secs(1)),
        dead_letter_policy: Some(None),
        filter: Some(String::new()),
        ..SubscriptionUpdate::default()
    };
    let changed = subscriptions.update("s0", update).await.unwrap();
    assert!(changed.labels.into_keys().eq(["ack_deadline", "dead_letter_policy", "filter"]));
    subscriptions.delete("s0").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_seek_to_a_time_reaches_an_older_node_only_with_force() {
    let cluster = FakeCluster::start(1, 1);
    let subscriptions = cluster.client(&[1]).subscriptions();
    let refused = subscriptions.seek("billing", Start::Time(5)).await.unwrap_err();
    assert!(refused.to_string().contains("needs `force`") && cluster.seeks().is_empty(), "{refused}");

    subscriptions.force().seek("billing", Start::Time(5)).await.unwrap();
    assert!(cluster.seeks()[0].force);
}

#[tokio::test(start_paused = true)]
async fn a_partial_seek_is_retried_with_the_same_request() {
    let cluster = FakeCluster::start(1, 1);
    let subscriptions = cluster.client(&[1]).subscriptions();
    cluster.fail_next(&[Fault::Refuse(Reason::NoLeader), Fault::Refuse(Reason::CommitUnknown)]);
    let to = BTreeMap::from([(2, Start::Offset(7))]);
    assert_eq!(subscriptions.seek_partitions("billing", &to).await.unwrap(), BTreeMap::from([(2, 7)]));
    let asked = cluster.seeks();
    assert_eq!(asked.len(), 3);
    assert!(!asked[0].request_id.is_empty() && asked.iter().all(|request| *request == asked[0]), "{asked:?}");

    subscriptions.seek("billing", Start::Earliest).await.unwrap();
    let asked = cluster.seeks();
    assert_ne!(asked[3].request_id, asked[0].request_id);
    assert_eq!(asked[3].position.and_then(|position| position.position), Some(Position::Earliest(Default::default())));
}

/// If the stream were cut off, the node would count a delivery in transit as a failed attempt.
#[tokio::test(start_paused = true)]
async fn a_closed_or_dropped_subscriber_ends_its_stream_gracefully() {
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client(&[1]);
    client.subscriptions().create(SubscriptionSpec::named("billing", TOPIC)).await.unwrap();
    let publisher = client.publisher(TOPIC).build().await.unwrap();
    let served = async || {
        let mut subscriber = client.subscriber("billing").build().await.unwrap();
        publisher.publish(Message::new("job")).await.unwrap();
        subscriber.next().await.unwrap().unwrap().ack().await.unwrap();
        subscriber
    };
    served().await.close(Duration::from_secs(5)).await.into_result().unwrap();
    assert_eq!(cluster.graceful_closes(), 1, "a program may exit once its subscriber is closed");
    drop(served().await);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.graceful_closes(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_rate_limit_and_the_skipping_of_unhealthy_destinations_reach_the_broker() {
    let client = FakeCluster::start(1, 1).client(&[1]);
    let limited = client.subscriptions().with_max_deliveries_per_second(Some(50));
    limited.create(SubscriptionSpec::named("billing", TOPIC)).await.unwrap();
    assert_eq!(limited.get("billing").await.unwrap().controls.max_deliveries_per_second, Some(50));
    let masked = limited.update("billing", SubscriptionUpdate::default()).await.unwrap().labels;
    assert!(masked.contains_key("max_deliveries_per_second"));

    let skip = Some(SkipUnhealthy::new(Some(Duration::from_secs(60))));
    let route = Route { skip_unhealthy: skip, ..Route::new("failover", TOPIC, ["a", "b"]) };
    client.routes().create(route, None).await.unwrap();
    assert_eq!(client.routes().get("failover").await.unwrap().skip_unhealthy, skip);

    let without = Route::new("failover", TOPIC, ["a", "c"]);
    assert_eq!(client.routes().update(without.clone()).await.unwrap().skip_unhealthy, skip, "an update keeps it");
    assert_eq!(client.routes().with_skip_unhealthy(None).update(without).await.unwrap().skip_unhealthy, None);
}
