//! New partitions move keys, so they are refused while that would do harm.

#![allow(clippy::unwrap_used)]

use quorate_proto::v1;

use crate::delivery::subscribe;
use crate::nodes::{self, Cluster, create, eventually, message, published, refusal};

/// Asks for more partitions, and returns the reason of a refusal.
pub(crate) async fn try_to_grow(address: &str, name: &str, partitions: u32, force: bool) -> Result<(), String> {
    let topic = v1::Topic { name: name.to_owned(), partitions: Some(partitions), ..Default::default() };
    let request = v1::UpdateTopicRequest { topic: Some(topic), force, ..Default::default() };
    nodes::topics(address).await.update_topic(request).await.map(drop).map_err(|status| refusal(&status).1)
}

/// Publishes a message to partition 0.
pub(crate) async fn send(address: &str, topic: &str, message: v1::Message) {
    let request = v1::PublishRequest { topic: topic.to_owned(), partition: Some(0), messages: vec![message] };
    let mut results = nodes::publisher(address).await.publish(request).await.unwrap().into_inner().results;
    published(results.remove(0)).unwrap();
}

pub(crate) fn keyed() -> v1::Message {
    v1::Message { ordering_key: "key".to_owned(), ..message("value") }
}

fn moves_keys() -> Result<(), String> {
    Err("WOULD_MOVE_KEYS".to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_unfinished_messages_with_keys_need_force_at_any_node() {
    let cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "orders", 1).await;
    send(&first, "orders", keyed()).await;
    assert_eq!(try_to_grow(&first, "orders", 2, false).await, Ok(()), "nobody owes the message");

    subscribe(&first, "billing", "orders").await;
    let seek = async || {
        let position = nodes::position(v1::position::Position::Latest(Default::default()));
        let request = v1::SeekSubscriptionRequest { name: "billing".to_owned(), position, ..Default::default() };
        nodes::subscriptions(&first).await.seek_subscription(request).await.unwrap();
    };
    seek().await;
    send(&first, "orders", message("without a key")).await;
    assert_eq!(try_to_grow(&first, "orders", 3, false).await, Ok(()));

    send(&first, "orders", keyed()).await;
    for node in 1..=3 {
        assert_eq!(try_to_grow(&cluster.place(node).client, "orders", 4, false).await, moves_keys());
    }
    assert_eq!(try_to_grow(&first, "orders", 3, false).await, Ok(()), "the same number adds none");
    assert_eq!(try_to_grow(&first, "orders", 1_001, false).await, Err("TOO_MANY_PARTITIONS".to_owned()));
    assert_eq!(try_to_grow(&first, "orders", 4, true).await, Ok(()));
    seek().await;
    assert_eq!(try_to_grow(&first, "orders", 5, false).await, Ok(()));

    // A message that isn't due yet is unfinished too.
    let deliver_at = Some((std::time::SystemTime::now() + std::time::Duration::from_secs(3_600)).into());
    send(&first, "orders", v1::Message { deliver_at, ..keyed() }).await;
    assert_eq!(try_to_grow(&first, "orders", 6, false).await, moves_keys());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deduplication_ids_need_force_until_their_window_ends() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    send(&address, "orders", v1::Message { deduplication_id: Some("1".to_owned()), ..message("once") }).await;
    assert_eq!(try_to_grow(&address, "orders", 2, false).await, moves_keys());

    let deduplication_window = Some(prost_types::Duration { seconds: 1, nanos: 0 });
    let topic = Some(v1::Topic { name: "orders".to_owned(), deduplication_window, ..Default::default() });
    nodes::topics(&address).await.update_topic(v1::UpdateTopicRequest { topic, ..Default::default() }).await.unwrap();
    eventually("the id expires", async || try_to_grow(&address, "orders", 2, false).await.ok()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_topic_gets_partitions_only_while_it_is_empty() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let topic = v1::Topic { name: "prices".to_owned(), compaction: Some(Default::default()), ..Default::default() };
    let request = v1::CreateTopicRequest { topic: Some(topic), ..Default::default() };
    nodes::topics(&address).await.create_topic(request).await.unwrap();
    assert_eq!(try_to_grow(&address, "prices", 2, false).await, Ok(()));

    send(&address, "prices", keyed()).await;
    for force in [false, true] {
        assert_eq!(try_to_grow(&address, "prices", 3, force).await, Err("RESOURCE_UNUSABLE".to_owned()));
    }
    cluster.stop().await;
}
