//! Retention under a load that fills a segment in every period.

use quorate_client::{Retention, TopicSpec};
use tokio::time::sleep;

use crate::scenario::{SECOND, jobs, simulate};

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
