//! [`LaneScan`]: finds the offsets of a holder's messages with a priority or a delay.
//!
//! Each priority, with or without a delay, has a *lane*, whose index has one row for each of its messages. A holder
//! settles such a message in that lane. [`Lane::LOG`] has the same offset too, and says only whether a dispatcher has
//! read past it. So neither tells alone whether the offset is owed.
//!
//! The scan reads a row when it is new. If the message is delayed, the scan reads the row again when the message
//! becomes due, and when it is settled, because such a lane is ordered by time and not by offset.

use std::ops::Range;

use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::{Lane, LanePosition, Settled};
use quorate_model::{Offset, Record};
use tokio::time::Instant;

use super::standing::{LaneExtent, Standing};
use crate::log::led_partition::LedPartition;
use crate::platform::limits::{DEPTH_ROWS_AT_ONCE, DISPATCH_READ_BYTES};
use crate::routing::batch_parts::records;

/// The reads that a call may still make after its time is up, so that every call makes progress.
const LATE_READS: usize = 8;

/// Reading a message from the log costs about as much as reading this many rows.
const ROWS_PER_MESSAGE: u64 = 16;

/// Reads a partition for a limited time. A method returns `None` if the time is up, or the read fails. The Raft group
/// logs and handles such a failure.
pub(super) struct LaneReader<'a> {
    led: &'a LedPartition<'a>,
    until: Instant,
    late_reads: usize,
}

/// The scan of one lane for one holder. It is valid until a settled message becomes unsettled again.
pub(super) struct LaneScan {
    lane: Lane,
    /// The lane's messages before this offset have been found.
    searched_end: Offset,
    /// No message from `searched_end` on has an earlier position.
    unsearched_from: LanePosition,
    sweep: Option<Sweep>,
    /// The number of rows that the last sweep has read.
    swept_rows: u64,
    /// The messages, settled or not, whose offsets may be unsettled in [`Lane::LOG`].
    pub(super) unread: OffsetSet,
    pub(super) unsettled: OffsetSet,
    /// The settled positions of a delayed lane whose offsets `unsettled` is known to lack.
    applied: Settled,
    /// The unsettled messages whose positions are `due_end` or later.
    pub(super) waiting: OffsetSet,
    due_end: LanePosition,
    /// Whether `unsettled` and `waiting` have been brought up to date.
    is_current: bool,
    /// No owed message has an earlier position.
    first_owed: LanePosition,
    /// The highest position of a message that was found unsettled.
    pub(super) last: LanePosition,
}

/// A pass over the index that searches for new messages.
#[derive(Clone, Copy)]
struct Sweep {
    next: LanePosition,
    /// The values of `searched_end` and `unsearched_from` once the pass is complete.
    result: (Offset, LanePosition),
}

impl<'a> LaneReader<'a> {
    pub(super) fn new(led: &'a LedPartition<'a>, until: Instant) -> Self {
        Self { led, until, late_reads: LATE_READS }
    }

    fn spend(&mut self) -> Option<()> {
        if Instant::now() >= self.until {
            self.late_reads = self.late_reads.checked_sub(1)?;
        }
        Some(())
    }

    /// Reads the first rows of `places`, and moves the start of that range past them.
    async fn rows(&mut self, lane: Lane, places: &mut Range<LanePosition>, most: usize) -> Option<Vec<LanePosition>> {
        self.spend()?;
        let rows = self.led.group.places(lane, places.clone(), most).await.ok()?;
        places.start = rows.get(most - 1).map_or(places.end, |(last, _)| last.next());
        Some(rows.into_iter().map(|(place, _)| place).collect())
    }

    /// Reads the next records of the log from an offset on.
    async fn records(&mut self, from: Offset) -> Option<impl Iterator<Item = (Offset, Record)> + use<>> {
        self.spend()?;
        let stored = self.led.group.read_uncommitted(from, DISPATCH_READ_BYTES).await.ok()?;
        let partition = self.led.id;
        let batches = stored.into_iter().map_while(move |batch| records(&batch, partition).ok());
        Some(batches.flatten().filter(move |(offset, _)| *offset >= from))
    }
}

