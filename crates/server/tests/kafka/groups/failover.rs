//! Consumer groups keep their members and offsets when their coordinator fails.

use quorate_kafka_wire::messages::OffsetCommitRequest;
use quorate_kafka_wire::{ErrorCode, Field};
use quorate_model::coordinator::GROUPS_TOPIC;
use quorate_proto::v1;

use super::{Member, at_coordinator, describe, fetch_offsets, single_node};
use crate::kafka::connect;
use crate::nodes::{Cluster, create, eventually, ready, topics};

const GROUP: &str = "billing";

/// Expects that a member still has its generation and assignment, and that its group has the offset.
async fn assert_unchanged(cluster: &Cluster, member: &Member, offset: i64) {
    assert_eq!(at_coordinator(cluster, GROUP, 4, &member.heartbeat()).await.1.error_code, ErrorCode::NONE);
    let group = at_coordinator(cluster, GROUP, 5, &describe(GROUP)).await.1.groups.remove(0);
    assert_eq!((&*group.group_state, &*group.members[0].member_assignment), ("Stable", member.id.as_bytes()));
    let (_, fetched) = at_coordinator(cluster, GROUP, 7, &fetch_offsets(GROUP, &[("orders", 0)])).await;
    assert_eq!(fetched.topics[0].partitions[0].committed_offset, offset);
}

async fn commit(cluster: &Cluster, request: &OffsetCommitRequest) -> u64 {
    let (node, response) = at_coordinator(cluster, GROUP, 8, request).await;
    assert_eq!(response.first_error(), ErrorCode::NONE);
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_the_coordinator_causes_no_rebalance_and_loses_no_offset() {
    let mut cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "orders", 1).await;
    let outsider = Member::outsider(GROUP);
    let member = outsider.after(&at_coordinator(&cluster, GROUP, 3, &outsider.join()).await.1);
    assert_eq!(at_coordinator(&cluster, GROUP, 3, &member.sync(&[&member])).await.1.error_code, ErrorCode::NONE);
    let lost = commit(&cluster, &member.commit(&[("orders", 0, 1)])).await;
    let elsewhere = connect(&cluster.place(lost % 3 + 1).client).await.call(4, &member.heartbeat()).await.unwrap();
    assert_eq!(elsewhere.error_code, ErrorCode::NOT_COORDINATOR);

    cluster.stop_node(lost).await;
    assert_unchanged(&cluster, &member, 1).await;

    // Commit so much that the coordinator's log is purged while the stopped node is away. That node must then catch up
    // from a snapshot.
    let mut large = member.commit(&[("orders", 0, 2); 100]);
    large.topics.iter_mut().for_each(|topic| topic.partitions[0].committed_metadata = Some("x".repeat(4_096)));
    for _ in 0..12 {
        commit(&cluster, &large).await;
    }
    let purged = |cluster: &Cluster, node| cluster.nodes[&node].groups().list().iter().any(is_cut);
    eventually("the log is cut", async || cluster.nodes.keys().all(|node| purged(&cluster, *node)).then_some(())).await;
    cluster.start_node(lost).await;
    eventually("the node has the snapshot", async || purged(&cluster, lost).then_some(())).await;

    let second = commit(&cluster, &member.commit(&[("orders", 0, 3)])).await;
    cluster.stop_node(second).await;
    assert_unchanged(&cluster, &member, 3).await;
    cluster.stop().await;
}

/// Whether a replica has consumer groups, and has purged a part of its log.
fn is_cut(replica: &quorate_consensus::RaftGroup) -> bool {
    replica.marks().purged.is_some() && replica.look(|machine| machine.coordinator().bytes() > 0) == Some(true)
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_survive_a_restart_and_get_more_replicas_as_nodes_join() {
    let (mut cluster, mut client) = single_node().await;
    let member = super::join_alone(&mut client, GROUP).await;
    commit(&cluster, &member.commit(&[("orders", 0, 4)])).await;
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    ready(&cluster.place(1).client).await;
    assert_unchanged(&cluster, &member, 4).await;

    cluster.join().await;
    let mut topics = topics(&cluster.place(1).client).await;
    eventually("the system topic follows the nodes", async || {
        let request = v1::GetTopicRequest { name: GROUPS_TOPIC.to_owned() };
        let topic = topics.get_topic(request).await.ok()?.into_inner().topic?;
        (topic.replication_factor == Some(2)).then_some(())
    })
    .await;
    assert_unchanged(&cluster, &member, 4).await;
    cluster.stop().await;
}
