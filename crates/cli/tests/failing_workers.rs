//! Sagas and requests, with one broken and one slow worker among four.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_client::{Bus, Client, ConsumerState, SagaStatus, step};

use crate::support::Cluster;

/// Each worker's name, and the milliseconds that a call takes. `None`: every call fails at once.
const WORKERS: [(&str, Option<u64>); 4] = [("broken", None), ("slow", Some(300)), ("a", Some(5)), ("b", Some(5))];

async fn call(ms: Option<u64>) -> Result<(), &'static str> {
    tokio::time::sleep(Duration::from_millis(ms.ok_or("no database")?)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_broken_worker_among_four_makes_no_saga_compensate_and_few_requests_fail() {
    let cluster = Cluster::start(3);
    let mut workers = Vec::new();
    for (name, ms) in WORKERS {
        let client = Client::builder().servers(cluster.servers()).consumer_name(name).build().unwrap();
        let bus = Bus::open(client, "shop", "orders").await.unwrap();
        for action in ["reserve", "charge", "notify"] {
            bus.register_action_handler(action, move |(): (), _| call(ms)).unwrap();
        }
        bus.register_request_handler("price", move |(): ()| call(ms)).unwrap();
        bus.start().await.unwrap();
        workers.push(bus);
    }
    let bus = &Bus::open(cluster.client(), "shop", "front").await.unwrap();
    let saga = &bus.create_saga("order", [step("reserve"), step("charge")]).unwrap();
    let execute = async |id: u32| bus.execute_saga(saga, &id.to_string(), &()).await.unwrap().status;
    let ends: Vec<_> = stream::iter(0..200).map(execute).buffer_unordered(50).collect().await;
    assert_eq!(ends.iter().filter(|status| **status != SagaStatus::Completed).count(), 0);
    let consumers = cluster.line("subscription get shop.do.charge").ok().text();
    assert!(consumers.contains("broken"), "{consumers}");

    // A step with only one attempt can't be retried at another worker. But the broken worker is soon marked as failing,
    // and then gets few steps.
    let once = &bus.create_saga("once", [step("notify").attempts(1)]).unwrap();
    let execute = async |id: u32| bus.execute_saga(once, &format!("once-{id}"), &()).await.unwrap().status;
    stream::iter(0..100).map(execute).buffer_unordered(8).count().await;
    let progress = cluster.client().subscriptions().get("shop.do.notify").await.unwrap().progress;
    let failing = progress.into_values().flat_map(|it| it.consumers).filter(|it| it.state == ConsumerState::Failing);
    assert_eq!(Vec::from_iter(failing.map(|it| it.name)), ["broken"]);

    let request = async |retries: bool| match retries {
        true => bus.send_request_with_retry::<()>("price", &()).await,
        false => bus.send_request::<()>("price", &()).await,
    };
    for (retries, most) in [(false, 49), (true, 0)] {
        let replies: Vec<_> = stream::repeat(retries).take(1_000).map(request).buffer_unordered(16).collect().await;
        let failed = replies.iter().filter(|reply| reply.is_err()).count();
        assert!(failed <= most, "{failed} of 1,000 requests have failed");
    }
}
