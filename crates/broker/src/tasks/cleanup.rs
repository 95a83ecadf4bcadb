//! Removes records before they reach a retention limit: settled messages of queues, replaced records of compacted
//! topics, and deleted messages (ADRs 0089 and 0090).
//!
//! Once a second, a leader proposes the commands that are due in each partition. One worker per node copies the
//! partitions whose rewrite waits for nothing else.

mod copying;
mod filtered;
mod needed;
mod queues;
mod scan;
mod schedule;
mod survivors;
mod verifying;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::level::CLEANUP_LEVEL;
use quorate_model::{GroupId, SubscriptionId};
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tracing::debug;

use self::filtered::Unwanted;
use self::needed::Needed;
use super::led::Led;
use crate::error::ApiError;
use crate::limits::{GROUPS_AT_ONCE, RETENTION_PERIOD};
use crate::routing::cleanup_status::Blocker;
use crate::routing::cluster::Cluster;

/// Timeout of the work for one partition in a period, so that a partition without a quorum delays no other.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of one node's cleanup.
struct Cleaner {
    cluster: Arc<Cluster>,
    bytes_per_second: u64,
    /// The partitions that are ready to be copied. The first is being copied.
    ready: Mutex<VecDeque<RaftGroup>>,
    has_ready: Notify,
    /// Only for partitions that this node leads, and that have cleanup work.
    memories: Mutex<BTreeMap<GroupId, Memory>>,
}

/// The leader's cleanup state for one partition. It is dropped when the term ends.
#[derive(Clone, Default)]
struct Memory {
    term: u64,
    needed: Option<Needed>,
    unwanted: BTreeMap<SubscriptionId, Unwanted>,
    /// When it last closed a log segment of a queue.
    closed: Option<Instant>,
    /// Since when an erasure or a deletion has waited for a compaction.
    urgent_since: Option<Instant>,
    /// Whether it has given up that compaction, so that the next rewrite does none.
    skips_compaction: bool,
    /// The bytes of copies for which a disk had no space.
    lacks_bytes: Option<u64>,
}

/// Runs for as long as the node does.
pub(crate) async fn run(cluster: Arc<Cluster>, bytes_per_second: u64) {
    let (ready, has_ready, memories) = Default::default();
    let cleaner = Cleaner { cluster, bytes_per_second, ready, has_ready, memories };
    tokio::join!(Box::pin(cleaner.schedule()), Box::pin(cleaner.copy()), Box::pin(cleaner.sweep_lanes()));
}

impl Cleaner {
    async fn schedule(&self) {
        let mut period = tokio::time::interval(RETENTION_PERIOD);
        period.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            period.tick().await;
            if self.cluster.router.groups().level() < CLEANUP_LEVEL {
                continue;
            }
            let mut groups = self.cluster.router.groups().list();
            groups.retain(|group| {
                let Some(partition) = Led::of(&self.cluster, group) else { return false };
                self.cluster.cleanup.set_queue_limits(group, &partition.map);
                group.leadership().is_self && partition.has_work()
            });
            groups.sort_by_key(RaftGroup::id);
            let has_work = |id| groups.binary_search_by_key(&id, RaftGroup::id).is_ok();
            self.memories.lock().retain(|id, _| has_work(*id));
            self.cluster.cleanup.retain(has_work);
            stream::iter(&groups).for_each_concurrent(GROUPS_AT_ONCE, |group| Box::pin(self.visit(group))).await;
        }
    }

    /// Proposes what is due in one partition. A failure is retried in the next period, by the leader at that time.
    async fn visit(&self, group: &RaftGroup) {
        let Some(led) = Led::of(&self.cluster, group) else { return };
        let term = group.leadership().term;
        let known = self.memories.lock().get(&group.id()).filter(|it| it.term == term).cloned();
        let mut memory = known.unwrap_or(Memory { term, ..Memory::default() });
        let work = async {
            let of_queue = led.free_settled(&mut memory).await?;
            Ok::<_, ApiError>(self.advance_rewrite(&led, &mut memory).await?.or(of_queue))
        };
        match timeout(PARTITION_TIMEOUT, work).await {
            Ok(Ok(blocker)) => self.cluster.cleanup.update(group.id(), |work| work.block(blocker)),
            Ok(Err(error)) => debug!(partition = led.label(), why = error.message(), "the cleanup has to wait"),
            Err(_) => debug!(partition = led.label(), "the cleanup has to wait: no answer in time"),
        }
        let mut memories = self.memories.lock();
        // The worker may have noted a lack of space meanwhile.
        let noted = memories.get(&group.id()).filter(|it| it.term == term).and_then(|it| it.lacks_bytes);
        memories.insert(group.id(), Memory { lacks_bytes: noted, ..memory });
    }

    /// Hands a partition to the worker. Returns a blocker if another comes first.
    fn enqueue(&self, group: &RaftGroup) -> Option<Blocker> {
        let mut ready = self.ready.lock();
        let position = ready.iter().position(|it| it.id() == group.id()).unwrap_or_else(|| {
            ready.push_back(group.clone());
            self.has_ready.notify_one();
            ready.len() - 1
        });
        (position > 0).then_some(Blocker::Turn)
    }

    async fn copy(&self) {
        loop {
            let Some(group) = self.ready.lock().front().cloned() else {
                self.has_ready.notified().await;
                continue;
            };
            if let Some(led) = Led::of(&self.cluster, &group)
                && let Err(error) = self.rewrite(&led).await
            {
                debug!(partition = led.label(), why = error.message(), "a rewrite is interrupted");
            }
            self.cluster.cleanup.update(group.id(), |work| work.step = None);
            self.ready.lock().pop_front();
        }
    }

    /// Deletes the lane rows of removed messages after each rewrite, on every replica.
    async fn sweep_lanes(&self) {
        let mut swept = BTreeMap::new();
        loop {
            tokio::time::sleep(10 * RETENTION_PERIOD).await;
            let before = std::mem::take(&mut swept);
            for group in self.cluster.router.groups().list() {
                let generation = group.generation();
                if generation > 0
                    && (before.get(&group.id()) == Some(&generation) || group.delete_unused_lane_rows().await.is_ok())
                {
                    swept.insert(group.id(), generation);
                }
            }
        }
    }
}

impl Led<'_> {
    fn has_work(&self) -> bool {
        let (cleanup, requests) =
            (self.map.cleanup(self.id.topic), self.map.rewrite_requests(self.id.topic, self.group.id()));
        cleanup.acknowledged_ms.is_some()
            || cleanup.compacts
            || self.look(|it| {
                it.rewrites().running.is_some()
                    || it.has_ranges_to_free()
                    || requests.is_beyond(it.rewrites().fulfilled)
            })
    }
}
