//! Tiered storage: topics with a local retention move their older messages to an object store, the *tier*, which is a
//! directory under `quorate dev`. Covers settings, encryption, Kafka, routes, backups and salvage.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{Cluster, Kafka, eventually, shell, typed};

fn topic(cluster: &Cluster, name: &str) -> Value {
    cluster.line(&format!("topic get {name} -o json")).ok().object()
}

fn wait_until_moved(cluster: &Cluster, name: &str, end: u64) {
    let start = || topic(cluster, name)["partition_status"][0]["cleanup"]["tier"]["local_start_offset"].as_u64();
    eventually("the messages are in the tier", || start().filter(|start| *start >= end));
}

fn store(cluster: &Cluster) -> PathBuf {
    let config: toml::Table = fs::read_to_string(&cluster.node(1).config).unwrap().parse().unwrap();
    config["tier"]["store"].as_str().unwrap().into()
}

fn read(cluster: &Cluster, name: &str) -> Vec<Value> {
    let messages = cluster.line(&format!("read {name} --exit -o json")).ok().objects();
    messages.iter().map(|it| json!([it["offset"], it["data"], it["publish_time"]])).collect()
}

#[test]
fn a_local_retention_is_set_declared_and_refused_where_it_has_no_effect() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run("quorate topic create log --local-retention 1d; quorate topic update log --local-retention-bytes 1KiB").ok();
    assert_eq!(topic(&cluster, "log")["local_retention"], json!({"age": "1d", "bytes": 1_024}));
    fs::write(cluster.user().home().join("r.toml"), "[[topic]]\nname = 'log'\nlocal_retention = 'forever'").unwrap();
    run("quorate apply -f r.toml").ok();
    assert_eq!(
        topic(&cluster, "log")["kafka_settings"],
        json!({"remote.storage.enable": "true", "local.retention.bytes": "1024"})
    );
    fs::write(cluster.user().home().join("r.toml"), "[[topic]]\nname = 'zero'\nlocal_retention_bytes = 0").unwrap();
    run("quorate apply -f r.toml").ok();
    assert_eq!(topic(&cluster, "zero")["local_retention"], json!({"bytes": 0}));
    for option in ["--keyed", "--compact"] {
        cluster.line(&format!("topic create other --local-retention 1d {option}")).fails(1, &["keyed or compacted"]);
    }
    cluster
        .line("topic create other --local-retention 30d")
        .fails(1, &["is 30d, but retention removes messages at 7d"]);
    cluster.line("pub log a --priority 3").fails(1, &["has a local retention"]);
    cluster.reconfigure(1, &[("tier", "store", None)]);
    cluster.line("topic create other --local-retention 1d").fails(1, &["set tier.store on all nodes"]);
    cluster.line("pub log a --priority 3").ok();
    eventually("the cause is shown", || {
        cluster.line("topic get log").text().contains("has no tier.store").then_some(())
    });
}

#[test]
fn tiering_waits_until_all_nodes_share_the_store_and_an_erasure_removes_unfinished_uploads() {
    let cluster = Cluster::start(3);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    let shared = store(&cluster);
    cluster.reconfigure(2, &[("tier", "store", cluster.user().home().to_str())]);
    run(&format!(
        "rm -f {}/tier/*/markers/2.*; quorate topic create log --local-retention 0s; quorate pub log a",
        shared.display()
    ));
    eventually("the cause is shown", || {
        run("quorate topic get log").contains("use this node's tier.store").then_some(())
    });
    cluster.reconfigure(2, &[("tier", "store", shared.to_str())]);
    wait_until_moved(&cluster, "log", 1);
    let directory = format!("cd {}/tier/*/[0-9]*", shared.display());
    run(&format!("{directory}; touch 1-0123456789abcdef#1 notes; quorate cluster erase --wait"));
    assert_eq!(run(&format!("{directory}; ls | grep -e '#' -e notes; quorate read log --exit -o raw")), "notes\na\n");
}

