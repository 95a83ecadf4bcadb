//! Queues on the command line, in declared resources, and with routes and dead letters.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use crate::disasters::wait_for_sync;
use crate::support::{Cluster, Kafka, eventually};

fn partition(cluster: &Cluster, topic: &str) -> Value {
    cluster.line(&format!("topic get {topic} -o json")).ok().object()["partition_status"][0].clone()
}

#[test]
fn wrong_settings_for_queues_and_compaction_are_refused_with_their_cause() {
    let cluster = Cluster::start(1);
    for (options, code, cause) in [
        ("--queue --compact", 1, "a compacted topic keeps the last message of each key"),
        ("--queue --retention 1d", 1, "a queue keeps a message until it is acknowledged"),
        ("--queue --retention-acknowledged forever", 2, "can't be `forever`"),
        ("--tombstone-retention 1h", 2, "need a topic with `compact`"),
        ("--compact --min-compaction-lag 2h --max-compaction-lag 1h", 1, "max.compaction.lag.ms"),
    ] {
        cluster.line(&format!("topic create wrong {options}")).fails(code, &[cause]);
    }
    cluster.line("topic get wrong").fails(1, &["TOPIC_NOT_FOUND"]);
    cluster.line("topic create accounts --keyed").ok();
    cluster.line("topic update accounts --compact").fails(1, &["keyed"]);
    cluster.line("topic compact accounts").fails(1, &["topic update --compact"]);
    cluster.line("cluster erase --every 1s").fails(1, &["every"]);
}

#[test]
fn an_ordinary_topic_becomes_a_queue_by_update_and_by_apply() {
    let cluster = Cluster::start(1);
    let settings = |topic: &str| {
        let topic = cluster.line(&format!("topic get {topic} -o json")).ok().object();
        json!([topic["queue"], topic["acknowledged_retention"], topic["retention"]])
    };
    cluster.line("topic create typed --retention-bytes 1000000").ok();
    cluster.line("topic update typed --queue").ok();
    assert_eq!(settings("typed"), json!([true, "1h", { "bytes": 1_000_000 }]));

    let apply = |keys: &str| {
        let file = format!("[[topic]]\nname = \"declared\"\n{keys}");
        cluster.user().run_with_input(&["apply", "-f", "-"], file.as_bytes()).ok().text()
    };
    apply("");
    let keys = "queue = true\nretention_acknowledged = \"0s\"";
    assert!(apply(keys).contains("queue"));
    assert_eq!(settings("declared"), json!([true, "0s", {}]));
    assert!(!apply(keys).contains("queue"), "the second run changes nothing");
}

#[test]
fn a_route_and_dead_letters_wait_for_a_full_queue_and_lose_nothing() {
    let cluster = Cluster::start(1);
    for line in [
        "topic create source --queue --retention-acknowledged 0s",
        "topic create full --queue --retention-messages 2",
        "subscription create workers --topic full",
        "route create forward --from source --to full",
        "topic create failing --queue --retention-acknowledged 0s",
        "subscription create failing --topic failing --dead-letter-topic full",
    ] {
        cluster.line(line).ok();
    }
    cluster.line("pub full 1 2").ok();
    eventually("the queue is full", || (partition(&cluster, "full")["cleanup"]["full"] == true).then_some(()));
    cluster.line("--timeout 1s pub full refused").fails(1, &["QUEUE_FULL", "2 messages"]);
    cluster.line("pub source routed").ok();
    cluster.line("pub failing dead").ok();
    cluster.line("sub failing --count 1 --nack wrong --dead-letter").ok();
    assert_eq!(partition(&cluster, "full")["end_offset"], 2);

    std::thread::scope(|scope| {
        // A Kafka producer gets an error that it retries until the queue has room.
        scope.spawn(|| Kafka::new(&cluster, None).produce("full", "kafka", None).unwrap());
        let handled = cluster.line("sub workers --count 5 -o raw").ok().text();
        let mut handled = Vec::from_iter(handled.lines());
        handled.sort_unstable();
        assert_eq!(handled, ["1", "2", "dead", "kafka", "routed"]);
    });
    for topic in ["source", "failing"] {
        eventually("the message is freed", || (partition(&cluster, topic)["log_start_offset"] == 1).then_some(()));
    }
}

