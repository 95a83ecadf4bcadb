//! [`Usage`]: finds all messages of a queue that a subscription or a snapshot needs, and estimates their sizes.
//!
//! Such a subscription or snapshot is called a *holder*. Messages with a priority or a delay are tracked in separate
//! *lanes*, whose index must be searched for them.

use std::ops::Range;

use quorate_consensus::Counted;
use quorate_model::Offset;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::{Lane, LanePosition, Position};
use tokio::time::Instant;

use super::needed::{Holder, HolderKeys, Settled, keys_of};
use super::{CleanupState, LedPartition};
use crate::platform::error::ApiError;
use crate::platform::limits::DEPTH_ROWS_AT_ONCE;

/// The pause after a search of the lanes, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 50;
/// The most index rows that one call of the search of the lanes reads. The next call continues.
const ROWS_AT_ONCE: usize = 100_000;

/// The messages of a partition at one moment.
pub(super) struct Usage {
    /// The readable messages.
    pub(super) present: OffsetSet,
    /// The readable messages that are needed, or may be.
    pub(super) needed: OffsetSet,
    /// The messages that count as needed only because the lanes haven't been searched for them yet.
    pub(super) unsearched: OffsetSet,
    /// The offset up to which filters and lanes have been searched. From there on, `needed` may have too many messages.
    pub(super) searched_end: Offset,
    /// The offsets and the bytes of the log segments.
    segments: Vec<(Range<Offset>, u64)>,
    end: Offset,
    appended_bytes: u64,
}

/// A search for the needed messages that have a priority or a delay.
#[derive(Clone)]
pub(super) struct LaneSearch {
    /// The number of seeks and the holders for which the search is valid. While both are unchanged, a settled message
    /// can't become needed again.
    valid_for: (u64, HolderKeys),
    /// The result of the last complete search, and the end of the log when that began.
    complete: (OffsetSet, Offset),
    /// The result so far of the search in progress, and the end of the log when that began.
    running: (OffsetSet, Offset),
    /// For each lane that the search in progress hasn't finished, the position at which it continues.
    rest: Vec<Position>,
    /// The partition's applied index when the last search began.
    applied_index: Option<u64>,
    not_before: Instant,
}

impl Usage {
    /// Estimates the size of some present messages. All messages of one log segment count as equally large.
    pub(super) fn bytes_of(&self, messages: &OffsetSet) -> u64 {
        let share = |(offsets, bytes): &(Range<Offset>, u64)| {
            u128::from(*bytes) * u128::from(messages.count(offsets)) / u128::from(self.present.count(offsets).max(1))
        };
        u64::try_from(self.segments.iter().map(share).sum::<u128>()).unwrap_or(u64::MAX)
    }

    /// The number and the size of these messages, in the form that the check of the queue's limits takes.
    pub(super) fn counted(&self, messages: &OffsetSet) -> Counted {
        let bytes = self.bytes_of(messages);
        Counted { messages: messages.len(), bytes, log_end: self.end, appended_bytes: self.appended_bytes }
    }
}

impl Holder {
    /// Selects the `present` messages that the holder needs, apart from those with a priority or a delay: the unsettled
    /// messages that it doesn't skip. Adds its retries and its unsent dead letters.
    pub(super) fn needed_in_log(&self, present: &OffsetSet) -> OffsetSet {
        let mut needed = present.clone();
        self.settled.settled_in_log().for_each(|offsets| needed.remove_range(&offsets));
        needed -= &*self.in_lanes;
        self.unwanted.iter().for_each(|unwanted| unwanted.apply(&mut needed));
        self.failed.keys().for_each(|offset| needed.insert(*offset));
        needed
    }
}

