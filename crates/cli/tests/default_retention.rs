//! A topic that chooses no retention has a kept time of seven days, and no limit on age.

use serde_json::{Value, json};

use crate::http::curl;
use crate::support::{Cluster, eventually, shell};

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
        ("--retention 7d", json!([{ "age": "7d" }, null])),
        ("--retention forever", json!([{}, null])),
        ("--retention-acknowledged 30d", json!([{}, "30d"])),
        ("--retention-acknowledged forever", json!([{}, null])),
        ("--retention 1d --retention-acknowledged 7d", json!([{ "age": "1d" }, "7d"])),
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
fn a_duration_of_google_raises_the_kept_time_and_a_configured_age_is_a_limit() {
    let cluster = Cluster::start(1);
    let create_as_google = |name: &str, body: &str| {
        curl(&cluster.node(1).client, &format!("projects/shop/topics/{name}"), &["-X", "PUT", "-d", body])
    };
    create_as_google("long", r#"{"messageRetentionDuration": "2592000s"}"#);
    assert_eq!(times(&cluster, "shop.long"), default_times());
    cluster.line("pub shop.long late --delay 29d").ok();
    cluster.line("pub shop.long late --delay 31d").fails(1, &["retention of 30d"]);

    cluster.reconfigure(1, &[("retention", "age_ms", Some("7d"))]);
    cluster.line("topic create native").ok();
    create_as_google("plain", "{}");
    for topic in ["native", "shop.plain"] {
        assert_eq!(times(&cluster, topic), json!([{ "age": "7d" }, null]), "{topic}");
    }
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
         quorate ledger keygen example.com/test --file k.key
         quorate ledger run orders --store ledger --key k.key --once
         quorate backup create backup; quorate restore backup --topic orders --as renamed
         quorate topic delete orders --yes; quorate restore backup --topic orders",
    );
    assert_eq!([times(&source, "orders"), times(&source, "renamed")], [default_times(), json!([{}, null])]);

    let _running = mirror.background(&format!("mirror run --sync-every 1s --from {}", source.servers()[0]), "log");
    eventually("the topic is mirrored", || (mirror.line("subscription get billing").code == Some(0)).then_some(()));
    assert_eq!(times(&mirror, "orders"), default_times());
    source.line("topic update orders --retention 1d --retention-acknowledged 7d").ok();
    let limited = json!([{ "age": "1d" }, "7d"]);
    eventually("the limit is mirrored", || (times(&mirror, "orders") == limited).then_some(()));
}
