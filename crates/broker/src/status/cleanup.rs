//! [`CleanupStatus`]: what this node's tasks for queues, rewrites and erasure are doing, for status and metrics.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::{Exempt, QueueLimits, RaftGroup};
use quorate_model::partition::rewrite::FAILURES_MAX;
use quorate_model::{ClusterMap, GroupId, NodeId, Offset, PartitionMachine, TopicState};
use quorate_proto::v1;
use tokio::time::Instant;

/// The reason why a rewrite waits, or why a queue keeps its oldest message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Blocker {
    Subscription(String),
    Snapshot(String),
    NoSubscription,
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

/// The work of a partition's leader.
#[derive(Clone, Default)]
pub(crate) struct Work {
    /// The step of the rewrite that this node is copying, and its percentage.
    pub(crate) step: Option<(&'static str, u32)>,
    blocked: Option<(Blocker, Instant)>,
    /// The last error of the rewrite, and the time of its first.
    failure: Option<(String, Instant)>,
    pub(crate) settled: Option<Offset>,
    pub(crate) exempt: Exempt,
}

#[derive(Default)]
pub(crate) struct CleanupStatus {
    /// Only partitions that this node leads, and that have any.
    work: Mutex<BTreeMap<GroupId, Work>>,
    erasure: Mutex<v1::NodeErasure>,
    pub(crate) tiers: super::tier::TierStatuses,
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
    /// Records how an attempt to rewrite the log has ended; `None`: without a failure.
    pub(crate) fn fail(&mut self, error: Option<&str>) {
        let since = self.failure.take().map_or_else(Instant::now, |(_, since)| since);
        self.failure = error.map(|error| (error.to_owned(), since));
    }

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

impl CleanupStatus {
    pub(crate) fn update(&self, group: GroupId, change: impl FnOnce(&mut Work)) {
        change(self.lock().entry(group).or_default());
    }

    /// Gives a replica the limits of its queue.
    pub(crate) fn set_queue_limits(&self, group: &RaftGroup, map: &ClusterMap) {
        let topic = map.partition(group.id()).and_then(|(id, _)| map.topic_by_id(id.topic));
        let mut limits = topic.map(|topic| queue_limits(map, topic)).unwrap_or_default();
        if limits != QueueLimits::default() {
            limits.exempt = self.lock().get(&group.id()).map(|work| work.exempt).unwrap_or_default();
        }
        group.set_queue_limits(limits);
    }

    pub(crate) fn retain(&self, is_needed: impl Fn(GroupId) -> bool) {
        self.lock().retain(|group, work| work.step.is_some() || is_needed(*group));
    }

    /// The status of a partition that this node leads; `None` if only retention cleans it up.
    pub(crate) fn of(&self, group: &RaftGroup, map: &ClusterMap) -> Option<v1::CleanupStatus> {
        let topic = map.topic_by_id(map.partition(group.id())?.0.topic)?;
        let (cleanup, requests) = (map.cleanup(topic.id), map.rewrite_requests(topic.id, group.id()));
        let is_compacted = map.kafka_settings(topic.id).is_compacted();
        let Work { step, blocked, failure, settled, exempt } =
            self.lock().get(&group.id()).cloned().unwrap_or_default();
        let is_rewriting = group.look(|machine| machine.rewrites().running.is_some())?;
        let failure = failure.filter(|_| is_rewriting).map(|(error, since)| (Blocker::Failure(error), since));
        let blocked = failure.or(blocked);
        let (blocked_by, blocker, why) = blocked.as_ref().map(|(it, _)| it.described()).unwrap_or_default();
        let full = QueueLimits { exempt, ..queue_limits(map, topic) }.reached(&group.progress().borrow(), 1).is_some();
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
            }
        })?;
        (is_compacted
            || cleanup.acknowledged_ms.is_some()
            || status.requested
            || status.tier.is_some()
            || !status.activity.is_empty())
        .then_some(status)
    }

    /// How far this node is with the last erasure.
    pub(crate) fn erasure(&self) -> v1::NodeErasure {
        self.erasure.lock().clone()
    }

    pub(crate) fn set_erasure(&self, status: v1::NodeErasure) {
        *self.erasure.lock() = status;
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, Work>> {
        self.work.lock()
    }
}
