//! Chooses the next read, and sorts its messages: ready, queued behind their key, or skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::ready::Ready;
use super::{Candidate, Dispatcher, KeyHash, Lane, LanePosition, MessageMeta, NextRead, Position, Settled};
use crate::ids::Offset;

/// The bytes of ready messages from which on the log isn't read further ahead. More would leave the broker's cache
/// before their delivery, and would have to be read twice.
const READ_AHEAD_BYTES: u64 = 1 << 20;

impl Dispatcher {
    /// Sets the exclusive end up to which a priority lane is readable.
    pub fn set_end(&mut self, lane: Lane, end: LanePosition) {
        self.ends.insert(lane, end);
    }

    /// The next log read, if any. Higher priority lanes are read first, even if lower ones have ready messages.
    pub fn wants(&self) -> Option<NextRead> {
        if self.sessions.len() == 0 && !self.is_expiring {
            return None;
        }
        // At the limit of unsettled messages the ready queue can't drain, so keys with retries may exceed the
        // read-ahead limit.
        let is_stuck = self.leases.len() + self.retries.len() >= self.bounds.unsettled;
        let with_retries: BTreeSet<KeyHash> = if is_stuck && !self.key_queues.is_complete() {
            self.retries.values().filter_map(|retry| retry.key).collect()
        } else {
            BTreeSet::new()
        };
        // At the limit of settled intervals the ready queue can't drain, so a priority lane's first unsettled message
        // may exceed the read-ahead limit.
        let is_scattered = self.is_scattered();
        if is_stuck || is_scattered || self.ends.keys().any(|lane| self.may_read_ahead(*lane)) {
            let is_first = |from: Position| from.place <= self.first_unsettled(from.lane, LanePosition::FIRST);
            let may_be = |key, from: Position| {
                self.may_read_ahead(from.lane) || with_retries.contains(&key) || (is_scattered && is_first(from))
            };
            if let Some((key, from)) = self.key_queues.wanted(may_be) {
                return Some(NextRead::Key { key, from, upto: self.read_upto(from.lane) });
            }
        }
        self.next_lane_read()
    }

    /// Whether a priority lane's ready messages are below the read-ahead limit.
    fn may_read_ahead(&self, lane: Lane) -> bool {
        let factor = self.breaker.as_ref().map_or(1, super::Breaker::read_ahead_factor);
        // The queues of ordering keys aren't counted by lane. They never hold up the read of a higher lane.
        let is_lowest = !self.is_expiring && self.ready.lowest_lane() == Some(lane);
        let following = if is_lowest { self.key_queues.following() } else { 0 };
        let is_large = lane == Lane::LOG && self.ready.len_of(lane) > 0 && self.ready.bytes() >= READ_AHEAD_BYTES;
        self.ready.len_of(lane) + following < self.bounds.read_ahead.saturating_mul(factor)
            && (!is_large || self.may_pass_ready())
    }

    /// Whether messages that aren't read yet may have to be delivered or settled before those that are ready.
    fn may_pass_ready(&self) -> bool {
        let has_failures = !self.retries.is_empty() || !self.failed_at.is_empty() || self.is_breaker_open();
        has_failures || self.is_expiring || self.is_scattered() || self.unreadable_before > Offset::ZERO
    }

    /// The read of the highest priority lane that has unread messages and room for them.
    fn next_lane_read(&self) -> Option<NextRead> {
        let full = self.intervals() + self.leases.len() + self.ready.len() >= self.bounds.intervals;
        let lanes = self.ends.iter().rev().filter(|(lane, _)| self.may_read_ahead(**lane));
        let mut unread = lanes.filter_map(|(lane, end)| {
            let place = self.first_unsettled(*lane, self.read_upto(*lane));
            // An earlier leader may have settled or failed messages beyond this position. The gaps below those messages
            // must be reread even at the limit of intervals, or they would never be settled.
            let from = Position { lane: *lane, place };
            let mut with_retries = self.retries.range(from..=Position { place: LanePosition::LAST, ..from });
            let is_between = with_retries.next().is_some()
                || self.settled.get(lane).is_some_and(|settled| settled.reaches_beyond(place));
            (place < *end && (!full || is_between) && !self.is_blocking(from))
                .then_some(NextRead::Lane { from, upto: *end })
        });
        unread.next()
    }

    pub(super) fn intervals(&self) -> usize {
        self.settled.values().map(Settled::len).sum()
    }

    /// Whether the number of settled intervals has reached its limit.
    pub(super) fn is_scattered(&self) -> bool {
        self.intervals() >= self.bounds.intervals
    }

