//! Counts the unsettled messages that have a priority or a delay (docs/design/delivery.md).
//!
//! Each priority, with or without a delay, has a lane: an index with one row for each of its messages. All other
//! messages form the log's own lane, which has no index. That lane holds every offset as unsettled until an actor has
//! read past it, even the offset of another lane's message. So the count also finds how many offsets would be counted
//! twice.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use quorate_consensus::RaftGroup;
use quorate_model::forecast::Accuracy;
use quorate_model::partition::OffsetFilter;
use quorate_model::partition::subscription::{Lane, LanePosition, Settled, SubscriptionState};
use quorate_model::{Offset, PartitionMachine};

use super::backlog::{Backlog, length};
use super::lane_blocks::{Block, LaneBlocks, Rows};
use crate::platform::limits::DEPTH_ROWS_AT_ONCE;

/// A read uses up at least this many rows of a count's budget, which limits the number of reads.
const READ_COST_MIN: usize = 100;

/// The unsettled messages of all lanes but the log's own.
#[derive(Debug, Default)]
pub(super) struct Depth {
    /// Messages that are due, by priority. Includes those in flight or waiting for a retry.
    pub(super) ready: BTreeMap<u8, u64>,
    /// Messages whose `deliver_at` is in the future, by priority.
    pub(super) waiting: BTreeMap<u8, u64>,
    /// How many messages of these lanes, settled or not, the log's own lane still holds as unsettled.
    pub(super) also_in_log: u64,
    /// The first due message of each lane.
    pub(super) first_due: BTreeMap<Lane, LanePosition>,
    /// The lowest offset of a due message.
    pub(super) lowest_due: Option<Offset>,
    /// Among the messages that aren't due yet, the one with the lowest offset.
    pub(super) lowest_waiting: Option<LanePosition>,
    /// The message that is due last.
    pub(super) last_waiting: Option<LanePosition>,
    /// Ranges that cover the offsets of the counted messages, in no order.
    pub(super) offsets: Vec<Range<Offset>>,
    pub(super) accuracy: Accuracy,
}

/// The parts of the replicated state that are needed to count a backlog.
pub(super) struct DepthCounter {
    /// The offsets from the subscription's start, or from the log start if that is later, to the stable offset.
    log: Range<Offset>,
    /// The offsets within `log` that the subscription skips.
    skipped: Arc<OffsetFilter>,
    lanes: Vec<CountedLane>,
    released_ms: u64,
    now_ms: u64,
}

struct CountedLane {
    lane: Lane,
    settled: Settled,
    /// The offsets from the log start up to and including the lane's last message.
    offsets: Range<Offset>,
    /// The lane's positions, from its first unsettled one to its end.
    unsettled: Range<LanePosition>,
    /// The messages before this position are all settled in the log's own lane, so they can't be counted twice.
    in_log_from: LanePosition,
}

/// One count in progress.
struct RunningCount<'a> {
    counter: &'a DepthCounter,
    group: &'a RaftGroup,
    blocks: &'a LaneBlocks,
    backlog: &'a Backlog,
    /// The number of rows that may still be read.
    rows: usize,
    /// The part of `rows` that is kept for ranges without a cached block. Once only this part is left, a block is
    /// counted from its summary, even if that gives an estimate.
    reserved: usize,
    depth: Depth,
}

