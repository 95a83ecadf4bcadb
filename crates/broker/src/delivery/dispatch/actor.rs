//! The dispatch actor: serves one subscription in one partition while this node leads it.
//!
//! Two terms recur here. A *settlement* is the log entry that records the acks, nacks and skipped messages since the
//! last such entry. A *lane* is a partition's messages of one priority, with or without a delay.

mod accounting;
mod clock;
mod commands;
mod dead_letters;
mod delays;
mod delivering;
mod figures;
mod filter_changes;
mod gathering;
mod invariants;
mod opening;
mod proposing;
mod reading;
mod recalling;
mod reopening;
mod seeks;
mod sessions;
mod settlements;
mod transferring;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures::future::BoxFuture;
use quorate_consensus::{Leadership, Progress, ProposeError, RaftGroup};
use quorate_model::meta::numbered::Setting;
use quorate_model::partition::subscription::deliver::{
    BreakerState, DeliveryLimit, DeliverySettings, Dispatcher, Gauges, SessionId, WaiterId,
};
use quorate_model::partition::subscription::{Position, SubscriptionRejected};
use quorate_model::{ClusterMap, Offset, Reply, SubscriptionId, SubscriptionInfo};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};

use self::clock::Clock;
use self::delays::Delays;
use self::filter_changes::FilterNote;
use self::gathering::AckBatching;
use self::proposing::{SettlementGuard, confirmed};
use super::activity::ConsumerStats;
use super::filtering::Filtering;
use super::rate::Permits;
use super::records::Records;
use super::scanner::WaitRegistration;
use super::siblings::{Loan, Siblings};
use super::transfer::{Queue, StoredLeases};
use super::{DispatchCommand, PendingAck};
use crate::platform::background::report;
use crate::platform::error::ApiError;
use crate::platform::limits::{DISPATCH_COMMANDS_AT_ONCE, DISPATCH_READS_AT_ONCE};
use crate::platform::metrics::Metrics;
use crate::platform::metrics::deliveries::Latencies;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

pub(super) use self::proposing::ActorLock;

/// The inputs from which a dispatch actor is started.
pub(super) struct Actor {
    pub(super) group: RaftGroup,
    pub(super) partition: Partition,
    pub(super) subscription: SubscriptionId,
    /// The subscription's start offset, used if it has no state in this partition yet.
    pub(super) start: Offset,
    pub(super) commands: mpsc::Receiver<DispatchCommand>,
    pub(super) gauges: watch::Sender<Gauges>,
    pub(super) consumer_stats: ConsumerStats,
    pub(super) cluster: Arc<Cluster>,
    pub(super) actor_lock: ActorLock,
    pub(super) permits: Permits,
    pub(super) siblings: Arc<Siblings>,
    pub(super) stored_leases: StoredLeases,
    pub(super) has_kept_leases: Arc<AtomicBool>,
}

/// Why an actor ended. Its sessions then attach to the next actor, if there is one.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("this node doesn't lead the partition any more")]
    NotLeading,
    #[error("the subscription or its topic was deleted")]
    Deleted,
    #[error("no quorum answered in time")]
    NoQuorum,
    #[error("the settlement was refused: {0}")]
    Refused(String),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("reading: {}", .0.message())]
    Read(ApiError),
    #[error("a dead letter can't be published: {0}")]
    Letter(String),
    #[error("more messages were redriven than the partition remembers")]
    MissedRedrives,
    #[error("nobody needs it")]
    Unneeded,
    #[error("the leadership is transferred, or the node shuts down")]
    Transfer,
}

impl Actor {
    pub(super) async fn run(self) {
        let what = self.partition.label();
        let subscription = self.subscription;
        let draining = self.cluster.draining.clone();
        let end = match draining.run_until_cancelled(DispatchLoop::open(self)).await.unwrap_or(Err(End::Transfer)) {
            Ok(mut dispatch_loop) => match dispatch_loop.serve().await {
                End::Transfer => dispatch_loop.transfer_leases().await,
                end => end,
            },
            Err(end) => end,
        };
        debug!(partition = what, %subscription, why = %end, "dispatching ended");
        let result = if let End::Read(error) = end { Err(error) } else { Ok(()) };
        report(format_args!("{what} for subscription {subscription}"), &result);
    }
}

