//! Reads and changes the [`SubscriptionState`] of one subscription.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{
    DeadLetterOutbox, DeliveryCounters, Lane, LanePosition, Position, Retry, Settled, Settlement, SubscriptionState,
    count,
};
use crate::ids::Offset;
use crate::partition::OffsetFilter;

impl SubscriptionState {
    /// The state of a subscription that starts at `start`, with all later messages unsettled.
    pub fn new(start: Offset) -> Self {
        let mut state = Self {
            generation: 1,
            last_seek: None,
            start,
            lanes: BTreeMap::new(),
            retries: BTreeMap::new(),
            outbox: DeadLetterOutbox::default(),
            tally: DeliveryCounters::default(),
            skipped: None,
            outcomes: None,
        };
        state.settle_before(start);
        state
    }

    /// Like [`SubscriptionState::new`], but counts the messages between `start` and `log_start` as lost to retention.
    pub fn begun(start: Offset, log_start: Offset) -> Self {
        let mut state = Self::new(start);
        state.trim_to(log_start);
        state
    }

    /// The generation, which every seek increments.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// The start offset: earlier messages are not delivered.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The settled positions, by priority lane.
    pub fn lanes(&self) -> &BTreeMap<Lane, Settled> {
        &self.lanes
    }

    /// The unsettled messages that have had a failed attempt.
    pub fn retries(&self) -> &BTreeMap<Position, Retry> {
        &self.retries
    }

    /// Dead letters that aren't published yet.
    pub fn outbox(&self) -> &DeadLetterOutbox {
        &self.outbox
    }

    /// The subscription's cumulative counters.
    pub fn tally(&self) -> DeliveryCounters {
        self.tally
    }

    /// The messages that the subscription skips, because they were cancelled, or handled before its creation.
    pub fn skipped(&self) -> Option<&Arc<OffsetFilter>> {
        self.skipped.as_ref()
    }

    /// Whether a message is settled.
    pub fn is_settled(&self, position: Position) -> bool {
        position.offset() < self.start
            || self.skipped.as_ref().is_some_and(|skipped| skipped.skips(position.offset()))
            || self.lanes.get(&position.lane).is_some_and(|settled| settled.contains(position.place))
    }

    /// Number of settled intervals, over all priority lanes.
    pub(in crate::partition) fn intervals(&self) -> usize {
        self.lanes.values().map(Settled::len).sum()
    }

    /// How many intervals settling these sorted positions would add. Messages with a retry aren't counted, because
    /// retries have their own limit.
    pub(in crate::partition) fn new_intervals(&self, positions: &[Position]) -> usize {
        let mut following = None;
        let is_isolated = |position: &&Position| {
            let Position { lane, place } = **position;
            following.replace(Position { lane, place: place.next() }) != Some(**position)
                && !self.retries.contains_key(position)
                && self.lanes.get(&lane).is_some_and(|settled| !settled.borders(place))
        };
        positions.iter().filter(is_isolated).count()
    }

    /// Drops the pending dead letters that are already published in the `later` state.
    pub(in crate::partition) fn drop_sent_letters(&mut self, later: &Self) {
        self.outbox.sent(later.outbox.letters().next().map_or(u32::MAX, |(number, _)| number));
    }

    /// Settles one message, and forgets its failed attempts.
    pub(super) fn settle_position(&mut self, position: Position) {
        self.retries.remove(&position);
        let Position { lane, place } = position;
        self.lanes.entry(lane).or_default().insert(place..place.next());
    }

    /// Applies the positions and the retries of a settlement. Returns the number of new dead letters.
    pub(super) fn settle(&mut self, settlement: Settlement) -> u64 {
        // Dead-lettering settles a message, so that it happens only once.
        let mut dead = 0;
        for (position, letter) in settlement.dead {
            if !self.is_settled(position) && self.outbox.push(letter) {
                dead += 1;
                self.settle_position(position);
            }
        }
        for (lane, settled) in settlement.settled {
            // A decoded interval can end before its start.
            for places in settled.intervals().filter(|places| !places.is_empty()) {
                let first = Position { lane, place: places.start };
                let end = Position { lane, place: places.end };
                let done: Vec<Position> = self.retries.range(first..end).map(|(position, _)| *position).collect();
                done.iter().for_each(|position| drop(self.retries.remove(position)));
                self.lanes.entry(lane).or_default().insert(places);
            }
        }
        for (position, retry) in settlement.retries {
            // The attempt count never decreases, even if settlements arrive out of order.
            let known = self.retries.get(&position).map_or(0, |known| known.attempts);
            if !self.is_settled(position) && retry.attempts > known {
                self.retries.insert(position, retry);
                count(&mut self.tally.returned, 1);
            }
        }
        dead
    }

    /// Resets the delivery state to `to`. Keeps the pending dead letters and the counters.
    pub(super) fn seek(&mut self, request: u64, to: Offset) {
        self.generation = self.generation.wrapping_add(1);
        self.last_seek = Some(request);
        self.start = to;
        self.lanes.clear();
        self.retries.clear();
        self.skipped = None;
        self.settle_before(to);
    }

    /// Drops the state of the messages before `log_start`, which retention has removed, and counts the unsettled ones
    /// as lost.
    pub(super) fn trim_to(&mut self, log_start: Offset) {
        let gone = LanePosition::FIRST..LanePosition::at(log_start);
        if let Some(log) = self.lanes.get(&Lane::LOG) {
            let unsettled = log.gaps(gone.clone()).flat_map(|gap| self.unskipped(gap.start.offset..gap.end.offset));
            let lost = unsettled.filter_map(|offsets| offsets.end.checked_since(offsets.start)).sum();
            count(&mut self.tally.lost, lost);
        }
        self.skipped.take_if(|skipped| skipped.range.end <= log_start);
        self.trim_outcomes(log_start);
        for (_, settled) in self.lanes.iter_mut().filter(|(lane, _)| !lane.delayed) {
            settled.insert(gone.clone());
        }
        self.start = self.start.max(log_start);
        self.retries.retain(|position, _| position.offset() >= log_start);
    }

    /// Settles all messages before `offset`.
    pub(super) fn settle_before(&mut self, offset: Offset) {
        let log = self.lanes.entry(Lane::LOG).or_default();
        log.insert(LanePosition::FIRST..LanePosition::at(offset));
        assert!(log.floor() >= LanePosition::at(offset), "the log lane has a gap below the start");
    }
}
