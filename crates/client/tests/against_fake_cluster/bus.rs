//! A bus against a cluster in memory.
#![allow(clippy::unwrap_used)]

use std::time::{Duration, UNIX_EPOCH};

use crate::fake_cluster::FakeCluster;
use quorate_client::{
    Bus, BusOptions, BusSettings, Executed, HandlerError, HandlerOptions, Message, Reason, SubmitOptions,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn a_bus_recovers_after_its_topics_are_deleted() {
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client(&[1]);
    let bus = Bus::open(client.clone(), "shop", "orders").await.unwrap();
    bus.publish_event("placed", &1).await.unwrap();
    bus.submit_task("print", &2).await.unwrap();

    for topic in ["shop.events", "shop.tasks"] {
        client.topics().delete(topic).await.unwrap();
    }

    // Submitting a task creates the bus's topics again. Publishing an event doesn't: the event would get lost, because
    // no service has a subscription yet.
    for event in [3, 4] {
        assert!(bus.publish_event("placed", &event).await.unwrap_err().is(Reason::TopicNotFound));
    }
    bus.submit_task("print", &5).await.unwrap();
    bus.publish_event("placed", &6).await.unwrap();
    assert_eq!(cluster.contents(0), ["1", "2", "5", "6"]);
    // The task's subscription was recreated too.
    client.subscriptions().get("shop.task.print").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_bus_on_demand_creates_only_the_topics_that_it_uses_also_after_their_deletion() {
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client(&[1]);
    let bus = Bus::on_demand(client.clone(), "shop", "orders", BusSettings::default(), BusOptions::default()).unwrap();
    for event in ["1", "2"] {
        bus.publish_raw_event("placed", Message::new(event), None).await.unwrap();
        client.topics().delete("shop.events").await.unwrap();
    }
    assert_eq!(cluster.contents(0), ["1", "2"]);
    assert!(client.topics().get("shop.tasks").await.unwrap_err().is(Reason::TopicNotFound));
}

#[tokio::test(start_paused = true)]
async fn submitting_a_task_creates_its_deleted_subscription_again() {
    let client = FakeCluster::start(1, 1).client(&[1]);
    let bus = Bus::open(client.clone(), "shop", "orders").await.unwrap();
    bus.submit_task("print", &1).await.unwrap();
    client.subscriptions().delete("shop.task.print").await.unwrap();
    bus.submit_task("print", &2).await.unwrap();
    client.subscriptions().get("shop.task.print").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn concurrent_submissions_of_a_task_share_the_lookups_of_its_subscription() {
    let cluster = FakeCluster::start(1, 1);
    let bus = Bus::open(cluster.client(&[1]), "shop", "orders").await.unwrap();
    bus.submit_task("print", &0).await.unwrap();
    cluster.take_calls();
    futures::future::try_join_all((0..20).map(|_| bus.submit_task("print", &1))).await.unwrap();
    assert_eq!(cluster.take_calls().len(), 2, "the first check began before the other submissions");
}

#[tokio::test(start_paused = true)]
async fn a_submission_waits_for_the_cluster_until_the_delivery_timeout() {
    let cluster = FakeCluster::start(1, 1);
    let timeout = Duration::from_secs(25);
    let options = BusOptions::default().delivery_timeout(timeout).ordered_tasks(["print"]);
    let bus = Bus::open_with_options(cluster.client(&[1]), "shop", "orders", BusSettings::default(), options);
    let bus = bus.await.unwrap();
    bus.submit_task("print", &0).await.unwrap();
    assert!(cluster.subscribed()[0].subscription.as_ref().unwrap().ordered);
    cluster.kill(1);
    let began = Instant::now();
    assert_eq!(bus.submit_task("print", &1).await.unwrap_err().executed(), Executed::No);
    assert_eq!(began.elapsed().as_secs(), timeout.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_task_handler_obeys_its_options_sees_the_message_id_and_can_fail_permanently() {
    let cluster = FakeCluster::start(1, 1);
    let bus = Bus::open(cluster.client(&[1]), "shop", "orders").await.unwrap();
    let options = HandlerOptions::default().concurrency(1).attempts(2).timeout(Duration::from_secs(3));
    let registered = bus.register_task_handler_with("print", options, |seconds, call| async move {
        sleep(Duration::from_secs(seconds)).await;
        Err(HandlerError::permanent(format!("{} {}", call.message_id.offset, call.attempt)))
    });
    registered.unwrap();
    bus.start().await.unwrap();
    bus.submit_task("print", &4).await.unwrap();
    let id = bus.submit("print", &0, SubmitOptions::default()).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let failures: Vec<_> = cluster.failures().into_iter().map(|nack| (nack.dead_letter, nack.error)).collect();
    assert_eq!(failures, [(false, "the handler was cancelled after 3s".into()), (true, format!("{} 1", id.offset))]);
    let policy = cluster.subscribed().remove(0).subscription.unwrap().dead_letter_policy.unwrap();
    assert_eq!(policy.max_delivery_attempts, Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_handler_sees_the_planned_time_and_comparisons_of_calls_ignore_it() {
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client(&[1]);
    let bus = Bus::open(client.clone(), "shop", "orders").await.unwrap();
    let (sender, mut calls) = mpsc::unbounded_channel();
    let registered = bus.register_task_handler_with("report", HandlerOptions::default(), move |_: u32, call| {
        sender.send(call).unwrap();
        async { Ok(()) }
    });
    registered.unwrap();
    bus.start().await.unwrap();
    let publisher = client.publisher("shop.tasks").build().await.unwrap();

    let task = || Message::new("1").attribute("task", "report");
    let night = UNIX_EPOCH + Duration::from_secs(1_803_866_400);
    let cases = [
        (task().attribute("quorate.planned_time", "2027-03-01T02:00:00Z"), Some(night)),
        (task().attribute("quorate.planned_time", "tonight"), None),
        (task(), None),
    ];
    for (message, expected) in cases {
        publisher.publish(message).await.unwrap();
        let call = tokio::time::timeout(Duration::from_secs(60), calls.recv()).await.unwrap().unwrap();
        assert_eq!(call.planned_time, expected);

        let mut changed = call.clone();
        changed.planned_time = Some(UNIX_EPOCH);
        assert_eq!(changed, call);
        changed.attempt += 1;
        assert_ne!(changed, call);
    }
}

#[tokio::test(start_paused = true)]
async fn the_futures_of_the_bus_subscriber_and_projection_are_send() {
    let client = FakeCluster::start(1, 1).client(&[1]);
    // The test only has to compile: `spawn` requires that the futures of all these calls are `Send`.
    let task = tokio::spawn(async move {
        let bus = Bus::open(client.clone(), "shop", "orders").await?;
        bus.start().await?;
        bus.submit_task("print", &1).await?;
        bus.publish_event("placed", &1).await?;
        bus.execute_saga(&bus.create_saga("order", [])?, "17", &1).await?;
        client.subscriber("work").build().await?.fetch(1, Duration::ZERO).await?;
        client.projection("totals", "orders").run(|_| async { Ok::<_, String>(()) }).await
    });
    task.abort();
}
