//! Compares the reported backlogs and ages with the test's own count.

use std::collections::BTreeMap;

use quorate_client::{Accuracy, Message, Retention, Start, SubscriptionNumbers, SubscriptionSpec};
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
fn scheduled_messages_in_random_order_are_estimated_after_a_seek() {
    simulate(10, |it| async move {
        it.queue("later", Retention::default()).await;
        let mut rng = fastrand::Rng::with_seed(70);
        let job = |_| Message::new("").deliver_after(rng.u32(3_600..80_000) * SECOND);
        it.publish("later", (0..60_000).map(job).collect()).await;
        it.client.subscriptions().seek("later", Start::Offset(30_000)).await.unwrap();
        for _ in 0..8 {
            assert_eq!(it.findings("later").await, []);
            sleep(5 * SECOND).await;
        }
        let (ready, scheduled) = status(&it, "later").await.0.depths[&0];
        assert!(ready == 0 && scheduled.abs_diff(30_000) < 1_500, "{ready}, {scheduled}");
    });
}