    /// Whether a ready message or a retry could overtake the messages of a higher priority lane that wait for a read.
    /// The lowest lane with a ready message or a retry is compared, because a single call of [`Dispatcher::take`] may
    /// deliver all of them.
    pub fn wants_higher(&self) -> bool {
        let lowest_retry = self.retries.keys().next().map(|position| position.lane);
        let lowest = self.ready.lowest_lane().into_iter().chain(lowest_retry).min();
        match (self.next_lane_read(), lowest) {
            (Some(NextRead::Lane { from, .. }), Some(lowest)) => from.lane > lowest || self.may_unblock_higher(from),
            _ => false,
        }
    }

    /// Whether reading a priority lane from this position may unblock an ordering key in a higher lane. A retry from an
    /// earlier leader blocks its key in all lanes, even when it is due, until its own lane has been read up to it.
    fn may_unblock_higher(&self, from: Position) -> bool {
        let has_higher_lane = self.ends.keys().next_back().is_some_and(|highest| *highest > from.lane);
        let mut unread_retries = self.retries.range(from..=Position { place: LanePosition::LAST, ..from });
        self.rules.ordered && has_higher_lane && unread_retries.any(|(_, retry)| retry.key.is_some())
    }

    /// Accepts the result of reading the range `read` of a priority lane. `candidates` are the matching messages, in
    /// order. All other positions are settled as skipped, unless they are in flight or have a failed attempt.
    pub fn offer(&mut self, lane: Lane, read: Range<LanePosition>, candidates: &[Candidate]) {
        let begun = self.read_upto(lane);
        if read.start > self.first_unsettled(lane, begun) || read.end <= begun {
            return;
        }
        // Also settles the positions before the subscription's start. Left unsettled, they would split the lane's
        // settled positions into more intervals, whose number is limited.
        let mut from = if self.read.contains_key(&lane) { begun } else { LanePosition::FIRST };
        self.read.insert(lane, read.end);
        let wanted = |place: LanePosition| (begun..read.end).contains(&place) && place.offset >= self.floor;
        let candidates: Vec<&Candidate> = candidates
            .iter()
            .filter(|candidate| wanted(candidate.place) && !self.is_skipped(candidate.place))
            .collect();
        for candidate in candidates {
            self.skip(lane, from..candidate.place);
            from = candidate.place.next();
            let position = Position { lane, place: candidate.place };
            if !self.is_settled(position) && !self.is_tracked(position) {
                self.inherit_failure(position, candidate.key);
                self.make_ready(position, candidate.meta, candidate.key);
            }
        }
        self.skip(lane, from..read.end);
    }

    /// Accepts the result of a reread for one key. `candidates` include the messages of other keys. `more` is the
    /// position from which the priority lane remains to be reread.
    pub fn offer_key(&mut self, key: KeyHash, lane: Lane, candidates: &[Candidate], more: Option<LanePosition>) {
        let from = self.key_queues.overflow_start(key, lane).filter(|_| !lane.delayed);
        let has_room = self.may_read_ahead(lane);
        self.refill(key, lane, candidates, more);
        let Some(from) = from.filter(|_| has_room) else { return };
        // Also refills other keys from this read, so that the same range isn't reread once per key.
        let others = self.key_queues.refills_within(lane, from..more.unwrap_or(self.read_upto(lane)));
        let mut by_key: BTreeMap<KeyHash, Vec<Candidate>> = BTreeMap::new();
        for candidate in candidates.iter().filter(|_| !others.is_empty()) {
            if let Some(key) = candidate.key {
                by_key.entry(key).or_default().push(*candidate);
            }
        }
        for (other, behind) in others {
            let mut own = by_key.remove(&other).unwrap_or_default();
            own.retain(|candidate| candidate.place >= behind);
            self.refill(other, lane, &own, more);
        }
    }

    /// Queues the reread messages of one ordering key, and makes the first one ready unless the key is blocked.
    fn refill(&mut self, key: KeyHash, lane: Lane, candidates: &[Candidate], more: Option<LanePosition>) {
        if let Some(from) = self.key_queues.overflow_start(key, lane).filter(|_| lane.delayed) {
            // Skips messages that retention removed since the first read. No other read would settle them.
            let mut from = from;
            let floor = self.floor;
            for candidate in candidates.iter().filter(|candidate| candidate.place.offset >= floor) {
                self.skip(lane, from..candidate.place);
                from = candidate.place.next();
            }
            self.skip(lane, from..more.unwrap_or(self.read_upto(lane)));
        }
        // A due retry that overflowed the queue is picked up here like any other message.
        let known = |place| {
            let position = Position { lane, place };
            self.is_settled(position) || self.key_queues.is_outstanding(key, position)
        };
        let found: Vec<(LanePosition, MessageMeta)> = candidates
            .iter()
            .filter(|candidate| candidate.key == Some(key) && !known(candidate.place))
            .map(|candidate| (candidate.place, candidate.meta))
            .collect();
        self.key_queues.refill(key, lane, &found, more);
        self.release_key(key);
    }

