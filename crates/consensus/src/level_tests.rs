//! Commands that not every node knows yet.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use bytes::Bytes;
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::{ClusterId, Command, FEATURE_LEVEL, MetaCommand, NodeId, Reply};

use crate::ProposeError;
use crate::cluster_tests::{Cluster, GROUP, TEST_TIMEOUT, append, replica_of};
use crate::network::Identity;

/// A command of a newer version.
const UNKNOWN: Bytes = Bytes::from_static(&[127, 1, 2, 3]);

#[tokio::test(flavor = "multi_thread")]
async fn a_command_is_not_proposed_until_all_nodes_support_it() {
    let cluster = Cluster::start_metadata().await;
    let leader = cluster.leader().await;
    let command = Command::Meta(MetaCommand::SetClusterId(ClusterId::new(7))).encode();
    let refusal = ProposeError::NotYetSupported { level: 2, cluster: 1 };
    assert_eq!(cluster.group(leader).propose(command.clone()).await, Err(refusal.clone()));
    let follower = leader % 3 + 1;
    let groups = cluster.forwarding(follower, leader).await;
    let forward = || groups.propose_at(replica_of(leader), GROUP, command.clone(), TEST_TIMEOUT);
    assert_eq!(forward().await.err(), Some(refusal));

    // The leader learns the new feature level from the forwarding node.
    groups.raise_level(2);
    assert!(matches!(forward().await.unwrap().await, Ok(Reply::Meta(Ok(_)))));
    assert!(matches!(cluster.group(leader).propose(command).await, Ok(Reply::Meta(Ok(_)))));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_stops_applying_at_an_unknown_command() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    cluster.publish(leader, "known").await.unwrap();
    let groups = &cluster.nodes[&leader].groups;
    groups.raise_level(u32::MAX);
    // Allow the unknown command to be proposed. Applying it then resembles an older version started on newer data.
    let outcome = cluster.group(leader).propose(UNKNOWN).await;
    assert!(outcome.is_err(), "{outcome:?}");
    let mut failure = groups.failure();
    let failed =
        tokio::time::timeout(TEST_TIMEOUT, failure.wait_for(Option::is_some)).await.expect("it goes on").unwrap();
    let text = failed.clone().unwrap();
    assert!(text.contains("command of a newer version (kind 127)"), "{text}");
    drop(failed);
    assert!(cluster.group(leader).propose(append("later")).await.is_err(), "nothing is applied behind it");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_below_the_oldest_level_is_refused_before_the_cluster_has_that_level() {
    let cluster = Cluster::start_metadata().await;
    let peers = |node| cluster.nodes[&node].groups.peers();
    let rejection = |feature_level| peers(1).rejection_reason(&Identity { feature_level, ..peers(2).me() });

    assert!(peers(1).level() < OLDEST_LEVEL - 1);
    assert_eq!(rejection(OLDEST_LEVEL), None);
    assert!(rejection(OLDEST_LEVEL - 1).unwrap().contains("upgrade all nodes to 0.5.0 first"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_an_older_version_is_refused_after_the_upgrade() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let older = leader % 3 + 1;
    let reaches_leader = || cluster.nodes[&older].groups.reachable(NodeId::new(leader));
    let changes = async |to: bool| {
        while reaches_leader() != to {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, changes(true)).await.expect("it is heard before");
    cluster.nodes[&leader].groups.raise_level(FEATURE_LEVEL + 1);
    tokio::time::timeout(TEST_TIMEOUT, changes(false)).await.expect("it is heard with what the others no longer write");
}
