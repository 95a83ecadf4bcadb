//! Joining, rebalancing and leaving, and the requests with which admin tools list, describe and delete groups.

use quorate_kafka_wire::messages::leave_group_request::MemberIdentity;
use quorate_kafka_wire::messages::{
    DeleteGroupsRequest, FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest,
    ListGroupsRequest, SyncGroupRequest,
};
use quorate_kafka_wire::{Api, ErrorCode, Field};
use quorate_proto::v1;

use super::{Member, SUBSCRIPTION, committed, describe, join_alone, single_node};
use crate::kafka::{Kafka, connect, metadata};
use crate::nodes::{eventually, topics};

async fn listed(client: &mut Kafka, request: &ListGroupsRequest) -> Vec<String> {
    let groups = client.call(5, request).await.unwrap().groups;
    groups
        .iter()
        .map(|it| format!("{} {} {} {}", it.group_id, it.group_type, it.protocol_type, it.group_state))
        .collect()
}

async fn delete(client: &mut Kafka, group: &str) -> ErrorCode {
    client.call(2, &DeleteGroupsRequest { groups_names: vec![group.to_owned()] }).await.unwrap().first_error()
}

#[tokio::test(flavor = "multi_thread")]
async fn two_members_rebalance_and_leave_and_admin_requests_show_each_state_of_their_group() {
    let (cluster, mut one) = single_node().await;
    let address = cluster.place(1).client;
    let first = join_alone(&mut one, "billing").await;

    let mut two = connect(&address).await.with_client_id("clerk");
    let outsider = Member::outsider("billing");
    let offered = two.call(9, &outsider.join()).await.unwrap();
    assert_eq!(offered.error_code, ErrorCode::MEMBER_ID_REQUIRED);
    assert!(offered.member_id.starts_with("clerk-"), "{offered:?}");
    two.send(9, &outsider.after(&offered).join()).await.unwrap();
    eventually("the first member learns of the rebalance", async || {
        (one.call(4, &first.heartbeat()).await.unwrap().error_code == ErrorCode::REBALANCE_IN_PROGRESS).then_some(())
    })
    .await;
    assert_eq!(listed(&mut one, &ListGroupsRequest::default()).await, ["billing classic consumer PreparingRebalance"]);
    assert_eq!(one.call(8, &first.commit(&[("orders", 0, 5)])).await.unwrap().first_error(), ErrorCode::NONE);

    let led = one.call(9, &first.join()).await.unwrap();
    let followed = two.receive::<JoinGroupRequest>(9).await.unwrap();
    assert_eq!((led.generation_id, &led.leader, led.members.len()), (2, &first.id, 2));
    assert_eq!((followed.protocol_name.as_deref(), followed.members.len()), (Some("range"), 0));
    assert!(led.members.iter().all(|member| member.metadata == SUBSCRIPTION));
    let leader = first.after(&led);
    let second = first.after(&followed);
    for (by, code) in [(&first, ErrorCode::ILLEGAL_GENERATION), (&leader, ErrorCode::REBALANCE_IN_PROGRESS)] {
        assert_eq!(one.call(8, &by.commit(&[("orders", 0, 6)])).await.unwrap().first_error(), code);
    }
    two.send(5, &second.sync(&[])).await.unwrap();
    assert_eq!(one.call(5, &leader.sync(&[&leader, &second])).await.unwrap().assignment, leader.id);
    assert_eq!(two.receive::<SyncGroupRequest>(5).await.unwrap().assignment, second.id);

    stable_group_is_described_and_not_deleted(&mut one, &second).await;

    let identity = |id: &str| MemberIdentity { member_id: id.to_owned(), ..Default::default() };
    let members = vec![identity(&leader.id), identity("nobody"), identity(&second.id)];
    let left = one.call(5, &LeaveGroupRequest { group_id: first.group.clone(), members, ..Default::default() }).await;
    let codes: Vec<_> = left.unwrap().members.iter().map(|member| member.error_code).collect();
    assert_eq!(codes, [ErrorCode::NONE, ErrorCode::UNKNOWN_MEMBER_ID, ErrorCode::NONE]);
    assert_eq!(listed(&mut one, &ListGroupsRequest::default()).await, ["billing classic consumer Empty"]);
    assert_eq!(committed(&mut one, "billing").await, ["orders/0=5"]);
    assert_eq!(delete(&mut one, "billing").await, ErrorCode::NONE);
    assert_eq!(delete(&mut one, "billing").await, ErrorCode::GROUP_ID_NOT_FOUND);
    assert_eq!(one.call(5, &describe("billing")).await.unwrap().groups[0].group_state, "Dead");
    assert_eq!(committed(&mut one, "billing").await, [""; 0]);

    // Clients don't see the system topic that stores the groups.
    let all = topics(&address).await.list_topics(v1::ListTopicsRequest::default()).await.unwrap().into_inner().topics;
    assert_eq!(all.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), ["orders"]);
    assert_ne!(metadata(&mut one, &["_quorate.groups"]).await.first_error(), ErrorCode::NONE);
    cluster.stop().await;
}

