//! `quorate trace`: the history of a message, also after its leader is gone.

#![allow(clippy::unwrap_used)]

use futures::StreamExt;
use futures::future::try_join_all;
use quorate_client::{Message, Transaction};
use serde_json::{Value, json};

use crate::http::{curl, post};
use crate::support::{Cluster, eventually};

/// A subscription's events and state in one line.
fn summary(trace: &Value, subscription: &str) -> String {
    let found =
        trace["subscriptions"].as_array().unwrap().iter().find(|it| it["subscription"] == subscription).unwrap();
    let kinds: Vec<_> = found["events"].as_array().unwrap().iter().map(|it| it["kind"].as_str().unwrap()).collect();
    format!("{} → {}", kinds.join(" "), found["state"].as_str().unwrap())
}

#[test]
fn every_node_reports_the_full_trace_after_a_failover() {
    let cluster = Cluster::start(4);
    for topic in ["orders", "copies"] {
        cluster.run(&["topic", "create", topic]).ok();
    }
    for (name, filter) in [("billing", "true"), ("shipping", "size > 100"), ("audit", "true")] {
        cluster.run(&["subscription", "create", name, "--topic", "orders", "--filter", filter]).ok();
    }
    cluster.run(&["route", "create", "copy", "--from", "orders", "--to", "copies"]).ok();
    let leader = cluster.leader("orders", 0);
    let address = &cluster.node(leader % 4 + 1).client;
    // A delivery time makes this a scheduled message, which is delivered outside the log's order. The time is in the
    // past, so it is due at once.
    let sent = post(address, "topics/orders:send?priority=3&deliver_at=2020-01-01T00:00:00Z", &json!(7));
    let id = sent["message_id"].as_str().unwrap();
    let trace = || cluster.run(&["trace", id, "--search", "10s", "-o", "json"]).ok().object();
    let pull = || {
        post(address, "subscriptions/billing:pull", &json!({ "max_messages": 1, "wait": "20s", "consumer_name": "w" }))
    };
    let first = pull();
    assert_eq!(summary(&trace(), "billing"), "delivered → in_flight");
    assert!(cluster.run(&["trace", id]).ok().text().contains(r#"worker "w" at 127.0.0.1 has it"#));
    let nack = json!({ "ack_ids": [first["deliveries"][0]["ack_id"]], "error": "card declined", "pause": "0s" });
    post(address, "subscriptions/billing:nack", &nack);
    assert_eq!(summary(&trace(), "billing"), "delivered returned → retrying");
    publish_filler(&cluster);

    cluster.run(&["dev", "kill", &leader.to_string()]).ok();
    cluster.run(&["sub", "billing", "--exit"]).ok();
    cluster.run(&["sub", "shipping", "--exit"]).ok();
    cluster.run(&["subscription", "create", "late", "--topic", "orders"]).ok();
    eventually("the filter has skipped it", || (summary(&trace(), "shipping") == "skipped → settled").then_some(()));
    for node in (1..=4).filter(|node| *node != leader) {
        let traced = curl(&cluster.node(node).client, &format!("messages/{id}:trace?search=10s"), &[]);
        assert_eq!(summary(&traced, "billing"), "delivered returned delivered acknowledged → settled");
        let others = ["audit", "late", "copy"].map(|name| summary(&traced, name));
        assert_eq!(others, [" → waiting", " → before_start", "acknowledged → settled"]);
    }
    let traced = trace();
    assert!(
        traced["subscriptions"][1]["events"].as_array().unwrap().is_sorted_by_key(|it| it["time"].as_str().unwrap())
    );
    let text = cluster.run(&["trace", id]).ok().text();
    assert!(text.contains("\"card declined\"") && text.contains("no subscriber is connected"), "{text}");

    post(address, "subscriptions/billing:seek", &json!({ "position": { "earliest": {} } }));
    assert_eq!(summary(&trace(), "billing"), "delivered returned delivered acknowledged seeked → waiting");
    cluster.run(&["trace", "no id"]).fails(1, &["message_id"]);
}

/// Makes the log of `orders` so long that a trace needs several steps to search its offset index.
fn publish_filler(cluster: &Cluster) {
    cluster
        .run(&[
            "bench",
            "pub",
            "--topic",
            "orders",
            "--messages",
            "200",
            "--size",
            "100KiB",
            "--payload",
            "random",
            "--in-flight",
            "1",
        ])
        .ok();
}

/// Describes a message's copies by kind, topic and offset. The copies of each copy follow it in brackets.
fn copies(trace: &Value) -> String {
    let all = trace["subscriptions"].as_array().into_iter().flatten().flat_map(|it| it["copies"].as_array().unwrap());
    let mut described: Vec<String> = all
        .map(|copy| {
            let kind = copy["kind"].as_str().unwrap();
            let topic = copy["topic"].as_str().unwrap();
            format!("{kind} {topic}@{} [{}]", copy["trace"]["offset"], copies(&copy["trace"]))
        })
        .collect();
    described.sort();
    described.join(", ")
}

#[test]
fn the_trace_follows_routes_transactions_and_dead_letters() {
    let cluster = Cluster::start(3);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for topic in ["orders", "copies", "bills", "dead"] {
        cluster.line(&format!("topic create {topic} --partitions 1")).ok();
    }
    cluster.line("topic create spread --partitions 4").ok();
    cluster.line("subscription create billing --topic copies").ok();
    cluster.line("subscription create mail --topic bills --dead-letter-topic dead --max-attempts 1").ok();
    // The messages are equal, and share their log entries at every step, so the trace must tell them apart by position.
    cluster.line("pub orders same --count 8").ok();
    cluster.line("route create copy --from orders --to copies --start earliest").ok();
    runtime.block_on(async {
        let client = cluster.client();
        let mut billing = client.subscriber("billing").build().await.unwrap();
        let mut transactions = Vec::new();
        for _ in 0..8 {
            let delivery = billing.next().await.unwrap().unwrap();
            let mut transaction = client.transaction();
            transaction.publish("bills", Message::new(delivery.message.offset.to_string()));
            transaction.ack(delivery);
            transactions.push(transaction);
        }
        try_join_all(transactions.iter_mut().map(Transaction::commit)).await.unwrap();
        let mut mail = client.subscriber("mail").build().await.unwrap();
        for _ in 0..8 {
            mail.next().await.unwrap().unwrap().nack("no address").await.unwrap();
        }
    });
    let read = |topic: &str| cluster.line(&format!("read {topic} --exit -o json")).ok().objects();
    eventually("all dead letters have arrived", || (read("dead").len() == 8).then_some(()));
    let id = read("orders")[5]["message_id"].as_str().unwrap().to_owned();
    let offset = |topic| read(topic).into_iter().find(|it| it["data"] == "5").unwrap()["offset"].clone();
    let bill = offset("bills");
    let letter = offset("dead");
    let trace = |id: &str| cluster.line(&format!("trace {id} --search 10s -o json")).ok().object();
    assert_eq!(
        copies(&trace(&id)),
        format!("route copies@5 [transaction bills@{bill} [dead_letter dead@{letter} []]]")
    );
    let text = cluster.line(&format!("trace {id} --search 10s")).ok().text();
    assert!(text.contains("\n          dead letter to dead/0: message "), "{text}");

    // The trace also finds the copy that a route has changed and sent to another partition.
    cluster.line("pub dead a b c d e f").ok();
    cluster.line("route create spread --from dead --to spread --key string(offset) --start earliest").ok();
    let spread = eventually("all are routed", || Some(read("spread")).filter(|all| all.len() == 14));
    let traced = trace(read("dead")[11]["message_id"].as_str().unwrap());
    let copy = spread.iter().find(|it| it["data"] == "d").unwrap();
    // The first subscription is the holder of the dead letters.
    assert_eq!(traced["subscriptions"][1]["copies"][0]["message_id"], copy["message_id"], "{traced}");
}

#[test]
fn the_trace_of_a_redriven_message_has_its_history_before_the_next_delivery() {
    let cluster = Cluster::start(1);
    cluster.line("topic create mails").ok();
    cluster.line("topic create failed").ok();
    cluster.line("subscription create senders --topic mails --dead-letter-topic failed --max-attempts 1").ok();
    cluster.line("pub mails welcome").ok();
    cluster.line("sub senders --count 1 --nack full").ok();
    cluster.line("read failed --from earliest --count 1").ok();
    cluster.line("subscription redrive senders").ok();
    let traced = cluster.line("trace mails 0@0 -o json").ok().object();
    assert_eq!(summary(&traced, "senders"), "delivered dead_lettered redriven → retrying");
}
