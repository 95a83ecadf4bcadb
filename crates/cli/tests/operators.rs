//! Operator commands: subscription status and seek, messages, dead letters and rebalancing.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use crate::support::{self, Cluster};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::io::{BufRead, BufReader, Lines};
use std::process::{Child, ChildStdout};

/// Creates a topic with three messages, and a subscription that dead-letters after one attempt.
fn prepare() -> Cluster {
    let cluster = Cluster::start(1);
    cluster.run(&["topic", "create", "tea", "--partitions", "1"]).ok();
    cluster.run(&["topic", "create", "dregs"]).ok();
    let subscribe = ["subscription", "create", "waiters", "--topic", "tea", "--from", "earliest"];
    cluster.run(&[&subscribe[..], &["--dead-letter-topic", "dregs", "--max-attempts", "1"]].concat()).ok();
    cluster.run(&["pub", "tea", "one", "two", "three", "-k", "cup", "-H", "kind=green"]).ok();
    cluster
}

fn status(cluster: &Cluster) -> Value {
    cluster.run(&["subscription", "get", "waiters", "-o", "json"]).ok().object()
}

/// Runs a command in a time zone five and a half hours ahead of UTC, and returns its standard error.
fn in_india(cluster: &Cluster, arguments: &[&str]) -> String {
    let command = cluster.user().command(arguments).env("TZ", "IST-5:30").spawn().unwrap();
    support::finish(command, arguments).ok().err
}

fn read(cluster: &Cluster, topic: &str) -> Vec<Value> {
    cluster.run(&["read", topic, "--exit", "-o", "json"]).ok().objects()
}

fn data(messages: &[Value]) -> Vec<&str> {
    messages.iter().map(|message| message["data"].as_str().unwrap()).collect()
}

#[test]
fn a_subscription_shows_its_statistics_and_seeks() {
    let cluster = prepare();
    let begun = status(&cluster);
    assert_eq!(
        (begun["backlog_messages"].as_u64(), begun["acknowledged_total"].as_u64()),
        (Some(3), Some(0)),
        "{begun}"
    );
    assert!(begun["oldest_unacknowledged_seconds"].as_f64().is_some(), "{begun}");
    assert_eq!(begun["partitions"][0]["backlog_messages"], 3);
    assert_eq!((&begun["priorities"][0]["priority"], &begun["priorities"][0]["ready"]), (&0.into(), &3.into()));
    let all = |count: &str| cluster.run(&["sub", "waiters", "--count", count, "-o", "raw"]).ok().text();
    assert_eq!(all("3"), "one\ntwo\nthree\n");
    support::eventually("all is acknowledged", || (status(&cluster)["acknowledged_total"] == 3).then_some(()));
    let listed = cluster.run(&["subscription", "ls", "--status"]).ok().text();
    assert!(listed.contains("BACKLOG") && listed.contains("waiters"), "{listed}");
    let rate = cluster.run(&["subscription", "get", "waiters", "--rate"]).ok().text();
    assert!(rate.contains("acknowledged  3, 0.0 a second"), "{rate}");

    let moved = cluster.run(&["subscription", "seek", "waiters", "--to", "1", "-o", "json"]).ok().object();
    assert_eq!((&moved["partitions"][0]["partition"], &moved["partitions"][0]["offset"]), (&0.into(), &1.into()));
    assert_eq!(all("2"), "two\nthree\n");
    let moved = cluster.run(&["subscription", "seek", "waiters", "--to", "earliest", "--partition", "0"]).ok().text();
    assert!(moved.contains("partition 0 to offset 0"), "{moved}");
    assert_eq!(all("3"), "one\ntwo\nthree\n");
    let result = in_india(&cluster, &["subscription", "seek", "waiters", "--to", "2020-01-01 12:00"]);
    assert!(result.contains("waiters to 2020-01-01 12:00:00 +05:30"), "{result}");
    assert_eq!(status(&cluster)["backlog_messages"], 3);
    cluster.run(&["subscription", "seek", "waiters", "--to", "latest"]).ok();
    assert_eq!(status(&cluster)["backlog_messages"], 0);

    let refuse = |flags: &[&str], code, texts: &[&str]| {
        cluster.run(&[&["subscription", "seek", "waiters"], flags].concat()).fails(code, texts);
    };
    refuse(&[], 2, &["--to"]);
    refuse(&["--to", "tomorrow"], 2, &["--to", "earliest"]);
    refuse(&["--to", "4"], 1, &["OFFSET_OUT_OF_RANGE", "tea/0", "0 to 3"]);
    refuse(&["--to", "0", "--partition", "1"], 1, &["PARTITION_NOT_FOUND"]);

    // Save a snapshot, and seek back to it.
    let kept = tempfile::NamedTempFile::new().unwrap();
    let file = kept.path().to_str().unwrap();
    cluster.run(&["subscription", "seek", "waiters", "--to", "1"]).ok();
    cluster.run(&["subscription", "snapshot", "waiters", "--file", file]).ok();
    cluster.run(&["subscription", "seek", "waiters", "--to", "latest"]).ok();
    cluster.run(&["subscription", "seek", "waiters", "--to-snapshot", file]).ok();
    assert_eq!(status(&cluster)["backlog_messages"], 2);
    refuse(&["--to-snapshot", file, "--to", "0"], 2, &["--to-snapshot"]);
    refuse(&["--to-snapshot", "/nowhere"], 1, &["/nowhere"]);
    std::fs::write(file, "something else").unwrap();
    refuse(&["--to-snapshot", file], 1, &["INVALID_SNAPSHOT"]);
}