/// The state of a running dispatch actor.
struct DispatchLoop {
    /// Set while the partition's scanner watches the log on this actor's behalf.
    ///
    /// This field and `loan` must stand before `settlement_guard`. Fields are dropped in order, and both must have
    /// ended before the guard lets the subscription's next actor begin.
    waiting: Option<WaitRegistration>,
    loan: Loan,
    settlement_guard: SettlementGuard,
    group: RaftGroup,
    partition: Partition,
    subscription: SubscriptionId,
    /// This leader's term. Leases from other terms are invalid, unless they were transferred.
    term: u64,
    /// The subscription's generation. A seek raises it, which makes the ack ids of earlier deliveries invalid.
    generation: u32,
    /// The partition's seek count at the last check.
    seeks: u64,
    /// The partition's count of redriven messages when they were last passed to the dispatcher.
    redrives: u64,
    dispatcher: Dispatcher,
    records: Records,
    filtering: Filtering,
    filter_note: FilterNote,
    /// The redriven and failed messages of a route to which its condition hasn't been applied yet.
    unchecked_retries: Vec<Position>,
    sessions: sessions::Sessions,
    /// The sessions at other nodes that have been asked for credit, and haven't granted any yet.
    asked: BTreeSet<SessionId>,
    /// For each session that gets `Event::InFlight`, its number of messages in flight at the last check.
    in_flight: BTreeMap<SessionId, u64>,
    commands: mpsc::Receiver<DispatchCommand>,
    gauges: watch::Sender<Gauges>,
    /// The acks, nacks and extensions that wait for the dispatcher's answer.
    waiters: BTreeMap<WaiterId, PendingAck>,
    /// The cancellations that wait for their commit.
    cancellers: BTreeMap<WaiterId, oneshot::Sender<bool>>,
    last_waiter: u64,
    clock: Clock,
    progress: watch::Receiver<Progress>,
    leadership: watch::Receiver<Leadership>,
    map: watch::Receiver<Arc<ClusterMap>>,
    metrics: Arc<Metrics>,
    latencies: Latencies,
    consumer_stats: ConsumerStats,
    /// The settlement that is being proposed.
    proposed: Option<BoxFuture<'static, Result<Reply, End>>>,
    ack_batching: AckBatching,
    cluster: Arc<Cluster>,
    /// When delayed messages are due.
    delays: Delays,
    /// The work in progress on the outbox of dead letters, such as publishing the oldest letters.
    letter: Option<BoxFuture<'static, Result<(), End>>>,
    /// The number of the last dead letter, if the previous work on the outbox was an attempt to publish it.
    last_letter: Option<u32>,
    /// When to check for the next dead letter.
    letters_at: Option<Instant>,
    /// When to settle the skipped messages, if no settlement of an ack has included them by then.
    settle_all_at: Option<Instant>,
    log_start: Offset,
    /// For how many iterations in a row delivery has been put off to read higher-priority lanes first.
    higher_reads: usize,
    /// The partition's deletion count at the last check.
    deletions: u64,
    /// Whether the subscription's owner has lost a permission that delivering needs.
    is_stopped: bool,
    /// When to try a delivery again for which the node had no memory.
    memory_retry_at: Option<Instant>,
    /// When to read ahead again, after a read from the tier has failed.
    read_retry_at: Option<Instant>,
    /// When a message expires for which the filter fails, and which holds up the later ones.
    unblock_at: Option<Instant>,
    /// When to try again to deliver messages that couldn't be read from the tier.
    delivery_retry_at: Option<Instant>,
    /// Whether the last step delivered nothing, because a session had no memory.
    lacks_memory: bool,
    permits: Permits,
    /// When to publish the figures of the consumers.
    figures_at: Option<Instant>,
    siblings: Arc<Siblings>,
    /// The number of subscriptions in the partition at the last check.
    subscriptions: usize,
    /// The version of the cluster map from which the actor has last taken the subscription's settings.
    map_version: u64,
    stored_leases: StoredLeases,
    /// Set when the actor ends and leaves its leases to the next leader.
    has_kept_leases: Arc<AtomicBool>,
    /// Set while a transfer of leadership waits for this actor to end. The actor sends its command queue through it.
    transfer: Option<oneshot::Sender<Queue>>,
}

impl DispatchLoop {
    async fn serve(&mut self) -> End {
        self.recheck_retries();
        loop {
            if let Err(end) = self.run_once().await {
                return end;
            }
            debug_assert_eq!(self.check_invariants(), Ok(()));
        }
    }

