//! Compaction beside erasures, stopped subscriptions and limits on messages.

use std::time::Duration;

use quorate_client::{Compaction, Message, Retention, SubscriptionSpec, TopicSpec, TopicUpdate};
use tokio::time::{Instant, sleep};

use crate::scenario::{SECOND, Scenario, simulate};

const MIN_LAG: Duration = Duration::from_secs(12);
const MAX_LAG: Duration = Duration::from_secs(20);
/// Two periods of the cleanup, and a rewrite of a few records.
const REWRITE: Duration = Duration::from_secs(4);

impl Scenario {
    async fn compacted(&self, min_lag: Option<Duration>, max_lag: Option<Duration>, retention: Option<Retention>) {
        let mut compaction = Compaction::default();
        compaction.min_lag = min_lag;
        compaction.max_lag = max_lag;
        let spec = TopicSpec { retention, ..TopicSpec::named("t") };
        self.client.topics().with_compaction(Some(compaction)).create(spec).await.unwrap();
    }

    async fn put(&self, key: &str, count: usize) {
        self.publish("t", vec![Message::new("value").ordering_key(key); count]).await;
    }

    /// Puts a key twice, and another one every second. Returns the time until the first value is gone.
    async fn time_to_removal(&self, erases: bool) -> Duration {
        self.put("ann", 2).await;
        let began = Instant::now();
        let mut puts = Vec::new();
        while self.offsets("t").await[0] == 0 {
            assert!(began.elapsed() < 3 * MAX_LAG, "the replaced value stays");
            self.put("bob", 1).await;
            puts.push(Instant::now());
            if erases && puts.len() % 6 == 1 {
                self.client.cluster().erase(None).await.unwrap();
            }
            sleep(SECOND).await;
        }
        let took = began.elapsed();
        let offsets = self.offsets("t").await;
        let young = (2..).zip(puts).filter(|(_, at)| at.elapsed() < MIN_LAG - SECOND);
        assert!(young.clone().count() > 5 && young.clone().all(|(offset, _)| offsets.contains(&offset)), "{offsets:?}");
        took
    }
}

#[test]
fn a_replaced_value_goes_between_its_lags_also_with_regular_erasures() {
    for erases in [false, true] {
        simulate(10, move |scenario| async move {
            scenario.compacted(Some(MIN_LAG), Some(MAX_LAG), None).await;
            let took = scenario.time_to_removal(erases).await;
            assert!((MIN_LAG..MAX_LAG + REWRITE).contains(&took), "{took:?}");
        });
    }
}

#[test]
fn a_stopped_subscription_loses_only_the_values_that_have_reached_the_maximum_lag() {
    simulate(10, |scenario| async move {
        scenario.compacted(None, Some(MAX_LAG), None).await;
        scenario.client.subscriptions().create(SubscriptionSpec::named("idle", "t")).await.unwrap();
        let took = scenario.time_to_removal(false).await;
        assert!((MAX_LAG - SECOND..MAX_LAG + REWRITE).contains(&took), "{took:?}");
    });
}

#[test]
fn a_subscription_that_never_had_a_worker_counts_a_compacted_message_as_lost() {
    simulate(10, |scenario| async move {
        scenario.compacted(None, Some(MAX_LAG), None).await;
        scenario.client.subscriptions().create(SubscriptionSpec::named("s", "t")).await.unwrap();
        scenario.put("ann", 2).await;
        scenario.compact("t").await;

        assert_eq!(scenario.offsets("t").await, [1]);
        let subscription = scenario.client.subscriptions().get("s").await.unwrap();
        assert_eq!(subscription.numbers().lost_total, 1);
    });
}

#[test]
fn a_removed_message_with_a_delay_counts_as_lost_unless_it_was_acknowledged() {
    simulate(10, |scenario| async move {
        let client = &scenario.client;
        client.topics().create(TopicSpec::named("t")).await.unwrap();
        client.subscriptions().create(SubscriptionSpec::named("s", "t")).await.unwrap();
        let delayed = |delay| Message::new("value").ordering_key("ann").deliver_after(delay);
        scenario.publish("t", vec![delayed(SECOND), delayed(3_600 * SECOND)]).await;
        scenario.put("ann", 1).await;
        assert_eq!(scenario.consume("s", 2).await, [0, 2]);

        // A compacted topic refuses delays, but it keeps the messages from before its compaction was turned on.
        let mut compaction = Compaction::default();
        compaction.max_lag = Some(MAX_LAG);
        client.topics().with_compaction(Some(compaction)).update("t", TopicUpdate::default()).await.unwrap();
        scenario.compact("t").await;

        assert_eq!(scenario.offsets("t").await, [2]);
        let subscription = client.subscriptions().get("s").await.unwrap();
        assert_eq!(subscription.numbers().lost_total, 1);
    });
}

#[test]
fn a_requested_compaction_ends_although_values_keep_reaching_the_maximum_lag() {
    simulate(10, |scenario| async move {
        scenario.compacted(Some(MIN_LAG), Some(MIN_LAG + SECOND), None).await;
        let writer = async {
            loop {
                scenario.put("ann", 1).await;
                sleep(SECOND).await;
            }
        };
        let compaction = async {
            sleep(MAX_LAG).await;
            scenario.compact("t").await;
        };
        tokio::select! {
            () = compaction => {}
            () = writer => {}
        }
    });
}

#[test]
fn an_erasure_compacts_the_values_beyond_the_minimum_lag_and_names_the_partition() {
    simulate(10, |scenario| async move {
        scenario.compacted(Some(MIN_LAG), None, None).await;
        scenario.put("ann", 2).await;
        sleep(MIN_LAG).await;
        scenario.put("bob", 2).await;
        let left = async || {
            scenario.erase().await;
            let nodes = scenario.client.cluster().erasure().await.unwrap().nodes;
            (scenario.offsets("t").await, nodes[0].uncompacted_partitions.clone())
        };
        assert_eq!(left().await, (vec![1, 2, 3], vec!["t/0".to_owned()]));
        sleep(MIN_LAG).await;
        assert_eq!(left().await, (vec![1, 3], Vec::new()));
    });
}

#[test]
fn a_limit_on_messages_does_not_count_those_that_compaction_has_removed() {
    simulate(10, |scenario| async move {
        scenario.compacted(None, None, Some(Retention { messages: Some(100), ..Retention::default() })).await;
        scenario.put("ann", 1).await;
        for _ in 0..4 {
            scenario.put("bob", 60).await;
            scenario.compact("t").await;
        }
        sleep(REWRITE).await;
        assert_eq!(scenario.offsets("t").await, [0, 240]);
        scenario.put("eve", 100).await;
        sleep(REWRITE).await;
        assert_eq!(scenario.offsets("t").await, Vec::from_iter(241..341), "the limit still has its effect");
    });
}
