//! The steps that use Kafka's protocol: a produce, and the requests of share groups.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::BoxIo;
use quorate_kafka_wire::client::Client;
use quorate_kafka_wire::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use quorate_kafka_wire::messages::metadata_request::MetadataRequestTopic;
use quorate_kafka_wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_kafka_wire::messages::share_acknowledge_request::{
    AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch,
};
use quorate_kafka_wire::messages::share_fetch_request::{FetchPartition, FetchTopic};
use quorate_kafka_wire::messages::{
    DeleteGroupsRequest, DescribeShareGroupOffsetsRequest, FindCoordinatorRequest, MetadataRequest, ProduceRequest,
    SaslAuthenticateRequest, SaslHandshakeRequest, ShareAcknowledgeRequest, ShareFetchRequest,
    ShareGroupHeartbeatRequest,
};
use quorate_kafka_wire::{ErrorCode, Field as _, Request, Uuid};
use quorate_model::batch::kafka::{KafkaBatch, KafkaRecord};
use quorate_proto::v1 as pb;
use tokio::time::{Instant, sleep};

use super::Driver;
use super::connection::Refusal;
use super::consuming::{PULL_WAIT_MS, marker_of};
use crate::reference::mismatch::Mismatch;
use crate::reference::model::{Delivery, Place, Subscription};
use crate::reference::operations::{Action, Caller, Name, TopicName};
use crate::reference::run::AGREEMENT_TIME;

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;

/// The epoch with which a member leaves its group.
const LEAVE_EPOCH: i32 = -1;

const MEMBER_ID: &str = "member";

/// A share session at one node. It lasts as long as its connection.
pub(super) struct ShareSession {
    client: Client<BoxIo>,
    next_epoch: i32,
}

/// The id of a topic, and the leader of each of its partitions.
struct Leaders {
    topic_id: Uuid,
    by_partition: Vec<u64>,
}

fn refusal_of(code: ErrorCode) -> Refusal {
    match code {
        ErrorCode::NOT_ENOUGH_REPLICAS => Refusal::new("QUEUE_FULL", "as Kafka's NOT_ENOUGH_REPLICAS"),
        ErrorCode::NON_EMPTY_GROUP => Refusal::new("NON_EMPTY_GROUP", "from Kafka's protocol"),
        ErrorCode::LEADER_NOT_AVAILABLE
        | ErrorCode::NOT_LEADER_OR_FOLLOWER
        | ErrorCode::COORDINATOR_NOT_AVAILABLE
        | ErrorCode::COORDINATOR_LOAD_IN_PROGRESS
        | ErrorCode::NOT_COORDINATOR => Refusal::new("NO_LEADER", format!("as Kafka's {code:?}")),
        _ => Refusal::new(&format!("{code:?}"), "from Kafka's protocol"),
    }
}

/// Repeats a request while a leader or a coordinator is missing.
async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T, Refusal>) -> Result<T, Refusal> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(refusal) if refusal.is_transient() && began.elapsed() < AGREEMENT_TIME => {
                sleep(Duration::from_millis(200)).await;
            }
            result => return result,
        }
    }
}

impl Driver {
    async fn kafka_call<R: Request>(
        &self,
        client: &mut Client<BoxIo>,
        version: i16,
        request: &R,
    ) -> Result<R::Response, Refusal> {
        let response =
            client.call(version, request).await.map_err(|error| Refusal::new("a broken connection", error))?;
        if response.first_error().is_error() {
            return Err(refusal_of(response.first_error()));
        }
        self.connection.usage.borrow_mut().note_kafka(R::API);
        Ok(response)
    }

    /// Connects to a node, or to the first one, as the administrator.
    async fn kafka_client(&self, node: Option<u64>) -> Result<Client<BoxIo>, Refusal> {
        self.kafka_client_with_key(node, self.connection.key_of(Caller::Admin)).await
    }

    async fn kafka_client_with_key(&self, node: Option<u64>, key: Option<&str>) -> Result<Client<BoxIo>, Refusal> {
        let access = &self.connection.access;
        let position = access.nodes().iter().position(|known| Some(*known) == node).unwrap_or(0);
        let socket =
            access.connect(&access.servers()[position]).await.map_err(|error| Refusal::new("UNREACHABLE", error))?;
        let mut client = Client::new(socket);
        if let Some(key) = key {
            self.kafka_call(&mut client, 1, &SaslHandshakeRequest { mechanism: "PLAIN".to_owned() }).await?;
            let request = SaslAuthenticateRequest { auth_bytes: format!("\0admin\0{key}").into() };
            self.kafka_call(&mut client, 2, &request).await?;
        }
        Ok(client)
    }

