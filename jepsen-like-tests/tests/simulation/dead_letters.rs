//! Dead letters that outlive the kept time, and their redrive.

use quorate_client::{DeadLetterPolicy, Message, SubscriptionSpec, TopicSpec};
use tokio::time::sleep;

use crate::scenario::{SECOND, Scenario, jobs, simulate};

const DAY: i64 = 86_400;

async fn go_to_day(scenario: &Scenario, day: i64) {
    scenario.world(move |world| (1..=3).for_each(|node| world.set_clock(node, day * DAY))).await;
    sleep(40 * SECOND).await;
}

/// Creates `billing`, whose first failure makes a dead letter.
async fn subscribe_billing(scenario: &Scenario) {
    let policy = DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(1) };
    let spec = SubscriptionSpec { dead_letter_policy: Some(policy), ..SubscriptionSpec::named("billing", "jobs") };
    scenario.client.subscriptions().create(spec).await.unwrap();
}

/// Publishes a job, and fails it in `billing`.
async fn make_dead_letter(scenario: &Scenario) {
    scenario.publish("jobs", jobs(1)).await;
    let mut subscriber = scenario.client.subscriber("billing").build().await.unwrap();
    let delivery = subscriber.fetch(1, 30 * SECOND).await.unwrap().remove(0);
    delivery.nack_after(SECOND, "down").await.unwrap();
    subscriber.close(SECOND).await;
    while scenario.offsets("dead").await.is_empty() {
        sleep(SECOND / 100).await;
    }
}

#[test]
fn a_dead_letter_outlives_seven_days_and_its_subscription() {
    simulate(10, async |scenario| {
        for topic in ["jobs", "dead"] {
            scenario.client.topics().create(TopicSpec::named(topic)).await.unwrap();
        }
        subscribe_billing(&scenario).await;
        make_dead_letter(&scenario).await;
        scenario.client.subscriptions().delete("billing").await.unwrap();

        go_to_day(&scenario, 9).await;
        assert_eq!(scenario.offsets("jobs").await, [0; 0]);
        assert_eq!(scenario.offsets("dead").await, [0]);
        assert_eq!(scenario.findings("1 dead letter in dead").await.len(), 1);

        subscribe_billing(&scenario).await;
        assert_eq!(scenario.client.subscriptions().redrive("billing").run().await.unwrap().redriven, 1);
        assert_eq!(scenario.consume("billing", 1).await, [1]);
        sleep(40 * SECOND).await;
        assert_eq!(scenario.offsets("dead").await, [0; 0], "a redriven letter goes after the kept time");
    });
}

#[test]
fn a_late_redrive_in_a_queue_runs_the_job_only_in_the_subscription_that_failed() {
    simulate(10, async |scenario| {
        for topic in ["jobs", "dead"] {
            scenario.client.topics().with_queue(true).create(TopicSpec::named(topic)).await.unwrap();
        }
        subscribe_billing(&scenario).await;
        scenario.client.subscriptions().create(SubscriptionSpec::named("payout", "jobs")).await.unwrap();
        make_dead_letter(&scenario).await;
        assert_eq!(scenario.consume("payout", 1).await, [0]);
        go_to_day(&scenario, 2).await;
        assert_eq!(scenario.offsets("jobs").await, [0; 0]);

        assert_eq!(scenario.client.subscriptions().redrive("billing").run().await.unwrap().redriven, 1);
        scenario.publish("jobs", vec![Message::new("next")]).await;
        assert_eq!(scenario.consume("payout", 1).await, [2]);
        assert_eq!(scenario.consume("billing", 2).await, [1, 2]);

        // The copy and its letter are handled, so both go.
        go_to_day(&scenario, 4).await;
        assert_eq!(scenario.offsets("jobs").await, [0; 0]);
        assert_eq!(scenario.offsets("dead").await, [0; 0]);
    });
}
