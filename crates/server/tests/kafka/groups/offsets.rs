//! Committed offsets, the permissions on them, and the log that holds them.

use quorate_kafka_wire::messages::offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};
use quorate_kafka_wire::messages::offset_fetch_request::OffsetFetchRequestGroup;
use quorate_kafka_wire::messages::{
    DeleteGroupsRequest, DeleteTopicsRequest, ListGroupsRequest, OffsetCommitRequest, OffsetDeleteRequest,
    OffsetFetchRequest,
};
use quorate_kafka_wire::{ErrorCode, Field};
use quorate_proto::v1;

use super::{Member, committed, describe, fetch_offsets, find, join_alone, single_node};
use crate::access::{close, grant, key, with_key};
use crate::kafka::connections::{fetch, one};
use crate::kafka::log::{delete_records, list_offset, produce};
use crate::kafka::{Kafka, connect_with_key, metadata};
use crate::nodes::{self, create, topics};

async fn codes(client: &mut Kafka, version: i16, commit: &OffsetCommitRequest) -> Vec<ErrorCode> {
    client.call(version, commit).await.unwrap().topics.iter().map(Field::first_error).collect()
}

fn delete_offsets(group: &str, topics: &[&str]) -> OffsetDeleteRequest {
    let topic = |name: &&str| OffsetDeleteRequestTopic {
        name: (*name).to_owned(),
        partitions: vec![OffsetDeleteRequestPartition { partition_index: 0 }],
    };
    OffsetDeleteRequest { group_id: group.to_owned(), topics: topics.iter().map(topic).collect() }
}

#[tokio::test(flavor = "multi_thread")]
async fn offsets_are_committed_fetched_and_deleted_per_partition() {
    const UNKNOWN: ErrorCode = ErrorCode::UNKNOWN_TOPIC_OR_PARTITION;
    let (cluster, mut client) = single_node().await;
    let address = cluster.place(1).client;
    create(&address, "refunds", 1).await;
    let outsider = Member::outsider("billing");

    let all = [("orders", 0, 7), ("orders", 2, 1), ("missing", 0, 1), ("_quorate.groups", 0, 1), ("orders", 1, 1)];
    let mut commit = outsider.commit(&all);
    commit.topics[4].partitions[0].committed_metadata = Some("x".repeat(4_097));
    let expected = [ErrorCode::NONE, UNKNOWN, UNKNOWN, UNKNOWN, ErrorCode::OFFSET_METADATA_TOO_LARGE];
    assert_eq!(codes(&mut client, 8, &commit).await, expected);
    for version in 1..=7 {
        let named = fetch_offsets("billing", &[("orders", 0), ("orders", 1), ("missing", 0), ("orders", 0)]);
        let response = client.call(version, &named).await.unwrap();
        let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        let found: Vec<_> = partitions.map(|it| (it.committed_offset, it.metadata.as_deref())).collect();
        assert_eq!(found, [(7, Some("at 7")), (-1, Some("")), (-1, Some(""))], "version {version}");
        assert_eq!(response.first_error(), ErrorCode::NONE);
    }
    let invalid = client.call(1, &fetch_offsets(&"g".repeat(2_000), &[("orders", 0)])).await.unwrap();
    assert_eq!(invalid.topics[0].partitions[0].error_code, ErrorCode::INVALID_GROUP_ID);

    // A commit may lower an offset. A leader epoch that the partition never had must come from another cluster, and
    // isn't stored.
    let mut commit = outsider.commit(&[("orders", 0, 3), ("refunds", 0, 4)]);
    commit.topics[0].partitions[0].committed_leader_epoch = 0;
    commit.topics[1].partitions[0].committed_leader_epoch = i32::MAX;
    assert_eq!(codes(&mut client, 9, &commit).await, [ErrorCode::NONE; 2]);
    let group = |id: &str| OffsetFetchRequestGroup { group_id: id.to_owned(), topics: None, ..Default::default() };
    let both = OffsetFetchRequest { groups: vec![group("billing"), group("unknown")], ..Default::default() };
    let groups = client.call(9, &both).await.unwrap().groups;
    let partitions = groups[0].topics.iter().map(|topic| &topic.partitions[0]);
    let found: Vec<_> = partitions.map(|it| (it.committed_offset, it.committed_leader_epoch)).collect();
    assert_eq!((found, groups[1].error_code, groups[1].topics.len()), (vec![(3, 0), (4, -1)], ErrorCode::NONE, 0));

    let of_no_group = Member { id: "m".to_owned(), generation: 1, ..Member::outsider("unknown") }.commit(&all[..1]);
    assert_eq!(codes(&mut client, 8, &of_no_group).await, [ErrorCode::ILLEGAL_GENERATION]);
    assert_eq!(codes(&mut client, 9, &of_no_group).await, [ErrorCode::GROUP_ID_NOT_FOUND]);

    let member = join_alone(&mut client, "billing").await;
    assert_eq!(codes(&mut client, 8, &outsider.commit(&all[..1])).await, [ErrorCode::UNKNOWN_MEMBER_ID]);
    let deleted = client.call(0, &delete_offsets("billing", &["orders", "refunds", "missing"])).await.unwrap();
    let deleted: Vec<_> = deleted.topics.iter().map(Field::first_error).collect();
    assert_eq!(deleted, [ErrorCode::GROUP_SUBSCRIBED_TO_TOPIC, ErrorCode::NONE, UNKNOWN]);
    let unknown = client.call(0, &delete_offsets("unknown", &["orders"])).await.unwrap();
    assert_eq!(unknown.error_code, ErrorCode::GROUP_ID_NOT_FOUND);
    assert_eq!(committed(&mut client, "billing").await, ["orders/0=3"]);

    a_recreated_topic_has_no_offsets(&mut client, &address, &member).await;

    permissions_are_checked_per_group_and_topic(&mut client, &address, &member).await;
    cluster.stop().await;
}

