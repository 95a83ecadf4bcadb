//! [`CleanupStatus`]: the progress of this node's tasks for queues, rewrites and erasure, for status and metrics.
//!
//! A *rewrite* removes messages from the middle of a log: it copies the others to a new log, and drops the old one. An
//! *erasure* removes deleted messages and resources from the files of all nodes. A queue's messages are called *jobs*,
//! and a job is *handled* once any consumer has acknowledged it.

pub(crate) mod holds;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::{Exempt, QueueLimits, RaftGroup};
use quorate_model::meta::cleanup::Cleanup;
use quorate_model::meta::unhandled::{UNHANDLED_MS, Unhandled};
use quorate_model::partition::jobs::Handled;
use quorate_model::partition::rewrite::FAILURES_MAX;
use quorate_model::{ClusterMap, GroupId, NodeId, Offset, PartitionMachine, TopicState};
use quorate_proto::time::timestamp;
use quorate_proto::v1;
use tokio::time::Instant;

use crate::features::tier::engine::status::TierStatuses;

/// For how long the status reports removed unhandled messages, counted from their announcement. They are removed a day
/// after it by default, so the report lasts about a week.
const REMOVED_REPORTED_MS: u64 = 8 * UNHANDLED_MS;

/// The reason why a rewrite waits, or why a queue keeps its oldest message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Blocker {
    Subscription(String),
    Snapshot(String),
    NoSubscription,
    Unhandled,
    Export,
    Import,
    Transaction,
    Replica,
    Deduplication,
    Lag,
    /// The bytes that the copies need, and a node that lacks them.
    Disk(u64, NodeId),
    Paused,
    Turn,
    Tier,
    /// The error of the last attempt to rewrite the log.
    Failure(String),
}

/// The progress of the cleanup in one partition that this node leads.
#[derive(Clone, Default)]
pub(crate) struct Work {
    /// The step of the rewrite that this node is copying, and its percentage.
    pub(crate) step: Option<(&'static str, u32)>,
    /// The present blocker, and since when it has applied.
    blocked: Option<(Blocker, Instant)>,
    /// The last error of the rewrite, and since when its attempts have failed.
    failure: Option<(String, Instant)>,
    /// The settled offset in the last period: no subscription or snapshot needs a message before it.
    pub(crate) settled: Option<Offset>,
    /// The subscription, snapshot or transaction that needs the message at the settled offset.
    pub(crate) needed_by: Option<Blocker>,
    /// The oldest message that stays, with the partition's numbers of seeks and of subscriptions when it was found. The
    /// offset is outdated once either number has changed.
    pub(crate) needed: Option<(Offset, u64, usize)>,
    pub(crate) oldest: OldestJob,
    /// The bytes of unneeded messages that stay behind the oldest needed one, because the topic allows no rewrite.
    pub(crate) held_bytes: u64,
    /// The messages that don't count towards the queue's limits.
    pub(crate) exempt: Exempt,
    /// Whether the record of handled messages is beyond its size limit, in a queue that keeps its unhandled jobs.
    pub(crate) is_record_full: bool,
}

/// Facts about the message at the settled offset, which tell an operator why nobody has acknowledged it.
#[derive(Clone, Copy, Default)]
pub(crate) struct OldestJob {
    /// The message's delivery time, or 0 if it has no delay. `None`: the message hasn't been read yet.
    pub(crate) due_ms: Option<u64>,
    /// The message's expiry time, or 0.
    pub(crate) expires_ms: u64,
    pub(crate) attempts: u32,
}

#[derive(Default)]
pub(crate) struct CleanupStatus {
    /// The cleanup work of each partition that this node leads, and that has any.
    work: Mutex<BTreeMap<GroupId, Work>>,
    erasure: Mutex<v1::NodeErasure>,
    /// The number of this node's replicas in which the last erasure couldn't compact, and so has left replaced
    /// messages.
    pub(crate) uncompacted_replicas: AtomicU64,
    /// Set only at the node that cleans up the blob store. It has the number of the last erasure after which that node
    /// has searched for unused blobs, and the number of those blobs that aren't deleted yet.
    pub(crate) blob_search: Mutex<Option<(u64, u64)>>,
    pub(crate) holds: holds::ExportHolds,
    pub(crate) tiers: TierStatuses,
}

impl Blocker {
    /// The fields `blocked_by`, `blocker` and `why` of the status.
    fn described(&self) -> (&'static str, String, String) {
        let (kind, why) = match self {
            Self::Subscription(_) => ("subscription", "a subscription still needs a message"),
            Self::Snapshot(_) => ("snapshot", "a Pub/Sub snapshot still needs a message"),
            Self::NoSubscription => {
                ("no_subscription", "the topic has no subscription that could acknowledge messages")
            }
            Self::Unhandled => ("unhandled", "no subscription takes a job"),
            Self::Export => ("export", "a backup or a mirror still has to read a message"),
            Self::Import => ("import", "a mirror or a restore replaces the log"),
            Self::Transaction => ("transaction", "a Kafka transaction is open"),
            Self::Replica => ("replica", "a replica is being moved"),
            Self::Deduplication => ("deduplication", "ids of messages or requests are within the deduplication window"),
            Self::Lag => ("lag", "readers get time to see every message"),
            Self::Disk(bytes, node) => {
                return ("disk", String::new(), format!("node {node} lacks the space for {bytes} bytes of copies"));
            }
            Self::Failure(error) => return ("failure", String::new(), format!("the last attempt failed: {error}")),
            Self::Paused => ("paused", "limits.rewrite_bytes_per_second is 0"),
            Self::Tier => ("tier", "the objects with deleted messages are replaced first"),
            Self::Turn => ("turn", "the node rewrites another partition first"),
        };
        let name =
            if let Self::Subscription(name) | Self::Snapshot(name) = self { name.clone() } else { String::new() };
        (kind, name, why.to_owned())
    }
}

impl Work {
    /// The limits at which the partition refuses publishers. While its record of handled messages is full, the present
    /// number of counted messages is the limit, so that the record doesn't grow further.
    fn limits(&self, map: &ClusterMap, topic: &TopicState) -> QueueLimits {
        let mut limits = queue_limits(map, topic);
        if self.is_record_full && map.cleanup(topic.id).is_queue {
            limits.messages = self.exempt.counted.map(|it| it.messages).into_iter().chain(limits.messages).min();
        }
        if limits == QueueLimits::default() { limits } else { QueueLimits { exempt: self.exempt, ..limits } }
    }

