//! Compaction of the records of Kafka's producers, and the permissions that it needs.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_model::batch::kafka::KafkaRecord;

use crate::kafka_topics::set;
use crate::support::{Cluster, Kafka, eventually, typed};
use crate::teams::Teams;

pub(crate) fn record(key: impl AsRef<[u8]>, value: Option<&str>) -> KafkaRecord {
    let key = Some(key.as_ref().to_vec().into());
    let value = value.map(|it| it.to_owned().into());
    KafkaRecord { key, value, ..KafkaRecord::default() }
}

fn shown(kafka: &Kafka, topic: &str, from: u64) -> Vec<String> {
    kafka.read(topic, from).into_iter().map(|(offset, value)| format!("{offset}:{value}")).collect()
}

#[test]
fn compaction_compares_keys_as_bytes_and_deletes_a_key_only_for_a_null_value() {
    let cluster = Cluster::start(1);
    let kafka = Kafka::new(&cluster, None);
    cluster.line("topic create t --compact --tombstone-retention 0s").ok();
    // The first two keys are different bytes, but become the same ordering key: the second is the first in base64.
    let records = [(&[0xff][..], Some("binary")), (b"/w==", Some("text")), (b"a", Some("1")), (b"b", Some("1"))];
    let later = [(&b"a"[..], None), (b"b", Some("")), (b"c", Some("1"))];
    kafka.produce_all("t", records.into_iter().chain(later).map(|(key, value)| record(key, value)).collect(), None);
    cluster.line("pub t native --key c").ok();
    cluster.line("topic compact t --wait").ok();
    assert_eq!(shown(&kafka, "t", 0), ["0:binary", "1:text", "4:", "5:", "7:native"]);
    cluster.line("topic compact t --wait").ok();
    assert_eq!(shown(&kafka, "t", 0), ["0:binary", "1:text", "5:", "7:native"]);
    assert_eq!(shown(&kafka, "t", 2), ["5:", "7:native"], "a fetch from a removed offset gets the next record");
}

#[test]
fn compaction_lets_only_a_committed_record_replace_an_older_record() {
    let cluster = Cluster::start(3);
    let kafka = Kafka::new(&cluster, None);
    cluster.line("topic create t --compact").ok();
    kafka.produce_all("t", ["a", "b", "c"].map(|key| record(key, Some("old"))).into(), None).unwrap();
    let write = |key: &str, value: &str| {
        let transaction = kafka.begin(key, Duration::from_secs(600)).unwrap();
        kafka.produce_all("t", vec![record(key, Some(value))], Some(&transaction)).unwrap();
        transaction
    };
    kafka.end(write("a", "aborted"), false).unwrap();
    kafka.end(write("b", "committed"), true).unwrap();
    let open = write("c", "aborted later");
    cluster.line("topic compact t --wait --wait-timeout 3s").fails(3, &["transaction"]);
    cluster.line(&format!("dev kill {}", cluster.leader("t", 0))).ok();
    kafka.end(open, false).unwrap();
    cluster.line("topic compact t --wait").ok();
    assert_eq!(shown(&kafka, "t", 0), ["0:old", "2:old", "4:committed"], "an aborted record has replaced a value");
    assert_eq!(cluster.line("read t --exit -o raw").ok().text(), "old\nold\ncommitted\n");
}

#[test]
fn a_topic_with_kafkas_cleanup_policy_compact_is_compacted_automatically() {
    let cluster = Cluster::start(1);
    let kafka = Kafka::new(&cluster, None);
    cluster.line("topic create t").ok();
    cluster.line("pub t keyless").ok();
    for (name, value) in [("cleanup.policy", "compact"), ("segment.ms", "100"), ("min.cleanable.dirty.ratio", "0.01")] {
        set(&cluster, "t", name, value);
    }
    kafka.produce_all("t", vec![record("a", Some("1")), record("a", Some("2"))], None).unwrap();
    eventually("the older value goes", || (shown(&kafka, "t", 0) == ["0:keyless", "2:2"]).then_some(()));
    let finished = || cluster.metric("quorate_rewrites_finished_total");
    eventually("the rewrite is counted", || (finished() >= 1).then_some(()));
    let sign =
        "quorate ledger keygen example.com/test --file k.key; quorate ledger run t --store store --key k.key --once";
    typed(&cluster, cluster.user().home(), sign).fails(1, &["topic t is compacted"]);
}

#[test]
fn combining_compaction_with_a_retention_limit_gives_a_warning_or_needs_both_flags() {
    let cluster = Cluster::start(1);
    cluster.line("topic create ordinary --retention 7d").ok();
    let warning = cluster.line("topic update ordinary --compact").ok().err;
    assert!(warning.contains("still deleted after 7d"), "{warning}");
    cluster.line("topic create t --compact").ok();
    cluster.line("topic update t --retention 3d").fails(1, &["--compact"]);
    cluster.line("topic update t --compact --retention 3d").ok();
    assert!(cluster.line("topic ls").ok().text().contains("last of each key, 3d"));
}

#[test]
fn compaction_needs_an_owner_and_a_key_value_store_follows_the_grants_on_its_topic() {
    let teams = Teams::start(1);
    teams.by("a.lead", "kv create a.settings").ok();
    teams.by("a.lead", "kv put a.settings colour red").ok();
    let reads = ["kv get a.settings colour", "kv ls a.settings", "kv watch a.settings -n 1"];
    let changes = ["kv put a.settings colour blue", "kv delete a.settings colour", "topic compact a.settings"];
    for line in reads.into_iter().chain(changes).chain(["cluster erase"]) {
        teams.by("b.lead", line).fails(1, &["PERMISSION_DENIED"]);
    }
    teams.by("a.lead", "access grant key:b.lead reader --on a.settings").ok();
    for line in reads {
        assert!(teams.by("b.lead", line).ok().text().contains("red"), "{line}");
    }
    for line in changes {
        teams.by("b.lead", line).fails(1, &["PERMISSION_DENIED"]);
    }
    teams.by("a.lead", "topic compact a.settings --wait").ok();
    teams.by("a.lead", "cluster erase").fails(1, &["PERMISSION_DENIED"]);
}

#[test]
fn a_route_skips_a_message_that_its_compacted_target_refuses() {
    let cluster = Cluster::start(1);
    for line in [
        "topic create in",
        "topic create table --compact",
        "route create copy --from in --to table",
        "pub in keyless",
        "pub in urgent --key a --priority 3",
        "pub in kept --key b",
    ] {
        cluster.line(line).ok();
    }
    assert_eq!(cluster.line("read table --from earliest --count 1 -o raw").ok().text(), "kept\n");
}

#[test]
fn a_compaction_that_waits_for_a_lag_says_until_when() {
    let cluster = Cluster::start(1);
    cluster.line("topic create t --compact").ok();
    set(&cluster, "t", "min.compaction.lag.ms", "3600000");
    cluster.line("pub t old new --key a").ok();
    eventually("the wait has its reason", || {
        let waited =
            cluster.line("topic compact t --wait --wait-timeout 1s").fails(3, &["`quorate topic get t` shows"]);
        waited.err.contains("see every message, until 2").then_some(())
    });
}
