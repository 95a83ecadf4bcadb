//! [`Kafka`]: a small client of Kafka's protocol for partition 0 of topics. It tries each node in turn.

use std::time::{Duration, Instant};

use quorate_kafka_wire::client::Client;
use quorate_kafka_wire::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use quorate_kafka_wire::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use quorate_kafka_wire::messages::fetch_request::{FetchPartition, FetchTopic};
use quorate_kafka_wire::messages::metadata_request::MetadataRequestTopic;
use quorate_kafka_wire::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use quorate_kafka_wire::messages::offset_fetch_request::OffsetFetchRequestTopic;
use quorate_kafka_wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_kafka_wire::messages::produce_response::PartitionProduceResponse;
use quorate_kafka_wire::messages::{
    DeleteRecordsRequest, DescribeShareGroupOffsetsRequest, EndTxnRequest, FetchRequest, FindCoordinatorRequest,
    InitProducerIdRequest, MetadataRequest, OffsetCommitRequest, OffsetFetchRequest, ProduceRequest,
    SaslAuthenticateRequest, SaslHandshakeRequest, ShareGroupHeartbeatRequest,
};
use quorate_kafka_wire::{ErrorCode, Request};
use quorate_model::batch::kafka::{KafkaBatch, KafkaProducer, KafkaRecord};
use tokio::net::TcpStream;

use super::Cluster;

/// How long a request is repeated while nodes answer with errors.
const RETRY_TIME: Duration = Duration::from_secs(60);

/// A Kafka client for a cluster. Its methods return `None` if no node answers, or if none succeeds within
/// [`RETRY_TIME`].
pub(crate) struct Kafka {
    servers: Vec<String>,
    key: Option<String>,
}

/// An open transaction.
pub(crate) struct Transaction {
    id: String,
    producer: KafkaProducer,
}

/// The answer to a fetch.
#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) error: ErrorCode,
    /// The offsets and values, without transaction markers.
    pub(crate) records: Vec<(u64, String)>,
    /// The offset of the next fetch.
    pub(crate) next: u64,
    /// The end of the log.
    pub(crate) end: u64,
}

impl Kafka {
    pub(crate) fn new(cluster: &Cluster, key: Option<String>) -> Self {
        Self { servers: cluster.servers(), key }
    }

