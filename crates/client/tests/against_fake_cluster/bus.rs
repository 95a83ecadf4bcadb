//! A bus against a cluster in memory.
#![allow(clippy::unwrap_used)]

use std::time::{Duration, UNIX_EPOCH};

use crate::fake_cluster::FakeCluster;
use quorate_client::{Bus, BusOptions, BusSettings, Executed, HandlerError, HandlerOptions, Message, SubmitOptions};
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

    bus.publish_event("placed", &3).await.unwrap();
    bus.submit_task("print", &4).await.unwrap();
    assert_eq!(cluster.contents(0), ["1", "2", "3", "4"]);
}

#[tokio::test(start_paused = true)]
async fn a_sender_joins_once_for_each_task_unless_the_broker_asks_for_more() {
    for (name, joins) in [("shop", 2), ("plain", 20)] {
        let cluster = FakeCluster::start(1, 1);
        let bus = Bus::open(cluster.client(&[1]), name, "orders").await.unwrap();
        assert_eq!(cluster.joins(), []);
        let submissions = ["print", "mail"].repeat(10).into_iter().map(|task| bus.submit_task(task, &1));
        futures::future::try_join_all(submissions).await.unwrap();
        assert_eq!((cluster.joins().len(), cluster.contents(0).len()), (joins, 20));
    }
}

#[tokio::test(start_paused = true)]
async fn a_submission_waits_for_the_cluster_until_the_delivery_timeout() {
    let cluster = FakeCluster::start(1, 1);
    let timeout = Duration::from_secs(25);
    let options = BusOptions::default().delivery_timeout(timeout);
    let bus = Bus::open_with_options(cluster.client(&[1]), "shop", "orders", BusSettings::default(), options);
    let bus = bus.await.unwrap();
    bus.submit_task("print", &0).await.unwrap();
    cluster.kill(1);
    let began = Instant::now();
    assert_eq!(bus.submit_task("mail", &1).await.unwrap_err().executed(), Executed::No);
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
    assert_eq!(cluster.joins()[0].attempts, 2);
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
        bus.task::<u32, u32>("print").submit(&1).await?.result(Duration::ZERO).await?;
        bus.publish_event("placed", &1).await?;
        bus.execute_saga(&bus.create_saga("order", [])?, "17", &1).await?;
        client.subscriber("work").build().await?.fetch(1, Duration::ZERO).await?;
        client.projection("totals", "orders").run(|_| async { Ok::<_, String>(()) }).await
    });
    task.abort();
}
