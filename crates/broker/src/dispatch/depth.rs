//! Counts a subscription's backlog by priority. Only status requests need this, so it is computed on demand.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_consensus::{RaftGroup, ReadError};
use quorate_model::partition::subscription::{Lane, LanePosition, Settled, SubscriptionState};
use quorate_model::{Offset, PartitionMachine};

use super::backlog::{Backlog, unsettled_ranges};
use crate::limits::DEPTH_ROWS_AT_ONCE;

/// Counts of unsettled messages.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Depth {
    /// Messages that are due, by priority. Includes those in flight or waiting for a retry.
    pub(super) ready: BTreeMap<u8, u64>,
    /// Messages whose `deliver_at` is in the future, by priority.
    pub(super) waiting: BTreeMap<u8, u64>,
    /// The counts are too low: there are more prioritised or delayed messages than the scan limit.
    pub(super) is_partial: bool,
}

/// The parts of the replicated state that are needed to count a backlog.
pub(super) struct DepthCounter {
    /// The offsets that count.
    log: Range<Offset>,
    /// The unsettled offset ranges of the log's own lane, in order.
    unsettled: Vec<Range<Offset>>,
    lanes: Vec<(Lane, Settled)>,
    released_ms: u64,
}

impl DepthCounter {
    pub(super) fn of(group: &RaftGroup, machine: &PartitionMachine, state: &SubscriptionState) -> Self {
        let settled = |lane| state.lanes().get(&lane).cloned().unwrap_or_default();
        Self {
            log: state.start().max(machine.log_start())..machine.stable_offset(),
            unsettled: unsettled_ranges(group, machine, state),
            lanes: machine.lanes().ends().map(|(lane, _)| (lane, settled(lane))).collect(),
            released_ms: machine.lanes().released_ms(),
        }
    }

    /// Counts the unsettled messages of all lanes, reading at most `most` index rows. A message in a priority or delay
    /// lane is counted only there.
    pub(super) async fn count(self, group: &RaftGroup, backlog: &Backlog, most: usize) -> Result<Depth, ReadError> {
        let mut depth = Depth::default();
        let mut in_log: u64 = self.unsettled.iter().map(|range| backlog.count(range)).sum();
        let mut left = most;
        for (lane, settled) in &self.lanes {
            let mut from = LanePosition::FIRST;
            while left > 0 {
                let places = group.places(*lane, from..LanePosition::LAST, DEPTH_ROWS_AT_ONCE.min(left)).await?;
                let Some((last, _)) = places.last() else { break };
                from = last.next();
                left -= places.len();
                let counts = |place: &LanePosition| self.log.contains(&place.offset) && backlog.wants(place.offset);
                for place in places.into_iter().map(|(place, _)| place).filter(counts) {
                    // Saturates, because the filter evaluation may have advanced since the log was counted.
                    in_log = in_log.saturating_sub(u64::from(self.is_unsettled_in_log(place.offset)));
                    if !settled.contains(place) && !group.is_deleted(place.offset) {
                        let is_due = place.due_ms <= self.released_ms;
                        let by_priority = if is_due { &mut depth.ready } else { &mut depth.waiting };
                        *by_priority.entry(lane.priority).or_default() += 1;
                    }
                }
            }
            depth.is_partial |= left == 0;
        }
        if in_log > 0 {
            *depth.ready.entry(Lane::LOG.priority).or_default() += in_log;
        }
        Ok(depth)
    }

    fn is_unsettled_in_log(&self, offset: Offset) -> bool {
        let behind = self.unsettled.partition_point(|range| range.end <= offset);
        self.unsettled.get(behind).is_some_and(|range| range.contains(&offset))
    }
}
