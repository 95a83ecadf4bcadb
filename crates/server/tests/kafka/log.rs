//! Writing and reading logs through Kafka's protocol. This file has the requests that its modules share.

mod failover;
mod fetch;
mod limits;
mod offsets;
mod produce;

use bytes::Bytes;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use quorate_kafka_wire::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use quorate_kafka_wire::messages::fetch_request::{FetchPartition, FetchTopic};
use quorate_kafka_wire::messages::fetch_response::PartitionData;
use quorate_kafka_wire::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use quorate_kafka_wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_kafka_wire::messages::produce_response::PartitionProduceResponse;
use quorate_kafka_wire::messages::{
    CreateTopicsRequest, DeleteRecordsRequest, FetchRequest, ListOffsetsRequest, ProduceRequest,
};
use quorate_model::batch::kafka::{KafkaBatch, KafkaProducer, KafkaRecord};
use quorate_proto::v1;
use quorate_proto::v1::message_service_client::MessageServiceClient;

use super::{Kafka, connect, led_topic};
use crate::nodes::{Cluster, channel, create};

/// Starts one node with a topic `orders`. Returns its address and a connection.
async fn one_node(partitions: u32) -> (Cluster, String, Kafka) {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", partitions).await;
    led_topic(&cluster, "orders").await;
    let client = connect(&address).await;
    (cluster, address, client)
}

/// Creates a topic with one partition and one of Kafka's settings.
async fn create_with(client: &mut Kafka, name: &str, setting: &str, value: &str) {
    let configs = vec![CreatableTopicConfig { name: setting.to_owned(), value: Some(value.to_owned()) }];
    let name = name.to_owned();
    let assignments = Vec::new();
    let topics = vec![CreatableTopic { name, num_partitions: 1, replication_factor: -1, assignments, configs }];
    let created = client.call(7, &CreateTopicsRequest { topics, timeout_ms: 30_000, ..Default::default() }).await;
    assert_eq!(created.unwrap().topics[0].error_code, ErrorCode::NONE);
}

fn batch(values: &[&str]) -> KafkaBatch {
    KafkaBatch::of(values.iter().map(|value| KafkaRecord::of((*value).to_owned())))
}

/// A batch of the idempotent producer with this id and epoch.
fn sequenced(values: &[&str], id: i64, epoch: i16, sequence: i32) -> KafkaBatch {
    KafkaBatch { producer: Some(KafkaProducer { id, epoch, sequence }), ..batch(values) }
}

fn produce_request(topic: &str, batches: impl IntoIterator<Item = (i32, Bytes)>) -> ProduceRequest {
    let data = |(index, bytes): (i32, Bytes)| PartitionProduceData { index, records: Some(bytes.into()) };
    let topic = TopicProduceData { name: topic.to_owned(), partition_data: batches.into_iter().map(data).collect() };
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data: vec![topic] }
}

async fn produce_as(client: &mut Kafka, version: i16, request: &ProduceRequest) -> PartitionProduceResponse {
    client.call(version, request).await.unwrap().responses.remove(0).partition_responses.remove(0)
}

/// Produces to partition 0, and returns the base offset.
pub(super) async fn produce(client: &mut Kafka, topic: &str, batch: &KafkaBatch) -> Result<i64, ErrorCode> {
    let produced = produce_as(client, 11, &produce_request(topic, [(0, batch.encode())])).await;
    if produced.error_code == ErrorCode::NONE {
        return Ok(produced.base_offset);
    }
    assert!(produced.base_offset == -1 && produced.error_message.is_some(), "{produced:?}");
    Err(produced.error_code)
}

/// A request that doesn't wait, with an offset for each partition from 0 on.
fn fetch_request(topic: &str, offsets: &[i64]) -> FetchRequest {
    let from = |(partition, offset): (i32, &i64)| FetchPartition {
        partition,
        fetch_offset: *offset,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    };
    let partitions = (0..).zip(offsets).map(from).collect();
    let topics = vec![FetchTopic { topic: topic.to_owned(), partitions, ..Default::default() }];
    FetchRequest { topics, min_bytes: 1, max_bytes: 50 << 20, ..Default::default() }
}

async fn fetch_as(client: &mut Kafka, version: i16, request: &FetchRequest) -> Vec<PartitionData> {
    client.call(version, request).await.unwrap().responses.remove(0).partitions
}

/// Fetches from partition 0.
async fn fetch(client: &mut Kafka, topic: &str, offset: i64) -> PartitionData {
    fetch_as(client, 12, &fetch_request(topic, &[offset])).await.remove(0)
}

fn batches(data: &PartitionData) -> Vec<KafkaBatch> {
    assert_eq!(data.error_code, ErrorCode::NONE);
    KafkaBatch::decode_all(&data.records.clone().unwrap().into_bytes()).unwrap()
}

/// Each record as `offset:value`, and each control batch as `offset:marker`.
fn shown(data: &PartitionData) -> Vec<String> {
    let mut shown = Vec::new();
    for batch in batches(data) {
        for (offset, record) in batch.numbered() {
            let value = String::from_utf8_lossy(record.value.as_deref().unwrap_or_default());
            shown.push(format!("{offset}:{}", if batch.is_control { "marker" } else { &value }));
        }
    }
    shown
}

/// Looks up a timestamp in partition 0. Returns the offset and the timestamp.
pub(super) async fn list_offset(client: &mut Kafka, topic: &str, timestamp: i64) -> Result<(i64, i64), ErrorCode> {
    let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: topic.to_owned(), partitions }];
    let request = ListOffsetsRequest { topics, ..Default::default() };
    let response = client.call(9, &request).await.unwrap();
    let found = &response.topics[0].partitions[0];
    if timestamp == -2 && found.offset >= 0 {
        let oldest = client.call(0, &request).await.unwrap().topics.remove(0).partitions.remove(0);
        assert!(matches!(oldest.old_style_offsets[..], [start] if start >= found.offset), "{oldest:?}");
    }
    if found.error_code == ErrorCode::NONE { Ok((found.offset, found.timestamp)) } else { Err(found.error_code) }
}

/// Deletes the records of partition 0 before an offset. Returns the new first offset.
pub(super) async fn delete_records(client: &mut Kafka, topic: &str, offset: i64) -> Result<i64, ErrorCode> {
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset }];
    let topics = vec![DeleteRecordsTopic { name: topic.to_owned(), partitions }];
    let response = client.call(2, &DeleteRecordsRequest { topics, timeout_ms: 30_000 }).await.unwrap();
    let deleted = &response.topics[0].partitions[0];
    if deleted.error_code == ErrorCode::NONE { Ok(deleted.low_watermark) } else { Err(deleted.error_code) }
}

/// Deletes single messages of a topic with one partition, through the native API.
async fn delete_messages(address: &str, topic: &str, offsets: &[u64]) {
    let all = crate::nodes::read_from(address, topic, None).await.unwrap();
    let message_ids = all.into_iter().filter(|it| offsets.contains(&it.offset)).map(|it| it.message_id).collect();
    let mut client = MessageServiceClient::new(channel(address).await);
    let deleted = client.delete_messages(v1::DeleteMessagesRequest { message_ids }).await.unwrap().into_inner();
    assert_eq!(deleted.deleted, offsets.len() as u64);
}
