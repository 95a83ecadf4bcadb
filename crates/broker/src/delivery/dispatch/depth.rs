//! Counts the unsettled messages that have a priority or a delay (ADR 0084).
//!
//! The log's own lane holds such a message as unsettled until an actor has read past it. So the count also finds how
//! many of the log's unsettled offsets belong to other lanes.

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

/// A read counts as at least this many rows, which limits the number of reads.
const READ_COST_MIN: usize = 100;

/// The unsettled messages of all lanes but the log's own.
#[derive(Debug, Default)]
pub(super) struct Depth {
    /// Messages that are due, by priority. Includes those in flight or waiting for a retry.
    pub(super) ready: BTreeMap<u8, u64>,
    /// Messages whose `deliver_at` is in the future, by priority.
    pub(super) waiting: BTreeMap<u8, u64>,
    /// The messages of these lanes, settled or not, that the log's own lane holds as unsettled.
    pub(super) also_in_log: u64,
    /// The first due message of each lane.
    pub(super) first_due: BTreeMap<Lane, LanePosition>,
    /// The lowest offset of a due message.
    pub(super) lowest_due: Option<Offset>,
    /// The message with the lowest offset that isn't due.
    pub(super) lowest_waiting: Option<LanePosition>,
    /// The message that is due last.
    pub(super) last_waiting: Option<LanePosition>,
    /// Ranges that cover the offsets of the counted messages, in no order.
    pub(super) offsets: Vec<Range<Offset>>,
    pub(super) accuracy: Accuracy,
}

/// The parts of the replicated state that are needed to count a backlog.
pub(super) struct DepthCounter {
    /// The offsets that count.
    log: Range<Offset>,
    /// The messages among them that the subscription skips.
    skipped: Arc<OffsetFilter>,
    lanes: Vec<CountedLane>,
    released_ms: u64,
    now_ms: u64,
}

struct CountedLane {
    lane: Lane,
    settled: Settled,
    /// From the log start to after the lane's last message.
    offsets: Range<Offset>,
    /// The positions from the first unsettled one on.
    unsettled: Range<LanePosition>,
    /// The position before which the log's own lane holds no row as unsettled.
    in_log_from: LanePosition,
}

/// One count in progress.
struct Count<'a> {
    counter: &'a DepthCounter,
    group: &'a RaftGroup,
    blocks: &'a LaneBlocks,
    backlog: &'a Backlog,
    /// The number of rows that may still be read.
    rows: usize,
    /// So many of them are kept for rows that have no block.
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

    /// The lowest offset that counts.
    pub(super) fn first_offset(&self) -> Offset {
        self.log.start
    }

    /// Counts with about `rows` index rows, and one more read for each lane. A later count continues from the blocks
    /// that this one stores.
    pub(super) async fn count(&self, group: &RaftGroup, blocks: &LaneBlocks, backlog: &Backlog, rows: usize) -> Depth {
        let term = group.leadership().term;
        let mut count = Count { counter: self, group, blocks, backlog, rows, reserved: 0, depth: Depth::default() };
        for lane in &self.lanes {
            count.rows += DEPTH_ROWS_AT_ONCE;
            // Rows without a block come first. Otherwise, the last rows still need a read.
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

impl Count<'_> {
    /// Counts a range of a lane. `if_missed` is the accuracy of the lane's own count without some of the rows.
    async fn scan(&mut self, lane: &CountedLane, places: Range<LanePosition>, if_missed: Accuracy) {
        let key = (self.group.id(), self.group.leadership().term, lane.lane);
        let mut from = places.start;
        loop {
            from = lane.settled.first_unsettled(from).min(from.max(lane.in_log_from));
            if from >= places.end {
                return;
            }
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

    /// `None` if no read is left, or it fails. The Raft group logs and handles a failure.
    async fn read(&mut self, lane: Lane, places: Range<LanePosition>) -> Option<Vec<LanePosition>> {
        self.rows = self.rows.checked_sub(DEPTH_ROWS_AT_ONCE)?;
        let rows = self.group.places(lane, places, DEPTH_ROWS_AT_ONCE).await.ok()?;
        // Late rows split blocks. If each small block cost a full read, a small backlog would remain an estimate.
        self.rows += DEPTH_ROWS_AT_ONCE - rows.len().clamp(READ_COST_MIN, DEPTH_ROWS_AT_ONCE);
        Some(rows.into_iter().map(|(place, _)| place).collect())
    }

    /// Counts rows by their summary. Returns false if that would be an estimate, and none is wanted.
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

        // A part of the offsets gives the number of rows only if each offset has one. It doesn't give the first row.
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
            depth.last_waiting = depth.last_waiting.max(Some(rows.last).filter(|_| wanted == span));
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
