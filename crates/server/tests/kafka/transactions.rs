//! Kafka's transactions on whole nodes. This file has the producer and the readers that its modules share.

mod compaction;
mod failover;
mod limits;
mod protocol;
mod readers;

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use quorate_kafka_wire::messages::fetch_request::{FetchPartition, FetchTopic};
use quorate_kafka_wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_kafka_wire::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, FetchRequest, FindCoordinatorRequest, InitProducerIdRequest,
    ProduceRequest,
};
use quorate_model::batch::kafka::{KafkaBatch, KafkaProducer, KafkaRecord};

use super::{Kafka, one_node};
use crate::nodes::{eventually, read_from};

/// The errors after which a client looks for the coordinator again.
const RETRIED: [ErrorCode; 4] = [
    ErrorCode::NOT_COORDINATOR,
    ErrorCode::COORDINATOR_NOT_AVAILABLE,
    ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode::CONCURRENT_TRANSACTIONS,
];

fn outcome<T>(code: ErrorCode, value: T) -> Result<T, ErrorCode> {
    if code == ErrorCode::NONE { Ok(value) } else { Err(code) }
}

/// The node that coordinates a transactional id (`key_type` 1) or a group (0).
async fn coordinator(client: &mut Kafka, key: &str, key_type: i8) -> u64 {
    let request = FindCoordinatorRequest { key: key.to_owned(), key_type, ..Default::default() };
    eventually("there is a coordinator", async || {
        let found = client.call(3, &request).await.unwrap();
        outcome(found.error_code, found.node_id.unsigned_abs().into()).ok()
    })
    .await
}

/// A transactional producer. It writes to partition 0 of topics.
#[derive(Clone)]
struct Writer {
    name: String,
    id: i64,
    epoch: i16,
    /// Whether the producer uses the request versions of KIP-890, in which each transaction gets a new epoch.
    is_new: bool,
    sequences: std::collections::BTreeMap<String, i32>,
}

impl Writer {
    /// Starts a producer through a connection to its coordinator.
    async fn start(client: &mut Kafka, name: &str, transaction_timeout_ms: i32, is_new: bool) -> Self {
        coordinator(client, name, 1).await;
        let transactional_id = Some(name.to_owned());
        let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms, ..Default::default() };
        let started = eventually("the coordinator is ready", async || {
            Some(client.call(5, &request).await.unwrap()).filter(|it| !RETRIED.contains(&it.error_code))
        })
        .await;
        assert_eq!(started.error_code, ErrorCode::NONE);
        let id = started.producer_id;
        let epoch = started.producer_epoch;
        Self { name: name.to_owned(), id, epoch, is_new, sequences: std::collections::BTreeMap::new() }
    }

    async fn add(&self, client: &mut Kafka, topics: &[&str]) -> Vec<ErrorCode> {
        let topic = |name: &&str| AddPartitionsToTxnTopic { name: (*name).to_owned(), partitions: vec![0] };
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: self.name.clone(),
            v3_and_below_producer_id: self.id,
            v3_and_below_producer_epoch: self.epoch,
            v3_and_below_topics: topics.iter().map(topic).collect(),
        };
        let added = client.call(3, &request).await.unwrap().results_by_topic_v3_and_below;
        added.iter().map(|topic| topic.results_by_partition[0].partition_error_code).collect()
    }

    /// Builds the next Produce request, with one record. A value of the form `KEY=…` also sets the record's key.
    fn request(&mut self, topic: &str, value: &str) -> ProduceRequest {
        let sequence = self.sequences.entry(topic.to_owned()).or_default();
        let producer = Some(KafkaProducer { id: self.id, epoch: self.epoch, sequence: *sequence });
        *sequence += 1;
        let key = value.split_once('=').map(|(key, _)| key.to_owned().into());
        let record = KafkaRecord { key, ..KafkaRecord::of(value.to_owned()) };
        let batch = KafkaBatch { producer, is_transactional: true, ..KafkaBatch::of([record]) };
        let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.encode().into()) }];
        let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data }];
        ProduceRequest { transactional_id: Some(self.name.clone()), acks: -1, timeout_ms: 30_000, topic_data }
    }

    /// Writes one record, and returns its offset. Retries as clients do.
    async fn write(&mut self, client: &mut Kafka, topic: &str, value: &str) -> Result<i64, ErrorCode> {
        let before = self.sequences.clone();
        let request = self.request(topic, value);
        let written = eventually("the leader reaches the coordinator", async || {
            let response = client.call(if self.is_new { 12 } else { 11 }, &request).await.unwrap();
            let result = &response.responses[0].partition_responses[0];
            (result.error_code != ErrorCode::NOT_ENOUGH_REPLICAS)
                .then(|| outcome(result.error_code, result.base_offset))
        })
        .await;
        if written.is_err() {
            self.sequences = before;
        }
        written
    }

    async fn end(&mut self, client: &mut Kafka, committed: bool) -> Result<(), ErrorCode> {
        let transactional_id = self.name.clone();
        let producer_id = self.id;
        let producer_epoch = self.epoch;
        let request = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed };
        let ended = client.call(if self.is_new { 5 } else { 3 }, &request).await.unwrap();
        outcome(ended.error_code, ())?;
        if self.is_new {
            self.id = ended.producer_id;
            self.epoch = ended.producer_epoch;
            self.sequences.clear();
        }
        Ok(())
    }
}

/// Fetches partition 0 from its start. Returns each record as `offset:value`, the stable offset and the end.
async fn fetched(client: &mut Kafka, topic: &str, read_committed: bool) -> (Vec<String>, i64, i64) {
    let partitions = vec![FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic: topic.to_owned(), partitions, ..Default::default() }];
    let request = FetchRequest { topics, isolation_level: read_committed.into(), ..Default::default() };
    let data = client.call(12, &request).await.unwrap().responses.remove(0).partitions.remove(0);
    assert_eq!(data.error_code, ErrorCode::NONE);
    let batches = KafkaBatch::decode_all(&data.records.unwrap().into_bytes()).unwrap();
    let records = batches.iter().filter(|batch| !batch.is_control).flat_map(KafkaBatch::numbered);
    let shown = records.map(|(offset, it)| format!("{offset}:{}", String::from_utf8_lossy(it.value.as_ref().unwrap())));
    (shown.collect(), data.last_stable_offset, data.high_watermark)
}

/// Reads a topic through the native API. Returns each message as `offset:data`.
async fn read(address: &str, topic: &str) -> Vec<String> {
    shown(&read_from(address, topic, None).await.unwrap())
}

fn shown(messages: &[quorate_proto::v1::ReceivedMessage]) -> Vec<String> {
    messages.iter().zip(crate::nodes::texts(messages)).map(|(it, text)| format!("{}:{text}", it.offset)).collect()
}

/// Waits until a native read of a topic returns these messages.
async fn await_read(address: &str, topic: &str, expected: &[&str]) {
    let is_there = async || read_from(address, topic, None).await.ok().filter(|read| shown(read) == expected);
    eventually(&format!("{topic} has {expected:?}"), is_there).await;
}
