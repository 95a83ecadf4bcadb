//! Runs the rewrites of the partitions that this node leads (docs/design/rewrites.md). A *rewrite* removes messages
//! from the middle of a log: it copies the others to a new log, and drops the old one.
//!
//! Once a second, the retention task has each partition take its next step. One worker per node copies the partitions
//! whose rewrite waits for nothing else.

mod copying;
mod lags;
mod leftovers;
mod rewrite_plan;
mod scan;
mod schedule;
mod survivors;
mod verifying;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::{GroupId, Offset, PartitionMachine};
use tokio::sync::Notify;
use tokio::time::Instant;

pub(crate) use self::copying::SURVIVOR_OVERHEAD_BYTES;
use self::leftovers::LeftoverSearch;
use crate::delivery::dispatch::Dispatch;
use crate::delivery::owed::{Holder, OwedByAll};
use crate::features::retention::engine::Blocker;
use crate::log::led_partition::LedPartition;
use crate::platform::background::{Background, attempt, is_failure, report_cause};
use crate::platform::error::ApiError;
use crate::platform::limits::RETENTION_PERIOD;
use crate::routing::cluster::Cluster;

/// The state of one node's rewrites.
pub(crate) struct Rewriter {
    cluster: Arc<Cluster>,
    dispatch: Arc<Dispatch>,
    bytes_per_second: u64,
    /// The partitions that are ready to be copied. The first is being copied.
    ready: Mutex<VecDeque<RaftGroup>>,
    has_ready: Notify,
    /// Whether a rewrite that frees a queue waits in `ready`. The running rewrite then pauses less.
    has_waiting_queue: AtomicBool,
}

/// A leader's state for one partition's rewrites. It is dropped when the term ends.
#[derive(Default)]
pub(crate) struct RewriteState {
    leftover_search: Option<LeftoverSearch>,
    /// Since when an erasure or a deletion has waited for a compaction.
    urgent_since: Option<Instant>,
    /// Whether the leader has aborted a compaction for an erasure or a deletion, so that the next rewrite does none.
    skips_compaction: bool,
    /// The generation and the cursor of the rewrite by which an importer replaces the log, and since when both are
    /// unchanged.
    replaced: Option<((u64, Offset), Instant)>,
}

pub(crate) fn start(tasks: &Background, dispatch: &Arc<Dispatch>, bytes_per_second: u64) -> Arc<Rewriter> {
    let rewriter = Arc::new(Rewriter {
        cluster: Arc::clone(&dispatch.cluster),
        dispatch: Arc::clone(dispatch),
        bytes_per_second,
        ready: Mutex::default(),
        has_ready: Notify::new(),
        has_waiting_queue: AtomicBool::new(false),
    });
    tasks.spawn("rewrite", Arc::clone(&rewriter), async |rewriter| rewriter.copy().await);
    tasks.every("lane_cleanup", 10 * RETENTION_PERIOD, Arc::clone(&rewriter), |rewriter, swept| {
        Box::pin(rewriter.sweep_lanes(swept))
    });
    rewriter
}

impl Rewriter {
    /// Queues a partition for the worker that copies. Returns a blocker if another partition comes first.
    fn enqueue(&self, group: &RaftGroup) -> Option<Blocker> {
        let frees = group.look(|machine| machine.jobs().freeing.is_some()) == Some(true);
        let mut ready = self.ready.lock();
        let position = ready.iter().position(|it| it.id() == group.id()).unwrap_or_else(|| {
            ready.push_back(group.clone());
            self.has_ready.notify_one();
            ready.len() - 1
        });
        self.has_waiting_queue.fetch_or(frees && position > 0, Ordering::Relaxed);
        (position > 0).then_some(Blocker::Turn)
    }

    /// The node's worker for rewrites. It copies the ready partitions, one after another.
    async fn copy(&self) {
        loop {
            let Some(group) = self.ready.lock().front().cloned() else {
                self.has_ready.notified().await;
                continue;
            };
            if let Some(led) = LedPartition::of(&self.cluster, &group) {
                let rewrite = self.rewrite(&led).inspect(|result| {
                    let cause = result.as_ref().err().filter(|error| is_failure(error)).map(ApiError::message);
                    self.cluster.cleanup.update(group.id(), |work| work.fail(cause));
                });
                // A rewrite takes as long as its limit on bytes per second requires.
                attempt(&led, Duration::MAX, Box::pin(rewrite)).await;
            }
            self.cluster.cleanup.update(group.id(), |work| work.step = None);
            self.ready.lock().pop_front();
            // If a queue still waits for its turn, `enqueue` sets the flag again in the next period.
            self.has_waiting_queue.store(false, Ordering::Relaxed);
        }
    }

    /// After each rewrite, deletes the rows that removed messages have left in the index of priorities and delays.
    /// Every replica does this by itself. `swept` has, for each replica, the generation of the last rewrite that was
    /// swept.
    async fn sweep_lanes(&self, swept: &mut BTreeMap<GroupId, u64>) -> Result<(), ApiError> {
        let before = std::mem::take(swept);
        for group in self.cluster.router.groups().list() {
            // A replacement may add the rows of messages that the present log lacks.
            if group.look(PartitionMachine::is_being_replaced) == Some(true) {
                continue;
            }
            let generation = group.generation();
            if generation > 0 && before.get(&group.id()) != Some(&generation) {
                let failure = group.delete_unused_lane_rows().await.err().map(|error| error.to_string());
                report_cause(&format_args!("group {}", group.id()), failure.as_deref());
                if failure.is_some() {
                    continue;
                }
            }
            swept.insert(group.id(), generation);
        }
        Ok(())
    }
}

impl LedPartition<'_> {
    /// Whether a rewrite is running, or may be due.
    pub(crate) fn may_rewrite(&self) -> bool {
        let requests = self.map.rewrite_requests(self.id.topic, self.group.id());
        self.map.cleanup(self.id.topic).compacts
            || self.has_to_track_staged()
            || self.look(|machine| {
                let rewrites = machine.rewrites();
                rewrites.running.is_some() || machine.has_ranges_to_free() || requests.is_beyond(rewrites.fulfilled)
            })
    }

    /// The *settled offset*, before which nothing is owed, and what keeps the message there from being removed.
    pub(crate) fn settled(&self, owed: &OwedByAll) -> (Offset, Option<Blocker>) {
        match owed.first() {
            Some((first, Holder::Subscription(name))) => (first, Some(Blocker::Subscription(name.clone()))),
            Some((first, Holder::Snapshot(name))) => (first, Some(Blocker::Snapshot(name.clone()))),
            None => {
                let is_open = self.look(|machine| machine.stable_offset() < machine.next_offset());
                (owed.end, is_open.then_some(Blocker::Transaction))
            }
        }
    }
}