impl LedPartition<'_> {
    /// The partition's readable messages and their sizes. None of them is marked as needed yet.
    pub(super) fn contents(&self) -> Usage {
        let (start, end, appended_bytes, segments) = self.look(|machine| {
            let retained = machine.retained();
            (machine.first_offset(), retained.end, retained.appended_bytes, retained.sizes())
        });
        Usage {
            present: self.group.kept_set(start..end),
            needed: OffsetSet::default(),
            unsearched: OffsetSet::default(),
            searched_end: end,
            segments,
            end,
            appended_bytes,
        }
    }

    /// Finds the messages that the holders of `settled` need.
    pub(super) async fn usage(&self, state: &mut CleanupState, settled: &Settled) -> Result<Usage, ApiError> {
        let (in_lanes, unsearched) = self.needed_in_lanes(state, settled).await?;
        let mut usage = self.contents();
        let after_settled = usage.present.clone().within(&(settled.offset..usage.end));
        let mut needed = after_settled.clone().within(&(settled.end..usage.end));
        needed |= &in_lanes;
        settled.holders.iter().for_each(|holder| needed |= &holder.needed_in_log(&after_settled));
        needed &= &after_settled;
        usage.unsearched = after_settled.within(&unsearched).without(&needed);
        needed |= &usage.unsearched;
        Ok(Usage { needed, searched_end: settled.searched_end.min(unsearched.start), ..usage })
    }

    /// Returns the needed messages that have a priority or a delay, and the offsets that remain to be searched.
    pub(super) async fn needed_in_lanes(
        &self,
        state: &mut CleanupState,
        settled: &Settled,
    ) -> Result<(OffsetSet, Range<Offset>), ApiError> {
        let lanes = self.look(|machine| machine.lanes().end_offsets().clone());
        let lanes_end = lanes.values().max().copied().unwrap_or_default();
        let (needed, searched_end) = match lanes_end > settled.offset {
            true => self.search_lanes(state, settled, lanes.into_keys().collect()).await?,
            false => (OffsetSet::default(), settled.end),
        };
        Ok((needed, searched_end..lanes_end))
    }

    /// Returns the needed messages of the lanes, and the offset up to which they are known.
    async fn search_lanes(
        &self,
        state: &mut CleanupState,
        Settled { holders, seeks, end, .. }: &Settled,
        lanes: Vec<Lane>,
    ) -> Result<(OffsetSet, Offset), ApiError> {
        let began = Instant::now();
        let valid_for = (*seeks, keys_of(holders));
        let mut search = state.lanes.take().filter(|it| it.valid_for == valid_for).unwrap_or_else(|| LaneSearch {
            valid_for,
            complete: Default::default(),
            running: Default::default(),
            rest: Vec::new(),
            applied_index: None,
            not_before: began,
        });

        let applied_index = self.group.progress().borrow().applied_index;
        if search.rest.is_empty() {
            if began < search.not_before || (applied_index == search.applied_index && state.unwanted.is_empty()) {
                return Ok(state.lanes.insert(search).complete.clone());
            }
            search.rest = lanes.into_iter().map(|lane| Position { lane, place: LanePosition::FIRST }).collect();
            search.running = (OffsetSet::default(), *end);
            search.applied_index = applied_index;
        }

        let mut rows = 0;
        while rows < ROWS_AT_ONCE
            && let Some(Position { lane, place }) = search.rest.pop()
        {
            let first = holders.iter().map(|it| it.settled.first_unsettled(lane, place)).min();
            let places = self.places(lane, first.unwrap_or(place), DEPTH_ROWS_AT_ONCE).await?;
            let positions = Vec::from_iter(places.iter().map(|place| Position { lane, place: *place }));
            let Some(needed) = self.needed_of(&mut state.unwanted, holders, &positions, began).await? else {
                search.rest.push(Position { lane, place });
                break;
            };

            rows += places.len();
            search.rest.extend(places.get(DEPTH_ROWS_AT_ONCE - 1).map(|last| Position { lane, place: last.next() }));
            search.running.0 |= &needed;
        }
        if search.rest.is_empty() {
            search.complete = std::mem::take(&mut search.running);
            search.not_before = Instant::now() + began.elapsed() * PAUSE_FACTOR;
        }
        Ok(state.lanes.insert(search).complete.clone())
    }
}
