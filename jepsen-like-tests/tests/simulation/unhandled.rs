//! The jobs of a queue that nobody has handled, and the space of those that nobody needs.

use std::time::Duration;

use quorate_client::{DeadLetterPolicy, Message, Retention, SubscriptionSpec, TopicSpec, Topics, Unhandled};
use tokio::time::sleep;

use crate::scenario::{SECOND, Scenario, jobs, noise, simulate};

const HOUR: i64 = 3_600;

fn queues(scenario: &Scenario, acknowledged_seconds: Option<u32>) -> Topics {
    scenario.client.topics().with_queue(true).with_acknowledged_retention(acknowledged_seconds.map(|it| it * SECOND))
}

fn limited(messages: u64) -> TopicSpec {
    TopicSpec {
        retention: Some(Retention { messages: Some(messages), ..Retention::default() }),
        ..TopicSpec::named("jobs")
    }
}

/// Creates a subscription without a start, for one task or for all.
async fn subscribe(scenario: &Scenario, name: &str, task: Option<&str>) {
    let filter = task.map(|task| format!("attributes.task == '{task}'")).unwrap_or_default();
    let spec = SubscriptionSpec { filter, ordered: false, ..SubscriptionSpec::named(name, "jobs") };
    scenario.client.subscriptions().create(spec).await.unwrap();
}

/// So many jobs, whose task is `mail` at even positions and `print` at odd ones.
fn tasks(count: usize) -> Vec<Message> {
    ["mail", "print"].into_iter().cycle().take(count).map(|task| Message::new("job").attribute("task", task)).collect()
}

/// Waits until the queue reports so many unhandled jobs. Returns the first of them.
async fn unhandled_until(scenario: &Scenario, expected: u64) -> Option<u64> {
    let status = scenario.cleanup_until("jobs", |it| it.unhandled.unwrap_or_default().messages == expected).await;
    status.unhandled?.first_offset
}

async fn set_clocks(scenario: &Scenario, seconds: i64) {
    scenario.world(move |world| (1..=3).for_each(|node| world.set_clock(node, seconds))).await;
}

#[test]
fn jobs_that_no_subscription_takes_are_reported_count_towards_the_limit_and_stay() {
    simulate(10, async |scenario| {
        queues(&scenario, None).create(limited(20)).await.unwrap();
        subscribe(&scenario, "mail", Some("mail")).await;
        scenario.publish("jobs", tasks(20)).await;
        scenario.consume("mail", 10).await;
        assert_eq!(unhandled_until(&scenario, 10).await, Some(1));
        assert_eq!(scenario.findings("no subscription takes: 10").await.len(), 1);
        scenario.publish("jobs", vec![Message::new("job").attribute("task", "print"); 10]).await;

        set_clocks(&scenario, 9 * 24 * HOUR).await;
        let leader = scenario.leader("jobs").await;
        scenario.world(move |world| world.kill(leader)).await;
        sleep(25 * SECOND).await;
        scenario.world(move |world| world.start(leader)).await;
        assert_eq!(unhandled_until(&scenario, 20).await, Some(1));
        scenario.cleanup_until("jobs", |it| it.full && it.blocked_by == "unhandled").await;

        subscribe(&scenario, "print", Some("print")).await;
        assert_eq!(scenario.consume("print", 20).await, Vec::from_iter((1..20).step_by(2).chain(20..30)));
        scenario.cleanup_until("jobs", |it| !it.full && it.unhandled.is_none()).await;
    });
}

#[test]
fn a_queue_that_drops_unhandled_jobs_does_so_only_once_it_has_a_subscription() {
    simulate(10, async |scenario| {
        queues(&scenario, Some(0)).with_unhandled(Unhandled::Drop).create(limited(10)).await.unwrap();
        scenario.publish("jobs", vec![Message::new("job").attribute("task", "print"); 4]).await;
        sleep(25 * SECOND).await;
        assert_eq!(scenario.offsets("jobs").await, [0, 1, 2, 3]);

        subscribe(&scenario, "mail", Some("mail")).await;
        sleep(25 * SECOND).await;
        assert_eq!(scenario.offsets("jobs").await, [0; 0]);
    });
}

#[test]
fn a_queue_near_its_limit_keeps_finished_jobs_for_some_seconds() {
    simulate(10, async |scenario| {
        queues(&scenario, None).create(limited(10)).await.unwrap();
        subscribe(&scenario, "workers", None).await;
        scenario.publish("jobs", jobs(8)).await;
        sleep(30 * SECOND).await;
        scenario.consume("workers", 8).await;

        sleep(3 * SECOND).await;
        assert_eq!(scenario.offsets("jobs").await.len(), 8, "a wait would find no job");
        sleep(10 * SECOND).await;
        assert_eq!(scenario.offsets("jobs").await, [0; 0]);
    });
}