impl DepthCounter {
    /// `first_in_log` is the first unsettled offset of the log's own lane.
    pub(super) fn of(
        machine: &PartitionMachine,
        state: &SubscriptionState,
        first_in_log: Option<Offset>,
        now_ms: u64,
    ) -> Self {
        let log = state.start().max(machine.log_start())..machine.stable_offset();
        let counted = |(&lane, &end): (&Lane, &Offset)| {
            let first_from = |offset| match lane.delayed {
                true => LanePosition { due_ms: machine.retained().log_segments.released_before(offset), offset },
                false => LanePosition::at(offset),
            };
            let settled = state.lanes().get(&lane).cloned().unwrap_or_default();
            let last = if lane.delayed { LanePosition::LAST } else { LanePosition::at(end) };
            let unsettled = settled.first_unsettled(first_from(log.start))..last;
            let in_log_from = first_in_log.filter(|first| *first < end).map_or(LanePosition::LAST, first_from);
            CountedLane { lane, settled, offsets: machine.log_start()..end, unsettled, in_log_from }
        };
        let lanes = machine.lanes().end_offsets().iter().filter(|(_, end)| **end > log.start).map(counted).collect();
        let skipped = state.skipped().cloned().unwrap_or_default();
        Self { log, skipped, lanes, released_ms: machine.lanes().released_ms(), now_ms }
    }

    /// The lowest offset that can belong to the subscription's backlog.
    pub(super) fn first_offset(&self) -> Offset {
        self.log.start
    }

    /// Counts the messages, and reads about `rows` index rows for that, plus one more read for each lane. It stores a
    /// summary of what it has read in `blocks`, so that a later count gets further.
    pub(super) async fn count(&self, group: &RaftGroup, blocks: &LaneBlocks, backlog: &Backlog, rows: usize) -> Depth {
        let term = group.leadership().term;
        let mut count =
            RunningCount { counter: self, group, blocks, backlog, rows, reserved: 0, depth: Depth::default() };
        for lane in &self.lanes {
            count.rows += DEPTH_ROWS_AT_ONCE;
            // If the last count missed rows of this lane, the whole budget goes to ranges without a block. Otherwise
            // one read is reserved, because the lane's last rows never have a block.
            let key = (group.id(), term, lane.lane);
            count.reserved = if blocks.incomplete().remove(&key) { count.rows } else { DEPTH_ROWS_AT_ONCE };
            blocks.expire(key, &lane.offsets, (count.rows - count.reserved) / DEPTH_ROWS_AT_ONCE * 3 / 4);
            count.scan(lane, lane.unsettled.clone(), Accuracy::AT_LEAST).await;
        }
        for lane in &self.lanes {
            count.scan(lane, lane.in_log_from..lane.unsettled.start, Accuracy::default()).await;
        }
        count.depth
    }
}

