//! Delivers the messages of the partitions that this node leads to their subscribers.
//!
//! ```text
//!  subscribers ─► api/subscriber ─► attach ─► actor (here), or the actor of the node that leads
//!                      ▲  deliveries, answers      │  reads the log, proposes settlements
//!                      └───────── session ◄────────┘
//! ```
//!
//! Each subscription has one actor per partition that this node leads, from its first subscriber until leadership is
//! lost. The model's [`Dispatcher`](quorate_model::partition::subscription::deliver::Dispatcher) makes the decisions;
//! the actor does the I/O. [`resuming`] starts the actors that have work without a subscriber.

mod activity;
mod actor;
mod decoded;
mod delivery;
mod depth;
mod filtering;
mod inspection;
mod memory;
pub(crate) mod metrics;
mod rate;
mod records;
pub(crate) mod redrive;
pub(crate) mod resuming;
mod scanner;
mod session;
mod siblings;
mod status;
mod transfer;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::partition::subscription::deliver::{CancelMode, Gauges, Inspection, Return, SessionId, StepAttempt};
use quorate_model::partition::subscription::{KeyHash, Position};
use quorate_model::{AckId, GroupId, SubscriptionId, SubscriptionInfo};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::activity::ConsumerStats;
use self::actor::{Actor, ActorLock};
use self::siblings::Siblings;
use self::transfer::{Queue, StoredLeases, Transfers};
use super::owed::{Owed, Scans};
use crate::log::led_partition::LedPartition;
use crate::platform::error::ApiError;
use crate::platform::limits::{ACK_IDS_MAX, DISPATCH_COMMANDS, STATUS_TIMEOUT};
use crate::platform::memory::MemoryPool;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::merger::Merger;

pub(crate) use self::activity::{Connected, ConsumerIdentity, ConsumerKind};
pub(crate) use self::delivery::content_bytes;
pub use self::delivery::{AckKind, AckOutcome, Delivery};
pub(crate) use self::depth::PriorityDepth;
pub use self::memory::DeliveryMemory;
pub use self::session::{AckResult, Credit};
pub(crate) use self::session::{
    AckSink, ConsumerSession, CreditWindow, Event, LeaveMode, PendingAck, PrefetchProgress,
};
pub(crate) use self::status::PartitionStatus;

/// This node's dispatch actors, one per subscription and partition.
pub(crate) struct Dispatch {
    actors: Mutex<BTreeMap<(GroupId, SubscriptionId), Handle>>,
    /// The id of the newest consumer session.
    sessions: Mutex<u64>,
    /// Subscriptions that have had subscribers at this node lately. Each subscriber holds a clone of the value.
    used: Mutex<BTreeMap<SubscriptionId, Arc<()>>>,
    /// Finds the messages that subscriptions owe.
    pub(crate) scans: Scans,
    decoded: decoded::DecodedBatches,
    /// The state that the actors of a partition share, by Raft group and term.
    siblings: Mutex<BTreeMap<(GroupId, u64), Weak<Siblings>>>,
    transfers: Transfers,
    leases: StoredLeases,
    /// Counts the memory of the deliveries that wait to be written to their consumers' connections.
    memory: MemoryPool,
    /// Acks on their way to a leader on another node.
    pub(crate) forwarded_acks: Merger<(GroupId, SubscriptionId, quorate_model::NodeId), ForwardedAcks>,
    /// For subscriptions with a rate limit, the deliveries that this node has permitted to their partitions' leaders.
    pub(crate) schedules: rate::Schedules,
    /// The latest health of each subscription that a route on this node looks at to choose a destination.
    pub(crate) destinations: watch::Sender<BTreeMap<SubscriptionId, SubscriptionHealth>>,
    pub(crate) cluster: Arc<Cluster>,
    /// The client runtime, on which all actors run: filters take processor time, and must not delay heartbeats.
    runtime: tokio::runtime::Handle,
}

/// The health of a subscription, summed up over all its partitions.
pub(crate) struct SubscriptionHealth {
    pub(crate) has_open_breaker: bool,
    pub(crate) backlog_age: Option<std::time::Duration>,
}

