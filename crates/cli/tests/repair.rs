//! Damaged and restored data directories of real nodes, and nodes without a journal.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::PathBuf;

use crate::disasters::messages;
use crate::support::{Cluster, eventually, shell};

const MESSAGES: usize = 8;

fn run(cluster: &Cluster, commands: &str) {
    shell(cluster, cluster.user().home(), commands);
}

/// Publishes messages of 8 KB, one per log entry. Entries of that size stay in the journal.
fn fill(cluster: &Cluster) {
    cluster.line("topic create ledger").ok();
    for number in 0..MESSAGES {
        cluster.line(&format!("pub ledger message-{number}-{} --compression none", "x".repeat(8_000))).ok();
    }
}

fn journal_files(cluster: &Cluster, node: u64) -> Vec<PathBuf> {
    fs::read_dir(cluster.data_dir(node).join("journal")).unwrap().map(|file| file.unwrap().path()).collect()
}

/// Stops a node, and flips one bit in its copy of each of the messages with these numbers.
fn flip(cluster: &Cluster, node: u64, numbers: &[usize]) {
    let find = |number: &usize| {
        let text = format!("message-{number}-");
        journal_files(cluster, node).into_iter().find_map(|file| {
            let at = memchr::memmem::find(&fs::read(&file).ok()?, text.as_bytes())?;
            Some((file, at + 100))
        })
    };
    eventually("the node has the last message", || find(&(MESSAGES - 1)));
    // The restart seals the journal file. Damage in a file that must be replayed would stop the node.
    run(cluster, &format!("quorate dev restart {node}; quorate dev kill {node}"));
    for (file, at) in numbers.iter().map(|number| find(number).unwrap()) {
        let mut bytes = fs::read(&file).unwrap();
        bytes[at] ^= 1;
        fs::write(file, bytes).unwrap();
    }
}

#[test]
fn flipped_bits_on_every_node_are_repaired_and_reported() {
    let cluster = Cluster::start(3);
    fill(&cluster);
    let published = messages(&cluster, "ledger");
    // Each of the messages 1 to 3 is damaged on two nodes, and intact on the third.
    let nodes = [(1, [1, 2]), (2, [2, 3]), (3, [3, 1])].map(|(node, numbers)| {
        flip(&cluster, node, &numbers);
        let running = cluster.start_server(node, &["storage.scrub_interval_ms=1s"]);
        cluster.wait_healthy();
        running
    });
    eventually("the scrubbers repair all", || (cluster.metric("quorate_repaired_entries_total") == 6).then_some(()));
    assert_eq!(messages(&cluster, "ledger"), published);
    assert_eq!(cluster.metric("quorate_replica_damage_total"), 0, "no replica was rebuilt");
    let found = cluster.line("diagnose hardware --watch 0s").fails(10, &["found"]).text();
    assert!(found.contains("the disk of node 2 has damaged data (repaired entries: 2"), "{found}");
    drop(nodes);
}

#[test]
fn a_node_that_has_lost_its_sealed_journal_files_fetches_their_messages_and_keeps_its_replicas() {
    let cluster = Cluster::start(3);
    fill(&cluster);
    let published = messages(&cluster, "ledger");
    flip(&cluster, 2, &[]);
    let has_message = |file: &PathBuf| memchr::memmem::find(&fs::read(file).unwrap(), b"message-").is_some();
    journal_files(&cluster, 2).into_iter().filter(has_message).for_each(|file| fs::remove_file(file).unwrap());
    let _node = cluster.start_server(2, &[]);
    cluster.wait_healthy();
    let is_repaired = || cluster.metric("quorate_repaired_entries_total") == MESSAGES as u64;
    eventually("every message is fetched without a reader", || is_repaired().then_some(()));
    assert_eq!(cluster.metric("quorate_replica_damage_total"), 0, "no replica was rebuilt");
    assert_eq!(messages(&cluster, "ledger"), published);
}

#[test]
fn a_node_with_an_outdated_data_directory_stops_until_it_is_accepted_or_replaced() {
    let cluster = Cluster::start(3);
    let data = cluster.data_dir(2);
    let config = cluster.node(2).config.display();
    let restore = || run(&cluster, &format!("rm -r {0}; cp -a copy {0}", data.display()));
    run(&cluster, &format!("quorate topic create ledger; quorate dev kill 2; cp -a {} copy", data.display()));
    run(&cluster, "quorate dev restart 2; quorate cluster health --wait; quorate pub ledger paid; quorate dev kill 2");

    restore();
    let server = format!("server --config {config}");
    cluster.line(&server).fails(1, &["STORE_MISMATCH", "older copy"]);
    let check = format!("server check --config {config}");
    cluster.line(&check).fails(1, &["older copy", "cluster.accept_older_data"]);
    for (settings, expected) in [
        ("cluster.accept_older_data=true", "an older copy that will be accepted"),
        ("cluster.replace_lost_disk=true --set cluster.replace_damaged_disk=true", "will be set aside"),
    ] {
        let checked = cluster.line(&format!("{check} --set {settings}")).ok().text();
        assert!(checked.contains(expected), "{checked}");
    }
    // The node has recorded that its data is outdated, so it refuses to start even while the nodes that told it are
    // down.
    cluster.line("dev kill all").ok();
    cluster.line(&server).fails(1, &["STORE_MISMATCH", "cluster.accept_older_data"]);

    run(&cluster, "quorate dev restart 1; quorate dev restart 3");
    let accepted = cluster.start_server(2, &["cluster.accept_older_data=true"]);
    cluster.wait_healthy();
    drop(accepted);

    restore();
    cluster.line(&server).fails(1, &["older copy"]);
    let _node = cluster.start_server(2, &["cluster.replace_lost_disk=true", "cluster.replace_damaged_disk=true"]);
    eventually("the old number is gone", || {
        let nodes = cluster.line("node ls -o json").ok().objects();
        nodes.iter().map(|node| node["node_id"].as_u64().unwrap()).eq([1, 3, 4]).then_some(())
    });
    assert!(data.join("damaged-1/db").exists());
    assert_eq!(messages(&cluster, "ledger").len(), 1);
}

#[test]
fn a_node_without_a_journal_keeps_its_log_in_rocksdb() {
    let cluster = Cluster::start(1);
    let without = "storage.journal=false";
    run(&cluster, "quorate topic create first; quorate dev kill 1");
    let server = format!("server --config {} --set {without}", cluster.node(1).config.display());
    cluster.line(&server).fails(1, &["has a journal", "storage.journal"]);

    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    let start = |settings: &[&str]| {
        let node = cluster.start_server(1, settings);
        cluster.wait_healthy();
        node
    };
    let node = start(&[without]);
    fill(&cluster);
    let published = messages(&cluster, "ledger");
    drop(node);
    let node = start(&[without]);
    assert_eq!((published.len(), messages(&cluster, "ledger")), (MESSAGES, published.clone()));
    assert_eq!(journal_files(&cluster, 1), Vec::<PathBuf>::new());
    drop(node);

    let _node = start(&[]);
    cluster.line("pub ledger more").ok();
    assert!(published.is_subset(&messages(&cluster, "ledger")) && !journal_files(&cluster, 1).is_empty());
}
