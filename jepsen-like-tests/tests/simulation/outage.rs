//! A handler's dependency is down for ten minutes. This simulation runs in the test's own process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use quorate_client::{
    CircuitBreaker, Client, DeadLetterPolicy, Message, RetryPolicy, Start, SubscriptionSpec, TopicSpec,
};
use quorate_jepsen::trace::Trace;
use quorate_jepsen::world::World;
use quorate_jepsen::world::sim::{Scale, SimWorld};
use tokio::time::sleep;

const POISON: &str = "poison";

/// The state that the clients and the test share.
#[derive(Default)]
struct Shop {
    is_dependency_down: AtomicBool,
    /// Calls that the dependency got while it was down.
    failed_calls: AtomicU64,
    handled: Mutex<BTreeSet<String>>,
    /// The node that the test is to kill; 0: none.
    leader: AtomicU64,
}

async fn handle(client: Client, shop: Arc<Shop>) {
    let mut orders = client.subscriber("billing").build().await.unwrap();
    while let Some(delivery) = orders.next().await {
        let delivery = delivery.unwrap();
        let data = String::from_utf8(delivery.message.data.to_vec()).unwrap();
        // Outcomes are unknown while a leader fails; the message then comes again.
        if shop.is_dependency_down.load(Relaxed) {
            shop.failed_calls.fetch_add(1, Relaxed);
            let _ = delivery.nack("the database is down").await;
        } else if data == POISON {
            let _ = delivery.nack("malformed").await;
        } else {
            shop.handled.lock().insert(data);
            let _ = delivery.ack().await;
        }
    }
}

async fn dead_letters(client: &Client) -> Vec<String> {
    let reader = client.reader("dead").from(Start::Earliest).stop_at_end().build().await.unwrap();
    reader.map(|letter| String::from_utf8(letter.unwrap().data.to_vec()).unwrap()).collect().await
}

async fn story(client: Client, shop: Arc<Shop>) {
    sleep(Duration::from_secs(5)).await;
    for topic in ["orders", "dead"] {
        client.topics().create(TopicSpec::named(topic)).await.unwrap();
    }
    // The balancer's first change of leader would reset the breaker.
    sleep(Duration::from_secs(15)).await;
    // The hardest policy: without a breaker, a message is a dead letter within milliseconds.
    let spec = SubscriptionSpec {
        retry_policy: Some(RetryPolicy::Immediate),
        dead_letter_policy: Some(DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(2) }),
        ..SubscriptionSpec::named("billing", "orders")
    };
    let subscriptions = client.subscriptions().with_circuit_breaker(Some(CircuitBreaker::default()));
    subscriptions.create(spec).await.unwrap();
    tokio::spawn(handle(client.clone(), Arc::clone(&shop)));
    let publisher = client.publisher("orders").build().await.unwrap();
    let publish = |data: String| {
        let publisher = &publisher;
        async move { _ = publisher.send(Message::new(data)).await.unwrap().await.unwrap() }
    };
    let is_open = || async { subscriptions.get("billing").await.unwrap().progress[&0].breaker_open_since.is_some() };

    // A poison message without any other traffic.
    publish(POISON.to_owned()).await;
    sleep(Duration::from_secs(35)).await;
    assert_eq!(dead_letters(&client).await, [POISON]);
    assert!(!is_open().await);

    // An order every two seconds. The outage lasts from order 20 to order 320, and the leader fails in the middle.
    for order in 0..320 {
        shop.is_dependency_down.store(order >= 20, Relaxed);
        publish(if order == 30 { POISON.to_owned() } else { order.to_string() }).await;
        if order == 170 {
            assert!(is_open().await);
            let leader = client.topics().get("orders").await.unwrap().partition_status[0].leader;
            shop.leader.store(leader.unwrap(), Relaxed);
        }
        sleep(Duration::from_secs(2)).await;
    }
    assert!(is_open().await);
    assert_eq!(dead_letters(&client).await, [POISON], "the outage has made dead letters");
    let calls = shop.failed_calls.load(Relaxed);
    assert!((20..250).contains(&calls), "{calls} calls: probes, and the backlog that the new leader delivered");

    // The second poison message has waited in the backlog.
    shop.is_dependency_down.store(false, Relaxed);
    sleep(Duration::from_secs(100)).await;
    assert_eq!(shop.handled.lock().len(), 319);
    assert_eq!(dead_letters(&client).await, [POISON, POISON]);
    assert!(!is_open().await);
}

#[test]
fn an_outage_of_ten_minutes_makes_no_dead_letter_and_a_poison_message_does() {
    const SEED: u64 = 54;
    let scale = Scale { nodes: 3, initial_voters: 3, tick_ms: 10, ..Scale::of(SEED) };
    let mut world = SimWorld::new(SEED, &scale, false, Trace::default()).unwrap();
    let access = world.access();
    let shop = Arc::new(Shop::default());
    let of_client = Arc::clone(&shop);
    world.client("shop", async move { story(access.client().unwrap(), of_client).await }.boxed());
    while !world.step().unwrap() {
        assert!(world.now_ms() < 1_200_000, "the story doesn't end");
        match shop.leader.swap(0, Relaxed) {
            0 => {}
            leader => world.kill(leader),
        }
    }
    assert_eq!(world.broken_invariants(), [""; 0]);
}
