//! Topics that keep messages until they are acknowledged.

use std::time::Duration;

use quorate_client::{Delivery, Message, Retention, Start, SubscriptionSpec, TopicSpec};
use quorate_jepsen::world::sim::Scale;
use tokio::time::sleep;

use crate::scenario::{SECOND, Scenario, jobs, simulate, simulate_at};

async fn create(scenario: &Scenario, messages: Option<u64>, subscriptions: &[&str]) {
    let topics = scenario.client.topics().with_queue(true).with_acknowledged_retention(Some(Duration::ZERO));
    let retention = Some(Retention { messages, ..Retention::default() });
    topics.create(TopicSpec { retention, ..TopicSpec::named("jobs") }).await.unwrap();
    for name in subscriptions {
        let spec = SubscriptionSpec { start: Some(Start::Earliest), ..SubscriptionSpec::named(*name, "jobs") };
        scenario.client.subscriptions().create(spec).await.unwrap();
    }
}

/// The log start, after enough time to free everything that is settled.
async fn log_start(scenario: &Scenario) -> u64 {
    sleep(25 * SECOND).await;
    scenario.client.topics().get("jobs").await.unwrap().partition_status[0].log_start_offset
}

#[test]
fn a_queue_frees_only_what_precedes_the_oldest_needed_message() {
    simulate(10, async |scenario| {
        create(&scenario, None, &["fast", "slow"]).await;
        scenario.publish("jobs", jobs(100)).await;
        scenario.consume("fast", 100).await;
        assert_eq!(log_start(&scenario).await, 0);
        let status = scenario.cleanup_until("jobs", |it| !it.blocker.is_empty()).await;
        assert_eq!((status.blocker.as_str(), status.settled_offset), ("slow", Some(0)));
        scenario.consume("slow", 100).await;
        assert_eq!(log_start(&scenario).await, 100);

        scenario.publish("jobs", vec![Message::new("later").deliver_after(120 * SECOND)]).await;
        scenario.publish("jobs", jobs(50)).await;
        for name in ["fast", "slow"] {
            assert_eq!(scenario.consume(name, 50).await, Vec::from_iter(101..151));
        }
        assert_eq!(log_start(&scenario).await, 100, "a delayed message was freed");
        let leader = scenario.leader("jobs").await;
        scenario.world(move |world| world.kill(leader)).await;
        assert_eq!(log_start(&scenario).await, 100, "a delayed message was freed");
        for name in ["fast", "slow"] {
            assert_eq!(scenario.consume(name, 1).await, [100]);
        }
        assert_eq!(log_start(&scenario).await, 151);
    });
}

#[test]
fn a_leased_message_and_a_seek_keep_their_messages() {
    simulate(10, async |scenario| {
        create(&scenario, None, &["workers"]).await;
        scenario.publish("jobs", jobs(20)).await;
        let mut subscriber = scenario.client.subscriber("workers").build().await.unwrap();
        let mut deliveries = Vec::new();
        while deliveries.len() < 20 {
            deliveries.extend(subscriber.fetch(20, 10 * SECOND).await.unwrap());
        }
        let held = deliveries.remove(0);
        Delivery::ack_all(deliveries).await.unwrap();
        assert_eq!(log_start(&scenario).await, 0);
        scenario.client.subscriptions().seek("workers", Start::Earliest).await.unwrap();
        drop(held);
        subscriber.close(5 * SECOND).await;
        assert_eq!(log_start(&scenario).await, 0);
        assert_eq!(scenario.consume("workers", 20).await, Vec::from_iter(0..20));
        assert_eq!(log_start(&scenario).await, 20);
    });
}

#[test]
fn a_full_queue_refuses_publishers_until_messages_are_acknowledged() {
    simulate(10, async |scenario| {
        create(&scenario, Some(100), &["workers"]).await;
        sleep(2 * SECOND).await;
        scenario.publish("jobs", jobs(100)).await;
        let hasty = scenario.client.publisher("jobs").delivery_timeout(3 * SECOND).build().await.unwrap();
        let refused = hasty.publish(Message::new("too many")).await.unwrap_err();
        assert!(!refused.is_unknown() && refused.to_string().contains("QUEUE_FULL"), "{refused:?}");
        assert!(refused.to_string().contains("limit is 100 messages"), "{refused}");
        assert!(scenario.cleanup_until("jobs", |it| it.blocker == "workers").await.full);
        assert_eq!(scenario.findings("full").await.len(), 1);

        let patient = scenario.client.publisher("jobs").delivery_timeout(90 * SECOND).build().await.unwrap();
        let receipt = patient.send(Message::new("waits")).await.unwrap();
        assert_eq!(scenario.consume("workers", 101).await, Vec::from_iter(0..101));
        assert_eq!(receipt.await.unwrap().offset, 100);
    });
}

