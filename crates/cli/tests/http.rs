//! Compares messages over HTTP with those that the command line prints, and runs a gateway.

#![allow(clippy::unwrap_used)]

mod gateway;

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Command;

use crate::support::{Cluster, Running, eventually, shell};
use serde_json::{Value, json};

#[test]
fn a_read_over_http_has_the_same_messages_as_the_command_line() {
    let cluster = Cluster::start(3);
    let directory = tempfile::tempdir().unwrap();
    let address = cluster.node(2).client.clone();
    post(&address, "topics", &json!({ "name": "books" }));
    post(&address, "topics/books:send", &json!("hello"));
    post(&address, "topics/books:send?ordering_key=customer-7&attributes.lang=en", &json!({ "order": 7 }));

    let read = format!("curl -sS 'http://{address}/v1/topics/books:read?stop_at_end=true' | grep message_id");
    let parse = |line: &str| serde_json::from_str::<Value>(line).unwrap();
    let mut over_http: Vec<Value> = shell(&cluster, directory.path(), &read).lines().map(parse).collect();
    let mut printed = cluster.run(&["read", "books", "--exit", "-o", "json"]).ok().objects();
    for messages in [&mut over_http, &mut printed] {
        messages.sort_by_key(|message| message["message_id"].to_string());
    }
    assert_eq!((over_http.len(), over_http), (2, printed));
}

/// Requests `/v1/PATH` with curl and these further arguments, and returns the JSON response.
pub(crate) fn curl(address: &str, path: &str, arguments: &[&str]) -> Value {
    let result =
        Command::new("curl").args(["-s", "-m", "60", &format!("http://{address}/v1/{path}")]).args(arguments).output();
    serde_json::from_slice(&result.unwrap().stdout).unwrap()
}

pub(crate) fn post(address: &str, path: &str, body: &Value) -> Value {
    let answer = curl(address, path, &["-d", &body.to_string()]);
    assert!(answer["error"].is_null(), "{path}: {answer}");
    answer
}

#[test]
fn a_gateway_survives_a_node_failure_and_uses_only_the_callers_key() {
    let cluster = Cluster::start_with(3, &["--secure"]);
    let file = cluster.user().home().join("shop.key");
    cluster
        .run(&["access", "key", "create", "shop", "--role", "owner", "--on", "books", "--file", file.to_str().unwrap()])
        .ok();
    let key = format!("Authorization: Bearer {}", fs::read_to_string(file).unwrap().trim());
    cluster.run(&["gateway", "--set", "node.id=1"]).fails(2, &["only the sections http and limits"]);
    let mut process = cluster.user().command(&["gateway", "--listen", "127.0.0.1:0", "-o", "json"]).spawn().unwrap();
    let line = BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let _running = Running(process);
    let started = serde_json::from_str::<Value>(&line).unwrap();
    let ask = |path: &str, arguments: &[&str]| curl(started["address"].as_str().unwrap(), path, arguments);

    assert_eq!(ask("topics", &[])["error"]["reason"], "UNAUTHENTICATED");
    assert_eq!(ask("topics", &["-H", &key, "-H", "Origin: http://other.example"])["error"]["reason"], "FOREIGN_ORIGIN");
    assert_eq!(ask("topics", &["-H", &key, "-d", &json!({ "name": "books" }).to_string()])["topic"]["name"], "books");
    cluster.run(&["dev", "kill", "leader"]).ok();
    let send = || ask("topics/books:send", &["-H", &key, "-d", "hello"]);
    eventually("20 requests in a row succeed", || (0..20).all(|_| send()["message_id"].is_string()).then_some(()));
    cluster.run(&["dev", "kill", "all"]).ok();
    eventually("it says that no node is left", || (send()["error"]["reason"] == "UNREACHABLE").then_some(()));
}
