//! Writes a subscription's [skipped](SubscriptionState::skipped) messages into the settled intervals of an export.
//!
//! The backup and mirror commands before 0.4.0 copy and restore only the settled intervals, so their copies would
//! deliver the skipped messages. Newer commands also keep the skipped messages and the outcomes, so the added intervals
//! change no message's state in their copies.

use std::ops::Range;
use std::sync::Arc;

use super::deliver::DispatchLimits;
use super::{Lane, LanePosition, Position, SubscriptionState};
use crate::ids::Offset;
use crate::partition::OffsetFilter;

/// Settles the skipped messages in the exported state of one subscription.
#[derive(Debug)]
pub struct SkipSettler<'a> {
    state: &'a mut SubscriptionState,
    skipped: Arc<OffsetFilter>,
    /// The offsets from the subscription's start to the end of the exported log.
    offsets: Range<Offset>,
    /// The time up to which delayed messages were released when the state was exported.
    released_ms: u64,
    /// The number of intervals that may still be added.
    room: usize,
    /// The previous delayed message, if it was skipped.
    previous: Option<Position>,
}

/// The subscription has as many settled intervals as an export may give it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyIntervals;

impl<'a> SkipSettler<'a> {
    /// Returns `None` if the subscription skips nothing. `end` is the end of the exported log, and `subscriptions` is
    /// the number of subscriptions in the partition.
    pub fn new(state: &'a mut SubscriptionState, end: Offset, released_ms: u64, subscriptions: usize) -> Option<Self> {
        let skipped = Arc::clone(state.skipped()?);
        let offsets = state.start()..end;
        // The copy's dispatcher holds back messages at its limit, so half of the limit stays free for its acks.
        let room = (DispatchLimits::among(subscriptions).intervals / 2).saturating_sub(state.intervals());
        Some(Self { state, skipped, offsets, released_ms, room, previous: None })
    }

    /// Whether the subscription skips a message before this offset.
    pub fn skips_before(&self, end: Offset) -> bool {
        let offsets = self.offsets.start..end.min(self.offsets.end);
        !offsets.is_empty() && skipped_runs(&self.skipped, offsets).next().is_some()
    }

    /// The first unsettled position of a lane from `place` on.
    pub fn first_unsettled(&self, lane: Lane, place: LanePosition) -> LanePosition {
        self.state.lanes.get(&lane).map_or(place, |settled| settled.first_unsettled(place))
    }

    /// Settles the skipped offsets in a lane without delays, whose messages all lie before `end`.
    pub fn settle_immediate(&mut self, lane: Lane, end: Offset) -> Result<(), TooManyIntervals> {
        let places = LanePosition::at(self.offsets.start)..LanePosition::at(end.min(self.offsets.end));
        let settled = self.state.lanes.get(&lane).cloned().unwrap_or_default();
        let skipped = Arc::clone(&self.skipped);

        for gap in settled.gaps(places) {
            for run in skipped_runs(&skipped, gap.start.offset..gap.end.offset) {
                self.settle(lane, LanePosition::at(run.start)..LanePosition::at(run.end))?;
            }
        }
        Ok(())
    }

    /// Settles the skipped messages among `places`, the next messages of a delayed lane. Successive calls must name all
    /// unsettled messages of the lane, in order.
    pub fn settle_delayed(&mut self, lane: Lane, places: &[LanePosition]) -> Result<(), TooManyIntervals> {
        let start = self.offsets.start;
        for &place in places.iter().filter(|place| place.offset >= start) {
            if place.offset >= self.offsets.end || !self.skipped.skips(place.offset) {
                self.previous = None;
                continue;
            }

            // A message that is published later may become due between two due times that aren't released yet. An
            // interval that spans those times would settle it.
            let is_released = place.due_ms <= self.released_ms;
            let joined = self.previous.filter(|it| it.lane == lane && (is_released || it.place.due_ms == place.due_ms));
            self.settle(lane, joined.map_or(place, |it| it.place)..place.next())?;
            self.previous = Some(Position { lane, place });
        }
        Ok(())
    }

