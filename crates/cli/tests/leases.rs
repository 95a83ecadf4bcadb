//! Messages stay with their workers when leadership is transferred, and when nodes restart one after another.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use nix::sys::signal::{Signal, kill};
use quorate_client::{Delivery, Settled, Subscriber};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::http::post;
use crate::support::{Cluster, eventually};

const TIMEOUT: Duration = Duration::from_secs(60);

fn with_subscription(options: &str) -> Cluster {
    let cluster = Cluster::start(3);
    cluster.line("topic create jobs --partitions 1").ok();
    cluster.line(&format!("subscription create workers --topic jobs {options}")).ok();
    cluster
}

fn transfer(cluster: &Cluster) {
    cluster.line("partition transfer-leader jobs 0").ok();
}

/// Stops a node gracefully, and starts it again.
fn restart(cluster: &Cluster, node: u64) {
    kill(cluster.pid(node).unwrap(), Signal::SIGTERM).unwrap();
    eventually("the node has stopped", || cluster.pid(node).is_none().then_some(()));
    cluster.line(&format!("dev restart {node}")).ok();
    cluster.wait_healthy();
}

fn pull(cluster: &Cluster, wait: &str) -> Vec<Value> {
    let pulled = post(&cluster.node(1).client, "subscriptions/workers:pull", &json!({"max_messages": 9, "wait": wait}));
    pulled["deliveries"].as_array().cloned().unwrap_or_default()
}

#[test]
fn pulled_messages_stay_in_flight_through_transfers_and_a_rolling_restart() {
    let cluster = with_subscription("--ack-deadline 10m");
    cluster.line("pub jobs a b").ok();
    let held = pull(&cluster, "20s");
    assert_eq!(held.len(), 2);
    (0..2).for_each(|_| transfer(&cluster));
    (1..=3).for_each(|node| restart(&cluster, node));
    // If a held message were redelivered, it would come before this new message.
    cluster.line("pub jobs c").ok();
    let next = pull(&cluster, "20s");
    assert_eq!(Vec::from_iter(next.iter().map(|it| &it["offset"])), [2], "{next:?}");
    let outcome = |verb: &str, body: Value| {
        let answer = post(&cluster.node(2).client, &format!("subscriptions/workers:{verb}"), &body);
        answer["settlements"][0]["outcome"].as_str().unwrap().to_owned()
    };
    assert_eq!(outcome("acknowledge", json!({"ack_ids": [held[0]["ack_id"]]})), "OUTCOME_DONE");
    assert_eq!(outcome("nack", json!({"ack_ids": [held[1]["ack_id"]], "pause": "0s"})), "OUTCOME_DONE");
    assert_eq!(pull(&cluster, "20s")[0]["delivery_attempt"], 2);

    cluster.line(&format!("dev kill {}", cluster.leader("jobs", 0))).ok();
    let after_crash = cluster.line("sub workers --count 2 -o raw").ok().text();
    assert_eq!(BTreeSet::from_iter(after_crash.lines()), ["b", "c"].into(), "a crash ends the leases");
}

async fn next(subscriber: &mut Subscriber) -> Delivery {
    timeout(TIMEOUT, subscriber.next()).await.expect("a delivery").unwrap().unwrap()
}

#[test]
fn a_subscriber_extends_and_settles_its_messages_after_a_transfer_and_a_restart_of_their_leader() {
    let cluster = with_subscription("--ack-deadline 10m --ordered");
    let runtime = Runtime::new().unwrap();
    let subscribe = || runtime.block_on(async { cluster.client().subscriber("workers").build().await.unwrap() });
    let mut worker = subscribe();
    let mut held = Vec::new();
    for key in ["a", "b"] {
        cluster.line(&format!("pub jobs {key} --key {key}")).ok();
        held.push(runtime.block_on(next(&mut worker)));
    }
    transfer(&cluster);
    restart(&cluster, cluster.leader("jobs", 0));
    worker.pause();
    let mut other = subscribe();
    cluster.line("pub jobs after-a --key a").ok();
    cluster.line("pub jobs c --key c").ok();
    runtime.block_on(async {
        let free = next(&mut other).await;
        assert_eq!(free.message.data, "c", "the held messages and their keys go to nobody else");
        assert_eq!(held[0].extend(Duration::from_secs(600)).await.unwrap(), Settled::Done);
        assert_eq!(held.remove(0).ack().await.unwrap(), Settled::Done);
        let following = next(&mut other).await;
        assert_eq!(following.message.data, "after-a");
        assert_eq!(held.remove(0).nack("failed").await.unwrap(), Settled::Done);
        let retried = next(&mut other).await;
        assert_eq!((&retried.message.data[..], retried.attempt), (&b"b"[..], 2));
    });
}

