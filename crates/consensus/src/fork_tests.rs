//! Replicas whose logs have forked, because nodes were restored from snapshots of different ages.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use quorate_model::{MachineKind, NodeId, Offset, PartitionCommand};
use quorate_proto::internal::Comparison;
use quorate_storage::{Completion, EntryId, EntryKind, RaftLog, TailCacheLimits};
use tokio::time::timeout;

use crate::cluster_tests::{
    Cluster, GROUP, NODES, PARTITION, TEST_TIMEOUT, append, contents, eventually, replica_of, wait_until_end,
};

/// Publishes, and waits until the running nodes have stored that the message is committed.
async fn publish(cluster: &Cluster, text: &str) {
    let offset = cluster.publish(cluster.leader().await, text).await.unwrap();
    for node in cluster.nodes.keys() {
        wait_until_end(&cluster.group(*node), offset.get() + 1).await;
        cluster.storage_of(*node).commit(Vec::new()).await.unwrap();
    }
}

/// Restarts nodes 1 and 2 on snapshots of their disks, which lack the last `terms` terms and the message `newer`. Node
/// 3 has that message, and stays down. `without` names the nodes for which the first election doesn't wait.
async fn restored(terms: usize, without: Option<BTreeSet<NodeId>>) -> Cluster {
    let mut cluster = Cluster::start().await;
    publish(&cluster, "older").await;
    let snapshots = [1, 2].map(|node| (node, cluster.disks[&node].snapshot()));
    for _ in 0..terms {
        eventually("a transfer", async || cluster.group(cluster.leader().await).transfer_leader(None).await.is_ok())
            .await;
    }
    publish(&cluster, "newer").await;
    NODES.into_iter().for_each(|node| cluster.kill(node));
    cluster.disks.extend(snapshots);
    cluster.accepts_older = true;
    cluster.restored_without = without;
    for node in [1, 2] {
        cluster.start_node(node, 100 + node).await;
    }
    cluster
}

async fn compare(cluster: &Cluster, by: u64) -> Comparison {
    let compared = async {
        let mut comparison = Comparison::default();
        while !comparison.is_finished {
            let next = cluster.nodes[&by].groups.compare(GROUP, replica_of(by), comparison).await;
            comparison = next.filter(|next| next.unchecked_node_ids.is_empty()).unwrap_or_default();
            tokio::task::yield_now().await;
        }
        comparison
    };
    timeout(TEST_TIMEOUT, compared).await.expect("the replicas can't be compared")
}

/// Checks that the diverged copy of node 3 has the message `kept`.
async fn assert_kept(cluster: &Cluster, kept: &str) {
    let storage = cluster.storage_of(3);
    let copy = RaftLog::open(storage, storage.diverged_copies()[0].id, TailCacheLimits::default()).await.unwrap();
    assert!(copy.read(0..u64::MAX, u64::MAX).await.unwrap().iter().any(|entry| entry.body == append(kept)));
}