    /// Runs one iteration: does all pending work, then waits for the next event.
    async fn run_once(&mut self) -> Result<(), End> {
        if self.transfer.is_some() || self.cluster.draining.is_cancelled() {
            return Err(End::Transfer);
        }
        self.stop_waiting();
        self.follow_seeks()?;

        let now_ms = self.clock.now_ms();
        let has_more_work = self.do_pending_work(now_ms).await?;

        let wake_at = self.next_timer(now_ms);
        if !has_more_work && self.read_retry_at.is_none() {
            self.wait_at_scanner();
        }
        self.handle_next_event(has_more_work, wake_at).await
    }

    /// Reads, delivers and settles as much as one iteration may. Returns whether more work may remain.
    async fn do_pending_work(&mut self, now_ms: u64) -> Result<bool, End> {
        self.follow_state();
        self.apply_prefetch_progress();
        let expired = self.dispatcher.expire(now_ms, || fastrand::u64(..));
        self.metrics.leases_lost(self.filtering.subscription(), "expired", expired);
        self.follow_recalls(now_ms);

        self.follow_lanes().await?;
        let mut more = self.read_ahead().await?;
        // Read higher-priority lanes before delivering from a lower one, as several may have new messages at once.
        // Commands are handled between reads, because each read may be slow.
        let waits = more && self.dispatcher.wants_higher() && self.higher_reads < DISPATCH_READS_AT_ONCE;
        self.higher_reads = if waits { self.higher_reads + 1 } else { 0 };

        self.report_ended_leases();
        more |= self.dispatcher.expire_ready(now_ms, self.clock.time_of_day_ms(), |it| self.group.is_deleted(it)) > 0;
        if !waits && self.check_retries().await? {
            // Delivering frees buffer space for more reads.
            more |= self.deliver().await?;
        }
        self.report_ended_leases();

        self.answer();
        self.settle();
        if !more && self.proposed.is_none() {
            self.dispatcher.set_expiring(false);
        }
        self.publish_dead_letters().await?;

        self.report_gauges();
        more |= self.report_consumers();
        Ok(more)
    }

    /// The earliest time at which the actor has work even if no event arrives.
    fn next_timer(&self, now_ms: u64) -> Option<Instant> {
        let due_at = self.dispatcher.next_due_ms(now_ms).map(|due_ms| self.clock.at(due_ms));
        // No timer while a dead letter is in flight: its result sets the next one.
        let letters_at = self.letters_at.filter(|_| self.letter.is_none());
        // No timer while a settlement is in flight either: its reply wakes the actor.
        let settle_at = self.ack_batching.until().or(self.settle_all_at).filter(|_| self.proposed.is_none());

        due_at
            .into_iter()
            .chain(settle_at)
            .chain(letters_at)
            .chain(self.due_at())
            .chain(self.memory_retry_at)
            .chain(self.read_retry_at)
            .chain(self.unblock_at)
            .chain(self.delivery_retry_at)
            .chain(self.figures_at)
            .min()
    }

    /// Waits for an event or for `wake_at`, and handles the event. With `has_more_work`, it doesn't wait, and only
    /// handles an event that has already arrived.
    async fn handle_next_event(&mut self, has_more_work: bool, wake_at: Option<Instant>) -> Result<(), End> {
        tokio::select! {
            biased;
            changed = self.leadership.changed() => {
                changed.map_err(|_| End::NotLeading)?;
                self.still_leading()?;
            }
            _ = self.map.changed() => self.follow_map()?,
            reply = finished(&mut self.proposed) => {
                self.proposed = None;
                self.ack_batching.committed(Instant::now());
                match reply? {
                    Reply::Subscription(Err(SubscriptionRejected::Moved { .. })) => self.reset()?,
                    reply => {
                        confirmed(reply)?;
                        self.dispatcher.confirmed();
                    }
                }
                // The settlement may have produced dead letters.
                self.letters_at.get_or_insert_with(Instant::now);
            }
            () = self.permits.granted() => {}
            released = self.delays.released() => released?,
            sent = finished(&mut self.letter) => {
                self.letter = None;
                self.letters_at = Some(self.letter_sent(sent)?);
            }
            command = self.commands.recv() => {
                let commands = with_queued(command.ok_or(End::Unneeded)?, &mut self.commands);
                commands.into_iter().for_each(|command| self.handle_command(command));
            }
            () = std::future::ready(()), if has_more_work => {}
            () = self.cluster.draining.cancelled() => {}
            changed = waiting::log_change(self.waiting.as_ref(), &mut self.progress) => changed?,
            () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
        }

        Ok(())
    }

