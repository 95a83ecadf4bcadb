//! A command that has done only a part of its job says so, and exits with 3.

#![allow(clippy::unwrap_used)]

use serde_json::json;

use crate::support::{Cluster, eventually, shell, typed};

#[test]
fn a_list_that_stops_at_its_default_count_fails_and_says_so_in_json() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate topic create t --partitions 1; quorate subscription create s --topic t; seq 100 | quorate pub t");
    assert_eq!(cluster.line("message ls t -o json").ok().objects().len(), 100);

    run("quorate pub t last");
    for (line, shown) in [("message ls t", 100), ("message ls --subscription s", 100), ("dlq peek t", 10)] {
        let listed = cluster.line(&format!("{line} -o json")).fails(3, &["--count"]).objects();
        assert_eq!(listed[shown..], [json!({ "truncated": true })], "{line}");
        assert_eq!(cluster.line(&format!("{line} --count 5 -o json")).ok().objects().len(), 5, "{line}");
    }
}

#[test]
fn a_backup_fails_if_retention_has_removed_messages_since_the_last_run_but_not_for_finished_jobs() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    let wait_until_empty = |topic: &str| {
        let start = || cluster.line(&format!("topic get {topic} -o json")).ok().object()["partition_status"][0].take();
        eventually("the message is removed", || (start()["log_start_offset"] == 1).then_some(()));
    };
    run("quorate topic create log --partitions 1 --retention 1s
quorate topic create jobs --partitions 1 --queue --retention-acknowledged 1s
quorate subscription create workers --topic jobs; quorate backup create b
quorate pub jobs done; quorate sub workers --count 1")
    .ok();
    wait_until_empty("jobs");
    run("quorate backup create b; quorate pub log lost").ok();
    wait_until_empty("log");
    run("quorate backup create b").fails(3, &["retention removed 1 message"]);
    run("quorate backup create b").ok();
}
