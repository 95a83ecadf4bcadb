//! Groups that use the consumer protocol of KIP-848, and `ConsumerGroupService`.

use std::collections::BTreeSet;

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::consumer_group_heartbeat_request::TopicPartitions;
use quorate_kafka_wire::messages::join_group_request::JoinGroupRequestProtocol;
use quorate_kafka_wire::messages::leave_group_request::MemberIdentity;
use quorate_kafka_wire::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use quorate_kafka_wire::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest as Heartbeat, ConsumerGroupHeartbeatResponse,
    FindCoordinatorRequest, JoinGroupRequest, LeaveGroupRequest, OffsetCommitRequest,
};
use quorate_proto::v1;
use quorate_proto::v1::consumer_group_service_client::ConsumerGroupServiceClient;

use super::{Kafka, connect, connect_with_key, led_topic};
use crate::access::{close, grant, key};
use crate::diagnostics::wait_for_finding;
use crate::nodes::{Cluster, channel, create, eventually, grow, position, publish, refusal};

fn join(group: &str, member: &str) -> Heartbeat {
    Heartbeat {
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["orders".to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..beat(group, member, 0)
    }
}

fn beat(group: &str, member: &str, member_epoch: i32) -> Heartbeat {
    let group_id = group.to_owned();
    let member_id = member.to_owned();
    Heartbeat { group_id, member_id, member_epoch, rebalance_timeout_ms: -1, ..Default::default() }
}

/// The heartbeat with which a member reports that it has the assignment of a response.
fn acknowledge(group: &str, response: &ConsumerGroupHeartbeatResponse) -> Heartbeat {
    let topics = response.assignment.iter().flat_map(|it| &it.topic_partitions);
    let owned = topics.map(|it| TopicPartitions { topic_id: it.topic_id, partitions: it.partitions.clone() });
    let member = response.member_id.as_deref().unwrap();
    Heartbeat { topic_partitions: Some(owned.collect()), ..beat(group, member, response.member_epoch) }
}

/// The epoch and the assigned partitions.
fn assigned(response: &ConsumerGroupHeartbeatResponse) -> (i32, Option<Vec<i32>>) {
    assert_eq!(response.error_code, ErrorCode::NONE, "{response:?}");
    let topics = response.assignment.as_ref().map(|it| it.topic_partitions.iter());
    (response.member_epoch, topics.map(|topics| topics.flat_map(|it| it.partitions.clone()).collect()))
}

/// Connects to the first node. The first FindCoordinator creates the coordinators.
async fn connect_as_consumer(cluster: &Cluster) -> Kafka {
    let mut client = connect(&cluster.place(1).client).await;
    let request = FindCoordinatorRequest { key: "g".to_owned(), ..Default::default() };
    eventually("there is a coordinator", async || {
        (client.call(3, &request).await.unwrap().error_code == ErrorCode::NONE).then_some(())
    })
    .await;
    client
}

fn is_served(response: &ConsumerGroupHeartbeatResponse) -> bool {
    ![ErrorCode::NOT_COORDINATOR, ErrorCode::COORDINATOR_NOT_AVAILABLE].contains(&response.error_code)
}

/// Repeats a heartbeat until the node coordinates the group.
async fn send(client: &mut Kafka, request: &Heartbeat) -> ConsumerGroupHeartbeatResponse {
    eventually("the node coordinates", async || Some(client.call(1, request).await.unwrap()).filter(is_served)).await
}

/// Repeats a heartbeat at all nodes until one serves it, and returns that node too.
async fn send_to_any(cluster: &Cluster, request: &Heartbeat) -> (u64, ConsumerGroupHeartbeatResponse) {
    eventually("a node coordinates", async || {
        for id in cluster.nodes.keys() {
            let response = connect(&cluster.place(*id).client).await.call(1, request).await.unwrap();
            if is_served(&response) {
                return Some((*id, response));
            }
        }
        None
    })
    .await
}

/// Commits an offset in the first partition of `orders`.
async fn commit(client: &mut Kafka, group: &str, member: &str, epoch: i32, committed_offset: i64) -> ErrorCode {
    let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
    let request = OffsetCommitRequest {
        group_id: group.to_owned(),
        member_id: member.to_owned(),
        generation_id_or_member_epoch: epoch,
        topics: vec![OffsetCommitRequestTopic { name: "orders".to_owned(), partitions }],
        ..Default::default()
    };
    client.call(9, &request).await.unwrap().topics[0].partitions[0].error_code
}

fn seek(name: &str) -> v1::SetConsumerGroupOffsetsRequest {
    let position = position(v1::position::Position::Offset(0));
    let positions = vec![v1::ConsumerGroupPosition { topic: "orders".to_owned(), partition: Some(0), position }];
    v1::SetConsumerGroupOffsetsRequest { name: name.to_owned(), positions, dry_run: false }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebalance_continues_at_a_new_coordinator_and_any_node_shows_the_group() {
    let mut cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "orders", 4).await;
    connect_as_consumer(&cluster).await;
    led_topic(&cluster, "orders").await;
    let mut groups = ConsumerGroupServiceClient::new(channel(&cluster.place(1).client).await);
    eventually("all coordinators have begun", async || {
        let listed = groups.list_consumer_groups(v1::ListConsumerGroupsRequest::default()).await.ok()?;
        listed.into_inner().warnings.is_empty().then_some(())
    })
    .await;
    publish(&cluster.place(1).client, "orders", Some(0), &["a", "b", "c"]).await;
    assert_eq!(assigned(&send_to_any(&cluster, &join("g", "a")).await.1), (1, Some(vec![0, 1, 2, 3])));
    assert_eq!(assigned(&send_to_any(&cluster, &join("g", "b")).await.1), (2, Some(vec![])));
    let (coordinator, revoked) = send_to_any(&cluster, &beat("g", "a", 1)).await;
    assert_eq!(assigned(&revoked), (1, Some(vec![0, 1])));

    cluster.stop_node(coordinator).await;
    let (coordinator, waiting) = send_to_any(&cluster, &beat("g", "b", 2)).await;
    assert_eq!(assigned(&waiting), (2, Some(vec![])));
    assert_eq!(assigned(&send_to_any(&cluster, &acknowledge("g", &revoked)).await.1), (2, None));
    assert_eq!(assigned(&send_to_any(&cluster, &beat("g", "b", 2)).await.1), (2, Some(vec![2, 3])));
    // The member acts as if that response were lost. The assignment is repeated until the member reports that it has
    // it.
    let repeated = send_to_any(&cluster, &beat("g", "b", 2)).await.1;
    assert_eq!(assigned(&repeated), (2, Some(vec![2, 3])));
    assert_eq!(assigned(&send_to_any(&cluster, &acknowledge("g", &repeated)).await.1), (2, None));
    assert_eq!(assigned(&send_to_any(&cluster, &beat("g", "b", 2)).await.1), (2, None));
    let mut client = connect(&cluster.place(coordinator).client).await;
    assert_eq!(commit(&mut client, "g", "a", 1, 3).await, ErrorCode::STALE_MEMBER_EPOCH);
    assert_eq!(commit(&mut client, "g", "a", 2, 1).await, ErrorCode::NONE);
    let describe = ConsumerGroupDescribeRequest { group_ids: vec!["g".to_owned(); 2], ..Default::default() };
    let described = client.call(1, &describe).await.unwrap().groups;
    let [group] = described.as_slice() else { panic!("{described:?}") };
    assert_eq!((group.group_state.as_str(), group.group_epoch, group.assignor_name.as_str()), ("Stable", 2, "uniform"));
    let assignment = &group.members[1].assignment.topic_partitions[0];
    assert_eq!((assignment.topic_name.as_str(), &assignment.partitions), ("orders", &vec![2, 3]));

    let other = *cluster.nodes.keys().find(|id| **id != coordinator).unwrap();
    let mut groups = ConsumerGroupServiceClient::new(channel(&cluster.place(other).client).await);
    let group = eventually("all partitions have leaders", async || {
        let request = v1::GetConsumerGroupRequest { name: "g".to_owned(), ..Default::default() };
        let response = groups.get_consumer_group(request).await.ok()?;
        response.into_inner().group.filter(|it| it.unreachable_partitions == 0)
    })
    .await;
    assert_eq!((group.protocol.as_str(), group.member_count, group.lag), ("consumer", 2, 2));
    let rows: Vec<_> = group.partitions.iter().map(|it| (it.member_id.as_str(), it.lag)).collect();
    assert_eq!(rows, [("a", Some(2)), ("a", None), ("b", None), ("b", None)]);
    assert_eq!(refusal(&groups.set_consumer_group_offsets(seek("g")).await.unwrap_err()).1, "GROUP_NOT_EMPTY");
    let delete = v1::DeleteConsumerGroupRequest { name: "g".to_owned() };
    assert_eq!(refusal(&groups.delete_consumer_group(delete).await.unwrap_err()).1, "GROUP_NOT_EMPTY");

    pages_list_the_groups_of_all_coordinators(&mut groups).await;
    cluster.stop().await;
}

/// Creates 20 groups beside the group `g`, and lists them all in three pages.
async fn pages_list_the_groups_of_all_coordinators(groups: &mut ConsumerGroupServiceClient<tonic::transport::Channel>) {
    let mut expected: BTreeSet<String> = (0..20).map(|number| format!("group {number}")).collect();
    for name in &expected {
        eventually("it has a coordinator", async || groups.set_consumer_group_offsets(seek(name)).await.ok()).await;
    }
    expected.insert("g".to_owned());
    let mut listed = Vec::new();
    let mut page_token = String::new();
    for _ in 0..3 {
        let request = v1::ListConsumerGroupsRequest { page_size: 7, page_token, ..Default::default() };
        let page = groups.list_consumer_groups(request).await.unwrap().into_inner();
        assert_eq!(page.warnings, [""; 0]);
        listed.extend(page.groups.into_iter().map(|it| it.name));
        page_token = page.next_page_token;
    }
    assert_eq!((listed, page_token), (Vec::from_iter(expected), String::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_checks_heartbeats_follows_topics_and_removes_stalled_members() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 2).await;
    let mut client = connect_as_consumer(&cluster).await;
    for (request, expected) in [
        (join("", "a"), ErrorCode::INVALID_REQUEST),
        (beat("g", "a", 0), ErrorCode::INVALID_REQUEST),
        (beat("g", "a", -3), ErrorCode::INVALID_REQUEST),
        (join("g", &"a".repeat(1_025)), ErrorCode::INVALID_REQUEST),
        (beat("g", "a", 5), ErrorCode::UNKNOWN_MEMBER_ID),
        (Heartbeat { server_assignor: Some("sticky".to_owned()), ..join("g", "a") }, ErrorCode::UNSUPPORTED_ASSIGNOR),
        (
            Heartbeat { subscribed_topic_regex: Some("[".to_owned()), ..join("g", "a") },
            ErrorCode::INVALID_REGULAR_EXPRESSION,
        ),
    ] {
        assert_eq!(send(&mut client, &request).await.error_code, expected, "{request:?}");
    }
    let named = client.call(0, &join("g", "")).await.unwrap().member_id.unwrap();
    assert_eq!(send(&mut client, &beat("g", &named, 2)).await.error_code, ErrorCode::FENCED_MEMBER_EPOCH);

    // A group changes its protocol only while it is empty.
    let protocols = vec![JoinGroupRequestProtocol { name: "range".to_owned(), ..Default::default() }];
    let classic = JoinGroupRequest {
        group_id: "g".to_owned(),
        session_timeout_ms: 30_000,
        rebalance_timeout_ms: 100,
        protocol_type: "consumer".to_owned(),
        protocols,
        ..Default::default()
    };
    assert_eq!(client.call(3, &classic).await.unwrap().error_code, ErrorCode::INCONSISTENT_GROUP_PROTOCOL);
    assert_eq!(assigned(&send(&mut client, &beat("g", &named, -1)).await), (-1, None));
    assert_eq!(client.call(3, &classic).await.unwrap().error_code, ErrorCode::NONE);
    assert_eq!(client.call(1, &join("g", "a")).await.unwrap().error_code, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS);

    // A member that doesn't revoke in time loses all its partitions, and can't commit.
    send(&mut client, &Heartbeat { rebalance_timeout_ms: 1, ..join("slow", "a") }).await;
    send(&mut client, &join("slow", "b")).await;
    assert_eq!(assigned(&send(&mut client, &beat("slow", "a", 1)).await), (1, Some(vec![0])));
    let taken = eventually("the slow member is removed", async || {
        assigned(&client.call(1, &beat("slow", "b", 2)).await.unwrap()).1.filter(|it| !it.is_empty())
    });
    assert_eq!(taken.await, [0, 1]);
    assert_eq!(commit(&mut client, "slow", "a", 1, 1).await, ErrorCode::UNKNOWN_MEMBER_ID);
    grow(&address, "orders", 3).await;
    assert_eq!(assigned(&send(&mut client, &beat("slow", "b", 3)).await), (4, Some(vec![0, 1, 2])));

    a_pattern_matches_only_readable_topics(&address).await;
    cluster.stop().await;
}

/// Closes the cluster. A member's regular expression then matches only the topics that its caller may read, and follows
/// new grants.
async fn a_pattern_matches_only_readable_topics(address: &str) {
    create(address, "salaries", 1).await;
    let admin = close(address).await;
    let secret = key(address, &admin, "clerk").await;
    grant(address, &admin, "key:clerk", "reader", "orders").await.unwrap();
    grant(address, &admin, "key:clerk", "subscriber", "all").await.unwrap();
    let mut clerk = connect_with_key(address, &secret).await;
    assert_eq!(send(&mut clerk, &join("slow", "c")).await.error_code, ErrorCode::GROUP_AUTHORIZATION_FAILED);
    let denied = Heartbeat { subscribed_topic_names: Some(vec!["salaries".to_owned()]), ..join("all", "a") };
    assert_eq!(send(&mut clerk, &denied).await.error_code, ErrorCode::TOPIC_AUTHORIZATION_FAILED);
    let all = Heartbeat { subscribed_topic_names: None, subscribed_topic_regex: Some(".*".to_owned()), ..denied };
    assert_eq!(assigned(&send(&mut clerk, &all).await), (1, Some(vec![0, 1, 2])));
    grant(address, &admin, "key:clerk", "reader", "salaries").await.unwrap();
    let (epoch, partitions) = assigned(&send(&mut clerk, &beat("all", "a", 1)).await);
    assert_eq!((epoch, partitions.map(|it| it.len())), (2, Some(4)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_heartbeats_is_removed_after_the_configured_time() {
    let cluster = Cluster::start_one_with(&["kafka.consumer_session_timeout_ms=1000"]).await;
    let mut client = connect_as_consumer(&cluster).await;
    assert_eq!(send(&mut client, &join("g", "a")).await.heartbeat_interval_ms, 333);
    let describe = ConsumerGroupDescribeRequest { group_ids: vec!["g".to_owned()], ..Default::default() };
    eventually("the group is empty", async || {
        (client.call(0, &describe).await.unwrap().groups[0].group_state == "Empty").then_some(())
    })
    .await;
    assert_eq!(send(&mut client, &beat("g", "a", 1)).await.error_code, ErrorCode::UNKNOWN_MEMBER_ID);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn diagnose_reports_a_consumer_group_as_stalled_until_it_has_committed_the_end_of_the_log() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    connect_as_consumer(&cluster).await;
    publish(&address, "orders", Some(0), &["a", "b", "c"]).await;
    assert_eq!(assigned(&send_to_any(&cluster, &join("g", "a")).await.1), (1, Some(vec![0])));
    let mut client = connect(&address).await;
    for (offset, is_stalled) in [(1, true), (3, false)] {
        assert_eq!(commit(&mut client, "g", "a", 1, offset).await, ErrorCode::NONE);
        wait_for_finding(&address, "group_stalled", is_stalled).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_receives_records_without_committing_is_reported_until_its_first_commit() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    connect_as_consumer(&cluster).await;
    assert_eq!(assigned(&send_to_any(&cluster, &join("g", "a")).await.1), (1, Some(vec![0])));
    // Keep publishing, because the finding counts only records that arrive after the coordinator's first look at the
    // group.
    let publishing = async {
        let mut pace = tokio::time::interval(std::time::Duration::from_millis(100));
        loop {
            pace.tick().await;
            publish(&address, "orders", Some(0), &["a"]).await;
        }
    };
    tokio::select! {
        () = publishing => {}
        () = wait_for_finding(&address, "group_without_commit", true) => {}
    }
    assert_eq!(commit(&mut connect(&address).await, "g", "a", 1, 1).await, ErrorCode::NONE);
    wait_for_finding(&address, "group_without_commit", false).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leave_group_removes_static_and_dynamic_members_and_the_remaining_member_gets_their_partitions() {
    let cluster = Cluster::start(1).await;
    create(&cluster.place(1).client, "orders", 2).await;
    let mut client = connect_as_consumer(&cluster).await;
    let static_member = Heartbeat { instance_id: Some("pod-0".to_owned()), ..join("g", "a") };
    assert_eq!(assigned(&send(&mut client, &static_member).await), (1, Some(vec![0, 1])));
    assert_eq!(assigned(&send(&mut client, &join("g", "b")).await), (2, Some(vec![])));
    assert_eq!(assigned(&send(&mut client, &join("g", "c")).await), (3, Some(vec![])));

    let identity = |(member, instance): (&str, Option<&str>)| MemberIdentity {
        member_id: member.to_owned(),
        group_instance_id: instance.map(str::to_owned),
        reason: None,
    };
    let members = [("b", Some("pod-0")), ("", Some("pod-1")), ("", Some("pod-0")), ("c", None)].map(identity).into();
    let request = LeaveGroupRequest { group_id: "g".to_owned(), members, ..Default::default() };
    let left = client.call(5, &request).await.unwrap().members;
    assert_eq!(
        Vec::from_iter(left.iter().map(|member| member.error_code)),
        [ErrorCode::FENCED_INSTANCE_ID, ErrorCode::UNKNOWN_MEMBER_ID, ErrorCode::NONE, ErrorCode::NONE]
    );

    assert_eq!(assigned(&send(&mut client, &beat("g", "b", 2)).await), (4, Some(vec![0, 1])));
    assert_eq!(send(&mut client, &beat("g", "a", 1)).await.error_code, ErrorCode::UNKNOWN_MEMBER_ID);
    cluster.stop().await;
}
