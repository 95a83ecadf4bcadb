//! Caches each Raft group's leader, from local replicas and from the responses of other nodes. A stale entry costs one
//! more hop, but never causes a wrong result.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_consensus::Leadership;
use quorate_model::{GroupId, NodeId, Replica, ReplicaId};
use tokio::sync::watch;

/// A leader and the term in which it was elected: of two reports, the higher term is the newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KnownLeader {
    pub(crate) replica: ReplicaId,
    pub(crate) node: NodeId,
    /// The term in which the leader was elected; 0 if this replica is only a guess.
    pub(crate) term: u64,
}

impl KnownLeader {
    pub(crate) fn as_replica(self) -> Replica {
        Replica { id: self.replica, node: self.node }
    }
}

/// Leaders by group, and a watch on all of them.
#[derive(Clone)]
pub(crate) struct LeaderCache {
    known: Arc<watch::Sender<BTreeMap<GroupId, KnownLeader>>>,
}

impl LeaderCache {
    pub(crate) fn new() -> Self {
        Self { known: Arc::new(watch::Sender::new(BTreeMap::new())) }
    }

    pub(crate) fn of(&self, group: GroupId) -> Option<KnownLeader> {
        self.known.borrow().get(&group).copied()
    }

    /// Records a group's leader, unless the leader of a later term is known.
    pub(crate) fn heard(&self, group: GroupId, leader: KnownLeader) {
        self.known.send_if_modified(|known| match known.get(&group) {
            Some(before) if *before == leader || before.term > leader.term => false,
            _ => {
                known.insert(group, leader);
                true
            }
        });
    }

    /// Forgets a leader that is no longer one.
    pub(crate) fn forget(&self, group: GroupId) {
        self.known.send_if_modified(|known| known.remove(&group).is_some());
    }

    /// The groups that a node leads.
    pub(crate) fn led_by(&self, node: NodeId) -> Vec<GroupId> {
        let known = self.known.borrow();
        known.iter().filter(|(_, leader)| leader.node == node).map(|(group, _)| *group).collect()
    }

    /// Returns a receiver that is notified whenever a leader changes.
    pub(crate) fn watch(&self) -> watch::Receiver<BTreeMap<GroupId, KnownLeader>> {
        self.known.subscribe()
    }

    /// Updates the cache from a local replica until that replica closes. It takes only the watch of the leadership,
    /// because a `RaftGroup` handle would keep the replica open.
    pub(crate) async fn follow(self, group: GroupId, mut leadership: watch::Receiver<Leadership>) {
        loop {
            let now = *leadership.borrow_and_update();
            match known(&now) {
                Some(leader) => self.heard(group, leader),
                None => self.forget(group),
            }
            // Notify the watchers even if the cache knew this leader already. For a local replica they read its
            // leadership instead of the cache, and that has changed only now.
            self.known.send_modify(|_| ());
            if leadership.changed().await.is_err() {
                return self.known.send_modify(|known| _ = known.remove(&group));
            }
        }
    }
}

/// The leader that a replica currently recognises.
pub(crate) fn known(leadership: &Leadership) -> Option<KnownLeader> {
    leadership.leader.map(|Replica { id, node }| KnownLeader { replica: id, node, term: leadership.term })
}