#[test]
fn a_first_subscription_gets_the_waiting_jobs_and_one_slow_job_blocks_no_publisher() {
    let cluster = Cluster::start(1);
    for (topic, limit) in [("counted", "--retention-messages 100"), ("sized", "--retention-bytes 40000")] {
        cluster.line(&format!("topic create {topic} --queue {limit}")).ok();
        // Only the last job reaches a limit, so none is refused, however the publisher divides them into batches.
        let mut jobs = Vec::from_iter((0..99).map(|number| format!("job-{number:0200}")));
        jobs.push("x".repeat(30_000));
        cluster.line(&format!("pub {topic} --compression none {}", jobs.join(" "))).ok();
        cluster.line(&format!("subscription create {topic} --topic {topic}")).ok();
        assert_eq!(partition(&cluster, topic)["cleanup"]["full"], true);
        assert_eq!(
            Vec::from_iter(cluster.line(&format!("sub {topic} --count 99 -o raw")).ok().text().lines()),
            jobs[..99]
        );
        cluster.line(&format!("pub {topic} next")).ok();
    }
}

#[test]
fn a_mirror_skips_the_jobs_that_its_source_queue_has_already_removed() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    source.line("topic create jobs --queue --retention-acknowledged 0s").ok();
    source.line("subscription create workers --topic jobs").ok();
    source.line("pub jobs first").ok();
    let run = format!("mirror run --sync-every 1s --topic jobs --from {}", source.servers().join(","));
    let mirror = target.background(&run, "first.log");
    wait_for_sync(&target, "jobs");
    drop(mirror);
    // A mirror that is killed during a sync leaves a hold of ten minutes on the source's jobs. A restart ends the hold.
    source.line("dev restart 1").ok();
    source.wait_healthy();
    source.line("pub jobs second").ok();
    source.line("sub workers --count 2").ok();
    eventually("both are freed", || (partition(&source, "jobs")["log_start_offset"] == 2).then_some(()));
    source.line("pub jobs third").ok();
    let _mirror = target.background(&run, "second.log");
    wait_for_sync(&target, "jobs");
    target.line("mirror promote jobs").ok();
    assert_eq!(target.line("sub workers --count 1 -o raw").ok().text(), "third\n");
}

#[test]
fn unhandled_jobs_are_reported_with_a_working_remedy_and_topic_delete_lists_what_it_deleted() {
    let cluster = Cluster::start(1);
    cluster.line("topic create plain --unhandled keep").fails(1, &["only a queue"]);
    cluster.line("topic create jobs --queue").ok();
    cluster.line("pub jobs first second").ok();
    cluster.line("subscription create late --topic jobs --from latest").ok();
    eventually("they are reported", || {
        (partition(&cluster, "jobs")["cleanup"]["unhandled"]["messages"] == 2).then_some(())
    });
    let remedy = "quorate subscription create NAME --topic jobs";
    assert!(cluster.line("topic get jobs").ok().text().contains(remedy));
    assert!(cluster.line("diagnose --watch 1s").ok().err.contains(remedy));
    cluster.line(remedy.trim_start_matches("quorate ")).ok();
    assert_eq!(cluster.line("sub NAME --count 2 -o raw").ok().text(), "first\nsecond\n");

    cluster.line("topic create plain").ok();
    cluster.line("route create onward --from jobs --to plain").ok();
    assert_eq!(
        Vec::from_iter(cluster.line("topic delete jobs --yes").ok().text().lines()),
        ["topic jobs deleted", "subscription NAME deleted", "subscription late deleted", "route onward deleted"]
    );
}
