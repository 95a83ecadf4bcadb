//! Membership changes and leadership transfers while messages are published.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_model::{NodeId, Replica};

use crate::cluster_tests::{Cluster, GROUP, NODES, TEST_TIMEOUT, contents, replica_of, wait_until_end};
use crate::{Change, Incoming};

impl Cluster {
    /// Calls `change_replicas` on the current leader until `nodes` are the members.
    async fn change_to(&self, nodes: &[u64]) {
        self.change_with(nodes, None).await;
    }

    async fn change_with(&self, nodes: &[u64], incoming: Option<Incoming>) {
        let target: Vec<Replica> = nodes.iter().copied().map(replica_of).collect();
        let steps = async {
            loop {
                let leader = self.leader().await;
                // After an error, the next leader continues the change.
                if self.group(leader).change_replicas(&target, incoming).await == Ok(Change::Done) {
                    return;
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, steps).await.expect("the replicas change");
    }

    async fn publish_through_leader(&self, count: u64) {
        for _ in 0..count {
            let leader = self.leader().await;
            self.publish(leader, "more").await.unwrap();
        }
    }

    /// Kills a follower and waits until its leader knows; returns both.
    async fn lose_a_follower(&mut self) -> (u64, u64) {
        let leader = self.leader().await;
        let down = NODES.into_iter().find(|node| *node != leader).unwrap();
        self.kill(down);
        let groups = &self.nodes[&leader].groups;
        wait_until(|| !groups.reachable(NodeId::new(down))).await;
        (leader, down)
    }

    async fn expect(&self, nodes: &[u64], end: u64) {
        for node in nodes {
            wait_until_end(&self.group(*node), end).await;
            assert_eq!(contents(&self.group(*node)).await.len() as u64, end, "node {node}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_replaces_the_leader() {
    let mut cluster = Cluster::start().await;
    cluster.publish_through_leader(50).await;
    cluster.join(4).await;
    let leader = cluster.leader().await;
    let stay: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    let members = [stay[0], stay[1], 4];
    cluster.change_to(&members).await;
    cluster.publish_through_leader(50).await;
    cluster.expect(&members, 100).await;
    let mut voters: Vec<u64> =
        cluster.group(cluster.leader().await).members().iter().map(|replica| replica.node.get()).collect();
    voters.sort_unstable();
    assert_eq!(voters, members);

    // Two of the three members form a quorum without the removed replica.
    cluster.kill(stay[0]);
    cluster.publish_through_leader(10).await;
    cluster.expect(&[stay[1], 4], 110).await;
    assert!(contents(&cluster.group(leader)).await.len() < 110);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_replica_does_not_disrupt_the_group_when_it_restarts() {
    let mut cluster = Cluster::start().await;
    let dead = (cluster.leader().await) % 3 + 1;
    cluster.kill(dead);
    cluster.publish_through_leader(20).await;
    cluster.join(4).await;
    let members: Vec<u64> = (1..=4).filter(|node| *node != dead).collect();
    cluster.change_to(&members).await;
    cluster.start_node(dead, 100 + dead).await;
    cluster.publish_through_leader(20).await;
    cluster.expect(&members, 40).await;
    assert!(!cluster.group(dead).leadership().is_self);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_moves_all_its_replicas_to_another_node_and_back() {
    let mut cluster = Cluster::start().await;
    cluster.publish_through_leader(10).await;
    cluster.join(4).await;
    cluster.change_to(&[4]).await;
    cluster.publish_through_leader(10).await;
    cluster.expect(&[4], 20).await;
    cluster.change_to(&[1, 2, 3]).await;
    cluster.publish_through_leader(10).await;
    cluster.expect(&[1, 2, 3], 30).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_finishes_a_membership_change() {
    let mut cluster = Cluster::start().await;
    cluster.publish_through_leader(10).await;
    cluster.join(4).await;
    let leader = cluster.leader().await;
    let stay: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    let target = [replica_of(stay[0]), replica_of(stay[1]), replica_of(4)];
    assert_eq!(cluster.group(leader).change_replicas(&target, None).await, Ok(Change::UnderWay));
    cluster.kill(leader);
    cluster.change_to(&[stay[0], stay[1], 4]).await;
    cluster.publish_through_leader(10).await;
    cluster.expect(&[stay[0], stay[1], 4], 20).await;
}

/// The two replicas that stay are only half of all four voters, but a majority of both the old and the new ones.
#[tokio::test]
async fn the_remaining_voters_elect_a_leader_during_joint_consensus() {
    let mut cluster = Cluster::start().await;
    cluster.publish_through_leader(10).await;
    cluster.join(4).await;
    let leader = cluster.leader().await;
    let stay: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    let target = [stay[0], stay[1], 4].map(replica_of);
    assert_eq!(cluster.group(leader).change_replicas(&target, None).await, Ok(Change::UnderWay));
    // A change that is dropped after its first step leaves the group in joint consensus.
    let voters: BTreeSet<u64> = target.iter().map(|replica| replica.id.get()).collect();
    assert!(cluster.group(leader).raft().change_membership(voters, false).now_or_never().is_none());
    let is_joint = |node: &u64| cluster.group(*node).members().len() == 4;
    wait_until(|| stay.iter().all(is_joint)).await;

    cluster.kill(4);
    wait_until(|| stay.iter().all(|node| !cluster.nodes[node].groups.reachable(NodeId::new(4)))).await;
    cluster.kill(leader);
    cluster.publish_through_leader(10).await;
    cluster.expect(&stay, 20).await;
    assert!(cluster.group(cluster.leader().await).has_working_leader());
}

/// The leaving replica may have the only readable copy of the few entries that the learner lacks.
#[tokio::test(flavor = "multi_thread")]
async fn a_learner_that_lacks_a_few_entries_from_before_the_membership_change_is_still_catching_up() {
    let mut cluster = Cluster::start().await;
    cluster.publish_through_leader(10).await;
    cluster.join(4).await;
    let leader = cluster.leader().await;
    let target = [leader, 1 + leader % 3, 4].map(replica_of);
    assert_eq!(cluster.group(leader).change_replicas(&target, None).await, Ok(Change::UnderWay));
    wait_until_end(&cluster.group(4), 10).await;

    // The learner stops, and misses a message and a membership entry that keeps the voters as they are.
    cluster.kill(4);
    wait_until(|| !cluster.nodes[&leader].groups.reachable(NodeId::new(4))).await;
    cluster.publish_through_leader(1).await;
    let voters: BTreeSet<u64> = NODES.into_iter().map(|node| replica_of(node).id.get()).collect();
    cluster.group(leader).raft().change_membership(voters, true).await.unwrap();
    cluster.publish_through_leader(1).await;

    let change = cluster.group(leader).change_replicas(&target, None).await;
    assert!(matches!(change, Ok(Change::CatchingUp { .. })), "{change:?}");
}

/// The two voters that stay commit the new membership alone, but their copies of an entry may be damaged.
#[tokio::test(flavor = "multi_thread")]
async fn a_move_is_not_done_while_the_new_voter_lacks_an_entry_that_the_old_replica_has() {
    let mut cluster = Cluster::start().await;
    cluster.publish_through_leader(10).await;
    cluster.join(4).await;
    let leader = cluster.leader().await;
    let nodes = [leader, 1 + leader % 3, 4];
    let target = nodes.map(replica_of);
    let incoming = Some(Incoming::New(replica_of(4).id));
    assert_eq!(cluster.group(leader).change_replicas(&target, incoming).await, Ok(Change::UnderWay));
    wait_until_end(&cluster.group(4), 10).await;

    // The learner has caught up, and then misses a message and the change of voters.
    cluster.kill(4);
    cluster.publish_through_leader(1).await;
    let voters: BTreeSet<u64> = target.iter().map(|replica| replica.id.get()).collect();
    cluster.group(leader).raft().change_membership(voters, true).await.unwrap();
    cluster.publish_through_leader(1).await;

    // One step would remove the old replica, and the next would report that the change is done.
    for _ in 0..3 {
        assert_eq!(cluster.group(leader).change_replicas(&target, incoming).await, Ok(Change::UnderWay));
    }
    cluster.publish_through_leader(1).await;
    cluster.expect(&NODES, 13).await;

    cluster.start_node(4, 104).await;
    cluster.change_with(&nodes, incoming).await;
    cluster.expect(&nodes, 13).await;
}

/// The old replica is no longer a voter when the move is cancelled, and its node never returns.
#[tokio::test(flavor = "multi_thread")]
async fn a_move_is_undone_although_the_old_replica_is_down() {
    let mut cluster = Cluster::start().await;
    cluster.publish_through_leader(10).await;
    cluster.join(4).await;
    let (_, down) = cluster.lose_a_follower().await;
    let stay: Vec<u64> = NODES.into_iter().filter(|node| *node != down).collect();
    cluster.change_to(&[stay[0], stay[1], 4]).await;
    cluster.kill(4);

    cluster.change_with(&NODES, Some(Incoming::Returning(replica_of(down).id))).await;
    cluster.publish_through_leader(10).await;
    cluster.expect(&stay, 20).await;
    assert_eq!(cluster.group(cluster.leader().await).members(), NODES.map(replica_of));
}

async fn wait_until(condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, met).await.expect("the condition is met in time");
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_on_request() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    cluster.publish(leader, "before").await.unwrap();
    let to = cluster.group(leader).transfer_leader(None).await.unwrap();
    assert_ne!(to, replica_of(leader).id);
    let next = cluster.leader().await;
    assert_eq!(replica_of(next).id, to);
    cluster.publish(next, "after").await.unwrap();
    assert_eq!(contents(&cluster.group(next)).await, ["before", "after"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_not_transferred_to_a_node_that_is_down() {
    let mut cluster = Cluster::start().await;
    let (leader, down) = cluster.lose_a_follower().await;
    let group = cluster.group(leader);
    assert_eq!(group.transfer_leader(Some(replica_of(down).id)).await, Err(crate::TransferError::Unreachable));
    assert!(group.leadership().is_self);
}

/// A replica that has written nothing since its start learns its flushed log position only from a heartbeat.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_of_an_idle_group_moves_to_a_node_that_was_restarted() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    cluster.publish(leader, "before").await.unwrap();
    let (leader, down) = cluster.lose_a_follower().await;
    cluster.start_node(down, 100 + down).await;
    let group = cluster.group(leader);
    let target = replica_of(down).id;
    let moved = async {
        loop {
            match group.transfer_leader(Some(target)).await {
                Err(crate::TransferError::Unreachable) => tokio::task::yield_now().await,
                moved => return moved,
            }
        }
    };
    assert_eq!(moved.await, Ok(target));
}

/// With the leader and a dead node as its only voters, the group would have no quorum.
#[tokio::test(flavor = "multi_thread")]
async fn a_membership_without_a_live_majority_is_refused() {
    let mut cluster = Cluster::start().await;
    let (leader, down) = cluster.lose_a_follower().await;
    let group = cluster.group(leader);
    let refused = group.change_replicas(&[replica_of(leader), replica_of(down)], None).await;
    assert_eq!(refused, Err(crate::ChangeError::NoMajority));
    cluster.publish(leader, "goes on").await.unwrap();
}

/// Otherwise the leader's tasks would run forever, and displace those of the group's next replica on this node.
#[tokio::test(flavor = "multi_thread")]
async fn closing_a_leader_notifies_leadership_watchers() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let mut leadership = group.watch_leadership();
    assert!(leadership.borrow_and_update().is_self);
    cluster.nodes[&leader].groups.close(GROUP).await;
    assert!(leadership.has_changed().unwrap() && !group.leadership().is_self);
}

/// A transfer to a node that is shutting down can't succeed, and the group refuses writes while it is retried.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_not_transferred_to_a_node_that_announced_its_shutdown() {
    let cluster = Cluster::start().await;
    let leaving = cluster.leader().await;
    cluster.publish(leaving, "a").await.unwrap();
    for node in NODES {
        wait_until_end(&cluster.group(node), 1).await;
        if node != leaving {
            cluster.nodes[&leaving].groups.peers().link(node, crate::network::Class::Control).wait_until_up().await;
        }
    }
    // The first steps of a shutdown: its connections are still open.
    let groups = &cluster.nodes[&leaving].groups;
    groups.peers().detector().announce_leaving(groups);
    cluster.group(leaving).transfer_leader(None).await.unwrap();

    let group = cluster.group(cluster.leader().await);
    assert_eq!(group.transfer_leader(Some(replica_of(leaving).id)).await, Err(crate::TransferError::Unreachable));
    assert!(group.leadership().is_self);
}

#[tokio::test]
async fn a_stopping_leader_gives_up_its_transfer_once_all_other_voters_are_stopping() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    cluster.publish(leader, "a").await.unwrap();
    for node in NODES.into_iter().filter(|node| *node != leader) {
        wait_until_end(&cluster.group(node), 1).await;
        cluster.nodes[&node].groups.close(GROUP).await;
    }
    let group = cluster.group(leader);
    let mut transfer = std::pin::pin!(group.transfer_leader(None));
    assert!(futures::poll!(&mut transfer).is_pending(), "the other nodes still seem able to take over");
    for node in cluster.nodes.values() {
        node.groups.peers().detector().announce_leaving(&node.groups);
    }
    assert_eq!(transfer.await, Err(crate::TransferError::Unreachable));
}

/// A node whose announcement of its shutdown was lost closes its groups while it still answers heartbeats.
#[tokio::test]
async fn leadership_moves_to_another_voter_if_the_transfer_target_is_shutting_down() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let leaving = 1 + leader % 3;
    let spare = 1 + (leader + 1) % 3;
    cluster.publish(leader, "a").await.unwrap();
    for node in [leaving, spare] {
        wait_until_end(&cluster.group(node), 1).await;
    }
    let group = cluster.group(leader);
    let core = group.raft();
    cluster.nodes[&leaving].groups.close(group.id()).await;

    let moved = group.transfer_leader(Some(replica_of(leaving).id)).await;
    assert!(matches!(moved, Err(crate::TransferError::Timeout(_))), "{moved:?}");
    assert!(core.with_raft_state(|_| ()).await.is_ok(), "the group was stopped and rebuilt");
    assert_eq!(group.leadership().leader, Some(replica_of(spare)));
}

/// In a rolling restart, a node is connected before it has opened all its replicas, and their leaders back off.
#[tokio::test]
async fn opening_a_follower_resets_the_leaders_back_off() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let late = 1 + leader % 3;
    cluster.publish(leader, "a").await.unwrap();
    wait_until_end(&cluster.group(late), 1).await;
    cluster.nodes[&late].groups.close(GROUP).await;
    cluster.publish(leader, "b").await.unwrap();
    // Let the back-off of `openraft_config` reach its maximum: retries come after 0.2, 0.6, 1.4, 3 and 6.2 s, and then
    // not before 11.2 s.
    tokio::time::sleep(Duration::from_millis(6_700)).await;
    cluster.nodes[&late].groups.open(cluster.spec(late)).await.unwrap();

    let caught_up = tokio::time::timeout(Duration::from_secs(3), wait_until_end(&cluster.group(late), 2)).await;
    caught_up.expect("the leader waited for the end of its back-off");
}
