//! Installs snapshots on a follower with a slow disk, while it has unapplied entries and an earlier snapshot's purge is
//! pending (openraft #2116).
//!
//! A fake leader with an append-only log sends entries, snapshots and term changes in random order, without waiting for
//! responses. Real leaders rarely do this, but the follower's core must survive it.

#![allow(clippy::unwrap_used)]

use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use futures::future::FutureExt;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use openraft::vote::leader_id_std::CommittedLeaderId;
use parking_lot::Mutex;
use quorate_model::{Command as ModelCommand, Machine, MachineKind, Offset, PartitionCommand};
use tokio::task::JoinSet;

use crate::apply::StateMachine;
use crate::cluster_tests::{Cluster, NODES, PARTITION, TEST_TIMEOUT, append, replica_of, wait_until_end};
use crate::group::Running;
use crate::retention_tests::ask;
use crate::types::{Command, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, Vote};
use crate::{DetectionSettings, RaftGroup};

/// A fake leader whose log continues from the follower's last applied entry.
struct FakeLeader {
    follower: Arc<Running>,
    replica: u64,
    term: u64,
    membership: StoredMembership,
    base: LogId,
    entries: Vec<(LogId, Bytes)>,
    machine: Machine,
    /// The state after each entry.
    states: Vec<Bytes>,
    /// Requests that have not been answered yet.
    in_progress: JoinSet<()>,
}

impl FakeLeader {
    async fn over(group: &RaftGroup, replica: u64) -> Self {
        let follower = group.running();
        let machine = ask(group, StateMachine::machine_bytes).await;
        let machine = Machine::restore(MachineKind::Partition(PARTITION), &machine).unwrap();
        // openraft's metrics lag slightly behind the state machine.
        let last_index = machine.as_partition().unwrap().last_index();
        let applied =
            follower.raft.wait(Some(TEST_TIMEOUT)).applied_index_at_least(last_index, "what the machine has").await;
        let metrics = applied.unwrap();
        let base = metrics.last_applied.unwrap();
        let membership = (*metrics.membership_config).clone();
        let entries = Vec::new();
        let states = Vec::new();
        let in_progress = JoinSet::new();
        Self {
            follower,
            replica,
            term: base.leader_id.term + 100,
            membership,
            base,
            entries,
            machine,
            states,
            in_progress,
        }
    }

    fn vote(&self) -> Vote {
        Vote::new_committed(self.term, self.replica)
    }

    fn id(&self, position: usize) -> LogId {
        position.checked_sub(1).map_or(self.base, |last| self.entries[last].0)
    }

    fn grow(&mut self, count: usize, rng: &mut Rng) {
        for _ in 0..count {
            let index = self.id(self.entries.len()).index + 1;
            let end = self.machine.as_partition().unwrap().next_offset().get();
            let command = match rng.u32(0..10) {
                0 => ModelCommand::Partition(PartitionCommand::CloseSegment).encode(),
                1 => ModelCommand::Partition(PartitionCommand::TrimTo { offset: Offset::new(end) }).encode(),
                _ => append("x"),
            };
            self.machine.apply(index, &command);
            self.entries.push((LogId::new(CommittedLeaderId::new(self.term), index), command));
            self.states.push(self.machine.checkpoint());
        }
    }

    /// Sends a request without waiting for its answer. The first poll keeps the order of requests. A task does the
    /// rest, because installing a snapshot takes two calls to the core.
    fn send(&mut self, request: impl Future<Output = ()> + Send + 'static) {
        let mut request = request.boxed();
        if (&mut request).now_or_never().is_none() {
            self.in_progress.spawn(request);
        }
    }

    fn append(&mut self, from: usize, to: usize, commit: usize) {
        let entry = |(id, command): &(LogId, Bytes)| Entry {
            log_id: *id,
            payload: EntryPayload::Normal(Command(command.clone())),
        };
        let request = AppendEntriesRequest {
            vote: self.vote(),
            prev_log_id: Some(self.id(from)),
            entries: self.entries[from..to].iter().map(entry).collect(),
            leader_commit: Some(self.id(commit)),
        };
        let raft = self.follower.raft.clone();
        self.send(async move { drop(raft.append_entries(request).await) });
    }

    fn install(&mut self, position: usize) {
        let meta = SnapshotMeta { last_log_id: Some(self.id(position)), last_membership: self.membership.clone() };
        let snapshot = Snapshot { meta, snapshot: self.states[position - 1].clone() };
        let follower = self.follower.clone();
        let vote = self.vote();
        self.send(async move { drop(follower.install(vote, snapshot).await) });
    }
}

/// Records the location of each later panic in openraft, as `file:line`.
fn watch_openraft() -> Arc<Mutex<Vec<String>>> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&seen);
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if let Some(place) = info.location().filter(|place| place.file().contains("openraft")) {
            noted.lock().push(format!("{}:{}", place.file(), place.line()));
        }
        before(info);
    }));
    seen
}

