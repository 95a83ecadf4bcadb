//! The `log` workload: publishes idempotently to a topic of several partitions, reads it meanwhile, and reads all of it
//! at the end.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use quorate_client::{
    ClientError, Compression, Message, NodeId, PublishError, Publisher, ReceivedMessage, Retention, TopicSpec,
};
use tokio::sync::Semaphore;

use super::lulls::Lulls;
use super::{PUBLISH_DEADLINE, RunState, Stage, administrator};
use crate::history::{Action, DeliveryOptions, Op, Phase, Purpose, Seen};
use crate::world::World;

pub(super) const TOPIC: &str = "log";

/// Replicas of each partition.
pub(super) const REPLICAS: u32 = 3;

/// The sizes and rates of a workload.
#[derive(Clone, Debug)]
pub struct Load {
    /// Partitions of the topic.
    pub partitions: u32,
    /// The retention limit in messages per partition. `None`: unlimited.
    pub keep_messages: Option<u64>,
    /// Whether the topic is a queue that frees a message as soon as no subscription needs it. A queue must have no
    /// `keep_messages`, because it would refuse publishers at that limit.
    pub is_queue: bool,
    /// Number of ordering keys; 0: messages have none.
    pub keys: usize,
    /// Maximum padding of a large message. One message in 20 is large.
    pub large_bytes: usize,
    /// Maximum messages in flight per publisher.
    pub window: usize,
    /// Messages that a publisher sends without a pause.
    pub burst: RangeInclusive<usize>,
    /// Pause after a burst.
    pub pause_ms: Range<u64>,
    /// Periods of low load; `None`: the load is constant.
    pub lulls: Option<Lulls>,
    /// Timeout after which a batch is resent. A short one causes retries without any fault.
    pub attempt_ms: RangeInclusive<u64>,
    /// Pause between two reads of everything.
    pub snapshot_pause_ms: Range<u64>,
    /// Extra pause per message read. Without it, the cost of reading would grow quadratically.
    pub snapshot_pause_each: Duration,
}

impl Load {
    /// Final reads of everything: one from each replica of every partition.
    pub const FINAL_READS: usize = REPLICAS as usize;

    /// The default [`Load::large_bytes`].
    pub const LARGE_BYTES: usize = 4_000;

    /// Whether the load is low now.
    pub(super) fn is_quiet(&self, course: &RunState) -> bool {
        self.lulls.is_some_and(|lulls| lulls.is_quiet(course.recorder().now_ms()))
    }
}

/// A publisher's pause during low load: the same as in the slowest runs.
const QUIET_PAUSE_MS: Range<u64> = 80..1_280;

/// How long a reader waits for a leader before it gives up.
const TIMEOUT: Duration = Duration::from_secs(8);

/// How long a final read waits for a leader.
const FINAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout of one leadership transfer. The replica may be on a node that is gone for good.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Attempts per leadership transfer.
const TRANSFER_ATTEMPTS: usize = 5;

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load) {
    world.client("setup", set_up(course.clone(), load.clone()).boxed());
    // The first timeout outlasts most faults. The others expire during them, which gives unknown outcomes.
    let timeouts = [PUBLISH_DEADLINE, Duration::from_secs(3), Duration::from_secs(1)];
    for (process, deadline) in ["p1", "p2", "p3"].into_iter().zip(timeouts) {
        world.client(process, publish(course.clone(), process, deadline, load.clone()).boxed());
    }
    world.client("r1", read_snapshots(course.clone(), "r1", load.clone()).boxed());
    world.client("t1", follow(course.clone(), "t1").boxed());
    world.client("f1", read_finally(course.clone(), "f1", load.partitions).boxed());
}

/// Creates the topic, and lets the faults begin.
async fn set_up(course: RunState, load: Load) {
    administrator::close(&course).await;
    create_topic(&course, &load).await;
    course.enter(Stage::Faults);
}

pub(super) async fn create_topic(course: &RunState, load: &Load) {
    let Load { partitions, keep_messages, is_queue, .. } = *load;
    let action = || Action::Create { partitions, keep_messages, is_queue };
    let op = course.recorder().invoke("setup", action());
    // Until enough nodes have registered, three replicas are refused.
    while create(course, load).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    course.recorder().end(&op, Phase::Ok, action());
}

