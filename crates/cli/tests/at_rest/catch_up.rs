//! An encrypted node receives data from its peers: a Raft snapshot, and copies of damaged entries.

use std::fs;

use super::reveals;
use crate::disasters::messages;
use crate::support::{Cluster, eventually, shell};

/// The number of large messages, and the size of each. Entries of that size stay in the journal.
const LARGE: usize = 4;
const LARGE_BYTES: usize = 100_000;

#[test]
fn an_encrypted_node_installs_a_snapshot_without_storing_plaintext() {
    without_plaintext(install_snapshot);
}

/// This test needs its own cluster. After the retention of the test above, a node may seal a journal file between the
/// large messages, which must all be in one file.
#[test]
fn an_encrypted_node_repairs_entries_without_storing_plaintext() {
    without_plaintext(repair_entries);
}

fn without_plaintext(work: fn(&Cluster)) {
    let cluster = Cluster::start_with(3, &["--encrypted"]);
    work(&cluster);
    assert_eq!([1, 2, 3].map(|node| reveals(&cluster.data_dir(node))), [false; 3]);
}

/// Kills the partition's preferred leader while retention removes entries, so that the node needs a snapshot. Then
/// checks the data that it serves as the leader.
fn install_snapshot(cluster: &Cluster) {
    let run = |commands: &str| shell(cluster, cluster.user().home(), commands);
    run("quorate topic create accounts --keyed --partitions 1 --retention-messages 3
         quorate subscription create classified-audit --topic accounts");
    let status = || cluster.line("topic get accounts -o json").ok().object()["partition_status"][0].clone();
    let node = status()["replica_node_ids"][0].as_u64().unwrap();
    run(&format!("quorate dev kill {node}"));
    eventually("retention has removed messages", || {
        run("quorate pub accounts classified-old; quorate pub accounts classified-old");
        status()["log_start_offset"].as_u64().filter(|start| *start > 3)
    });
    run("quorate stream append accounts classified-key classified-event --expect none");
    let restart = || run(&format!("quorate dev restart {node}; quorate cluster health --wait"));
    restart();
    let log = || fs::read_to_string(&cluster.node(node).log).unwrap();
    eventually("the node installs a snapshot", || log().contains("the leader's snapshot").then_some(()));

    // After a second restart, the node has only what it wrote to its disk.
    restart();
    eventually("the node leads", || (cluster.leader("accounts", 0) == node).then_some(()));
    assert!(cluster.line("stream read accounts classified-key").ok().text().contains("classified-event"));
    assert!(cluster.line("sub classified-audit --exit -o raw").ok().text().contains("classified-event"));
    run("for node in 1 2 3; do quorate dev kill $node; done");
}

/// Flips a bit in a sealed journal file of node 1, deletes that file on node 2, and checks that both nodes repair their
/// entries. All nodes are stopped at the end.
fn repair_entries(cluster: &Cluster) {
    let run = |commands: &str| shell(cluster, cluster.user().home(), commands);
    cluster.line("topic create ledger --partitions 1").ok();
    for number in 0..LARGE {
        cluster.line(&format!("pub ledger classified-{number}-{} --compression none", "x".repeat(LARGE_BYTES))).ok();
    }
    let published = messages(cluster, "ledger");

    let nodes = [(1, 1), (2, 1 + LARGE)].map(|(node, repaired)| {
        // Ciphertext has hardly any zeros, unlike the unused rest of a file.
        let content = |bytes: &[u8]| bytes.iter().filter(|byte| **byte != 0).count();
        let find = || {
            let files = fs::read_dir(cluster.data_dir(node).join("journal")).unwrap().map(|it| it.unwrap().path());
            let mut files = files.filter_map(|path| Some((fs::read(&path).ok()?, path)));
            files.find(|(bytes, _)| content(bytes) > LARGE * LARGE_BYTES * 99 / 100)
        };
        eventually("the node has all large messages", find);

        // The restart seals the journal file.
        run(&format!("quorate dev restart {node}; quorate dev kill {node}"));
        let (mut bytes, path) = find().unwrap();
        if node == 1 {
            // Only a large message has this many bytes with so few zeros.
            let is_message = |chunk: &[u8]| chunk.len() == 20_000 && content(chunk) > 19_850;
            let at = bytes.chunks(20_000).position(is_message).unwrap() * 20_000 + 10_000;
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
        } else {
            fs::remove_file(path).unwrap();
        }

        let running = cluster.start_server(node, &["storage.scrub_interval_ms=1s"]);
        cluster.wait_healthy();
        let is_repaired = || cluster.metric("quorate_repaired_entries_total") == repaired as u64;
        eventually("the entries are repaired", || is_repaired().then_some(()));
        running
    });

    assert_eq!(cluster.metric("quorate_replica_damage_total"), 0, "no replica was rebuilt");
    cluster.line("dev kill 3").ok();
    assert_eq!(messages(cluster, "ledger"), published);
    drop(nodes);
}