impl LaneScan {
    pub(super) fn new(lane: Lane, standing: &Standing, extent: LaneExtent) -> Self {
        Self {
            lane,
            searched_end: standing.log.start,
            unsearched_from: extent.first,
            sweep: None,
            swept_rows: 0,
            unread: OffsetSet::default(),
            unsettled: OffsetSet::default(),
            applied: standing.settled_in(lane).clone(),
            waiting: OffsetSet::default(),
            due_end: LanePosition::FIRST,
            is_current: false,
            first_owed: LanePosition::LAST,
            last: LanePosition::FIRST,
        }
    }

    /// The offsets that may have messages of this lane which the scan hasn't found.
    pub(super) fn unsearched(&self, extent: LaneExtent) -> Range<Offset> {
        self.searched_end..extent.end
    }

    /// The first offset for which the scan may be wrong; `None` if it is exact.
    pub(super) fn first_uncertain(&self) -> Option<Offset> {
        if self.is_current {
            return None;
        }
        Some(self.unsettled.first().map_or(self.searched_end, |first| first.min(self.searched_end)))
    }

    /// Whether the scan takes messages for due that aren't, because the clock was set back.
    pub(super) fn is_ahead_of(&self, now_ms: u64) -> bool {
        self.due_end.due_ms > now_ms.saturating_add(1)
    }

    /// Brings the scan up to date, as far as the reader's time allows.
    pub(super) async fn advance(&mut self, reader: &mut LaneReader<'_>, standing: &Standing, now_ms: u64) {
        let due_end = LanePosition { due_ms: now_ms.saturating_add(1), offset: Offset::ZERO };
        if self.waiting.is_empty() {
            self.due_end = due_end;
        }

        // New messages come first, because a settlement is applied only once, and only to the messages found by then.
        self.is_current = false;
        self.is_current = self.find_new(reader, standing).await.is_some()
            && self.apply_settled(reader, standing.settled_in(self.lane)).await.is_some()
            && self.apply_time(reader, due_end).await.is_some();

        self.unread.remove_before(standing.first_unread());
        self.unsettled.remove_before(standing.log.start);
        self.waiting &= &self.unsettled;
    }

    async fn find_new(&mut self, reader: &mut LaneReader<'_>, standing: &Standing) -> Option<()> {
        let extent = *standing.lanes.get(&self.lane)?;
        let result = (standing.next_offset, extent.next);
        while let Some(new) = extent.end.checked_since(self.searched_end).filter(|new| *new > 0) {
            // A new delayed message may lie anywhere among those that wait. If they are many, the log is the shorter
            // way to it.
            let is_local = self.searched_end >= standing.log.start.max(reader.led.group.records().local_start());
            let many_rows = new.saturating_mul(ROWS_PER_MESSAGE).max(DEPTH_ROWS_AT_ONCE as u64);
            if let Some(sweep) = self.sweep {
                self.continue_sweep(reader, standing, extent, sweep).await?;
            } else if self.lane.delayed && self.swept_rows > many_rows && is_local && !standing.is_copy {
                self.search_log(reader, extent.end).await?;
            } else {
                self.sweep = Some(Sweep { next: self.unsearched_from.max(extent.first), result });
                self.swept_rows = 0;
            }
        }
        (self.searched_end, self.unsearched_from) = result;
        Some(())
    }

    async fn continue_sweep(
        &mut self,
        reader: &mut LaneReader<'_>,
        standing: &Standing,
        extent: LaneExtent,
        sweep: Sweep,
    ) -> Option<()> {
        // Skip the rows that are settled both here and in the log's own lane.
        let settled = standing.settled_in(self.lane);
        let from = settled.first_unsettled(sweep.next).min(sweep.next.max(extent.first_unread));
        let mut rest = from..LanePosition::LAST;
        let rows = reader.rows(self.lane, &mut rest, DEPTH_ROWS_AT_ONCE).await?;

        self.swept_rows += rows.len() as u64;
        let new = self.searched_end..sweep.result.0;
        for place in rows.into_iter().filter(|place| new.contains(&place.offset)) {
            self.add(place, settled.contains(place));
        }

        self.sweep = Some(Sweep { next: rest.start, ..sweep });
        if rest.is_empty() {
            self.sweep = None;
            (self.searched_end, self.unsearched_from) = sweep.result;
            self.unread.compress();
            self.unsettled.compress();
        }
        Some(())
    }

