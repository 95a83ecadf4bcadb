//! Nodes join, are drained, replaced and removed, while messages are published and read.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::nodes::stream::{self, Stream};
use crate::nodes::{
    self, Cluster, TEST_TIMEOUT, clusters, create, publish_at_least_once, publish_with_retries, read_from, refusal,
    texts, watch_until,
};
use bytes::Bytes;
use quorate_model::{GroupId, ReplicaId};
use quorate_proto::v1;
use quorate_proto::v1::position::Position;
use quorate_proto::v1::read_response::Content;
use quorate_storage::{Checkpoint, EntryId, RowOp, StateStore, Storage, StorageError, Table};

/// For each partition of a topic, the nodes that have its replicas.
fn holders(map: &v1::ClusterMap, topic: &str) -> Vec<Vec<u64>> {
    let topic = map.topics.iter().find(|it| it.name == topic).unwrap();
    topic.partitions.iter().map(|partition| partition.replica_node_ids.clone()).collect()
}

fn replicas_on(map: &v1::ClusterMap, topic: &str, node: u64) -> usize {
    holders(map, topic).iter().filter(|nodes| nodes.contains(&node)).count()
}

/// Waits until no replica is moving or missing.
async fn settled(address: &str) -> v1::GetStatusResponse {
    let wait = async {
        loop {
            let status = clusters(address).await.get_status(v1::GetStatusRequest {}).await.unwrap().into_inner();
            if status.conditions.is_empty() {
                return status;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("the cluster settles")
}

pub(crate) async fn drain(address: &str, node_id: u64, successor_node_id: u64) {
    let request = v1::DrainNodeRequest { node_id, successor_node_id, cancel: false };
    clusters(address).await.drain_node(request).await.unwrap();
}

pub(crate) async fn remove(address: &str, node_id: u64) -> Result<(), tonic::Status> {
    clusters(address).await.remove_node(v1::RemoveNodeRequest { node_id }).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_receives_replicas_and_is_removed_completely() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", 8).await;
    for partition in 0..8 {
        publish_with_retries(&first, "books", partition, "before").await;
    }
    let newcomer = cluster.join().await;
    assert_eq!(newcomer.id, 4);
    let map = watch_until(&newcomer.client, |map| replicas_on(map, "books", 4) >= 5).await;
    assert!(replicas_on(&map, "books", 4) <= 7, "its share, and no more: {:?}", holders(&map, "books"));
    for partition in 0..8 {
        publish_with_retries(&newcomer.client, "books", partition, "after").await;
    }
    settled(&first).await;

    // A node that holds replicas can't be removed, but it can restart.
    let refused = remove(&first, 4).await.unwrap_err();
    assert_eq!(refusal(&refused).1, "NODE_IN_USE");
    cluster.stop_node(4).await;
    cluster.start_node(4).await;
    nodes::ready(&newcomer.client).await;
    assert_eq!(read_from(&newcomer.client, "books", None).await.unwrap().len(), 16);

    drain(&first, 4, 0).await;
    watch_until(&first, |map| replicas_on(map, "books", 4) == 0).await;
    settled(&first).await;
    remove(&first, 4).await.unwrap();
    let failure = tokio::time::timeout(TEST_TIMEOUT, cluster.nodes[&4].failed()).await.expect("it hears of it");
    assert_eq!(failure.reason.as_str(), "NODE_REMOVED");
    cluster.stop_node(4).await;
    let refused = cluster.try_start(4, &[]).await.err().expect("its number is never used again").to_string();
    assert!(refused.contains("none of this cluster"), "{refused}");
    assert_eq!(read_from(&first, "books", None).await.unwrap().len(), 16);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_node_is_replaced_in_partitions_and_the_metadata_group() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", 4).await;
    for partition in 0..4 {
        publish_with_retries(&first, "books", partition, "before").await;
    }
    cluster.stop_node(3).await;
    let newcomer = cluster.join().await;
    drain(&first, 3, 4).await;
    watch_until(&first, |map| replicas_on(map, "books", 3) == 0 && replicas_on(map, "books", 4) == 4).await;
    let is_voter = |map: &v1::ClusterMap| map.nodes.iter().any(|node| node.node_id == 4 && node.metadata_voter);
    watch_until(&newcomer.client, is_voter).await;
    remove(&first, 3).await.unwrap();

    // The replaced node can do no harm if it restarts with its old disk.
    let refused = cluster.try_start(3, &[]).await.unwrap();
    let failure = tokio::time::timeout(TEST_TIMEOUT, refused.failed()).await.expect("it isn't wanted any more");
    assert_eq!(failure.reason.as_str(), "NODE_REMOVED", "{failure}");
    refused.shutdown().await;

    // The new node and one initial voter form a majority of every Raft group.
    cluster.stop_node(1).await;
    let second = cluster.place(2).client;
    for partition in 0..4 {
        publish_with_retries(&second, "books", partition, "after").await;
    }
    create(&newcomer.client, "more", 1).await;
    assert_eq!(read_from(&newcomer.client, "books", None).await.unwrap().len(), 8);
    cluster.stop().await;
}

/// The leader's node announces its leadership only when that changes, and nothing changes after the move. So a node
/// that forgot the leader along with its replica would never learn it again.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_knows_the_leader_of_a_partition_after_its_own_replica_has_moved_away() {
    let cluster = Cluster::start_with_voters(4, 3).await;
    let first = cluster.place(1).client;
    let group = GroupId::new(1);
    create(&first, "books", 1).await;
    let leader = |map: &v1::ClusterMap| map.topics.first().map_or(0, |topic| topic.partitions[0].leader_node_id);
    let map = watch_until(&first, |map| leader(map) != 0).await;
    let before = holders(&map, "books").remove(0);
    let from_node_id = *before.iter().find(|node| **node != leader(&map)).unwrap();
    let to_node_id = (1..=4).find(|node| !before.contains(node)).unwrap();
    let address = cluster.place(from_node_id).client;
    let groups = cluster.nodes[&from_node_id].groups();
    // When the last handle of a replica is dropped, the node forgets the replica's leader. This handle delays that
    // until the move is over.
    let replica = nodes::eventually("the replica opens", async || groups.get(group)).await;

    let request = v1::MoveReplicaRequest { topic: "books".to_owned(), from_node_id, to_node_id, ..Default::default() };
    nodes::eventually("the move begins", async || clusters(&first).await.move_replica(request.clone()).await.ok())
        .await;
    nodes::eventually("the replica closes", async || groups.get(group).is_none().then_some(())).await;
    settled(&first).await;
    watch_until(&address, |map| leader(map) != 0).await;

    let mut leadership = replica.watch_leadership();
    drop(replica);
    let dropped = async { while leadership.changed().await.is_ok() {} };
    tokio::time::timeout(TEST_TIMEOUT, dropped).await.expect("the last handle is dropped");
    let map = watch_until(&address, |map| leader(map) != 0).await;
    assert_ne!(leader(&map), from_node_id);
    cluster.stop().await;
}

async fn replica_of(storage: &Storage, group: GroupId) -> ReplicaId {
    let replicas = storage.replicas_with_groups().await.unwrap();
    replicas.into_iter().find(|(_, noted)| *noted == Some(group)).unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_partition_and_metadata_replicas_are_rebuilt() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    let third = cluster.place(3).client;
    create(&first, "books", 2).await;
    for partition in 0..2 {
        publish_with_retries(&first, "books", partition, "before").await;
    }
    cluster.stop_node(3).await;
    let storage = cluster.storage(3).await;
    let damaged = [replica_of(&storage, GroupId::METADATA).await, replica_of(&storage, GroupId::new(1)).await];
    for replica in damaged {
        let lost = Checkpoint {
            last_applied: Some(EntryId { term: 1, index: 1_000_000 }),
            membership: Bytes::new(),
            machine: Bytes::new(),
        };
        StateStore::new(&storage, replica).save_checkpoint(&lost);
    }
    // Simulate a replica that Raft found damaged before the restart.
    let given_up = replica_of(&storage, GroupId::new(2)).await;
    storage.give_up(given_up, &StorageError::Hole { replica: given_up, expected: 3 }).await.unwrap();
    storage.close().await;

    // The node is ready once it has all its assigned replicas again. The rebuilt replicas have new ids.
    cluster.start_node(3).await;
    nodes::ready(&third).await;
    let has_metadata = async {
        while cluster.nodes[&3].groups().get(GroupId::METADATA).is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, has_metadata).await.expect("the metadata comes back");
    settled(&first).await;
    // The rebuilt node and one other form a majority.
    cluster.stop_node(1).await;
    for partition in 0..2 {
        publish_with_retries(&third, "books", partition, "after").await;
    }
    create(&third, "more", 1).await;
    assert_eq!(read_from(&third, "books", None).await.unwrap().len(), 4);
    cluster.stop_node(3).await;
    let storage = cluster.storage(3).await;
    let left = storage.list_replicas().await.unwrap();
    assert!(!damaged.iter().chain([&given_up]).any(|damaged| left.contains(damaged)), "what was damaged is gone");
    storage.close().await;
    cluster.stop().await;
}

/// Starts rebuilding a node's replica of a partition of `books`, as soon as the other replicas allow it.
async fn rebuild(address: &str, partition: u32, node: u64) {
    let topic = "books".to_owned();
    let request = v1::MoveReplicaRequest { topic, partition, from_node_id: node, to_node_id: node, turn_back: false };
    let accepted = async || {
        let answer = clusters(address).await.move_replica(request.clone()).await;
        answer.inspect_err(|refused| assert_eq!(refusal(refused).1, "MOVE_REFUSED", "{refused}")).ok()
    };
    nodes::eventually("the other replicas are sound", accepted).await;
}

/// Stops the cluster with the leader of `group` last, marks that replica as damaged, and expects the group to recover
/// after the restart.
async fn restart_with_a_damaged_leader(group: GroupId) {
    let mut cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "books", 1).await;
    publish_with_retries(&cluster.place(1).client, "books", 0, "before").await;
    let maps = cluster.nodes[&1].groups().get(GroupId::METADATA).unwrap().cluster_map().unwrap();
    // Wait for the preferred leader. Any other leader would transfer its leadership while the nodes stop.
    let leader = nodes::eventually("all replicas follow the preferred leader", async || {
        let preferred = maps.borrow().group(group)?.preferred_leader()?;
        let mut leaders = cluster.nodes.values().map(|node| node.groups().get(group)?.leadership().leader);
        leaders.all(|leader| leader == Some(preferred)).then_some(preferred.node.get())
    })
    .await;
    for id in (1..=3).filter(|id| *id != leader).chain([leader]) {
        cluster.stop_node(id).await;
    }
    let storage = cluster.storage(leader).await;
    let damaged = replica_of(&storage, group).await;
    storage.give_up(damaged, &StorageError::Hole { replica: damaged, expected: 3 }).await.unwrap();
    storage.close().await;

    // Start the former leader's node first, so that the other nodes never see it as down.
    for id in [leader].into_iter().chain((1..=3).filter(|id| *id != leader)) {
        cluster.start_node(id).await;
    }
    let address = cluster.place(leader).client;
    nodes::ready(&address).await;
    let is_rebuilt = async || cluster.nodes[&leader].groups().get(group).filter(|open| open.replica() != damaged);
    nodes::eventually("the replica is rebuilt", is_rebuilt).await;
    settled(&address).await;
    publish_with_retries(&address, "books", 0, "after").await;
    assert_eq!(texts(&read_from(&address, "books", None).await.unwrap()), ["before", "after"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_replaces_a_leader_that_restarts_with_a_damaged_replica() {
    restart_with_a_damaged_leader(GroupId::new(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metadata_group_replaces_a_leader_that_restarts_with_a_damaged_replica() {
    restart_with_a_damaged_leader(GroupId::METADATA).await;
}

/// A node adds four replicas at a time. All four are damaged before they become voters.
#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_are_damaged_while_they_join_are_rebuilt_again() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", 4).await;
    for partition in 0..4 {
        publish_with_retries(&first, "books", partition, "before").await;
    }
    cluster.stop_node(3).await;
    for partition in 0..4 {
        publish_with_retries(&first, "books", partition, "meanwhile").await;
        rebuild(&first, partition, 3).await;
    }
    let maps = cluster.nodes[&1].groups().get(GroupId::METADATA).unwrap().cluster_map().unwrap();
    let damaged = nodes::eventually("four replicas join", async || {
        let joining: Vec<_> = maps.borrow().groups().filter_map(|state| Some(state.moving?.joining?.id)).collect();
        (joining.len() == 4).then_some(joining)
    })
    .await;
    let storage = cluster.storage(3).await;
    for replica in damaged {
        storage.give_up(replica, &StorageError::Hole { replica, expected: 3 }).await.unwrap();
    }
    storage.close().await;

    cluster.start_node(3).await;
    let is_rebuilt = async || {
        let has_both = |id| {
            cluster.nodes[&3].groups().get(GroupId::new(id)).is_some_and(|it| it.progress().borrow().end.get() == 2)
        };
        let map = maps.borrow();
        let is_complete = map.groups().all(|state| state.replicas.len() == 3 && state.moving.is_none());
        (is_complete && (1..=4).all(has_both)).then_some(())
    };
    nodes::eventually("node 3 has every partition again", is_rebuilt).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_found_by_a_reader_rebuilds_the_replica_without_a_restart() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    let third = cluster.place(3).client;
    create(&first, "books", 1).await;
    // Publish enough entries to complete a block of the offset index.
    for _ in 0..70 {
        publish_with_retries(&first, "books", 0, "read").await;
    }
    let has_all = |id| cluster.nodes[&id].groups().get(GroupId::new(1)).unwrap().progress().borrow().end.get() >= 70;
    nodes::eventually("all replicas have the messages", async || (1..=3).all(has_all).then_some(())).await;
    for id in 1..=3 {
        cluster.stop_node(id).await;
    }
    // Node 3 loses its offset index, so its replica must be rebuilt. Nodes 1 and 2 lose one log entry, so the damaged
    // replica has the only copy of that entry.
    let mut damaged = ReplicaId::new(0);
    for id in 1..=3 {
        let storage = cluster.storage(id).await;
        damaged = replica_of(&storage, GroupId::new(1)).await;
        let [from, to] = [damaged.get(), damaged.get() + 1].map(|replica| replica.to_be_bytes().to_vec());
        let loss = match id {
            3 => RowOp::DeleteRange { table: Table::Index, from, to },
            _ => RowOp::Delete { table: Table::Log, key: [from, 47_u64.to_be_bytes().to_vec()].concat() },
        };
        storage.commit(vec![loss]).await.unwrap();
        storage.close().await;
    }

    // The damage isn't detected at startup.
    for id in 1..=3 {
        cluster.start_node(id).await;
    }
    nodes::ready(&third).await;
    let read_here = async || {
        let consistency = v1::Consistency::Local.into();
        let request =
            v1::ReadRequest { topic: "books".to_owned(), stop_at_end: true, consistency, ..Default::default() };
        nodes::read(&third, request).await
    };
    nodes::eventually("another replica takes its place", async || {
        if cluster.nodes[&3].groups().get(GroupId::new(1)).is_some_and(|group| group.replica() != damaged) {
            return Some(());
        }
        if let Err(refused) = read_here().await {
            assert_eq!(refusal(&refused).1, "CORRUPT_LOG");
        }
        None
    })
    .await;
    settled(&first).await;
    assert_eq!(read_here().await.unwrap().len(), 70);
    cluster.stop().await;
}

/// Raft messages from the old leader may arrive after its replica is removed. Followers must not accept it as leader
/// again.
#[tokio::test(flavor = "multi_thread")]
async fn rebuilding_the_leaders_replica_elects_another_leader() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    let rounds: Vec<String> = (0..8).map(|round| round.to_string()).collect();
    for round in &rounds {
        let map = watch_until(&address, |map| map.topics[0].partitions[0].leader_node_id != 0).await;
        let leader = map.topics[0].partitions[0].leader_node_id;
        rebuild(&address, 0, leader).await;
        publish_at_least_once(&address, "books", 0, round).await;
        settled(&address).await;
    }
    let mut read = texts(&read_from(&address, "books", None).await.unwrap());
    read.dedup();
    assert_eq!(read, rounds);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_membership_changes_are_refused_with_a_reason() {
    let cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", 1).await;
    let mut asked = clusters(&first).await;
    let drain = |node_id| v1::DrainNodeRequest { node_id, successor_node_id: 0, cancel: false };
    let refused = asked.drain_node(drain(2)).await.unwrap_err();
    let (_, reason, facts) = refusal(&refused);
    assert_eq!(
        (reason.as_str(), facts["topic"].as_str(), facts["nodes_left"].as_str()),
        ("TOO_FEW_NODES", "books", "2")
    );
    assert_eq!(refusal(&asked.drain_node(drain(9)).await.unwrap_err()).1, "NODE_NOT_FOUND");
    let request = |from_node_id, to_node_id| v1::MoveReplicaRequest {
        topic: "books".to_owned(),
        from_node_id,
        to_node_id,
        ..Default::default()
    };
    for (from, to, reason) in
        [(1, 2, "MOVE_REFUSED"), (7, 0, "NODE_NOT_FOUND"), (1, 7, "NODE_NOT_FOUND"), (0, 0, "INVALID_ARGUMENT")]
    {
        let refused = asked.move_replica(request(from, to)).await.unwrap_err();
        assert_eq!(refusal(&refused).1, reason, "from {from} to {to}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_streams_read_and_deliver_added_partitions() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    let subscription = v1::Subscription { name: "shelf".to_owned(), topic: "books".to_owned(), ..Default::default() };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
    nodes::subscriptions(&address).await.create_subscription(request).await.unwrap();
    let mut deliveries = Stream::open(&address, "shelf", 10).await;
    let latest = nodes::position(Position::Latest(v1::position::Latest {}));
    let request = v1::ReadRequest { topic: "books".to_owned(), start: latest, ..Default::default() };
    let mut responses = nodes::reader(&address).await.read(request).await.unwrap().into_inner();

    nodes::grow(&address, "books", 3).await;
    for partition in 0..3 {
        publish_with_retries(&address, "books", partition, &format!("in {partition}")).await;
    }

    let delivered = stream::texts(&deliveries.at_least(3).await);
    let mut read = BTreeSet::new();
    while read.len() < 3 {
        let response = tokio::time::timeout(TEST_TIMEOUT, responses.message()).await.expect("all are read").unwrap();
        let Some(Content::Messages(v1::read_response::Messages { messages })) = response.unwrap().content else {
            panic!("only messages come")
        };
        read.extend(texts(&messages));
    }
    assert_eq!(delivered, BTreeSet::from(["in 0", "in 1", "in 2"].map(str::to_owned)));
    assert_eq!(read, delivered);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_gets_its_leadership_back_only_after_it_has_been_up_for_some_seconds() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", 1).await;
    publish_with_retries(&first, "books", 0, "a").await;
    let led_by = |map: &v1::ClusterMap| map.topics[0].partitions[0].leader_node_id;
    let map = watch_until(&first, |map| led_by(map) != 0).await;
    let [preferred, next, _] = map.topics[0].partitions[0].replica_node_ids[..] else { panic!("three replicas") };
    let other = cluster.place(next).client;

    // Wait until the next replica leads. During a transfer between the other two replicas, any replica with the whole
    // log could win an election, including the restarted one.
    cluster.stop_node(preferred).await;
    watch_until(&other, |map| led_by(map) == next).await;
    cluster.start_node(preferred).await;

    // A second restart halfway through the waiting period starts the period again.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    cluster.stop_node(preferred).await;
    watch_until(&other, |map| led_by(map) == next).await;
    let begun = Instant::now();
    cluster.start_node(preferred).await;
    watch_until(&other, |map| led_by(map) == preferred).await;
    // The wait matters: a transfer to a replica that isn't ready would leave the partition without a leader for
    // seconds.
    assert!(begun.elapsed() >= Duration::from_secs(4), "it leads after {:?}", begun.elapsed());
    cluster.stop().await;
}
