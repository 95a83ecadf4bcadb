//! [`Member`]: one member of a group, and its steps towards its target assignment.
//!
//! ```text
//!  target loses a partition      the member reports it revoked      the other owners have revoked theirs
//!  assigned ─▶ revoking     ─▶   the member gets the group's epoch  ─▶  assigned = target
//! ```

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Assignor, Partitions};
use crate::PartitionId;

/// A member's topics and preferred assignor. A change makes the group compute new targets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// Topics by name. They need not exist.
    pub names: BTreeSet<String>,
    /// A regular expression for the names of more topics. Empty: none.
    pub regex: String,
    /// The topics that match `regex`, and that the member may read.
    pub matched: BTreeSet<String>,
    /// The assignor that the member prefers.
    pub assignor: Option<Assignor>,
}

impl Subscription {
    /// The names of all topics, each once.
    pub(super) fn topics(&self) -> impl Iterator<Item = &String> {
        self.names.union(&self.matched)
    }
}

/// A member of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The id of a static member, which outlasts its restarts.
    pub instance_id: Option<String>,
    /// The client's rack. The assignors ignore it.
    pub rack_id: Option<String>,
    /// The name that the client gives itself.
    pub client_id: String,
    /// The client's address.
    pub client_host: String,
    /// The time without a heartbeat after which the member is removed.
    pub session_timeout_ms: u32,
    /// The time that the member has to revoke partitions.
    pub rebalance_timeout_ms: u32,
    /// The topics that the member subscribes to.
    pub subscription: Subscription,
    /// The last epoch of the group for which the member has nothing left to revoke.
    pub epoch: i32,
    /// The epoch that the member last reported before `epoch` was raised. If it has missed the responses since, its
    /// heartbeats still carry that epoch.
    pub(super) reported_epoch: i32,
    /// The earliest epoch since which the member has given up no partition. Commits with an older epoch are refused.
    pub(super) oldest_epoch: i32,
    /// The partitions that the member may consume.
    pub assigned: Partitions,
    /// The partitions that the member must give up. It still owns them until it reports that it has done so.
    pub revoking: Partitions,
    /// The partitions that the assignor has chosen for the member.
    pub target: Partitions,
}

impl Member {
    /// The partitions that no other member may get.
    pub fn owned(&self) -> impl Iterator<Item = &PartitionId> {
        self.assigned.iter().chain(&self.revoking)
    }

    /// Whether the member has reached its target.
    pub(super) fn is_reconciled(&self, group_epoch: i32) -> bool {
        self.epoch == group_epoch && self.revoking.is_empty() && self.assigned == self.target
    }

    /// Whether a heartbeat with this epoch and these partitions is accepted. An earlier epoch is accepted if the member
    /// may just have missed a response, and claims only partitions that are still its own.
    pub(super) fn accepts(&self, epoch: i32, owned: Option<&Partitions>) -> bool {
        let owns_all =
            |owned: &Partitions| owned.iter().all(|it| self.assigned.contains(it) || self.revoking.contains(it));
        epoch == self.epoch || ((self.reported_epoch..self.epoch).contains(&epoch) && owned.is_some_and(owns_all))
    }

    /// Moves the member towards its target assignment. `reported` is the epoch in its heartbeat, and `owned` the
    /// partitions in it. `taken` has those partitions of the target that other members still own.
    pub(super) fn reconcile(
        &mut self,
        group_epoch: i32,
        reported: i32,
        owned: Option<&Partitions>,
        taken: &Partitions,
    ) {
        // A member that reports no partitions still has those of its last report.
        let has_given_up = |partitions: &Partitions| owned.is_some_and(|owned| owned.is_disjoint(partitions));
        if !self.revoking.is_empty() && !has_given_up(&self.revoking) {
            return;
        }
        let surplus: Partitions = self.assigned.difference(&self.target).copied().collect();
        self.assigned.retain(|it| self.target.contains(it));
        if !surplus.is_empty() && !has_given_up(&surplus) {
            // The member keeps its epoch until it has revoked these partitions, so that it can still commit their
            // offsets.
            self.revoking.extend(surplus);
            return;
        }
        if self.epoch <= 0 || !surplus.is_empty() || !self.revoking.is_empty() {
            self.oldest_epoch = group_epoch;
        }
        if self.epoch != group_epoch {
            self.reported_epoch = reported;
            self.epoch = group_epoch;
        }
        self.revoking.clear();
        self.assigned.extend(self.target.difference(taken));
    }

    /// The sum of the sizes of `assigned`, `revoking` and `target`.
    pub(super) fn partition_count(&self) -> usize {
        self.assigned.len() + self.revoking.len() + self.target.len()
    }

    /// An estimate of the encoded size, without the partitions.
    pub(super) fn bytes(&self) -> usize {
        let Subscription { names, regex, matched, .. } = &self.subscription;
        let texts =
            [&self.client_id, &self.client_host, regex].into_iter().chain(&self.instance_id).chain(&self.rack_id);
        64 + texts.chain(names).chain(matched).map(|text| text.len() + 3).sum::<usize>()
    }
}