    fn settle(&mut self, lane: Lane, places: Range<LanePosition>) -> Result<(), TooManyIntervals> {
        let settled = self.state.lanes.entry(lane).or_default();
        let touches_interval =
            settled.contains(places.start) || settled.borders(places.start) || settled.contains(places.end);
        if self.room == 0 && !touches_interval {
            return Err(TooManyIntervals);
        }

        let before = settled.len();
        settled.insert(places);
        self.room = (self.room + before).saturating_sub(settled.len());
        Ok(())
    }
}

/// The parts of a range that a filter skips, in order.
fn skipped_runs(filter: &OffsetFilter, offsets: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
    let mut from = offsets.start;
    let kept = filter.kept(offsets.clone()).chain(std::iter::once(offsets.end..offsets.end));
    kept.map(move |kept| std::mem::replace(&mut from, kept.end)..kept.start).filter(|run| !run.is_empty())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::limits::INTERVALS_SHARED;
    use crate::partition::OffsetSet;

    const END: Offset = Offset::new(100);
    const RELEASED_MS: u64 = 50;
    const URGENT: Lane = Lane { priority: 9, delayed: false };
    const DELAYED: Lane = Lane { priority: 0, delayed: true };

    fn skipping(offsets: &[u64]) -> SubscriptionState {
        let listed: OffsetSet = offsets.iter().map(|offset| Offset::new(*offset)..Offset::new(offset + 1)).collect();
        let mut state = SubscriptionState::new(Offset::ZERO);
        state.skipped = Some(Arc::new(OffsetFilter { range: Offset::ZERO..END, listed, skips_listed: true }));
        state
    }

    fn intervals(state: &SubscriptionState, lane: Lane) -> Vec<String> {
        state.lanes()[&lane].intervals().map(|places| format!("{}..{}", places.start, places.end)).collect()
    }

    #[test]
    fn a_lane_without_delays_settles_the_skipped_offsets_before_its_end() {
        let mut state = skipping(&[1, 2, 5, 9]);
        let mut settler = SkipSettler::new(&mut state, END, RELEASED_MS, 1).unwrap();
        assert!(!settler.skips_before(Offset::new(1)) && settler.skips_before(Offset::new(2)));

        settler.settle_immediate(Lane::LOG, END).unwrap();
        settler.settle_immediate(URGENT, Offset::new(6)).unwrap();
        assert_eq!(intervals(&state, Lane::LOG), ["1..3", "5..6", "9..10"]);
        assert_eq!(intervals(&state, URGENT), ["1..3", "5..6"]);
    }

    #[test]
    fn settling_skipped_delayed_messages_spares_unskipped_messages_and_future_due_times() {
        let mut state = skipping(&[1, 2, 4, 5, 7, 8]);
        let mut settler = SkipSettler::new(&mut state, END, RELEASED_MS, 1).unwrap();
        let places = [(10, 2), (20, 1), (30, 3), (50, 4), (60, 5), (60, 7), (70, 8)];
        let places = places.map(|(due_ms, offset)| LanePosition { due_ms, offset: Offset::new(offset) });

        settler.settle_delayed(DELAYED, &places[..1]).unwrap();
        settler.settle_delayed(DELAYED, &places[1..]).unwrap();
        assert_eq!(intervals(&state, DELAYED), ["2@10..2@20", "4@50..5@50", "5@60..8@60", "8@70..9@70"]);
    }

    #[test]
    fn a_subscription_gets_at_most_half_of_its_limit_on_intervals() {
        let subscriptions = INTERVALS_SHARED / 4;
        for (skipped, expected) in [(&[2, 4][..], Ok(())), (&[2, 4, 6][..], Err(TooManyIntervals))] {
            let mut state = skipping(skipped);
            let mut settler = SkipSettler::new(&mut state, END, RELEASED_MS, subscriptions).unwrap();
            assert_eq!(settler.settle_immediate(Lane::LOG, END), expected);
            assert_eq!(intervals(&state, Lane::LOG), ["2..3", "4..5"]);
        }
    }
}
