//! Log purging: every replica purges at the same index, a returning follower reaches the same state, and only trimmed
//! entries are purged.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, RaftLogReader};
use quorate_model::{
    Command as ModelCommand, FEATURE_LEVEL, MachineKind, MetaCommand, NodeCommand, NodeId, NodeInfo, Offset,
    PartitionCommand, ReplicaId, Reply, Retention,
};
use quorate_storage::{
    Completion, EntryId, EntryKind, LogEntry, RaftLog, RowOp, SimDisk, StateStore, Storage, Table, TailCacheLimits,
};

use crate::apply::{Published, StateMachine};
use crate::cluster_tests::{
    Cluster, GROUP, NODES, PARTITION, TEST_TIMEOUT, append, contents, replica_of, wait_until_end,
};
use crate::log_store::LogStore;
use crate::snapshot::{PurgeLimit, PurgePoint};
use crate::{RaftGroup, ReadError};

impl Cluster {
    async fn publish_many(&self, node: u64, numbers: std::ops::Range<u64>) {
        for n in numbers {
            assert_eq!(self.publish(node, &format!("r{n}")).await.unwrap(), Offset::new(n));
        }
    }

    /// Proposes a retention command, and returns the new log start.
    async fn retain(&self, node: u64, command: PartitionCommand) -> u64 {
        let command = ModelCommand::Partition(command).encode();
        match self.group(node).propose(command).await.unwrap() {
            Reply::LogStart(offset) => offset.get(),
            other => panic!("unexpected reply {other:?}"),
        }
    }

    async fn mark(&self, node: u64) {
        self.retain(node, PartitionCommand::CloseSegment).await;
    }

    async fn trim(&self, node: u64, to: u64) -> u64 {
        self.retain(node, PartitionCommand::TrimTo { offset: Offset::new(to) }).await
    }

    /// The index up to which a node's log is purged on disk.
    async fn purged(&self, node: u64) -> Option<u64> {
        let storage = self.storage_of(node);
        storage.commit(Vec::new()).await.unwrap();
        let log = RaftLog::open(storage, replica_of(node).id, TailCacheLimits::default()).await.unwrap();
        log.bounds().purged.map(|id| id.index)
    }

