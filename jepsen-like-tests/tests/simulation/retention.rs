//! Retention under a load that fills a segment in every period.

use quorate_client::{LocalRetention, Message, Retention, TopicSpec};
use tokio::time::sleep;

use crate::scenario::{SECOND, jobs, noise, simulate};
use crate::tier::{self, LONG_GRACE_MS};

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