    /// Makes a full queue name the subscription that is furthest behind, also if its oldest message is an unhandled
    /// job. Unhandled jobs count towards the limits only with [`Unhandled::Keep`], so they can't have filled another
    /// queue.
    fn explain_fullness(&mut self, is_full: bool, unhandled: Unhandled) {
        if !is_full || unhandled == Unhandled::Keep {
            return;
        }
        if let (Some((blocker @ Blocker::Unhandled, _)), Some(needed_by)) = (&mut self.blocked, &self.needed_by) {
            blocker.clone_from(needed_by);
        }
    }

    /// Records the error of an attempt to rewrite the log. `None` clears the last error.
    pub(crate) fn fail(&mut self, error: Option<&str>) {
        let since = self.failure.take().map_or_else(Instant::now, |(_, since)| since);
        self.failure = error.map(|error| (error.to_owned(), since));
    }

    /// Sets the present blocker. Its time restarts only if it differs from the last blocker.
    pub(crate) fn block(&mut self, blocker: Option<Blocker>) {
        if self.blocked.as_ref().map(|(present, _)| present) != blocker.as_ref() {
            self.blocked = blocker.map(|blocker| (blocker, Instant::now()));
        }
    }
}

/// The limits at which a topic's partitions refuse publishers.
pub(crate) fn queue_limits(map: &ClusterMap, topic: &TopicState) -> QueueLimits {
    let limits =
        QueueLimits { bytes: topic.retention.bytes, messages: topic.retention.messages, exempt: Exempt::default() };
    if map.cleanup(topic.id).is_queue { limits } else { QueueLimits::default() }
}

/// Whether the removal of unhandled messages is still reported.
pub(crate) fn has_just_removed(handled: &Handled, now_ms: u64) -> bool {
    handled.removed > 0 && now_ms.abs_diff(handled.removed_announced_ms) < REMOVED_REPORTED_MS
}

/// The status of a partition's unhandled messages; `None` if none is waiting, and none was removed.
fn unhandled_status(handled: &Handled, cleanup: Cleanup, now_ms: u64) -> Option<v1::UnhandledStatus> {
    let waiting = handled.unhandled_of(handled.announced.selected(|_| true));
    let announced_ms = handled.announced.batches().map(|(time_ms, _)| time_ms).min();
    let abandoned = waiting.len() - waiting.clone().without(&handled.abandoned).len();
    let kept_ms = cleanup.unhandled_ms().filter(|_| cleanup.is_queue);
    (!waiting.is_empty() || handled.removed > 0).then(|| v1::UnhandledStatus {
        messages: waiting.len(),
        abandoned_messages: abandoned,
        first_offset: waiting.first().map(Offset::get),
        removal_time: announced_ms.zip(kept_ms).map(|(time_ms, kept_ms)| timestamp(time_ms.saturating_add(kept_ms))),
        removed_messages: handled.removed,
        reported: cleanup.unhandled != Unhandled::Drop && (!waiting.is_empty() || has_just_removed(handled, now_ms)),
    })
}

impl CleanupStatus {
    pub(crate) fn update(&self, group: GroupId, change: impl FnOnce(&mut Work)) {
        change(self.lock().entry(group).or_default());
    }

