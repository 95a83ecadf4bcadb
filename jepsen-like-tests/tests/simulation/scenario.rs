//! Runs a client against three simulated nodes, in the test's own process.

use std::cell::Cell;
use std::sync::mpsc;
use std::time::Duration;

use futures::{FutureExt, TryStreamExt};
use quorate_client::{
    CleanupStatus, Client, Delivery, Finding, Message, NodeId, ReceivedMessage, Retention, SubscriptionSpec, TopicSpec,
};
use quorate_jepsen::trace::Trace;
use quorate_jepsen::world::World;
use quorate_jepsen::world::sim::{Footprint, Scale, SimWorld};
use tokio::time::{Instant, sleep};

pub(crate) const SECOND: Duration = Duration::from_secs(1);

type Fault = Box<dyn FnOnce(&mut SimWorld) + Send>;

thread_local! {
    /// The memory that the nodes and the client have allocated since the first step, and not freed.
    pub(crate) static HEAP_BYTES: Cell<i64> = const { Cell::new(0) };
}

#[derive(Clone)]
pub(crate) struct Scenario {
    pub(crate) client: Client,
    faults: mpsc::Sender<Fault>,
}

pub(crate) fn simulate<F: Future<Output = ()> + Send>(
    tick_ms: u64,
    steps: impl FnOnce(Scenario) -> F + Send + 'static,
) {
    simulate_with_rewrite_rate(tick_ms, None, steps);
}

pub(crate) fn simulate_with_rewrite_rate<F: Future<Output = ()> + Send>(
    tick_ms: u64,
    rewrite_bytes_per_second: Option<u64>,
    steps: impl FnOnce(Scenario) -> F + Send + 'static,
) {
    simulate_at(|scale| Scale { tick_ms, rewrite_bytes_per_second, ..scale }, steps);
}

pub(crate) fn simulate_at<F: Future<Output = ()> + Send>(
    change: impl FnOnce(Scale) -> Scale,
    steps: impl FnOnce(Scenario) -> F + Send + 'static,
) {
    const SEED: u64 = 54;
    let scale = change(Scale { nodes: 3, initial_voters: 3, ..Scale::of(SEED) });
    let mut world = SimWorld::new(SEED, &scale, false, Trace::default()).unwrap();
    let access = world.access();
    let (faults, ordered) = mpsc::channel();
    let work = async move {
        sleep(5 * SECOND).await;
        steps(Scenario { client: access.client().unwrap(), faults }).await;
    };
    world.client("workers", work.boxed());
    let mut is_over = false;
    while !is_over {
        assert!(world.now_ms() < 2_000_000, "the test doesn't end");
        let step = allocation_counter::measure(|| {
            ordered.try_iter().for_each(|fault| fault(&mut world));
            is_over = world.step().unwrap();
        });
        HEAP_BYTES.set(HEAP_BYTES.get() + step.bytes_current);
    }
    assert_eq!(world.broken_invariants(), [""; 0]);
}

impl Scenario {
    pub(crate) async fn world(&self, fault: impl FnOnce(&mut SimWorld) + Send + 'static) {
        self.faults.send(Box::new(fault)).unwrap();
        sleep(SECOND).await;
    }

    pub(crate) async fn footprint(&self, node: u64) -> Footprint {
        let (sender, measured) = tokio::sync::oneshot::channel();
        self.world(move |world| _ = sender.send(world.footprint(node))).await;
        measured.await.unwrap()
    }

    /// Creates a topic and a subscription of the same name.
    pub(crate) async fn queue(&self, name: &str, retention: Retention) {
        self.client.topics().create(TopicSpec { retention: Some(retention), ..TopicSpec::named(name) }).await.unwrap();
        self.client.subscriptions().create(SubscriptionSpec::named(name, name)).await.unwrap();
    }

    pub(crate) async fn leader(&self, topic: &str) -> u64 {
        self.client.topics().get(topic).await.unwrap().partition_status[0].leader.unwrap()
    }

