//! The jobs of a queue that nobody has handled, and the space of those that nobody needs.

use std::time::Duration;

use quorate_client::{
    DeadLetterPolicy, Message, Retention, SubscriptionSpec, TopicSpec, TopicUpdate, Topics, Unhandled, UnhandledStatus,
};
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
    let spec = SubscriptionSpec { filter, ..SubscriptionSpec::named(name, "jobs") };
    scenario.client.subscriptions().create(spec).await.unwrap();
}

/// So many jobs, whose task is `mail` at even positions and `print` at odd ones.
fn tasks(count: usize) -> Vec<Message> {
    ["mail", "print"].into_iter().cycle().take(count).map(|task| Message::new("job").attribute("task", task)).collect()
}

async fn unhandled_until(scenario: &Scenario, topic: &str, expected: (u64, u64)) -> UnhandledStatus {
    let counts = |it: UnhandledStatus| (it.messages, it.removed_messages);
    let status = scenario.cleanup_until(topic, |it| counts(it.unhandled.unwrap_or_default()) == expected).await;
    status.unhandled.unwrap_or_default()
}

async fn set_clocks(scenario: &Scenario, seconds: i64) {
    scenario.world(move |world| (1..=3).for_each(|node| world.set_clock(node, seconds))).await;
}

#[test]
fn jobs_that_no_subscription_takes_are_reported_stay_a_day_and_are_counted() {
    simulate(10, async |scenario| {
        queues(&scenario, None).create(limited(20)).await.unwrap();
        subscribe(&scenario, "mail", Some("mail")).await;
        for _ in 0..4 {
            scenario.publish("jobs", tasks(20)).await;
            scenario.consume("mail", 10).await;
        }
        assert_eq!(unhandled_until(&scenario, "jobs", (40, 0)).await.first_offset, Some(1));
        let notices = scenario.findings("no subscription takes: 40").await;
        assert!(notices[0].remedy.contains("--from unhandled"), "{notices:?}");

        set_clocks(&scenario, 23 * HOUR).await;
        let leader = scenario.leader("jobs").await;
        scenario.world(move |world| world.kill(leader)).await;
        sleep(25 * SECOND).await;
        unhandled_until(&scenario, "jobs", (40, 0)).await;
        scenario.world(move |world| world.start(leader)).await;
        set_clocks(&scenario, 25 * HOUR).await;
        unhandled_until(&scenario, "jobs", (0, 40)).await;
        assert_eq!(scenario.findings("nobody had handled: 40").await.len(), 1);
    });
}

#[test]
fn a_queue_that_keeps_unhandled_jobs_counts_them_towards_its_limit() {
    simulate(10, async |scenario| {
        queues(&scenario, Some(0)).with_unhandled(Unhandled::Keep).create(limited(10)).await.unwrap();
        subscribe(&scenario, "mail", Some("mail")).await;
        scenario.publish("jobs", vec![Message::new("job").attribute("task", "print"); 10]).await;
        set_clocks(&scenario, 48 * HOUR).await;
        sleep(25 * SECOND).await;
        assert_eq!(unhandled_until(&scenario, "jobs", (10, 0)).await.removal_time, None);
        scenario.cleanup_until("jobs", |it| it.full && it.blocked_by == "unhandled").await;
        subscribe(&scenario, "print", Some("print")).await;
        assert_eq!(scenario.consume("print", 10).await, Vec::from_iter(0..10));
        scenario.cleanup_until("jobs", |it| !it.full && it.unhandled.is_none()).await;
    });
}

#[test]
fn a_full_queue_names_the_subscription_that_is_behind_also_if_its_oldest_job_is_unhandled() {
    simulate(10, async |scenario| {
        queues(&scenario, None).create(limited(10)).await.unwrap();
        subscribe(&scenario, "mail", Some("mail")).await;
        scenario.publish("jobs", vec![Message::new("job").attribute("task", "print")]).await;
        scenario.cleanup_until("jobs", |it| it.blocked_by == "unhandled").await;
        unhandled_until(&scenario, "jobs", (1, 0)).await;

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
fn a_dead_letter_can_be_redriven_for_an_hour_after_its_failure_and_its_removal_is_counted() {
    simulate(10, async |scenario| {
        let client = &scenario.client;
        let week = Duration::from_secs(7 * 86_400);
        let retention = Some(Retention { age: Some(week), ..Retention::default() });
        client.topics().create(TopicSpec { retention, ..TopicSpec::named("failed") }).await.unwrap();
        queues(&scenario, None).create(TopicSpec::named("jobs")).await.unwrap();
        let dead_letter_policy = Some(DeadLetterPolicy { topic: "failed".to_owned(), max_delivery_attempts: None });
        let spec = SubscriptionSpec { dead_letter_policy, ..SubscriptionSpec::named("workers", "jobs") };
        client.subscriptions().create(spec).await.unwrap();
        scenario.publish("jobs", jobs(1)).await;
        let give_up = async || {
            let mut subscriber = client.subscriber("workers").build().await.unwrap();
            subscriber.fetch(1, 30 * SECOND).await.unwrap().remove(0).dead_letter("wrong").await.unwrap();
        };
        set_clocks(&scenario, 5 * HOUR).await;
        give_up().await;
        sleep(25 * SECOND).await;
        assert_eq!(client.subscriptions().redrive("workers").run().await.unwrap().redriven, 1);
        give_up().await;

        sleep(5 * SECOND).await;
        set_clocks(&scenario, 6 * 24 * HOUR + 12 * HOUR).await;
        assert_eq!(unhandled_until(&scenario, "failed", (1, 0)).await.first_offset, Some(1));
        assert_eq!(scenario.findings("unhandled dead letters").await.len(), 1);
        client.subscriptions().delete("workers").await.unwrap();
        sleep(5 * SECOND).await;
        set_clocks(&scenario, 9 * 24 * HOUR).await;
        unhandled_until(&scenario, "failed", (0, 1)).await;
    });
}

/// Deletes one subscription just before `update` changes the topic, and another one just after it. Only the job that
/// the second subscription has left unfinished may be reported.
async fn delete_around_update(scenario: &Scenario, update: Topics) {
    for name in ["workers", "earlier", "later"] {
        subscribe(scenario, name, None).await;
    }
    scenario.publish("jobs", jobs(3)).await;
    scenario.consume("workers", 3).await;
    scenario.consume("earlier", 1).await;
    scenario.consume("later", 2).await;

    scenario.client.subscriptions().delete("earlier").await.unwrap();
    update.update("jobs", TopicUpdate::default()).await.unwrap();
    scenario.client.subscriptions().delete("later").await.unwrap();

    sleep(5 * SECOND).await;
    unhandled_until(scenario, "jobs", (1, 0)).await;
}

#[test]
fn a_new_queue_abandons_only_the_jobs_of_subscriptions_that_are_deleted_afterwards() {
    simulate(10, async |scenario| {
        scenario.client.topics().create(limited(20)).await.unwrap();
        delete_around_update(&scenario, scenario.client.topics().with_queue(true)).await;
    });
}

#[test]
fn a_queue_that_stops_dropping_jobs_abandons_only_those_of_subscriptions_that_are_deleted_afterwards() {
    simulate(10, async |scenario| {
        queues(&scenario, None).with_unhandled(Unhandled::Drop).create(limited(20)).await.unwrap();
        delete_around_update(&scenario, scenario.client.topics().with_unhandled(Unhandled::Report)).await;
    });
}
