//! Settles the messages that a subscription's filter excludes: counts them, or makes them dead letters.

use std::ops::Range;

use super::{Candidate, Dispatcher, Lane, LanePosition, Position};
use crate::ids::Offset;
use crate::partition::subscription::{DeadLetter, Exclusions, limited_error};

/// Why a filter excludes a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exclusion {
    /// The filter doesn't match.
    Filtered,
    /// The filter fails with this error.
    Failed(String),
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
            // A new leader rereads messages that are already settled, or that an earlier filter matched and that were
            // delivered. Those must not be excluded now.
            let is_known = self.is_settled(position) || self.is_skipped(place) || self.is_tracked(position);
            if !(begun..read.end).contains(&place) || is_known {
                continue;
            }
            self.exclude(position, exclusion, now_ms);
        }
        self.pending.urgent |= self.exclusions.is_half_full();
        self.offer(lane, read, candidates);
    }

    /// The redriven messages that haven't been delivered since their redrive.
    pub fn redriven(&self) -> impl Iterator<Item = Position> {
        self.retries.iter().filter(|(_, retry)| retry.attempts == 0).map(|(position, _)| *position)
    }

    /// Ends a redriven message that a route's condition excludes, unless the message has been delivered since.
    pub fn exclude_redriven(&mut self, position: Position, exclusion: Exclusion, now_ms: u64) {
        let is_waiting = self.leases.at(position).is_none() && !self.is_settled(position);
        let Some(retry) = self.retries.get(&position).filter(|retry| is_waiting && retry.attempts == 0) else { return };
        self.settle_deleted(position, retry.key);
        self.exclude(position, exclusion, now_ms);
    }

    fn exclude(&mut self, position: Position, exclusion: Exclusion, now_ms: u64) {
        let offset = position.offset();
        match exclusion {
            Exclusion::Filtered => self.exclusions.add_filtered(1),
            Exclusion::Failed(error) => self.exclusions.add_failed(offset, limited_error(error)),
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