async fn a_recreated_topic_has_no_offsets(client: &mut Kafka, address: &str, member: &Member) {
    assert_eq!(codes(client, 8, &member.commit(&[("refunds", 0, 9)])).await, [ErrorCode::NONE]);
    let request = v1::DeleteTopicRequest { name: "refunds".to_owned(), ..Default::default() };
    topics(address).await.delete_topic(request).await.unwrap();
    create(address, "refunds", 1).await;
    assert_eq!(committed(client, "billing").await, ["orders/0=3"]);
    let named = client.call(7, &fetch_offsets("billing", &[("refunds", 0)])).await.unwrap();
    assert_eq!(named.topics[0].partitions[0].committed_offset, -1);
}

/// Closes the cluster, and checks that each group and each topic of a request is allowed or refused separately.
async fn permissions_are_checked_per_group_and_topic(client: &mut Kafka, address: &str, member: &Member) {
    let outsider = Member::outsider("billing");

    assert_eq!(codes(client, 8, &Member::outsider("app-2").commit(&[("refunds", 0, 1)])).await, [ErrorCode::NONE]);
    let admin = close(address).await;
    let secret = key(address, &admin, "clerk").await;
    grant(address, &admin, "key:clerk", "subscriber", "app-*").await.unwrap();
    grant(address, &admin, "key:clerk", "reader", "orders").await.unwrap();
    let mut clerk = connect_with_key(address, &secret).await;
    let refused = [
        clerk.call(2, &find("billing")).await.unwrap().first_error(),
        clerk.call(9, &outsider.join()).await.unwrap().first_error(),
        clerk.call(4, &member.heartbeat()).await.unwrap().first_error(),
        clerk.call(5, &member.sync(&[])).await.unwrap().first_error(),
        clerk.call(8, &member.commit(&[("orders", 0, 7)])).await.unwrap().first_error(),
        clerk.call(7, &fetch_offsets("billing", &[])).await.unwrap().first_error(),
        clerk.call(5, &describe("billing")).await.unwrap().first_error(),
        clerk.call(0, &delete_offsets("app-2", &["orders"])).await.unwrap().first_error(),
        clerk.call(2, &DeleteGroupsRequest { groups_names: vec!["app-2".to_owned()] }).await.unwrap().first_error(),
    ];
    assert_eq!(refused, [ErrorCode::GROUP_AUTHORIZATION_FAILED; 9]);
    let commit = Member::outsider("app-2").commit(&[("orders", 0, 1), ("refunds", 0, 2), ("missing", 0, 2)]);
    let denied = ErrorCode::TOPIC_AUTHORIZATION_FAILED;
    assert_eq!(codes(&mut clerk, 8, &commit).await, [ErrorCode::NONE, denied, denied]);
    assert_eq!(committed(&mut clerk, "app-2").await, ["orders/0=1"]);
    assert_eq!(clerk.call(7, &fetch_offsets("app-2", &[("refunds", 0)])).await.unwrap().first_error(), denied);
    let listed = clerk.call(4, &ListGroupsRequest::default()).await.unwrap().groups;
    assert_eq!(listed.iter().map(|it| (&*it.group_id, &*it.protocol_type)).collect::<Vec<_>>(), [("app-2", "")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_viewer_sees_the_lag_of_a_group_but_reads_and_changes_nothing() {
    let (cluster, mut client) = single_node().await;
    let address = cluster.place(1).client;
    let outsider = Member::outsider("billing");
    produce(&mut client, "orders", &one("classified")).await.unwrap();
    assert_eq!(codes(&mut client, 8, &outsider.commit(&[("orders", 0, 0)])).await, [ErrorCode::NONE]);
    let admin = close(&address).await;
    let secret = key(&address, &admin, "screen").await;
    grant(&address, &admin, "key:screen", "viewer", "*").await.unwrap();
    let viewer = &mut connect_with_key(&address, &secret).await;

    let delete_topic = DeleteTopicsRequest { topic_names: vec!["orders".to_owned()], ..Default::default() };
    let refused = [
        viewer.call(12, &fetch("orders", 0)).await.unwrap().first_error(),
        produce(viewer, "orders", &one("forged")).await.unwrap_err(),
        delete_records(viewer, "orders", 1).await.unwrap_err(),
        viewer.call(5, &delete_topic).await.unwrap().first_error(),
    ];
    assert_eq!(refused, [ErrorCode::TOPIC_AUTHORIZATION_FAILED; 4]);
    let refused = [
        viewer.call(9, &outsider.join()).await.unwrap().first_error(),
        viewer.call(8, &outsider.commit(&[("orders", 0, 1)])).await.unwrap().first_error(),
        viewer.call(0, &delete_offsets("billing", &["orders"])).await.unwrap().first_error(),
        viewer.call(2, &DeleteGroupsRequest { groups_names: vec!["billing".to_owned()] }).await.unwrap().first_error(),
    ];
    assert_eq!(refused, [ErrorCode::GROUP_AUTHORIZATION_FAILED; 4]);

    assert_eq!(metadata(viewer, &["orders"]).await.topics[0].partitions.len(), 2);
    assert_eq!(viewer.call(4, &ListGroupsRequest::default()).await.unwrap().groups[0].group_id, "billing");
    assert_eq!(viewer.call(2, &find("billing")).await.unwrap().first_error(), ErrorCode::NONE);
    assert_eq!(viewer.call(5, &describe("billing")).await.unwrap().groups[0].group_state, "Empty");
    assert_eq!(committed(viewer, "billing").await, ["orders/0=0"]);
    assert_eq!(list_offset(viewer, "orders", -1).await, Ok((1, -1)));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_team_cannot_use_up_a_coordinators_memory_with_committed_offsets() {
    let (cluster, _) = single_node().await;
    let address = cluster.place(1).client;
    create(&address, "b.orders", 100).await;
    create(&address, "a.orders", 1).await;
    let admin = close(&address).await;
    let mut clients = Vec::new();
    for team in ["a", "b"] {
        let secret = key(&address, &admin, team).await;
        grant(&address, &admin, &format!("key:{team}"), "owner", &format!("{team}.*")).await.unwrap();
        clients.push(connect_with_key(&address, &secret).await);
    }
    let coordinator = quorate_model::coordinator::partition_of;
    let mut names =
        (0..).map(|number| format!("b.{number}")).filter(|name| coordinator(name) == coordinator("a.billing"));
    // Each group takes 400 KiB.
    let large = |group: &str| {
        let mut commit = Member::outsider(group).commit(&Vec::from_iter((0..100).map(|index| ("b.orders", index, 1))));
        commit.topics.iter_mut().for_each(|it| it.partitions[0].committed_metadata = Some("m".repeat(4_030)));
        commit
    };
    let first = names.clone().next().unwrap();
    let mut groups = 0;
    let refusal = loop {
        match codes(&mut clients[1], 8, &large(&names.next().unwrap())).await[0] {
            ErrorCode::NONE => groups += 1,
            refusal => break refusal,
        }
    };
    assert_eq!((groups, refusal), (61, ErrorCode::INVALID_COMMIT_OFFSET_SIZE));
    assert_eq!(codes(&mut clients[1], 8, &large(&first)).await[0], ErrorCode::NONE, "its groups can go on");
    let commit = Member::outsider("a.billing").commit(&[("a.orders", 0, 1)]);
    assert_eq!(codes(&mut clients[0], 8, &commit).await, [ErrorCode::NONE]);

    assert_seeks_have_the_same_share(&address, &admin, first, names.take(200).collect()).await;
    cluster.stop().await;
}

/// Team `b` has nearly used up its share of a coordinator. `stored` is one of its groups there, and `names` are unused
/// names of groups with the same coordinator.
async fn assert_seeks_have_the_same_share(address: &str, admin: &str, stored: String, names: Vec<String>) {
    let groups = v1::consumer_group_service_client::ConsumerGroupServiceClient::new(nodes::channel(address).await);
    let seek = async |secret: &str, name: String, topic: &str| {
        let position = nodes::position(v1::position::Position::Offset(0));
        let positions = vec![v1::ConsumerGroupPosition { topic: topic.to_owned(), partition: None, position }];
        let request = with_key(secret, v1::SetConsumerGroupOffsetsRequest { name, positions, dry_run: false });
        groups.clone().set_consumer_group_offsets(request).await
    };
    let operator = key(address, admin, "operator").await;
    grant(address, admin, "key:operator", "owner", "b.*").await.unwrap();
    let mut refused = None;
    for name in names {
        refused = seek(&operator, name, "b.orders").await.err();
        if refused.is_some() {
            break;
        }
    }
    let refused = refused.expect("a seek goes beyond the share");
    assert_eq!(nodes::refusal(&refused).1, "CATALOG_FULL");
    assert!(refused.message().contains("more than your share"), "{refused}");

    // A seek that adds no offset is allowed, and so is another team's.
    seek(&operator, stored, "b.orders").await.unwrap();
    let neighbour = key(address, admin, "neighbour").await;
    grant(address, admin, "key:neighbour", "owner", "a.*").await.unwrap();
    seek(&neighbour, "a.billing".to_owned(), "a.orders").await.unwrap();

    let mut diagnostics = v1::diagnostics_service_client::DiagnosticsServiceClient::new(nodes::channel(address).await);
    let notices = diagnostics.diagnose(with_key(admin, v1::DiagnoseRequest::default())).await.unwrap();
    let notices = notices.into_inner().notices;
    assert!(notices.iter().any(|it| it.kind == "share_reached" && it.cause.contains("key:operator")), "{notices:?}");
}
