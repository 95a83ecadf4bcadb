//! [`ExportHolds`]: what a leader remembers of the backups and mirrors that read its partitions (ADR 0104).
//!
//! A hold only makes it rare that a queue frees messages which a copy still has to read. The copy checks that itself.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{GroupId, Offset};
use tokio::time::Instant;

/// The most holds of one partition. A further one replaces the one that ends first.
const HOLDS_MAX: usize = 16;

/// The most exported pages that a node remembers for the backup and mirror commands of version 0.2.0.
const PAGES_MAX: usize = 4_096;

/// By copy, the first held offset and when the hold ends.
type Holds = BTreeMap<u64, (Offset, Instant)>;

#[derive(Default)]
pub(crate) struct ExportHolds {
    holds: Mutex<BTreeMap<GroupId, Holds>>,
    /// Where recent pages have ended, each with the partition's compacted offset when its copy began.
    pages: Mutex<VecDeque<(GroupId, Offset, Offset)>>,
}

impl ExportHolds {
    /// Replaces a copy's hold.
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

    /// Remembers a page for a command that doesn't say which compacted offset it has seen.
    pub(crate) fn note_page(&self, group: GroupId, end: Offset, compacted: Offset) {
        let mut pages = self.pages.lock();
        pages.retain(|(other, other_end, _)| (*other, *other_end) != (group, end));
        if pages.len() >= PAGES_MAX {
            pages.pop_front();
        }
        pages.push_back((group, end, compacted));
    }

    /// The compacted offset at the beginning of the copy whose last page has ended at `from`.
    pub(crate) fn seen_compacted(&self, group: GroupId, from: Offset) -> Option<Offset> {
        self.pages.lock().iter().find(|(other, end, _)| (*other, *end) == (group, from)).map(|(.., seen)| *seen)
    }
}
