//! Moves older messages to the tier, and keeps its objects in step with retention and erasure (docs/design/tier.md).
//!
//! Each led partition with a tier has one worker per term, which takes its steps one after another.
//!
//! The *tier* is the object store that holds older messages in place of the nodes' disks. A partition's *manifest* is
//! the file in that store which lists its objects.

mod check_budget;
mod checking;
pub(crate) mod deleted;
mod moving;
mod objects;
mod unused;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_consensus::RaftGroup;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::tier::manifest::{Manifest, ObjectName};
use quorate_model::partition::tier::{Tier, TierStep};
use quorate_model::{ClusterId, Offset, PartitionCommand, Reason};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::MissedTickBehavior;

use self::check_budget::CheckBudget;
use self::checking::Checks;
use super::engine::TierStore;
use super::engine::status::TierBlocker;
use crate::log::led_partition::LedPartition;
use crate::platform::background::{Background, Pauses, attempt, report};
use crate::platform::error::ApiError;
use crate::platform::limits::{RETENTION_PERIOD, RETENTION_PROPOSAL_TIME};
use crate::platform::rate_limiter::RateLimiter;
use crate::routing::cluster::Cluster;

pub(crate) use self::moving::closing_for_size;

/// The longest pause after repeated failures.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(15);

/// The state that a node's workers share.
struct Tiering {
    cluster: Arc<Cluster>,
    /// Limits the concurrent uploads and checks, because each holds a whole object in memory.
    objects_in_memory: Semaphore,
    rate_limiter: Mutex<RateLimiter>,
    /// The number of workers, which share the budget for checks.
    workers: AtomicUsize,
    check_budget: parking_lot::Mutex<CheckBudget>,
}

/// One pass of a partition's worker.
struct TierPass<'a> {
    node: &'a Tiering,
    tier: &'a TierStore,
    cluster: ClusterId,
    led: LedPartition<'a>,
    term: u64,
}

/// The state of a worker between its passes.
#[derive(Default)]
struct WorkerState {
    /// Whether the worker has passed a read barrier in its term.
    has_barrier: bool,
    /// The number of the manifest's ranges without records when the partition last recomputed its counts of messages.
    absent_ranges: usize,
    checks: Checks,
}

/// The reason why a step didn't finish.
enum Unfinished {
    Blocked(TierBlocker),
    /// The log or its leader has changed during the step. The next pass starts over, without reporting a blocker.
    Interrupted(ApiError),
}

impl From<TierBlocker> for Unfinished {
    fn from(blocker: TierBlocker) -> Self {
        Self::Blocked(blocker)
    }
}

impl From<ApiError> for Unfinished {
    fn from(error: ApiError) -> Self {
        match error.reason() {
            Reason::TierUnavailable | Reason::CorruptLog | Reason::Internal => {
                TierBlocker::Store(error.message().to_owned()).into()
            }
            _ => Self::Interrupted(error),
        }
    }
}

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>) {
    let (uploads, rate) =
        cluster.tier.as_ref().map_or((1, 0), |it| (it.limits.uploads, it.limits.upload_bytes_per_second));
    let check_bytes_per_day = cluster.tier.as_ref().map_or(0, |it| it.limits.check_bytes_per_day);
    let node = Tiering {
        cluster: Arc::clone(cluster),
        objects_in_memory: Semaphore::new(uploads),
        rate_limiter: Mutex::new(RateLimiter::new(rate)),
        workers: AtomicUsize::new(0),
        check_budget: parking_lot::Mutex::new(CheckBudget::new(check_bytes_per_day, tokio::time::Instant::now())),
    };
    tasks.spawn("tiering", Arc::new(node), async |node| node.run_workers().await);
    deleted::start(tasks, cluster);
}

impl Tiering {
    async fn run_workers(&self) {
        let mut workers = FuturesUnordered::new();
        let mut running = BTreeSet::new();
        let mut period = tokio::time::interval(RETENTION_PERIOD);
        period.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = period.tick() => {}
                Some(ended) = workers.next() => {
                    running.remove(&ended);
                    self.cluster.cleanup.tiers.remove(ended);
                    continue;
                }
            }
            for group in self.cluster.router.groups().list() {
                if self.with_tier(&group).is_some() && running.insert(group.id()) {
                    workers.push(async move {
                        // `attempt` catches a panic, so that it ends only this worker. The other workers must not be
                        // cancelled within a call of the store.
                        attempt("", Duration::MAX, Box::pin(self.work(&group).map(Ok))).await;
                        group.id()
                    });
                }
            }
            self.workers.store(running.len(), Ordering::Relaxed);
            self.cluster.tier.iter().for_each(|tier| tier.suspects().retain(|group, _| running.contains(group)));
        }
    }

    /// The partition, if this node leads it, and it has a tier or should get one.
    fn with_tier<'a>(&'a self, group: &'a RaftGroup) -> Option<LedPartition<'a>> {
        let led = group.leadership().is_self.then(|| LedPartition::of(&self.cluster, group))??;
        (led.map.local_retention(led.id.topic).is_some() || led.look(|it| it.tier().is_used())).then_some(led)
    }

    /// Runs the passes of one partition until the leader's term ends. A call of the store is never cancelled, because a
    /// cancelled upload could still create its object later.
    async fn work(&self, group: &RaftGroup) {
        let term = group.leadership().term;
        let mut worker = WorkerState::default();
        let mut pauses = Pauses::new(RETENTION_PERIOD..RETRY_PAUSE_MAX);
        while let Some(led) = self.with_tier(group).filter(|_| group.leadership().term == term) {
            let label = led.label();
            let outcome = match self.cluster.tier.as_deref().zip(led.map.id) {
                Some((tier, cluster)) => TierPass { node: self, tier, cluster, led, term }.run(&mut worker).await,
                None => without_store(&led).await,
            };

            let has_failed = matches!(
                outcome,
                Err(Unfinished::Blocked(
                    TierBlocker::Store(_) | TierBlocker::Configuration(_) | TierBlocker::Priority(_)
                ))
            );
            if !has_failed {
                pauses.reset();
            }
            let pause = pauses.next_pause();

            // A blocker has its own finding and alert, so it isn't reported as a failure of the task.
            let blocker = match outcome {
                Ok(()) => Ok(None),
                Err(Unfinished::Blocked(blocker)) => Ok(Some(blocker)),
                Err(Unfinished::Interrupted(error)) => Err(error),
            };
            report(label, &blocker);
            if let Ok(blocker) = blocker {
                self.cluster.cleanup.tiers.block(group.id(), blocker);
            }

            _ = tokio::time::timeout(pause, group.watch_leadership().wait_for(|now| now.term != term)).await;
        }
    }
}

