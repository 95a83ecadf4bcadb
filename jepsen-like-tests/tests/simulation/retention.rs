//! The default retention over weeks, and limits under a load that fills a segment in every period.

use quorate_client::{LocalRetention, Message, Retention, SubscriptionSpec, TopicSpec};
use tokio::time::sleep;

use crate::scenario::{SECOND, Scenario, jobs, noise, simulate};
use crate::tier::{self, LONG_GRACE_MS};

async fn go_to_day(scenario: &Scenario, day: i64) {
    scenario.world(move |world| (1..=3).for_each(|node| world.set_clock(node, day * 86_400))).await;
    sleep(40 * SECOND).await;
}

/// The topic `log` has a tier, and `unread` has no subscription.
#[test]
fn a_default_topic_keeps_messages_for_seven_days_and_then_while_a_subscription_owes_them() {
    const TOPICS: [&str; 3] = ["orders", "log", "unread"];
    tier::simulate(LONG_GRACE_MS, async |scenario| {
        let counts = async || futures::future::join_all(TOPICS.map(async |it| scenario.offsets(it).await.len())).await;
        for topic in ["orders", "unread"] {
            scenario.client.topics().create(TopicSpec::named(topic)).await.unwrap();
        }
        for topic in ["orders", "log"] {
            scenario.client.subscriptions().create(SubscriptionSpec::named(topic, topic)).await.unwrap();
        }
        for topic in TOPICS {
            scenario.publish(topic, jobs(25)).await;
        }

        go_to_day(&scenario, 6).await;
        assert_eq!(counts().await, [25; 3]);
        go_to_day(&scenario, 8).await;
        assert_eq!(counts().await, [25, 25, 0]);

        for topic in ["orders", "log"] {
            scenario.publish(topic, jobs(1)).await;
            assert_eq!(scenario.consume(topic, 26).await, Vec::from_iter(0..26));
        }
        sleep(40 * SECOND).await;
        assert_eq!(counts().await, [1, 1, 0], "only the message of day 8 is young enough to stay");
    });
}

#[test]
fn a_fast_load_exceeds_its_retention_by_no_more_than_a_segment_and_a_period() {
    simulate(10, async |scenario| {
        let retention = Some(Retention { messages: Some(400), ..Retention::default() });
        scenario.client.topics().create(TopicSpec { retention, ..TopicSpec::named("events") }).await.unwrap();
        let mut most = 0;
        for round in 1..=40 {
            scenario.publish("events", jobs(60)).await;
            sleep(SECOND).await;
            let topic = scenario.client.topics().get("events").await.unwrap();
            most = most.max(60 * round - topic.partition_status[0].log_start_offset);
        }
        assert!((400..=580).contains(&most), "{most}");
    });
}

#[test]
fn messages_that_arrive_during_a_slow_upload_move_to_the_tier_too() {
    tier::simulate(LONG_GRACE_MS, async |tiered| {
        let local = Some(LocalRetention { age: None, bytes: Some(400 << 10) });
        tiered.client.topics().with_local_retention(local).create(TopicSpec::named("sized")).await.unwrap();
        tiered.bucket.state().delay = 8 * SECOND;
        for _ in 0..15 {
            tiered.publish("sized", Vec::from_iter((0..100).map(|_| Message::new(noise(2 << 10))))).await;
            sleep(SECOND).await;
        }
        tiered.bucket.state().delay = SECOND / 100;
        sleep(60 * SECOND).await;
        let status = tiered.cleanup_until("sized", |it| it.tier.is_some()).await.tier.unwrap();
        assert!(status.local_start_offset >= 1_100, "{status:?}");
    });
}
