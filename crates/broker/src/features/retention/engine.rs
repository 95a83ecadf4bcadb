//! [`CleanupStatus`]: the progress of this node's tasks for retention, rewrites and erasure, for status and metrics.

pub(crate) mod holds;
pub(crate) mod limits;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::{Exempt, RaftGroup};
use quorate_model::limits::DEDUPLICATION_MS;
use quorate_model::partition::rewrite::FAILURES_MAX;
use quorate_model::period::rfc3339_seconds;
use quorate_model::{ClusterMap, GroupId, NodeId, Offset, PartitionMachine, TopicId};
use quorate_proto::time::timestamp;
use quorate_proto::v1;
use tokio::time::Instant;

pub(crate) use self::limits::queue_limits;
use crate::features::tier::engine::status::TierStatuses;
use crate::platform::error::ApiError;

/// The reason why a rewrite waits, or why a partition keeps its oldest message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Blocker {
    Subscription(String),
    Snapshot(String),
    /// A Kafka consumer group with members.
    Group(String),
    /// The coordinators of Kafka's groups, which haven't said what their groups hold.
    Coordinator,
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
    /// The settled offset in the last period, before which nothing is owed. `None`: the leader had no reason to look.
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
    /// Whether the bitmap of handled jobs is beyond its size limit, in a queue that keeps its unhandled jobs.
    pub(crate) is_bitmap_full: bool,
    /// The first of a queue's unhandled jobs, and their number.
    pub(crate) unhandled: Option<(Offset, u64)>,
    /// The size of the copies that the last attempt at a rewrite would have written, if a disk lacked the space.
    pub(crate) lacks_bytes: Option<u64>,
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
    /// The cleanup work of each partition that this node leads.
    work: Mutex<BTreeMap<GroupId, Work>>,
    erasure: Mutex<v1::NodeErasure>,
    /// The number of this node's replicas in which the last erasure couldn't compact, and so has left replaced
    /// messages.
    pub(crate) uncompacted_replicas: AtomicU64,
    /// Set only at the node that cleans up the blob store. It has the number of the last erasure after which that node
    /// has searched for unused blobs, and the number of those blobs that aren't deleted yet.
    pub(crate) blob_search: Mutex<Option<(u64, u64)>>,
    pub(crate) holds: holds::ExportHolds,
    /// The last answer of the Kafka coordinators, and when they were asked.
    pub(crate) group_holds: tokio::sync::Mutex<Option<(Instant, Result<holds::GroupHolds, ApiError>)>>,
    pub(crate) tiers: TierStatuses,
}

impl Blocker {
    /// A clause that says until when this can hold up a rewrite that began at `began_ms`, if only time has to pass.
    fn until(&self, began_ms: u64, now_ms: u64, map: &ClusterMap, topic: TopicId) -> Option<String> {
        let wait_ms = match self {
            Self::Deduplication => map.deduplication_window_ms(topic).max(DEDUPLICATION_MS),
            Self::Lag => map.kafka_settings(topic).compaction_rules().min_lag_ms,
            _ => return None,
        };
        let ends_ms = began_ms.checked_add(wait_ms).filter(|ends_ms| *ends_ms > now_ms)?;
        Some(format!(", until {}", rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ends_ms))))
    }

    /// The fields `blocked_by`, `blocker` and `why` of the status.
    fn described(&self) -> (&'static str, String, String) {
        let (kind, why) = match self {
            Self::Subscription(_) => ("subscription", "a subscription still needs a message"),
            Self::Snapshot(_) => ("snapshot", "a Pub/Sub snapshot still needs a message"),
            Self::Group(_) => ("group", "a Kafka consumer group with members has yet to commit a message"),
            Self::Coordinator => ("coordinator", "the coordinator of a Kafka consumer group doesn't answer"),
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
        let name = if let Self::Subscription(name) | Self::Snapshot(name) | Self::Group(name) = self {
            name.clone()
        } else {
            String::new()
        };
        (kind, name, why.to_owned())
    }
}

impl Work {
    /// Records the settled offset. Returns the facts about its message, unless the offset has moved.
    pub(crate) fn settle(&mut self, offset: Option<Offset>, needed_by: Option<&Blocker>) -> Option<OldestJob> {
        self.needed_by = needed_by.cloned();
        if std::mem::replace(&mut self.settled, offset) == offset {
            return Some(self.oldest);
        }
        // A Kafka group holds messages wherever the settled offset is, and its publishers must stay refused.
        self.blocked.take_if(|(blocker, _)| !matches!(blocker, Blocker::Group(_) | Blocker::Coordinator));
        self.oldest = OldestJob::default();
        None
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

impl CleanupStatus {
    pub(crate) fn update<T>(&self, group: GroupId, change: impl FnOnce(&mut Work) -> T) -> T {
        change(self.lock().entry(group).or_default())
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

    /// The status of a partition that this node leads; `None` if there is nothing to show.
    pub(crate) fn of(&self, group: &RaftGroup, map: &ClusterMap, now_ms: u64) -> Option<v1::CleanupStatus> {
        let topic = map.topic_by_id(map.partition(group.id())?.0.topic)?;
        let cleanup = map.cleanup(topic.id);
        let requests = map.rewrite_requests(topic.id, group.id());
        let is_compacted = map.kafka_settings(topic.id).is_compacted();
        let work = self.lock().get(&group.id()).cloned().unwrap_or_default();
        let full = work.limits(map, topic).reached(&group.progress().borrow(), 1).is_some();

        let Work { step, blocked, failure, settled, oldest, held_bytes, unhandled, .. } = work;
        let unhandled = unhandled.filter(|_| cleanup.is_queue);
        let began_ms = group.look(|machine| machine.rewrites().running.as_ref().map(|it| it.purpose.time_ms))?;

        // A failure of the running rewrite is shown instead of any other blocker.
        let failure = failure.filter(|_| began_ms.is_some()).map(|(error, since)| (Blocker::Failure(error), since));
        let blocked = failure.or(blocked);
        let (blocked_by, blocker, mut why) = blocked.as_ref().map(|(it, _)| it.described()).unwrap_or_default();
        if matches!(blocked, Some((Blocker::Subscription(_), _))) && (1..=now_ms).contains(&oldest.expires_ms) {
            why += " that has expired: if retention.expire_without_subscriber is false, only a consumer skips it";
        }
        why.extend(blocked.as_ref().and_then(|(blocker, _)| blocker.until(began_ms?, now_ms, map, topic.id)));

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
                unhandled: unhandled.map(|(first, messages)| v1::UnhandledStatus {
                    messages,
                    first_offset: Some(first.get()),
                    reported: true,
                }),
                oldest_due_time: oldest.due_ms.filter(|due_ms| *due_ms > now_ms).map(timestamp),
                oldest_attempts: oldest.attempts,
                held_bytes,
            }
        })?;

        let is_active = status.requested || !status.activity.is_empty() || status.settled_offset.is_some();
        (is_active || is_compacted || cleanup.is_queue || status.tier.is_some()).then_some(status)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_stays_the_blocker_while_publishes_move_the_settled_offset() {
        for (blocker, stays) in [(Blocker::Group("g".to_owned()), true), (Blocker::Subscription("s".to_owned()), false)]
        {
            let mut work = Work::default();
            work.block(Some(blocker));
            work.settle(Some(Offset::new(5)), None);
            assert_eq!(work.blocked.is_some(), stays);
        }
    }
}
