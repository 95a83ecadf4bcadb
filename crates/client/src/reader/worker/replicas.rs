//! Moves the partitions of a reader with a zone between that zone's replicas and the leaders.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Worker;
use crate::routing::{Route, StreamId};

/// How often the reader reconsiders its choice of replicas.
pub(super) const REROUTE_INTERVAL: Duration = Duration::from_millis(500);

impl Worker {
    /// Returns a route to a replica in the zone for each partition that should be read there now.
    pub(super) fn zone_replicas(&self) -> BTreeMap<u32, Route> {
        let Some(zone) = &self.settings.zone else { return BTreeMap::new() };
        zone.replicas(self.cursors.iter().filter(|(_, cursor)| !cursor.needs_leader()).map(|(partition, _)| *partition))
    }

    /// Closes the streams whose partitions should move to a replica in the zone, or away from one.
    pub(super) fn follow_zone(&mut self) {
        if self.settings.zone.is_none() {
            return;
        }
        let replicas = self.zone_replicas();
        for partition in self.cursors.keys() {
            let Some(id) = self.assignment.partition(*partition).and_then(|state| state.stream) else { continue };
            let current = self.replica_route(id).map(|route| &route.connection.address);
            if current != replicas.get(partition).map(|route| &route.connection.address) {
                self.assignment.leave(id);
            }
        }
    }

    /// Closes a failed stream if it reads replicas in the zone, and returns whether it did. The replica's error isn't
    /// reported, because the leader decides whether it is final.
    pub(super) fn leave_replica(&mut self, id: StreamId) -> bool {
        let Some((zone, route)) = self.settings.zone.as_ref().zip(self.replica_route(id)) else { return false };
        zone.avoid(route, self.assignment.partitions_of(id));
        self.assignment.leave(id);
        true
    }

    fn replica_route(&self, id: StreamId) -> Option<&Route> {
        self.assignment.stream(id).filter(|stream| stream.is_in_zone).and(self.assignment.route(id))
    }
}
