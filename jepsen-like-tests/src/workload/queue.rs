//! The `queue` workload: clients publish to a topic, and others consume it through three subscriptions. One is plain,
//! one is ordered, and one has a filter and a dead-letter policy. Most messages are acked at once. Others are acked
//! late, nacked, ignored, or expire, and subscribers disconnect and return. At the end they consume the whole backlog.
//!
//! With [`Load::is_queue`], the topic frees settled messages during the run, and must never free an unsettled message.
//!
//! To cover another feature of subscriptions, add a file beside [`subscriber`], and a checker.

mod dead_letters;
mod share_consumer;
mod subscriber;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{ClientError, DeadLetterPolicy, Reason, RetryPolicy, Start, SubscriptionSpec};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use self::subscriber::Behaviour;
use super::log::{self, Load, REGION, TOPIC};
use super::{PUBLISH_DEADLINE, RunState, Stage, administrator, counting};
use crate::checker::Outstanding;
use crate::history::{Action, Phase};
use crate::world::World;

/// A subscription and its subscribers.
#[derive(Clone, Copy, Debug)]
pub struct Role {
    /// Its name.
    pub subscription: &'static str,
    /// Whether the subscription is ordered; `None`: the seed decides.
    pub ordered: Option<bool>,
    /// The region that its filter selects.
    pub region: Option<&'static str>,
    /// Attempts after which a message becomes a dead letter.
    pub max_attempts: Option<u32>,
    /// Percentage of deliveries that are nacked, in addition to the usual nacks.
    returned_percent: u8,
    /// Its subscribers.
    subscribers: &'static [(&'static str, Behaviour)],
}

/// All subscriptions.
pub const SUBSCRIPTIONS: [Role; 3] = [
    Role {
        subscription: "plain",
        ordered: Some(false),
        region: None,
        max_attempts: None,
        returned_percent: 0,
        subscribers: &[("s1", Behaviour::Steady), ("s2", Behaviour::Forgetful), ("s3", Behaviour::Reconnecting)],
    },
    Role {
        subscription: "ordered",
        ordered: Some(true),
        region: None,
        max_attempts: None,
        returned_percent: 0,
        subscribers: &[("o1", Behaviour::Steady), ("o2", Behaviour::Forgetful), ("o3", Behaviour::Reconnecting)],
    },
    Role {
        subscription: "choosy",
        ordered: None,
        region: Some("eu"),
        max_attempts: Some(2),
        returned_percent: 30,
        subscribers: &[("c1", Behaviour::Forgetful), ("c2", Behaviour::Reconnecting)],
    },
];

/// The member of a share group that consumes each subscription beside its subscribers.
pub const SHARE_CONSUMERS: [&str; 3] = ["share1", "share2", "share3"];

/// The ack deadline is short, so that many leases expire.
pub(super) const ACK_DEADLINE: Duration = Duration::from_secs(3);

/// Pause before the next attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// At the end, the backlog must shrink at least once in this time. Leases expire after the ack deadline, and an
/// unanswered ack is retried for up to 30 s. Real clusters have a backlog by then, because each ignored message blocks
/// its key for a whole ack deadline.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How long to watch for redeliveries afterwards: longer than the ack deadline.
const QUIET: Duration = Duration::from_secs(4);

/// Interval between two checks of the backlog.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load, has_share_groups: bool) {
    let over = Arc::new(watch::Sender::new(false));
    world.client("setup", set_up(course.clone(), load.clone()).boxed());
    let timeouts = [PUBLISH_DEADLINE, Duration::from_secs(3), Duration::from_secs(1)];
    for (process, deadline) in ["p1", "p2", "p3"].into_iter().zip(timeouts) {
        world.client(process, log::publish(course.clone(), process, deadline, load.clone()).boxed());
    }
    for role in SUBSCRIPTIONS {
        for (process, behaviour) in role.subscribers.iter().copied() {
            let subscribing = subscriber::subscribe(course.clone(), process, role, behaviour, over.subscribe());
            world.client(process, subscribing.boxed());
        }
    }
    for (process, role) in SHARE_CONSUMERS.into_iter().zip(SUBSCRIPTIONS).filter(|_| has_share_groups) {
        world.client(process, share_consumer::run(course.clone(), process, role, over.subscribe()).boxed());
    }
    world.client("d1", dead_letters::follow(course.clone(), "d1", over.subscribe()).boxed());
    world.client("f1", finish(course.clone(), "f1", load.clone(), over).boxed());
}