    pub(crate) async fn publish(&self, topic: &str, messages: Vec<Message>) {
        let publisher = self.client.publisher(topic).build().await.unwrap();
        let mut receipts = Vec::new();
        for message in messages {
            receipts.push(publisher.send(message).await.unwrap());
        }
        futures::future::try_join_all(receipts).await.unwrap();
    }

    /// Acknowledges so many messages, and returns their sorted offsets.
    pub(crate) async fn consume(&self, subscription: &str, count: usize) -> Vec<u64> {
        let mut subscriber = self.client.subscriber(subscription).build().await.unwrap();
        let mut offsets = Vec::new();
        while offsets.len() < count {
            let deliveries = subscriber.fetch((count - offsets.len()).min(1_000), 90 * SECOND).await.unwrap();
            assert!(!deliveries.is_empty(), "{subscription} has delivered {} of {count}", offsets.len());
            offsets.extend(deliveries.iter().map(|it| it.message.offset));
            Delivery::ack_all(deliveries).await.unwrap();
        }
        subscriber.close(5 * SECOND).await;
        offsets.sort_unstable();
        offsets
    }

    /// Waits until the first partition's cleanup has a status.
    pub(crate) async fn cleanup_until(&self, topic: &str, wanted: impl Fn(&CleanupStatus) -> bool) -> CleanupStatus {
        let began = Instant::now();
        loop {
            let mut found = self.client.topics().get(topic).await.unwrap();
            let status = found.cleanup.remove(&0).unwrap_or_default();
            if wanted(&status) && !found.partition_status[0].unavailable {
                return status;
            }
            assert!(status.activity != "failed", "the copies were wrong");
            assert!(began.elapsed() < 120 * SECOND, "the cleanup stays at {status:?}");
            sleep(SECOND / 20).await;
        }
    }

    pub(crate) async fn compact(&self, topic: &str) {
        self.client.topics().compact(topic).await.unwrap();
        self.cleanup_until(topic, |it| !it.requested).await;
    }

    pub(crate) async fn erase(&self) {
        let cluster = self.client.cluster();
        let began = Instant::now();
        let number = cluster.erase(None).await.unwrap();
        while let Some(erasure) = Some(cluster.erasure().await.unwrap()).filter(|it| !it.has_reached(number)) {
            assert!(began.elapsed() < 120 * SECOND, "the erasure stays at {erasure:?}");
            sleep(SECOND / 4).await;
        }
    }

    pub(crate) async fn read(&self, topic: &str) -> Vec<ReceivedMessage> {
        self.client.reader(topic).stop_at_end().build().await.unwrap().try_collect().await.unwrap()
    }

    pub(crate) async fn offsets(&self, topic: &str) -> Vec<u64> {
        self.read(topic).await.iter().map(|it| it.offset).collect()
    }

    /// Makes a node the leader of the first partition, as soon as it has caught up.
    pub(crate) async fn lead_by(&self, topic: &str, node: u64) {
        while self.client.cluster().transfer_leader(topic, 0, Some(NodeId::new(node))).await.is_err() {
            sleep(SECOND).await;
        }
    }

    pub(crate) async fn restart_all(&self) {
        self.world(|world| (1..=3).for_each(|node| world.kill(node))).await;
        self.world(|world| (1..=3).for_each(|node| world.start(node))).await;
    }

    /// The findings and notices whose cause contains a text.
    pub(crate) async fn findings(&self, about: &str) -> Vec<Finding> {
        let found = self.client.cluster().diagnose(3 * SECOND).await.unwrap();
        found.findings.into_iter().chain(found.notices).filter(|it| it.cause.contains(about)).collect()
    }
}

pub(crate) fn jobs(count: usize) -> Vec<Message> {
    vec![Message::new("job"); count]
}

/// Data that doesn't compress.
pub(crate) fn noise(bytes: usize) -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(bytes).collect()
}
