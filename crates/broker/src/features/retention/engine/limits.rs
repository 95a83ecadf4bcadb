//! The limits at which a partition refuses publishers: those of a queue, and the limit on its backlog while a disk is
//! short.

use quorate_consensus::{BacklogLimit, Exempt, QueueLimits, RaftGroup};
use quorate_model::{ClusterMap, TopicState};

use super::{Blocker, CleanupStatus, Work};

/// While a disk is short, a topic's backlog may have the size of the disk's reserve divided by this. Three quarters of
/// the reserve can be written until all publishers stop, so twelve backlogs that begin to grow only then still fit.
const BACKLOGS_PER_RESERVE: u64 = 16;

/// The limits that a topic's settings give to each of its partitions. Only a queue has any.
pub(crate) fn queue_limits(map: &ClusterMap, topic: &TopicState) -> QueueLimits {
    if !map.cleanup(topic.id).is_queue {
        return QueueLimits::default();
    }
    QueueLimits { bytes: topic.retention.bytes, messages: topic.retention.messages, ..QueueLimits::default() }
}

impl Work {
    /// The limits at which a queue is full. While its bitmap of handled jobs is full, the present number of counted
    /// messages is the limit, so that the bitmap doesn't grow further.
    pub(super) fn limits(&self, map: &ClusterMap, topic: &TopicState) -> QueueLimits {
        let mut limits = queue_limits(map, topic);
        if self.is_bitmap_full && map.cleanup(topic.id).is_queue {
            let counted = self.exempt.counted.map(|counted| counted.messages);
            limits.messages = counted.into_iter().chain(limits.messages).min();
        }
        if limits == QueueLimits::default() { limits } else { QueueLimits { exempt: self.exempt, ..limits } }
    }

    /// Adds the limit on the backlog, if a voter's disk is short. A queue's backlog is what counts towards its own
    /// limits. That of another topic is everything from the first owed message on, because the topic only trims.
    fn guarded_limits(&self, group: &RaftGroup, map: &ClusterMap, topic: &TopicState) -> QueueLimits {
        let limits = self.limits(map, topic);
        // A forgotten subscription of the audit log must not stop the calls that are audited.
        let Some((node, reserve)) = group.voter_with_short_disk().filter(|_| !topic.name.is_of_system()) else {
            return limits;
        };
        let is_held_by_group = matches!(self.blocked, Some((Blocker::Group(_), _)));
        let exempt = match self.settled {
            _ if map.cleanup(topic.id).is_queue => self.exempt,
            // The group holds the oldest segment beyond its kept time, so the whole log is its backlog.
            _ if is_held_by_group => Exempt::default(),
            Some(end) if self.needed_by.is_some() => {
                let bytes = group.look(|machine| machine.retained().bytes_before(end)).unwrap_or(0);
                Exempt { end, bytes, counted: None }
            }
            _ => return limits,
        };
        let subscription = match &self.needed_by {
            Some(Blocker::Subscription(name)) if !is_held_by_group => {
                map.subscription(name).map(|subscription| subscription.id)
            }
            _ => None,
        };
        let bytes = reserve / BACKLOGS_PER_RESERVE / u64::from(topic.partition_count().max(1));
        QueueLimits { backlog: Some((node, BacklogLimit { bytes, subscription })), exempt, ..limits }
    }
}

impl CleanupStatus {
    /// Tells a Raft group at which limits it refuses publishers.
    pub(crate) fn set_queue_limits(&self, group: &RaftGroup, map: &ClusterMap) {
        let topic = map.partition(group.id()).and_then(|(id, _)| map.topic_by_id(id.topic));
        let limits = match topic {
            Some(topic) if map.cleanup(topic.id).is_queue || group.has_voter_with_short_disk() => {
                // A copy, so that the lock isn't held while the partition's state is locked.
                let work = self.lock().get(&group.id()).cloned().unwrap_or_default();
                work.guarded_limits(group, map, topic)
            }
            _ => QueueLimits::default(),
        };
        group.set_queue_limits(limits);
    }
}
