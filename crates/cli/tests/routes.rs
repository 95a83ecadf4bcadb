//! Routes: filters, transformations, strategies, and exactly-once arrival.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::process::Stdio;

use crate::support::{Cluster, at_least, eventually};
use serde_json::Value;

fn read(cluster: &Cluster, topic: &str) -> Vec<Value> {
    cluster.run(&["read", topic, "--exit", "-o", "json"]).ok().objects()
}

#[test]
fn routes_filter_and_transform_messages() {
    let cluster = Cluster::start(1);
    for topic in ["orders", "large", "rest", "broken"] {
        cluster.run(&["topic", "create", topic]).ok();
    }
    let route = |arguments: &[&str]| cluster.run(&[&["route"], arguments].concat());
    routes_are_created_and_invalid_ones_refused(&cluster);

    let orders = [
        r#"{"total": 250, "customer": {"id": 7}, "note": "x"}"#,
        r#"{"total": 50, "customer": {"id": 8}}"#,
        "no JSON",
        r#"{"total": 300}"#,
    ];
    for order in orders {
        cluster.run(&["pub", "orders", order, "-H", "draft=yes", "-H", "region=eu"]).ok();
    }
    let arrived = eventually("the large order arrives", || read(&cluster, "large").into_iter().next());
    assert_eq!(arrived["data"], r#"{"total":250}"#);
    assert_eq!(arrived["ordering_key"], "7");
    assert_eq!(arrived["attributes"], serde_json::json!({ "currency": "EUR", "region": "eu" }));
    let failed = eventually("what has no customer is a dead letter", || read(&cluster, "broken").into_iter().nth(1));
    assert_eq!([&read(&cluster, "broken")[0]["data"], &failed["data"]], orders[2..]);
    assert!(failed["attributes"]["quorate.last_error"].as_str().unwrap().contains("ordering_key"), "{failed}");
    eventually("the other route takes everything", || (read(&cluster, "rest").len() == 4).then_some(()));

    route(&["update", "large", "--always", "--data", "'changed'", "--key", "'k'"]).ok();
    cluster.run(&["pub", "orders", "small"]).ok();
    eventually("the new rule counts", || {
        read(&cluster, "large").iter().any(|it| it["data"] == "changed").then_some(())
    });
    assert!(route(&["get", "large"]).ok().text().contains("currency=\"EUR\""));
    route(&["update", "large", "--unchanged", "--no-dead-letters"]).ok();
    let plain = route(&["get", "large"]).ok().text();
    assert!(!plain.contains("broken") && !plain.contains("EUR"), "{plain}");

    // A destination that rejects a message doesn't keep it from the others, if it can become a dead letter.
    cluster.run(&["topic", "create", "small", "--max-message-bytes", "100"]).ok();
    route(&["update", "all", "--to", "small", "--to", "rest", "--by", "all", "--dead-letters", "broken"]).ok();
    let before = read(&cluster, "rest").len();
    cluster.run(&["pub", "orders", &"x".repeat(200)]).ok();
    cluster.run(&["pub", "orders", "short"]).ok();
    eventually("the short one is in both", || (read(&cluster, "small").len() == 1).then_some(()));
    eventually("the long one is in one", || (read(&cluster, "rest").len() == before + 2).then_some(()));
    assert_eq!(cluster.metric("quorate_route_left_out_total{route=\"all\",topic=\"small\"}"), 1);
    assert_eq!(route(&["ls", "-o", "json"]).ok().objects().len(), 2);
    route(&["delete", "all"]).ok();
    cluster.run(&["topic", "delete", "rest"]).ok();
}

/// Creates the route `large`, which filters and transforms orders, and the route `all`, which copies them.
fn routes_are_created_and_invalid_ones_refused(cluster: &Cluster) {
    let route = |arguments: &[&str]| cluster.run(&[&["route"], arguments].concat());

    let large = [
        "create",
        "large",
        "--from",
        "orders",
        "--to",
        "large",
        "--when",
        "json.total > 100",
        "--set",
        "currency=\"EUR\"",
        "--remove",
        "draft",
        "--key",
        "json.customer.id",
        "--data",
        "{'total': json.total}",
        "--dead-letters",
        "broken",
    ];
    assert!(route(&large).ok().text().contains("route large from orders to large created"));
    route(&["create", "all", "--from", "orders", "--to", "rest"]).ok();
    route(&["create", "back", "--from", "large", "--to", "orders"]).fails(1, &["ROUTE_LOOP"]);
    route(&["create", "odd", "--from", "orders", "--to", "rest", "--set", "a=json."])
        .fails(1, &["route.set_attributes.a"]);
    route(&["create", "odd", "--from", "orders", "--to", "rest", "--set", "=1"]).fails(1, &["attribute"]);
    route(&["create", "odd", "--from", "orders", "--to", "rest", "--to", "rest"]).fails(1, &["rest is named twice"]);
    route(&["create", "odd", "--from", "orders", "--to", "rest=0"]).fails(2, &["1 to 1000"]);
    route(&["create", "odd", "--from", "orders"]).fails(2, &["--to"]);
    cluster.run(&["sub", "large", "--exit"]).fails(1, &["is a route"]);
    cluster.run(&["topic", "delete", "rest"]).fails(1, &["TOPIC_IN_USE"]);
}

#[test]
fn a_route_copies_each_message_once_and_in_key_order_while_leaders_are_killed() {
    const COUNT: usize = 20_000;
    let cluster = Cluster::start(3);
    for topic in ["source", "one", "two", "copy"] {
        cluster.run(&["topic", "create", topic, "--partitions", "3"]).ok();
    }
    cluster.run(&["route", "create", "split", "--from", "source", "--to", "one", "--to", "two", "--by", "turns"]).ok();
    cluster.run(&["route", "create", "copy", "--from", "source", "--to", "copy"]).ok();

    let lines: Vec<_> = (0..COUNT).map(|number| format!("k{}:{number}\n", number % 50)).collect();
    let mut publish = cluster.user().command(&["pub", "source", "--file", "-", "--key-separator", ":"]);
    let mut publishing = publish.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut input = publishing.stdin.take().unwrap();

    // Each fault comes right after one part of the input and before the next.
    let faults = [["dev", "kill", "leader"], ["dev", "restart", "all"]];
    for (part, lines) in lines.chunks(COUNT / 5).enumerate() {
        if part > 0 {
            cluster.run(&faults[(part - 1) % 2]).ok();
        }
        input.write_all(lines.concat().as_bytes()).unwrap();
    }
    drop(input);
    assert!(publishing.wait().unwrap().success());

    let numbers = |topic: &str| -> Vec<(String, usize)> {
        let number = |message: &Value| message["data"].as_str().unwrap().parse().unwrap();
        let messages = read(&cluster, topic);
        messages.iter().map(|it| (it["ordering_key"].as_str().unwrap().to_owned(), number(it))).collect()
    };
    let copied = at_least("copied messages", COUNT, || numbers("copy"));
    let mut last: BTreeMap<String, usize> = BTreeMap::new();
    for (key, number) in &copied {
        let before = last.insert(key.clone(), *number);
        assert!(before.is_none_or(|before| before < *number), "{number} of {key} comes after {before:?}");
    }

    let split = at_least("split messages", COUNT, || {
        let one = numbers("one");
        let two = numbers("two");
        assert!(one.len() + two.len() < COUNT || (!one.is_empty() && !two.is_empty()));
        [one, two].concat()
    });
    for mut arrived in [copied, split] {
        arrived.sort_by_key(|(_, number)| *number);
        let arrived: Vec<usize> = arrived.into_iter().map(|(_, number)| number).collect();
        assert!(arrived == (0..COUNT).collect::<Vec<_>>(), "each message arrives once");
    }
}

#[test]
fn route_test_counts_by_destination_without_side_effects() {
    let cluster = Cluster::start(1);
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    ["from", "a", "b"].iter().for_each(|topic| _ = run(&format!("topic create {topic} --partitions 1")).ok());
    run(r#"pub from {"n":1} {"n":2,"id":"x"} {"n":3,"id":"y"} {"n":4}"#).ok();
    let rule = "--from from --to a --to b --by turns --when json.n>1 --data json.id";
    let tried = run(&format!("route test {rule} -o json")).ok().object();
    assert_eq!([&tried["tested"], &tried["routed"], &tried["failed"]], [4, 2, 1]);
    assert_eq!(tried["destinations"], serde_json::json!({"a": 1, "b": 1}));
    assert_eq!(tried["samples"][0]["data"], "x");
    assert_eq!(run("read a --exit -o raw").ok().text() + &run("route ls -o json").ok().text(), "");
    run("route test --from from --to nowhere").fails(1, &["TOPIC_NOT_FOUND"]);

    run(&format!("route create r {rule} --start earliest")).ok();
    let routed = |topic| cluster.metric(&format!("quorate_route_messages_total{{route=\"r\",topic=\"{topic}\"}}"));
    eventually("each topic has got one", || (["a", "b"].map(routed) == [1, 1]).then_some(()));
    assert!(run("route test r --data json.n").ok().text().starts_with("4 messages: 3 routed, 1 skipped, 0 failed"));
}

#[test]
fn routes_split_messages_by_weight_or_consistently_by_key() {
    let cluster = Cluster::start(1);
    for topic in ["from", "most", "few", "left", "right"] {
        cluster.line(&format!("topic create {topic} --partitions 1")).ok();
    }
    cluster.line("route create weighed --from from --to most=9 --to few=1 --by weight").ok();
    cluster.line("route create keyed --from from --to left --to right --by key").ok();
    let lines: String = (0..2_000).map(|number| format!("k{}:{number}\n", number % 50)).collect();
    cluster.user().run_with_input(&["pub", "from", "--file", "-", "--key-separator", ":"], lines.as_bytes()).ok();
    let arrived = |topics: [&str; 2]| {
        let both = || Some(topics.map(|topic| read(&cluster, topic))).filter(|[a, b]| a.len() + b.len() == 2_000);
        eventually("all messages are routed", both)
    };
    // The topic `few` should get 200 of the messages, with a standard deviation of 13.
    let few = arrived(["most", "few"])[1].len();
    assert!((100..300).contains(&few), "{few}");
    let [left, right] =
        arrived(["left", "right"]).map(|all| BTreeSet::from_iter(all.iter().map(|it| it["ordering_key"].to_string())));
    assert!(left.is_disjoint(&right) && !left.is_empty() && !right.is_empty(), "{left:?}, {right:?}");
}

#[test]
fn a_route_fails_over_from_a_topic_without_a_leader_and_returns_to_it() {
    let cluster = Cluster::start(3);
    for topic in ["from", "spare", "main --replication-factor 1"] {
        cluster.line(&format!("topic create {topic} --partitions 1")).ok();
    }
    cluster.line("route create r --from from --to main --to spare").ok();
    let node = cluster.leader("main", 0);
    // Messages routed before the change is detected still go to the previous destination.
    let gets_new_messages = |topic: &str, data: &str| {
        eventually(&format!("{topic} gets new messages"), || {
            cluster.run(&["pub", "from", data]).ok();
            read(&cluster, topic).iter().any(|it| it["data"] == data).then_some(())
        });
    };
    cluster.line(&format!("dev kill {node}")).ok();
    gets_new_messages("spare", "during");
    cluster.line(&format!("dev restart {node}")).ok();
    gets_new_messages("main", "after");
    let count = |topic| read(&cluster, topic).len();
    eventually("each message is in one topic", || (count("main") + count("spare") == count("from")).then_some(()));
}
