//! Removes records before they reach a retention limit: settled messages of queues, replaced records of compacted
//! topics, and deleted messages (docs/design/rewrites.md and docs/design/retention.md).
//!
//! Once a second, a leader proposes the commands that are due in each partition. One worker per node copies the
//! partitions whose rewrite waits for nothing else.

mod abandoning;
mod confirming;
mod copying;
mod filtered;
mod finished;
mod freeing;
mod lags;
mod lane_offsets;
mod leftovers;
mod needed;
mod queue_plan;
mod queues;
mod rewrite_plan;
mod scan;
mod schedule;
mod survivors;
mod unhandled;
mod usage;
mod verifying;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::{GroupId, Offset, PartitionMachine, SubscriptionId, TopicId};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use self::abandoning::DeletedSearch;
use self::confirming::Confirmation;
use self::filtered::FilterSearch;
use self::finished::RecentlyUnfinished;
use self::lane_offsets::LaneOffsets;
use self::leftovers::LeftoverSearch;
use self::needed::DelayedSearch;
use self::usage::LaneSearch;
use super::engine::Blocker;
use crate::delivery::dispatch::Dispatch;
use crate::log::led_partition::LedPartition;
use crate::platform::background::{Background, attempt, is_failure, report_cause};
use crate::platform::error::ApiError;
use crate::platform::limits::{GROUPS_AT_ONCE, RETENTION_PERIOD};
use crate::routing::cluster::Cluster;

/// Timeout of the work for one partition in a period, so that a partition without a quorum delays no other.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of one node's cleanup.
struct Cleaner {
    cluster: Arc<Cluster>,
    dispatch: Arc<Dispatch>,
    bytes_per_second: u64,
    /// The partitions that are ready to be copied. The first is being copied.
    ready: Mutex<VecDeque<RaftGroup>>,
    has_ready: Notify,
    /// Whether a rewrite that frees a queue waits in `ready`. The running rewrite then pauses less.
    has_waiting_queue: AtomicBool,
    /// The state of each partition that this node leads, and that has cleanup work.
    states: Mutex<BTreeMap<GroupId, CleanupState>>,
}

/// The leader's cleanup state for one partition. It is dropped when the term ends.
#[derive(Clone, Default)]
struct CleanupState {
    term: u64,
    /// The search for the oldest needed message with a delay.
    needed: Option<DelayedSearch>,
    /// The search for all needed messages with a priority or a delay.
    lanes: Option<LaneSearch>,
    lane_offsets: LaneOffsets,
    /// For each subscription with a filter, the search for the unread messages that the filter doesn't match.
    unwanted: BTreeMap<SubscriptionId, FilterSearch>,
    confirmation: Option<Confirmation>,
    deleted_search: Option<Box<DeletedSearch>>,
    leftover_search: Option<LeftoverSearch>,
    recently_unfinished: RecentlyUnfinished,
    /// The subscription in which redrives mark the dead letters that they have sent again. It is no consumer, so its
    /// deletion abandons no job.
    redrive_marks: Option<SubscriptionId>,
    /// The latest time at which the topic may have become a queue. It is set once the leader has made sure that no
    /// announcement is older.
    queue_since_ms: Option<u64>,
    /// When the leader last began a rewrite that frees a queue.
    freed: Option<Instant>,
    /// The bytes of unneeded messages that stayed in the last period, because the topic allows no rewrite.
    held_bytes: u64,
    /// When the leader last warned of unhandled messages.
    warned: Option<Instant>,
    /// When the leader last closed a log segment of a queue.
    closed: Option<Instant>,
    /// Since when an erasure or a deletion has waited for a compaction.
    urgent_since: Option<Instant>,
    /// Whether the leader has aborted a compaction for an erasure or a deletion, so that the next rewrite does none.
    skips_compaction: bool,
    /// The generation and the cursor of the rewrite by which an importer replaces the log, and since when both are
    /// unchanged.
    replaced: Option<((u64, Offset), Instant)>,
    /// The size of the copies that the last attempt at a rewrite would have written, if a disk lacked the space for
    /// them.
    lacks_bytes: Option<u64>,
}