    async fn leaders(&self, topic: &str) -> Result<Leaders, Refusal> {
        let topics = Some(vec![MetadataRequestTopic { name: Some(topic.to_owned()), ..Default::default() }]);
        let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
        let response = retry(async || self.kafka_call(&mut self.kafka_client(None).await?, 12, &request).await).await?;
        let found = response.topics.first().ok_or_else(|| Refusal::new("TOPIC_NOT_FOUND", topic))?;
        let by_partition = found.partitions.iter().map(|partition| partition.leader_id.unsigned_abs().into());
        Ok(Leaders { topic_id: found.topic_id, by_partition: by_partition.collect() })
    }

    async fn leaders_for(&self, name: Name) -> Result<Leaders, Refusal> {
        let request = pb::GetSubscriptionRequest { name: name.to_string(), without_status: true };
        let response: pb::GetSubscriptionResponse =
            self.connection.call("SubscriptionService/GetSubscription", request).await?;
        self.leaders(&response.subscription.unwrap_or_default().topic).await
    }

    async fn coordinator(&self, group: Name) -> Result<Client<BoxIo>, Refusal> {
        let request = FindCoordinatorRequest { key: group.to_string(), ..Default::default() };
        let response = self.kafka_call(&mut self.kafka_client(None).await?, 3, &request).await?;
        self.kafka_client(Some(response.node_id.unsigned_abs().into())).await
    }

    pub(super) async fn produce(
        &self,
        topic: TopicName,
        partition: u32,
        messages: Vec<pb::Message>,
    ) -> Result<(), Refusal> {
        let records = messages.into_iter().map(|message| {
            let record = KafkaRecord::of(message.data).at(self.now_ms().cast_signed());
            let record = if message.ordering_key.is_empty() { record } else { record.keyed(message.ordering_key) };
            message.attributes.into_iter().fold(record, |record, (name, value)| record.with_header(name, value))
        });
        let records = Some(KafkaBatch::of(records).encode().into());
        let partition_data = vec![PartitionProduceData { index: partition.cast_signed(), records }];
        let topic_data = vec![TopicProduceData { name: topic.to_string(), partition_data }];
        let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 10_000, topic_data };

