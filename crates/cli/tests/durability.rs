//! Acknowledged messages survive restarts and kills of any number of nodes. A data directory can't be used by a second
//! process, node or cluster.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use crate::support::{self, Cluster, data, finish};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

const PARTITIONS: usize = 3;

#[test]
fn nothing_acknowledged_is_lost_by_restarts_and_kills() {
    let cluster = Cluster::start(3);
    cluster.run(&["topic", "create", "ledger", "--partitions", &PARTITIONS.to_string()]).ok();
    let placement = placement(&cluster);
    let mut acknowledged = Vec::new();
    publish(&cluster, "at first", &mut acknowledged);

    // Restart each node cleanly.
    for node in 1..=3 {
        cluster.run(&["dev", "restart", &node.to_string()]).ok();
        publish(&cluster, &format!("after the restart of {node}"), &mut acknowledged);
    }
    assert_eq!(read(&cluster), acknowledged, "after restarts");

    // Kill one node at a time; the others continue.
    for node in 1..=3 {
        cluster.run(&["dev", "kill", &node.to_string()]).ok();
        publish(&cluster, &format!("without {node}"), &mut acknowledged);
        cluster.run(&["dev", "restart", &node.to_string()]).ok();
        cluster.wait_healthy();
    }
    assert_eq!(read(&cluster), acknowledged, "after kills of one");

    // Kill all nodes right after an acknowledgement.
    publish(&cluster, "the last words", &mut acknowledged);
    cluster.run(&["dev", "kill", "all"]).ok();
    cluster.run(&["dev", "restart", "all"]).ok();
    cluster.wait_healthy();
    assert_eq!(read(&cluster), acknowledged, "after the kill of all");
    assert_eq!(self::placement(&cluster), placement, "the placement of partitions");
    publish(&cluster, "life goes on", &mut acknowledged);
    assert_eq!(read(&cluster), acknowledged, "and on");
}

#[test]
fn a_frozen_leader_is_replaced_and_comes_back_as_a_follower() {
    let cluster = Cluster::start(3);
    cluster.run(&["topic", "create", "ledger"]).ok();
    let mut acknowledged = Vec::new();
    publish(&cluster, "before", &mut acknowledged);

    let leader = cluster.leader("ledger", 0).to_string();
    cluster.run(&["dev", "pause", &leader]).ok();
    publish(&cluster, "while it is frozen", &mut acknowledged);
    cluster.run(&["dev", "resume", &leader]).ok();
    cluster.wait_healthy();
    assert_eq!(read(&cluster), acknowledged);
}

#[test]
fn a_data_directory_is_refused_to_another_process_node_or_cluster() {
    let cluster = Cluster::start(3);
    cluster.run(&["topic", "create", "ledger"]).ok();
    let mut acknowledged = Vec::new();
    publish(&cluster, "mine", &mut acknowledged);

    // A second process on the directory of a running node.
    let config = cluster.node(1).config.display().to_string();
    let elsewhere =
        ["--set", "listen.client=127.0.0.1:0", "--set", "listen.peer=127.0.0.1:0", "--set", "listen.metrics="];
    refused(&cluster, &[&["server", "--config", &config], &elsewhere[..]].concat(), &["in use"]);

    // A stopped node's directory, opened as another node and as another cluster.
    cluster.run(&["dev", "kill", "3"]).ok();
    let directory = cluster.node(3).config.parent().map(|directory| directory.join("data")).unwrap();
    let directory = format!("node.data_dir={}", directory.display());
    let other_node = ["--set", "node.id=2", "--set", &directory];
    let config = cluster.node(2).config.display().to_string();
    refused(&cluster, &[&["server", "--config", &config], &other_node[..], &elsewhere[..]].concat(), &["node"]);
    let config = cluster.node(3).config.display().to_string();
    let other_cluster = ["--set", "cluster.name=another"];
    refused(
        &cluster,
        &[&["server", "--config", &config], &other_cluster[..], &elsewhere[..]].concat(),
        &["cluster", "another"],
    );

    // The data is intact.
    cluster.run(&["dev", "restart", "3"]).ok();
    cluster.wait_healthy();
    assert_eq!(read(&cluster), acknowledged);
}

#[test]
fn dev_keeps_its_data_unless_it_is_ephemeral() {
    let cluster = Cluster::start(1);
    let user = support::User::new();
    let directory = user.home().join("kept");
    let start = ["dev", "--nodes", "1", "--data", directory.to_str().unwrap(), "--detach"];
    user.run(&start).ok();
    user.run(&["topic", "create", "ledger"]).ok();
    user.run(&["pub", "ledger", "one"]).ok();

    // `dev` refuses to start a second cluster, and refuses a directory that holds other files.
    user.run(&start).fails(1, &["running already"]);
    user.run(&["dev", "stop"]).ok();
    user.run(&["dev", "status"]).fails(1, &["no development cluster"]);
    fs::write(user.home().join("thesis.txt"), "words").unwrap();
    user.run(&["dev", "--data", user.home().to_str().unwrap(), "--detach"]).fails(1, &["holds files"]);

    user.run(&start).ok();
    let text = user.run(&["read", "ledger", "--from", "earliest", "--exit", "-o", "raw"]).ok().text();
    user.run(&["dev", "stop"]).ok();
    assert_eq!(text, "one\n");

    let thrown_away: PathBuf = cluster.node(1).config.parent().and_then(|directory| directory.parent()).unwrap().into();
    assert!(thrown_away.exists());
    drop(cluster);
    assert!(!thrown_away.exists());
}

/// Publishes 50 labelled messages, and adds them to `acknowledged`.
fn publish(cluster: &Cluster, label: &str, acknowledged: &mut Vec<String>) {
    let messages: Vec<String> = (0..50).map(|number| format!("{label}: {number:02}")).collect();
    let summary = cluster.user().run_with_input(&["pub", "ledger", "-o", "json"], messages.join("\n").as_bytes()).ok();
    assert_eq!(summary.object()["published"], 50, "{}", summary.text());
    acknowledged.extend(messages);
    acknowledged.sort();
}

/// Reads all messages, sorted, because partitions have no common order.
fn read(cluster: &Cluster) -> Vec<String> {
    let messages = cluster.run(&["read", "ledger", "--from", "earliest", "--exit", "-o", "json"]).ok().objects();
    let mut read: Vec<String> = messages.iter().map(|message| String::from_utf8(data(message)).unwrap()).collect();
    read.sort();
    read
}

/// Returns the replica nodes of each partition.
fn placement(cluster: &Cluster) -> Vec<Value> {
    let topic = cluster.run(&["topic", "get", "ledger", "-o", "json"]).ok().object();
    let partitions = topic["partition_status"].as_array().unwrap().clone();
    assert_eq!(partitions.len(), PARTITIONS);
    partitions.into_iter().map(|partition| partition["replica_node_ids"].clone()).collect()
}

/// Starts a server that must exit with these texts in its error.
fn refused(cluster: &Cluster, arguments: &[&str], expected_texts: &[&str]) {
    let child = cluster.user().command(arguments).spawn().unwrap();
    finish(child, arguments).fails(1, expected_texts);
}
