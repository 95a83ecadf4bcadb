//! Loss of the majority. The surviving node may still believe that it leads, but it must not report healthy, and every
//! command must time out with the cause. The same holds for a bootstrapping node that can't reach the others.

#![allow(clippy::unwrap_used)]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::support::{Cluster, Running, eventually, finish};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::json;

/// Sends an HTTP GET, and returns the whole response.
fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn a_follower_connected_to_its_leader_reports_a_lost_majority() {
    let cluster = Cluster::start(5);
    cluster.run(&["topic", "create", "tea", "--partitions", "5", "--replication-factor", "5"]).ok();
    cluster.wait_healthy();
    for node in ["3", "4", "5"] {
        cluster.run(&["dev", "kill", node]).ok();
    }
    for node in [1, 2] {
        eventually("all partitions and the metadata group lack a leader", || {
            let metrics = get(&cluster.node(node).metrics, "/metrics");
            metrics.contains(r#"quorate_raft_impaired_groups{lacks="leader"} 6"#).then_some(())
        });
    }
}

#[test]
fn sub_fails_if_its_acknowledgements_are_not_confirmed() {
    let cluster = Cluster::start(3);
    for line in ["topic create tea --partitions 1", "subscription create drinkers --topic tea", "pub tea a"] {
        cluster.line(line).ok();
    }
    let arguments = ["sub", "drinkers", "--count", "1", "--timeout", "5s"];
    let sub = cluster.user().command(&arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The message is acknowledged only once its line is read from the pipe.
    poll(&mut [PollFd::new(sub.stdout.as_ref().unwrap(), PollFlags::IN)], Some(&Timespec { tv_sec: 60, tv_nsec: 0 }))
        .unwrap();
    cluster.line("dev kill all").ok();
    finish(sub, &arguments).fails(1, &["acknowledgements weren't confirmed"]);
}

#[test]
fn without_a_majority_health_checks_fail_and_commands_time_out() {
    let cluster = Cluster::start(3);
    create_topics_and_messages(&cluster);
    let metrics = cluster.node(1).metrics.clone();
    assert!(get(&metrics, "/readyz").starts_with("HTTP/1.1 200"));
    for node in ["2", "3"] {
        cluster.run(&["dev", "kill", node]).ok();
    }

    health_checks_fail(&cluster, &metrics);

    let server = cluster.node(1).client.clone();
    let in_time = |arguments: &[&str], expected_texts: &[&str]| {
        let begun = Instant::now();
        cluster.run(&[&["--server", &server, "--timeout", "3s"], arguments].concat()).fails(1, expected_texts);
        // The limit is far below the default timeout of any command, but leaves room for a slow machine.
        assert!(begun.elapsed() < Duration::from_secs(15), "{arguments:?} took {:?}", begun.elapsed());
    };
    in_time(&["read", "tea", "--exit"], &["NO_LEADER", "partitions 0, 1, 2"]);
    in_time(&["sub", "drinkers", "--exit"], &["no leader delivers from partitions"]);
    in_time(&["pub", "tea", "e"], &["before the delivery deadline", "NO_LEADER"]);
    in_time(&["topic", "create", "new"], &["NO_LEADER", "metadata group"]);
    in_time(&["dlq", "redrive", "dregs"], &["NO_LEADER", "dregs"]);
    in_time(&["dlq", "peek", "dregs"], &["NO_LEADER", "dregs"]);
    in_time(&["dlq", "peek", "dregs", "--oldest"], &["NO_LEADER", "dregs"]);
    in_time(&["saga", "ls", "shop"], &["NO_LEADER", "shop.sagas"]);
    in_time(&["saga", "stats", "shop"], &["NO_LEADER", "shop.sagas"]);
    // An unknown name isn't reported as missing: it may just have been created on other nodes.
    in_time(&["topic", "get", "newer"], &["NO_LEADER", "metadata group"]);
    in_time(&["subscription", "get", "newer"], &["NO_LEADER", "metadata group"]);
    in_time(&["partition", "ls", "newer"], &["NO_LEADER", "metadata group"]);
    in_time(&["cluster", "rebalance"], &["NO_LEADER", "metadata group"]);
    in_time(&["partition", "move", "dregs", "0", "--from", "1", "--to", "2"], &["NO_LEADER", "metadata group"]);
    in_time(&["node", "drain", "1"], &["NO_LEADER", "metadata group"]);
    // The access report must say that it is incomplete, because operators rely on it to decide whether to close the
    // cluster.
    let report = |format: &str| cluster.run(&["--server", &server, "access", "report", "-o", format]).fails(3, &[]);
    assert!(report("text").text().ends_with("The report is incomplete: no answer from node 2, 3\n"));
    assert_eq!(report("json").object(), json!({ "unavailable_node_ids": [2, 3] }));
    let read = cluster.run(&["--server", &server, "read", "tea", "--exit", "--from-follower", "-o", "raw"]).ok();
    assert_eq!(read.text().len(), 8, "what is committed can be read without a leader");

    // Commands also time out with the cause at a node that bootstraps a new cluster while the other two voters are
    // down.
    cluster.run(&["dev", "kill", "1"]).ok();
    let config = cluster.node(1).config.display().to_string();
    let data_dir = format!("node.data_dir={}", cluster.user().home().join("founder").display());
    let mut bootstrapping = cluster.user().command(&["server", "--config", &config, "--set", &data_dir]);
    let _bootstrapping = Running(bootstrapping.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    eventually("the node listens", || TcpStream::connect(&server).ok());
    for list in [&["topic", "ls"][..], &["node", "ls"], &["partition", "ls"], &["partition", "ls", "tea"]] {
        in_time(list, &["NO_LEADER", "metadata group"]);
    }
}

/// Creates twelve partitions. The topic `tea` gets four messages, of which its subscription acknowledges three.
fn create_topics_and_messages(cluster: &Cluster) {
    cluster.run(&["topic", "create", "tea", "--partitions", "3"]).ok();
    cluster.run(&["subscription", "create", "drinkers", "--topic", "tea", "--from", "earliest"]).ok();
    cluster.run(&["topic", "create", "dregs", "--partitions", "8"]).ok();
    cluster.run(&["topic", "create", "shop.sagas", "--keyed", "--partitions", "1"]).ok();
    cluster.run(&["pub", "tea", "a", "b", "c"]).ok();
    assert_eq!(cluster.run(&["sub", "drinkers", "--exit", "-o", "raw"]).ok().text().len(), 6);
    cluster.run(&["pub", "tea", "d"]).ok();
    // A follower learns of a commit a moment after the publisher.
    eventually("node 1 serves all four messages", || {
        let local = "/v1/topics/tea:read?consistency=CONSISTENCY_LOCAL&start.last=10&stop_at_end=true";
        (get(&cluster.node(1).client, local).matches(r#""message_id""#).count() == 4).then_some(())
    });
}

/// `metrics` is the address of the surviving node's metrics listener.
fn health_checks_fail(cluster: &Cluster, metrics: &str) {
    // The 13 Raft groups are that of the metadata, and those of the twelve partitions.
    eventually("the metrics show groups without a leader", || {
        get(metrics, "/metrics").contains(r#"quorate_raft_impaired_groups{lacks="leader"} 13"#).then_some(())
    });
    eventually("the node isn't ready", || get(metrics, "/readyz").starts_with("HTTP/1.1 503").then_some(()));
    let health = cluster.run(&["cluster", "health"]).fails(10, &["not ready"]);
    for lacks in ["the metadata group has no ready leader", "tea"] {
        assert!(health.text().contains(lacks), "{}", health.text());
    }
}