impl RunningCount<'_> {
    /// Counts a range of a lane. If some of its rows can't be read, the count's accuracy is lowered by `if_missed`.
    async fn scan(&mut self, lane: &CountedLane, places: Range<LanePosition>, if_missed: Accuracy) {
        let key = (self.group.id(), self.group.leadership().term, lane.lane);
        let mut from = places.start;
        loop {
            from = lane.settled.first_unsettled(from).min(from.max(lane.in_log_from));
            if from >= places.end {
                return;
            }

            // Use the summary of a cached block, if one covers the next rows.
            let (block, next_block) = self.blocks.at(key, from);
            let to = block.map(|it| it.end).or(next_block).map_or(places.end, |end| end.min(places.end));
            let if_missed = if_missed.with(Accuracy { may_be_more: false, may_be_less: lane.in_log_from < to });
            let may_estimate = self.rows <= self.reserved;
            if let Some(block) = block.filter(|it| it.end == to && self.add(lane, &it.rows, may_estimate)) {
                if block.is_outdated(lane.offsets.end) {
                    self.lower_accuracy(if_missed);
                }
                from = to;
                continue;
            }

            // Otherwise read the rows, and cache their summary if they fill a block.
            let Some(places) = self.read(lane.lane, from..to).await else {
                self.blocks.incomplete().insert(key);
                self.lower_accuracy(if_missed);
                from = to;
                continue;
            };
            let full_at = places.get(DEPTH_ROWS_AT_ONCE - 1).map(|last| last.next());
            let end = full_at.unwrap_or(to);
            if let Some(rows) = Rows::of(&places) {
                if full_at.is_some() || next_block == Some(end) {
                    let open_at = (end.due_ms > self.counter.released_ms).then_some(lane.offsets.end);
                    self.blocks.insert(key, from, Block { rows, end, open_at });
                }
                if !self.add(lane, &rows, false) {
                    places.chunks(1).filter_map(Rows::of).for_each(|row| _ = self.add(lane, &row, true));
                }
            }
            from = end;
        }
    }

    /// Reads the first rows in `places`. Returns `None` if the budget is used up, or the read fails. The Raft group
    /// logs and handles such a failure.
    async fn read(&mut self, lane: Lane, places: Range<LanePosition>) -> Option<Vec<LanePosition>> {
        self.rows = self.rows.checked_sub(DEPTH_ROWS_AT_ONCE)?;
        let rows = self.group.places(lane, places, DEPTH_ROWS_AT_ONCE).await.ok()?;
        // Refund the part of the budget that this read didn't use. Rows that are inserted later split blocks into small
        // ones. If each of those cost a full read, even a small backlog would never be counted exactly.
        self.rows += DEPTH_ROWS_AT_ONCE - rows.len().clamp(READ_COST_MIN, DEPTH_ROWS_AT_ONCE);
        Some(rows.into_iter().map(|(place, _)| place).collect())
    }

    /// Adds rows to the count from their summary alone. If that would be inexact and `may_estimate` is false, it adds
    /// nothing and returns false.
    fn add(&mut self, lane: &CountedLane, rows: &Rows, may_estimate: bool) -> bool {
        let offsets = rows.offsets();
        let log = &self.counter.log;
        let span = length(&offsets);
        let in_log = self.backlog.in_log(&offsets);
        let gap = lane.settled.gaps(rows.first..rows.last.next()).next();
        let counted = Some(offsets.start.max(log.start)..offsets.end.min(log.end)).filter(|it| !it.is_empty());
        let kept = counted.filter(|_| gap.is_some()).map(|it| self.group.kept(it)).unwrap_or_default();
        let kept: Vec<_> = kept.into_iter().flat_map(|range| self.counter.skipped.kept(range)).collect();
        let wanted: u64 = kept.iter().map(|range| self.backlog.count(range)).sum();
        let is_due = |place: LanePosition| place.due_ms <= self.counter.now_ms.max(self.counter.released_ms);

        // If only some of the offsets count, the summary gives the exact number of rows only if every offset in its
        // range has a row. Even then it doesn't say which row is the first that counts, so that must be known already.
        let is_dense = rows.count == span;
        let are_alike = gap == Some(rows.first..rows.last.next())
            && is_due(rows.first) == is_due(rows.last)
            && (wanted == span || (is_dense && self.depth.first_due.contains_key(&lane.lane)));
        if !((wanted == 0 || are_alike) && (in_log == 0 || in_log == span || is_dense)) {
            if !may_estimate {
                return false;
            }
            self.lower_accuracy(Accuracy::ESTIMATE);
        }

        let depth = &mut self.depth;
        let share = |part: u64| rows.count.saturating_mul(part) / span;
        depth.also_in_log += share(in_log);
        if wanted == 0 {
            return true;
        }
        let lowest = LanePosition { offset: kept[0].start, ..rows.lowest };
        let by_priority = if is_due(rows.first) {
            depth.first_due.entry(lane.lane).or_insert(rows.first);
            depth.lowest_due = depth.lowest_due.into_iter().chain([lowest.offset]).min();
            &mut depth.ready
        } else {
            depth.lowest_waiting = depth.lowest_waiting.into_iter().chain([lowest]).min_by_key(|it| it.offset);
            depth.last_waiting = depth.last_waiting.max((wanted == span).then_some(rows.last));
            &mut depth.waiting
        };
        *by_priority.entry(lane.lane.priority).or_default() += share(wanted).max(1);
        depth.offsets.extend(kept);
        true
    }

    fn lower_accuracy(&mut self, accuracy: Accuracy) {
        self.depth.accuracy = self.depth.accuracy.with(accuracy);
    }
}
