//! A source forgets a deletion when its log start passes it, while the copy's log may reach further back (ADR 0106).
//! So after any deletion, the copy also deletes all messages before the source's log start.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_model::partition::import::Positions;
use quorate_model::{GroupId, Offset};
use quorate_proto::v1::ExportPartitionResponse;

/// The source's count of deletions at the last two syncs that this process has written, by target group.
#[derive(Default)]
pub(super) struct SeenDeletions(BTreeMap<GroupId, [u64; 2]>);

impl SeenDeletions {
    /// The offsets that may have deletions which the copy and the cut's positions lack.
    ///
    /// The log start is read after the positions, so it may have passed messages that they need. The next sync deletes
    /// those.
    pub(super) fn forgotten(
        &self,
        to: GroupId,
        cut: &ExportPartitionResponse,
        positions: &Positions,
    ) -> Option<Range<Offset>> {
        let seen = self.0.get(&to).copied().unwrap_or_default();
        let letters = positions.subscriptions.values().flat_map(|it| it.outbox().letters());
        let needed = letters.map(|(_, it)| it.offset.get()).chain(cut.unsettled_offset).chain(cut.needed_offset);
        let end = needed.fold(cut.log_start_offset, u64::min);
        (seen != [cut.deletions; 2] && end > 0).then(|| Offset::ZERO..Offset::new(end))
    }

    /// Records that a group has got the positions of a cut.
    pub(super) fn record(&mut self, to: GroupId, cut: &ExportPartitionResponse) {
        let seen = self.0.entry(to).or_default();
        *seen = [seen[1], cut.deletions];
    }

    pub(super) fn remove(&mut self, to: GroupId) {
        self.0.remove(&to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_syncs_after_a_deletion_follow_the_log_start() {
        let (mut seen, to) = (SeenDeletions::default(), GroupId::new(7));
        let ends = [(0, 10), (1, 20), (1, 30), (1, 40), (3, 50)].map(|(deletions, log_start_offset)| {
            let cut = ExportPartitionResponse { deletions, log_start_offset, ..Default::default() };
            let forgotten = seen.forgotten(to, &cut, &Positions::default());
            seen.record(to, &cut);
            forgotten.map(|range| range.end.get())
        });
        assert_eq!(ends, [None, Some(20), Some(30), None, Some(50)]);
    }

    #[test]
    fn the_messages_that_the_positions_need_stay() {
        let cut = ExportPartitionResponse { deletions: 1, log_start_offset: 20, ..Default::default() };
        let (seen, positions) = (SeenDeletions::default(), Positions::default());
        let end = |cut| seen.forgotten(GroupId::new(7), &cut, &positions).map(|range| range.end.get());
        assert_eq!(end(ExportPartitionResponse { unsettled_offset: Some(10), ..cut.clone() }), Some(10));
        assert_eq!(end(ExportPartitionResponse { needed_offset: Some(0), ..cut }), None);
    }
}