pub(crate) fn start(tasks: &Background, dispatch: &Arc<Dispatch>, bytes_per_second: u64) {
    let cleaner = Arc::new(Cleaner {
        cluster: Arc::clone(&dispatch.cluster),
        dispatch: Arc::clone(dispatch),
        bytes_per_second,
        ready: Mutex::default(),
        has_ready: Notify::new(),
        has_waiting_queue: AtomicBool::new(false),
        states: Mutex::default(),
    });
    tasks.every("cleanup", RETENTION_PERIOD, Arc::clone(&cleaner), |cleaner, (): &mut ()| Box::pin(cleaner.schedule()));
    tasks.spawn("rewrite", Arc::clone(&cleaner), async |cleaner| cleaner.copy().await);
    tasks.every("lane_cleanup", 10 * RETENTION_PERIOD, cleaner, |cleaner, swept| Box::pin(cleaner.sweep_lanes(swept)));
}

impl Cleaner {
    /// One pass over the partitions: updates the limits of queues, and visits each led partition that has cleanup work.
    async fn schedule(&self) -> Result<(), ApiError> {
        let recording: BTreeSet<TopicId> = self.cluster.map.current().recording_topics().collect();

        let mut groups = self.cluster.router.groups().list();
        groups.retain(|group| {
            let Some(partition) = LedPartition::of(&self.cluster, group) else { return false };
            self.cluster.cleanup.set_queue_limits(group, &partition.map);
            group.leadership().is_self && (recording.contains(&partition.id.topic) || partition.has_work())
        });
        groups.sort_by_key(RaftGroup::id);

        let has_work = |id| groups.binary_search_by_key(&id, RaftGroup::id).is_ok();
        self.states.lock().retain(|id, _| has_work(*id));
        self.cluster.cleanup.retain(has_work);

        stream::iter(&groups)
            .for_each_concurrent(GROUPS_AT_ONCE, |group| Box::pin(self.visit(group, &recording)))
            .await;
        Ok(())
    }

    /// Proposes what is due in one partition. A failure is retried in the next period, by the leader at that time.
    async fn visit(&self, group: &RaftGroup, recording: &BTreeSet<TopicId>) {
        let Some(led) = LedPartition::of(&self.cluster, group) else { return };
        let term = group.leadership().term;
        let known = self.states.lock().get(&group.id()).filter(|it| it.term == term).cloned();
        let mut state = known.unwrap_or(CleanupState { term, ..CleanupState::default() });

        let work = async {
            // The topic may have become a queue since `recording` was collected.
            led.keep_record(recording.contains(&led.id.topic) || led.map.starts_at_unhandled(led.id.topic)).await?;
            led.confirm_record(&mut state).await?;
            led.abandon_jobs(&mut state).await?;
            if led.map.cleanup(led.id.topic).is_queue {
                led.renew_announcements(&mut state).await?;
            } else {
                state.queue_since_ms = None;
                led.review_dead_letters(&mut state).await?;
            }
            let of_queue = led.free_settled(&mut state).await?;
            led.expire_oldest(&self.dispatch, of_queue.as_ref())?;
            led.drop_error_texts().await?;
            let blocker = self.advance_rewrite(&led, &mut state).await?.or(of_queue);
            self.cluster.cleanup.update(group.id(), |work| work.block(blocker));
            Ok(())
        };
        let limited = timeout(PARTITION_TIMEOUT, work).map(|it| it.unwrap_or_else(|_| Err(led.timed_out())));
        attempt(&led, 2 * PARTITION_TIMEOUT, Box::pin(limited)).await;

        let mut states = self.states.lock();
        // The worker that copies may have set `lacks_bytes` during this visit, and that value must not be overwritten.
        let noted = states.get(&group.id()).filter(|it| it.term == term).and_then(|it| it.lacks_bytes);
        states.insert(group.id(), CleanupState { lacks_bytes: noted, ..state });
    }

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
    fn has_work(&self) -> bool {
        let cleanup = self.map.cleanup(self.id.topic);
        let requests = self.map.rewrite_requests(self.id.topic, self.group.id());
        cleanup.acknowledged_ms.is_some()
            || cleanup.compacts
            || self.has_to_track_staged()
            || self.look(|it| {
                it.rewrites().running.is_some()
                    || it.jobs().handled.is_some()
                    || it.has_ranges_to_free()
                    || requests.is_beyond(it.rewrites().fulfilled)
            })
    }
}