#[test]
fn a_full_queue_names_the_subscription_that_is_behind_also_if_its_oldest_job_is_unhandled() {
    simulate(10, async |scenario| {
        queues(&scenario, None).create(limited(10)).await.unwrap();
        subscribe(&scenario, "mail", Some("mail")).await;
        scenario.publish("jobs", vec![Message::new("job").attribute("task", "print")]).await;
        scenario.cleanup_until("jobs", |it| it.blocked_by == "unhandled").await;
        unhandled_until(&scenario, 1).await;

        scenario.publish("jobs", vec![Message::new("job").attribute("task", "mail"); 10]).await;
        let status = scenario.cleanup_until("jobs", |it| it.full && it.blocked_by == "subscription").await;
        assert_eq!(status.blocker, "mail");
        assert_eq!(status.unhandled.unwrap_or_default().first_offset, Some(0));
    });
}

#[test]
fn acknowledged_jobs_behind_a_scheduled_one_neither_count_nor_stay() {
    simulate(10, async |scenario| {
        queues(&scenario, Some(0)).create(limited(150)).await.unwrap();
        subscribe(&scenario, "workers", None).await;
        scenario.publish("jobs", vec![Message::new("later").deliver_after(Duration::from_secs(86_400))]).await;
        let publisher = scenario.client.publisher("jobs").delivery_timeout(SECOND).build().await.unwrap();
        for _ in 0..4 {
            let outcomes = publisher.publish_all((0..100).map(|_| Message::new(noise(1_000)))).await;
            assert!(outcomes.iter().all(Result::is_ok), "acknowledged jobs fill the queue");
            scenario.consume("workers", 100).await;
            sleep(2 * SECOND).await;
        }
        sleep(25 * SECOND).await;
        assert_eq!(scenario.offsets("jobs").await, [0]);
        assert!(scenario.cleanup_until("jobs", |it| it.rewrites > 0).await.oldest_due_time.is_some());
        scenario.restart_all().await;
        set_clocks(&scenario, 25 * HOUR).await;
        assert_eq!(scenario.consume("workers", 1).await, [0]);
        assert_eq!(scenario.client.subscriptions().get("workers").await.unwrap().numbers().lost_total, 0);
    });
}

#[test]
fn acknowledged_jobs_that_a_keyed_queue_cannot_free_count_beyond_its_byte_limit() {
    simulate(10, async |scenario| {
        let retention = Some(Retention { bytes: Some(100_000), ..Retention::default() });
        queues(&scenario, Some(0)).create_keyed(TopicSpec { retention, ..TopicSpec::named("jobs") }).await.unwrap();
        subscribe(&scenario, "workers", None).await;
        scenario.publish("jobs", vec![Message::new("stuck").ordering_key("stuck")]).await;
        let mut subscriber = scenario.client.subscriber("workers").build().await.unwrap();
        let stuck = subscriber.fetch(1, 30 * SECOND).await.unwrap().remove(0);
        stuck.nack_after(600 * SECOND, "later").await.unwrap();
        subscriber.close(5 * SECOND).await;
        for is_full in [false, true] {
            scenario.publish("jobs", (0..60).map(|_| Message::new(noise(1_000)).ordering_key("key")).collect()).await;
            scenario.consume("workers", 60).await;
            sleep(5 * SECOND).await;
            scenario.cleanup_until("jobs", |it| it.held_bytes > 0 && it.full == is_full).await;
        }
    });
}

#[test]
fn a_dead_letter_can_be_redriven_for_an_hour_after_its_failure() {
    simulate(10, async |scenario| {
        let client = &scenario.client;
        client.topics().create(TopicSpec::named("failed")).await.unwrap();
        queues(&scenario, None).create(TopicSpec::named("jobs")).await.unwrap();
        let dead_letter_policy = Some(DeadLetterPolicy { topic: "failed".to_owned(), max_delivery_attempts: None });
        let spec = SubscriptionSpec { dead_letter_policy, ..SubscriptionSpec::named("workers", "jobs") };
        client.subscriptions().create(spec).await.unwrap();
        scenario.publish("jobs", jobs(1)).await;
        set_clocks(&scenario, 5 * HOUR).await;
        let mut subscriber = client.subscriber("workers").build().await.unwrap();
        subscriber.fetch(1, 30 * SECOND).await.unwrap().remove(0).dead_letter("wrong").await.unwrap();
        subscriber.close(5 * SECOND).await;

        sleep(25 * SECOND).await;
        assert_eq!(client.subscriptions().redrive("workers").run().await.unwrap().redriven, 1);
        assert_eq!(scenario.consume("workers", 1).await, [0], "the original is reopened");
    });
}