/// The pass of a node without `tier.store`. A partition whose objects have all expired needs no store, and must not
/// block an erasure.
async fn without_store(led: &LedPartition<'_>) -> Result<(), Unfinished> {
    let state = led.look(|it| it.tier().clone());
    let erasure = led.map.rewrite_requests(led.id.topic, led.group.id()).erasure;
    if state.is_used() && state.manifest.is_none() && erasure > state.erased {
        let step = TierStep::Cleaned { expected: state.version, generation: 0, erasure };
        led.propose(CleanupStep::Tier(step)).await.map_err(Unfinished::Interrupted)?;
    } else if state.manifest.is_some() || led.map.local_retention(led.id.topic).is_some() {
        return Err(TierBlocker::Configuration(format!("node {} has no tier.store", led.cluster.node)).into());
    }
    Ok(())
}

impl TierPass<'_> {
    async fn run(&self, worker: &mut WorkerState) -> Result<(), Unfinished> {
        if !worker.has_barrier {
            // A new leader's state may lack committed entries until it has passed a read barrier.
            self.led.read_barrier().await?;
            worker.has_barrier = true;
        }
        // A damaged object may fail one of these steps, and must not stop the other steps.
        let cleaned = Box::pin(self.clean()).await;
        let moved = Box::pin(self.move_due(worker)).await;
        let maintained = Box::pin(self.maintain(worker)).await;
        let checked = Box::pin(self.check_if_due(&mut worker.checks)).await;
        cleaned.and(maintained).and(checked).and(moved)
    }

    /// Loads the manifest, and has the partition recompute its counts of messages if the manifest's gaps have changed.
    /// Keeps the manifest short, by dropping expired objects and merging small objects.
    async fn maintain(&self, worker: &mut WorkerState) -> Result<(), Unfinished> {
        let (version, manifest) = self.manifest().await?;
        if manifest.absent.len() != worker.absent_ranges {
            // A partition recomputes its counts whenever it applies an entry. A trim to offset 0 is an entry that
            // changes nothing else.
            let submitted = self.led.group.submit(PartitionCommand::TrimTo { offset: Offset::ZERO }.encode()).await;
            worker.absent_ranges = if submitted.is_ok() { manifest.absent.len() } else { usize::MAX };
        }
        if manifest.objects_from(self.log_start()).len() as u64 != self.state().manifest.map_or(0, |it| it.objects) {
            return self.commit(version, Manifest::clone(&manifest)).await;
        }
        if worker.checks.damaged.is_empty() { self.merge_small_objects(version, &manifest).await } else { Ok(()) }
    }

    fn state(&self) -> Tier {
        self.led.look(|it| it.tier().clone())
    }

    fn log_start(&self) -> Offset {
        self.led.look(quorate_model::PartitionMachine::log_start)
    }

    /// The tier's version and its manifest. A manifest whose objects have all expired isn't read, because it may be
    /// lost, and nothing needs it. An empty manifest is returned instead.
    async fn manifest(&self) -> Result<(u64, Arc<Manifest>), Unfinished> {
        let state = self.state();
        let records = self.led.group.records();
        // The log's readers switch to a new manifest a moment after the state machine has, so the versions are
        // compared.
        let is_current = || records.tier_version() == state.version;
        let was_current = is_current();
        let read = if state.end() > self.log_start() { records.manifest().await } else { Ok(Arc::default()) };
        let manifest = read.map_err(|error| ApiError::from_read(error.into(), &self.led.label()))?;
        if was_current && is_current() { Ok((state.version, manifest)) } else { Err(self.interrupted()) }
    }

    fn new_name(&self, version: u64) -> ObjectName {
        ObjectName { cluster: self.cluster, group: self.led.group.id(), version, token: fastrand::u64(..) }
    }

    fn interrupted(&self) -> Unfinished {
        Unfinished::Interrupted(ApiError::no_leader(&self.led.label()))
    }

    /// Fails unless this node still leads in the pass's term. In a later term, a snapshot may have replaced the log
    /// that was read.
    fn check_term(&self) -> Result<(), Unfinished> {
        let now = self.led.group.leadership();
        if now.is_self && now.term == self.term { Ok(()) } else { Err(self.interrupted()) }
    }

    async fn propose_retention(&self, command: PartitionCommand) -> Result<(), Unfinished> {
        let reply = tokio::time::timeout(RETENTION_PROPOSAL_TIME, self.led.group.propose(command.encode())).await;
        reply.ok().and_then(Result::ok).map(drop).ok_or_else(|| self.interrupted())
    }

    async fn propose(&self, step: TierStep) -> Result<(), Unfinished> {
        self.check_term()?;
        self.led.propose(CleanupStep::Tier(step)).await.map_err(Unfinished::Interrupted)
    }
}
