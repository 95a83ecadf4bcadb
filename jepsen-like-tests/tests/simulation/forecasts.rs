//! Compares the forecasts of backlogs with what then happens.

use std::time::Duration;

use quorate_client::{
    BacklogForecast, Forecast, GroupPosition, Message, Retention, Start, SubscriptionSpec, TopicUpdate,
};
use tokio::time::{Instant, interval, sleep};

use super::scenario::{SECOND, Scenario, jobs, simulate};

/// Publishes 20 messages a second.
async fn load(it: Scenario, topic: &'static str, job: Message) {
    let mut seconds = interval(SECOND);
    loop {
        seconds.tick().await;
        it.publish(topic, vec![job.clone(); 20]).await;
    }
}

/// The forecasts, the backlog and the lost messages of a subscription.
async fn look(it: &Scenario, name: &str) -> (BacklogForecast, u64, u64) {
    let subscription = it.client.subscriptions().get(name).await.unwrap();
    let numbers = subscription.numbers();
    (subscription.forecast(), numbers.backlog_messages, numbers.lost_total)
}

#[track_caller]
fn assert_within_a_fifth(name: &str, forecast: Option<Forecast>, took: Duration) {
    let ratio = forecast.and_then(|it| it.time).map(|time| time.div_duration_f64(took));
    println!("{name}: forecast / actual = {ratio:?}");
    assert!(ratio.is_some_and(|ratio| (0.8..=1.2).contains(&ratio)), "{name}: {forecast:?}, but it took {took:?}");
}

async fn fall_behind(it: &Scenario, name: &'static str, retention: Retention, job: Message) {
    it.queue(name, retention).await;
    let groups = it.client.consumer_groups();
    groups.seek(name, &[GroupPosition::topic(name, Start::Earliest)]).await.unwrap();
    let load = tokio::spawn(load(it.clone(), name, job));
    sleep(20 * SECOND).await;
    assert_eq!(look(it, name).await.0, BacklogForecast::default(), "{name} has too few samples");
    sleep(40 * SECOND).await;
    let forecasts = [look(it, name).await.0, groups.get(name).await.unwrap().forecast];
    let asked = Instant::now();
    let count = async |kind: &str| it.findings(name).await.iter().filter(|it| it.kind == kind).count();
    let mut warned = None;
    while look(it, name).await.2 == 0 {
        if warned.is_none() && count("loss_expected").await == 2 {
            warned = Some(Instant::now());
        }
        sleep(3 * SECOND).await;
    }
    forecasts.iter().for_each(|it| assert_within_a_fifth(name, it.loses_messages_in, asked.elapsed()));
    assert!(warned.unwrap().elapsed() > 60 * SECOND, "{name}");
    sleep(6 * SECOND).await;
    assert_eq!(count("messages_lost").await, 2, "{name}");
    load.abort();
}

#[test]
fn a_loss_is_forecast_and_reported_before_it_happens() {
    simulate(10, |it| async move {
        let none = Retention::default();
        let mut rng = fastrand::Rng::with_seed(1);
        let job = || Message::new("job");
        let incompressible = Message::new(Vec::from_iter((0..1_000).map(|_| rng.u8(..))));
        // The size of a second's messages depends on their compression.
        it.queue("sample", none).await;
        it.publish("sample", vec![incompressible.clone(); 20]).await;
        let bytes = Some(200 * it.client.topics().get("sample").await.unwrap().partition_status[0].bytes);
        tokio::join!(
            fall_behind(&it, "by-age", Retention { age: Some(200 * SECOND), ..none }, job()),
            fall_behind(&it, "by-count", Retention { messages: Some(4_000), ..none }, job().priority(3)),
            fall_behind(&it, "by-size", Retention { bytes, ..none }, incompressible),
        );
    });
}

