//! Kafka's records in the commands that read messages, and in backups and mirrors.

#![allow(clippy::unwrap_used)]

use quorate_kafka_wire::client::Client;
use quorate_kafka_wire::messages::fetch_request::{FetchPartition, FetchTopic};
use quorate_kafka_wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_kafka_wire::messages::{FetchRequest, ProduceRequest};
use quorate_kafka_wire::{ErrorCode, Records, Request};
use quorate_model::batch::kafka::{Compression, KafkaBatch, KafkaRecord};
use serde_json::json;
use tokio::net::TcpStream;

use crate::http::{curl, post};
use crate::support::{Cluster, Kafka, eventually};

pub(crate) fn call<R: Request>(cluster: &Cluster, version: i16, request: &R) -> R::Response {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let stream = TcpStream::connect(cluster.node(1).client.to_string()).await.unwrap();
        Client::new(stream).call(version, request).await.unwrap()
    })
}

fn produce(cluster: &Cluster, topic: &str, batch: &KafkaBatch) {
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(Records(vec![batch.encode()])) }];
    let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data }];
    let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data };
    eventually("the batch is accepted", || {
        (call(cluster, 9, &request).responses[0].partition_responses[0].error_code == ErrorCode::NONE).then_some(())
    });
}

/// The first batch of a topic.
fn fetch(cluster: &Cluster, topic: &str) -> KafkaBatch {
    let partitions = vec![FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic: topic.to_owned(), partitions, ..Default::default() }];
    let request = FetchRequest { topics, ..Default::default() };
    eventually("the batch can be fetched", || {
        let records = call(cluster, 12, &request).responses.pop()?.partitions.pop()?.records?;
        KafkaBatch::decode_all(&records.0.concat()).unwrap().into_iter().next()
    })
}

#[test]
fn commands_show_kafka_records_as_messages_and_backups_and_mirrors_keep_the_batch_unchanged() {
    let source = Cluster::start(1);
    source.line("topic create orders --partitions 1").ok();
    source.line("subscription create work --topic orders").ok();
    let tombstone = KafkaRecord::default().keyed(vec![0xff, 0]).with_header("h", "1").with_header("h", "2").at(-1);
    // This timestamp is that of a producer that sends nanoseconds instead of milliseconds.
    let late = KafkaRecord::of("late").with_header("large", vec![0xff; 5_000]).at(1_700_000_000_000_000_000);
    let batch = KafkaBatch { compression: Compression::Gzip, ..KafkaBatch::of([tombstone, late]) };
    produce(&source, "orders", &batch);

    let attributes = [
        json!({ "h": "2", "quorate.key_form": "base64", "quorate.null": "true" }),
        json!({ "quorate.headers_omitted": "1" }),
    ];
    for line in ["read orders --from earliest --exit", "message ls orders", "sub work --count 2"] {
        let mut messages = source.line(&format!("{line} -o json")).ok().objects();
        messages.sort_by_key(|it| it["offset"].as_u64());
        assert_eq!(messages.iter().map(|it| it["attributes"].clone()).collect::<Vec<_>>(), attributes, "{line}");
        assert_eq!(messages[0]["ordering_key"], "/wA=");
        source.line(&format!("trace {}", messages[1]["message_id"].as_str().unwrap())).ok();
    }
    let listed = curl(&source.node(1).client.to_string(), "topics/orders/messages", &[]);
    assert_eq!(listed["messages"].as_array().map(Vec::len), Some(2), "{listed}");

    // A record without a timestamp must not count as published in 1970, or Pub/Sub's retention would drop it.
    let address = source.node(1).client.to_string();
    let create =
        |path: &str, body: &str| curl(&address, &format!("projects/default/{path}"), &["-X", "PUT", "-d", body]);
    create("topics/events", "{}");
    create("subscriptions/mails", r#"{"topic": "projects/default/topics/events"}"#);
    produce(&source, "events", &KafkaBatch::of([KafkaRecord::of("old").at(-1)]));
    let pulled = post(&address, "projects/default/subscriptions/mails:pull", &json!({ "maxMessages": 1 }));
    assert_eq!(pulled["receivedMessages"][0]["message"]["data"], "b2xk", "{pulled}");

    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().display().to_string();
    source.line(&format!("backup create {backup}")).ok();
    source.line(&format!("backup verify {backup}")).ok();
    let copy = Cluster::start(1);
    copy.line(&format!("restore {backup} --topic orders --as restored")).ok();
    assert_eq!(fetch(&copy, "restored"), batch);

    copy.line(&format!("context set source {}", source.node(1).client)).ok();
    let _mirror = copy.background("mirror run --from source --topic orders", "mirror.log");
    assert_eq!(fetch(&copy, "orders"), batch);
}

#[test]
fn a_compacted_topic_refuses_a_batch_and_lists_each_of_its_records_without_a_key() {
    let cluster = Cluster::start(1);
    cluster.line("topic create prices --partitions 1 --compact").ok();
    let record = |has_key: bool| KafkaRecord { key: has_key.then(|| "k".into()), ..KafkaRecord::of("v") };
    let records = [true, false, false, true, false].map(record).into();
    let refused = Kafka::new(&cluster, None).refusal("prices", records, ErrorCode::INVALID_RECORD);
    assert_eq!(Vec::from_iter(refused.record_errors.iter().map(|it| it.batch_index)), [1, 2, 4]);
}