    /// Settles these positions without a delivery, except the messages that are in flight or have a failed attempt.
    pub(super) fn skip(&mut self, lane: Lane, places: Range<LanePosition>) {
        let settled = self.settled.entry(lane).or_default();
        if places.is_empty() {
            return;
        }
        let mut from = places.start;
        let first = Position { lane, place: places.start };
        let end = Position { lane, place: places.end };
        let kept = self.retries.range(first..end).map(|(position, _)| position.place);
        let in_flight = self.leases.positions_in(first..end).map(|position| position.place);
        let mut kept = Vec::from_iter(kept.chain(in_flight));
        kept.sort_unstable();
        kept.dedup();
        for place in kept.into_iter().chain([places.end]) {
            for gap in settled.gaps(from..place).collect::<Vec<_>>() {
                settled.insert(gap.clone());
                self.pending.settle(lane, gap);
            }
            from = place.next();
        }
    }

    /// Whether a message has a failed attempt or is in flight. An earlier leader can leave such a message at a position
    /// that this dispatcher hasn't read yet. Reading it then must not make it ready a second time.
    pub(super) fn is_tracked(&self, position: Position) -> bool {
        self.retries.contains_key(&position) || self.leases.at(position).is_some()
    }

    pub(super) fn make_ready(&mut self, position: Position, meta: MessageMeta, key: Option<KeyHash>) {
        match key.filter(|key| self.rules.ordered && !self.key_queues.is_unknown(*key)) {
            Some(key) => {
                self.key_queues.enqueue(key, position, meta);
                self.release_key(key);
            }
            None => self.ready.insert(position, Ready { meta, key }),
        }
    }

    /// Makes the next queued message of a key ready, unless the key is blocked.
    pub(super) fn release_key(&mut self, key: KeyHash) {
        self.key_queues.release(key, &mut self.ready);
    }

    pub(super) fn read_upto(&self, lane: Lane) -> LanePosition {
        let first = if lane.delayed { LanePosition::FIRST } else { LanePosition::at(self.floor) };
        self.read.get(&lane).copied().unwrap_or(first)
    }

    pub(super) fn first_unsettled(&self, lane: Lane, place: LanePosition) -> LanePosition {
        self.settled.get(&lane).map_or(place, |settled| settled.first_unsettled(place))
    }

    /// Whether a message was cancelled, or handled before the subscription's creation. It is settled when it is read.
    pub(super) fn is_skipped(&self, place: LanePosition) -> bool {
        self.skipped.as_ref().is_some_and(|skipped| skipped.skips(place.offset))
            || self.cancelled.contains(place.offset)
    }

    pub(super) fn is_settled(&self, position: Position) -> bool {
        position.offset() < self.floor
            || self.settled.get(&position.lane).is_some_and(|settled| settled.contains(position.place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::SubscriptionId;
    use crate::partition::subscription::deliver::{DeliverySettings, DispatchLimits, LeaseId};
    use crate::partition::subscription::{Retry, SubscriptionState};
    use crate::policy::RetryPolicy;

    /// Reads a priority lane to its end. Its only message has the lane's priority as its offset.
    fn read_lane(dispatcher: &mut Dispatcher, priority: u8) {
        let place = LanePosition::at(Offset::new(priority.into()));
        let candidate = Candidate { place, meta: MessageMeta::default(), key: None };
        dispatcher.offer(Lane { priority, delayed: false }, LanePosition::FIRST..place.next(), &[candidate]);
    }

    #[test]
    fn a_middle_priority_is_read_before_a_lower_ready_message_or_retry_is_delivered() {
        for is_retry in [false, true] {
            let mut state = SubscriptionState::new(Offset::ZERO);
            if is_retry {
                let error = String::new();
                let retry =
                    Retry { attempts: 1, due_ms: 0, first_delivered_ms: 0, bytes: 0, expires_ms: 0, key: None, error };
                state.retries.insert(Position::at(Offset::ZERO), retry);
            }
            let retry = RetryPolicy::Immediate;
            let rules = DeliverySettings { ack_deadline_ms: 1_000, retry, ordered: false, max_attempts: None };
            let limits = DispatchLimits::among(1);
            let mut dispatcher = Dispatcher::new(SubscriptionId::new(1), rules, limits, &state, LeaseId(1));
            for priority in [0, 3, 7] {
                let end = LanePosition::at(Offset::new(priority.into())).next();
                dispatcher.set_end(Lane { priority, delayed: false }, end);
            }

            read_lane(&mut dispatcher, 0);
            read_lane(&mut dispatcher, 7);
            assert_eq!(dispatcher.gauges().ready, if is_retry { 1 } else { 2 });
            assert!(dispatcher.wants_higher(), "is_retry: {is_retry}");

            read_lane(&mut dispatcher, 3);
            assert!(!dispatcher.wants_higher(), "is_retry: {is_retry}");
        }
    }
}
