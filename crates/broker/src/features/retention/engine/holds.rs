//! [`ExportHolds`]: the offsets from which backups and mirrors still read the partitions of a leader
//! (docs/design/retention.md).
//!
//! A hold keeps a partition from freeing the messages that a backup or a mirror (a *copy*) still has to read. Holds are
//! only in the leader's memory and expire, so the copy itself checks whether it has missed messages.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{GroupId, Offset, PartitionId};
use tokio::time::Instant;

/// The most holds of one partition. Beyond that number, the hold that would end first is dropped.
const HOLDS_MAX: usize = 16;

/// For the id of each copy, the first offset that it holds, and the time at which the hold ends.
type Holds = BTreeMap<u64, (Offset, Instant)>;

/// For each partition, the lowest offset that a Kafka consumer group with members hasn't committed, and that group.
pub(crate) type GroupHolds = BTreeMap<PartitionId, (Offset, String)>;

#[derive(Default)]
pub(crate) struct ExportHolds {
    holds: Mutex<BTreeMap<GroupId, Holds>>,
}

impl ExportHolds {
    /// Holds a partition's messages from an offset on for a copy, for a limited time. Replaces that copy's earlier
    /// hold.
    pub(crate) fn hold(&self, group: GroupId, copy: u64, from: Offset, time: Duration) {
        let mut all = self.holds.lock();
        let holds = all.entry(group).or_default();
        holds.insert(copy, (from, Instant::now() + time));
        let first = holds.iter().min_by_key(|(_, (_, until))| *until).map(|(copy, _)| *copy);
        first.filter(|_| holds.len() > HOLDS_MAX).and_then(|first| holds.remove(&first));
    }

    pub(crate) fn release(&self, group: GroupId, copy: u64) {
        self.holds.lock().get_mut(&group).and_then(|holds| holds.remove(&copy));
    }

    /// The first offset that any copy holds.
    pub(crate) fn lowest(&self, group: GroupId) -> Option<Offset> {
        let lowest = self.holds.lock().get(&group)?.values().map(|(from, _)| *from).min();
        lowest.filter(|_| !is_planted(Bug::OutrunCutAccepted))
    }

    pub(super) fn expire(&self) {
        let now = Instant::now();
        self.holds.lock().retain(|_, holds| {
            holds.retain(|_, (_, until)| *until > now);
            !holds.is_empty()
        });
    }
}
