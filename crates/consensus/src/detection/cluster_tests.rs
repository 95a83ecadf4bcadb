//! Failure detection with three nodes in one process, whose links can be blocked in each direction.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;
use quorate_model::{GroupId, NodeId, Replica, ReplicaId};
use quorate_storage::EntryId;

use super::DetectionSettings;
use crate::cluster_tests::{Cluster, NODES, TEST_TIMEOUT, contents, replica_of, wait_until_end};
use crate::types::Vote;
use crate::{DiskLevel, GroupSpec, RaftGroup, codec};

impl Cluster {
    fn others(leader: u64) -> [u64; 2] {
        let others: Vec<u64> = NODES.into_iter().filter(|node| *node != leader).collect();
        others.try_into().unwrap()
    }

    fn reaches(&self, node: u64, other: u64) -> bool {
        self.nodes[&node].groups.reachable(NodeId::new(other))
    }

    async fn until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let reached = async {
            while !condition(self) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, reached).await.unwrap_or_else(|_| panic!("timed out waiting until {what}"));
    }

    /// Publishes through the current leader, with retries that may append the text more than once.
    async fn publish_somewhere(&self, text: &str) {
        let published = async {
            loop {
                let leader = self.leader().await;
                // A leader that is cut off never answers.
                let attempt = tokio::time::timeout(Duration::from_secs(1), self.publish(leader, text));
                if matches!(attempt.await, Ok(Ok(_))) {
                    return;
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, published).await.expect("nobody takes it");
    }

    fn term(&self, node: u64) -> u64 {
        self.group(node).leadership().term
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_link_to_one_follower_causes_no_election() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let [cut_off, witness] = Cluster::others(leader);
    let term = cluster.term(leader);

    // Flap the link. The group is idle meanwhile, so no lease protects the leader.
    for round in 0..3 {
        cluster.network.cut(leader, cut_off);
        cluster.network.cut(cut_off, leader);
        cluster.until("both sides notice", |it| !it.reaches(leader, cut_off) && !it.reaches(cut_off, leader)).await;
        assert!(cluster.reaches(witness, leader) && cluster.reaches(witness, cut_off));
        cluster.publish(leader, &format!("cut {round}")).await.unwrap();
        cluster.network.heal();
        cluster.until("both sides are back", |it| it.reaches(leader, cut_off) && it.reaches(cut_off, leader)).await;
    }
    wait_until_end(&cluster.group(cut_off), 3).await;
    assert_eq!(contents(&cluster.group(cut_off)).await, ["cut 0", "cut 1", "cut 2"]);
    for node in NODES {
        assert_eq!(cluster.term(node), term, "node {node} saw an election");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_cannot_send_is_replaced() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let others = Cluster::others(leader);
    cluster.publish(leader, "before").await.unwrap();
    for other in others {
        cluster.network.cut(leader, other);
    }
    cluster.until("another one leads", |it| others.iter().any(|node| it.group(*node).leadership().is_self)).await;
    cluster.publish_somewhere("after").await;
    cluster.network.heal();
    wait_until_end(&cluster.group(leader), 2).await;
    cluster.until("the old leader follows", |it| !it.group(leader).leadership().is_self).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_cannot_receive_is_replaced() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let others = Cluster::others(leader);
    cluster.publish(leader, "before").await.unwrap();
    for other in others {
        cluster.network.cut(other, leader);
    }
    cluster.until("another one leads", |it| others.iter().any(|node| it.group(*node).leadership().is_self)).await;
    cluster.publish_somewhere("after").await;
    cluster.network.heal();
    wait_until_end(&cluster.group(leader), 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_disks_cause_no_election() {
    let fsync_ms = Arc::new(AtomicU64::new(0));
    let time = Arc::clone(&fsync_ms);
    let fsync = move |_| Duration::from_millis(time.load(Ordering::Relaxed));
    let cluster = Cluster::start_with(DetectionSettings::default(), fsync).await;
    let leader = cluster.leader().await;
    let term = cluster.term(leader);
    // Each fsync now takes longer than the suspicion timeout. Heartbeats must not wait for the disk.
    fsync_ms.store(800, Ordering::Relaxed);
    for i in 0..3 {
        cluster.publish(leader, &format!("slow {i}")).await.unwrap();
    }
    for node in NODES {
        assert_eq!(cluster.term(node), term, "node {node} saw an election");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_restarts_unnoticed_without_its_last_entries_is_replaced() {
    let slow = Arc::new(AtomicU64::new(0));
    let slow_node = Arc::clone(&slow);
    let fsync = move |node| Duration::from_secs(if node == slow_node.load(Ordering::Relaxed) { 3_600 } else { 0 });
    // The restart goes undetected: the suspicion timeout is an hour, and no dial below is refused.
    let unnoticed = DetectionSettings { suspect_after_ms: 3_600_000, ..DetectionSettings::default() };
    let mut cluster = Cluster::start_with(unnoticed, fsync).await;
    let leader = cluster.leader().await;
    cluster.publish(leader, "everywhere").await.unwrap();
    // From here on, acknowledged entries are durable only on the followers.
    slow.store(leader, Ordering::Relaxed);
    cluster.publish(leader, "on the followers").await.unwrap();
    cluster.network.hold_dials(true);
    cluster.kill(leader);
    slow.store(0, Ordering::Relaxed);
    cluster.start_node(leader, 100 + leader).await;
    cluster.network.hold_dials(false);

    cluster.publish_somewhere("after").await;
    wait_until_end(&cluster.group(leader), 3).await;
    assert_eq!(contents(&cluster.group(leader)).await[..2], ["everywhere", "on the followers"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_votes_for_one_candidate_per_term() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let [voter, other] = Cluster::others(leader);
    // The candidates must not learn of these votes: openraft asserts that a leader knows each term of its own.
    for candidate in [leader, other] {
        cluster.network.cut(voter, candidate);
    }
    let voter = cluster.group(voter);
    let term = voter.leadership().term + 10;
    let longer_log = codec::entry_id_to_log_id(EntryId { term, index: 100 });
    let low = leader.min(other);
    let high = leader.max(other);
    for (candidate, granted) in [(low, true), (high, false), (low, true)] {
        voter.drop_lease().await;
        let vote = Vote::new(term, replica_of(candidate).id.get());
        let answer = voter.raft().vote(VoteRequest::new(vote, Some(longer_log))).await.unwrap();
        assert_eq!(answer.vote_granted, granted, "{candidate}: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_vote_request_from_the_leader_does_not_depose_it() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let [follower, _] = Cluster::others(leader);
    let knows_leader = |cluster: &Cluster| cluster.group(follower).leadership().leader.is_some();
    cluster.until("the follower knows its leader", knows_leader).await;

    // Block the link from the leader, because any message from it would make the follower accept it as leader again
    // before the test sees that it had stopped. Messages in flight still arrive.
    cluster.network.cut(leader, follower);
    let doubted = async {
        while knows_leader(&cluster) {
            cluster.group(follower).on_vote_request(replica_of(leader).id, cluster.term(leader) + 1).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, doubted).await.expect("a leader that asks for votes has lost its leadership");
    cluster.network.heal();
    cluster.until("the follower believes that the leader leads after all", knows_leader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_group_elects_a_leader_if_its_first_candidate_fails_after_the_votes() {
    let mut cluster = Cluster::start().await;
    cluster.kill(1);
    let id = GroupId::new(2);
    let replica = |node| Replica { id: ReplicaId::new(80_000 + node), node: NodeId::new(node) };
    let mut voters = Vec::new();
    for node in [2, 3] {
        let groups = &cluster.nodes[&node].groups;
        let placement = NODES.map(replica).to_vec();
        let spec = GroupSpec { group: id, replica: replica(node).id, placement, ..cluster.spec(node) };
        // As a joining replica, it can't initialize itself before the vote.
        let voter = groups.open(GroupSpec { is_new: false, ..spec.clone() }).await.unwrap();
        let first_entry = codec::entry_id_to_log_id(EntryId { term: 0, index: 0 });
        let request = VoteRequest::new(Vote::new(1, replica(1).id.get()), Some(first_entry));
        assert!(voter.raft().vote(request).await.unwrap().vote_granted);
        groups.close(id).await;
        voters.push(groups.open(spec).await.unwrap());
    }
    cluster.until("a voter leads", |_| voters.iter().any(|voter| voter.leadership().is_self)).await;

    // The candidate returns with a first entry of its own.
    cluster.start_node(1, 101).await;
    let spec =
        GroupSpec { group: id, replica: replica(1).id, placement: NODES.map(replica).to_vec(), ..cluster.spec(1) };
    voters.push(cluster.nodes[&1].groups.open(spec).await.unwrap());
    let has_later_entry = |voter: &RaftGroup| voter.running().log.bounds().last.is_some_and(|last| last.index > 0);
    cluster.until("all have the leader's entry", |_| voters.iter().all(has_later_entry)).await;
    let members = |voter: &RaftGroup| voter.raft().metrics().borrow_watched().membership_config.clone();
    cluster.until("all have equal members", |_| voters.iter().all(|it| members(it) == members(&voters[0]))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_elects_a_leader_if_its_replicas_have_voted_before_it_is_initialized() {
    let mut cluster = Cluster::start().await;
    cluster.kill(1);
    let replica = |node| Replica { id: ReplicaId::new(80_000 + node), node: NodeId::new(node) };
    let mut voters = Vec::new();
    for node in [2, 3] {
        let groups = &cluster.nodes[&node].groups;
        let placement = NODES.map(replica).to_vec();
        let spec = GroupSpec {
            group: GroupId::new(2),
            replica: replica(node).id,
            placement,
            is_new: false,
            ..cluster.spec(node)
        };
        let voter = groups.open(spec.clone()).await.unwrap();
        let first_entry = codec::entry_id_to_log_id(EntryId { term: 0, index: 0 });
        let request = VoteRequest::new(Vote::new(1, replica(1).id.get()), Some(first_entry));
        assert!(voter.raft().vote(request).await.unwrap().vote_granted);
        groups.create(voter.clone(), spec.placement);
        voters.push(voter);
    }
    cluster.until("a voter leads", |_| voters.iter().any(|voter| voter.leadership().is_self)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_hears_of_a_followers_filling_disk_and_of_its_light_publishers() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let [follower, _] = Cluster::others(leader);
    let detector = cluster.nodes[&leader].groups.peers().detector();
    let groups = &cluster.nodes[&follower].groups;

    groups.set_disk_level(DiskLevel::Short, 256 << 20, 0);
    cluster.until("the room is known", |_| detector.throttle().room(follower) == Some(0)).await;
    // The reply can't come before the time that the appends so far have been given.
    let paid_at = detector.throttle().charge(&[follower], 1, 1 << 20);
    cluster.publish_somewhere(&"x".repeat(64 << 10)).await;
    assert!(tokio::time::Instant::now() >= paid_at);

    groups.set_disk_level(DiskLevel::Low, 256 << 20, 0);
    cluster.until("a low disk slows nobody down", |_| detector.throttle().is_idle()).await;

    let is_heard = |_: &Cluster| {
        groups.light_publishers().record(7);
        detector.light_publishers().has_active(Some(8))
    };
    cluster.until("the light publisher is known", is_heard).await;
    assert!(!detector.light_publishers().has_active(Some(7)));
}
