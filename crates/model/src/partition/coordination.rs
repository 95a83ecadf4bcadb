//! Applies the entries of Kafka's coordinator. A coordinator's partition holds no records, so retention never trims its
//! log. Instead, some entries *cut* the log: they trim it and store a checkpoint.

use super::{LogSegment, PartitionMachine};
use crate::coordinator::{Coordinator, CoordinatorEntry};
use crate::machine::{Applied, Change};
use crate::reply::Reply;

impl PartitionMachine {
    /// The consumer groups and transactional ids. Empty except in the partitions of
    /// [`GROUPS_TOPIC`](crate::coordinator::GROUPS_TOPIC).
    pub fn coordinator(&self) -> &Coordinator {
        &self.parts.coordinator
    }

    pub(super) fn coordinate(&mut self, index: u64, entry: CoordinatorEntry) -> Applied {
        let mut changes = self.skip(index);
        // A coordinator's entries trim the log regardless of retention, which would remove the records.
        if self.next_offset > self.log_start() {
            let reply = Reply::Refused("a partition with records can't be a coordinator".to_owned());
            return Applied { reply, changes, effects: Vec::new() };
        }
        if entry.cut {
            changes.extend(self.cut_log(index, entry.time_ms));
        }
        let replies = self.parts.coordinator.apply(index, entry);
        Applied { reply: Reply::Coordinated(replies), changes, effects: Vec::new() }
    }

    /// Trims the log up to the previous segment boundary, and sets the next one here. The segment between them stays,
    /// so that a follower that lags a little needs no snapshot.
    fn cut_log(&mut self, index: u64, time_ms: u64) -> Vec<Change> {
        self.log_segments.trim_to(self.next_offset);
        self.log_segments.close_segment(LogSegment {
            last_index: index,
            end: self.next_offset,
            end_bytes: self.appended_bytes,
            newest_ms: time_ms,
            released_ms: self.lanes.released_ms(),
        });
        let mut changes = self.close_index_block(index + 1);
        changes.push(Change::Checkpoint);
        changes
    }
}
