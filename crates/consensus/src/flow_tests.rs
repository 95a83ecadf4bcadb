//! Flow control: a leader stays within its admission limits even with a slow disk, and its followers keep up.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::{Offset, Reply};

use crate::cluster_tests::{
    ADMISSION, Cluster, GROUP, NODES, TEST_TIMEOUT, append, contents, replica_of, wait_until_end,
};
use crate::{DetectionSettings, Overload, ProposeError};

/// Nodes whose fsync outlasts the test.
#[derive(Clone, Default)]
struct Stalled(Arc<Mutex<BTreeSet<u64>>>);

impl Stalled {
    fn stall(&self, node: u64) {
        self.0.lock().insert(node);
    }
}

async fn start() -> (Cluster, Stalled) {
    let stalled = Stalled::default();
    let disks = stalled.clone();
    let fsync = move |node| if disks.0.lock().contains(&node) { 100 * TEST_TIMEOUT } else { Duration::ZERO };
    (Cluster::start_with(DetectionSettings::default(), fsync).await, stalled)
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_commands_are_refused_while_the_leaders_budget_is_used_up() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower = NODES.into_iter().find(|node| *node != leader).unwrap();
    let forward = async |text| {
        let groups = cluster.forwarding(follower, leader).await;
        groups.propose_at(replica_of(leader), GROUP, append(text), TEST_TIMEOUT).await.unwrap().await
    };
    // Use up the whole budget, as the leader's own clients could.
    let local = cluster.nodes[&leader].groups.admission().admit(ADMISSION.in_flight_bytes).ok();
    assert!(local.is_some());
    let refused = forward("refused").await.unwrap_err();
    assert_eq!(refused, ProposeError::Overloaded(Overload::new("limits.in_flight_bytes", ADMISSION.in_flight_bytes)));
    assert!(!refused.may_be_executed());

    drop(local);
    assert!(matches!(forward("taken").await, Ok(Reply::Partition(Ok(_)))));
    assert_eq!(contents(&cluster.group(leader)).await, ["taken"]);
    assert_eq!(cluster.nodes[&leader].groups.admission().in_flight(), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_command_releases_its_permit_at_the_senders_timeout() {
    let (cluster, disks) = start().await;
    let leader = cluster.leader().await;
    let followers: Vec<u64> = NODES.into_iter().filter(|node| *node != leader).collect();
    cluster.publish(leader, "before").await.unwrap();
    for follower in &followers {
        disks.stall(*follower);
    }
    let groups = cluster.forwarding(followers[0], leader).await;
    let time = Duration::from_millis(100);
    let waiting = groups.propose_at(replica_of(leader), GROUP, append("late"), time).await.unwrap();
    let outcome = waiting.await.unwrap_err();
    assert!(outcome.may_be_executed(), "{outcome:?}");
    assert_eq!(cluster.nodes[&leader].groups.admission().in_flight(), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_stalled_disk_refuses_commands_at_its_queue_limit() {
    const BYTES: usize = 100 << 10;
    let (cluster, disks) = start().await;
    let leader = cluster.leader().await;
    cluster.publish(leader, "before").await.unwrap();
    disks.stall(leader);
    // The followers form a quorum. Committed entries release their permits, but stay in the leader's write queue.
    let follower = NODES.into_iter().find(|node| *node != leader).unwrap();
    let groups = cluster.forwarding(follower, leader).await;
    let large = "x".repeat(BYTES);
    let mut outcomes = Vec::new();
    for _ in 0..5 {
        outcomes.push(groups.propose_at(replica_of(leader), GROUP, append(&large), TEST_TIMEOUT).await.unwrap().await);
    }
    // The third command reaches the limit of 300 KiB, and later ones are refused.
    let taken = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    let limit = ADMISSION.queued_bytes;
    let refusal = ProposeError::Overloaded(Overload { setting: "limits.queued_bytes".into(), limit });
    assert_eq!((taken, &outcomes[3], &outcomes[4]), (3, &Err(refusal.clone()), &Err(refusal)), "{outcomes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_does_not_expose_uncommitted_records() {
    let (mut cluster, disks) = start().await;
    let leader = cluster.leader().await;
    let [follower, third] = NODES.into_iter().filter(|node| *node != leader).collect::<Vec<_>>()[..] else { panic!() };
    cluster.publish(leader, "before").await.unwrap();
    let group = cluster.group(follower);
    wait_until_end(&group, 1).await;
    let before = group.status().last_log_index;

    // From here on, only the follower can make an entry durable.
    cluster.kill(third);
    disks.stall(leader);
    drop(cluster.group(leader).submit(append("late")).await.unwrap());
    let received = async {
        while group.status().last_log_index == before {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, received).await.expect("the follower gets the entry");
    // Much longer than applying takes.
    let mut progress = group.progress();
    let shown = tokio::time::timeout(Duration::from_millis(500), progress.wait_for(|now| now.end > Offset::new(1)));
    assert!(shown.await.is_err(), "a follower shows what one of three disks has");
    assert_eq!(contents(&group).await, ["before"]);
}

/// A leader delays the commit index while small entries keep coming, and must not forget it when they stop.
#[tokio::test(flavor = "multi_thread")]
async fn followers_apply_the_last_entries_of_a_burst_without_further_writes() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let mut end = 0;
    for (rounds, at_once) in [(1, 1), (30, 1), (10, 8), (1, 100)] {
        for _ in 0..rounds {
            futures::future::try_join_all((0..at_once).map(|_| cluster.publish(leader, "small"))).await.unwrap();
        }
        end += rounds * at_once;
        for node in NODES {
            wait_until_end(&cluster.group(node), end).await;
        }
    }
}
