//! Starts a dispatch actor: waits until it may deliver, and builds its state from the partition's replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_consensus::{Leadership, Progress, RaftGroup};
use quorate_model::meta::catalog::Kind;
use quorate_model::meta::numbered::Setting;
use quorate_model::partition::subscription::deliver::Dispatcher;
use quorate_model::{ClusterMap, Offset, SubscriptionId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::clock::Clock;
use super::delays::Delays;
use super::filter_changes::FilterNote;
use super::gathering::AckBatching;
use super::proposing::{SettlementGuard, propose};
use super::sessions::Sessions;
use super::{Actor, DispatchLoop, End, seeks};
use crate::delivery::dispatch::filtering::Filtering;
use crate::delivery::dispatch::records::Records;
use crate::platform::limits::{CLOCK_SYNC_TIMEOUT, TIME_POLL};
use crate::platform::metrics::deliveries::Latencies;
use crate::routing::cluster::Cluster;

/// The fields of a new [`DispatchLoop`] that depend on the cluster map or on the replicated state.
struct InitialState {
    map_version: u64,
    generation: u32,
    seeks: u64,
    redrives: u64,
    log_start: Offset,
    is_stopped: bool,
    records: Records,
    filtering: Filtering,
    clock: Clock,
    dispatcher: Dispatcher,
    latencies: Latencies,
}

impl DispatchLoop {
    /// Waits until the subscription's previous actor has ended and all earlier settlements are applied, and returns
    /// an actor that is ready to serve.
    pub(super) async fn open(mut actor: Actor) -> Result<Self, End> {
        let map = actor.cluster.map.watch();
        let settlement_guard = actor.actor_lock.clone().enter().await;
        let leadership = actor.group.watch_leadership();
        let progress = actor.group.progress();

        begin_subscription(&actor.cluster, &actor.group, actor.subscription, actor.start).await?;
        wait_for_agreed_time(&actor.cluster).await;
        if !leadership.borrow().is_self || leadership.borrow().term != actor.siblings.term {
            return Err(End::NotLeading);
        }

        let initial = InitialState::read(&mut actor, &map, &progress)?;
        Ok(Self::new(actor, initial, settlement_guard, map, leadership, progress))
    }

    #[expect(clippy::too_many_lines, reason = "a flat table of the fields and their first values")]
    fn new(
        actor: Actor,
        initial: InitialState,
        settlement_guard: SettlementGuard,
        map: watch::Receiver<Arc<ClusterMap>>,
        leadership: watch::Receiver<Leadership>,
        progress: watch::Receiver<Progress>,
    ) -> Self {
        Self {
            stored_leases: actor.stored_leases,
            has_kept_leases: actor.has_kept_leases,
            transfer: None,
            waiting: None,
            loan: actor.siblings.loan(actor.subscription),
            term: actor.siblings.term,
            siblings: actor.siblings,
            subscriptions: 0,
            map_version: initial.map_version,
            permits: actor.permits,
            figures_at: None,
            settlement_guard,
            generation: initial.generation,
            seeks: initial.seeks,
            redrives: initial.redrives,
            latencies: initial.latencies,
            consumer_stats: actor.consumer_stats,
            dispatcher: initial.dispatcher,
            records: initial.records,
            filtering: initial.filtering,
            filter_note: FilterNote::Check,
            unchecked_retries: Vec::new(),
            group: actor.group,
            partition: actor.partition,
            subscription: actor.subscription,
            sessions: Sessions::default(),
            asked: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            commands: actor.commands,
            gauges: actor.gauges,
            waiters: BTreeMap::new(),
            cancellers: BTreeMap::new(),
            last_waiter: 0,
            clock: initial.clock,
            log_start: initial.log_start,
            higher_reads: 0,
            deletions: 0,
            is_stopped: initial.is_stopped,
            memory_retry_at: None,
            lacks_memory: false,
            progress,
            leadership,
            map,
            metrics: Arc::clone(&actor.cluster.metrics),
            proposed: None,
            ack_batching: AckBatching::default(),
            delays: Delays::default(),
            cluster: actor.cluster,
            letter: None,
            read_retry_at: None,
            unblock_at: None,
            delivery_retry_at: None,
            last_letter: None,
            letters_at: Some(Instant::now()),
            settle_all_at: None,
        }
    }
}

impl InitialState {
    /// Reads the subscription's settings and state. Also takes the leases that the previous leader has sent, and sets
    /// the actor's rate limit.
    fn read(
        actor: &mut Actor,
        map: &watch::Receiver<Arc<ClusterMap>>,
        progress: &watch::Receiver<Progress>,
    ) -> Result<Self, End> {
        let subscription = actor.subscription;
        let map_version = map.borrow().version;
        let info = map.borrow().subscription_by_id(subscription).cloned().ok_or(End::Deleted)?;

        // The count of seeks is read before the subscription's state, so that a concurrent seek is seen twice rather
        // than missed.
        let seeks = progress.borrow().seeks;
        let (state, redrives) = seeks::state(&actor.group, subscription)?;
        let log_start = progress.borrow().log_start;

        let is_stopped = map.borrow().delivery_revoked(&info).is_some();
        // A subscription of Google's Pub/Sub API takes the time of a Kafka record's append as its publish time; see
        // `Records::new`. Such a subscription is recognised by its document in the cluster map's catalog, where the
        // Pub/Sub front end stores its own settings. No other subscription has one.
        let uses_append_time = map.borrow().catalog.get(Kind::Subscription, info.name.as_str()).is_some();
        let records = actor.siblings.records(uses_append_time);
        let filtering =
            Filtering::of(&info, &map.borrow(), actor.partition.clone(), Arc::clone(&actor.cluster.metrics));

        let clock = Clock::new(Arc::clone(&actor.cluster.env));
        let mut dispatcher = seeks::dispatcher(&info, &map.borrow(), &state, clock.now_ms());
        if let Some(leases) = actor.stored_leases.take(actor.group.id(), actor.siblings.term, subscription) {
            dispatcher.continue_leases(leases, clock.now_ms());
        }
        actor.permits.set_limit(map.borrow().setting(subscription, Setting::MaxDeliveriesPerSecond));

        Ok(Self {
            map_version,
            generation: state.generation(),
            seeks,
            redrives,
            log_start,
            is_stopped,
            records,
            filtering,
            clock,
            dispatcher,
            latencies: actor.cluster.metrics.deliveries.latencies(info.name.as_str()),
        })
    }
}

/// Commits the actor's first log entry, which creates the subscription's state in the partition if it has none.
async fn begin_subscription(
    cluster: &Cluster,
    group: &RaftGroup,
    subscription: SubscriptionId,
    start: Offset,
) -> Result<(), End> {
    // A late ack must not give a deleted subscription a new state, in which all its messages would be unsettled.
    if cluster.map.current().has_ended(subscription) {
        return Err(End::Deleted);
    }

    // Apply all earlier settlements before delivering: those of earlier leaders, and those that an earlier actor left
    // uncommitted. Only the commit of a later log entry proves that they are applied. A read barrier doesn't wait for
    // uncommitted entries.
    propose(group.clone(), cluster.router.begin_subscription(&cluster.map.current(), subscription, start)).await?;
    Ok(())
}

/// Waits for the clock readings of other nodes, because a clock that runs ahead would release delayed messages early.
/// After [`CLOCK_SYNC_TIMEOUT`], the actor uses the local clock.
async fn wait_for_agreed_time(cluster: &Cluster) {
    let knows_time = async {
        while cluster.env.is_time_uncertain() {
            sleep(TIME_POLL).await;
        }
    };
    let _ = timeout(CLOCK_SYNC_TIMEOUT, knows_time).await;
}
