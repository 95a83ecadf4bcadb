//! The requests of `kafka-share-groups.sh`, and group settings.

use quorate_kafka_wire::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use quorate_kafka_wire::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use quorate_kafka_wire::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use quorate_kafka_wire::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use quorate_kafka_wire::messages::{
    AlterShareGroupOffsetsRequest, ConsumerGroupHeartbeatRequest, DeleteGroupsRequest, DeleteShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequest, JoinGroupRequest, ListGroupsRequest, OffsetCommitRequest,
    ShareGroupDescribeRequest,
};
use quorate_kafka_wire::{ErrorCode, Field};

use super::{ACCEPT, GROUP, Member, TOPIC, configure, heartbeat, subscription};
use crate::kafka::groups::at_coordinator;
use crate::kafka::{Kafka, one_node};
use crate::nodes::{eventually, publish};

/// The start and the lag in each partition.
async fn positions(client: &mut Kafka) -> Vec<(i64, i64)> {
    let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: GROUP.to_owned(), topics: None }];
    let group = client.call(1, &DescribeShareGroupOffsetsRequest { groups }).await.unwrap().groups.remove(0);
    group.topics.iter().flat_map(|topic| &topic.partitions).map(|it| (it.start_offset, it.lag)).collect()
}

async fn listed(client: &mut Kafka) -> Vec<String> {
    let request = ListGroupsRequest { types_filter: vec!["Share".to_owned()], ..Default::default() };
    let listed = eventually("all coordinators are ready", async || {
        Some(client.call(5, &request).await.unwrap()).filter(|response| response.error_code == ErrorCode::NONE)
    });
    listed.await.groups.iter().map(|it| format!("{} {}", it.group_id, it.group_state)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_share_group_is_described_and_can_be_reset_or_deleted_only_without_members() {
    let (cluster, address, mut client) = one_node(&[TOPIC]).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    publish(&address, TOPIC, Some(0), &["a", "b", "c"]).await;
    member.take(3).await;
    assert_eq!(member.acknowledge(&[(0, 0, ACCEPT), (2, 2, ACCEPT)]).await, ErrorCode::NONE);
    assert_eq!(
        (positions(&mut client).await, listed(&mut client).await),
        (vec![(1, 1)], vec!["workers Stable".to_owned()])
    );
    let describe = ShareGroupDescribeRequest { group_ids: vec![GROUP.to_owned()], ..Default::default() };
    let described = client.call(1, &describe).await.unwrap().groups.remove(0).members.remove(0);
    assert_eq!((&*described.member_id, &*described.assignment.topic_partitions[0].topic_name), ("a", TOPIC));

    let group_id = GROUP.to_owned();
    let topic_name = TOPIC.to_owned();
    let partitions = vec![AlterShareGroupOffsetsRequestPartition { partition_index: 0, start_offset: 2 }];
    let topics = vec![AlterShareGroupOffsetsRequestTopic { topic_name: topic_name.clone(), partitions }];
    let alter = AlterShareGroupOffsetsRequest { group_id: group_id.clone(), topics };
    let reset =
        DeleteShareGroupOffsetsRequest { group_id, topics: vec![DeleteShareGroupOffsetsRequestTopic { topic_name }] };
    let delete = DeleteGroupsRequest { groups_names: vec![GROUP.to_owned()] };
    assert_eq!(client.call(0, &alter).await.unwrap().first_error(), ErrorCode::NON_EMPTY_GROUP);
    assert_eq!(client.call(0, &reset).await.unwrap().first_error(), ErrorCode::NON_EMPTY_GROUP);
    assert_eq!(client.call(2, &delete).await.unwrap().first_error(), ErrorCode::NON_EMPTY_GROUP);

    client.call(1, &heartbeat(GROUP, "a", -1)).await.unwrap();
    assert_eq!(client.call(0, &alter).await.unwrap().first_error(), ErrorCode::NONE);
    assert_eq!(member.acknowledge(&[(1, 1, ACCEPT)]).await, ErrorCode::INVALID_RECORD_STATE);
    assert_eq!(member.take(1).await, ["2:c#1"]);
    assert_eq!(client.call(0, &reset).await.unwrap().first_error(), ErrorCode::NONE);
    assert_eq!((positions(&mut client).await, listed(&mut client).await), (vec![], vec!["workers Empty".to_owned()]));
    assert_eq!(client.call(0, &alter).await.unwrap().first_error(), ErrorCode::NONE);
    assert_eq!(positions(&mut client).await, [(2, 1)]);
    assert_eq!(client.call(2, &delete).await.unwrap().first_error(), ErrorCode::NONE);
    assert!(listed(&mut client).await.is_empty() && subscription(&address, "workers.jobs").await.is_none());
    assert_eq!(client.call(1, &describe).await.unwrap().first_error(), ErrorCode::GROUP_ID_NOT_FOUND);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_share_group_setting_changes_its_subscription_or_is_refused_with_its_name() {
    let (cluster, address, mut client) = one_node(&[TOPIC, "failed"]).await;
    Member::join(&cluster, GROUP, "a").await;
    for (name, value, expected) in [
        ("share.delivery.count.limit", "0", "1 to 1000"),
        ("share.record.lock.duration.ms", "5s", "1000 to"),
        ("share.auto.offset.reset", "none", "by_duration"),
        ("share.isolation.level", "read_uncommitted", "read_committed"),
        ("share.partition.max.record.locks", "5", "is not a setting"),
        ("errors.deadletterqueue.copy.record.enable", "false", "true"),
        ("errors.deadletterqueue.topic.name", "failed", "errors.deadletterqueue.group.enable=true"),
    ] {
        let (code, message) = configure(&mut client, GROUP, &[(name, value)]).await;
        assert!(code == ErrorCode::INVALID_CONFIG && message.contains(name) && message.contains(expected), "{message}");
    }
    let enable = "errors.deadletterqueue.group.enable";
    assert_eq!(crate::kafka::admin::settings::alter(&mut client, "failed", enable, 0, "true").await, ErrorCode::NONE);
    for (setting, topic) in [
        (("share.delivery.count.limit", "9"), "workers.jobs.dlq"),
        (("errors.deadletterqueue.topic.name", "failed"), "failed"),
    ] {
        assert_eq!(configure(&mut client, GROUP, &[setting]).await, (ErrorCode::NONE, String::new()));
        let policy = subscription(&address, "workers.jobs").await.unwrap().dead_letter_policy.unwrap();
        assert_eq!((&*policy.topic, policy.max_delivery_attempts), (topic, Some(9)));
    }
    let described = crate::kafka::admin::settings::describe(&mut client, 32, GROUP).await.configs;
    let own = described.iter().filter(|it| it.config_source == 8).map(|it| it.value.as_deref().unwrap());
    assert_eq!(Vec::from_iter(own), ["failed", "9"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_share_group_and_a_consumer_group_cannot_have_one_id() {
    let (cluster, _, _) = one_node(&[TOPIC]).await;
    Member::join(&cluster, GROUP, "a").await;
    let join = JoinGroupRequest { group_id: GROUP.to_owned(), session_timeout_ms: 10_000, ..Default::default() };
    assert_eq!(at_coordinator(&cluster, GROUP, 5, &join).await.1.error_code, ErrorCode::INCONSISTENT_GROUP_PROTOCOL);
    let join = ConsumerGroupHeartbeatRequest {
        group_id: GROUP.to_owned(),
        member_id: "b".to_owned(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec![TOPIC.to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    assert_eq!(at_coordinator(&cluster, GROUP, 1, &join).await.1.error_code, ErrorCode::GROUP_ID_NOT_FOUND);

    let partitions = vec![OffsetCommitRequestPartition::default()];
    let topics = vec![OffsetCommitRequestTopic { name: TOPIC.to_owned(), partitions }];
    let commit = OffsetCommitRequest { group_id: "readers".to_owned(), topics, ..Default::default() };
    assert_eq!(at_coordinator(&cluster, "readers", 8, &commit).await.1.first_error(), ErrorCode::NONE);
    let refused = at_coordinator(&cluster, "readers", 1, &heartbeat("readers", "a", 0)).await.1;
    assert_eq!(refused.error_code, ErrorCode::GROUP_ID_NOT_FOUND);
    let commit = OffsetCommitRequest { group_id: GROUP.to_owned(), ..commit };
    assert_eq!(at_coordinator(&cluster, GROUP, 9, &commit).await.1.first_error(), ErrorCode::GROUP_ID_NOT_FOUND);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_settings_cannot_give_a_share_group_a_compacted_dead_letter_topic() {
    use crate::kafka::admin::settings::alter;

    let (cluster, _, mut client) = one_node(&[TOPIC, "table"]).await;
    for (name, value) in [("errors.deadletterqueue.group.enable", "true"), ("cleanup.policy", "compact")] {
        assert_eq!(alter(&mut client, "table", name, 0, value).await, ErrorCode::NONE);
    }
    let (code, message) = configure(&mut client, GROUP, &[("errors.deadletterqueue.topic.name", "table")]).await;
    assert!(code == ErrorCode::INVALID_CONFIG && message.contains("isn't compacted"), "{code:?}: {message}");

    Member::join(&cluster, GROUP, "a").await;
    assert_eq!(alter(&mut client, "workers.jobs.dlq", "cleanup.policy", 0, "compact").await, ErrorCode::INVALID_CONFIG);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_share_group_whose_stored_dead_letter_topic_is_compacted_can_be_joined_and_configured() {
    use crate::kafka::admin::settings::alter;

    let (cluster, address, mut client) = one_node(&[TOPIC, "failed"]).await;
    let setting = [("errors.deadletterqueue.topic.name", "failed")];
    assert_eq!(alter(&mut client, "failed", "errors.deadletterqueue.group.enable", 0, "true").await, ErrorCode::NONE);
    assert_eq!(configure(&mut client, GROUP, &setting).await.0, ErrorCode::NONE);
    // No subscription has the topic in its policy yet, so it can become compacted.
    assert_eq!(alter(&mut client, "failed", "cleanup.policy", 0, "compact").await, ErrorCode::NONE);

    Member::join(&cluster, GROUP, "a").await;
    assert_eq!(subscription(&address, "workers.jobs").await.unwrap().dead_letter_policy.unwrap().topic, "failed");

    // The setting is applied again, also to a subscription that has lost its policy.
    let update = quorate_proto::v1::UpdateSubscriptionRequest {
        subscription: Some(quorate_proto::v1::Subscription { name: "workers.jobs".to_owned(), ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths: vec!["dead_letter_policy".to_owned()] }),
        ..Default::default()
    };
    crate::nodes::subscriptions(&address).await.update_subscription(update).await.unwrap();
    assert_eq!(configure(&mut client, GROUP, &setting).await, (ErrorCode::NONE, String::new()));
    assert_eq!(subscription(&address, "workers.jobs").await.unwrap().dead_letter_policy.unwrap().topic, "failed");
    cluster.stop().await;
}
