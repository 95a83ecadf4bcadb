//! Kafka's `DeleteRecords` in ledgers, mirrors and backups.

use super::exact::{mirror, offsets};
use crate::disasters::wait_for_sync;
use crate::support::{Cluster, Kafka, eventually, shell, typed};

/// Removes all messages, and waits until the node has freed their log segment.
fn remove_all(cluster: &Cluster, end: u64) {
    Kafka::new(cluster, None).delete_records("orders", end).unwrap();
    eventually("the segment is freed", || {
        (cluster.line("topic get orders -o json").ok().object()["partition_status"][0]["bytes"] == 0).then_some(())
    });
}

#[test]
fn a_ledger_audit_reports_the_offsets_removed_by_delete_records_as_deleted_also_after_a_restore() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run("quorate ledger keygen example.com/test --file k.key; quorate topic create orders --partitions 1
seq 10 | quorate pub orders; quorate ledger run orders --store store --key k.key --once")
    .ok();
    let audit = || run("quorate ledger audit orders --store store --key k.audit");
    audit().ok();
    Kafka::new(&cluster, None).delete_records("orders", 7).unwrap();
    audit().fails(3, &["offsets deleted: 0-6"]);
    run("quorate backup create b; quorate topic delete orders; quorate restore b").ok();
    assert_eq!(offsets(&cluster, "orders"), [7, 8, 9]);
    audit().fails(3, &["offsets deleted: 0-6"]);
}

#[test]
fn a_mirror_deletes_the_records_that_its_source_has_deleted_even_if_their_segment_is_gone() {
    let source = Cluster::start(1);
    let copy = Cluster::start(1);
    let run = |commands: &str| shell(&source, source.user().home(), commands);
    run("quorate topic create orders --partitions 1; quorate subscription create billing --topic orders
seq 5 | quorate pub orders; quorate backup create b");
    let sync = || {
        let _running = copy.background(&mirror(&source), "log");
        wait_for_sync(&copy, "orders");
        let log = std::fs::read_to_string(copy.user().home().join("log")).unwrap();
        assert!(!log.contains("retention"), "{log}");
    };
    sync();
    remove_all(&source, 5);
    sync();
    assert_eq!(offsets(&copy, "orders"), [0; 0]);

    // This time the source also removes messages that the stopped mirror has never copied.
    run("seq 3 | quorate pub orders");
    remove_all(&source, 8);
    run("quorate pub orders kept");
    sync();
    assert!(run("quorate backup create b -o json").contains(r#""missed_messages":0"#));
    copy.line("mirror promote orders").ok();
    assert_eq!(copy.line("sub billing --exit -o raw").ok().text(), "kept\n");
}
