//! A deduplication id counts per ordering key, within the window of its topic.

#![allow(clippy::unwrap_used)]

use prost_types::{Duration, FieldMask};
use quorate_proto::v1;
use tonic::Status;

use crate::nodes::{self, Cluster, create, eventually, message, published, refusal};

/// Publishes a message with the id `1`, and returns whether it was a duplicate.
async fn is_duplicate(address: &str, key: &str) -> bool {
    let message = v1::Message { ordering_key: key.to_owned(), deduplication_id: Some("1".to_owned()), ..message(key) };
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: None, messages: vec![message] };
    let mut results = nodes::publisher(address).await.publish(request).await.unwrap().into_inner().results;
    published(results.remove(0)).unwrap().duplicate.unwrap()
}

/// Updates one field of the topic, and returns its window in seconds.
async fn update(address: &str, field: &str, seconds: Option<i64>) -> Result<i64, Status> {
    let deduplication_window = seconds.map(|seconds| Duration { seconds, nanos: 0 });
    let topic = Some(v1::Topic { name: "orders".to_owned(), deduplication_window, ..Default::default() });
    let update_mask = Some(FieldMask { paths: vec![field.to_owned()] });
    let request = v1::UpdateTopicRequest { topic, update_mask, ..Default::default() };
    let updated = nodes::topics(address).await.update_topic(request).await?.into_inner();
    Ok(updated.topic.unwrap().deduplication_window.unwrap().seconds)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deduplication_id_is_recognised_per_ordering_key_at_every_node_until_its_window_ends() {
    let cluster = Cluster::start(3).await;
    let [first, second, third] = [1, 2, 3].map(|node| cluster.place(node).client);
    assert_eq!(create(&first, "orders", 1).await.deduplication_window.unwrap().seconds, 600);
    assert_eq!(update(&first, "deduplication_window", Some(604_800)).await.unwrap(), 604_800);
    assert_eq!(update(&second, "labels", Some(5)).await.unwrap(), 604_800);
    for (address, key) in [(&first, ""), (&second, "a"), (&third, "b")] {
        assert!(!is_duplicate(address, key).await, "key {key:?}");
        for address in [&first, &second, &third] {
            assert!(is_duplicate(address, key).await, "key {key:?}");
        }
    }

    for seconds in [-1, 0, 604_801] {
        let (_, reason, facts) = refusal(&update(&first, "deduplication_window", Some(seconds)).await.unwrap_err());
        assert_eq!((reason.as_str(), facts["field"].as_str()), ("INVALID_ARGUMENT", "deduplication_window"));
    }
    update(&first, "deduplication_window", Some(1)).await.unwrap();
    eventually("the id expires", async || (!is_duplicate(&first, "a").await).then_some(())).await;
    assert_eq!(update(&first, "deduplication_window", None).await.unwrap(), 600);
    cluster.stop().await;
}
