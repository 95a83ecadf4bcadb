//! `quorate dev --demo`: a small shop that gives the console and the commands something to show.
//!
//! Every name begins with `demo.`. Under a name such as `billing`, the shop would consume the user's own messages.
//!
//! ```text
//! orders ─┬─ billing ─────── (fails for some orders) ──▶ orders.dead
//!         ├─ warehouse
//!         ├─ analytics       (takes breaks, so its backlog rises and falls)
//!         └─ large-orders    (a route) ──▶ reviews ── fraud-check (has no consumer)
//! payments ── receipts
//! sagas                      (one saga is stuck)
//! tasks                      (a queue, to which two schedules submit tasks)
//! stock                      (a store, whose values have the schema stock-level)
//! ```

use crate::dev::cluster::DevCluster;
use crate::dev::readiness::client_of;
use crate::failure::Failure;
use crate::terminal::notice;
use futures::future::try_join_all;
use quorate_client::{
    Bus, Client, ClientError, DeadLetterPolicy, Delivery, Message, Publisher, Reason, ReceivedMessage, RetryPolicy,
    Route, SagaCall, SchemaType, SubscriptionSpec, Timing, TopicSchema, TopicSpec, step,
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, interval, sleep};

const BUS: &str = "demo";

const ORDERS: &str = "demo.orders";
const PAYMENTS: &str = "demo.payments";
const REVIEWS: &str = "demo.reviews";
const DEAD_ORDERS: &str = "demo.orders.dead";
const TOPICS: [(&str, u32); 4] = [(ORDERS, 6), (PAYMENTS, 3), (REVIEWS, 1), (DEAD_ORDERS, 1)];

const BILLING: &str = "demo.billing";
const WAREHOUSE: &str = "demo.warehouse";
const ANALYTICS: &str = "demo.analytics";
const RECEIPTS: &str = "demo.receipts";
const FRAUD_CHECK: &str = "demo.fraud-check";
const LARGE_ORDERS: &str = "demo.large-orders";

const REGIONS: [&str; 3] = ["eu", "us", "apac"];
const PRODUCTS: [&str; 5] = ["green tea", "espresso beans", "teapot", "grinder", "filter paper"];

const STOCK_STORE: &str = "demo.stock";
const STOCK_SCHEMA: &str = "demo.stock-level";
const STOCK_DEFINITION: &str =
    r#"{"type": "object", "required": ["units"], "properties": {"units": {"type": "integer", "minimum": 0}}}"#;

/// Interval between bursts of orders.
const ORDER_INTERVAL: Duration = Duration::from_millis(500);
const SAGA_INTERVAL: Duration = Duration::from_secs(3);

/// The consumer of `analytics` pauses for the first part of each cycle, so that its backlog rises and falls.
const ANALYTICS_CYCLE_SECONDS: u64 = 60;
const ANALYTICS_BREAK_SECONDS: u64 = 25;

/// Consumers wait this long for a leader, so that the shop continues after the user has stopped nodes.
const OUTAGE_MAX: Duration = Duration::from_secs(86_400);

/// A customer renews an expired card this long after the order, so that a redrive of its dead letter succeeds.
const CARD_RENEWAL: Duration = Duration::from_secs(10);

/// The saga whose refund always fails.
const STUCK_SAGA: &str = "checkout-1";

#[derive(Serialize, Deserialize)]
struct Order {
    order_id: u64,
    customer: String,
    product: String,
    total_cents: u64,
    card_expired: bool,
}

impl Order {
    fn random(card_expired: bool) -> Order {
        let is_large = fastrand::u32(..25) == 0;
        Order {
            order_id: fastrand::u64(1 << 60..1 << 61),
            customer: format!("customer-{}", fastrand::u32(1..500)),
            product: PRODUCTS[fastrand::usize(..PRODUCTS.len())].to_owned(),
            total_cents: if is_large { fastrand::u64(50_001..200_000) } else { fastrand::u64(300..9_000) },
            card_expired,
        }
    }
}

