//! No message disappears in a filter or a route: it arrives, becomes a dead letter, or stays in the backlog.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use crate::support::{Cluster, at_least, eventually};

fn cluster_with(nodes: usize, topics: &[&str]) -> Cluster {
    let cluster = Cluster::start(nodes);
    topics.iter().for_each(|topic| _ = cluster.line(&format!("topic create {topic} --partitions 1")).ok());
    cluster
}

fn publish(cluster: &Cluster, topic: &str, lines: &[&str]) {
    cluster.user().run_with_input(&["pub", topic, "--file", "-"], lines.join("\n").as_bytes()).ok();
}

fn read(cluster: &Cluster, topic: &str, count: usize) -> Vec<Value> {
    let all = || cluster.run(&["read", topic, "--exit", "-o", "json"]).ok().objects();
    let all = at_least(topic, count, all);
    assert_eq!(all.len(), count, "{topic}");
    all
}

/// Waits until a subscription has settled this many messages. Returns how many it has acknowledged, filtered out
/// and dead-lettered.
fn totals(cluster: &Cluster, name: &str, settled: u64) -> [u64; 3] {
    eventually(&format!("{name} has settled {settled} messages"), || {
        let listed = cluster.line("subscription ls --status -o json").ok().objects();
        let status = listed.into_iter().find(|it| it["name"] == name)?;
        let totals = ["acknowledged", "filtered", "dead_lettered"];
        let totals = totals.map(|total| status[format!("{total}_total")].as_u64().unwrap());
        (totals.iter().sum::<u64>() >= settled).then_some(totals)
    })
}

/// The kind and detail of a message's last event in a subscription.
fn outcome(cluster: &Cluster, message: &Value, subscription: &str) -> String {
    let trace = cluster.run(&["trace", message["message_id"].as_str().unwrap(), "-o", "json"]).ok().object();
    let found = trace["subscriptions"].as_array().unwrap().iter().find(|it| it["subscription"] == subscription);
    let last = found.unwrap()["events"].as_array().unwrap().last().unwrap();
    format!("{}: {}", last["kind"].as_str().unwrap(), last["detail"].as_str().unwrap())
}