async fn create(course: &RunState, load: &Load) -> Result<(), ClientError> {
    let retention = load.keep_messages.map(|messages| Retention { messages: Some(messages), ..Retention::default() });
    let spec = TopicSpec {
        partitions: Some(load.partitions),
        replication_factor: Some(REPLICAS),
        retention,
        ..TopicSpec::named(TOPIC)
    };
    let mut topics = course.client()?.topics();
    if load.is_queue {
        topics = topics.with_queue(true).with_acknowledged_retention(Some(Duration::ZERO));
    }
    topics.create(spec).await.map(drop)
}

/// Publishes until the drain begins, and then waits for all outcomes. `deadline` is the delivery timeout.
pub(super) async fn publish(course: RunState, process: &'static str, deadline: Duration, load: Load) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let window = Arc::new(Semaphore::new(load.window));
    let mut number = 0;

    while course.stage() <= Stage::Calm {
        let has_api_key = course.access().has_api_key();
        let Ok(publisher) = publisher(&course, deadline, &load).await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };

        // Reconnects when an API key becomes available.
        while course.stage() <= Stage::Calm && course.access().has_api_key() == has_api_key {
            for _ in 0..fastrand::usize(load.burst.clone()) {
                number += 1;
                let partition = fastrand::u32(..load.partitions);
                let (priority, terms) = if load.keys > 0 { random_options() } else { Default::default() };
                // Delayed and prioritised messages get no key, because they are delivered out of order.
                let has_key = load.keys > 0 && priority == 0 && terms.delay_ms.is_none();
                let key = if has_key { format!("k{}", fastrand::usize(..load.keys)) } else { String::new() };
                // The message's name contains its key, so that a subscriber can verify the key.
                let at_key = if key.is_empty() { "" } else { "@" };
                let message = format!("{process}-{number}{at_key}{key}");
                let sent = Sent { message, partition, key, priority, terms, large_bytes: load.large_bytes };
                send(&course, process, sent, &publisher, &window).await;
            }
            let pause_ms = if load.is_quiet(&course) { QUIET_PAUSE_MS } else { load.pause_ms.clone() };
            tokio::time::sleep(Duration::from_millis(fastrand::u64(pause_ms))).await;
        }

        let totals = publisher.close().await;
        let repeated = Action::Repeated { batches: totals.repeated_batches, recognised: totals.duplicates };
        course.recorder().remark(process, repeated);
    }

    // Waits for the messages in flight: the window has all its permits back when the last outcome is recorded.
    let _ = window.acquire_many(u32::try_from(load.window).unwrap_or(u32::MAX)).await;
}

async fn publisher(course: &RunState, deadline: Duration, load: &Load) -> Result<Publisher, ClientError> {
    let compression = [Compression::None, Compression::Lz4, Compression::Zstd][fastrand::usize(..3)];
    let builder = course.client()?.publisher(TOPIC).delivery_timeout(deadline).compression(compression);
    builder
        .attempt_timeout(Duration::from_millis(fastrand::u64(load.attempt_ms.clone())))
        .batch_records(fastrand::usize(2..=30))
        .build()
        .await
}

async fn send(course: &RunState, process: &str, sent: Sent, publisher: &Publisher, window: &Arc<Semaphore>) {
    // The semaphore is never closed.
    let Ok(permit) = Arc::clone(window).acquire_owned().await else { return };
    let op = course.recorder().invoke(process, sent.outcome(None, String::new()));
    match publisher.send(sent.to_message()).await {
        Ok(receipt) => {
            let course = course.clone();
            tokio::spawn(async move {
                match receipt.await {
                    Ok(published) => {
                        let at = Sent { partition: published.partition, ..sent };
                        course.recorder().end(&op, Phase::Ok, at.outcome(Some(published.offset), String::new()));
                    }
                    Err(error) => sent.fail(&course, &op, &error),
                }
                drop(permit);
            });
        }
        Err(error) => sent.fail(course, &op, &error),
    }
}

/// A message in flight.
struct Sent {
    message: String,
    partition: u32,
    key: String,
    priority: u8,
    terms: DeliveryOptions,
    large_bytes: usize,
}