/// Runs the shop until the future is dropped.
pub(super) async fn run(cluster: &DevCluster) -> Result<(), Failure> {
    let servers = cluster.public_addresses();
    let client = client_of(cluster).build()?;
    create_resources(&client).await?;
    if let Err(error) = create_stock(&client).await {
        notice!("the demo shop has no stock: {error}");
    }
    let bus = open_bus(client.clone()).await?;
    if let Err(error) = create_schedules(&bus).await {
        notice!("the demo shop has no schedules: {error}");
    }
    let orders = client.publisher(ORDERS).build().await?;
    let payments = Arc::new(client.publisher(PAYMENTS).build().await?);
    if let Some(server) = servers.first() {
        notice!("the demo shop is running; open the console at http://{server}/");
    }
    let consumers = [BILLING, WAREHOUSE, ANALYTICS, RECEIPTS].map(|name| consume(&client, name, &payments));
    let Err(error) = tokio::try_join!(place_orders(&orders), start_sagas(&bus), try_join_all(consumers)) else {
        return Ok(());
    };
    // Deleting one of the shop's topics or subscriptions must not stop the cluster.
    notice!("the demo shop stopped: {error}");
    bus.stop().await;
    std::future::pending().await
}

/// Creates the shop's topics, subscriptions and route. Those that exist from an earlier run stay as they are.
async fn create_resources(client: &Client) -> Result<(), ClientError> {
    for (name, partitions) in TOPICS {
        client.topics().create_if_missing(TopicSpec { partitions: Some(partitions), ..TopicSpec::named(name) }).await?;
    }
    let billing = SubscriptionSpec {
        retry_policy: Some(RetryPolicy::Fixed { pause: Duration::from_secs(1) }),
        dead_letter_policy: Some(DeadLetterPolicy { topic: DEAD_ORDERS.to_owned(), max_delivery_attempts: Some(3) }),
        ..SubscriptionSpec::named(BILLING, ORDERS)
    };
    let subscriptions = [
        billing,
        SubscriptionSpec::named(WAREHOUSE, ORDERS),
        SubscriptionSpec::named(ANALYTICS, ORDERS),
        SubscriptionSpec::named(RECEIPTS, PAYMENTS),
        SubscriptionSpec::named(FRAUD_CHECK, REVIEWS),
    ];
    for subscription in subscriptions {
        client.subscriptions().create_if_missing(subscription).await?;
    }
    let filter = "json.total_cents > 50000".to_owned();
    match client.routes().create(Route { filter, ..Route::new(LARGE_ORDERS, ORDERS, [REVIEWS]) }, None).await {
        Err(error) if !error.is(Reason::SubscriptionExists) => Err(error),
        _ => Ok(()),
    }
}

/// Creates a key-value store with a schema, and a value for each product. If the schema exists from an earlier run,
/// nothing is changed, so that the user's own changes stay.
async fn create_stock(client: &Client) -> Result<(), ClientError> {
    let schemas = client.schemas();
    match schemas.get(STOCK_SCHEMA).await {
        Err(error) if error.is(Reason::ResourceNotFound) => {}
        other => return other.map(drop),
    }
    client.topics().create_store_if_missing(TopicSpec::named(STOCK_STORE)).await?;
    schemas.put(STOCK_SCHEMA, SchemaType::JsonSchema, STOCK_DEFINITION).await?;
    schemas.set_for_topic(STOCK_STORE, Some(TopicSchema::named(STOCK_SCHEMA))).await?;
    let store = client.store(STOCK_STORE);
    for product in PRODUCTS {
        let level = serde_json::json!({ "units": fastrand::u32(20..500) }).to_string();
        store.put(product, level).await?;
    }
    Ok(())
}

async fn create_schedules(bus: &Bus) -> Result<(), ClientError> {
    bus.schedule_task("nightly-report", "report", "sales", Timing::cron("30 2 * * *", "Europe/Berlin")).await?;
    bus.schedule_task("stock-check", "report", "stock", Timing::Every(Duration::from_secs(30))).await.map(drop)
}

