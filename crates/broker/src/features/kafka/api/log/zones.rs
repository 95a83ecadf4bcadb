//! Lets a consumer with `client.rack` fetch from a follower in its own zone (docs/design/placement.md).

use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::{NodeId, Offset};

use super::NamedLog;
use crate::platform::limits::IN_SYNC_ENTRIES;
use crate::session::Session;

/// The longest wait of a follower for an offset that the consumer has reached at the leader.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

/// The zone of a consumer, relative to this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ConsumerZone<'a> {
    /// The consumer names no zone, or the cluster serves consumers only at leaders.
    Ignored,
    Own,
    Other(&'a str),
}

impl Session {
    pub(super) fn consumer_zone<'a>(&self, rack: &'a str) -> ConsumerZone<'a> {
        let map = (!rack.is_empty()).then(|| self.cluster.map.current()).filter(|map| map.kafka_reads_in_zone());
        match map {
            None => ConsumerZone::Ignored,
            Some(map) if map.zone_of(self.cluster.node) == Some(rack) => ConsumerZone::Own,
            Some(_) => ConsumerZone::Other(rack),
        }
    }

    /// Whether this node's replica may serve a consumer. A leader may, and so may a follower in the consumer's zone,
    /// unless it is cut off, incomplete, draining, or has a slow or full disk.
    pub(super) fn may_serve(&self, group: &RaftGroup, zone: ConsumerZone<'_>) -> bool {
        group.leadership().is_self
            || (zone == ConsumerZone::Own
                && group.has_working_leader()
                && group.check_complete(Offset::ZERO).is_ok()
                && self.is_fit_to_serve(group, self.cluster.node))
    }

    /// The leader to which a follower redirects a consumer that it can't serve, if that consumer already knows the
    /// present leader epoch. An error wouldn't do: several clients then stay at the follower for as long as the leader
    /// is the same.
    #[must_use]
    pub fn leader_to_return_to(&self, log: &NamedLog, known_epoch: i32) -> Option<NodeId> {
        let group = log.topic.partition(log.index)?.group;
        let router = &self.cluster.router;
        // The replica's own view comes first, because it still has the leader while this node is cut off from it.
        let local = router.groups().get(group).and_then(|it| crate::routing::leaders::known(&it.leadership()));
        let leader = local.or_else(|| router.leader(group)).filter(|leader| leader.node != self.cluster.node)?;
        (self.cluster.map.current().leader_epoch(log.topic.id, leader.term) == known_epoch).then_some(leader.node)
    }

    fn is_fit_to_serve(&self, group: &RaftGroup, node: NodeId) -> bool {
        let map = self.cluster.map.current();
        let groups = self.cluster.router.groups();
        map.group(group.id()).is_some_and(|state| state.replicas.iter().any(|it| it.node == node))
            && self.cluster.is_up(node)
            && !(map.draining.contains_key(&node) || groups.has_slow_disk(node) || groups.has_low_disk(node))
    }

    /// The follower to which this leader redirects a consumer from another zone. It must be in the consumer's zone, and
    /// in sync.
    pub(super) fn follower_for(&self, group: &RaftGroup, zone: ConsumerZone<'_>) -> Option<NodeId> {
        let ConsumerZone::Other(zone) = zone else { return None };
        let map = self.cluster.map.current();
        let mut near = map.group(group.id())?.replicas.iter().filter(|it| map.zone_of(it.node) == Some(zone));
        let is_in_sync = |id| {
            group.has_answered(id) && group.followers_behind(IN_SYNC_ENTRIES).into_iter().all(|(other, _)| other != id)
        };
        near.find(|it| self.is_fit_to_serve(group, it.node) && is_in_sync(it.id)).map(|it| it.node)
    }
}

/// Waits briefly until a follower's log has reached an offset.
pub(super) async fn catch_up(group: &RaftGroup, offset: Offset) {
    drop(tokio::time::timeout(CATCH_UP_TIME, group.progress().wait_for(|now| now.end >= offset)).await);
}