/// Waits until node 3 is rebuilt with the messages `expected`, and checks that the diverged copy of its old log has the
/// message `kept`.
async fn assert_rebuilt(cluster: &Cluster, expected: &[&str], kept: &str) {
    let group = cluster.group(3);
    let storage = cluster.storage_of(3);
    eventually("node 3 is rebuilt", async || !storage.diverged_copies().is_empty() && !group.differs()).await;
    for node in NODES {
        wait_until_end(&cluster.group(node), expected.len() as u64).await;
        assert_eq!(contents(&cluster.group(node)).await, expected, "node {node}");
        assert_eq!(cluster.storage_of(node).diverged_copies().len(), usize::from(node == 3));
    }
    assert_kept(cluster, kept).await;
    assert_eq!(compare(cluster, 3).await.differing_node_ids, [0; 0]);
    assert!(!group.may_elect(Some(EntryId { term: 0, index: 0 })).await, "it votes for a log without its entries");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_election_after_a_restore_waits_for_the_node_with_the_newest_data() {
    let mut cluster = restored(0, Some(BTreeSet::new())).await;
    eventually("a connection", async || cluster.nodes[&1].groups.reachable(NodeId::new(2))).await;
    let last = cluster.group(1).running().log.bounds().last;
    assert!(!cluster.group(1).may_elect(last).await, "the older majority elects a leader");
    cluster.start_node(3, 103).await;
    publish(&cluster, "afterwards").await;
    for node in NODES {
        assert_eq!(contents(&cluster.group(node)).await, ["older", "newer", "afterwards"]);
        assert_eq!(cluster.storage_of(node).diverged_copies(), []);
    }
    // Later elections need only a majority.
    cluster.kill(cluster.leader().await);
    publish(&cluster, "last").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_a_restore_did_not_wait_for_is_rebuilt_when_it_returns_with_later_terms() {
    let mut cluster = restored(5, Some([NodeId::new(3)].into())).await;
    publish(&cluster, "afterwards").await;
    cluster.start_node(3, 103).await;
    assert_rebuilt(&cluster, &["older", "afterwards"], "newer").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_a_restore_did_not_wait_for_keeps_its_log_even_if_the_others_have_purged_theirs() {
    let mut cluster = restored(0, Some([NodeId::new(3)].into())).await;
    for text in ["first", "second", "third"] {
        publish(&cluster, text).await;
    }
    for command in [PartitionCommand::CloseSegment, PartitionCommand::TrimTo { offset: Offset::new(4) }] {
        cluster.group(cluster.leader().await).propose(command.encode()).await.unwrap();
    }
    publish(&cluster, "afterwards").await;
    eventually("the logs are purged", async || cluster.group(1).is_purged() && cluster.group(2).is_purged()).await;

    cluster.start_node(3, 103).await;
    let group = cluster.group(3);
    let storage = cluster.storage_of(3);
    eventually("node 3 is rebuilt", async || !storage.diverged_copies().is_empty() && !group.differs()).await;
    wait_until_end(&group, 5).await;

    assert_eq!(contents(&group).await, ["afterwards"]);
    assert_eq!(storage.diverged_copies().len(), 1);
    assert_kept(&cluster, "newer").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_does_not_confirm_entries_that_differ_from_its_committed_ones() {
    let mut cluster = restored(0, None).await;
    publish(&cluster, "afterwards").await;
    cluster.start_node(3, 103).await;
    assert_rebuilt(&cluster, &["older", "afterwards"], "newer").await;
}

/// Restarts node 3 with the text `forged` in place of the first message, under the same entry id.
async fn forge_first_message(cluster: &mut Cluster) {
    cluster.kill(3);
    let storage = cluster.disks[&3].open("simulated".as_ref()).unwrap();
    let log = RaftLog::open(&storage, replica_of(3).id, TailCacheLimits::default()).await.unwrap();
    let mut entries = log.read(0..u64::MAX, u64::MAX).await.unwrap();
    entries.iter_mut().find(|entry| entry.kind == EntryKind::Command).unwrap().body = append("forged");
    log.truncate_after(None);
    log.append(entries, Completion::None);
    storage.close().await;
    cluster.start_node(3, 103).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_does_not_continue_after_an_entry_with_the_same_id_and_other_content() {
    let mut cluster = Cluster::start().await;
    publish(&cluster, "first").await;
    forge_first_message(&mut cluster).await;
    // The rebuild changes the term, so the outcome may be unknown.
    let _ = cluster.group(cluster.leader().await).propose(PartitionCommand::CloseSegment.encode()).await;
    assert_rebuilt(&cluster, &["first"], "forged").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_comparison_finds_a_differing_old_entry_on_the_leader_and_rebuilds_it() {
    let mut cluster = Cluster::start().await;
    for text in ["first", "second", "third", "fourth"] {
        publish(&cluster, text).await;
    }
    forge_first_message(&mut cluster).await;
    let transfer = async || cluster.group(cluster.leader().await).transfer_leader(Some(replica_of(3).id)).await.is_ok();
    eventually("node 3 leads", transfer).await;
    let found = compare(&cluster, 3).await;
    assert_eq!((found.differing_node_ids, found.is_rebuilt), (vec![3], true));
    assert_rebuilt(&cluster, &["first", "second", "third", "fourth"], "forged").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_differing_state_is_reported_until_a_comparison_finds_it_equal() {
    let mut cluster = Cluster::start().await;
    publish(&cluster, "first").await;
    *cluster.group(2).published().machine() = quorate_model::Machine::new(MachineKind::Partition(PARTITION));
    for by in NODES {
        let found = compare(&cluster, by).await;
        assert_eq!((found.differing_node_ids, found.differing_index, found.is_rebuilt), (vec![2], None, false));
    }
    cluster.storage_of(2).commit(Vec::new()).await.unwrap();
    cluster.kill(2);
    cluster.start_node(2, 102).await;
    assert_eq!(NODES.map(|node| cluster.group(node).differs()), [false, true, false]);
    // The restart has replayed the log.
    assert_eq!(compare(&cluster, 1).await.differing_node_ids, [0; 0]);
    assert!(!cluster.group(2).differs());
}

#[tokio::test(flavor = "multi_thread")]
async fn comparisons_find_no_difference_while_messages_are_published() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let publishing = async {
        loop {
            let _ = cluster.publish(leader, "load").await;
        }
    };
    let comparing = async {
        for by in NODES.repeat(5) {
            assert_eq!(compare(&cluster, by).await.differing_node_ids, [0; 0]);
        }
    };
    tokio::select! {
        () = publishing => {}
        () = comparing => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_follower_of_an_idle_group_is_rebuilt() {
    let mut cluster = Cluster::start().await;
    for text in ["first", "second", "third", "fourth"] {
        publish(&cluster, text).await;
    }
    forge_first_message(&mut cluster).await;
    compare(&cluster, 1).await;
    assert_rebuilt(&cluster, &["first", "second", "third", "fourth"], "forged").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_differing_old_entry_is_rebuilt_instead_of_the_follower_that_agrees_with_the_majority() {
    let mut cluster = Cluster::start().await;
    publish(&cluster, "first").await;
    cluster.kill(2);
    for text in ["second", "third", "fourth"] {
        publish(&cluster, text).await;
    }
    forge_first_message(&mut cluster).await;
    let transfer = async || cluster.group(cluster.leader().await).transfer_leader(Some(replica_of(3).id)).await.is_ok();
    eventually("node 3 leads", transfer).await;
    cluster.start_node(2, 102).await;
    assert_rebuilt(&cluster, &["first", "second", "third", "fourth"], "forged").await;
}
