//! Compaction by key, with absent replicas, slow readers and failovers.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use quorate_client::{Change, Compaction, Message, ReceivedMessage, Start, SubscriptionSpec, TopicSpec};
use tokio::time::{sleep, timeout};

use crate::scenario::{SECOND, Scenario, noise, simulate, simulate_with_rewrite_rate};

const TOMBSTONE_RETENTION: Duration = Duration::from_secs(20);

fn compaction() -> Option<Compaction> {
    let mut compaction = Compaction::default();
    compaction.tombstone_retention = Some(TOMBSTONE_RETENTION);
    Some(compaction)
}

async fn create(scenario: &Scenario) {
    scenario.client.topics().with_compaction(compaction()).create(TopicSpec::named("table")).await.unwrap();
}

fn value(key: impl Display, data: impl Into<Vec<u8>>) -> Message {
    Message::new(data.into()).ordering_key(key.to_string())
}

fn tombstone(key: &str) -> Message {
    value(key, "").attribute("quorate.null", "true")
}

fn by_offset(messages: &[ReceivedMessage]) -> BTreeMap<u64, (String, Vec<u8>, u64)> {
    messages
        .iter()
        .map(|it| (it.offset, (it.ordering_key().to_owned(), it.data.to_vec(), it.publish_time_ms)))
        .collect()
}

/// Publishes 4 MiB in which each of 200 keys has two values. Returns the messages that compaction must leave.
async fn fill(scenario: &Scenario) -> BTreeMap<u64, (String, Vec<u8>, u64)> {
    scenario.publish("table", (0..400).map(|number| value(number / 2, noise(10 << 10))).collect()).await;
    let mut survivors = by_offset(&scenario.read("table").await);
    survivors.retain(|offset, _| offset % 2 == 1);
    survivors
}

#[test]
fn compaction_keeps_the_last_value_of_each_key_at_its_offset() {
    simulate(10, async |scenario| {
        create(&scenario).await;
        let messages = [value("a", "1"), value("b", "1"), value("once", "1"), value("a", "2"), value("empty", "")];
        scenario.publish("table", [&messages[..], &[value("c", "1"), tombstone("b"), value("c", "2")]].concat()).await;
        let mut expected = by_offset(&scenario.read("table").await);
        scenario.compact("table").await;
        expected.retain(|offset, _| ![0, 1, 5].contains(offset));
        assert_eq!(by_offset(&scenario.read("table").await), expected, "the survivors differ");

        // The tombstone goes without another request, although the topic is idle.
        sleep(TOMBSTONE_RETENTION + 70 * SECOND).await;
        expected.remove(&6);
        assert_eq!(by_offset(&scenario.read("table").await), expected, "the survivors differ");
        scenario.restart_all().await;
        assert_eq!(by_offset(&scenario.read("table").await), expected);
        scenario.publish("table", vec![value("a", "3")]).await;
        assert_eq!(scenario.offsets("table").await, [2, 3, 4, 7, 8]);
    });
}

#[test]
fn a_subscription_gets_every_message_and_is_named_while_it_blocks_compaction() {
    simulate(10, async |scenario| {
        create(&scenario).await;
        scenario.client.subscriptions().create(SubscriptionSpec::named("audit", "table")).await.unwrap();
        scenario.publish("table", (0..10).map(|number| value("a", number.to_string())).collect()).await;
        scenario.client.topics().compact("table").await.unwrap();
        let status = scenario.cleanup_until("table", |it| it.blocked_for > 5 * SECOND).await;
        assert_eq!((status.blocked_by.as_str(), status.blocker.as_str()), ("subscription", "audit"));
        assert_eq!(scenario.consume("audit", 10).await, Vec::from_iter(0..10));
        scenario.cleanup_until("table", |it| !it.requested).await;
        assert_eq!(scenario.offsets("table").await, [9]);

        // Replaced messages are neither a backlog nor a loss for a later subscription.
        let late = SubscriptionSpec { start: Some(Start::Earliest), ..SubscriptionSpec::named("late", "table") };
        scenario.client.subscriptions().create(late).await.unwrap();
        assert_eq!(scenario.consume("late", 1).await, [9]);
        let numbers = scenario.client.subscriptions().get("late").await.unwrap().numbers();
        assert_eq!((numbers.backlog_messages, numbers.lost_total), (0, 0), "{numbers:?}");
    });
}

#[test]
fn a_replica_that_missed_a_tombstone_does_not_revive_its_key() {
    simulate(10, async |scenario| {
        create(&scenario).await;
        scenario.publish("table", vec![value("gone", "1"), value("kept", "1")]).await;
        let absent = scenario.leader("table").await % 3 + 1;
        scenario.world(move |world| world.kill(absent)).await;
        scenario.publish("table", vec![tombstone("gone"), value("last", "1")]).await;
        scenario.compact("table").await;
        sleep(TOMBSTONE_RETENTION + SECOND).await;
        scenario.compact("table").await;
        assert_eq!(scenario.offsets("table").await, [1, 3]);
        scenario.world(move |world| world.start(absent)).await;
        scenario.lead_by("table", absent).await;
        assert_eq!(scenario.offsets("table").await, [1, 3]);
    });
}