/// One caller's acks that wait to be forwarded.
pub(crate) struct ForwardedAcks {
    pub(crate) deliveries: Vec<AckId>,
    pub(crate) results: oneshot::Sender<Result<Vec<AckResult>, ApiError>>,
}

/// A handle to a dispatch actor. Commands sent after the actor has ended are dropped, which wakes their waiters.
#[derive(Clone)]
pub(crate) struct Handle {
    actor_lock: ActorLock,
    commands: mpsc::Sender<DispatchCommand>,
    gauges: watch::Receiver<Gauges>,
    consumer_stats: ConsumerStats,
    has_kept_leases: Arc<AtomicBool>,
}

/// A command for a dispatch actor.
pub(crate) enum DispatchCommand {
    /// Adds a subscriber's session.
    Join(ConsumerSession),
    /// A session has more credit.
    Granted,
    /// Settles the expired messages, also without a subscriber.
    Expire,
    /// The actor drops the sender. That tells the receiver that all earlier commands have been handled.
    Barrier(oneshot::Sender<()>),
    /// Ends the actor before a transfer of leadership. The actor sends back its command queue, whose acks are later
    /// forwarded to the new leader.
    Transfer(oneshot::Sender<Queue>),
    /// Removes a subscriber's session.
    Leave {
        session: SessionId,
        /// Decides whether the session's messages stay in flight or are redelivered.
        how: LeaveMode,
    },
    /// A transaction has settled messages.
    Settled(Vec<Position>),
    /// Asks what the dispatcher knows about messages.
    Inspect(Vec<Position>, oneshot::Sender<Vec<Inspection>>),
    /// Cancels a message that isn't settled yet. `mode` says whether a message that is already running is cancelled
    /// too.
    Cancel {
        position: Position,
        key: Option<KeyHash>,
        mode: CancelMode,
        /// Gets `true` once the replicated state shows the result. Gets `false` if the subscription can't record
        /// another gap between its settled messages.
        answer: oneshot::Sender<bool>,
    },
    /// Acks, nacks or extends deliveries.
    Settle {
        ack_action: AckAction,
        /// The deliveries, each with the channel for its result.
        pending_acks: Vec<PendingAck>,
    },
}

/// A subscriber's action on a delivery.
#[derive(Clone, Debug)]
pub enum AckAction {
    /// Acknowledges the message.
    Ack,
    /// Acknowledges the message, provided that its lease is valid and the earlier messages of its ordering key are
    /// acknowledged.
    AckInOrder,
    /// Settles the message as expired.
    Expire,
    /// Acknowledges the message, but counts no success for the consumer or the circuit breaker.
    Dismiss,
    /// Reports the failed attempt of a saga's step, and leaves its message in flight. The outcome is
    /// [`AckOutcome::Done`] if the attempt counts, and [`AckOutcome::Deferred`] if it doesn't.
    JudgeStep {
        /// The kind of attempt that has failed, such as the step's last one.
        attempt: StepAttempt,
        /// The worker's error text.
        error: String,
    },
    /// Returns the message for redelivery.
    Nack(Return),
    /// Extends the ack deadline.
    Extend {
        /// The new deadline, in milliseconds from now.
        for_ms: u64,
    },
}

impl AckAction {
    /// The kind of the action, without its arguments.
    pub fn action(&self) -> AckKind {
        match self {
            Self::Ack | Self::AckInOrder | Self::Expire | Self::Dismiss => AckKind::Ack,
            Self::Nack(_) | Self::JudgeStep { .. } => AckKind::Nack,
            Self::Extend { .. } => AckKind::Extend,
        }
    }
}

impl DispatchCommand {
    /// Builds a command that applies one action to several deliveries.
    pub(crate) fn settle(ack_action: AckAction, deliveries: &[AckId], answers: &AckSink) -> Self {
        let action = ack_action.action();
        let pending_acks = deliveries.iter().map(|delivery| PendingAck::new(*delivery, action, answers.clone()));
        Self::Settle { pending_acks: pending_acks.collect(), ack_action }
    }
}

