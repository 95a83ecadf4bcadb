//! A topic that chooses no retention has a kept time of seven days, and no limit on age.

use serde_json::{Value, json};

use crate::support::{Cluster, eventually, post, shell};

/// A topic's limits and its kept time.
fn times(cluster: &Cluster, topic: &str) -> Value {
    let topic = cluster.line(&format!("topic get {topic} -o json")).ok().object();
    json!([topic["retention"], topic["acknowledged_retention"]])
}

fn default_times() -> Value {
    json!([{}, "7d"])
}

#[test]
fn the_default_kept_time_stays_until_a_topic_chooses_another_rule() {
    let cluster = Cluster::start(1);
    for (number, (options, expected)) in [
        ("--partitions 1", default_times()),
        ("--retention-messages 5", json!([{ "messages": 5 }, "7d"])),
        ("--retention 7d", json!([{ "age": "7days" }, null])),
        ("--retention forever", json!([{}, null])),
        ("--retention-acknowledged 30d", json!([{}, "30d"])),
        ("--retention-acknowledged forever", json!([{}, null])),
        ("--retention 1d --retention-acknowledged 7d", json!([{ "age": "1day" }, "7d"])),
        ("--compact", json!([{}, null])),
    ]
    .into_iter()
    .enumerate()
    {
        cluster.line(&format!("topic create new-{number} {options}")).ok();
        cluster.line(&format!("topic create old-{number}")).ok();
        cluster.line(&format!("topic update old-{number} {options} --yes")).ok();
        for topic in ["new", "old"] {
            assert_eq!(times(&cluster, &format!("{topic}-{number}")), expected, "{topic}: {options}");
        }
    }
    assert!(cluster.line("topic get new-0").ok().text().contains("retention    7d, then until acknowledged\n"));

    let apply = |keys: &str| {
        let file = format!("[[topic]]\nname = \"declared\"\n{keys}");
        cluster.user().run_with_input(&["apply", "-f", "-", "--yes"], file.as_bytes()).ok().text()
    };
    apply("");
    apply("retention_messages = 5");
    assert_eq!(times(&cluster, "declared"), json!([{ "messages": 5 }, "7d"]));
    assert!(apply("retention = \"forever\"").contains("retention_acknowledged"));
    assert_eq!(times(&cluster, "declared"), json!([{ "messages": 5 }, null]));
    assert!(!apply("retention = \"forever\"").contains("retention"), "the second run changes nothing");
}

#[test]
fn a_configured_age_is_a_limit_even_if_it_is_seven_days() {
    let cluster = Cluster::start_with(1, &["--set", "retention.age_ms=7d"]);
    post(&cluster.node(1).client, "topics", &json!({ "name": "orders" }));
    assert_eq!(times(&cluster, "orders"), json!([{ "age": "7days" }, null]));
}

#[test]
fn queue_changes_only_while_the_topic_is_empty() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs").ok();
    for is_queue in [true, false] {
        cluster.line("pub jobs first second").ok();
        let update = format!("topic update jobs --queue={is_queue}");
        cluster.line(&update).fails(1, &["only while the topic is empty", "in jobs is 2"]);
        cluster.line(&format!("topic update jobs --queue={} --unhandled report", !is_queue)).ok();
        cluster.line("message purge jobs --before latest --yes").ok();
        cluster.line(&update).ok();
    }
}

#[test]
fn copies_have_the_default_kept_time_unless_they_lack_the_subscriptions() {
    let source = Cluster::start(1);
    let mirror = Cluster::start(1);
    shell(
        &source,
        source.user().home(),
        "quorate topic create orders; quorate subscription create billing --topic orders; quorate pub orders first
         quorate ledger keygen example.com/test --file k.key; quorate ledger run orders --store ledger --key k.key --once
         quorate backup create backup; quorate restore backup --topic orders --as renamed
         quorate topic delete orders --yes; quorate restore backup --topic orders",
    );
    assert_eq!([times(&source, "orders"), times(&source, "renamed")], [default_times(), json!([{}, null])]);

    let _running = mirror.background(&format!("mirror run --sync-every 1s --from {}", source.servers()[0]), "log");
    eventually("the topic is mirrored", || (mirror.line("subscription get billing").code == Some(0)).then_some(()));
    assert_eq!(times(&mirror, "orders"), default_times());
    source.line("topic update orders --retention 1d --retention-acknowledged 7d").ok();
    let limited = json!([{ "age": "1day" }, "7d"]);
    eventually("the limit is mirrored", || (times(&mirror, "orders") == limited).then_some(()));
}
