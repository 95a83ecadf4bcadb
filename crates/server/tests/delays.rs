//! A message whose delay exceeds its topic's retention is refused, together with its batch or transaction.

#![allow(clippy::unwrap_used)]

use std::time::{Duration, SystemTime};

use quorate_model::{Codec, PartitionId, Record, RecordBatchBuilder, TopicId};
use quorate_proto::v1;
use quorate_proto::v1::publish_stream_response::Outcome;
use quorate_proto::v1::stream_service_client::StreamServiceClient;

use crate::nodes::{self, Cluster, create};

/// A time after the default retention.
fn next_year() -> SystemTime {
    SystemTime::now() + Duration::from_hours(365 * 24)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_refused_if_one_of_its_delays_exceeds_the_retention() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let topic_id = create(&address, "jobs", 1).await.topic_id;
    let publish = async |delivery_times_ms: &[u64]| {
        let mut batch = RecordBatchBuilder::new(PartitionId::new(TopicId::new(topic_id), 0), Codec::None, None);
        for deliver_at_ms in delivery_times_ms {
            let mut record = Record::new(0, "", [], "job");
            record.options.deliver_at_ms = *deliver_at_ms;
            batch.push(record).unwrap();
        }
        let batch = batch.build().unwrap().bytes().clone();
        let requests = futures::stream::iter([v1::PublishStreamRequest { sequence: 1, topic_id, partition: 0, batch }]);
        let mut responses = nodes::publisher(&address).await.publish_stream(requests).await.unwrap().into_inner();
        responses.message().await.unwrap().unwrap().outcome.unwrap()
    };

    let late_ms = next_year().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() * 1_000;
    let Outcome::Error(error) = publish(&[0, late_ms, 0]).await else { panic!("the batch was stored") };
    assert_eq!((error.metadata["field"].as_str(), error.metadata["position"].as_str()), ("deliver_at", "1"));

    let latest_ms = error.metadata["latest_ms"].parse().unwrap();
    let Outcome::Appended(appended) = publish(&[0, latest_ms, 0]).await else { panic!("the batch was refused") };
    assert_eq!(appended.base_offset, 0, "no message of the refused batch is stored");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_to_a_stream_is_refused_if_one_of_its_delays_exceeds_the_retention() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let retention = v1::Retention { age: Duration::from_hours(1).try_into().ok(), ..Default::default() };
    let topic = v1::Topic { name: "events".to_owned(), keyed: true, retention: Some(retention), ..Default::default() };
    let creation = v1::CreateTopicRequest { topic: Some(topic), ..Default::default() };
    nodes::topics(&address).await.create_topic(creation).await.unwrap();

    let late = v1::Message { deliver_at: Some(next_year().into()), ..nodes::message("late") };
    let mut append = v1::AppendToStreamRequest {
        topic: "events".to_owned(),
        key: "order".to_owned(),
        expected_version: "none".to_owned(),
        events: vec![nodes::message("now"), late],
        ..Default::default()
    };
    let mut streams = StreamServiceClient::new(nodes::channel(&address).await);
    let (_, _, facts) = nodes::refusal(&streams.append_to_stream(append.clone()).await.unwrap_err());
    assert_eq!((facts["field"].as_str(), facts["position"].as_str()), ("deliver_at", "1"));

    // The stream is still empty, so the expected version fits. The field that released SDKs set has no effect.
    append.events.pop();
    append.refuse_long_delays = true;
    streams.append_to_stream(append).await.unwrap();
    cluster.stop().await;
}
