//! Backups, mirrors and ledgers of a topic with Kafka transactions.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use crate::disasters::{status, wait_for_sync};
use crate::support::{Cluster, Kafka, data, eventually, typed};

/// The offsets and data of a topic; `None` if it can't be read.
fn read(cluster: &Cluster, topic: &str) -> Option<Vec<(u64, Vec<u8>)>> {
    let output =
        Some(cluster.line(&format!("read {topic} --from earliest --exit -o json"))).filter(|it| it.code == Some(0))?;
    Some(output.objects().iter().map(|it| (it["offset"].as_u64().unwrap(), data(it))).collect())
}

#[test]
fn backups_mirrors_and_ledgers_get_a_message_that_was_published_behind_an_open_transaction() {
    let source = Cluster::start(1);
    let directory = tempfile::tempdir().unwrap();
    let run = |commands: &str| typed(&source, directory.path(), commands).ok();
    // The signer may record the aborted offset as a message that was gone before it could be signed, and then exits
    // with code 3.
    let sign = "quorate ledger run t --store store --key k.key --once || test $? = 3";
    run("quorate ledger keygen example.com/test --file k.key");
    run("quorate topic create t --partitions 1; quorate pub t before");
    let kafka = Kafka::new(&source, None);
    let transaction = kafka.begin("app", Duration::from_secs(600)).unwrap();
    kafka.produce("t", "aborted", Some(&transaction)).unwrap();
    run(&format!("quorate pub t behind; {sign}"));
    kafka.end(transaction, false).unwrap();
    run(&format!("quorate backup create backup; {sign}"));

    let expected = vec![(0, b"before".to_vec()), (2, b"behind".to_vec())];
    run("quorate restore backup --topic t --as restored");
    assert_eq!(read(&source, "restored").as_ref(), Some(&expected));
    let behind = source.line("read t --from 2 --count 1 -o json").ok().object();
    run(&format!("quorate ledger prove {} --store store --key k.audit", behind["message_id"].as_str().unwrap()));

    let copy = Cluster::start(1);
    copy.line(&format!("context set source {}", source.node(1).client)).ok();
    let _mirror = copy.background("mirror run --from source --topic t", "mirror.log");
    assert_eq!(eventually("the mirror has the messages", || read(&copy, "t").filter(|it| it.len() >= 2)), expected);
}

#[test]
fn a_backup_leaves_out_the_records_of_an_open_transaction_and_the_next_backup_has_them_once_committed() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    let kafka = Kafka::new(&cluster, None);
    run("quorate topic create t --partitions 1; quorate pub t before").ok();
    let transaction = kafka.begin("app", Duration::from_secs(900)).unwrap();
    kafka.produce("t", "committed later", Some(&transaction)).unwrap();
    // Make the backup's file so large that the next run would reuse it instead of rewriting it.
    run("seq -f %0300000g 1 | quorate pub t --compression none").ok();
    let first = run("quorate backup create b -o json").ok();
    assert_eq!(first.object()["open_transactions"], serde_json::json!([{ "topic": "t", "partition": 0, "offset": 1 }]));
    assert!(first.err.contains("left out: t/0: the records of open Kafka transactions"), "{}", first.err);
    let offsets = |topic| Vec::from_iter(read(&cluster, topic).unwrap().into_iter().map(|(offset, _)| offset));
    run("quorate restore b --topic t --as first --strict").ok();
    assert_eq!(offsets("first"), [0, 2]);

    kafka.end(transaction, true).unwrap();
    eventually("the transaction has ended", || (offsets("t") == [0, 1, 2]).then_some(()));
    let between = jiff::Timestamp::now();
    run("quorate pub t after; quorate backup create b; quorate restore b --topic t --as second").ok();
    assert_eq!(read(&cluster, "second"), read(&cluster, "t"));
    run(&format!("quorate restore b --topic t --as between --until {between:.3}")).ok();
    assert_eq!(offsets("between"), [0, 1, 2]);
}

#[test]
fn an_open_transaction_delays_the_sync_of_its_own_topic_only() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    typed(&source, source.user().home(), "quorate topic create t --partitions 1; quorate topic create other").ok();
    let kafka = Kafka::new(&source, None);
    let transaction = kafka.begin("app", Duration::from_secs(900)).unwrap();
    kafka.produce("t", "committed later", Some(&transaction)).unwrap();
    let _mirror =
        target.background(&format!("mirror run --sync-every 1s --from {}", source.servers()[0]), "mirror.log");
    (0..2).for_each(|_| wait_for_sync(&target, "other"));
    let log = std::fs::read_to_string(target.user().home().join("mirror.log")).unwrap();
    assert!(!log.contains("still open"), "the other topic has waited until the sync gave up: {log}");
    assert!(status(&target, "", "t").unwrap()["synced_ms"].is_null());
    kafka.end(transaction, true).unwrap();
    wait_for_sync(&target, "t");
    assert_eq!(read(&target, "t").unwrap().len(), 1);
}