/// `one` is the first member's connection. `second` is the member with the client id `clerk`.
async fn stable_group_is_described_and_not_deleted(one: &mut Kafka, second: &Member) {
    let group = one.call(5, &describe("billing")).await.unwrap().groups.remove(0);
    assert_eq!((&*group.group_state, &*group.protocol_data, group.authorized_operations), ("Stable", "range", 328));
    let clerk = group.members.iter().find(|member| member.client_id == "clerk").unwrap();
    assert_eq!((&*clerk.client_host, &*clerk.member_assignment), ("/127.0.0.1", second.id.as_bytes()));
    let filtered = |state: &str| ListGroupsRequest { states_filter: vec![state.to_owned()], ..Default::default() };
    assert_eq!(listed(one, &filtered("STABLE")).await.len(), 1);
    assert_eq!(listed(one, &filtered("Empty")).await.len(), 0);
    assert_eq!(delete(one, "billing").await, ErrorCode::NON_EMPTY_GROUP);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_version_of_the_group_requests_works_and_wrong_requests_get_kafkas_error_codes() {
    let (cluster, mut client) = single_node().await;
    for version in Api::JoinGroup.versions() {
        let at_most = |api: Api| version.clamp(*api.versions().start(), *api.versions().end());
        let mut member = Member::outsider(&format!("v{version}"));
        if version >= 4 {
            member = member.after(&client.call(version, &member.join()).await.unwrap());
        }
        member = member.after(&client.call(version, &member.join()).await.unwrap());
        assert_eq!(client.call(at_most(Api::SyncGroup), &member.sync(&[&member])).await.unwrap().assignment, member.id);
        let beat = client.call(at_most(Api::Heartbeat), &member.heartbeat()).await.unwrap();
        let commit = client.call(at_most(Api::OffsetCommit), &member.commit(&[("orders", 1, 3)])).await.unwrap();
        let members = vec![MemberIdentity { member_id: member.id.clone(), ..Default::default() }];
        let leave = LeaveGroupRequest { group_id: member.group.clone(), member_id: member.id.clone(), members };
        let left = client.call(at_most(Api::LeaveGroup), &leave).await.unwrap();
        assert_eq!([beat.error_code, commit.first_error(), left.first_error()], [ErrorCode::NONE; 3], "{version}");
        let again = client.call(at_most(Api::LeaveGroup), &leave).await.unwrap();
        assert_eq!(again.first_error(), ErrorCode::UNKNOWN_MEMBER_ID, "{version}");
    }

    let valid = || Member::outsider("wrong").join();
    for (request, code) in [
        (JoinGroupRequest { group_id: String::new(), ..valid() }, ErrorCode::INVALID_GROUP_ID),
        (JoinGroupRequest { group_id: "x".repeat(1_025), ..valid() }, ErrorCode::INVALID_GROUP_ID),
        (JoinGroupRequest { session_timeout_ms: 5_999, ..valid() }, ErrorCode::INVALID_SESSION_TIMEOUT),
        (JoinGroupRequest { session_timeout_ms: -1, ..valid() }, ErrorCode::INVALID_SESSION_TIMEOUT),
        (JoinGroupRequest { member_id: "guessed".to_owned(), ..valid() }, ErrorCode::UNKNOWN_MEMBER_ID),
        (JoinGroupRequest { protocols: Vec::new(), ..valid() }, ErrorCode::INCONSISTENT_GROUP_PROTOCOL),
        (JoinGroupRequest { protocols: vec![valid().protocols.remove(0); 33], ..valid() }, ErrorCode::INVALID_REQUEST),
    ] {
        assert_eq!(client.call(5, &request).await.unwrap().error_code, code, "{request:?}");
    }
    assert_eq!(client.call(5, &describe("wrong")).await.unwrap().groups[0].group_state, "Dead");

    // A static member joins without first being given a member id. When it restarts, its previous instance is fenced.
    let fixed = JoinGroupRequest { group_instance_id: Some("pod-0".to_owned()), ..valid() };
    let old = Member::outsider("wrong").after(&client.call(9, &fixed).await.unwrap());
    client.call(5, &old.sync(&[&old])).await.unwrap();
    let restarted = client.call(9, &fixed).await.unwrap();
    assert_eq!((restarted.generation_id, restarted.skip_assignment), (old.generation, true));
    assert_eq!(client.call(5, &old.after(&restarted).sync(&[])).await.unwrap().assignment, old.id);
    let fenced = HeartbeatRequest { group_instance_id: fixed.group_instance_id, ..old.heartbeat() };
    assert_eq!(client.call(4, &fenced).await.unwrap().error_code, ErrorCode::FENCED_INSTANCE_ID);

    let keys = |key_type| FindCoordinatorRequest {
        key_type,
        coordinator_keys: vec!["a".to_owned(), "b".to_owned()],
        ..Default::default()
    };
    let found = client.call(4, &keys(1)).await.unwrap().coordinators;
    assert_eq!(found.iter().map(|it| (&*it.key, it.node_id)).collect::<Vec<_>>(), [("a", 1), ("b", 1)]);
    assert_eq!(client.call(2, &super::find(&"-".repeat(1_025))).await.unwrap().error_code, ErrorCode::INVALID_REQUEST);
    assert_eq!(client.call(4, &keys(2)).await.unwrap().first_error(), ErrorCode::INVALID_REQUEST);
    cluster.stop().await;
}