    async fn wait_until_purged_beyond(&self, node: u64, before: Option<u64>) -> u64 {
        let cut = async {
            loop {
                if let Some(purged) = self.purged(node).await.filter(|purged| Some(*purged) > before) {
                    return purged;
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, cut).await.expect("the log is not cut")
    }
}

/// The encoded state of the replica `group`, once it has applied as many entries as the replica `like`.
async fn state(group: &RaftGroup, like: &RaftGroup) -> Bytes {
    let applied = like.progress().borrow().applied_index;
    let mut progress = group.progress();
    let reached = progress.wait_for(|now| now.applied_index >= applied);
    tokio::time::timeout(TEST_TIMEOUT, reached).await.expect("replica did not catch up").unwrap();
    ask(group, StateMachine::machine_bytes).await
}

/// Calls `request` with the replica's state machine, between two applies.
pub(crate) async fn ask<T: Send + 'static>(group: &RaftGroup, request: fn(&StateMachine) -> T) -> T {
    let (answer, answered) = tokio::sync::oneshot::channel();
    let raft = group.raft();
    let asked = raft.with_state_machine(move |machine| {
        let _ = answer.send(request(machine));
        Box::pin(std::future::ready(()))
    });
    asked.await.unwrap();
    answered.await.unwrap()
}

fn records(numbers: std::ops::Range<u64>) -> Vec<String> {
    numbers.map(|n| format!("r{n}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_purges_its_log_at_the_same_segment_boundary() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    for segment in 0..3 {
        cluster.publish_many(leader, segment * 20..segment * 20 + 20).await;
        cluster.mark(leader).await;
    }
    cluster.publish_many(leader, 60..70).await;
    // Offset 45 is inside a log segment, so the trim stops at the segment's start.
    assert_eq!(cluster.trim(leader, 45).await, 40);

    let cut = cluster.wait_until_purged_beyond(leader, None).await;
    for node in NODES {
        let group = cluster.group(node);
        wait_until_end(&group, 70).await;
        assert_eq!(cluster.wait_until_purged_beyond(node, None).await, cut, "node {node}");
        assert_eq!(state(&group, &cluster.group(leader)).await, state(&cluster.group(leader), &group).await);
        assert_eq!(group.progress().borrow().log_start, Offset::new(40));
        assert_eq!(contents(&group).await, records(40..70), "node {node}");
        let refused = group.read(Offset::new(39), 1).await.unwrap_err();
        assert!(
            matches!(refused, ReadError::OutOfRange { log_start, .. } if log_start == Offset::new(40)),
            "{refused}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_the_log_start_catches_up_to_the_same_state() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let away = NODES.into_iter().find(|node| *node != leader).unwrap();
    cluster.publish_many(leader, 0..30).await;
    wait_until_end(&cluster.group(away), 30).await;
    cluster.kill(away);

    // The follower misses these entries, and the oldest are purged before it returns.
    for segment in 0..4 {
        cluster.publish_many(leader, 30 + segment * 100..130 + segment * 100).await;
        cluster.mark(leader).await;
    }
    cluster.publish_many(leader, 430..440).await;
    assert_eq!(cluster.trim(leader, 330).await, 330);
    let cut = cluster.wait_until_purged_beyond(leader, None).await;

    cluster.start_node(away, 100 + away).await;
    let back = cluster.group(away);
    let leading = cluster.group(leader);
    wait_until_end(&back, 440).await;
    assert_eq!(state(&back, &leading).await, state(&leading, &back).await);
    assert_eq!(cluster.purged(away).await, Some(cut));
    assert_eq!(back.progress().borrow().log_start, Offset::new(330));
    assert_eq!(contents(&back).await, records(330..440));

    // The follower is a full member again: it forms a quorum with one other node, and its log can be purged again.
    let third = NODES.into_iter().find(|node| *node != leader && *node != away).unwrap();
    cluster.kill(third);
    let leader = cluster.leader().await;
    cluster.publish_many(leader, 440..450).await;
    cluster.mark(leader).await;
    assert_eq!(cluster.trim(leader, 450).await, 450);
    let cut = cluster.wait_until_purged_beyond(leader, Some(cut)).await;
    let other = if leader == away { NODES.into_iter().find(|n| *n != away && *n != third).unwrap() } else { away };
    assert_eq!(cluster.wait_until_purged_beyond(other, Some(cut - 1)).await, cut);
    cluster.publish_many(leader, 450..455).await;
    wait_until_end(&cluster.group(other), 455).await;
    assert_eq!(contents(&cluster.group(other)).await, records(450..455));
}

/// Cuts the power during purges. Each disk keeps a random prefix of its unsynced writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_crash_during_purges_loses_no_untrimmed_record() {
    let mut cluster = Cluster::start().await;
    let mut end = 0;
    let mut trimmed = 0;
    for _ in 0..5 {
        let leader = cluster.leader().await;
        for _ in 0..3 {
            cluster.publish_many(leader, end..end + 20).await;
            end += 20;
            cluster.mark(leader).await;
            trimmed = cluster.trim(leader, end.saturating_sub(30)).await.max(trimmed);
        }
        for node in NODES {
            cluster.kill(node);
        }
        for node in NODES {
            cluster.start_node(node, 100 + node).await;
        }
        let leader = cluster.leader().await;
        let group = cluster.group(leader);
        assert_eq!(group.progress().borrow().log_start, Offset::new(trimmed));
        assert_eq!(contents(&group).await, records(trimmed..end));
    }
    let group = cluster.group(cluster.leader().await);
    for node in NODES {
        assert_eq!(state(&cluster.group(node), &group).await, state(&group, &cluster.group(node)).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_applies_only_what_follows_its_checkpoint() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let mut in_progress = Vec::new();
    let mut end = 0;
    for n in 0..2_000 {
        in_progress.push(cluster.group(leader).submit(append(&format!("r{n}"))).await.unwrap());
        end = n + 1;
    }
    for pending in in_progress {
        pending.await.unwrap();
    }
    let node = NODES.into_iter().find(|node| *node != leader).unwrap();
    wait_until_end(&cluster.group(node), end).await;
    cluster.storage_of(node).commit(Vec::new()).await.unwrap();
    cluster.kill(node);
    cluster.start_node(node, 100 + node).await;
    wait_until_end(&cluster.group(node), end).await;
    let again = ask(&cluster.group(node), StateMachine::applied_since_checkpoint).await;
    assert!(again < 1_024, "{again} of {end} entries were applied again");
    assert_eq!(contents(&cluster.group(node)).await, records(0..end));

    // After a clean shutdown, nothing is replayed.
    let closed = cluster.group(node);
    cluster.nodes[&node].groups.shutdown().await;
    cluster.storage_of(node).commit(Vec::new()).await.unwrap();
    let before = closed.progress().borrow().applied_index;
    cluster.kill(node);
    cluster.start_node(node, 100 + node).await;
    wait_until_end(&cluster.group(node), end).await;
    let again = ask(&cluster.group(node), StateMachine::applied_since_checkpoint).await;
    let now = cluster.group(node).progress().borrow().applied_index;
    assert!(again <= now.unwrap() - before.unwrap(), "{again} entries were applied from {before:?} to {now:?}");
}

/// Rule R6 of docs/design/log.md: a snapshot that isn't due, or whose checkpoint is lost, must not stop the group.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_cannot_be_built_does_not_stop_the_group() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    cluster.publish_many(leader, 0..10).await;
    group.raft().trigger().snapshot().await.unwrap();
    cluster.mark(leader).await;
    group.raft().trigger().snapshot().await.unwrap();
    assert_eq!(cluster.purged(leader).await, None, "nothing was trimmed");

    // Delete the checkpoint at the segment boundary, as a bug might. The log can't be purged there.
    let storage = cluster.storage_of(leader);
    let kept = StateStore::new(storage, group.replica()).oldest_kept_checkpoint().await.unwrap().unwrap();
    let lost = kept.last_applied.unwrap().index;
    let key = [&group.replica().get().to_be_bytes()[..], &[2], &lost.to_be_bytes()].concat();
    storage.commit(vec![RowOp::Delete { table: Table::State, key }]).await.unwrap();
    assert_eq!(cluster.trim(leader, 10).await, 10);
    cluster.publish_many(leader, 10..20).await;
    cluster.mark(leader).await;
    assert_eq!(cluster.trim(leader, 20).await, 20);
    let cut = cluster.wait_until_purged_beyond(leader, None).await;
    assert!(cut > lost, "the log was cut at {cut}, the lost checkpoint was of {lost}");
    // A second trigger finds nothing newer to snapshot.
    group.raft().trigger().snapshot().await.unwrap();
    cluster.publish_many(leader, 20..25).await;
    assert_eq!(contents(&group).await, records(20..25));
}

fn register(n: u64) -> MetaCommand {
    let client_address = format!("a:{n}");
    let peer_address = format!("b:{n}");
    let info = NodeInfo { client_address, peer_address, store_id: 7, zone: String::new(), level: FEATURE_LEVEL };
    MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1 + n % 5), info })
}

/// The metadata log is purged by entry count, and a returning voter gets a snapshot of the current state.
#[tokio::test(flavor = "multi_thread")]
async fn the_metadata_log_is_purged_by_entry_count() {
    let mut cluster = Cluster::start_metadata().await;
    let leader = cluster.leader().await;
    let away = NODES.into_iter().find(|node| *node != leader).unwrap();
    cluster.kill(away);
    let mut in_progress = Vec::new();
    for n in 0..5_200 {
        in_progress.push(cluster.group(leader).submit(register(n).encode()).await.unwrap());
    }
    for pending in in_progress {
        assert!(matches!(pending.await.unwrap(), Reply::Meta(Ok(_))));
    }
    let purged = cluster.wait_until_purged_beyond(leader, None).await;
    assert!((2_000..5_200).contains(&purged), "purged to {purged}");
    cluster.start_node(away, 100 + away).await;
    let back = cluster.group(away);
    let leading = cluster.group(leader);
    assert_eq!(state(&back, &leading).await, state(&leading, &back).await);
    assert!(cluster.purged(away).await >= Some(purged));
}

/// An erasure leaves the metadata log empty. The group must still restart, elect a leader, and update an absent voter.
#[tokio::test(flavor = "multi_thread")]
async fn the_metadata_group_continues_after_its_whole_log_is_purged() {
    let mut cluster = Cluster::start_metadata().await;
    let leader = cluster.leader().await;
    let away = NODES.into_iter().find(|node| *node != leader).unwrap();
    cluster.kill(away);
    cluster.group(leader).propose(register(1).encode()).await.unwrap();
    let index = cluster.group(leader).progress().borrow().applied_index.unwrap();

    for node in NODES.into_iter().filter(|node| *node != away) {
        let group = cluster.group(node);
        state(&group, &cluster.group(leader)).await;
        let purging = async {
            while !group.purge_metadata_log(index).await {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, purging).await.expect("the log is not purged");
        assert!(cluster.purged(node).await >= Some(index), "node {node}");
    }

    cluster.kill(leader);
    cluster.start_node(leader, 100 + leader).await;
    cluster.start_node(away, 100 + away).await;
    let leading = cluster.group(cluster.leader().await);
    leading.propose(register(2).encode()).await.unwrap();
    let back = cluster.group(away);
    assert_eq!(state(&back, &leading).await, state(&leading, &back).await);
    assert!(cluster.purged(away).await >= Some(index));
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_due_returns_the_next_retention_command() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let messages = Retention { age_ms: None, bytes: None, messages: Some(32) };
    assert_eq!(group.retention_due(&messages, 1_000), None, "an empty partition wants nothing");
    cluster.publish_many(leader, 0..1).await;
    assert_eq!(group.retention_due(&messages, 1_000), Some(PartitionCommand::CloseSegment));
    cluster.mark(leader).await;
    assert_eq!(group.retention_due(&messages, 1_000), None);
    cluster.publish_many(leader, 1..33).await;
    let trim = PartitionCommand::TrimTo { offset: Offset::new(1) };
    assert_eq!(group.retention_due(&messages, 1_000), Some(trim.clone()));
    cluster.retain(leader, trim).await;
    assert_eq!(group.retention_due(&messages, 1_000), Some(PartitionCommand::CloseSegment));
    assert_eq!(group.progress().borrow().log_start, Offset::new(1));
}

const REPLICA: ReplicaId = ReplicaId::new(5);

async fn one_replica(storage: &Storage, entries: u64) -> (RaftLog, StateStore) {
    let log = RaftLog::open(storage, REPLICA, TailCacheLimits::default()).await.unwrap();
    let body = |index| if index == 0 { append("x") } else { Bytes::new() };
    let kind = |index| if index == 0 { EntryKind::Command } else { EntryKind::Blank };
    let entry = |index| LogEntry { id: EntryId { term: 1, index }, kind: kind(index), body: body(index) };
    log.append((0..entries).map(entry).collect(), Completion::None);
    (log, StateStore::new(storage, REPLICA))
}

/// Rules R2 and R3 of docs/design/log.md: purges stop at the state machine's limit, and Raft can't read purged entries.
#[tokio::test]
async fn the_log_store_refuses_to_purge_beyond_the_snapshot() {
    let storage = SimDisk::new(|| Duration::ZERO).open(Path::new("simulated")).unwrap();
    let (log, state) = one_replica(&storage, 10).await;
    let cut = Arc::new(PurgeLimit::default());
    let tasks = crate::tasks::Tasks::new(tokio::runtime::Handle::current());
    let mut store = LogStore::new(log.clone(), state, Arc::clone(&cut), tasks);
    let id = |index| crate::codec::entry_id_to_log_id(EntryId { term: 1, index });
    let refused = store.purge(id(3)).await.unwrap_err();
    assert!(refused.to_string().contains("asked to purge the log up to 3"), "{refused}");
    cut.set(Some(PurgePoint { index: 3, log_start: None }));
    store.purge(id(4)).await.unwrap_err();
    assert_eq!(log.bounds().purged, None, "nothing went");

    store.purge(id(3)).await.unwrap();
    let left = store.try_get_log_entries(0..).await.unwrap();
    assert_eq!(left.first().map(|entry| entry.log_id.index), Some(4));
    assert!(left.iter().all(|entry| matches!(entry.payload, EntryPayload::Blank)));
}

/// Rule R4 of docs/design/log.md: a purged log doesn't open without the checkpoint at its purge point.
#[tokio::test]
async fn a_purged_log_is_opened_only_with_its_checkpoint() {
    let storage = SimDisk::new(|| Duration::ZERO).open(Path::new("simulated")).unwrap();
    let (log, state) = one_replica(&storage, 10).await;
    let kind = MachineKind::Partition(PARTITION);
    let open = || {
        StateMachine::open(
            kind,
            FEATURE_LEVEL,
            log.clone(),
            state.clone(),
            Arc::default(),
            Arc::new(Published::new(kind)),
        )
    };
    let mut machine = open().await.unwrap();
    assert!(machine.get_current_snapshot().await.unwrap().is_none());
    log.purge(EntryId { term: 1, index: 3 });
    let error = open().await.err().unwrap();
    assert_eq!(error.to_string(), "the log was purged to 3 without a checkpoint");
}

/// A leader postpones a purge while those entries are in flight to a follower.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_steps_down_completes_a_postponed_purge() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let followers: Vec<_> = NODES.into_iter().filter(|node| *node != leader).collect();
    let slow = followers[0];
    let next = followers[1];
    cluster.publish_many(leader, 0..5).await;
    wait_until_end(&cluster.group(slow), 5).await;
    cluster.disks[&slow].set_hung(true);
    cluster.publish_many(leader, 5..10).await;
    cluster.mark(leader).await;
    assert_eq!(cluster.trim(leader, 10).await, 10);
    let purged = cluster.wait_until_purged_beyond(next, None).await;
    let group = cluster.group(leader);
    group.raft().wait(Some(TEST_TIMEOUT)).metrics(|now| now.snapshot.is_some(), "a snapshot").await.unwrap();

    group.transfer_leader(Some(replica_of(next).id)).await.unwrap();
    assert_eq!(cluster.wait_until_purged_beyond(leader, None).await, purged);
    cluster.disks[&slow].set_hung(false);
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_open_if_their_first_entries_are_damaged_everywhere_and_read_again_after_a_trim() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    for numbers in [0..4, 4..8, 8..10] {
        cluster.publish_many(leader, numbers).await;
        cluster.mark(leader).await;
    }
    cluster.trim(leader, 4).await;
    let mut purged = 0;
    for node in NODES {
        purged = cluster.wait_until_purged_beyond(node, None).await;
    }
    for (node, running) in &cluster.nodes {
        running.groups.close(GROUP).await;
        (1..=2).for_each(|entry| cluster.disks[node].damage_entry(replica_of(*node).id, purged + entry));
    }
    cluster.wait_for_links().await;
    for (node, running) in &cluster.nodes {
        running.groups.open(cluster.spec(*node)).await.unwrap();
    }

    let leader = cluster.leader().await;
    assert!(cluster.group(leader).read(Offset::new(4), 1).await.is_err(), "the lost message isn't skipped");
    cluster.publish_many(leader, 10..11).await;
    assert_eq!(cluster.trim(leader, 8).await, 8);
    assert_eq!(contents(&cluster.group(leader)).await, ["r8", "r9", "r10"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_open_if_the_last_or_first_entry_of_a_term_is_damaged_everywhere() {
    for after_last in 0..=1 {
        let cluster = Cluster::start().await;
        let first = cluster.leader().await;
        cluster.publish_many(first, 0..4).await;
        cluster.mark(first).await;
        cluster.publish_many(first, 4..6).await;
        let last = cluster.group(first).marks().last_index.unwrap();
        cluster.group(first).transfer_leader(None).await.unwrap();
        let second = cluster.leader().await;
        cluster.publish_many(second, 6..8).await;
        // The purge saves a checkpoint, which covers the change of term.
        cluster.trim(second, 4).await;
        for node in NODES {
            cluster.wait_until_purged_beyond(node, None).await;
        }
        for (node, running) in &cluster.nodes {
            running.groups.close(GROUP).await;
            cluster.disks[node].damage_entry(replica_of(*node).id, last + after_last);
        }
        cluster.wait_for_links().await;
        for (node, running) in &cluster.nodes {
            running.groups.open(cluster.spec(*node)).await.unwrap();
        }
        cluster.publish_many(cluster.leader().await, 8..9).await;
    }
}