    /// Searches the next part of the log before `end` for messages of this lane.
    async fn search_log(&mut self, reader: &mut LaneReader<'_>, end: Offset) -> Option<()> {
        let from = self.searched_end;
        for (offset, record) in reader.records(from).await?.take_while(|(at, _)| *at < end) {
            if Lane::of(&record) == Some(self.lane) {
                // The true position is later if the message was already due at its append.
                self.add(LanePosition { due_ms: record.options.deliver_at_ms, offset }, false);
            }
            self.searched_end = offset.next();
        }
        if self.searched_end == from {
            // A rewrite has removed the messages, or they are damaged. The index knows better.
            self.swept_rows = 0;
        }
        Some(())
    }

    fn add(&mut self, place: LanePosition, is_settled: bool) {
        self.unread.insert(place.offset);
        if is_settled {
            return;
        }
        self.unsettled.insert(place.offset);
        if place >= self.due_end {
            self.waiting.insert(place.offset);
        }
        self.first_owed = self.first_owed.min(place.max(self.unsearched_from));
        self.last = self.last.max(place);
    }

    async fn apply_settled(&mut self, reader: &mut LaneReader<'_>, settled: &Settled) -> Option<()> {
        if !self.lane.delayed {
            for places in settled.intervals() {
                self.unsettled.remove_range(&(places.start.offset..places.end.offset));
            }
            return Some(());
        }

        let new: Vec<_> = settled.intervals().flat_map(|places| self.applied.gaps(places)).collect();
        for mut rest in new {
            let start = rest.start;
            while !rest.is_empty() && !self.unsettled.is_empty() {
                let rows = reader.rows(self.lane, &mut rest, DEPTH_ROWS_AT_ONCE).await?;
                self.unsettled -= &offsets_of(&rows);
                self.applied.insert(start..rest.start);
            }
            self.applied.insert(start..rest.end);
        }
        Some(())
    }

    async fn apply_time(&mut self, reader: &mut LaneReader<'_>, due_end: LanePosition) -> Option<()> {
        let mut rest = self.due_end..due_end;
        while !rest.is_empty() && !self.waiting.is_empty() {
            let rows = reader.rows(self.lane, &mut rest, DEPTH_ROWS_AT_ONCE).await?;
            self.waiting -= &offsets_of(&rows);
            self.due_end = rest.start;
        }
        Some(())
    }

    /// The lowest position among the lane's `owed` messages.
    pub(super) async fn first_of(&mut self, reader: &mut LaneReader<'_>, owed: &OffsetSet) -> Option<LanePosition> {
        // Usually the first row is the answer.
        let mut most = 1;
        while self.first_owed < LanePosition::LAST {
            let mut rest = self.applied.first_unsettled(self.first_owed)..LanePosition::LAST;
            let rows = reader.rows(self.lane, &mut rest, most).await?;
            let found = rows.into_iter().find(|place| owed.contains(place.offset));
            self.first_owed = found.unwrap_or(rest.start);
            if found.is_some() {
                return found;
            }
            most = DEPTH_ROWS_AT_ONCE;
        }
        // A concurrent search for other messages has gone past these, so the next search starts again.
        self.first_owed = LanePosition::FIRST;
        None
    }

    /// Restarts the search of [`LaneScan::first_of`], because messages that the holder passed may be owed now.
    pub(super) fn forget_first(&mut self) {
        self.first_owed = LanePosition::FIRST;
    }
}

fn offsets_of(rows: &[LanePosition]) -> OffsetSet {
    let mut offsets = OffsetSet::default();
    for place in rows {
        offsets.insert(place.offset);
    }
    offsets
}