impl Dispatch {
    pub(crate) fn new(cluster: Arc<Cluster>, runtime: tokio::runtime::Handle) -> Self {
        let memory = MemoryPool::new(cluster.reads.bytes_limit);
        Self {
            actors: Mutex::default(),
            sessions: Mutex::default(),
            used: Mutex::default(),
            scans: Scans::new(runtime.clone()),
            decoded: decoded::DecodedBatches::new(cluster.reads.bytes_limit),
            siblings: Mutex::default(),
            transfers: Transfers::default(),
            leases: StoredLeases::default(),
            memory,
            forwarded_acks: Merger::new(ACK_IDS_MAX),
            schedules: rate::Schedules::default(),
            destinations: watch::Sender::default(),
            cluster,
            runtime,
        }
    }

    /// Finds the messages that one subscription owes, searching for at most [`STATUS_TIMEOUT`].
    pub(crate) async fn owed_by(&self, led: &LedPartition<'_>, subscription: &SubscriptionInfo) -> Owed {
        self.scans.owed_by(led, subscription, Instant::now() + STATUS_TIMEOUT).await
    }

    /// Notifies the subscription's actor, if one runs, that a transaction has settled messages.
    pub(crate) async fn settled_by_transaction(
        &self,
        group: &RaftGroup,
        subscription: SubscriptionId,
        positions: Vec<Position>,
    ) {
        if let Some(handle) = self.existing(group.id(), subscription) {
            handle.send(DispatchCommand::Settled(positions)).await;
        }
    }

    /// Returns the state of a message in its dispatcher, and the consumer that has it in flight, if still known.
    pub(crate) async fn delivery_of(
        &self,
        group: GroupId,
        subscription: SubscriptionId,
        position: Position,
    ) -> Option<(Inspection, Option<Arc<ConsumerIdentity>>)> {
        let (answer, answered) = oneshot::channel();
        let handle = self.existing(group, subscription)?;
        handle.send(DispatchCommand::Inspect(vec![position], answer)).await;
        let inspection = answered.await.ok()?.pop()?;
        Some((inspection, inspection.consumer.and_then(|consumer| handle.consumer_stats.identity(consumer))))
    }

    /// Number of subscribers in a partition that this node leads.
    pub(crate) fn subscribers(&self, group: GroupId, subscription: SubscriptionId) -> usize {
        let running = self.existing(group, subscription).filter(|handle| !handle.commands.is_closed());
        running.map_or(0, |handle| handle.gauges.borrow().sessions)
    }

    /// Marks a subscription as used, for as long as the result lives.
    pub(crate) fn mark_used(&self, subscription: SubscriptionId) -> Arc<()> {
        Arc::clone(self.used.lock().entry(subscription).or_default())
    }

    /// Returns the subscriptions that were used since the last call, and forgets those that nobody uses any more.
    pub(crate) fn take_used(&self) -> Vec<SubscriptionId> {
        let mut used = self.used.lock();
        let all = used.keys().copied().collect();
        used.retain(|_, users| Arc::strong_count(users) > 1);
        all
    }

    fn existing(&self, group: GroupId, subscription: SubscriptionId) -> Option<Handle> {
        self.actors.lock().get(&(group, subscription)).cloned()
    }

