//! Many subscriptions of one partition share its log entries and its limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use parking_lot::Mutex;
use quorate_client::{Delivery, Message, RetryPolicy, Start, SubscriptionSpec, SubscriptionUpdate, TopicSpec};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::scenario::{SECOND, Scenario, jobs, simulate};

const SUBSCRIPTIONS: u64 = 40;

/// The numbers of the subscription and of the message, for each acknowledged delivery.
type Received = Arc<Mutex<BTreeSet<(u64, u64)>>>;

fn filter(number: u64) -> String {
    format!("attributes.to == '{number}'")
}

/// Creates subscriptions with a filter and a subscriber each.
async fn subscribe(scenario: &Scenario) -> (Received, JoinSet<()>) {
    scenario.client.topics().create(TopicSpec::named("events")).await.unwrap();
    let received = Received::default();
    let mut subscribers = JoinSet::new();
    for number in 0..SUBSCRIPTIONS {
        let spec =
            SubscriptionSpec { filter: filter(number), ..SubscriptionSpec::named(format!("s{number}"), "events") };
        scenario.client.subscriptions().create(spec).await.unwrap();
        let mut subscriber = scenario.client.subscriber(format!("s{number}")).build().await.unwrap();
        let received = received.clone();
        subscribers.spawn(async move {
            while let Some(delivery) = subscriber.next().await {
                let delivery = delivery.unwrap();
                received.lock().insert((number, delivery.message.offset));
                let _ = delivery.ack().await;
            }
        });
    }
    sleep(3 * SECOND).await;
    (received, subscribers)
}

/// Publishes ten messages a second, for one subscription after the other.
async fn publish(scenario: &Scenario, offsets: std::ops::Range<u64>, change: impl Fn(u64, Message) -> Message) {
    let publisher = scenario.client.publisher("events").build().await.unwrap();
    for offset in offsets {
        let message = Message::new("event").attribute("to", (offset % SUBSCRIPTIONS).to_string());
        assert_eq!(publisher.publish(change(offset, message)).await.unwrap().offset, offset);
        sleep(SECOND / 10).await;
    }
}

fn addressed(offsets: std::ops::Range<u64>) -> BTreeSet<(u64, u64)> {
    offsets.map(|offset| (offset % SUBSCRIPTIONS, offset)).collect()
}

/// Checks that each subscription has counted every message once, and has no backlog.
async fn assert_counted(scenario: &Scenario, messages: u64) {
    sleep(15 * SECOND).await;
    for number in 0..SUBSCRIPTIONS {
        let subscription = scenario.client.subscriptions().get(format!("s{number}")).await.unwrap();
        let numbers = subscription.numbers();
        let name = &subscription.name;
        let counts = [numbers.acknowledged_total, subscription.skipped[&0].filtered, numbers.backlog_messages];
        assert_eq!(counts, [messages / SUBSCRIPTIONS, messages - messages / SUBSCRIPTIONS, 0], "{name}");
    }
}

#[test]
fn subscriptions_that_skip_a_message_share_their_log_entries() {
    simulate(10, async |scenario| {
        let (received, _subscribers) = subscribe(&scenario).await;
        let before = scenario.footprint(1).await.entries;
        for offset in 0..40 {
            publish(&scenario, offset..offset + 1, |_, message| message).await;
            sleep(SECOND).await;
        }
        sleep(3 * SECOND).await;
        assert_eq!(*received.lock(), addressed(0..40), "a message was skipped");
        // Without sharing, each of the 40 subscriptions would write an entry for each message.
        let entries = scenario.footprint(1).await.entries - before;
        assert!(entries < 8 * 40, "{entries} entries");
        assert_counted(&scenario, 40).await;
    });
}

#[test]
fn idle_subscriptions_miss_nothing_with_priorities_delays_and_a_failover() {
    simulate(10, async |scenario| {
        let (received, _subscribers) = subscribe(&scenario).await;
        let change = |offset, message: Message| match offset % 23 {
            7 => message.priority(3),
            11 => message.deliver_after(2 * SECOND),
            _ => message,
        };
        publish(&scenario, 0..55, change).await;
        let leader = scenario.leader("events").await;
        scenario.world(move |world| world.kill(leader)).await;
        publish(&scenario, 55..120, change).await;
        let published = tokio::time::Instant::now();
        while received.lock().len() < 120 {
            assert!(published.elapsed() < 10 * SECOND, "the subscribers of the dead node return together");
            sleep(SECOND).await;
        }
        assert_counted(&scenario, 120).await;
        assert_eq!(*received.lock(), addressed(0..120));
    });
}

#[test]
fn an_idle_subscription_follows_a_new_filter_and_a_seek() {
    simulate(10, async |scenario| {
        let (received, _subscribers) = subscribe(&scenario).await;
        publish(&scenario, 0..10, |_, message| message).await;
        let update =
            SubscriptionUpdate { filter: Some("offset in [3, 10]".to_owned()), ..SubscriptionUpdate::default() };
        scenario.client.subscriptions().update("s30", update).await.unwrap();
        sleep(SECOND / 10).await;
        publish(&scenario, 10..12, |_, message| message).await;
        let of_30 = || Vec::from_iter(received.lock().range((30, 0)..(31, 0)).map(|(_, offset)| *offset));
        sleep(SECOND / 2).await;
        assert_eq!(of_30(), [10]);
        scenario.client.subscriptions().seek("s30", Start::Earliest).await.unwrap();
        sleep(3 * SECOND).await;
        assert_eq!(of_30(), [3, 10]);
    });
}

#[test]
fn failing_jobs_use_the_retry_slots_of_idle_subscriptions() {
    simulate(10, async |scenario| {
        scenario.client.topics().create(TopicSpec::named("jobs")).await.unwrap();
        for number in 0..100 {
            let retry_policy = Some(RetryPolicy::Fixed { pause: 600 * SECOND });
            let spec = SubscriptionSpec { retry_policy, ..SubscriptionSpec::named(format!("s{number}"), "jobs") };
            scenario.client.subscriptions().create(spec).await.unwrap();
            scenario.client.subscriptions().seek(format!("s{number}"), Start::Earliest).await.unwrap();
        }
        // The even share is 400 messages, and 600 ranges.
        scenario.publish("jobs", jobs(4_000)).await;
        let mut subscriber = scenario.client.subscriber("s0").build().await.unwrap();
        let mut count = 0;
        while count < 4_000 {
            let deliveries = subscriber.fetch(500, 20 * SECOND).await.unwrap();
            assert!(!deliveries.is_empty(), "the subscription has stopped after {count} jobs");
            count += deliveries.len();
            let (failed, done): (Vec<_>, Vec<_>) = deliveries.into_iter().partition(|it| it.message.offset % 2 == 0);
            futures::future::try_join_all(failed.into_iter().map(|it| it.nack("broken"))).await.unwrap();
            Delivery::ack_all(done).await.unwrap();
        }
        assert_eq!(scenario.consume("s1", 4_000).await.len(), 4_000);
    });
}
