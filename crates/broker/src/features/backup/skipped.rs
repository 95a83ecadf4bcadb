//! Marks the cancelled and skipped messages as settled in exported positions. Backup and mirror commands from before
//! 0.4.0 don't know these kinds, so their copies would deliver such messages.
//!
//! This is done for every caller, because a `restore` from before 0.4.0 also reads the backups of newer commands.

use std::collections::BTreeMap;

use quorate_consensus::RaftGroup;
use quorate_model::Offset;
use quorate_model::partition::import::Positions;
use quorate_model::partition::subscription::{Lane, LanePosition, SkipSettler};
use quorate_model::sabotage::{Bug, is_planted};

use crate::platform::deadline::Deadline;
use crate::platform::limits::DEPTH_ROWS_AT_ONCE;

/// The most index rows of delayed messages that an export reads for an older caller, whose own copy depends on the
/// result.
const OLDER_CALLER_ROWS_MAX: usize = 2_000_000;

/// The most index rows for a caller that sets `reads_jobs`. It is lower, because only an older `restore` needs the
/// result then, and a mirror repeats the search with every sync.
const ROWS_MAX: usize = 50_000;

/// A read counts as at least this many rows, which limits the number of reads.
const READ_COST_MIN: usize = 10;

/// Settles the skipped messages of all subscriptions. Returns false if a limit has left some of them unsettled.
pub(super) async fn settle(group: &RaftGroup, positions: &mut Positions, reads_jobs: bool, until: Deadline) -> bool {
    let lane_ends = group.look(|machine| machine.lanes().end_offsets().clone()).unwrap_or_default();
    let rows_left = if reads_jobs { ROWS_MAX } else { OLDER_CALLER_ROWS_MAX };
    let mut search = Search { group, rows_left, until };
    let subscriptions = positions.subscriptions.len();
    let mut is_complete = true;

    for state in positions.subscriptions.values_mut().filter(|_| !is_planted(Bug::ExportLeavesSkippedOpen)) {
        if let Some(mut settler) = SkipSettler::new(state, positions.end, positions.released_ms, subscriptions) {
            is_complete &= settler.settle_immediate(Lane::LOG, positions.end).is_ok();
            is_complete &= search.settle_lanes(&mut settler, &lane_ends).await;
        }
    }
    is_complete
}

/// The search for the positions of delayed messages, which only the lane index has.
struct Search<'a> {
    group: &'a RaftGroup,
    rows_left: usize,
    until: Deadline,
}

impl Search<'_> {
    /// Settles the skipped messages that have a priority or a delay. Returns whether all are settled.
    async fn settle_lanes(&mut self, settler: &mut SkipSettler<'_>, lane_ends: &BTreeMap<Lane, Offset>) -> bool {
        let mut is_complete = true;
        for (&lane, &end) in lane_ends {
            if !lane.delayed {
                is_complete &= settler.settle_immediate(lane, end).is_ok();
            } else if settler.skips_before(end) {
                is_complete &= self.settle_delayed(settler, lane).await;
            }
        }
        is_complete
    }

    async fn settle_delayed(&mut self, settler: &mut SkipSettler<'_>, lane: Lane) -> bool {
        let mut from = LanePosition::FIRST;
        loop {
            from = settler.first_unsettled(lane, from);
            let Some(places) = self.read(lane, from).await else { return false };
            if settler.settle_delayed(lane, &places).is_err() {
                return false;
            }

            match places.get(DEPTH_ROWS_AT_ONCE - 1) {
                Some(last) => from = last.next(),
                None => return true,
            }
        }
    }

    /// Reads the next positions of a lane. Returns `None` if the search has reached its limit on rows or time, or if
    /// the read fails. The Raft group logs and handles a failure.
    async fn read(&mut self, lane: Lane, from: LanePosition) -> Option<Vec<LanePosition>> {
        if self.rows_left == 0 || self.until.expired() {
            return None;
        }

        let rows = self.group.places(lane, from..LanePosition::LAST, DEPTH_ROWS_AT_ONCE).await.ok()?;
        self.rows_left = self.rows_left.saturating_sub(rows.len().max(READ_COST_MIN));
        Some(rows.into_iter().map(|(place, _)| place).collect())
    }
}