#[test]
fn a_replica_that_receives_copies_serves_all_of_them_or_none() {
    simulate(10, async |scenario| {
        create(&scenario).await;
        let absent = scenario.leader("table").await % 3 + 1;
        scenario.world(move |world| world.kill(absent)).await;
        let survivors = fill(&scenario).await;
        scenario.compact("table").await;
        scenario.world(move |world| (world.slow_syncs(absent, 400), world.start(absent)).1).await;
        let read_from = async |follower| {
            // A read from the earliest offset would be empty, like that of a follower that is only behind.
            let reader = scenario.client.reader("table").from(Start::Offset(0)).from_nth_follower(follower);
            reader.stop_at_end().build().await?.try_collect::<Vec<_>>().await
        };
        for round in 0..40 {
            let read = by_offset(&read_from(round % 2).await.expect("a follower lacks copies"));
            // A follower may be behind, but it must have no hole.
            assert!(read.iter().zip(&survivors).all(|(one, other)| one == other), "a follower lacks copies");
            assert!(read.is_empty() || read.len() == survivors.len(), "a follower lacks copies");
        }
    });
}

#[test]
fn a_rewrite_survives_the_loss_of_its_leader_at_each_step() {
    simulate_with_rewrite_rate(10, Some(512 << 10), async |scenario| {
        create(&scenario).await;
        let survivors = fill(&scenario).await;
        scenario.client.topics().compact("table").await.unwrap();
        for (activity, percent) in [("reading", 0), ("copying", 30), ("copying", 70), ("verifying", 0)] {
            scenario.cleanup_until("table", |it| it.activity == activity && it.percent >= percent).await;
            let leader = scenario.leader("table").await;
            scenario.world(move |world| _ = world.take_power(leader)).await;
            scenario.world(move |world| world.start(leader)).await;
        }
        let status = scenario.cleanup_until("table", |it| !it.requested).await;
        assert_eq!(status.rewrites, 1);
        for node in 1..=3 {
            scenario.lead_by("table", node).await;
            assert!(by_offset(&scenario.read("table").await) == survivors, "the survivors differ");
        }
        let bytes = scenario.client.topics().get("table").await.unwrap().partition_status[0].bytes;
        assert!((2_000 << 10..2_100 << 10).contains(&bytes), "the copies have {bytes} bytes");
    });
}

#[test]
fn a_read_to_the_end_that_spans_a_compaction_misses_no_key() {
    read_across_a_compaction("");
}

#[test]
fn a_filtered_read_that_spans_a_compaction_misses_no_key() {
    read_across_a_compaction("true");
}

fn read_across_a_compaction(filter: &'static str) {
    simulate(10, async move |scenario| {
        create(&scenario).await;
        scenario.publish("table", (0..40).map(|key| value(key, noise(500 << 10))).collect()).await;
        let reader = scenario.client.reader("table").stop_at_end().prefetch_bytes(1 << 20).patience(600 * SECOND);
        let mut reader = reader.filter(filter).build().await.unwrap();
        assert_eq!(reader.next().await.unwrap().unwrap().offset, 0);
        scenario.restart_all().await;
        scenario.publish("table", vec![value(39, "newer")]).await;
        scenario.compact("table").await;
        let keys: Vec<_> = reader.map_ok(|it| it.ordering_key().to_owned()).try_collect().await.unwrap();
        assert_eq!(keys.len(), 39, "the reader missed a key");
    });
}

#[test]
fn a_watch_that_missed_a_tombstone_is_reset() {
    simulate(10, async |scenario| {
        scenario.client.topics().with_compaction(compaction()).create_store(TopicSpec::named("table")).await.unwrap();
        let store = scenario.client.store("table");
        store.put("gone", "1").await.unwrap();
        let mut watch = store.watch("");
        let mut next = async || match timeout(30 * SECOND, watch.try_next()).await.unwrap().unwrap().unwrap() {
            Change::Put(entry) => entry.key,
            other => format!("{other:?}"),
        };
        assert_eq!([next().await, next().await], ["gone", "CaughtUp"]);

        // A failover alone repeats and skips nothing.
        scenario.restart_all().await;
        store.put("first", "1").await.unwrap();
        assert_eq!(next().await, "first");

        scenario.restart_all().await;
        store.delete("gone").await.unwrap();
        store.put("second", "1").await.unwrap();
        scenario.compact("table").await;
        sleep(TOMBSTONE_RETENTION + SECOND).await;
        scenario.compact("table").await;
        assert_eq!(next().await, "Reset", "the watch isn't told");
        assert_eq!([next().await, next().await, next().await], ["first", "second", "CaughtUp"]);
    });
}