        let leader = self.leaders(&topic.to_string()).await?.by_partition.get(partition as usize).copied();
        self.kafka_call(&mut self.kafka_client(leader).await?, 12, &request).await.map(drop)
    }

    /// The first member links a share group to the subscription of its name. A session needs no member after that.
    pub(super) async fn join_and_leave_share_group(&self, name: Name, topic: TopicName) -> Result<(), Refusal> {
        let member = ShareGroupHeartbeatRequest {
            group_id: name.to_string(),
            member_id: MEMBER_ID.to_owned(),
            ..Default::default()
        };
        let join =
            ShareGroupHeartbeatRequest { subscribed_topic_names: Some(vec![topic.to_string()]), ..member.clone() };
        for request in [join, ShareGroupHeartbeatRequest { member_epoch: LEAVE_EPOCH, ..member }] {
            retry(async || self.kafka_call(&mut self.coordinator(name).await?, 1, &request).await).await?;
        }
        Ok(())
    }

    pub(super) async fn delete_share_group(&self, name: Name) -> Result<(), Refusal> {
        let request = DeleteGroupsRequest { groups_names: vec![name.to_string()] };
        retry(async || self.kafka_call(&mut self.coordinator(name).await?, 2, &request).await).await.map(drop)
    }

    async fn take_session(&mut self, name: Name, node: u64) -> Result<ShareSession, Refusal> {
        match self.share_sessions.remove(&(name, node)) {
            Some(session) => Ok(session),
            None => {
                let client = self.kafka_client_with_key(Some(node), self.connection.worker_key.as_deref()).await?;
                Ok(ShareSession { client, next_epoch: 0 })
            }
        }
    }

    /// Fetches from one leader after another, until one has records.
    pub(super) async fn share_fetch(&mut self, name: Name, count: u32) -> Result<Vec<Delivery>, Refusal> {
        let Leaders { topic_id, by_partition } = self.leaders_for(name).await?;
        let mut by_leader: BTreeMap<u64, Vec<FetchPartition>> = BTreeMap::new();
        for (partition_index, leader) in (0..).zip(by_partition) {
            by_leader.entry(leader).or_default().push(FetchPartition { partition_index, ..Default::default() });
        }

        let mut deliveries = Vec::new();
        for (leader, partitions) in by_leader {
            let mut session = self.take_session(name, leader).await?;
            let request = ShareFetchRequest {
                group_id: Some(name.to_string()),
                member_id: Some(MEMBER_ID.to_owned()),
                share_session_epoch: session.next_epoch,
                max_wait_ms: PULL_WAIT_MS.try_into().unwrap_or(i32::MAX),
                max_records: count.cast_signed(),
                topics: vec![FetchTopic { topic_id, partitions }],
                ..Default::default()
            };
            let response = self.kafka_call(&mut session.client, 2, &request).await;
            session.next_epoch += 1;
            self.share_sessions.insert((name, leader), session);

            for partition in response?.responses.into_iter().flat_map(|topic| topic.partitions) {
                let batches = KafkaBatch::decode_all(&partition.records.0.concat())
                    .map_err(|error| Refusal::new("a malformed response", format!("{error:?}")))?;
                for (offset, record) in batches.iter().flat_map(KafkaBatch::numbered) {
                    let acquired = partition
                        .acquired_records
                        .iter()
                        .find(|it| (it.first_offset..=it.last_offset).contains(&offset));
                    deliveries.push(Delivery {
                        place: Place {
                            partition: partition.partition_index.unsigned_abs(),
                            offset: offset.unsigned_abs(),
                        },
                        data: marker_of(record.value.as_deref().unwrap_or_default()),
                        attempt: Some(acquired.map_or(0, |it| it.delivery_count.unsigned_abs().into())),
                        last_error: None,
                    });
                }
            }
            if !deliveries.is_empty() {
                break;
            }
        }
        Ok(deliveries)
    }

    /// Accept, release and reject are a share group's ack, nack and dead letter.
    pub(super) async fn share_acknowledge(
        &mut self,
        name: Name,
        action: Action,
        places: &[Place],
    ) -> Result<(), Refusal> {
        let kind = match action {
            Action::Ack => ACCEPT,
            Action::DeadLetter => REJECT,
            _ => RELEASE,
        };
        let Leaders { topic_id, by_partition } = self.leaders_for(name).await?;
        for (index, leader) in (0..).zip(by_partition) {
            let offsets =
                places.iter().filter(|place| place.partition == index).map(|place| place.offset.cast_signed());
            let batch = |offset| AcknowledgementBatch {
                first_offset: offset,
                last_offset: offset,
                acknowledge_types: vec![kind],
            };
            let acknowledgement_batches = Vec::from_iter(offsets.map(batch));
            if acknowledgement_batches.is_empty() {
                continue;
            }

            let mut session = self.take_session(name, leader).await?;
            let partitions =
                vec![AcknowledgePartition { partition_index: index.cast_signed(), acknowledgement_batches }];
            let request = ShareAcknowledgeRequest {
                group_id: Some(name.to_string()),
                member_id: Some(MEMBER_ID.to_owned()),
                share_session_epoch: session.next_epoch,
                topics: vec![AcknowledgeTopic { topic_id, partitions }],
                ..Default::default()
            };
            self.kafka_call(&mut session.client, 2, &request).await?;
            session.next_epoch += 1;
            self.share_sessions.insert((name, leader), session);
        }
        Ok(())
    }

    /// The start offset of a share group in each partition.
    pub(crate) async fn share_start_offsets(&self, subscription: &Subscription) -> Result<Vec<(u32, i64)>, Mismatch> {
        let groups =
            vec![DescribeShareGroupOffsetsRequestGroup { group_id: subscription.name.to_string(), topics: None }];
        let request = DescribeShareGroupOffsetsRequest { groups };
        let response =
            retry(async || self.kafka_call(&mut self.coordinator(subscription.name).await?, 1, &request).await).await?;
        let partitions = response.groups.into_iter().flat_map(|group| group.topics).flat_map(|topic| topic.partitions);
        Ok(partitions.map(|it| (it.partition_index.unsigned_abs(), it.start_offset)).collect())
    }
}