/// Publishes 10 to 50 orders a second, in waves, or fewer if the cluster is slow.
async fn place_orders(orders: &Publisher) -> Result<(), ClientError> {
    let began = Instant::now();
    let mut ticks = interval(ORDER_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let mut placed = 0_u64;
    loop {
        ticks.tick().await;
        let share = 0.6 + 0.4 * (began.elapsed().as_secs_f64() / 15.0).sin();
        for _ in (0..25).filter(|_| fastrand::f64() < share) {
            let order = Order::random(placed.is_multiple_of(300));
            let region = REGIONS[fastrand::usize(..REGIONS.len())];
            let message = Message::json(&order)?.ordering_key(order.customer).attribute("region", region);
            // Publishing fails while too many nodes are stopped. The shop continues when they are back.
            _ = orders.send(message).await;
            placed += 1;
        }
        orders.flush().await;
    }
}

async fn consume(client: &Client, subscription: &'static str, payments: &Arc<Publisher>) -> Result<(), ClientError> {
    let mut subscriber = client.subscriber(subscription).outstanding_messages(100).patience(OUTAGE_MAX).build().await?;
    let handle = |delivery: Delivery| {
        let payments = Arc::clone(payments);
        async move {
            match subscription {
                BILLING => return bill(&payments, &delivery.message).await,
                ANALYTICS => sleep(remaining_break()).await,
                _ => {}
            }
            Ok(())
        }
    };
    subscriber.run(100, handle).await
}

async fn bill(payments: &Publisher, message: &ReceivedMessage) -> Result<(), String> {
    let order: Order = message.json().map_err(|error| error.to_string())?;
    if order.card_expired && message.publish_time().elapsed().unwrap_or_default() < CARD_RENEWAL {
        return Err(format!("the card of {} has expired", order.customer));
    }
    let payment = serde_json::json!({ "order_id": order.order_id, "paid_cents": order.total_cents });
    let message = Message::new(payment.to_string()).ordering_key(order.customer);
    payments.publish(message).await.map(drop).map_err(|error| error.to_string())
}

fn remaining_break() -> Duration {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Duration::from_secs(ANALYTICS_BREAK_SECONDS.saturating_sub(now.as_secs() % ANALYTICS_CYCLE_SECONDS))
}

async fn open_bus(client: Client) -> Result<Bus, ClientError> {
    async fn succeed(_: Order, _: SagaCall) -> Result<(), String> {
        sleep(Duration::from_millis(fastrand::u64(50..600))).await;
        Ok(())
    }
    async fn charge(order: Order, _: SagaCall) -> Result<u64, String> {
        if order.card_expired { Err("the card has expired".to_owned()) } else { Ok(order.total_cents) }
    }
    async fn refund(_: Order, call: SagaCall) -> Result<(), String> {
        if call.saga_id == STUCK_SAGA { Err("the bank rejected the refund".to_owned()) } else { Ok(()) }
    }
    let bus = Bus::open(client, BUS, "checkout").await?;
    bus.register_action_handler("reserve", succeed)?;
    bus.register_compensate_handler("release", succeed)?;
    bus.register_action_handler("charge", charge)?;
    bus.register_compensate_handler("refund", refund)?;
    bus.register_action_handler("ship", succeed)?;
    bus.register_task_handler("report", |_: String| async { Ok::<_, String>(()) })?;
    bus.start().await?;
    Ok(bus)
}

/// Starts the stuck saga, and then others, of which about every sixth is compensated.
async fn start_sagas(bus: &Bus) -> Result<(), ClientError> {
    let steps = [step("reserve").undo("release"), step("charge").undo("refund"), step("ship")];
    let saga = bus.create_saga("checkout", steps)?;
    bus.start_saga(&saga, STUCK_SAGA, &Order::random(true)).await?;
    loop {
        let id = format!("checkout-{}", fastrand::u32(100_000..1_000_000));
        // As in `place_orders`, an outage is no reason to stop.
        _ = bus.start_saga(&saga, &id, &Order::random(fastrand::u8(..6) == 0)).await;
        sleep(SAGA_INTERVAL).await;
    }
}