    /// Tells a Raft group at which limits its queue refuses publishers. Other topics get no limits.
    pub(crate) fn set_queue_limits(&self, group: &RaftGroup, map: &ClusterMap) {
        let topic = map.partition(group.id()).and_then(|(id, _)| map.topic_by_id(id.topic));
        let limits =
            |topic: &Arc<TopicState>| self.lock().get(&group.id()).unwrap_or(&Work::default()).limits(map, topic);
        group.set_queue_limits(topic.filter(|it| map.cleanup(it.id).is_queue).map(limits).unwrap_or_default());
    }

    /// An offset before which no subscription of the partition needs a message. It is the log start if there was a
    /// seek, or a change in the number of subscriptions, since the cleanup last looked.
    pub(crate) fn needed_offset(&self, group: &RaftGroup) -> Offset {
        let needed = self.lock().get(&group.id()).and_then(|work| work.needed);
        let offset = group.look(|machine| {
            let now = (machine.subscriptions().seeks(), machine.subscriptions().len());
            let unchanged = needed.filter(|(_, seeks, subscriptions)| (*seeks, *subscriptions) == now);
            unchanged.map_or(machine.log_start(), |(offset, ..)| offset)
        });
        offset.unwrap_or_default()
    }

    /// Forgets expired holds, and the progress of each partition that isn't needed and isn't being copied.
    pub(crate) fn retain(&self, is_needed: impl Fn(GroupId) -> bool) {
        self.holds.expire();
        self.lock().retain(|group, work| work.step.is_some() || is_needed(*group));
    }

    /// The status of a partition that this node leads; `None` if only retention cleans it up.
    pub(crate) fn of(&self, group: &RaftGroup, map: &ClusterMap, now_ms: u64) -> Option<v1::CleanupStatus> {
        let topic = map.topic_by_id(map.partition(group.id())?.0.topic)?;
        let cleanup = map.cleanup(topic.id);
        let requests = map.rewrite_requests(topic.id, group.id());
        let is_compacted = map.kafka_settings(topic.id).is_compacted();
        let mut work = self.lock().get(&group.id()).cloned().unwrap_or_default();
        let full = work.limits(map, topic).reached(&group.progress().borrow(), 1).is_some();
        work.explain_fullness(full, cleanup.unhandled);

        let Work { step, blocked, failure, settled, oldest, held_bytes, .. } = work;
        let is_rewriting = group.look(|machine| machine.rewrites().running.is_some())?;

        // A failure of the running rewrite is shown instead of any other blocker.
        let failure = failure.filter(|_| is_rewriting).map(|(error, since)| (Blocker::Failure(error), since));
        let blocked = failure.or(blocked);
        let (blocked_by, blocker, mut why) = blocked.as_ref().map(|(it, _)| it.described()).unwrap_or_default();
        if matches!(blocked, Some((Blocker::Subscription(_), _))) && (1..=now_ms).contains(&oldest.expires_ms) {
            why += " that has expired: if retention.expire_without_subscriber is false, only a consumer skips it";
        }

        let tier = self.tiers.of(group, map.local_retention(topic.id).is_some());
        let status = group.look(|machine: &PartitionMachine| {
            let rewrites = machine.rewrites();
            let (activity, percent) = match rewrites.running {
                Some(_) => step.unwrap_or(("waiting", 0)),
                None => (if rewrites.failures >= FAILURES_MAX { "failed" } else { "" }, 0),
            };
            v1::CleanupStatus {
                activity: activity.to_owned(),
                percent,
                blocked_by: blocked_by.to_owned(),
                blocker,
                why,
                blocked_for: blocked.and_then(|(_, since)| since.elapsed().try_into().ok()),
                compacted_offset: rewrites.compacted_offset().get(),
                uncompacted_bytes: if is_compacted { machine.uncompacted_bytes() } else { 0 },
                settled_offset: settled.filter(|_| cleanup.acknowledged_ms.is_some()).map(Offset::get),
                full,
                requested: requests.is_beyond(rewrites.fulfilled),
                rewrites: rewrites.count,
                tier,
                unhandled: machine.jobs().handled.as_ref().and_then(|it| unhandled_status(it, cleanup, now_ms)),
                oldest_due_time: oldest.due_ms.filter(|due_ms| *due_ms > now_ms).map(timestamp),
                oldest_attempts: oldest.attempts,
                held_bytes,
            }
        })?;

        (is_compacted
            || cleanup.acknowledged_ms.is_some()
            || status.requested
            || status.tier.is_some()
            || status.unhandled.is_some()
            || !status.activity.is_empty())
        .then_some(status)
    }

    /// This node's progress with the last erasure, including its search for unused blobs.
    pub(crate) fn erasure(&self, map: &ClusterMap) -> v1::NodeErasure {
        let search = *self.blob_search.lock();
        v1::NodeErasure {
            searches_blobs: search.is_some_and(|(searched, _)| searched < map.erasure().number),
            unused_blobs: search.map_or(0, |(_, unused)| unused),
            ..self.erasure.lock().clone()
        }
    }

    pub(crate) fn set_erasure(&self, status: v1::NodeErasure) {
        *self.erasure.lock() = status;
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, Work>> {
        self.work.lock()
    }
}