#[test]
fn busy_workers_get_each_message_once_while_leadership_moves() {
    const MESSAGES: usize = 3_000;
    let cluster = with_subscription("--ack-deadline 10m");
    let runtime = Runtime::new().unwrap();
    let lines = String::from_iter((0..MESSAGES).map(|number| format!("{number}\n")));
    cluster.user().run_with_input(&["pub", "jobs"], lines.as_bytes()).ok();

    let (handled, results) = std::sync::mpsc::sync_channel(0);
    for _ in 0..2 {
        let client = runtime.block_on(async { cluster.client() });
        let handled = handled.clone();
        runtime.spawn(async move {
            let subscriber = client.subscriber("workers").outstanding_messages(100).build().await.unwrap();
            let acks = subscriber.map(|delivery| async {
                let delivery = delivery.unwrap();
                (delivery.message.offset, delivery.attempt, delivery.ack().await.unwrap())
            });
            let mut acks = acks.buffer_unordered(20);
            while let Some(result) = acks.next().await {
                let handled = handled.clone();
                let _ = tokio::task::spawn_blocking(move || handled.send(result)).await;
            }
        });
    }

    let mut offsets = BTreeSet::new();
    std::thread::scope(|scope| {
        for number in 0..MESSAGES {
            if number % 500 == 100 {
                scope.spawn(|| cluster.line("partition transfer-leader jobs 0"));
            }
            let (offset, attempt, settled) = results.recv_timeout(TIMEOUT).expect("no message waits for its deadline");
            assert!(offsets.insert(offset) && attempt == 1 && settled != Settled::LeaseLost, "{offset}: {settled:?}");
        }
    });
    drop(results);
}

#[test]
fn a_leader_that_stops_while_acks_are_in_flight_passes_its_unacknowledged_leases_to_the_next() {
    let cluster = with_subscription("--ack-deadline 10m");
    for _ in 0..3 {
        let lines = "held\n".repeat(200);
        cluster.user().run_with_input(&["pub", "jobs"], lines.as_bytes()).ok();
        let leader = cluster.leader("jobs", 0);
        let other = &cluster.node(leader % 3 + 1).client;

        let mut held = Vec::new();
        while held.len() < 200 {
            let pulled = post(other, "subscriptions/workers:pull", &json!({"max_messages": 200, "wait": "20s"}));
            held.extend(pulled["deliveries"].as_array().into_iter().flatten().map(|it| it["ack_id"].clone()));
        }

        let is_stopped = AtomicBool::new(false);
        let (began, has_begun) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            for ack_ids in held[1..].chunks(50) {
                let began = began.clone();
                let is_stopped = &is_stopped;
                scope.spawn(move || {
                    for ack_id in ack_ids.iter().take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                        post(other, "subscriptions/workers:acknowledge", &json!({"ack_ids": [ack_id]}));
                        began.send(()).unwrap();
                    }
                });
            }
            has_begun.recv_timeout(TIMEOUT).unwrap();
            restart(&cluster, leader);
            is_stopped.store(true, Ordering::Relaxed);
        });

        cluster.line("pub jobs new").ok();
        let next = pull(&cluster, "20s");
        assert_eq!(next.len(), 1, "a redelivery would come before the new message: {next:?}");
    }
}
