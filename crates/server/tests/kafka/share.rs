//! Share groups. This file has the member that its modules share.

mod administration;
mod native;
mod records;
mod sessions;

use quorate_kafka_wire::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use quorate_kafka_wire::messages::share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic};
use quorate_kafka_wire::messages::share_fetch_response::PartitionData;
use quorate_kafka_wire::messages::{
    IncrementalAlterConfigsRequest, ShareFetchRequest, ShareFetchResponse, ShareGroupHeartbeatRequest,
};
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_model::batch::kafka::KafkaBatch;
use quorate_proto::v1;

use super::groups::at_coordinator;
use super::{Kafka, connect_to_leader};
use crate::nodes::{Cluster, eventually, subscriptions};

const TOPIC: &str = "jobs";
const GROUP: &str = "workers";

const GAP: i8 = 0;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;

/// An acknowledgement: the first offset, the last offset, and one of the types above.
type Ack = (i64, i64, i8);

/// A member with a session for partition 0.
struct Member {
    client: Kafka,
    group: String,
    id: String,
    topic_id: Uuid,
    epoch: i32,
}

fn heartbeat(group: &str, member: &str, member_epoch: i32) -> ShareGroupHeartbeatRequest {
    let group_id = group.to_owned();
    let member_id = member.to_owned();
    let subscribed_topic_names = (member_epoch == 0).then(|| vec![TOPIC.to_owned()]);
    ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, subscribed_topic_names, rack_id: None }
}

/// Sets settings of a group, and returns the error with its message.
async fn configure(client: &mut Kafka, group: &str, settings: &[(&str, &str)]) -> (ErrorCode, String) {
    let config = |(name, value): &(&str, &str)| AlterableConfig {
        name: (*name).to_owned(),
        config_operation: 0,
        value: Some((*value).to_owned()),
    };
    let resource = AlterConfigsResource {
        resource_type: 32,
        resource_name: group.to_owned(),
        configs: settings.iter().map(config).collect(),
    };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    let response = client.call(1, &request).await.unwrap().responses.remove(0);
    (response.error_code, response.error_message.unwrap_or_default())
}

async fn subscription(address: &str, name: &str) -> Option<v1::Subscription> {
    let request = v1::GetSubscriptionRequest { name: name.to_owned(), without_status: false };
    subscriptions(address).await.get_subscription(request).await.ok()?.into_inner().subscription
}

/// Each record as `offset:value#attempt`.
fn shown(data: &PartitionData) -> Vec<String> {
    let batches = KafkaBatch::decode_all(&data.records.0.concat()).unwrap();
    let ranges = data.acquired_records.iter();
    let mut acquired = ranges.flat_map(|it| (it.first_offset..=it.last_offset).map(|at| (at, it.delivery_count)));
    let shown = Vec::from_iter(batches.iter().flat_map(KafkaBatch::numbered).map(|(offset, record)| {
        let (acquired, attempt) = acquired.next().expect("every record is acquired");
        assert_eq!(acquired, offset);
        format!("{offset}:{}#{attempt}", String::from_utf8_lossy(record.value.as_deref().unwrap_or_default()))
    }));
    assert_eq!(acquired.next(), None, "every acquired record is sent");
    shown
}

impl Member {
    /// Joins a group, and connects to the partition's leader.
    async fn join(cluster: &Cluster, group: &str, id: &str) -> Self {
        let topic_id = eventually("the topic is assigned", async || {
            let response = at_coordinator(cluster, group, 1, &heartbeat(group, id, 0)).await.1;
            assert_eq!(response.error_code, ErrorCode::NONE, "{response:?}");
            Some(response.assignment?.topic_partitions.first()?.topic_id)
        })
        .await;
        Self::on(connect_to_leader(cluster, TOPIC, 0).await, group, id, topic_id)
    }

    fn on(client: Kafka, group: &str, id: &str, topic_id: Uuid) -> Self {
        Self { client, group: group.to_owned(), id: id.to_owned(), topic_id, epoch: 0 }
    }

    fn request(&self, acks: &[Ack], max_records: i32) -> ShareFetchRequest {
        let batch = |&(first_offset, last_offset, kind): &Ack| AcknowledgementBatch {
            first_offset,
            last_offset,
            acknowledge_types: vec![kind],
        };
        let partitions =
            vec![FetchPartition { partition_index: 0, acknowledgement_batches: acks.iter().map(batch).collect() }];
        ShareFetchRequest {
            group_id: Some(self.group.clone()),
            member_id: Some(self.id.clone()),
            share_session_epoch: self.epoch,
            max_wait_ms: 200,
            max_records,
            topics: vec![FetchTopic { topic_id: self.topic_id, partitions }],
            ..Default::default()
        }
    }

    async fn send(&mut self, request: &ShareFetchRequest) -> ShareFetchResponse {
        let response = self.client.call(2, request).await.unwrap();
        self.epoch += i32::from(response.error_code == ErrorCode::NONE);
        response
    }

    async fn exchange(&mut self, acks: &[Ack], max_records: i32) -> PartitionData {
        let mut response = self.send(&self.request(acks, max_records)).await;
        assert_eq!(response.error_code, ErrorCode::NONE, "{response:?}");
        response.responses.remove(0).partitions.remove(0)
    }

    async fn acknowledge(&mut self, acks: &[Ack]) -> ErrorCode {
        self.exchange(acks, 0).await.acknowledge_error_code
    }

    /// Fetches until it has this many records, and returns them by offset.
    async fn take(&mut self, count: usize) -> Vec<String> {
        let mut taken = Vec::new();
        eventually("the records arrive", async || {
            taken.extend(shown(&self.exchange(&[], i32::try_from(count - taken.len()).unwrap()).await));
            (taken.len() >= count).then_some(())
        })
        .await;
        taken.sort();
        taken
    }

    /// The records of the first response that has any.
    async fn next_response(&mut self) -> Vec<String> {
        eventually("a record arrives", async || Some(shown(&self.exchange(&[], 500).await)).filter(|it| !it.is_empty()))
            .await
    }
}