    /// Publishes the dispatcher's counts, and logs when the circuit breaker opens or closes.
    fn report_gauges(&mut self) {
        let mut now = self.dispatcher.gauges();
        now.reached_limit = now.reached_limit.or(self.lacks_memory.then_some((DeliveryLimit::Memory, 0)));
        now.oldest_delivery_ms = now.oldest_delivery_ms.map(|ms| ms.saturating_add_signed(self.clock.step_ms()));
        if let BreakerState::Open { since_ms, .. } = &mut now.breaker {
            *since_ms = since_ms.saturating_add_signed(self.clock.step_ms());
        }

        let is_open = |gauges: Gauges| matches!(gauges.breaker, BreakerState::Open { .. });
        let subscription = self.filtering.subscription();
        let partition = &self.partition;
        match (is_open(self.gauges.send_replace(now)), is_open(now)) {
            (false, true) => warn!(subscription, partition = partition.label(), "circuit breaker opened"),
            (true, false) => info!(subscription, partition = partition.label(), "circuit breaker closed"),
            _ => {}
        }
    }

    fn still_leading(&mut self) -> Result<(), End> {
        let now = *self.leadership.borrow_and_update();
        if now.is_self && now.term == self.term { Ok(()) } else { Err(End::NotLeading) }
    }

    /// Takes the subscription's settings from a new cluster map.
    fn follow_map(&mut self) -> Result<(), End> {
        let map = Arc::clone(&self.map.borrow_and_update());
        self.map_version = map.version;
        let Some(info) = map.subscription_by_id(self.subscription) else {
            self.filtering.deleted();
            return Err(End::Deleted);
        };
        if self.filtering.follow(info, &map) {
            self.dispatcher.unblock();
            self.recheck_retries();
        }
        self.follow_filter();
        self.is_stopped = map.delivery_revoked(info).is_some();
        self.dispatcher.set_settings(rules(info, &map));
        self.permits.set_limit(map.setting(info.id, Setting::MaxDeliveriesPerSecond));
        let controls = map.controls(info.id);
        self.dispatcher.set_controls(controls.paused, controls.breaker, self.clock.now_ms());
        self.letters_at.get_or_insert_with(Instant::now);
        Ok(())
    }

    /// Updates the dispatcher from the replicated state: the subscription's part of the partition's limits, and the
    /// number of unsent dead letters. The dispatcher can't count the dead letters itself, because retention may remove
    /// a message before the settlement that makes it a dead letter commits.
    fn follow_state(&mut self) {
        let state = self.group.look(|machine| {
            let all = machine.subscriptions();
            Some((all.len(), self.loan.limits(all, self.dispatcher.used()), all.get(self.subscription)?.outbox().len()))
        });
        let Some((subscriptions, limits, dead_letters)) = state.flatten() else { return };
        self.subscriptions = subscriptions;
        self.dispatcher.set_limits(limits);
        self.dispatcher.set_dead_letters(dead_letters);
        self.dispatcher.review_given_up();
    }
}

fn rules(info: &SubscriptionInfo, map: &ClusterMap) -> DeliverySettings {
    // Nobody can consume a deleted dead-letter topic. So the attempts are unlimited, and messages stay in the
    // subscription, until the policy names another topic.
    let dead_letter = info.dead_letter.as_ref().filter(|policy| !map.catalog.is_retired(policy.topic));
    DeliverySettings {
        ack_deadline_ms: info.ack_deadline_ms,
        retry: info.retry.clone(),
        max_attempts: dead_letter.map(|policy| policy.max_attempts),
        ordered: info.ordered,
    }
}

/// Awaits the work in flight. Never resolves if there is none.
async fn finished<T>(work: &mut Option<BoxFuture<'static, T>>) -> T {
    match work {
        Some(work) => work.await,
        None => std::future::pending().await,
    }
}

/// Collects `first` and the commands queued behind it, up to the limit for one iteration.
fn with_queued<T>(first: T, commands: &mut mpsc::Receiver<T>) -> Vec<T> {
    std::iter::once(first)
        .chain(std::iter::from_fn(|| commands.try_recv().ok()))
        .take(DISPATCH_COMMANDS_AT_ONCE)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_beyond_the_limit_of_one_iteration_stay_queued() {
        let (sender, mut commands) = mpsc::channel(2 * DISPATCH_COMMANDS_AT_ONCE);
        (1..=DISPATCH_COMMANDS_AT_ONCE).for_each(|command| sender.try_send(command).expect("there is room"));
        assert_eq!(with_queued(0, &mut commands), Vec::from_iter(0..DISPATCH_COMMANDS_AT_ONCE));
        assert_eq!(commands.try_recv(), Ok(DISPATCH_COMMANDS_AT_ONCE));
    }
}