#[test]
fn a_redrive_applies_the_condition_of_its_route() {
    let cluster = cluster_with(1, &["orders", "large", "odd"]);
    cluster.line("route create r --from orders --to large --when json.total>100 --dead-letters odd").ok();
    publish(&cluster, "orders", &[r#"{"sum":5}"#, "no JSON", r#"{"sum":500}"#]);
    read(&cluster, "odd", 3);
    cluster.line("route update r --when json.sum>100").ok();
    cluster.line("subscription redrive r").fails(1, &["1 dead letter not redriven", "condition"]);
    totals(&cluster, "r", 4);
    assert_eq!(read(&cluster, "large", 1)[0]["data"], r#"{"sum":500}"#);
}

#[test]
fn a_route_without_a_policy_keeps_its_failed_messages_until_its_rule_handles_them() {
    let cluster = cluster_with(1, &["orders", "large"]);
    let mut orders = vec![r#"{"total":500}"#; 200];
    orders.extend([r#"{"total":5}"#, r#"{"total":500,"customer":7}"#]);
    publish(&cluster, "orders", &orders);
    cluster.line("route create r --from orders --to large --start earliest --key json.customer").ok();
    assert_eq!(totals(&cluster, "r", 1), [1, 0, 0]);
    let log = std::fs::read_to_string(&cluster.node(1).log).unwrap();
    assert!((1..10).contains(&log.matches("a route fails").count()), "{log}");

    cluster.line("route update r --when json.total<100 --key json.total").ok();
    let [acknowledged, filtered, _] = totals(&cluster, "r", 202);
    assert!(acknowledged >= 2 && filtered > 0, "{acknowledged} acknowledged, {filtered} filtered out");
}

#[test]
fn a_message_for_which_an_expression_fails_is_a_dead_letter_or_stays_also_after_a_failover() {
    let cluster = cluster_with(3, &["orders", "large", "odd"]);
    let rule = "--from orders --to large --when json.total>100 --key json.customer";
    cluster.line(&format!("route create letters {rule} --dead-letters odd")).ok();
    cluster.line(&format!("route create waits {rule}")).ok();
    let long = json!({ "total": 500, "customer": 7, "lines": "x".repeat(70_000) }).to_string();
    let orders = [r#"{"total":5}"#, &long, r#"{"total":500"#, r#"{"total":"many"}"#, r#"{"total":500}"#];
    publish(&cluster, "orders", &orders);

    read(&cluster, "large", 2);
    assert!(read(&cluster, "odd", 3).iter().map(|it| &it["data"]).eq(&orders[2..]));
    let all_totals = || [totals(&cluster, "letters", 5), totals(&cluster, "waits", 3)];
    assert_eq!(all_totals(), [[1, 1, 3], [1, 2, 0]]);

    cluster.line(&format!("dev kill {}", cluster.leader("orders", 0))).ok();
    assert_eq!(all_totals(), [[1, 1, 3], [1, 2, 0]]);
    let messages = read(&cluster, "orders", 5);
    assert!(outcome(&cluster, &messages[2], "waits").starts_with("skipped"));
    assert_eq!(outcome(&cluster, &messages[2], "letters"), "dead_lettered: \"filter: the data isn't JSON\"");
    let cause = format!("subscription waits fails for message {}", messages[3]["message_id"].as_str().unwrap());
    eventually("a finding names the message", || {
        cluster.line("diagnose backlog").text().contains(&cause).then_some(())
    });
}

#[test]
fn a_route_waits_if_more_messages_fail_than_the_dead_letter_outbox_holds() {
    let cluster = cluster_with(1, &["in", "out", "odd"]);
    // Twenty subscriptions share the partition's outbox, which leaves the route room for 50 dead letters.
    (1..20).for_each(|number| _ = cluster.line(&format!("subscription create idle{number} --topic in")).ok());
    (1..20).for_each(|number| _ = cluster.line(&format!("subscription seek idle{number} --to earliest")).ok());
    let lines: Vec<String> = (0..150).map(|number| format!("broken {number}")).chain(["true".to_owned()]).collect();
    publish(&cluster, "in", &lines.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.line("route create r --from in --to out --when json --dead-letters odd --start earliest").ok();
    assert_eq!(totals(&cluster, "r", 151), [1, 0, 150]);
    assert!(read(&cluster, "odd", 150).iter().map(|it| &it["data"]).eq(&lines[..150]));
}

#[test]
fn a_long_route_error_is_truncated_so_that_its_dead_letter_is_stored() {
    let cluster = cluster_with(1, &["in", "out", "odd"]);
    let name = "n".repeat(256);
    cluster.line(&format!("route create r --from in --to out --set {name}=json[json.key] --dead-letters odd")).ok();
    publish(&cluster, "in", &[&json!({ "key": "🙂".repeat(300) }).to_string()]);
    let error = read(&cluster, "odd", 1)[0]["attributes"]["quorate.last_error"].as_str().unwrap().len();
    assert!((500..=512).contains(&error), "{error}");
}

#[test]
fn a_message_of_the_default_size_limit_reaches_all_16_destinations_of_a_route() {
    let names: Vec<String> = (0..16).map(|number| format!("copy{number}")).collect();
    let cluster = cluster_with(1, &names.iter().map(String::as_str).chain(["in"]).collect::<Vec<_>>());
    cluster.line(&format!("route create r --from in --by all --to {}", names.join(" --to "))).ok();
    let large = "x".repeat(1 << 20);
    let lines = ["before", &large, &large, "after"];
    publish(&cluster, "in", &lines);
    assert_eq!(totals(&cluster, "r", 4), [4, 0, 0]);
    for name in names {
        assert!(read(&cluster, &name, 4).iter().map(|it| &it["data"]).eq(&lines), "{name}");
    }
}

#[test]
fn a_message_that_one_destination_refuses_reaches_the_others_and_is_reported() {
    let cluster = cluster_with(1, &["in", "big", "odd"]);
    cluster.line("topic create small --max-message-bytes 100").ok();
    cluster.line("route create keeps --from in --by all --to small --to big --dead-letters odd").ok();
    cluster.line("route create waits --from in --by all --to small --to big").ok();
    let long = "x".repeat(200);
    publish(&cluster, "in", &[&long, &long, "short"]);
    assert_eq!([totals(&cluster, "keeps", 3), totals(&cluster, "waits", 1)], [[1, 0, 2], [1, 0, 0]]);
    // Without a dead-letter policy, no destination gets a copy until all take theirs.
    read(&cluster, "big", 4);
    read(&cluster, "small", 2);
    let error = read(&cluster, "odd", 2)[0]["attributes"]["quorate.last_error"].to_string();
    assert!(error.contains("topic small doesn't take it"), "{error}");
    assert!(cluster.line("route test waits").ok().text().starts_with("3 messages: 1 routed, 0 skipped, 2 failed"));
}

#[test]
fn retention_counts_unread_messages_with_a_priority_or_a_delay_as_lost() {
    let cluster = cluster_with(1, &["jobs"]);
    cluster.line("subscription create workers --topic jobs").ok();
    cluster.line("pub jobs a b c --delay 1h").ok();
    cluster.line("pub jobs d e --delay 1h --priority 5").ok();
    cluster.line("pub jobs now").ok();
    // To deliver the message `now`, the subscription must read past the delayed messages in the log.
    assert!(cluster.line("sub workers --count 1").ok().text().contains("now"));
    cluster.line("topic update jobs --retention 1s").ok();
    let lost = eventually("retention removes the messages", || {
        let status = cluster.line("subscription ls --status -o json").ok().object();
        (status["backlog_messages"] == 0).then(|| status["lost_total"].clone())
    });
    assert_eq!(lost, 5);
}
