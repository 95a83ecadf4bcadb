//! `quorate bench` against a real cluster: its counts match the topic's contents.

#![allow(clippy::unwrap_used)]

use crate::support::{Cluster, User, data};
use serde_json::Value;
use std::fs;

#[test]
fn invalid_bench_options_are_reported_with_their_value_and_limit() {
    let user = User::new();
    for bench in ["pub", "e2e"] {
        user.run(&["bench", bench, "--publishers", "0"]).fails(2, &["--publishers", "0 is not in 1..=1000"]);
        user.run(&["bench", bench, "--in-flight", "100001"]).fails(2, &["--in-flight", "1..=100000"]);
        user.run(&["bench", bench, "--rate", "0"]).fails(2, &["--rate", "0 is not in 1..=10000000"]);
        user.run(&["bench", bench, "--size", "5,16777217"]).fails(2, &["--size", "16777217", "1 to 16.0 MiB"]);
        user.run(&["bench", bench, "--duration", "soon"]).fails(2, &["--duration", "soon"]);
        user.run(&["bench", bench, "--topic", "a", "--partitions", "3"]).fails(2, &["--topic", "--partitions"]);
        user.run(&["bench", bench, "--unbatched", "--linger", "1ms"]).fails(2, &["--unbatched", "--linger"]);
        user.run(&["bench", bench, "--csv", "/no/such/directory/a.csv"]).fails(2, &["/no/such/directory/a.csv"]);
    }
    user.run(&["bench", "sub", "--readers", "1001"]).fails(2, &["--readers", "1..=1000"]);
    user.run(&["bench", "e2e", "--size", "15"]).fails(2, &["--size 15", "at least 16"]);
}

#[test]
fn bench_message_counts_match_the_contents_of_the_topic() {
    let cluster = Cluster::start(1);
    let csv = cluster.user().home().join("seconds.csv");
    let hdr = cluster.user().home().join("latency.hgrm");

    // Keep the benchmark's topic, to inspect it.
    let common = ["--messages", "500", "--warm-up", "100ms", "--size", "100,300", "--keys", "7", "-o", "json"];
    let files = ["--csv", csv.to_str().unwrap(), "--hdr", hdr.to_str().unwrap()];
    let load = ["--rate", "2000", "--publishers", "3", "--in-flight", "20", "--partitions", "2", "--keep"];
    let row = cluster.run(&[&["bench", "pub"], &common[..], &files, &load].concat()).ok().object();
    assert_eq!((row["failed"].as_u64(), row["unknown"].as_u64()), (Some(0), Some(0)), "{row}");
    assert_eq!(published(&row), 500 + 200, "{row}");
    assert_eq!(row["published"], 500, "{row}");
    assert_eq!(row["partitions"], 2);
    assert!(row["latency_ms"]["p99"].as_f64() >= row["latency_ms"]["p50"].as_f64(), "{row}");
    let topic = row["topic"].as_str().unwrap().to_owned();
    assert!(topic.starts_with("bench-"), "{topic}");
    let messages = read(&cluster, &topic);
    assert_eq!(messages.len(), 700);
    assert_eq!(messages.iter().filter(|message| data(message).len() == 300).count(), 350, "sizes take turns");
    assert!(messages.iter().all(|message| message["ordering_key"].as_str().unwrap().starts_with("key-")));

    // The CSV file and the histogram count as many messages as the report.
    let text = fs::read_to_string(&csv).unwrap();
    let column = |line: &str| line.split(',').nth(2).unwrap().parse::<u64>().unwrap();
    assert_eq!(text.lines().skip(1).map(column).sum::<u64>(), 500, "{text}");
    assert!(fs::read_to_string(&hdr).unwrap().contains("Total count    =          500"));

    // Each reader reads all messages.
    let row = cluster.run(&["bench", "sub", "--topic", &topic, "--readers", "2", "-o", "json"]).ok().object();
    assert_eq!(row["read"], 1400, "{row}");
    assert_eq!(row["payload_bytes"], 2 * (350 * 100 + 350 * 300), "{row}");

    // An existing topic is kept, and its earlier messages aren't counted.
    let row = cluster.run(&[&["bench", "e2e", "--topic", &topic], &common[..]].concat()).ok().object();
    assert_eq!((row["read"].as_u64(), row["missing"].as_u64()), (Some(500), Some(0)), "{row}");
    assert!(row["end_to_end_ms"]["p50"].is_number(), "{row}");
    assert_eq!(read(&cluster, &topic).len() as u64, 700 + published(&row));
    cluster.run(&["bench", "pub", "--topic", &topic, "--size", "2000000"]).fails(2, &["2000000", &topic, "1048576"]);

    // Subscribers share existing and new messages, and their subscription is deleted afterwards.
    let there = 700 + published(&row);
    let row = cluster.run(&["bench", "sub", "--topic", &topic, "--subscribers", "2", "-o", "json"]).ok().object();
    assert_eq!((row["read"].as_u64(), &row["subscribers"], &row["readers"]), (Some(there), &2.into(), &0.into()));
    assert_eq!(row["acknowledgements_lost"], 0, "{row}");
    let taken = [&["bench", "e2e", "--topic", &topic, "--subscribers", "2"], &common[..]].concat();
    let row = cluster.run(&taken).ok().object();
    assert_eq!((row["read"].as_u64(), row["missing"].as_u64()), (Some(500), Some(0)), "{row}");
    assert!(row["end_to_end_ms"]["p99"].is_number(), "{row}");
    let left = cluster.run(&["subscription", "ls", "-o", "json"]).ok().objects();
    assert!(left.is_empty(), "{left:?}");

    calls_report_their_messages(&cluster, &topic);

    // A temporary topic is deleted afterwards.
    let row = cluster.run(&["bench", "sub", "--messages", "300", "--size", "10", "-o", "json"]).ok().object();
    assert_eq!((row["read"].as_u64(), row["payload_bytes"].as_u64()), (Some(300), Some(3000)), "{row}");
    let topics = cluster.run(&["topic", "ls", "-o", "json"]).ok().objects();
    assert_eq!(topics.len(), 1, "{topics:?}");
    assert_eq!(topics[0]["name"], topic);
}

/// Checks that `bench calls` publishes as many messages as it reports, and that it can pull them.
fn calls_report_their_messages(cluster: &Cluster, topic: &str) {
    let calls = ["bench", "calls", "--topic", topic, "--in-flight", "8", "--duration", "300ms", "--warm-up", "0s"];
    let before = read(cluster, topic).len() as u64;
    let ran = cluster.run(&[&calls[..], &["-o", "json"]].concat()).ok();
    assert_eq!(ran.err.contains("development build"), cfg!(debug_assertions), "{}", ran.err);
    assert_eq!(ran.object()["messages"], read(cluster, topic).len() as u64 - before);
    let row = cluster.run(&[&calls[..], &["--pull", "-o", "json"]].concat()).ok().object();
    assert!(row["messages"].as_u64() > Some(0) && row["errors"] == Value::Array(Vec::new()), "{row}");
}

fn published(row: &Value) -> u64 {
    row["published"].as_u64().unwrap() + row["warm_up_published"].as_u64().unwrap()
}

fn read(cluster: &Cluster, topic: &str) -> Vec<Value> {
    cluster.run(&["read", topic, "--from", "earliest", "--exit", "-o", "json"]).ok().objects()
}
