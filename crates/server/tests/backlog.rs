//! Statistics of idle subscriptions: filtered messages aren't backlog, and messages removed by retention count as lost.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::time::Duration;

use crate::nodes::stream::{Stream, ids};
use crate::nodes::{self, Cluster, create, position, publish};
use quorate_proto::v1;
use quorate_proto::v1::position::{Earliest, Position};
use quorate_proto::v1::subscribe_request::Request;

async fn subscribe(address: &str, name: &str, topic: &str, filter: &str) {
    let name = name.to_owned();
    let topic = topic.to_owned();
    let filter = filter.to_owned();
    let request = v1::CreateSubscriptionRequest {
        subscription: Some(v1::Subscription { name, topic, filter, ..Default::default() }),
        start: position(Position::Earliest(Earliest {})),
        request_id: String::new(),
    };
    nodes::subscriptions(address).await.create_subscription(request).await.unwrap();
}

async fn change(address: &str, name: &str, filter: &str) {
    let request = v1::UpdateSubscriptionRequest {
        subscription: Some(v1::Subscription { name: name.to_owned(), filter: filter.to_owned(), ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths: vec!["filter".to_owned()] }),
        ..Default::default()
    };
    nodes::subscriptions(address).await.update_subscription(request).await.unwrap();
}

/// Returns the status of the subscription's first partition.
async fn status(address: &str, name: &str) -> v1::SubscriptionPartitionStatus {
    let request = v1::GetSubscriptionRequest { name: name.to_owned(), without_status: false };
    let response = nodes::subscriptions(address).await.get_subscription(request).await.unwrap().into_inner();
    response.subscription.unwrap().partition_status.into_iter().next().unwrap()
}

fn of_kind(kind: &str, count: usize) -> Vec<v1::Message> {
    let attributes = || [("kind".to_owned(), kind.to_owned())].into();
    (0..count).map(|_| v1::Message { attributes: attributes(), ..nodes::message(kind) }).collect()
}

async fn publish_all(address: &str, messages: Vec<v1::Message>) {
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: None, messages };
    for result in nodes::publisher(address).await.publish(request).await.unwrap().into_inner().results {
        nodes::published(result).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_excludes_filtered_out_messages_even_when_no_subscriber_is_connected() {
    let mut cluster = Cluster::prepare(1);
    let node = cluster.try_start(1, &["listen.metrics=127.0.0.1:0"]).await.unwrap();
    let metrics = node.addresses().metrics.clone().unwrap();
    cluster.nodes.insert(1, node);
    let address = cluster.place(1).client;
    nodes::ready(&address).await;
    create(&address, "orders", 1).await;
    subscribe(&address, "eu", "orders", "attributes.kind == 'eu'").await;
    publish_all(&address, of_kind("us", 2_000)).await;
    // Messages with a priority are queued separately. The filter must exclude them from the backlog too.
    publish_all(&address, of_kind("us", 3).into_iter().map(|it| v1::Message { priority: 5, ..it }).collect()).await;
    let idle = status(&address, "eu").await;
    assert_eq!((idle.backlog_messages, idle.oldest_unacknowledged_age, idle.depths), (0, None, vec![]));

    publish_all(&address, of_kind("eu", 3)).await;
    publish_all(&address, of_kind("us", 10)).await;
    let waiting = status(&address, "eu").await;
    assert_eq!((waiting.backlog_messages, waiting.depths[0].ready), (3, 3));
    assert!(waiting.oldest_unacknowledged_age.is_some());
    let text = nodes::get(&metrics, "/metrics").await;
    let labels = "{partition=\"0\",subscription=\"eu\",topic=\"orders\"}";
    assert!(text.contains(&format!("quorate_subscription_backlog_messages{labels} 3\n")), "{text}");

    // Reading the status has skipped no message for good, so a new filter applies to all stored messages.
    change(&address, "eu", "attributes.kind == 'us'").await;
    assert_eq!(status(&address, "eu").await.backlog_messages, 2_013);
    change(&address, "eu", "attributes.kind == 'eu'").await;
    let mut stream = Stream::open(&address, "eu", 100).await;
    let deliveries = stream.at_least(3).await;
    assert_eq!(deliveries.len(), 3);
    assert_eq!(status(&address, "eu").await.backlog_messages, 3, "what is in flight is among it");
    stream.send(Request::Ack(v1::Ack { ack_ids: ids(&deliveries) })).await;
    let settled = async { while status(&address, "eu").await.backlog_messages > 0 {} };
    tokio::time::timeout(nodes::TEST_TIMEOUT, settled).await.expect("what is acknowledged is no backlog");
    drop(stream);

    // A seek makes the messages backlog again.
    let request = v1::SeekSubscriptionRequest {
        name: "eu".to_owned(),
        position: position(Position::Earliest(Earliest {})),
        ..Default::default()
    };
    nodes::subscriptions(&address).await.seek_subscription(request).await.unwrap();
    assert_eq!(status(&address, "eu").await.backlog_messages, 3);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_trimmed_before_any_subscriber_connects_are_counted_as_lost() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let retention = v1::Retention { age: None, bytes: None, messages: Some(100) };
    let topic = v1::Topic { name: "orders".to_owned(), retention: Some(retention), ..Default::default() };
    let request = v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() };
    nodes::topics(&address).await.create_topic(request).await.unwrap();
    for name in ["billing", "moved"] {
        subscribe(&address, name, "orders", "").await;
    }
    let log_start = || async {
        let request = v1::GetTopicRequest { name: "orders".to_owned() };
        let topic = nodes::topics(&address).await.get_topic(request).await.unwrap().into_inner().topic.unwrap();
        topic.partition_status[0].log_start_offset
    };
    let trimmed = async {
        while log_start().await == 0 {
            publish(&address, "orders", None, &["x"; 20]).await;
        }
        // Retention has finished when the log start stops moving.
        let mut before = 0;
        while before != log_start().await {
            before = log_start().await;
            tokio::time::sleep(Duration::from_millis(2_500)).await;
        }
        before
    };
    let removed = tokio::time::timeout(Duration::from_secs(60), trimmed).await.expect("retention removes something");
    assert_eq!(status(&address, "billing").await.lost_total, removed);

    // The count of lost messages stays when a subscriber connects. It is also right if the subscription seeks before
    // its first subscriber.
    let mut stream = Stream::open(&address, "billing", 1).await;
    stream.deliveries().await;
    assert_eq!(status(&address, "billing").await.lost_total, removed);
    let request = v1::SeekSubscriptionRequest {
        name: "moved".to_owned(),
        position: position(Position::Earliest(Earliest {})),
        ..Default::default()
    };
    nodes::subscriptions(&address).await.seek_subscription(request).await.unwrap();
    assert_eq!(status(&address, "moved").await.lost_total, removed);
    drop(stream);
    cluster.stop().await;
}