    /// Returns the actor of a subscription in a partition that this node leads, or believes it leads. Starts one if
    /// needed.
    pub(crate) fn of(&self, group: &RaftGroup, partition: &Partition, subscription: &SubscriptionInfo) -> Handle {
        let mut actors = self.actors.lock();
        let key = (group.id(), subscription.id);
        if let Some(handle) = actors.get(&key).filter(|handle| !handle.commands.is_closed()) {
            return handle.clone();
        }

        // The new actor takes over the lock of an ended one, so that it waits for that actor's last settlement.
        let actor_lock = actors.get(&key).map(|ended| ended.actor_lock.clone()).unwrap_or_default();
        // Remove the handles of ended actors only when the count is a power of two. Doing it each time would make
        // attaching to many partitions take quadratic time.
        if actors.len().is_power_of_two() {
            actors.retain(|_, handle| handle.actor_lock.is_in_use());
        }

        let (commands, receiver) = mpsc::channel(DISPATCH_COMMANDS);
        let (gauges, watched) = watch::channel(Gauges::default());
        let handle = Handle {
            commands,
            gauges: watched,
            actor_lock: actor_lock.clone(),
            consumer_stats: ConsumerStats::default(),
            has_kept_leases: Arc::default(),
        };
        actors.insert(key, handle.clone());

        // No actor starts during a transfer of leadership. Its commands wait for the new leader instead.
        if let Some(transfer) = self.transfer_of(group.id()) {
            transfer.keep_queue(subscription.id, receiver);
            return handle;
        }

        let actor = Actor {
            actor_lock,
            siblings: self.siblings_in(group, partition),
            group: group.clone(),
            partition: partition.clone(),
            subscription: subscription.id,
            start: subscription.start_of(partition.id.index),
            commands: receiver,
            gauges,
            consumer_stats: handle.consumer_stats.clone(),
            stored_leases: self.leases.clone(),
            has_kept_leases: Arc::clone(&handle.has_kept_leases),
            cluster: Arc::clone(&self.cluster),
            permits: rate::Permits::new(Arc::clone(&self.cluster), self.schedules.clone(), subscription.id),
        };
        self.cluster.background.on(&self.runtime).spawn_worker("delivery", Box::pin(actor.run()));
        handle
    }

    /// Returns the state that the partition's actors share in the current term, and creates it for the first actor.
    fn siblings_in(&self, group: &RaftGroup, partition: &Partition) -> Arc<Siblings> {
        let mut all = self.siblings.lock();
        let term = group.leadership().term;
        // The entry may belong to an earlier replica on this node, which led in the same term before it was rebuilt.
        let known = all.get(&(group.id(), term)).and_then(Weak::upgrade).filter(|it| it.is_of(group));
        known.unwrap_or_else(|| {
            if all.len().is_power_of_two() {
                all.retain(|_, siblings| siblings.strong_count() > 0);
            }
            let siblings = Siblings::new(&self.cluster, group, term, partition, &self.decoded);
            all.insert((group.id(), term), Arc::downgrade(&siblings));
            siblings
        })
    }

    /// Creates a consumer session whose id is unique on this node.
    pub(crate) fn session(
        &self,
        window: CreditWindow,
        taken: Option<PrefetchProgress>,
    ) -> (ConsumerSession, mpsc::UnboundedReceiver<Event>) {
        let mut last = self.sessions.lock();
        *last += 1;
        ConsumerSession::new(SessionId(*last), window, taken, &self.memory)
    }
}

impl Handle {
    /// Sends a command. Returns false if the actor has ended.
    pub(crate) async fn send(&self, command: DispatchCommand) -> bool {
        self.commands.send(command).await.is_ok()
    }

    /// Wakes the actor to check its sessions' credit. Does nothing if the actor's queue is full, because the actor is
    /// then about to run anyway.
    pub(crate) fn wake(&self) {
        let _ = self.commands.try_send(DispatchCommand::Granted);
    }

    /// Makes the actor settle expired messages. Does nothing if its queue is full.
    pub(crate) fn expire(&self) {
        let _ = self.commands.try_send(DispatchCommand::Expire);
    }

    /// Returns when the actor has handled all earlier commands, or has ended.
    pub(crate) async fn barrier(&self) {
        let (sender, reached) = oneshot::channel();
        self.send(DispatchCommand::Barrier(sender)).await;
        let _ = reached.await;
    }

    /// Whether the actor has ended and left its leases to the next leader.
    pub(crate) fn has_kept_leases(&self) -> bool {
        self.has_kept_leases.load(Ordering::Acquire)
    }

    /// Returns when the actor has ended.
    pub(crate) async fn ended(&self) {
        self.commands.closed().await;
    }
}
