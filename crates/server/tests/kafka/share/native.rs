//! Share groups whose subscriptions the native API uses too.

use quorate_kafka_wire::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use quorate_kafka_wire::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use quorate_kafka_wire::messages::{
    AlterShareGroupOffsetsRequest, DeleteGroupsRequest, DeleteShareGroupOffsetsRequest,
};
use quorate_kafka_wire::{ErrorCode, Field};
use quorate_proto::v1;

use super::{GROUP, Member, TOPIC, configure, heartbeat, subscription};
use crate::kafka::admin::settings::describe;
use crate::kafka::groups::at_coordinator;
use crate::kafka::{Kafka, one_node};
use crate::nodes::stream::{Stream, subscribers};
use crate::nodes::{Cluster, eventually, publish, subscriptions};

/// Creates a subscription with the group's name, which the group then uses as its own. It has an ack deadline of two
/// minutes and no dead-letter policy.
async fn create_native_subscription(address: &str) {
    let subscription = v1::Subscription {
        name: GROUP.to_owned(),
        topic: TOPIC.to_owned(),
        ack_deadline: std::time::Duration::from_secs(120).try_into().ok(),
        ..Default::default()
    };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
    subscriptions(address).await.create_subscription(request).await.unwrap();
}

async fn reset_offsets(cluster: &Cluster) -> ErrorCode {
    let partitions = vec![AlterShareGroupOffsetsRequestPartition { partition_index: 0, start_offset: 0 }];
    let topics = vec![AlterShareGroupOffsetsRequestTopic { topic_name: TOPIC.to_owned(), partitions }];
    let request = AlterShareGroupOffsetsRequest { group_id: GROUP.to_owned(), topics };
    at_coordinator(cluster, GROUP, 0, &request).await.1.first_error()
}

async fn delete_offsets(cluster: &Cluster) -> ErrorCode {
    let topics = vec![DeleteShareGroupOffsetsRequestTopic { topic_name: TOPIC.to_owned() }];
    let request = DeleteShareGroupOffsetsRequest { group_id: GROUP.to_owned(), topics };
    at_coordinator(cluster, GROUP, 0, &request).await.1.first_error()
}

async fn delete_group(cluster: &Cluster) -> ErrorCode {
    let request = DeleteGroupsRequest { groups_names: vec![GROUP.to_owned()] };
    at_coordinator(cluster, GROUP, 2, &request).await.1.first_error()
}

/// Removes the member `a`. The first call also starts the group's coordinator. A coordinator that starts after a
/// subscription was created waits for the members of an earlier coordinator, so a test calls this first to avoid that
/// wait.
async fn leave(cluster: &Cluster) {
    assert_eq!(at_coordinator(cluster, GROUP, 1, &heartbeat(GROUP, "a", -1)).await.1.error_code, ErrorCode::NONE);
}

/// The settings that differ from their defaults or are set, as `name=value`.
async fn own_settings(client: &mut Kafka) -> Vec<String> {
    let own = describe(client, 32, GROUP).await.configs.into_iter().filter(|it| it.config_source == 8);
    own.map(|it| format!("{}={}", it.name, it.value.unwrap())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_neither_moved_nor_deleted_while_a_native_stream_uses_its_subscription() {
    let (cluster, address, _) = one_node(&[TOPIC]).await;
    leave(&cluster).await;
    create_native_subscription(&address).await;
    publish(&address, TOPIC, Some(0), &["job"]).await;
    let mut stream = Stream::open(&address, GROUP, 1).await;
    stream.deliveries().await;
    assert_eq!(reset_offsets(&cluster).await, ErrorCode::NON_EMPTY_GROUP, "the reset would link the subscription");

    Member::join(&cluster, GROUP, "a").await;
    leave(&cluster).await;
    assert_eq!(reset_offsets(&cluster).await, ErrorCode::NON_EMPTY_GROUP);
    assert_eq!(delete_offsets(&cluster).await, ErrorCode::NON_EMPTY_GROUP);
    assert_eq!(delete_group(&cluster).await, ErrorCode::NON_EMPTY_GROUP);
    assert_eq!(subscription(&address, GROUP).await.unwrap().partition_status[0].in_flight_messages, 1);

    stream.close().await;
    eventually("the group is deleted", async || (delete_group(&cluster).await == ErrorCode::NONE).then_some(())).await;
    assert!(subscription(&address, GROUP).await.is_none());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recent_native_pull_blocks_deleting_a_share_group_but_a_former_members_fetch_blocks_nothing() {
    let (cluster, address, _) = one_node(&[TOPIC]).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    publish(&address, TOPIC, Some(0), &["job"]).await;
    member.take(1).await;
    leave(&cluster).await;
    assert_eq!(reset_offsets(&cluster).await, ErrorCode::NONE);

    let pull = v1::PullRequest { subscription: "workers.jobs".to_owned(), max_messages: 1, ..Default::default() };
    eventually("the worker gets the job", async || {
        subscribers(&address).await.pull(pull.clone()).await.unwrap().into_inner().deliveries.pop()
    })
    .await;
    assert_eq!(delete_group(&cluster).await, ErrorCode::NON_EMPTY_GROUP);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_share_group_that_uses_an_existing_subscription_reports_its_ack_deadline_and_attempts_as_group_settings() {
    let (cluster, address, mut client) = one_node(&[TOPIC]).await;
    create_native_subscription(&address).await;
    assert_eq!(own_settings(&mut client).await, [""; 0]);

    Member::join(&cluster, GROUP, "a").await;
    let lock = "share.record.lock.duration.ms=120000";
    assert_eq!(own_settings(&mut client).await, ["share.delivery.count.limit=2147483647", lock]);

    let written_back = [("share.delivery.count.limit", "2147483647"), ("share.record.lock.duration.ms", "120000")];
    assert_eq!(configure(&mut client, GROUP, &written_back).await.0, ErrorCode::NONE);
    assert_eq!(configure(&mut client, GROUP, &[("share.delivery.count.limit", "5")]).await.0, ErrorCode::NONE);
    assert_eq!(own_settings(&mut client).await, ["share.delivery.count.limit=5", lock]);
    cluster.stop().await;
}
