//! Repair of log entries from other replicas.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_storage::{RowOp, Table};
use tokio::time::timeout;

use crate::cluster_tests::{Cluster, GROUP, NODES, TEST_TIMEOUT, contents, eventually, replica_of, wait_until_end};
use crate::network::Class;
use crate::{Scrubber, Verdict};

const MESSAGES: u64 = 12;

fn texts() -> Vec<String> {
    (0..MESSAGES).map(|number| number.to_string()).collect()
}

impl Cluster {
    /// Publishes `texts()`, waits until all running nodes have them on disk only, and returns their log indices.
    async fn fill(&self) -> Vec<u64> {
        let leader = self.leader().await;
        let mut indices = Vec::new();
        self.nodes.keys().for_each(|node| self.storage_of(*node).limit_tail_caches(0));
        for text in texts() {
            self.publish(leader, &text).await.unwrap();
            indices.extend(self.group(leader).progress().borrow().applied_index);
        }
        for node in self.nodes.keys() {
            wait_until_end(&self.group(*node), MESSAGES).await;
            self.storage_of(*node).commit(Vec::new()).await.unwrap();
        }
        indices
    }

    fn damage(&self, node: u64, index: u64) {
        self.disks[&node].damage_entry(replica_of(node).id, index);
    }

    pub(crate) async fn wait_for_links(&self) {
        for (from, running) in &self.nodes {
            for to in self.nodes.keys().filter(|to| *to != from) {
                let link = running.groups.peers().link(*to, Class::Data);
                timeout(TEST_TIMEOUT, link.wait_until_up()).await.unwrap();
            }
        }
    }

    fn assert_no_replica_was_given_up(&self) {
        for (node, running) in &self.nodes {
            assert_eq!(*running.groups.failure().borrow(), None, "node {node}");
            assert!(running.groups.is_sound(GROUP, replica_of(*node).id), "node {node}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_replicas_heal_when_each_entry_has_one_good_copy() {
    let cluster = Cluster::start().await;
    for index in cluster.fill().await {
        NODES.into_iter().filter(|node| *node != 1 + index % 3).for_each(|node| cluster.damage(node, index));
    }
    cluster.wait_for_links().await;
    for node in NODES {
        assert_eq!(contents(&cluster.group(node)).await, texts(), "node {node}");
        assert_eq!(cluster.storage_of(node).damage_counts().repaired_entries, MESSAGES / 3 * 2);
    }
    cluster.assert_no_replica_was_given_up();
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_cannot_open_repair_each_other_without_a_quorum() {
    let mut cluster = Cluster::start().await;
    let indices = cluster.fill().await;
    cluster.wait_for_links().await;
    cluster.kill(3);
    for node in [1, 2] {
        cluster.nodes[&node].groups.close(GROUP).await;
    }
    // Opening reads both ends of the log.
    cluster.damage(1, 0);
    cluster.damage(2, *indices.last().unwrap());
    for node in [1, 2] {
        cluster.nodes[&node].groups.open(cluster.spec(node)).await.unwrap();
        assert_eq!(contents(&cluster.group(node)).await, texts());
        cluster.nodes[&node].groups.close(GROUP).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_gap_in_its_log_waits_for_the_replica_that_has_the_entry() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let lagging = 1 + leader % 3;
    let whole = 1 + (leader + 1) % 3;
    cluster.kill(lagging);
    let index = cluster.fill().await[5];
    let key = [replica_of(leader).id.get(), index].map(u64::to_be_bytes).concat();
    cluster.storage_of(leader).commit(vec![RowOp::Delete { table: Table::Log, key }]).await.unwrap();
    cluster.kill(whole);

    cluster.start_node(lagging, 100 + lagging).await;
    eventually("the gap is found", async || cluster.storage_of(leader).damage_counts().unreadable_entries == 1).await;
    assert!(cluster.storage_of(leader).damaged().borrow().is_empty());
    cluster.start_node(whole, 100 + whole).await;
    wait_until_end(&cluster.group(lagging), MESSAGES).await;
    assert_eq!(contents(&cluster.group(lagging)).await, texts());
    assert_eq!(*cluster.nodes[&leader].groups.failure().borrow(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_must_apply_an_unreadable_entry_is_reopened_until_a_peer_returns() {
    let mut cluster = Cluster::start().await;
    let index = cluster.fill().await[5];
    cluster.kill(2);
    cluster.kill(3);
    cluster.damage(1, index);
    // There is no checkpoint yet, so the rebuild after this panic applies the whole log.
    cluster.group(1).raft().external_request(|_| panic!("planted")).await.unwrap();
    eventually("the damage is found", async || cluster.storage_of(1).damage_counts().unreadable_entries == 1).await;

    cluster.start_node(2, 102).await;
    let leader = cluster.leader().await;
    cluster.publish(leader, "after").await.unwrap();
    wait_until_end(&cluster.group(1), MESSAGES + 1).await;
    cluster.assert_no_replica_was_given_up();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scrubber_repairs_entries_that_nobody_reads() {
    let cluster = Cluster::start().await;
    cluster.damage(2, cluster.fill().await[5]);
    let scrubber = Scrubber::new(cluster.nodes[&2].groups.clone(), Duration::from_millis(80));
    let log = cluster.group(2).running().log.clone();
    let is_done = async || log.scrub_progress().await.finished_ms > 0 && !log.has_damage();
    tokio::select! {
        () = scrubber.run() => unreachable!("it never ends"),
        () = eventually("a scrub ends", is_done) => {}
    }
    assert_eq!(cluster.storage_of(2).damage_counts().repaired_entries, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn verification_repairs_hidden_damage_or_reports_it() {
    let mut cluster = Cluster::start().await;
    let indices = cluster.fill().await;
    cluster.wait_for_links().await;
    let groups = cluster.nodes[&1].groups.clone();
    let verdict = async |node| loop {
        match groups.verify(GROUP, replica_of(node)).await {
            Verdict::InProgress => {}
            verdict => return verdict,
        }
    };
    cluster.damage(2, indices[3]);
    assert_eq!(verdict(2).await, Verdict::Intact);
    assert_eq!(cluster.storage_of(2).damage_counts().repaired_entries, 1);

    NODES.into_iter().for_each(|node| cluster.damage(node, indices[7]));
    assert_eq!(verdict(3).await, Verdict::Damaged);
    cluster.kill(2);
    // The node's tasks end in the background, and may answer until then.
    eventually("node 2 is unreachable", async || verdict(2).await == Verdict::Unreachable).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_entries_beyond_the_limit_of_the_repair_list_are_repaired_without_a_scrub() {
    const DAMAGED: u64 = 1_100;
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    for _ in 0..DAMAGED {
        cluster.publish(leader, "message").await.unwrap();
    }
    let storage = cluster.storage_of(2);
    wait_until_end(&cluster.group(2), DAMAGED).await;
    storage.commit(Vec::new()).await.unwrap();
    for index in 1..=DAMAGED {
        cluster.damage(2, index);
        // A read for a peer lists the entry, and doesn't repair it.
        storage.entry_for_peer(replica_of(2).id, index).await;
    }
    let scrubber = Scrubber::new(cluster.nodes[&2].groups.clone(), Duration::from_secs(3_600));
    tokio::select! {
        () = scrubber.run() => unreachable!("it never ends"),
        () = eventually("the list is empty", async || storage.damage_counts().unreadable_entries == 0) => {}
    }
    assert_eq!(storage.damage_counts().repaired_entries, DAMAGED);
    cluster.assert_no_replica_was_given_up();
}
