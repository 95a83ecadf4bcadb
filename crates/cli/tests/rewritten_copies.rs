//! Backups, mirrors and salvage of topics whose logs were rewritten by a compaction or an erasure.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use crate::disasters::{status, wait_for_sync};
use crate::support::{Cluster, eventually, shell};

/// The offset, key, data and time of each message.
fn messages(cluster: &Cluster, topic: &str) -> Vec<Value> {
    let read = cluster.line(&format!("read {topic} --exit -o json")).objects();
    read.iter().map(|it| json!([it["offset"], it["ordering_key"], it["data"], it["publish_time"]])).collect()
}

fn settings(cluster: &Cluster, topic: &str) -> Value {
    let topic = cluster.line(&format!("topic get {topic} -o json")).ok().object();
    json!([topic["queue"], topic["acknowledged_retention"], topic["compaction"], topic["keyed"]])
}

/// Gives 50 keys six values each, deletes the key with the round's number, and compacts.
fn update(cluster: &Cluster, round: u32) {
    let lines: String = (0..300).map(|number| format!("k{}:{round}-{number}\n", round + 1 + number % 50)).collect();
    cluster.user().run_with_input(&["pub", "s", "--key-separator", ":"], lines.as_bytes()).ok();
    cluster.line(&format!("kv delete s k{round}")).ok();
    cluster.line("topic compact s --wait").ok();
}

fn table(cluster: &Cluster, store: &str) -> Vec<String> {
    let mut lines: Vec<_> = cluster.line(&format!("kv ls {store}")).ok().text().lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn a_backup_and_salvage_carry_rewritten_logs_with_their_settings() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let run = |commands: &str| shell(&source, source.user().home(), commands);
    run(
        "quorate kv create s; quorate topic create jobs --queue; quorate topic create accounts --keyed; quorate pub jobs 1",
    );
    run("quorate stream append accounts ada 1 2 --expect none; quorate stream append accounts bob 3 --expect none");
    update(&source, 0);
    run("quorate backup create b; quorate stream delete accounts ada; quorate cluster erase --wait");
    update(&source, 1);
    run("quorate kv put s later 1; quorate backup create b; quorate backup verify b");
    let topics = ["s", "jobs", "accounts"];
    let state = |cluster: &Cluster, prefix: &str| {
        topics
            .map(|topic| format!("{prefix}{topic}"))
            .map(|topic| (messages(cluster, &topic), settings(cluster, &topic)))
    };
    let expected = state(&source, "");
    let values = table(&source, "s");
    assert_eq!((expected[0].0.len(), values.len()), (53, 51));
    let version = source.line("stream version accounts ada").ok().text();

    for topic in topics {
        run(&format!("quorate restore b --topic {topic} --as restored-{topic} --strict"));
    }
    assert_eq!((state(&source, "restored-"), table(&source, "restored-s")), (expected.clone(), values.clone()));
    source.line("kv get restored-s k1").fails(1, &["has no value"]);
    source.line("kv put restored-s k2 new").ok();
    source.line("topic compact restored-s --wait").ok();
    assert_eq!(messages(&source, "restored-s").len(), 53);

    source.line("dev kill all").ok();
    let salvage = source.user().home().join("salvage").display().to_string();
    source.line(&format!("backup salvage {salvage} --from {}", source.data_dir(1).display())).ok();
    target.line(&format!("restore {salvage} --topic s --topic jobs --topic accounts")).ok();
    assert_eq!((state(&target, ""), table(&target, "s")), (expected, values));
    assert_eq!(target.line("stream version accounts ada").ok().text(), version);
}

#[test]
fn a_mirror_follows_compaction_and_stops_if_it_has_missed_a_tombstone() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    source.line("kv create s").ok();
    update(&source, 0);
    let run = format!("mirror run --sync-every 1s --topic s --from {}", source.servers().join(","));
    let mirror = target.background(&run, "first.log");
    wait_for_sync(&target, "s");
    update(&source, 1);
    let offsets = |cluster| Vec::from_iter(messages(cluster, "s").iter().map(|it| it[0].clone()));
    eventually("the mirror has every survivor", || {
        let mirrored = offsets(&target);
        offsets(&source).iter().all(|offset| mirrored.contains(offset)).then_some(())
    });
    drop(mirror);

    source.line("topic update s --tombstone-retention 0s").ok();
    update(&source, 2);
    source.line("kv put s last 1").ok();
    source.line("topic compact s --wait").ok();
    assert_eq!(messages(&source, "s").len(), 51, "the tombstones are gone");
    let _mirror = target.background(&run, "second.log");
    let log = || std::fs::read_to_string(target.user().home().join("second.log")).unwrap();
    eventually("the mirror names the cause", || log().contains("COMPACTED_PAST").then_some(()));
    assert!(status(&target, "", "s").is_some());
    assert!(!messages(&target, "s").iter().any(|it| it[1] == "last"), "the mirror went on without the tombstone");
}
