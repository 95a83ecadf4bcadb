//! Rebuilds of damaged replicas: when the old replica's data is used and deleted, and many rebuilds at once.

#![allow(clippy::unwrap_used)]

use quorate_model::{GroupId, ReplicaId};
use quorate_proto::v1;
use quorate_storage::{Fetched, RowOp, StorageError, Table};

use crate::nodes::{self, Cluster, clusters, create, eventually, publish_with_retries};

const GROUP: GroupId = GroupId::new(1);
const MESSAGES: u64 = 70;
/// The index of the log entry that the tests delete. A node doesn't read it when it opens its log, so the loss goes
/// unnoticed at the start.
const INDEX: u64 = 47;

fn replica_on(cluster: &Cluster, node: u64, group: GroupId) -> Option<ReplicaId> {
    cluster.nodes[&node].groups().get(group).map(|open| open.replica())
}

fn has_all(cluster: &Cluster, node: u64) -> bool {
    cluster.nodes[&node].groups().get(GROUP).is_some_and(|open| open.progress().borrow().end.get() >= MESSAGES)
}

/// Starts the rebuild of node 3's replica while that node is down. Then the other nodes, which have verified their
/// data, lose one entry. Returns the stopped cluster and the old replica.
async fn lose_an_entry_during_a_rebuild() -> (Cluster, ReplicaId) {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", 1).await;
    for _ in 0..MESSAGES {
        publish_with_retries(&first, "books", 0, "read").await;
    }
    eventually("all have the messages", async || (1..=3).all(|node| has_all(&cluster, node)).then_some(())).await;
    let replicas = [1, 2, 3].map(|node| replica_on(&cluster, node, GROUP).unwrap());
    cluster.stop_node(3).await;
    let topic = "books".to_owned();
    let request = v1::MoveReplicaRequest { topic, partition: 0, from_node_id: 3, to_node_id: 3, turn_back: false };
    eventually("the rebuild begins", async || clusters(&first).await.move_replica(request.clone()).await.ok()).await;
    for (node, replica) in [1, 2].into_iter().zip(replicas) {
        cluster.stop_node(node).await;
        let storage = cluster.storage(node).await;
        let key = [replica.get(), INDEX].map(u64::to_be_bytes).concat();
        storage.commit(vec![RowOp::Delete { table: Table::Log, key }]).await.unwrap();
        storage.close().await;
    }
    (cluster, replicas[2])
}

/// Stops node 3, and returns whether it has the entry in its old replica.
async fn stop_and_find_old_rows(cluster: &mut Cluster, old: ReplicaId) -> bool {
    cluster.stop_node(3).await;
    let storage = cluster.storage(3).await;
    let found = storage.entry_for_peer(old, INDEX).await;
    storage.close().await;
    found != Fetched::Missing
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_replica_supplies_an_entry_that_the_others_lose_during_its_rebuild() {
    let (mut cluster, old) = lose_an_entry_during_a_rebuild().await;
    for node in 1..=3 {
        cluster.start_node(node).await;
    }
    let is_rebuilt = async || replica_on(&cluster, 3, GROUP).filter(|new| *new != old && has_all(&cluster, 3));
    eventually("the new replica has every message", is_rebuilt).await;
    let third = cluster.place(3).client;
    let maps = cluster.nodes[&1].groups().get(GroupId::METADATA).unwrap().cluster_map().unwrap();
    eventually("the move ends", async || maps.borrow().group(GROUP)?.moving.is_none().then_some(())).await;
    // A node opens new replicas only after it has deleted obsolete ones. So once the new topic is open, the old replica
    // must be gone.
    create(&third, "more", 1).await;
    eventually("node 3 has followed the map", async || replica_on(&cluster, 3, GroupId::new(2))).await;
    assert!(!stop_and_find_old_rows(&mut cluster, old).await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nearly_full_disk_deletes_the_old_replica_before_the_rebuild_ends() {
    let (mut cluster, old) = lose_an_entry_during_a_rebuild().await;
    // With a full disk the node accepts no messages, so the rebuild can't end.
    cluster.fill_disks(&[3], Some(1_000));
    for node in 1..=3 {
        cluster.start_node(node).await;
    }
    let is_replaced = async || replica_on(&cluster, 3, GROUP).filter(|new| *new != old);
    eventually("the new replica is open", is_replaced).await;
    assert!(!stop_and_find_old_rows(&mut cluster, old).await);
    cluster.stop().await;
}

/// A node rebuilds only four replicas at a time, so this takes several rounds.
#[tokio::test(flavor = "multi_thread")]
async fn many_damaged_replicas_of_one_node_are_all_rebuilt() {
    const PARTITIONS: u32 = 14;
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", PARTITIONS).await;
    for partition in 0..PARTITIONS {
        publish_with_retries(&first, "books", partition, "before").await;
    }
    let groups = || (1..=u64::from(PARTITIONS)).map(GroupId::new);
    let all_open = async || groups().map(|group| replica_on(&cluster, 3, group)).collect::<Option<Vec<_>>>();
    let damaged = eventually("node 3 has all partitions", all_open).await;
    cluster.stop_node(3).await;
    let storage = cluster.storage(3).await;
    for replica in damaged {
        storage.give_up(replica, &StorageError::Hole { replica, expected: 3 }).await.unwrap();
    }
    storage.close().await;

    cluster.start_node(3).await;
    nodes::ready(&cluster.place(3).client).await;
    let has_message =
        |group| cluster.nodes[&3].groups().get(group).is_some_and(|it| it.progress().borrow().end.get() == 1);
    eventually("node 3 has every message again", async || groups().all(has_message).then_some(())).await;
    cluster.stop().await;
}