#[test]
fn without_expire_without_subscriber_expired_jobs_stay_until_a_subscriber_connects() {
    simulate_at(
        |scale| Scale { tick_ms: 10, expires_without_subscriber: false, ..scale },
        async |scenario| {
            create(&scenario, Some(100), &["workers"]).await;
            scenario.publish("jobs", jobs(100).into_iter().map(|job| job.expire_after(5 * SECOND)).collect()).await;
            sleep(40 * SECOND).await;
            assert_eq!(scenario.offsets("jobs").await.len(), 100);
            let status = scenario.cleanup_until("jobs", |it| it.full).await;
            assert!(status.why.contains("retention.expire_without_subscriber"), "{status:?}");
        },
    );
}

#[test]
fn expired_jobs_leave_a_full_queue_without_a_subscriber() {
    let with_expiry = |scale| Scale { tick_ms: 10, expires_without_subscriber: true, ..scale };
    simulate_at(with_expiry, async |scenario| {
        create(&scenario, Some(3_000), &["first", "second"]).await;
        let expiring = jobs(3_000).into_iter().map(|job| job.expire_after(60 * SECOND));
        scenario.publish("jobs", expiring.collect()).await;
        assert_eq!(log_start(&scenario).await, 0);
        sleep(40 * SECOND).await;
        assert_eq!(log_start(&scenario).await, 3_000);
        for name in ["first", "second"] {
            let subscription = scenario.client.subscriptions().get(name).await.unwrap();
            let counts = (subscription.skipped_totals().expired, subscription.numbers().lost_total);
            assert_eq!(counts, (3_000, 0), "{name}");
        }
        scenario.publish("jobs", jobs(1)).await;
        assert_eq!(scenario.consume("first", 1).await, [3_000]);
    });
}

#[test]
fn a_filtered_subscription_without_a_subscriber_holds_only_its_own_messages() {
    simulate(10, async |scenario| {
        create(&scenario, None, &["all"]).await;
        let filter = r#"attributes.task == "rare""#.to_owned();
        scenario
            .client
            .subscriptions()
            .create(SubscriptionSpec { filter, ..SubscriptionSpec::named("rare", "jobs") })
            .await
            .unwrap();
        let task = |name: &str| Message::new("job").attribute("task", name);
        scenario
            .publish("jobs", vec![task("usual"), task("usual").priority(3), task("usual").deliver_after(SECOND)])
            .await;
        scenario.consume("all", 3).await;
        assert_eq!(log_start(&scenario).await, 3);
        scenario.publish("jobs", vec![task("usual"), task("rare").deliver_after(SECOND), task("usual")]).await;
        scenario.consume("all", 3).await;
        assert_eq!(log_start(&scenario).await, 3);
        assert_eq!(scenario.consume("rare", 1).await, [4]);
        assert_eq!(log_start(&scenario).await, 6);
        assert_eq!(scenario.client.subscriptions().get("rare").await.unwrap().numbers().lost_total, 0);
    });
}

#[test]
fn messages_that_stay_for_their_deduplication_ids_do_not_fill_a_queue() {
    simulate(10, async |scenario| {
        create(&scenario, Some(3_000), &["workers"]).await;
        let with_id = |number: u32| Message::new("job").deduplication_id(number.to_string());
        for round in 0..5 {
            scenario.publish("jobs", (round * 2_000..(round + 1) * 2_000).map(with_id).collect()).await;
            scenario.consume("workers", 2_000).await;
            sleep(3 * SECOND).await;
        }
        let status = scenario.cleanup_until("jobs", |it| it.blocked_by == "deduplication").await;
        assert!(!status.full);
        let publisher = scenario.client.publisher("jobs").build().await.unwrap();
        assert_eq!(publisher.publish(with_id(7)).await.unwrap().offset, 7);
    });
}