/// Waits until the group's Raft core runs, and returns it.
async fn running(group: &RaftGroup) -> Arc<Running> {
    let running = async {
        loop {
            let running = group.running();
            if running.raft.is_initialized().await.is_ok() {
                return running;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, running).await.expect("the core is not rebuilt")
}

/// Performs one random leader action.
fn act(fake_leader: &mut FakeLeader, rng: &mut Rng) {
    fake_leader.grow(rng.usize(1..4), rng);
    let end = fake_leader.entries.len();
    match rng.u32(0..12) {
        // Uncommitted entries that overlap earlier requests. The follower refuses those that leave a gap.
        0..6 => {
            let from = rng.usize(0..end).max(end.saturating_sub(12));
            fake_leader.append(from, end, from.saturating_sub(rng.usize(0..8)));
        }
        6 => fake_leader.append(end.saturating_sub(2), end, end),
        7 | 8 => fake_leader.install(end),
        9 => {
            // Two snapshots at once: the second arrives while the first one's purge is pending.
            fake_leader.grow(2, rng);
            fake_leader.install(end + 1);
            fake_leader.append(end + 1, end + 2, 0);
            fake_leader.install(end + 2);
        }
        10 => fake_leader.term += 1,
        _ => {
            let raft = fake_leader.follower.raft.clone();
            fake_leader.send(async move { drop(raft.trigger().snapshot().await) });
        }
    }
}

/// Starts a cluster whose fsync takes `latency_us`, kills all nodes but one follower, and takes its leader's place.
async fn lone_follower(latency_us: Arc<AtomicU64>) -> (Cluster, RaftGroup, FakeLeader) {
    let fsync = move |_| Duration::from_micros(latency_us.load(Ordering::Relaxed));
    let mut cluster = Cluster::start_with(DetectionSettings::default(), fsync).await;
    let leader = cluster.leader().await;
    cluster.publish(leader, "before").await.unwrap();
    let follower = NODES.into_iter().find(|node| *node != leader).unwrap();
    wait_until_end(&cluster.group(follower), 1).await;
    for node in NODES {
        if node != follower {
            cluster.kill(node);
        }
    }
    let group = cluster.group(follower);
    let fake_leader = FakeLeader::over(&group, replica_of(leader).id.get()).await;
    (cluster, group, fake_leader)
}

/// Runs on one thread, so the core can never answer during the first poll of a request.
#[tokio::test]
async fn two_snapshots_sent_at_once_are_installed_without_a_retry() {
    let (_cluster, group, mut fake_leader) = lone_follower(Arc::new(AtomicU64::new(2_000))).await;
    fake_leader.grow(5, &mut Rng::with_seed(0));
    fake_leader.install(3);
    fake_leader.install(5);
    tokio::time::timeout(TEST_TIMEOUT, fake_leader.in_progress.join_all()).await.expect("a request is never answered");
    assert_eq!(ask(&group, StateMachine::machine_bytes).await, fake_leader.states[4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_survives_snapshots_during_pending_applies_and_purges() {
    let panics = watch_openraft();
    for seed in 0..3 {
        let mut rng = Rng::with_seed(seed);
        let latency_us = Arc::new(AtomicU64::new(0));
        let (_cluster, group, mut fake_leader) = lone_follower(Arc::clone(&latency_us)).await;
        for _ in 0..100 {
            if group.stop_reason().is_some() {
                fake_leader.follower = running(&group).await;
            }
            latency_us.store(if rng.u32(0..4) == 0 { rng.u64(0..4_000) } else { 0 }, Ordering::Relaxed);
            act(&mut fake_leader, &mut rng);
            tokio::time::sleep(Duration::from_micros(rng.u64(100..1_500))).await;
        }
        latency_us.store(0, Ordering::Relaxed);

        // A final snapshot must bring the follower to the leader's state.
        fake_leader.grow(1, &mut rng);
        let end = fake_leader.entries.len();
        let last = Some(fake_leader.id(end).index);
        let brought = async {
            while group.progress().borrow().applied_index < last {
                fake_leader.follower = running(&group).await;
                fake_leader.install(end);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, brought).await.expect("the last snapshot is not installed");
        assert_eq!(ask(&group, StateMachine::machine_bytes).await, fake_leader.states[end - 1], "seed {seed}");
        tokio::time::timeout(TEST_TIMEOUT, fake_leader.in_progress.join_all())
            .await
            .expect("a request is never answered");
    }
    let panics = panics.lock();
    assert!(panics.is_empty(), "{panics:?}");
}

#[tokio::test]
async fn a_snapshot_replaces_uncommitted_entries_of_a_later_term() {
    let (_cluster, group, mut winner) = lone_follower(Arc::default()).await;
    let mut deposed = FakeLeader::over(&group, winner.replica).await;
    deposed.term += 1;
    deposed.grow(2, &mut Rng::with_seed(0));
    deposed.append(0, 2, 0);
    deposed.in_progress.join_all().await;

    winner.grow(5, &mut Rng::with_seed(1));
    winner.term += 2;
    winner.install(5);
    tokio::time::timeout(TEST_TIMEOUT, winner.in_progress.join_all()).await.expect("a request is never answered");
    assert_eq!(ask(&group, StateMachine::machine_bytes).await, winner.states[4]);
}
