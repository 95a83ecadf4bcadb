//! An erasure also removes the copies of messages in other partitions' outboxes and in publishers' retries, and reports
//! what it has to leave. Later backups drop the erased messages too.

#![allow(clippy::unwrap_used)]

use std::collections::HashSet;

use quorate_client::{Hold, Message};
use serde_json::Value;

use crate::erasure::{found, marked, noise};
use crate::support::{Cluster, Kafka, eventually, shell};

fn partition(cluster: &Cluster, topic: &str) -> Value {
    cluster.line(&format!("topic get {topic} -o json")).ok().object()["partition_status"][0].clone()
}

#[test]
fn no_file_holds_a_deleted_message_of_a_transaction_or_a_discarded_half_message() {
    let cluster = Cluster::start(1);
    let mut marks = HashSet::new();
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("for topic in orders customers held; do quorate topic create $topic --retention forever; done");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = cluster.client();
        let mut transaction = client.transaction();
        transaction.publish("orders", Message::new("order"));
        transaction.publish("customers", Message::new(marked(&mut marks, 300)));
        transaction.commit().await.unwrap();
        let mut transaction = client.transaction();
        transaction.publish("held", Message::new(marked(&mut marks, 300)));
        transaction.hold(Hold::checked_on("orders")).await.unwrap().discard().await.unwrap();
    });
    let message = cluster.line("read customers --from earliest --count 1 -o json").ok().object();
    assert_eq!(HashSet::<_>::from_iter(found(&cluster.data_dir(1), &marks).into_iter().map(|(it, _)| it)), marks);
    run(&format!("quorate message delete {}; quorate cluster erase --wait", message["message_id"]));
    assert_eq!(found(&cluster.data_dir(1), &marks), [].into(), "a staged message stays");
    assert_eq!(run("quorate read orders --exit -o raw"), "order\n");

    let rewrites = cluster.metric("quorate_rewrites_finished_total");
    run("quorate cluster erase --wait");
    assert_eq!(cluster.metric("quorate_rewrites_finished_total"), rewrites, "nothing was staged since");
}

#[test]
fn no_file_holds_the_retry_of_a_message_that_retention_has_removed() {
    let cluster = Cluster::start(1);
    let kafka = Kafka::new(&cluster, None);
    let mut marks = HashSet::new();
    let message = marked(&mut marks, 300);
    cluster.line("topic create limited --retention-messages 2").ok();
    assert_eq!(kafka.produce_idempotent("limited", message.clone(), 7), Some(0));
    eventually("retention removes the first message", || {
        kafka.produce("limited", "later", None).unwrap();
        (partition(&cluster, "limited")["log_start_offset"].as_u64() > Some(0)).then_some(())
    });

    // Without a limit, retention can't remove the retry's log segment too.
    cluster.line("topic update limited --retention-messages forever").ok();
    kafka.produce("limited", "last", None).unwrap();
    assert_eq!(kafka.produce_idempotent("limited", message, 7), Some(0), "the retry is no duplicate");

    cluster.line("cluster erase --wait").ok();
    assert_eq!(found(&cluster.data_dir(1), &marks), [].into(), "the retry stays");
    assert!(cluster.line("read limited --exit -o raw").ok().text().trim_end().ends_with("last"));
}

#[test]
fn an_erasure_that_cannot_remove_a_replaced_value_reports_it_and_fails() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate kv create s; quorate subscription create idle --topic s; quorate kv put s k 1; quorate kv put s k 2");
    let erased = cluster.line("cluster erase --wait").fails(3, &["replaced values stay", "s/0"]);
    assert!(erased.text().contains("had to leave"), "{}", erased.text());
    assert_eq!(cluster.metric("quorate_erasure_uncompacted_replicas"), 1);
    assert!(run("quorate backup create b; quorate backup verify b").contains("may have left values in 1 partition"));
    run("quorate subscription delete idle; quorate cluster erase --wait");
    assert_eq!(cluster.metric("quorate_erasure_uncompacted_replicas"), 0);
}

#[test]
fn after_a_new_backup_and_a_prune_no_file_of_the_backup_has_an_erased_message() {
    let cluster = Cluster::start(1);
    let mut marks = HashSet::new();
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    let backup = cluster.user().home().join("b");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let publish = |data: Vec<Vec<u8>>| {
        runtime.block_on(async {
            let publisher = cluster.client().publisher("limited").build().await.unwrap();
            assert!(publisher.publish_all(data.into_iter().map(Message::new)).await.iter().all(Result::is_ok));
        });
    };

    run("quorate topic create limited --retention-messages 32");
    let first = marked(&mut marks, 300);
    publish(vec![first.clone()]);
    // Retention closes the first segment within a second. The messages of the next segment make the backup's file so
    // large that later runs would reuse it.
    std::thread::sleep(std::time::Duration::from_millis(2_500));
    publish(Vec::from_iter((0..20).map(|_| noise(20_000))));
    run("quorate backup create b");

    // A backup run that fails can leave a file like this one behind.
    std::fs::write(backup.join(format!("data/orphan.{}", "0".repeat(64))), first).unwrap();
    assert!(found(&backup, &marks).len() >= 2);

    publish(vec![noise(10); 12]);
    eventually("retention removes the first message", || {
        (partition(&cluster, "limited")["log_start_offset"].as_u64() > Some(0)).then_some(())
    });
    let verified = run("quorate cluster erase --wait >&2; quorate backup create b >&2; quorate backup verify b");
    assert!(
        verified.contains("may hold messages that were erased") && verified.contains("before erasure 1"),
        "{verified}"
    );
    assert_eq!(cluster.metric("quorate_rewrites_finished_total"), 0, "a log without error texts is rewritten");

    let verified = run("quorate backup prune b --keep 0s >&2; quorate backup verify b");
    assert!(!verified.contains("may hold"), "{verified}");
    assert_eq!(found(&backup, &marks), [].into(), "the backup has an erased message");
}