/// The attribute that filters ask for.
pub(super) const REGION: &str = "region";

/// Longer than any run or clock jump, so a message with this expiry must be delivered.
const LATER_THAN_ALL: Duration = Duration::from_secs(60 * 86_400);

/// Returns a random priority and random delivery options.
fn random_options() -> (u8, DeliveryOptions) {
    let (priority, delay_ms) = match fastrand::u8(..10) {
        0 => (fastrand::u8(1..=9), None),
        1 => (fastrand::u8(..3), Some(fastrand::u64(1..5_000))),
        _ => (0, None),
    };
    let due_ms = delay_ms.unwrap_or(0);
    let expiry_ms = match fastrand::u8(..40) {
        // Expires before any subscriber can receive it.
        0 => Some(due_ms + 1),
        // Expires before some first deliveries and some redeliveries.
        1..4 => Some(due_ms + fastrand::u64(1..4_000)),
        4..6 => u64::try_from(LATER_THAN_ALL.as_millis()).ok(),
        _ => None,
    };
    let region = [Some("eu"), Some("us"), None][fastrand::usize(..3)].map(ToOwned::to_owned);
    (priority, DeliveryOptions { delay_ms, expiry_ms, region })
}

impl Sent {
    fn to_message(&self) -> Message {
        let bytes = if fastrand::u8(..20) == 0 { self.large_bytes } else { 80 };
        let padding = padding(&self.message, fastrand::usize(..bytes));
        let data = format!("{} {padding}", self.message);
        let mut message = Message::new(data).partition(self.partition).ordering_key(self.key.clone());
        message = message.priority(self.priority);
        let DeliveryOptions { delay_ms, expiry_ms, region } = &self.terms;
        if let Some(delay_ms) = delay_ms {
            message = message.deliver_after(Duration::from_millis(*delay_ms));
        }
        if let Some(expiry_ms) = expiry_ms {
            message = message.expire_after(Duration::from_millis(*expiry_ms));
        }
        if let Some(region) = region {
            message = message.attribute(REGION, region);
        }
        message
    }

    fn outcome(&self, offset: Option<u64>, why: String) -> Action {
        let message = self.message.clone();
        let terms = self.terms.clone();
        Action::Publish { message, partition: self.partition, terms, offset, why }
    }

    fn fail(&self, course: &RunState, op: &Op, error: &PublishError) {
        let phase = if error.is_unknown() { Phase::Unknown } else { Phase::Fail };
        course.recorder().end(op, phase, self.outcome(None, error.to_string()));
    }
}

/// Longest pause after a read that found nothing. The first read may precede the first message, and a short run needs
/// one with content.
const EMPTY_READ_PAUSE_MAX: Duration = Duration::from_secs(7);

/// A pause of this length or more is cut short when the drain begins, so that it doesn't hold up the end of the run.
const LONG_PAUSE: Duration = Duration::from_secs(20);

/// Reads everything to the end, again and again.
async fn read_snapshots(course: RunState, process: &'static str, load: Load) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    while course.stage() <= Stage::Calm {
        let messages = read(&course, process, Purpose::Snapshot, TIMEOUT).await;
        let pause = Duration::from_millis(fastrand::u64(load.snapshot_pause_ms.clone()));
        let pause = if messages == 0 { pause.min(EMPTY_READ_PAUSE_MAX) } else { pause };
        let pause = pause + load.snapshot_pause_each * messages;
        if pause < LONG_PAUSE {
            tokio::time::sleep(pause).await;
        } else {
            let _ = tokio::time::timeout(pause, course.reached(Stage::Drain)).await;
        }
    }
}

/// Tails the log until the final reads begin.
async fn follow(course: RunState, process: &'static str) {
    course.reached(Stage::Faults).await;
    while course.stage() < Stage::Final {
        read(&course, process, Purpose::Tail, TIMEOUT).await;
    }
}

/// Runs the final reads.
async fn read_finally(course: RunState, process: &'static str, partitions: u32) {
    course.reached(Stage::Final).await;
    read_from_every_replica(&course, process, partitions).await;
}

