//! Compares the reported backlogs and ages with the test's own count.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Accuracy, Message, Retention, Start, SubscriptionNumbers, SubscriptionSpec, TopicSpec};
use tokio::time::{Instant, sleep};

use super::scenario::{SECOND, Scenario, jobs, simulate};

/// The unsettled messages by offset: the priority of each, and when it is due.
type Unsettled = BTreeMap<u64, (u32, Instant)>;

async fn status(it: &Scenario, name: &str) -> (SubscriptionNumbers, Accuracy) {
    let subscription = it.client.subscriptions().get(name).await.unwrap();
    (subscription.numbers(), subscription.accuracy())
}

/// Asks until the count is exact. Each answer before must be what it claims to be.
async fn exact(it: &Scenario, name: &str, count: usize) -> SubscriptionNumbers {
    for _ in 0..10 {
        let (numbers, accuracy) = status(it, name).await;
        let reported = numbers.backlog_messages as usize;
        let is_true = (reported >= count || accuracy.may_be_more) && (reported <= count || accuracy.may_be_less);
        assert!(is_true && (reported > 0 || count == 0), "{name} has {count}: {accuracy:?}, {numbers:?}");
        if accuracy.is_exact() {
            return numbers;
        }
    }
    panic!("the count of {name} stays inexact: {:?}", status(it, name).await);
}

async fn compare(it: &Scenario, name: &str, unsettled: &Unsettled) {
    let numbers = exact(it, name, unsettled.len()).await;
    let now = Instant::now();
    let mut priorities = BTreeMap::<u32, u64>::new();
    unsettled.values().for_each(|(priority, _)| *priorities.entry(*priority).or_default() += 1);
    assert_eq!(priorities, numbers.depths.iter().map(|(priority, it)| (*priority, it.0 + it.1)).collect(), "{name}");
    let due_after = |time| unsettled.values().filter(|(_, due)| *due > time).count() as u64;
    let scheduled = numbers.depths.values().map(|it| it.1).sum();
    assert!((due_after(now + SECOND)..=due_after(now - SECOND)).contains(&scheduled), "{name}: {numbers:?}");
    let age = unsettled.values().map(|(_, due)| now - *due).max().unwrap_or_default();
    assert!(
        numbers.oldest_unacknowledged_age.unwrap_or_default().abs_diff(age) < SECOND,
        "{name}, {age:?}: {numbers:?}"
    );
}

/// Acknowledges most of the next deliveries, and fails the others.
async fn work(it: &Scenario, name: &str, unsettled: &mut Unsettled, rng: &mut fastrand::Rng) {
    let mut subscriber = it.client.subscriber(name).build().await.unwrap();
    let mut answers = tokio::task::JoinSet::new();
    for delivery in subscriber.fetch(rng.usize(1..1_000), SECOND).await.unwrap() {
        if rng.u8(..10) == 0 {
            answers.spawn(delivery.nack_after(rng.u32(1..30) * SECOND, "later"));
        } else {
            unsettled.remove(&delivery.message.offset).unwrap();
            answers.spawn(delivery.ack());
        }
    }
    answers.join_all().await.into_iter().for_each(|answer| _ = answer.unwrap());
    subscriber.close(5 * SECOND).await;
}

#[test]
fn backlog_and_age_are_right_with_priorities_delays_retries_filters_and_a_failover() {
    simulate(10, |it| async move {
        it.queue("all", Retention::default()).await;
        for name in ["odd", "odd-unread"] {
            let filter = "attributes.odd == '1'".to_owned();
            let spec = SubscriptionSpec { filter, ..SubscriptionSpec::named(name, "all") };
            it.client.subscriptions().create(spec).await.unwrap();
        }

        let mut rng = fastrand::Rng::with_seed(70);
        let mut end = 0;
        let mut counted = ["all", "odd", "odd-unread"].map(|name| (name, Unsettled::new()));
        for round in 0..40 {
            // The first rounds have only messages that aren't due, so that the oldest isn't the first.
            let delays = if round < 2 { &[3_600][..] } else { &[0, 0, 0, 4, 20, 3_600] };
            let mut messages = Vec::new();
            for offset in end..end + if round % 10 == 5 { 3_000 } else { rng.u64(..200) } {
                let priority = 5 * rng.u8(..2);
                let delay = *rng.choice(delays).unwrap() * SECOND;
                let message = Message::new("job").priority(priority).attribute("odd", (offset % 2).to_string());
                messages.push(if delay.is_zero() { message } else { message.deliver_after(delay) });
                for (_, unsettled) in counted.iter_mut().filter(|(name, _)| *name == "all" || offset % 2 == 1) {
                    unsettled.insert(offset, (priority.into(), Instant::now() + delay));
                }
            }
            end += messages.len() as u64;
            it.publish("all", messages).await;

            if round == 18 {
                it.client.messages().purge("all", Start::Offset(end / 2), &[]).await.unwrap();
                counted.iter_mut().for_each(|(_, unsettled)| unsettled.retain(|offset, _| *offset >= end / 2));
            } else if round == 27 {
                let leader = it.leader("all").await;
                it.world(move |world| world.kill(leader)).await;
                sleep(15 * SECOND).await;
            }

            for (name, unsettled) in &mut counted {
                if *name != "odd-unread" && round > 3 {
                    work(&it, name, unsettled, &mut rng).await;
                }
                compare(&it, name, unsettled).await;
            }
            sleep(2 * SECOND).await;
        }
    });
}

