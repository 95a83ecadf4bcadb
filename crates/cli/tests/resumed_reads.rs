//! A read or a watch that resumes never misses the deletion of a key without an error.

#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::{Cluster, shell};

/// Creates the store `s`, whose offsets 0 and 1 have the keys `kept` and `gone`.
fn create_store(cluster: &Cluster) {
    let commands = "quorate kv create s --partitions 1 --tombstone-retention 0s
quorate kv put s kept 1; quorate kv put s gone 2";
    shell(cluster, cluster.user().home(), commands);
}

/// Deletes the key `gone`, puts the key `last`, and removes the tombstone between them.
fn delete_and_compact(cluster: &Cluster) {
    let commands = "quorate kv delete s gone; quorate kv put s last 3
quorate topic compact s --wait; quorate topic compact s --wait";
    shell(cluster, cluster.user().home(), commands);
}

/// The lines of a streamed response, up to its end or to the line that says that a watch has caught up.
fn stream(address: &str, path: &str, headers: &[&str]) -> Vec<String> {
    let mut command = Command::new("curl");
    command.args(["-sN", "-m", "60", &format!("http://{address}/v1/{path}")]).stdout(Stdio::piped());
    let mut curl = command.args(headers.iter().flat_map(|header| ["-H", header])).spawn().unwrap();
    let mut lines = Vec::new();
    for line in BufReader::new(curl.stdout.take().unwrap()).lines().map(Result::unwrap) {
        let has_caught_up = line.contains(r#""caught_up":true"#);
        lines.push(line);
        if has_caught_up {
            break;
        }
    }
    curl.kill().unwrap();
    curl.wait().unwrap();
    lines
}

fn last_object(lines: &[String]) -> Value {
    serde_json::from_str(lines.last().unwrap()).unwrap()
}

#[test]
fn a_read_resumes_before_a_removed_tombstone_only_if_it_began_after_the_removal() {
    let cluster = Cluster::start(3);
    create_store(&cluster);
    delete_and_compact(&cluster);
    for (from, data) in [("earliest", "1\n3\n"), ("0", "1\n3\n"), ("3", "3\n")] {
        assert_eq!(cluster.line(&format!("read s --from {from} --exit -o raw")).ok().text(), data);
    }
    assert_eq!(cluster.line("read s --last 2 --exit -o raw").ok().text(), "1\n3\n");
    cluster.line("read s --from 2 --exit").fails(1, &["COMPACTED_PAST"]);
    cluster.line("read s --from 2 --exit --filter true --from-follower").fails(1, &["COMPACTED_PAST"]);

    // Two of the nodes forward the read.
    for address in cluster.servers() {
        let path = "topics/s:read?stop_at_end=true";
        let read = |query: &str| last_object(&stream(&address, &format!("{path}&{query}"), &[]));
        let end = json!({ "end": { "next_offsets": { "0": 4 } } });
        assert_eq!(read("next_offsets.0=1")["error"]["reason"], "COMPACTED_PAST");
        assert_eq!(read("next_offsets.0=1&compacted_offsets.0=4"), end);
        assert_eq!(read("next_offsets.0=0"), end);

        let events = "Accept: text/event-stream";
        assert!(stream(&address, path, &[events]).contains(&"id: 0:1:4".to_owned()));
        let resumed = stream(&address, path, &[events, "Last-Event-ID: 0:1:4"]);
        assert!(resumed.contains(&"id: 0:4".to_owned()) && resumed.contains(&"event: end".to_owned()), "{resumed:?}");
    }
}

#[test]
fn a_watch_over_http_resumes_from_its_token_until_it_has_missed_a_deletion() {
    let cluster = Cluster::start(1);
    let address = &cluster.node(1).client;
    let watch = |token: &str| stream(address, &format!("stores/s/values:watch?resume_token={token}"), &[]);
    let token_of = |lines: &[String]| last_object(lines)["resume_token"].as_str().unwrap().to_owned();
    let has_key = |lines: &[String], key: &str| lines.concat().contains(&format!(r#""key":"{key}""#));
    create_store(&cluster);
    let token = token_of(&watch(""));
    cluster.line("kv put s new 1").ok();

    let id = format!("Last-Event-ID: {token}");
    let events = stream(address, "stores/s/values:watch", &["Accept: text/event-stream", &id]);
    assert_eq!(events[0], format!("id: {token}"));
    for resumed in [watch(&token), events] {
        assert!(has_key(&resumed, "new") && !has_key(&resumed, "kept"), "{resumed:?}");
    }
    assert_eq!(last_object(&watch("nonsense"))["error"]["reason"], "INVALID_ARGUMENT");

    delete_and_compact(&cluster);
    assert_eq!(last_object(&watch(&token))["error"]["reason"], "COMPACTED_PAST");
    let first = token_of(&watch("")[..1]);
    assert!(has_key(&watch(&first), "last"));

    shell(&cluster, cluster.user().home(), "quorate backup create b; quorate topic delete s; quorate restore b");
    assert_eq!(last_object(&watch(&first))["error"]["reason"], "COMPACTED_PAST");
}