/// Lets every replica of every partition lead in turn, and reads everything from it.
pub(super) async fn read_from_every_replica(course: &RunState, process: &str, partitions: u32) {
    for replica in 0..Load::FINAL_READS {
        for partition in 0..partitions {
            transfer(course, process, partition, replica).await;
        }
        read(course, process, Purpose::Final, FINAL_TIMEOUT).await;
    }
}

/// Reads the topic, and returns the number of messages.
async fn read(course: &RunState, process: &str, purpose: Purpose, timeout: Duration) -> u32 {
    let op = course.recorder().invoke(process, Action::Read { purpose, seen: Vec::new(), why: String::new() });
    let mut seen = Vec::new();
    let outcome = tokio::select! {
        outcome = read_into(course, &mut seen, purpose, timeout) => outcome,
        () = course.reached(Stage::Final), if purpose == Purpose::Tail => Ok(()),
    };
    let (phase, why) = match outcome {
        Ok(()) => (Phase::Ok, String::new()),
        Err(error) => (Phase::Unknown, error.to_string()),
    };
    let messages = u32::try_from(seen.len()).unwrap_or(u32::MAX);
    course.recorder().end(&op, phase, Action::Read { purpose, seen, why });
    messages
}

async fn read_into(
    course: &RunState,
    seen: &mut Vec<Seen>,
    purpose: Purpose,
    timeout: Duration,
) -> Result<(), ClientError> {
    let has_api_key = course.access().has_api_key();
    let builder = course.client()?.reader(TOPIC).patience(timeout);
    let builder = if purpose == Purpose::Tail { builder } else { builder.stop_at_end() };
    let mut reader = builder.build().await?;
    while let Some(received) = reader.next().await {
        seen.push(what_was_seen(&received?));
        if purpose == Purpose::Tail && course.access().has_api_key() != has_api_key {
            break;
        }
    }
    Ok(())
}

/// The padding of a message. Above the default size it is pseudo-random, so that the log entry stays large in spite of
/// compression.
fn padding(message: &str, bytes: usize) -> String {
    if bytes <= Load::LARGE_BYTES {
        return "x".repeat(bytes);
    }
    let mut rng = fastrand::Rng::with_seed(crate::trace::hash(message.as_bytes()));
    std::iter::repeat_with(|| rng.alphanumeric()).take(bytes).collect()
}

pub(super) fn what_was_seen(received: &ReceivedMessage) -> Seen {
    Seen { partition: received.partition, offset: received.offset, message: message_in(&received.data) }
}

/// The name of the message with this payload.
pub(super) fn message_in(data: &[u8]) -> String {
    let text = String::from_utf8_lossy(data);
    // A corrupt payload gets a name that no publisher used, which a checker reports.
    match text.split_once(' ') {
        Some((message, found)) if found == padding(message, found.len()) => message.to_owned(),
        _ => format!("damaged: {text}"),
    }
}

async fn transfer(course: &RunState, process: &str, partition: u32, replica: usize) {
    let action = |node, why| Action::Transfer { partition, node, why };
    let op = course.recorder().invoke(process, action(None, String::new()));
    let mut why = String::new();
    for _ in 0..TRANSFER_ATTEMPTS {
        match tokio::time::timeout(TRANSFER_TIMEOUT, lead(course, partition, replica)).await {
            Ok(Ok(node)) => return course.recorder().end(&op, Phase::Ok, action(node, String::new())),
            Ok(Err(error)) => why = error.to_string(),
            Err(elapsed) => why = elapsed.to_string(),
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    course.recorder().end(&op, Phase::Unknown, action(None, why));
}

/// Transfers a partition's leadership to one of its replicas. Returns that replica's node, if the partition is known.
async fn lead(course: &RunState, partition: u32, replica: usize) -> Result<Option<u64>, ClientError> {
    let cluster = course.client()?.cluster();
    let view = cluster.get().await?;
    let of_partition = view.topic(TOPIC).and_then(|topic| topic.partitions.get(partition as usize));
    let node = of_partition.and_then(|partition| partition.replicas.get(replica).copied());
    let leader = of_partition.and_then(|partition| partition.leadership.node);
    if node.is_none() || leader != node {
        cluster.transfer_leader(TOPIC, partition, node).await?;
    }
    Ok(node.map(NodeId::get))
}