#[test]
fn catching_up_is_forecast() {
    simulate(10, |it| async move {
        it.queue("jobs", Retention::default()).await;
        it.publish("jobs", jobs(5_000)).await;
        tokio::spawn(load(it.clone(), "jobs", Message::new("job")));
        let limited = it.client.subscriptions().with_max_deliveries_per_second(Some(50));
        limited.update("jobs", Default::default()).await.unwrap();
        let worker = it.clone();
        tokio::spawn(async move { worker.consume("jobs", usize::MAX).await });
        sleep(60 * SECOND).await;
        let forecast = look(&it, "jobs").await.0;
        let asked = Instant::now();
        while look(&it, "jobs").await.1 > 40 {
            sleep(SECOND).await;
        }
        assert_within_a_fifth("jobs", forecast.caught_up_in, asked.elapsed());
        assert_eq!(look(&it, "jobs").await.0, BacklogForecast::CAUGHT_UP);
    });
}

#[test]
fn a_backlog_that_rises_and_falls_is_no_warning() {
    simulate(10, |it| async move {
        it.queue("jobs", Retention { messages: Some(4_000), ..Retention::default() }).await;
        tokio::spawn(load(it.clone(), "jobs", Message::new("job")));
        for step in 1..=48 {
            sleep(5 * SECOND).await;
            let (forecast, backlog, lost) = look(&it, "jobs").await;
            assert!(lost == 0 && forecast.loses_messages_in.is_none_or(|it| !it.warning), "{step}: {forecast:?}");
            if step % 16 == 0 {
                it.consume("jobs", backlog as usize).await;
            }
        }
    });
}

#[test]
fn each_leader_reports_a_loss_only_if_the_filter_matches() {
    simulate(10, |it| async move {
        it.queue("jobs", Retention { age: Some(20 * SECOND), ..Retention::default() }).await;
        for (name, filter) in [("small", "size < 100"), ("large", "size > 100")] {
            let spec = SubscriptionSpec { filter: filter.to_owned(), ..SubscriptionSpec::named(name, "jobs") };
            it.client.subscriptions().create(spec).await.unwrap();
        }
        it.publish("jobs", jobs(100)).await;
        sleep(60 * SECOND).await;
        for node in 1..=3 {
            it.lead_by("jobs", node).await;
            assert_eq!(it.findings("small has lost 100").await.len(), 1, "node {node} leads");
            assert_eq!(it.findings("large").await, []);
        }
    });
}

#[test]
fn a_replica_that_was_down_during_the_loss_of_a_filtered_subscription_reports_it() {
    simulate(10, |it| async move {
        it.queue("jobs", Retention { age: Some(20 * SECOND), ..Retention::default() }).await;
        let spec = SubscriptionSpec { filter: "size < 100".to_owned(), ..SubscriptionSpec::named("small", "jobs") };
        it.client.subscriptions().create(spec).await.unwrap();
        it.publish("jobs", jobs(100)).await;
        let absent = it.leader("jobs").await % 3 + 1;
        it.world(move |world| world.kill(absent)).await;
        sleep(45 * SECOND).await;

        it.world(move |world| world.start(absent)).await;
        sleep(15 * SECOND).await;
        it.lead_by("jobs", absent).await;
        assert_eq!(it.findings("small has lost 100").await.len(), 1);
    });
}

#[test]
fn a_long_delay_behind_a_short_one_is_a_warning_after_the_retention_is_shortened() {
    simulate(10, |it| async move {
        it.queue("jobs", Retention::default()).await;
        it.publish("jobs", [95, 3_600].map(|delay| Message::new("").deliver_after(delay * SECOND)).into()).await;
        let shorter = Retention { age: Some(100 * SECOND), ..Retention::default() };
        let update = TopicUpdate { retention: Some(shorter), ..TopicUpdate::default() };
        it.client.topics().update("jobs", update).await.unwrap();
        sleep(65 * SECOND).await;
        assert_eq!(it.findings("jobs loses messages").await.len(), 1);
    });
}

#[test]
fn a_group_does_not_lose_purged_messages() {
    simulate(10, |it| async move {
        it.queue("jobs", Retention { age: Some(30 * SECOND), ..Retention::default() }).await;
        it.publish("jobs", jobs(100)).await;
        it.client.consumer_groups().seek("idle", &[GroupPosition::topic("jobs", Start::Earliest)]).await.unwrap();
        it.client.messages().purge("jobs", Start::Offset(90), &[]).await.unwrap();
        sleep(60 * SECOND).await;
        assert_eq!(it.client.consumer_groups().get("idle").await.unwrap().lost_offsets, 10);
    });
}