#[test]
fn a_large_backlog_behind_a_long_history_is_counted() {
    simulate(10, |it| async move {
        for (name, job) in
            [("delayed", Message::new("").deliver_after(SECOND)), ("urgent", Message::new("").priority(5))]
        {
            it.queue(name, Retention::default()).await;
            it.publish(name, vec![job.clone(); 21_000]).await;
            it.consume(name, 21_000).await;
            assert_eq!(exact(&it, name, 0).await.oldest_unacknowledged_age, None);
            it.publish(name, vec![job; 50_000]).await;
            sleep(10 * SECOND).await;
            it.consume(name, 1_500).await;
            assert!(exact(&it, name, 48_500).await.oldest_unacknowledged_age > Some(9 * SECOND));
        }
    });
}

#[test]
fn a_group_has_the_age_of_its_first_uncommitted_record() {
    simulate(10, |it| async move {
        it.queue("orders", Retention::default()).await;
        for _ in 0..2 {
            it.publish("orders", jobs(100)).await;
            sleep(30 * SECOND).await;
        }
        for (offset, half_minutes) in [(50, Some(2)), (150, Some(1)), (200, None)] {
            let position = quorate_client::GroupPosition::topic("orders", Start::Offset(offset));
            it.client.consumer_groups().seek("billing", &[position]).await.unwrap();
            let group = it.client.consumer_groups().get("billing").await.unwrap();
            assert_eq!((group.lag, group.oldest_age.map(|age| age.as_secs() / 30)), (200 - offset, half_minutes));
        }
    });
}

#[test]
fn scheduled_messages_in_random_order_are_counted_after_a_seek_and_as_more_arrive() {
    simulate(10, |it| async move {
        it.queue("later", Retention::default()).await;
        let mut rng = fastrand::Rng::with_seed(70);
        let job = |_| Message::new("").deliver_after(rng.u32(3_600..80_000) * SECOND);
        it.publish("later", (0..20_000).map(job).collect()).await;
        it.client.subscriptions().seek("later", Start::Offset(10_000)).await.unwrap();
        assert_eq!(exact(&it, "later", 10_000).await.depths[&0], (0, 10_000));
        assert_eq!(it.findings("later").await, []);

        // So few messages among so many are searched for in the log, and not in the index.
        let delayed = |seconds: u32| Message::new("").deliver_after(seconds * SECOND);
        it.publish("later", vec![delayed(5), Message::new(""), delayed(7_200)]).await;
        assert_eq!(exact(&it, "later", 10_003).await.depths[&0], (1, 10_002));
        sleep(10 * SECOND).await;
        assert_eq!(exact(&it, "later", 10_003).await.depths[&0], (2, 10_001));
        assert_eq!(it.consume("later", 2).await, [20_000, 20_001]);
        assert_eq!(exact(&it, "later", 10_001).await.depths[&0], (0, 10_001));
    });
}

/// Creates the idle subscription `large`. Its filter passes a message without a size, and fails for one whose size is
/// no number.
async fn subscribe_to_large(it: &Scenario, topic: &str) {
    let filter = "int(attributes.size) > 9".to_owned();
    let spec = SubscriptionSpec { filter, ..SubscriptionSpec::named("large", topic) };
    it.client.subscriptions().create(spec).await.unwrap();
}

fn sized(size: &str) -> Message {
    Message::new("job").attribute("size", size)
}

#[test]
fn an_idle_subscription_keeps_exactly_its_backlog_in_a_queue() {
    simulate(10, |it| async move {
        let topics = it.client.topics().with_queue(true).with_acknowledged_retention(Some(Duration::ZERO));
        let retention = Some(Retention { messages: Some(50), ..Retention::default() });
        topics.create(TopicSpec { retention, ..TopicSpec::named("jobs") }).await.unwrap();
        it.client.subscriptions().create(SubscriptionSpec::named("workers", "jobs")).await.unwrap();
        subscribe_to_large(&it, "jobs").await;

        it.publish("jobs", jobs(50)).await;
        it.consume("workers", 50).await;
        assert_eq!(exact(&it, "large", 0).await.backlog_messages, 0);
        it.cleanup_until("jobs", |cleanup| cleanup.settled_offset == Some(50)).await;

        it.publish("jobs", vec![sized("1"), sized("unknown"), sized("10")]).await;
        it.consume("workers", 3).await;
        assert_eq!(exact(&it, "large", 2).await.backlog_messages, 2);
        it.cleanup_until("jobs", |cleanup| cleanup.settled_offset == Some(51) && cleanup.blocker == "large").await;
    });
}

#[test]
fn an_idle_subscription_loses_only_the_messages_that_its_filter_does_not_pass() {
    simulate(10, |it| async move {
        let retention = Some(Retention { age: Some(20 * SECOND), ..Retention::default() });
        it.client.topics().create(TopicSpec { retention, ..TopicSpec::named("events") }).await.unwrap();
        subscribe_to_large(&it, "events").await;
        it.publish("events", vec![Message::new("job"), sized("1"), sized("unknown"), sized("10")]).await;

        sleep(40 * SECOND).await;
        assert_eq!(exact(&it, "large", 0).await.lost_total, 2);
    });
}
