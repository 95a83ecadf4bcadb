//! [`MessageTimes`]: caches the times of the oldest message of each backlog. Status requests ask for the same message
//! until it is settled.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::{GroupId, Offset, Retention};

use super::batch_parts::waiting_since_ms;
use super::cluster::Cluster;
use crate::platform::limits::OLDEST_CACHE_MAX;

#[derive(Default)]
pub(crate) struct MessageTimes(Mutex<BTreeMap<(GroupId, Offset), Times>>);

#[derive(Clone, Copy)]
pub(crate) struct Times {
    /// The time from which the message counts as waiting in a backlog; see [`waiting_since_ms`].
    pub(crate) waiting_since_ms: u64,
    /// The time of the message's append, from which retention counts its age.
    pub(crate) appended_ms: u64,
}

impl MessageTimes {
    pub(crate) fn cached(&self, group: &RaftGroup, offset: Offset) -> Option<Times> {
        self.0.lock().get(&(group.id(), offset)).copied()
    }

    /// Returns a message's times from the cache, or reads them. Returns `None` if the message can't be read, as when
    /// retention has just removed it.
    pub(crate) async fn of(&self, group: &RaftGroup, offset: Offset) -> Option<Times> {
        if let Some(known) = self.cached(group, offset) {
            return Some(known);
        }
        let stored = group.read(offset, 1).await.ok()?.into_iter().next()?;
        let times = Times { waiting_since_ms: waiting_since_ms(&stored, offset)?, appended_ms: stored.appended_ms };
        let mut all = self.0.lock();
        if all.len() >= OLDEST_CACHE_MAX {
            all.clear();
        }
        all.insert((group.id(), offset), times);
        Some(times)
    }
}

impl Cluster {
    /// The limits that remove a partition's messages whether or not they are settled.
    pub(crate) fn retention_of(&self, group: GroupId) -> Option<Retention> {
        let map = self.map.current();
        let topic = map.topic_by_id(map.partition(group)?.0.topic)?;
        Some(if map.cleanup(topic.id).is_queue { Retention::UNLIMITED } else { topic.retention })
    }

    /// The fraction of its retention that a message has used. At 1 or more, retention may remove it.
    pub(crate) fn retention_used(&self, group: &RaftGroup, offset: Offset, times: Times) -> f64 {
        let retention = group.in_offsets(&self.retention_of(group.id()).unwrap_or(Retention::UNLIMITED));
        let age_ms = self.env.wall_clock_ms().saturating_sub(times.appended_ms);
        group.look(|machine| machine.retained().used(&retention, offset, age_ms)).unwrap_or_default()
    }
}
