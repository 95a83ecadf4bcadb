//! Pauses, circuit breakers, push and redrives on the command line, in a closed cluster, and in backups and mirrors.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::net::TcpListener;

use serde_json::{Value, json};

use crate::support::{Cluster, eventually, shell};
use crate::teams::Teams;

/// Reserves a port, and returns a push URL on it. Nothing is posted there, because the subscriptions with that URL stay
/// paused.
fn endpoint() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/orders", listener.local_addr().unwrap());
    (listener, url)
}

fn controls(cluster: &Cluster) -> Option<Value> {
    let output = cluster.line("subscription get billing -o json");
    let shown = (output.code == Some(0)).then(|| output.object())?;
    Some(json!([shown["paused"], shown["breaker"], shown["push"], shown["max_deliveries_per_second"]]))
}

#[test]
fn pause_breaker_push_and_rate_limit_are_applied_from_a_file_and_survive_a_restore_and_a_mirror() {
    let first = Cluster::start(1);
    let (_listener, url) = endpoint();
    let second = Cluster::start(1);
    let directory = first.user().home();
    let file = format!(
        "[[topic]]\nname = 'orders'\n[[subscription]]\nname = 'billing'\ntopic = 'orders'\npaused = true\n\
         breaker_window = 10\npush = '{url}'\npush_format = 'raw'\npush_secret_file = 'secret'\n\
         max_deliveries_per_second = 7\n"
    );
    fs::write(directory.join("shop.toml"), file).unwrap();
    let apply = |secret: &str| {
        fs::write(directory.join("secret"), secret).unwrap();
        shell(&first, directory, "quorate apply -f shop.toml")
    };
    assert!(apply("the first secret of the shop").contains("2 changes made"));
    assert!(apply("\u{feff}the first secret of the shop\r\n").contains("nothing to change"));
    let rotated = apply("the second secret of the shop");
    assert!(rotated.contains("push: ") && !rotated.contains("secret of"), "{rotated}");
    let wanted = controls(&first).unwrap();
    assert_eq!(json!([wanted[0], wanted[1]["window"], wanted[2]["format"], wanted[3]]), json!([true, 10, "raw", 7]));
    first.line("subscription update billing --breaker-min-failures 11").fails(1, &["min_failures is 11", "2 to 10"]);

    shell(&first, directory, "quorate backup create b");
    shell(&first, directory, "quorate topic delete orders; quorate restore b");
    assert_eq!(controls(&first).as_ref(), Some(&wanted));

    let _mirror = second.background(&format!("mirror run --sync-every 1s --from {}", first.servers().join(",")), "log");
    eventually("the controls are mirrored", || controls(&second).filter(|it| *it == wanted));
    first.line("subscription update billing --no-push --no-breaker --max-deliveries-per-second 0").ok();
    first.line("subscription resume billing").ok();
    eventually("their removal is mirrored", || controls(&second).filter(|it| *it == json!([false, null, null, null])));
}

#[test]
fn a_closed_cluster_checks_who_may_pause_push_and_redrive() {
    let teams = Teams::start(1);
    let (_listener, url) = endpoint();
    for line in ["topic create a.orders", "topic create b.dead", "topic create b.orders"] {
        teams.by("admin", line).ok();
    }
    teams
        .by("admin", "subscription create a.billing --topic a.orders --dead-letter-topic b.dead --max-attempts 1")
        .ok();
    teams.by("a.lead", "pub a.orders tea").ok();
    teams.by("a.lead", "sub a.billing --count 1 --nack broken").ok();
    teams.by("b.lead", "read b.dead --from earliest --count 1").ok();
    teams.by("b.lead", "subscription pause a.billing").fails(1, &["subscriptions.update"]);
    teams.by("b.lead", "subscription redrive a.billing").fails(1, &["subscriptions.seek"]);
    teams.by("a.lead", "subscription redrive a.billing").fails(1, &["topics.read", "b.dead"]);
    teams.by("b.lead", "access grant key:a.lead reader --on b.dead").ok();
    assert_eq!(teams.by("a.lead", "subscription redrive a.billing -o json").ok().object()["redriven"], 1);
    assert_eq!(teams.by("a.lead", "sub a.billing --count 1 -o json").ok().object()["publisher_id"], "key:a.lead");
    let latencies = r#"quorate_subscription_publish_to_ack_seconds_count{subscription="a.billing"}"#;
    assert_eq!(teams.0.metric(latencies), 1);
    assert!(teams.by("admin", "dlq redrive b.dead").ok().text().starts_with("0 dead letters"));

    // The owner of a subscription can't send another team's messages to a URL.
    teams.by("admin", "subscription create a.tap --topic b.orders --paused").ok();
    teams.by("a.lead", &format!("subscription update a.tap --push {url}")).fails(1, &["topics.read"]);
    teams.by("admin", &format!("subscription update a.tap --push {url}?token=hidden")).ok();
    let audit = eventually("the change is audited", || {
        let events = teams.by("admin", "read _audit --from earliest --exit -o raw").ok().text();
        events.contains(&format!("pushes to {url}")).then_some(events)
    });
    assert!(audit.contains("subscriptions.redrive") && !audit.contains("hidden"), "{audit}");
}

#[test]
fn a_failover_route_skips_a_topic_whose_subscriptions_are_paused_behind_or_failing() {
    let cluster = Cluster::start(3);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("for topic in orders main spare; do quorate topic create $topic; done
quorate subscription create workers --topic main --breaker-window 2 --retry immediate
quorate route create failover --from orders --to main --to spare --skip-unhealthy");
    cluster.line("route update failover --by turns").fails(1, &["route.strategy", "skip_unhealthy"]);
    cluster.line("route update failover --max-backlog-age 8d").fails(1, &["max_backlog_age", "1 s to"]);

    let mut orders = 0;
    let mut goes_to = |expected: &str| {
        eventually(expected, || {
            orders += 1;
            cluster.line(&format!("pub orders <{orders}>")).ok();
            let has =
                |topic: &&str| run(&format!("quorate read {topic} --exit -o raw")).contains(&format!("<{orders}>"));
            (eventually("the order is routed", || ["main", "spare"].into_iter().find(has)) == expected).then_some(())
        });
    };

    goes_to("main");
    run("quorate subscription pause workers");
    goes_to("spare");
    run("quorate subscription resume workers");
    goes_to("main");

    run("quorate route update failover --max-backlog-age 1s");
    goes_to("spare");
    run("quorate route update failover --max-backlog-age 0s");
    goes_to("main");

    let _failing = cluster.background("sub workers --nack broken", "log");
    goes_to("spare");
    eventually("the failures are shown", || {
        let shown = cluster.line("subscription get workers -o json").ok().object();
        shown["consumers"][0]["failed_total"].as_u64().filter(|failed| *failed >= 2)
    });
    run("quorate subscription create idle --topic spare --paused");
    goes_to("main");
}
