//! Settles the messages that a subscription's filter excludes: counts them, or makes them dead letters. Without a
//! dead-letter policy, a message for which the filter fails stays unsettled, and *blocks* the later ones of its lane.

use std::ops::Range;

use super::{Candidate, Dispatcher, Lane, LanePosition, Position};
use crate::ids::Offset;
use crate::partition::subscription::{DeadLetter, Exclusions, limited_error};

/// Why a filter excludes a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exclusion {
    /// The filter doesn't match.
    Filtered,
    /// The filter fails with this error, and the message becomes a dead letter.
    DeadLetter(String),
}

impl Dispatcher {
    /// Like [`Dispatcher::offer`], and records why the `excluded` messages aren't candidates. The caller must not
    /// exceed [`Dispatcher::dead_letter_capacity`]: it ends the read before a dead letter that doesn't fit.
    pub fn offer_filtered(
        &mut self,
        lane: Lane,
        read: Range<LanePosition>,
        candidates: &[Candidate],
        excluded: Vec<(LanePosition, Exclusion)>,
        now_ms: u64,
    ) {
        let begun = self.read_upto(lane);
        if read.start > self.first_unsettled(lane, begun) {
            return;
        }
        for (place, exclusion) in excluded {
            let position = Position { lane, place };
            if (begun..read.end).contains(&place) && !self.is_decided(position) {
                self.exclude(position, exclusion, now_ms);
            }
        }
        self.offer(lane, read, candidates);
    }

    /// Whether the filter no longer matters for a message. A new leader rereads messages that are already settled, or
    /// that an earlier filter matched and that were delivered.
    fn is_decided(&self, position: Position) -> bool {
        self.is_settled(position) || self.is_skipped(position.place) || self.is_tracked(position)
    }

    /// Takes the next unread message of a lane, for which the filter fails. It blocks, unless it is decided already.
    pub fn offer_failed(&mut self, position: Position, expire_at_ms: Option<u64>) {
        if self.is_decided(position) {
            self.offer(position.lane, position.place..position.place.next(), &[]);
        } else {
            self.block_at(position, expire_at_ms);
        }
    }

    /// Records that a message blocks, so that its filter isn't evaluated again and again.
    pub fn block_at(&mut self, position: Position, expire_at_ms: Option<u64>) {
        self.blocking.insert(position, expire_at_ms);
    }

    /// Whether any message blocks.
    pub fn is_blocked(&self) -> bool {
        !self.blocking.is_empty()
    }

    /// Whether a message blocks.
    pub fn is_blocking(&self, position: Position) -> bool {
        self.blocking.contains_key(&position)
    }

    /// Lets the blocking messages be read again, because the filter has changed.
    pub fn unblock(&mut self) {
        self.blocking.clear();
    }

    /// Lets those blocking messages be read again that are cancelled, removed or expired, or can become dead letters
    /// now. Returns the wall-clock time at which the first of the others expires.
    pub fn review_blocking(&mut self, time_of_day_ms: u64, is_removed: impl Fn(Offset) -> bool) -> Option<u64> {
        let mut blocking = std::mem::take(&mut self.blocking);
        blocking.retain(|position, expire_at_ms| {
            let has_expired = expire_at_ms.is_some_and(|at_ms| at_ms <= time_of_day_ms);
            let is_gone = has_expired || self.is_settled(*position) || self.is_skipped(position.place);
            !is_gone && !is_removed(position.offset()) && self.dead_letter_capacity().is_none()
        });
        self.blocking = blocking;
        self.blocking.values().flatten().copied().min()
    }

    /// Whether a message waits for another attempt, or has it now.
    pub fn is_retried(&self, position: Position) -> bool {
        self.retries.contains_key(&position)
    }

    /// The messages that wait for another attempt, because one has failed or they were redriven.
    pub fn retried(&self) -> impl Iterator<Item = Position> {
        self.retries.keys().copied()
    }

    /// Ends a message of [`Dispatcher::retried`] that a route's condition excludes, unless it is in flight.
    pub fn exclude_retried(&mut self, position: Position, exclusion: Exclusion, now_ms: u64) {
        let is_waiting = self.leases.at(position).is_none() && !self.is_settled(position);
        let Some(retry) = self.retries.get(&position).filter(|_| is_waiting) else { return };
        self.settle_deleted(position, retry.key);
        self.exclude(position, exclusion, now_ms);
    }

    fn exclude(&mut self, position: Position, exclusion: Exclusion, now_ms: u64) {
        let offset = position.offset();
        match exclusion {
            Exclusion::Filtered => self.exclusions.add_filtered(1),
            Exclusion::DeadLetter(error) => {
                let error = limited_error(error);
                let letter = DeadLetter { offset, attempts: 0, first_delivered_ms: now_ms, returned_ms: now_ms, error };
                self.dead_letter(position, letter, None);
                self.pending.urgent = true;
            }
        }
    }

    /// The offset at which the next read of [`Lane::LOG`] begins.
    pub fn unread(&self) -> Offset {
        self.first_unsettled(Lane::LOG, self.read_upto(Lane::LOG)).offset
    }

    /// Whether no priority lane has unread messages, and [`Lane::LOG`] is read exactly to its end.
    pub fn has_read_all(&self) -> bool {
        let is_read = |(lane, end): (&Lane, &LanePosition)| self.first_unsettled(*lane, self.read_upto(*lane)) >= *end;
        self.ends.get(&Lane::LOG).is_some_and(|end| end.offset == self.unread()) && self.ends.iter().all(is_read)
    }

    /// Skips messages that the filter doesn't match. They must begin at [`Dispatcher::unread`]. The caller settles the
    /// messages before `shared_end` with an [`Unmatched`](crate::partition::subscription::Unmatched) command, which
    /// serves many subscriptions. The later messages join this dispatcher's next settlement.
    pub fn offer_unmatched(&mut self, offsets: Range<Offset>, shared_end: Offset) {
        if offsets.start != self.unread() || offsets.is_empty() {
            return;
        }
        let [start, shared, end] = [offsets.start, shared_end, offsets.end].map(LanePosition::at);
        self.settled.entry(Lane::LOG).or_default().insert(start..shared);
        self.exclusions.add_filtered(offsets.end.checked_since(shared_end).unwrap_or(0));
        self.offer(Lane::LOG, start..end, &[]);
    }

    /// How many more dead letters fit into the outbox; `None` if the subscription makes none.
    pub fn dead_letter_capacity(&self) -> Option<usize> {
        self.rules.max_attempts.filter(|_| self.dead_letter_numbers_left > 0)?;
        let proposed = self.proposed.as_ref().map_or(0, |on_commit| on_commit.dead_letters);
        let waiting = self.dead_letters + proposed + self.pending.on_commit.dead_letters;
        Some(self.bounds.dead_letters.saturating_sub(waiting).min(self.dead_letter_numbers_left as usize))
    }

    /// Takes the excluded messages that belong to the last [`Dispatcher::settlement`].
    pub fn exclusions(&mut self) -> Exclusions {
        std::mem::take(&mut self.exclusions)
    }
}
