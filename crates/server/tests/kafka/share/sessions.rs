//! Share sessions and the members of share groups: epochs, failover and permissions.

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::{FindCoordinatorRequest, ShareAcknowledgeRequest, ShareGroupHeartbeatRequest};

use super::{ACCEPT, GROUP, Member, RELEASE, TOPIC, configure, heartbeat};
use crate::access::{close, grant, key};
use crate::kafka::groups::at_coordinator;
use crate::kafka::{Kafka, connect, connect_with_key, leader, one_node};
use crate::nodes::{Cluster, create, eventually, grow, publish};

#[tokio::test(flavor = "multi_thread")]
async fn a_share_session_refuses_a_skipped_epoch_and_keeps_its_acquired_records_when_reopened_on_a_new_connection() {
    let (cluster, address, client) = one_node(&[TOPIC]).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    member.epoch = 1;
    assert_eq!(member.send(&member.request(&[], 1)).await.error_code, ErrorCode::SHARE_SESSION_NOT_FOUND);
    member.epoch = 0;
    assert_eq!(member.send(&member.request(&[(0, 0, ACCEPT)], 1)).await.error_code, ErrorCode::INVALID_REQUEST);
    publish(&address, TOPIC, Some(0), &["a"]).await;
    member.take(1).await;
    member.epoch += 1;
    assert_eq!(member.send(&member.request(&[], 1)).await.error_code, ErrorCode::INVALID_SHARE_SESSION_EPOCH);

    let mut again = Member::on(client, GROUP, "a", member.topic_id);
    again.exchange(&[], 0).await;
    drop(member);
    assert_eq!(again.acknowledge(&[(0, 0, ACCEPT)]).await, ErrorCode::NONE);
    let group_id = Some(GROUP.to_owned());
    let member_id = Some("a".to_owned());
    let last = ShareAcknowledgeRequest { group_id, member_id, share_session_epoch: -1, ..Default::default() };
    assert_eq!(again.client.call(1, &last).await.unwrap().error_code, ErrorCode::NONE);
    assert_eq!(again.client.call(1, &last).await.unwrap().error_code, ErrorCode::SHARE_SESSION_NOT_FOUND);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn share_group_heartbeats_repeat_a_new_assignment_until_the_member_sends_the_new_member_epoch() {
    let (cluster, address, _) = one_node(&[TOPIC]).await;
    Member::join(&cluster, GROUP, "a").await;
    let beat = async |epoch| {
        let response = at_coordinator(&cluster, GROUP, 1, &heartbeat(GROUP, "a", epoch)).await.1;
        assert_eq!(response.error_code, ErrorCode::NONE);
        (response.member_epoch, response.assignment.map(|it| it.topic_partitions[0].partitions.len()))
    };
    let (epoch, _) = beat(0).await;
    assert_eq!(beat(epoch).await, (epoch, None));
    grow(&address, TOPIC, 2).await;
    assert_eq!(
        [beat(epoch).await, beat(epoch).await, beat(epoch + 1).await],
        [(epoch + 1, Some(2)), (epoch + 1, Some(2)), (epoch + 1, None)]
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_keeps_acknowledgements_and_attempts_and_a_new_coordinator_adopts_members() {
    let mut cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, TOPIC, 1).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    let lost = leader(&cluster, TOPIC, 0).await;
    let mut astray = Member::on(connect(&cluster.place(lost % 3 + 1).client).await, GROUP, "a", member.topic_id);
    let refused = astray.exchange(&[], 1).await;
    assert_eq!(
        (refused.error_code, refused.current_leader.leader_id.try_into()),
        (ErrorCode::NOT_LEADER_OR_FOLLOWER, Ok(lost))
    );
    publish(&cluster.place(1).client, TOPIC, Some(0), &["a", "b"]).await;
    member.take(2).await;
    assert_eq!(member.acknowledge(&[(0, 0, ACCEPT), (1, 1, RELEASE)]).await, ErrorCode::NONE);
    cluster.stop_node(lost).await;
    assert_eq!(Member::join(&cluster, GROUP, "b").await.next_response().await, ["1:b#2"]);

    cluster.start_node(lost).await;
    let (coordinator, _) = at_coordinator(&cluster, GROUP, 1, &heartbeat(GROUP, "b", 0)).await;
    cluster.stop_node(coordinator).await;
    let bare = heartbeat(GROUP, "b", 40);
    assert_eq!(at_coordinator(&cluster, GROUP, 1, &bare).await.1.error_code, ErrorCode::UNKNOWN_MEMBER_ID);
    let complete = ShareGroupHeartbeatRequest { member_epoch: 40, ..heartbeat(GROUP, "b", 0) };
    let adopted = at_coordinator(&cluster, GROUP, 1, &complete).await.1;
    assert_eq!((adopted.member_epoch, adopted.assignment.unwrap().topic_partitions.len()), (41, 1));
    cluster.stop().await;
}

/// Joins until the topic is assigned or refused. Returns the error, or else the member's session.
async fn join_as(address: &str, key: &str) -> Result<Member, (ErrorCode, String)> {
    let mut client: Kafka = connect_with_key(address, key).await;
    let outcome = eventually("the coordinator decides", async || {
        client.call(3, &FindCoordinatorRequest { key: GROUP.to_owned(), ..Default::default() }).await.unwrap();
        let response = client.call(1, &heartbeat(GROUP, "a", 0)).await.unwrap();
        match response.error_code {
            ErrorCode::NOT_COORDINATOR | ErrorCode::COORDINATOR_NOT_AVAILABLE => None,
            ErrorCode::NONE => Some(Ok(response.assignment?.topic_partitions.first()?.topic_id)),
            code => Some(Err((code, response.error_message.unwrap()))),
        }
    });
    let topic_id = outcome.await?;
    Ok(Member::on(client, GROUP, "a", topic_id))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_cluster_needs_rights_on_the_group_and_its_subscription() {
    let (cluster, address, _) = one_node(&[TOPIC]).await;
    publish(&address, TOPIC, Some(0), &["secret"]).await;
    let admin = close(&address).await;
    let owner = key(&address, &admin, "owner").await;
    let worker = key(&address, &admin, "worker").await;
    let earliest = [("share.auto.offset.reset", "earliest")];
    assert_eq!(configure(&mut connect_with_key(&address, &admin).await, GROUP, &earliest).await.0, ErrorCode::NONE);
    for (code, named, role, pattern) in [
        (ErrorCode::GROUP_AUTHORIZATION_FAILED, "subscriptions.consume", "subscriber", GROUP),
        (ErrorCode::TOPIC_AUTHORIZATION_FAILED, TOPIC, "reader", TOPIC),
        (ErrorCode::GROUP_AUTHORIZATION_FAILED, "subscriptions.create", "owner", "workers.*"),
    ] {
        let (refused, message) = join_as(&address, &owner).await.err().expect(named);
        assert!(refused == code && message.contains(named), "{refused:?} {message}");
        grant(&address, &admin, "key:owner", role, pattern).await.unwrap();
    }
    let mut member = join_as(&address, &owner).await.ok().unwrap();

    grant(&address, &admin, "key:worker", "subscriber", GROUP).await.unwrap();
    let mut other = Member::on(connect_with_key(&address, &worker).await, GROUP, "a", member.topic_id);
    assert_eq!(other.exchange(&[], 1).await.error_code, ErrorCode::TOPIC_AUTHORIZATION_FAILED);
    assert_eq!(configure(&mut other.client, GROUP, &earliest).await.0, ErrorCode::GROUP_AUTHORIZATION_FAILED);
    grant(&address, &admin, "key:worker", "subscriber", "workers.jobs").await.unwrap();
    assert!(join_as(&address, &worker).await.is_ok(), "a worker needs no role on the topic");
    assert_eq!(member.take(1).await, ["0:secret#1"]);
    assert_eq!(other.acknowledge(&[(0, 0, ACCEPT)]).await, ErrorCode::INVALID_RECORD_STATE, "the same member id");
    cluster.stop().await;
}
