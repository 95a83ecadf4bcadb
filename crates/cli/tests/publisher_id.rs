//! Messages name the authenticated caller that published them, wherever they go.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use crate::http::curl;
use crate::support::{Cluster, eventually};
use crate::teams::Teams;

/// The publishers of a topic's messages, once it has `count` of them.
fn publishers(read: impl Fn() -> Vec<Value>, count: usize) -> Vec<Value> {
    let messages = eventually("all messages have arrived", || Some(read()).filter(|all| all.len() == count));
    messages.iter().map(|message| message["publisher_id"].clone()).collect()
}

#[test]
fn a_messages_publisher_id_survives_routes_transactions_dead_letters_deletions_and_restores() {
    let teams = Teams::start(3);
    let admin = |line: &str| teams.by("admin", line).ok();
    for topic in ["a.in", "a.copy", "a.dead"] {
        admin(&format!("topic create {topic} --partitions 1"));
    }
    admin("access grant key:b.lead publisher --on a.in");
    admin("route create a.route --from a.in --to a.copy");
    admin("subscription create a.work --topic a.in --max-attempts 1 --dead-letter-topic a.dead");
    admin(r#"subscription create a.of-b --topic a.in --filter publisher_id=="key:b.lead""#);
    teams.by("a.lead", "pub a.in one two").ok();
    teams.by("b.lead", "pub a.in three --id 3").ok();
    let commit = ["--key-file", &teams.file("b.lead"), "transaction", "commit"];
    teams.0.user().run_with_input(&commit, br#"{"topic": "a.in", "data": "four"}"#).ok();

    let expected = [json!("key:a.lead"), json!("key:a.lead"), json!("key:b.lead"), json!("key:b.lead")];
    let read = |topic: &str| admin(&format!("read {topic} --from earliest --exit -o json")).objects();
    assert_eq!(publishers(|| read("a.in"), 4), expected);
    assert_eq!(publishers(|| read("a.copy"), 4), expected);
    assert_eq!(publishers(|| admin("sub a.of-b --count 2 -o json").objects(), 2), expected[2..]);
    admin("sub a.work --count 4 --nack");
    assert_eq!(publishers(|| read("a.dead"), 4), expected);

    assert!(publishers(|| admin("dlq peek a.dead -o json").objects(), 4).iter().all(|it| expected.contains(it)));
    let trace = admin(&format!("trace {} -o json", read("a.in")[2]["message_id"].as_str().unwrap())).object();
    assert!(trace["events"][0]["detail"].as_str().unwrap().contains("key:b.lead"), "{trace}");

    admin("topic create a.events --keyed --partitions 1");
    let large = "e".repeat(5_000);
    teams.by("a.lead", &format!("stream append a.events one small {large} --expect none")).ok();
    let key = format!("Authorization: Bearer {}", teams.key("admin"));
    let body = json!({ "messages": [{ "data": "aHR0cA==", "ordering_key": "one" }] }).to_string();
    let sent = curl(&teams.0.node(1).client.to_string(), "topics/a.events:publish", &["-H", &key, "-d", &body]);
    assert!(sent["error"].is_null(), "{sent}");
    let events = || admin("stream read a.events one -o json").objects();
    assert_eq!(publishers(events, 3), ["key:a.lead", "key:a.lead", "key:admin"]);

    // A deletion splits the batch of the first two messages.
    admin(&format!("message delete {}", read("a.in")[0]["message_id"].as_str().unwrap()));
    assert_eq!(publishers(|| read("a.in"), 3), expected[1..]);

    let backup = teams.0.user().home().join("backup").display().to_string();
    admin(&format!("backup create {backup}"));
    admin(&format!("restore {backup} --topic a.copy --as a.restored"));
    assert_eq!(publishers(|| read("a.restored"), 4), expected);
}

#[test]
fn messages_in_an_open_cluster_have_no_publisher_id() {
    let cluster = Cluster::start(1);
    cluster.line("topic create open").ok();
    cluster.line("pub open one").ok();
    let read = || cluster.line("read open --from earliest --exit -o json").ok().objects();
    assert_eq!(publishers(read, 1), [Value::Null]);
}
