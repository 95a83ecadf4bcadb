//! A node that restarts on an older copy of its disk.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_model::NodeId;
use tokio::time::{sleep, timeout};

use crate::cluster_tests::{Cluster, TEST_TIMEOUT, contents, wait_until_end};

#[tokio::test(flavor = "multi_thread")]
async fn a_node_restored_from_an_old_disk_copy_forms_no_majority_with_a_lagging_follower() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let restored = 1 + leader % 3;
    let lagging = 1 + (leader + 1) % 3;
    let history = |cluster: &Cluster, node| cluster.nodes[&node].groups.peers().history().clone();
    let copy = cluster.disks[&restored].snapshot();
    let copied = history(&cluster, restored).position().commit;
    cluster.publish(leader, "seen").await.unwrap();
    let witness = history(&cluster, lagging);
    let witnessed = async {
        while witness.peer_position(restored).is_none_or(|seen| seen.commit <= copied) {
            cluster.storage_of(restored).commit(Vec::new()).await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, witnessed).await.unwrap();
    cluster.storage_of(lagging).commit(Vec::new()).await.unwrap();
    cluster.kill(lagging);
    cluster.publish(leader, "paid").await.unwrap();
    cluster.kill(leader);
    cluster.kill(restored);

    cluster.disks.insert(restored, copy);
    for node in [restored, lagging] {
        cluster.start_node(node, 100 + node).await;
    }
    let why = timeout(TEST_TIMEOUT, history(&cluster, restored).found_older_copy()).await.unwrap();
    assert!(why.contains(&format!("node {lagging} saw")), "{why}");
    let peers = |node| cluster.nodes[&node].groups.peers();
    assert!(peers(restored).rejection_reason(&peers(lagging).me()).is_some(), "an older copy accepts a peer");
    assert!(!cluster.nodes[&lagging].groups.reachable(NodeId::new(restored)));

    cluster.start_node(leader, 100 + leader).await;
    wait_until_end(&cluster.group(lagging), 2).await;
    assert_eq!(contents(&cluster.group(lagging)).await, ["seen", "paid"]);
}