/// Creates the topics and the subscriptions, and starts the fault stage.
async fn set_up(course: RunState, load: Load) {
    administrator::close(&course).await;
    log::create_topic(&course, &load).await;
    dead_letters::create_topic(&course).await;
    for role in SUBSCRIPTIONS {
        let ordered = role.ordered.unwrap_or_else(fastrand::bool);
        let action = || Action::Subscription {
            subscription: role.subscription.to_owned(),
            ordered,
            region: role.region.map(ToOwned::to_owned),
            max_attempts: role.max_attempts,
        };
        let op = course.recorder().invoke("setup", action());
        loop {
            match create(&course, role, ordered).await {
                Ok(()) => break,
                // The answer to an earlier attempt was lost.
                Err(error) if error.is(Reason::SubscriptionExists) => break,
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        }
        course.recorder().end(&op, Phase::Ok, action());
    }
    course.enter(Stage::Faults);
}

async fn create(course: &RunState, role: Role, ordered: bool) -> Result<(), ClientError> {
    let dead_letter_policy = role.max_attempts.map(|attempts| DeadLetterPolicy {
        topic: dead_letters::TOPIC.to_owned(),
        max_delivery_attempts: Some(attempts),
    });
    // Without `has`, a leader of 0.5.0 would skip a message that has no region, and not count it as filtered out.
    let filter = role.region.map(|region| format!("has(attributes.{REGION}) && attributes.{REGION} == '{region}'"));
    let spec = SubscriptionSpec {
        start: Some(Start::Earliest),
        ack_deadline: Some(ACK_DEADLINE),
        retry_policy: Some(RetryPolicy::Fixed { pause: RETRY_PAUSE }),
        dead_letter_policy,
        ordered,
        filter: filter.unwrap_or_default(),
        ..SubscriptionSpec::named(role.subscription, TOPIC)
    };
    course.client()?.subscriptions().create(spec).await.map(drop)
}

/// Waits until all messages are settled, stops the subscribers, and reads the dead letters and the topic.
async fn finish(course: RunState, process: &'static str, load: Load, over: Arc<watch::Sender<bool>>) {
    course.reached(Stage::Final).await;
    let op = course.recorder().invoke(process, Action::Emptied { left: 0 });
    let left = wait_until_empty(&course, load.is_queue).await;
    sleep(QUIET).await;
    // A queue may free a message that a filter excludes before the subscription has reached it and counted it.
    let counts_all = |role: &Role| !load.is_queue || role.region.is_none();
    let counted: Vec<&str> = SUBSCRIPTIONS.into_iter().filter(counts_all).map(|role| role.subscription).collect();
    counting::record(&course, process, TOPIC, &counted, &|_, _| None).await;
    over.send_replace(true);
    let phase = if left == 0 { Phase::Ok } else { Phase::Unknown };
    course.recorder().end(&op, phase, Action::Emptied { left });
    dead_letters::read_finally(&course, process).await;
    log::read_from_every_replica(&course, process, load.partitions).await;
}

/// Returns the number of messages that stay unsettled. Those that retention removed do not count, but those that a
/// queue has freed do.
async fn wait_until_empty(course: &RunState, is_queue: bool) -> usize {
    let mut until = Instant::now() + TIMEOUT;
    let mut least = usize::MAX;
    let mut outstanding = Outstanding::default();
    let mut seen = 0;
    let mut starts = BTreeMap::new();
    loop {
        // After an error, the previous log starts are still valid as lower limits.
        if !is_queue && let Ok(answered) = log_starts(course).await {
            starts.extend(answered);
        }
        let left = without_blocking(|| {
            seen = course.recorder().follow(seen, |event| outstanding.add(event));
            let missing = outstanding.missing(course.recorder().now_ms());
            let is_kept = |(partition, offset): (u32, u64)| starts.get(&partition).is_none_or(|start| offset >= *start);
            missing.filter(|missing| is_kept(missing.place)).count()
        });
        if left < least {
            until = Instant::now() + TIMEOUT;
            least = left;
        }
        if left == 0 || Instant::now() > until {
            return left;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs work that takes seconds for a million messages without blocking the clients that share the thread: their leases
/// would run out. In the simulation no time passes.
fn without_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => block_in_place(work),
        _ => work(),
    }
}

async fn log_starts(course: &RunState) -> Result<Vec<(u32, u64)>, ClientError> {
    let topic = course.client()?.topics().get(TOPIC).await?;
    let answered = topic.partition_status.into_iter().filter(|status| !status.unavailable);
    Ok(answered.map(|status| (status.partition, status.log_start_offset)).collect())
}