#[test]
fn backups_and_salvage_carry_an_encrypted_tier_without_its_aborted_records() {
    let source = Cluster::start_with(1, &["--encrypted"]);
    let target = Cluster::start(1);
    let home = source.user().home();
    let kafka = Kafka::new(&source, None);
    let store = store(&source);
    let run = |commands: &str| shell(&source, home, commands);
    run("quorate topic create log --local-retention 0s; quorate pub log Zq7-secret");
    run("quorate backup create b --accept-exposure");
    for (value, commits) in [("committed", true), ("aborted", false)] {
        let transaction = eventually("a transaction", || kafka.begin("t", Duration::from_secs(60)));
        eventually("a record", || kafka.produce("log", value, Some(&transaction)));
        kafka.end(transaction, commits).unwrap();
    }
    wait_until_moved(&source, "log", 3);
    // The erasure rewrites the tier's objects with the new key, without a restart. After that, the old key can be
    // removed.
    run(&format!("quorate master-key rotate {}.key; quorate cluster erase --wait", store.display()));
    let keys = fs::read_to_string(store.with_extension("key")).unwrap();
    fs::write(store.with_extension("key"), keys.lines().find(|it| !it.is_empty() && !it.starts_with('#')).unwrap())
        .unwrap();
    run("quorate dev restart 1");
    assert_eq!(kafka.read("log", 0), [(0, "Zq7-secret".to_owned()), (1, "committed".to_owned())]);
    assert_eq!(run(&format!("grep -rl Zq7-secret {} | wc -l", store.display())), "0\n");
    run("quorate topic update log --local-retention 1d; quorate pub log local
quorate backup create b --accept-exposure; quorate backup verify b");
    let expected = read(&source, "log");
    assert_eq!(expected.len(), 3);
    run("quorate restore b --topic log --as copy --strict; quorate topic update copy --local-retention 0s");
    wait_until_moved(&source, "copy", 4);
    assert_eq!(read(&source, "copy"), expected);

    run("quorate dev kill all");
    let key = store.with_file_name("master.key").display().to_string();
    let data = source.data_dir(1);
    let salvage = format!("quorate backup salvage --accept-exposure --from {} --from-key-file {key}", data.display());
    typed(&source, home, &format!("{salvage} partial")).fails(3, &["offsets 0 to 2 are in the tier", "--tier-store"]);
    run(&format!("{salvage} whole --tier-store {0} --tier-key-file {0}.key", store.display()));
    target.line(&format!("restore {}/whole", home.display())).ok();
    assert_eq!([read(&target, "log"), read(&target, "copy")], [expected.clone(), expected]);
}

#[test]
fn a_route_drops_a_messages_priority_if_its_destination_topic_uses_tiered_storage() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate topic create jobs; quorate topic create history --local-retention 0s");
    run("quorate route create keep --from jobs --to history; quorate pub jobs a --priority 3");
    wait_until_moved(&cluster, "history", 1);
    assert_eq!(run("quorate read history --exit -o raw"), "a\n");
}

#[test]
fn a_node_with_an_encrypted_disk_uploads_nothing_to_the_tier_without_a_tier_key_file() {
    let cluster = Cluster::start_with(1, &["--encrypted"]);
    cluster.line("topic create log --local-retention 0s").ok();
    cluster.reconfigure(1, &[("tier", "key_file", None)]);
    cluster.line("topic create other --local-retention 0s").fails(1, &["needs tier.key_file"]);
    cluster.line("pub log a").ok();
    eventually("the cause is shown", || {
        cluster.line("topic get log").text().contains("needs tier.key_file").then_some(())
    });
    assert_eq!(topic(&cluster, "log")["partition_status"][0]["cleanup"]["tier"]["objects"], 0);
}

#[test]
fn a_disk_snapshot_from_before_an_erasure_is_salvaged_with_the_tiers_rewritten_objects() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let home = source.user().home();
    shell(&source, home, "quorate topic create events --local-retention 1s; quorate pub events a b c");
    wait_until_moved(&source, "events", 3);
    let data = source.data_dir(1).display().to_string();
    let store = store(&source).display().to_string();
    shell(
        &source,
        home,
        &format!("quorate dev restart all; quorate dev kill all; cp -r {data} snapshot; quorate dev restart all"),
    );
    let second = source.line("read events --from 1 --count 1 -o json").ok().object();
    shell(&source, home, &format!("quorate message delete {}; quorate cluster erase --wait", second["message_id"]));
    shell(&source, home, &format!("quorate backup salvage s --from snapshot --tier-store {store}"));
    assert_eq!(shell(&target, home, "quorate restore s >&2; quorate read events --exit -o raw"), "a\nc\n");
}