#[test]
fn messages_are_looked_up_listed_and_deleted() {
    let cluster = prepare();
    let list = |flags: &[&str]| cluster.run(&[&["message", "ls", "tea", "-o", "json"], flags].concat()).ok().objects();
    assert_eq!(data(&list(&["--count", "2"])), ["one", "two"]);
    assert_eq!(data(&list(&["--filter", r#"attributes["kind"] == "green" && offset > 0"#])), ["two", "three"]);
    let read_matching = |filter| cluster.run(&["read", "tea", "--exit", "--filter", filter, "-o", "json"]);
    assert_eq!(data(&read_matching("attributes.kind == 'green' && offset > 0").ok().objects()), ["two", "three"]);
    read_matching("offset >").fails(1, &["INVALID_FILTER", "filter, line 1"]);

    assert_eq!(data(&list(&["--key", "pot"])), [""; 0]);
    assert_eq!(data(&list(&["--from", "2", "--key", "cup"])), ["three"]);
    assert_eq!(data(&list(&["--before", "2020-01-01T00:00:00Z"])), [""; 0]);

    let ids: Vec<String> = list(&[]).iter().map(|it| it["message_id"].as_str().unwrap().to_owned()).collect();
    let get = |id: &str| cluster.run(&["message", "get", id, "-o", "json"]);
    assert_eq!(get(&ids[1]).ok().object(), list(&["--from", "1"])[0]);

    let done = cluster.run(&["message", "delete", &ids[1], &ids[1], "-o", "json"]).ok().object();
    assert_eq!((&done["deleted"], &done["absent"]), (&1.into(), &1.into()));
    get(&ids[1]).fails(1, &["MESSAGE_NOT_FOUND", &ids[1]]);
    assert_eq!(data(&list(&[])), ["one", "three"]);
    assert_eq!(data(&read(&cluster, "tea")), ["one", "three"]);
    assert_eq!(cluster.run(&["sub", "waiters", "--count", "2", "-o", "raw"]).ok().text(), "one\nthree\n");
    let shown = cluster.run(&["topic", "get", "tea", "-o", "json"]).ok().object();
    assert_eq!(shown["partition_status"][0]["deleted_messages"], 1);

    let result = in_india(&cluster, &["message", "purge", "tea", "--before", "2020-01-01 12:00"]);
    assert!(result.contains("topic tea from before 2020-01-01 12:00:00 +05:30"), "{result}");
    assert_eq!(data(&read(&cluster, "tea")), ["one", "three"]);
    cluster.run(&["message", "purge", "tea", "--before", "2"]).ok();
    assert_eq!(data(&read(&cluster, "tea")), ["three"]);

    get("0u").fails(1, &["message_id", "0u"]);
    cluster.run(&["message", "delete"]).fails(2, &["MESSAGE_IDS"]);
    cluster.run(&["message", "purge", "tea"]).fails(2, &["--before"]);
    cluster.run(&["message", "ls", "nowhere"]).fails(1, &["TOPIC_NOT_FOUND", "nowhere"]);
    cluster.run(&["message", "ls", "tea", "--before", "later"]).fails(2, &["--before"]);
}

#[test]
fn dead_letters_are_listed_shown_and_published_again() {
    let cluster = prepare();
    cluster.run(&["sub", "waiters", "--count", "3", "--nack", "no cup"]).ok();
    let row = || cluster.run(&["dlq", "ls", "-o", "json"]).ok().object();
    let dead = support::eventually("all are in their topic", || Some(row()).filter(|row| row["dead_letters"] == 3));
    assert_eq!((dead["subscription"].as_str(), dead["dead_letter_topic"].as_str()), (Some("waiters"), Some("dregs")));
    assert_eq!((&dead["dead_lettered_total"], &dead["not_redriven"]), (&3.into(), &3.into()));

    let peek = |flags: &[&str]| cluster.run(&[&["dlq", "peek", "dregs"], flags].concat()).ok();
    let text = peek(&[]).text();
    assert!(text.contains("# tea 0@2, given up by waiters after 1 attempt: no cup"), "{text}");
    assert_eq!(data(&peek(&["--count", "2", "-o", "json"]).objects()), ["three", "two"]);
    assert_eq!(data(&peek(&["--count", "2", "--oldest", "-o", "json"]).objects()), ["one", "two"]);
    assert_eq!(row(), dead, "nothing was changed");

    // A failed run that has redriven nothing deletes the subscription that it created to track its progress.
    cluster.run(&["dlq", "redrive", "tea", "--to", "nowhere"]).fails(1, &["TOPIC_NOT_FOUND", "nowhere", "--to"]);
    cluster.run(&["dlq", "redrive", "tea"]).fails(1, &["3 messages not redriven", "--to"]);
    cluster.line("subscription get quorate.redrive.tea").fails(1, &["SUBSCRIPTION_NOT_FOUND"]);

    // The first run redrives one dead letter, the second the other two, and the third none.
    for (flags, redriven) in [(&["--count", "1"][..], 1), (&["--rate", "100"], 2), (&[], 0)] {
        let done = cluster.run(&[&["dlq", "redrive", "dregs", "-o", "json"], flags].concat()).ok().object();
        assert_eq!((&done["redriven"], &done["topic"]), (&redriven.into(), &"dregs".into()));
    }
    assert_eq!((&row()["dead_letters"], &row()["not_redriven"]), (&3.into(), &0.into()));
    assert_eq!(data(&cluster.line("sub waiters --count 3 -o json").ok().objects()), ["one", "two", "three"]);
    assert_eq!(data(&read(&cluster, "tea")), ["one", "two", "three"], "nothing was published");

    // An SDK's batch can't address a message, as a redrive does.
    cluster.line("pub tea forged -H quorate.redriven_to=tea/other").ok();
    assert_eq!(data(&cluster.line("sub waiters --count 1 -o json").ok().objects()), ["forged"]);

    // A message that was published directly to the dead-letter topic has no subscription to return to.
    cluster.run(&["pub", "dregs", "stray"]).ok();
    cluster.run(&["dlq", "redrive", "dregs"]).fails(1, &["1 message not redriven", "--to"]);
    cluster.run(&["dlq", "redrive", "dregs", "--to", "nowhere"]).fails(1, &["TOPIC_NOT_FOUND", "nowhere", "--to"]);
    let done = cluster.run(&["dlq", "redrive", "dregs", "--to", "tea"]).ok().text();
    assert!(done.contains("1 dead letter of dregs redriven: 1 to tea"), "{done}");
    cluster.run(&["dlq", "redrive", "nowhere"]).fails(1, &["TOPIC_NOT_FOUND", "nowhere"]);
    cluster.run(&["dlq", "redrive", "dregs", "--rate", "0"]).fails(2, &["--rate"]);

    // Only dead-letter topics can be purged.
    cluster.run(&["dlq", "purge", "tea"]).fails(1, &["tea", "message purge"]);
    let done = cluster.run(&["dlq", "purge", "dregs", "-o", "json"]).ok().object();
    assert_eq!(done["deleted"], 4);
    assert_eq!((data(&read(&cluster, "dregs")), &row()["dead_letters"]), (Vec::new(), &0.into()));
}

#[test]
fn an_interrupted_redrive_resumes_where_it_stopped() {
    let cluster = prepare();
    cluster.run(&["sub", "waiters", "--count", "3", "--nack", "no cup"]).ok();
    let row = || cluster.run(&["dlq", "ls", "-o", "json"]).ok().object();
    support::eventually("all are in their topic", || (row()["dead_letters"] == 3).then_some(()));

    let arguments = ["dlq", "redrive", "dregs", "--to", "tea", "--rate", "1", "-o", "json"];
    let slow = cluster.user().command(&arguments).spawn().unwrap();
    support::eventually("the first is published again", || (read(&cluster, "tea").len() >= 4).then_some(()));
    kill(Pid::from_raw(slow.id() as i32), Signal::SIGINT).unwrap();
    let interrupted = support::finish(slow, &arguments);
    let first = interrupted.object()["redriven"].as_u64().unwrap();
    // On a slow machine, the signal may come after the last dead letter.
    assert_eq!(interrupted.code, Some(if first < 3 { 3 } else { 0 }), "{}", interrupted.err);
    assert!(first >= 1, "it was waited for what was under way");
    let rest = cluster.line("dlq redrive dregs --to tea -o json").ok().object();
    assert_eq!(rest["redriven"], 3 - first);
    let tea = read(&cluster, "tea");
    assert_eq!(data(&tea), ["one", "two", "three", "one", "two", "three"]);
    for (first, again) in tea[..3].iter().zip(&tea[3..]) {
        assert_eq!((&first["ordering_key"], &first["attributes"]), (&again["ordering_key"], &again["attributes"]));
    }
}

#[test]
fn a_dead_letter_that_its_destination_refuses_is_kept_for_the_next_redrive() {
    let cluster = prepare();
    let large = "x".repeat(200);
    cluster.run(&["pub", "tea", &large, "-k", "cup"]).ok();
    cluster.run(&["sub", "waiters", "--count", "4", "--nack", "no cup"]).ok();
    support::eventually("all are in their topic", || (read(&cluster, "dregs").len() == 4).then_some(()));

    cluster.line("topic create small --partitions 1 --max-message-bytes 100").ok();
    let refused = ["after 3 redriven messages", "dregs 0@3, to topic small", "MESSAGE_TOO_LARGE"];
    cluster.line("dlq redrive dregs --to small").fails(1, &refused);
    assert_eq!(data(&read(&cluster, "small")), ["one", "two", "three"]);

    cluster.line("topic update small --max-message-bytes 1KiB").ok();
    assert_eq!(cluster.line("dlq redrive dregs --to small -o json").ok().object()["redriven"], 1);
    assert_eq!(data(&read(&cluster, "small")), ["one", "two", "three", large.as_str()]);
}

/// Moves a replica of the topic `orders`.
fn partition_move(cluster: &Cluster, partition: &Value, from: &Value, to: &Value) {
    let [partition, from, to] = [partition, from, to].map(Value::to_string);
    cluster.run(&["partition", "move", "orders", &partition, "--from", &from, "--to", &to]).ok();
}

/// Returns the replica moves of the current rebalance plan.
fn plan(cluster: &Cluster) -> Vec<Value> {
    let steps = cluster.run(&["cluster", "rebalance", "--dry-run", "-o", "json"]).ok().objects();
    steps.into_iter().filter(|step| step["leadership_only"] == false).collect()
}

/// A `cluster rebalance` process, paused after it has printed its plan.
struct PausedRebalance<'a> {
    arguments: &'a [&'a str],
    rebalance: Child,
    /// Keeps the command's standard output open, because the command exits when that pipe is closed.
    _out: Lines<BufReader<ChildStdout>>,
}

impl<'a> PausedRebalance<'a> {
    fn begin(cluster: &Cluster, arguments: &'a [&'a str], planned: &[Value]) -> Self {
        let mut rebalance = cluster.user().command(arguments).spawn().unwrap();
        let mut out = BufReader::new(rebalance.stdout.take().unwrap()).lines();
        let begun: Value = serde_json::from_str(&out.next().unwrap().unwrap()).unwrap();
        kill(Pid::from_raw(rebalance.id() as i32), Signal::SIGSTOP).unwrap();
        assert_eq!(begun, planned[0]);
        Self { arguments, rebalance, _out: out }
    }

    fn finish(self) -> support::CommandOutput {
        kill(Pid::from_raw(self.rebalance.id() as i32), Signal::SIGCONT).unwrap();
        support::finish(self.rebalance, self.arguments)
    }
}

#[test]
fn a_rebalance_continues_when_a_planned_move_is_already_done() {
    let cluster = Cluster::start(3);
    cluster.run(&["topic", "create", "orders", "--partitions", "30", "--replication-factor", "1"]).ok();
    cluster.wait_healthy();
    // Unbalance the cluster: node 2 gets 12 replicas and the others 9 each, which is too little for the cluster to
    // correct by itself.
    let rows = cluster.run(&["partition", "ls", "orders", "-o", "json"]).ok().objects();
    let held_by = |node: u64| -> Vec<&Value> {
        rows.iter().filter(|row| row["replica_node_ids"][0] == node).map(|row| &row["partition"]).collect()
    };
    let mut first = held_by(1);
    let mut third = held_by(3);
    for _ in held_by(2).len()..12 {
        let (from, partitions) = if first.len() > third.len() { (1_u64, &mut first) } else { (3, &mut third) };
        partition_move(&cluster, partitions.pop().unwrap(), &from.into(), &2.into());
    }
    let planned = plan(&cluster);
    assert!(planned.len() >= 2, "{planned:?}");

    // While the rebalance is paused, another command makes the last move of its plan.
    let rebalance = PausedRebalance::begin(&cluster, &["cluster", "rebalance", "-o", "json"], &planned);
    let last = planned.last().unwrap();
    partition_move(&cluster, &last["partition"], &last["from_node_id"], &last["to_node_id"]);
    rebalance.finish().ok();
    assert_eq!(plan(&cluster), [] as [Value; 0]);

    a_cancelled_move_is_reported(&cluster);
}

/// Cancels a move while another command waits for its replica.
fn a_cancelled_move_is_reported(cluster: &Cluster) {
    let rows = cluster.run(&["partition", "ls", "orders", "-o", "json"]).ok().objects();
    let row = rows.iter().find(|row| row["replica_node_ids"][0] == 1).unwrap();
    let partition = row["partition"].to_string();
    cluster.run(&["dev", "kill", "3"]).ok();
    let arguments = ["partition", "move", "orders", &partition, "--from", "1", "--to", "3"];
    let blocked = cluster.user().command(&arguments).spawn().unwrap();
    support::eventually("the replica is on its way", || {
        let listed = cluster.run(&["partition", "ls", "orders"]).ok().text();
        listed.contains("moving from node 1 to node 3").then_some(())
    });
    cluster.run(&["partition", "move", "orders", &partition, "--cancel"]).ok();
    support::finish(blocked, &arguments).fails(1, &["the move was cancelled", &format!("orders/{partition}")]);
}