    fn call<R: Request>(
        &self,
        version: i16,
        request: &R,
        is_done: impl Fn(&R::Response) -> bool,
    ) -> Option<R::Response> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let ask = async |server: &String| {
            let mut client = Client::new(TcpStream::connect(server).await?);
            if let Some(key) = &self.key {
                client.call(1, &SaslHandshakeRequest { mechanism: "PLAIN".to_owned() }).await?;
                client.call(2, &SaslAuthenticateRequest { auth_bytes: format!("\0\0{key}").into() }).await?;
            }
            client.call(version, request).await
        };
        let began = Instant::now();
        while began.elapsed() < RETRY_TIME {
            let mut has_answer = false;
            for response in self.servers.iter().filter_map(|server| runtime.block_on(ask(server)).ok()) {
                if is_done(&response) {
                    return Some(response);
                }
                has_answer = true;
            }
            has_answer.then(|| std::thread::park_timeout(Duration::from_millis(50)))?;
        }
        None
    }

    /// Asks for a coordinator, which makes the cluster create its coordinators if it has none yet.
    fn find_coordinator(&self, key: &str, key_type: i8) -> Option<()> {
        let request = FindCoordinatorRequest { key: key.to_owned(), key_type, ..Default::default() };
        self.call(3, &request, |it| it.error_code == ErrorCode::NONE).map(drop)
    }

    /// Writes one record, and returns its offset.
    pub(crate) fn produce(&self, topic: &str, value: &str, transaction: Option<&Transaction>) -> Option<u64> {
        self.produce_all(topic, vec![KafkaRecord::of(value.to_owned())], transaction)
    }

    /// Writes one batch, and returns its first offset.
    pub(crate) fn produce_all(
        &self,
        topic: &str,
        records: Vec<KafkaRecord>,
        transaction: Option<&Transaction>,
    ) -> Option<u64> {
        Some(self.produce_until(topic, records, transaction, ErrorCode::NONE)?.base_offset.unsigned_abs())
    }

    /// Writes the first record of an idempotent producer, and returns its offset. A further call is a retry.
    pub(crate) fn produce_idempotent(&self, topic: &str, value: Vec<u8>, producer_id: i64) -> Option<u64> {
        let producer = Some(KafkaProducer { id: producer_id, epoch: 0, sequence: 0 });
        let batch = KafkaBatch { producer, ..KafkaBatch::of([KafkaRecord::of(value)]) };
        Some(self.send_until(topic, &batch, None, ErrorCode::NONE)?.base_offset.unsigned_abs())
    }

    /// Sends one batch until a node refuses it with this error.
    pub(crate) fn refusal(&self, topic: &str, records: Vec<KafkaRecord>, error: ErrorCode) -> PartitionProduceResponse {
        self.produce_until(topic, records, None, error).expect("the batch is refused")
    }

    fn produce_until(
        &self,
        topic: &str,
        records: Vec<KafkaRecord>,
        transaction: Option<&Transaction>,
        code: ErrorCode,
    ) -> Option<PartitionProduceResponse> {
        let producer = transaction.map(|it| it.producer);
        let transactional_id = transaction.map(|it| it.id.clone());
        let batch = KafkaBatch { producer, is_transactional: producer.is_some(), ..KafkaBatch::of(records) };
        self.send_until(topic, &batch, transactional_id, code)
    }

    fn send_until(
        &self,
        topic: &str,
        batch: &KafkaBatch,
        transactional_id: Option<String>,
        code: ErrorCode,
    ) -> Option<PartitionProduceResponse> {
        let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.encode().into()) }];
        let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data }];
        let request = ProduceRequest { transactional_id, acks: -1, timeout_ms: 10_000, topic_data };
        let response = self.call(12, &request, |it| it.responses[0].partition_responses[0].error_code == code);
        response?.responses.pop()?.partition_responses.pop()
    }

    /// Begins a transaction, which can write one record to each topic.
    pub(crate) fn begin(&self, id: &str, timeout: Duration) -> Option<Transaction> {
        self.find_coordinator(id, 1)?;
        let transactional_id = Some(id.to_owned());
        let transaction_timeout_ms = timeout.as_millis().try_into().ok()?;
        let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms, ..Default::default() };
        let begun = self.call(5, &request, |it| it.error_code == ErrorCode::NONE)?;
        let producer = KafkaProducer { id: begun.producer_id, epoch: begun.producer_epoch, sequence: 0 };
        Some(Transaction { id: id.to_owned(), producer })
    }

    pub(crate) fn end(&self, Transaction { id, producer }: Transaction, committed: bool) -> Option<()> {
        let request =
            EndTxnRequest { transactional_id: id, producer_id: producer.id, producer_epoch: producer.epoch, committed };
        self.call(5, &request, |it| it.error_code == ErrorCode::NONE).map(drop)
    }

    /// Fetches committed records from the leader, without waiting for any.
    pub(crate) fn fetch(&self, topic: &str, offset: u64) -> Option<Fetched> {
        let fetch_offset = offset.try_into().ok()?;
        let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() }];
        let topics = vec![FetchTopic { topic: topic.to_owned(), partitions, ..Default::default() }];
        let request = FetchRequest { topics, isolation_level: 1, ..Default::default() };
        let answered = [ErrorCode::NONE, ErrorCode::OFFSET_OUT_OF_RANGE];
        let mut response =
            self.call(12, &request, |it| answered.contains(&it.responses[0].partitions[0].error_code))?;
        let data = response.responses.pop()?.partitions.pop()?;
        let end = data.high_watermark.max(0).unsigned_abs();
        let mut fetched = Fetched { error: data.error_code, records: Vec::new(), next: offset, end };
        for batch in KafkaBatch::decode_all(&data.records.map(|it| it.0.concat()).unwrap_or_default()).ok()? {
            for (at, record) in batch.numbered().filter(|(at, _)| *at >= fetch_offset) {
                let value = String::from_utf8_lossy(record.value.as_deref().unwrap_or_default()).into_owned();
                fetched.records.extend((!batch.is_control).then_some((at.unsigned_abs(), value)));
                fetched.next = at.unsigned_abs() + 1;
            }
        }
        Some(fetched)
    }

    /// Fetches until there are no more committed records.
    pub(crate) fn read(&self, topic: &str, mut offset: u64) -> Vec<(u64, String)> {
        let mut records = Vec::new();
        loop {
            let fetched = self.fetch(topic, offset).expect("the leader answers");
            assert_eq!(fetched.error, ErrorCode::NONE, "{topic} at offset {offset}");
            records.extend(fetched.records);
            if std::mem::replace(&mut offset, fetched.next) == fetched.next {
                return records;
            }
        }
    }

    pub(crate) fn commit(&self, group: &str, topic: &str, offset: u64) -> Option<()> {
        self.commit_with_metadata(group, topic, offset, "")
    }

    pub(crate) fn commit_with_metadata(&self, group: &str, topic: &str, offset: u64, metadata: &str) -> Option<()> {
        self.find_coordinator(group, 0)?;
        let committed_offset = offset.try_into().ok()?;
        let committed_metadata = Some(metadata.to_owned());
        let partitions =
            vec![OffsetCommitRequestPartition { committed_offset, committed_metadata, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: topic.to_owned(), partitions }];
        let request = OffsetCommitRequest { group_id: group.to_owned(), topics, ..Default::default() };
        self.call(8, &request, |it| it.topics[0].partitions[0].error_code == ErrorCode::NONE).map(drop)
    }

    /// The error code and offset that the coordinator returns for a group's offset. An error of the partition isn't
    /// retried.
    pub(crate) fn committed(&self, group: &str, topic: &str) -> Option<(ErrorCode, i64)> {
        self.find_coordinator(group, 0)?;
        let topics = Some(vec![OffsetFetchRequestTopic { name: topic.to_owned(), partition_indexes: vec![0] }]);
        let request = OffsetFetchRequest { group_id: group.to_owned(), topics, ..Default::default() };
        let found = self.call(7, &request, |it| it.error_code == ErrorCode::NONE)?.topics.pop()?.partitions.pop()?;
        Some((found.error_code, found.committed_offset))
    }

    /// Joins a share group, and waits until the topic is assigned.
    pub(crate) fn join_share_group(&self, group: &str, topic: &str) -> Option<()> {
        self.find_coordinator(group, 0)?;
        let group_id = group.to_owned();
        let member_id = "member".to_owned();
        let topics = vec![topic.to_owned()];
        let request = ShareGroupHeartbeatRequest {
            group_id,
            member_id,
            subscribed_topic_names: Some(topics),
            ..Default::default()
        };
        self.call(1, &request, |it| it.assignment.as_ref().is_some_and(|it| !it.topic_partitions.is_empty())).map(drop)
    }

    pub(crate) fn start_share_group_at_earliest(&self, group: &str) -> Option<()> {
        use quorate_kafka_wire::messages::IncrementalAlterConfigsRequest;
        use quorate_kafka_wire::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
        let name = "share.auto.offset.reset".to_owned();
        let value = Some("earliest".to_owned());
        let configs = vec![AlterableConfig { name, config_operation: 0, value }];
        let resources = vec![AlterConfigsResource { resource_type: 32, resource_name: group.to_owned(), configs }];
        let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
        self.call(1, &request, |it| it.responses[0].error_code == ErrorCode::NONE).map(drop)
    }

    /// A share group's start offset and lag in each partition of its topics.
    pub(crate) fn share_positions(&self, group: &str) -> Option<Vec<(i64, i64)>> {
        self.find_coordinator(group, 0)?;
        let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: group.to_owned(), topics: None }];
        let found = self
            .call(1, &DescribeShareGroupOffsetsRequest { groups }, |it| it.groups[0].error_code == ErrorCode::NONE)?;
        Some(found.groups[0].topics.iter().flat_map(|it| &it.partitions).map(|it| (it.start_offset, it.lag)).collect())
    }

    pub(crate) fn delete_records(&self, topic: &str, before: u64) -> Option<()> {
        let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: before.try_into().ok()? }];
        let topics = vec![DeleteRecordsTopic { name: topic.to_owned(), partitions }];
        let request = DeleteRecordsRequest { topics, timeout_ms: 10_000 };
        self.call(2, &request, |it| it.topics[0].partitions[0].error_code == ErrorCode::NONE).map(drop)
    }

    pub(crate) fn leader_epoch(&self, topic: &str) -> Option<i32> {
        let topics = Some(vec![MetadataRequestTopic { name: Some(topic.to_owned()), ..Default::default() }]);
        let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
        let is_led = |it: &<MetadataRequest as Request>::Response| {
            it.topics[0].partitions.first().is_some_and(|partition| partition.error_code == ErrorCode::NONE)
        };
        Some(self.call(12, &request, is_led)?.topics[0].partitions[0].leader_epoch)
    }
}
