//! The dead-letter topic that the broker creates for a share group: its other readers, and its deletion.

use bytes::Bytes;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::join_group_request::JoinGroupRequestProtocol;
use quorate_kafka_wire::messages::{
    ConsumerGroupHeartbeatRequest, DeleteTopicsRequest, JoinGroupRequest, ShareGroupHeartbeatRequest, SyncGroupRequest,
};

use super::groups::at_coordinator;
use super::{Kafka, notices, one_node};
use crate::access::{close, grant, key};
use crate::nodes::{Cluster, eventually};

const NOTICE: &str = "group_reads_dead_letters";

const TOPIC: &str = "shop.orders";
const DEAD_LETTERS: &str = "shop.billing.shop.orders.dlq";

/// Joins a share group, which creates the topic `GROUP.TOPIC.dlq`.
async fn join_share_group(cluster: &Cluster, group: &str, topic: &str) {
    let heartbeat = ShareGroupHeartbeatRequest {
        group_id: group.to_owned(),
        member_id: "worker".to_owned(),
        subscribed_topic_names: Some(vec![topic.to_owned()]),
        ..Default::default()
    };
    eventually("the topic is assigned", async || {
        let response = at_coordinator(cluster, group, 1, &heartbeat).await.1;
        assert_eq!(response.error_code, ErrorCode::NONE, "{response:?}");
        (!response.assignment?.topic_partitions.is_empty()).then_some(())
    })
    .await;
}

/// Joins a group of KIP-848, whose coordinator resolves the pattern.
async fn join_with_pattern(cluster: &Cluster, group: &str, pattern: &str) {
    let heartbeat = ConsumerGroupHeartbeatRequest {
        group_id: group.to_owned(),
        member_id: "reader".to_owned(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_regex: Some(pattern.to_owned()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    assert_eq!(at_coordinator(cluster, group, 1, &heartbeat).await.1.error_code, ErrorCode::NONE);
}

/// Joins a classic group. Its members resolve a pattern themselves, and send the names of the topics.
async fn join_classic_group(cluster: &Cluster, group: &str, topics: &[&str]) {
    // Encode the member's subscription by hand: version 0, the topics, and null as the user data.
    let mut metadata: Vec<u8> = vec![0, 0];
    metadata.extend(u32::try_from(topics.len()).unwrap().to_be_bytes());
    for topic in topics {
        metadata.extend(u16::try_from(topic.len()).unwrap().to_be_bytes());
        metadata.extend(topic.bytes());
    }
    metadata.extend([0xff_u8; 4]);

    let join = JoinGroupRequest {
        group_id: group.to_owned(),
        session_timeout_ms: 60_000,
        rebalance_timeout_ms: 60_000,
        protocol_type: "consumer".to_owned(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".to_owned(), metadata: Bytes::from(metadata) }],
        ..Default::default()
    };
    let joined = at_coordinator(cluster, group, 3, &join).await.1;
    let sync = SyncGroupRequest {
        group_id: group.to_owned(),
        generation_id: joined.generation_id,
        member_id: joined.member_id,
        ..Default::default()
    };
    assert_eq!(at_coordinator(cluster, group, 3, &sync).await.1.error_code, ErrorCode::NONE);
}

async fn delete(client: &mut Kafka, topics: &[&str]) -> Vec<ErrorCode> {
    let topic_names = topics.iter().map(|name| (*name).to_owned()).collect();
    let response = client.call(5, &DeleteTopicsRequest { topic_names, ..Default::default() }).await.unwrap();
    assert_eq!(Vec::from_iter(response.responses.iter().map(|it| it.name.as_deref().unwrap())), topics);
    response.responses.iter().map(|it| it.error_code).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_notice_names_each_consumer_group_that_reads_a_topic_and_its_dead_letters() {
    let (cluster, address, _) = one_node(&[TOPIC]).await;
    join_share_group(&cluster, "shop.billing", TOPIC).await;
    join_with_pattern(&cluster, "archiver", r"shop\..*").await;
    join_with_pattern(&cluster, "inspector", r".*\.dlq").await;
    join_classic_group(&cluster, "connector", &[DEAD_LETTERS, TOPIC]).await;
    join_classic_group(&cluster, "shipping", &[TOPIC]).await;

    let causes = notices(&address, "", NOTICE).await;
    assert_eq!(causes.len(), 2, "{causes:?}");
    for (cause, group) in causes.iter().zip(["archiver", "connector"]) {
        let expected = format!("{group:?} reads both {TOPIC} and its dead-letter topic {DEAD_LETTERS}");
        assert!(cause.contains(&expected), "{cause}");
    }

    // A caller needs permissions on the group and on the topics.
    let admin = close(&address).await;
    let team = key(&address, &admin, "team").await;
    grant(&address, &admin, "key:team", "owner", "archiver").await.unwrap();
    assert!(notices(&address, &team, NOTICE).await.is_empty());
    grant(&address, &admin, "key:team", "owner", "shop.*").await.unwrap();
    assert_eq!(notices(&address, &team, NOTICE).await, causes[..1]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_request_deletes_a_chain_of_dead_letter_topics_only_together_with_their_source() {
    let (cluster, _, mut client) = one_node(&[TOPIC, "other"]).await;
    join_share_group(&cluster, "shop.billing", TOPIC).await;
    join_share_group(&cluster, "retry", DEAD_LETTERS).await;
    let last = format!("retry.{DEAD_LETTERS}.dlq");

    let without_source = delete(&mut client, &[last.as_str(), DEAD_LETTERS, "other"]).await;
    assert_eq!(without_source, [ErrorCode::POLICY_VIOLATION, ErrorCode::POLICY_VIOLATION, ErrorCode::NONE]);
    assert_eq!(delete(&mut client, &[last.as_str(), DEAD_LETTERS, TOPIC]).await, [ErrorCode::NONE; 3]);
    cluster.stop().await;
}
