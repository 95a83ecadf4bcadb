//! Applies the commands that end messages in a subscription. Each function first settles the positions that its command
//! names. It then calls [`PartitionMachine::end`], which counts the messages and records how they ended.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::fate::Ended;
use super::{
    DeadLetter, End, Exclusions, Lane, Lost, Position, Redrive, Settlement, SkipReason, SubscriptionChanged,
    SubscriptionRejected, SubscriptionState, Unmatched, limited_error,
};
use crate::ids::{Offset, SubscriptionId};
use crate::partition::trace::{Notes, TraceOutcome};
use crate::partition::{Acknowledged, OffsetSet, PartitionMachine};
use crate::sabotage::{Bug, is_planted};

type Outcome = Result<SubscriptionChanged, SubscriptionRejected>;

/// The parts that later feature levels have added to a settlement.
#[derive(Default)]
pub(in crate::partition) struct SettlementDetails {
    /// The trace notes. They tell which of the settled messages were acknowledged or expired, and not just skipped.
    pub(in crate::partition) notes: Option<Notes>,
    pub(in crate::partition) exclusions: Exclusions,
    /// The cancelled messages. Only a settlement in which this is `Some` adds to the subscription's
    /// [`Outcomes`](super::Outcomes).
    pub(in crate::partition) cancelled: Option<OffsetSet>,
}

/// The range that holds only this offset. It is empty for the highest offset, which no message has.
fn single(offset: Offset) -> Range<Offset> {
    offset..offset.checked_add(1).unwrap_or(offset)
}

impl PartitionMachine {
    /// Applies a settlement, unless its subscription is unknown or its generation is stale.
    pub(in crate::partition) fn settle(&mut self, settlement: Settlement, details: SettlementDetails) -> Outcome {
        let SettlementDetails { notes, exclusions, cancelled } = details;
        let Settlement { subscription, generation, acknowledged, expired, .. } = settlement;
        let log = self.log_start()..self.next_offset;
        let state = self.subscriptions.of_generation(subscription, generation)?;

        let has_outcome = cancelled.is_some();
        let cancelled = cancelled.unwrap_or_default();
        let overtaken = state.overtaken_cancels(&settlement, &cancelled);
        let cancelled = cancelled.without(&overtaken).within(&log);
        if has_outcome {
            state.resume_outcomes(log.end);
        }

        let noted = |outcome: TraceOutcome| -> Vec<Range<Offset>> {
            let ranges = notes.iter().flat_map(|notes| notes.offsets(outcome));
            ranges.map(|range| range.start..range.end.min(log.end)).collect()
        };
        let mut acknowledged_offsets = noted(TraceOutcome::Acknowledged);
        if let Some(settled) = settlement.settled.get(&Lane::LOG).filter(|_| is_planted(Bug::SkipCountsAsHandled)) {
            acknowledged_offsets.extend(settled.intervals().map(|it| it.start.offset..it.end.offset.min(log.end)));
        }
        let letters: Vec<DeadLetter> = settlement.dead.iter().map(|(_, letter)| letter.clone()).collect();
        let dead_offsets: Vec<Range<Offset>> = letters.iter().map(|letter| single(letter.offset)).collect();
        let dead = state.settle(settlement);

        if let Some(handled) = self.parts.jobs.handled.as_mut().filter(|_| notes.is_some()) {
            let failed_ms = letters.iter().map(|letter| letter.returned_ms).max().unwrap_or(0);
            handled.note_failures(failed_ms, dead_offsets.iter().cloned().collect());
        }
        let ends = [
            Ended { end: End::Acknowledged, count: acknowledged, offsets: acknowledged_offsets, has_outcome: false },
            Ended { end: End::Expired, count: expired, offsets: noted(TraceOutcome::Expired), has_outcome },
            Ended { end: End::Dead, count: dead, offsets: dead_offsets, has_outcome },
            Ended { end: End::Cancelled, count: cancelled.len(), offsets: cancelled.runs(log).collect(), has_outcome },
        ];
        ends.iter().for_each(|ended| self.end(subscription, ended));
        self.end_excluded(subscription, &exclusions);

        if has_outcome {
            self.keep_errors(subscription, letters);
            self.limit_outcomes();
        }
        Ok(SubscriptionChanged { generation })
    }

    /// Ends the messages of a settlement that the filter doesn't match, or for which the filter has failed.
    fn end_excluded(&mut self, subscription: SubscriptionId, exclusions: &Exclusions) {
        let counters = exclusions.counters();
        self.end(subscription, &Ended::skipped(SkipReason::Filter, counters.filtered));
        if counters.failed == 0 {
            return;
        }

        let log = self.log_start()..self.next_offset;
        let mut failed = Ended::skipped(SkipReason::Failed, counters.failed);
        if let Some(state) = self.subscriptions.states.get_mut(&subscription).filter(|it| it.ends().is_some()) {
            failed.has_outcome = true;
            match exclusions.failed_offsets() {
                Some(offsets) => failed.offsets = offsets.runs(log).collect(),
                None => state.forget_ends(log.end),
            }
        }
        self.end(subscription, &failed);
        if failed.has_outcome {
            self.limit_outcomes();
        }
    }

    /// Stores the attempt counts and the error texts of new dead letters in the subscription's outcomes, so that a
    /// lookup can show them after the dead letters are published.
    fn keep_errors(&mut self, subscription: SubscriptionId, mut letters: Vec<DeadLetter>) {
        let log = self.log_start()..self.next_offset;
        letters.retain(|letter| log.contains(&letter.offset));
        let outcomes = self.subscriptions.states.get_mut(&subscription).and_then(|state| state.outcomes.as_mut());
        if let Some(outcomes) = outcomes.filter(|_| !letters.is_empty()) {
            Arc::make_mut(outcomes).keep_errors(letters);
        }
    }

    /// Settles deliveries that [`check_unsettled`](super::Subscriptions) has accepted.
    pub(in crate::partition) fn acknowledge(&mut self, acknowledged: &Acknowledged) {
        self.acknowledge_routed(acknowledged, BTreeMap::new(), None);
    }

    /// Like [`PartitionMachine::acknowledge`], for a route that has failed for the messages in `failures`. If
    /// `dead_letter_ms` is set, the failed messages become dead letters, and it is the time of their failure.
    pub(in crate::partition) fn acknowledge_routed(
        &mut self,
        acknowledged: &Acknowledged,
        mut failures: BTreeMap<Position, String>,
        dead_letter_ms: Option<u64>,
    ) {
        let Acknowledged { subscription, generation, ref positions } = *acknowledged;
        let state = self.subscriptions.of_generation(subscription, generation);
        let state = state.expect("`check_unsettled` has accepted the subscription and its generation");
        positions.iter().for_each(|position| state.settle_position(*position));

        let succeeded = positions.iter().filter(|position| !failures.contains_key(position));
        let offsets = succeeded.map(|position| single(position.offset())).collect();
        let failed: Vec<_> = positions.iter().filter_map(|position| failures.remove_entry(position)).collect();
        let count = (positions.len() - failed.len()) as u64;
        self.end(subscription, &Ended { end: End::Acknowledged, count, offsets, has_outcome: false });
        if failed.is_empty() {
            return;
        }

        if let Some((handled, time_ms)) = self.parts.jobs.handled.as_mut().zip(dead_letter_ms) {
            handled.note_failures(time_ms, failed.iter().map(|(position, _)| single(position.offset())).collect());
        }
        for (position, error) in failed {
            self.fail_routed(subscription, position.offset(), limited_error(error), dead_letter_ms);
        }
        if self.subscriptions.has_ends() {
            self.limit_outcomes();
        }
    }

    /// Ends a message for which a route has failed: as a dead letter if `dead_letter_ms` is set, and otherwise as
    /// skipped.
    fn fail_routed(&mut self, id: SubscriptionId, offset: Offset, error: String, dead_letter_ms: Option<u64>) {
        let Some(state) = self.subscriptions.states.get_mut(&id) else { return };
        // At feature level 5, a subscription has no record of ends, and doesn't record how a route's messages have
        // ended.
        let has_outcome = state.ends().is_some();
        let letter = |ms| DeadLetter { offset, attempts: 1, first_delivered_ms: ms, returned_ms: ms, error };
        let letter = dead_letter_ms.map(letter).filter(|letter| state.outbox.push(letter.clone()));

        let end = if letter.is_some() { End::Dead } else { End::Skipped(SkipReason::Failed) };
        self.end(id, &Ended { end, count: 1, offsets: vec![single(offset)], has_outcome });
        if has_outcome {
            self.keep_errors(id, Vec::from_iter(letter));
        }
    }

    /// Settles ranges of messages in all the subscriptions whose filters don't match them.
    pub(in crate::partition) fn skip_unmatched(&mut self, unmatched: &Unmatched) {
        for range in &unmatched.ranges {
            let offsets = range.offsets.start..range.offsets.end.min(self.next_offset);
            for (subscription, generation) in range.subscriptions.iter().filter(|_| !offsets.is_empty()) {
                let Ok(state) = self.subscriptions.of_generation(*subscription, *generation) else { continue };
                let skipped = state.settle_unmatched(offsets.clone());
                self.end(*subscription, &Ended::skipped(SkipReason::Filter, skipped));
            }
        }
    }

    /// Counts the unsettled messages that compaction has removed as lost. Does nothing if the subscription has had a
    /// seek since the leader counted them.
    pub(in crate::partition) fn count_lost(&mut self, lost: &Lost) {
        if self.subscriptions.of_generation(lost.subscription, lost.generation).is_ok() {
            self.end(lost.subscription, &Ended::skipped(SkipReason::Removed, lost.messages));
        }
    }

    /// Drops the first pending dead letter and counts its message as lost, provided that this dead letter has the given
    /// number. A repeated command therefore drops no second one.
    pub(in crate::partition) fn dead_letter_lost(&mut self, subscription: SubscriptionId, number: u32) -> Outcome {
        let state = self.subscriptions.states.get_mut(&subscription);
        let state = state.ok_or(SubscriptionRejected::Unknown { subscription })?;
        let changed = SubscriptionChanged { generation: state.generation };
        if state.outbox.letters().next().is_some_and(|(first, _)| first == number) {
            state.outbox.sent(number.saturating_add(1));
            self.end(subscription, &Ended::skipped(SkipReason::Removed, 1));
        }
        Ok(changed)
    }

    /// Drops the dead letters with numbers below `next`, which are published. In a queue, their jobs count as handled
    /// from now on, and not earlier, because unpublished dead letters are deleted with their subscription.
    pub(in crate::partition) fn dead_letters_sent(&mut self, subscription: SubscriptionId, next: u32) -> Outcome {
        if let Some((handled, state)) = self.parts.jobs.handled.as_mut().zip(self.subscriptions.get(subscription)) {
            let sent = state.outbox().letters().take_while(|(number, _)| *number < next);
            let mut sent: OffsetSet = sent.map(|(_, letter)| single(letter.offset)).collect();
            // A redrive may have been applied before this command. A redriven job has a retry, and stays unhandled.
            state.retries().keys().for_each(|position| sent.remove_range(&single(position.offset())));
            sent.runs(Offset::ZERO..self.next_offset).for_each(|range| handled.insert(&range));
        }
        self.subscriptions.dead_letters_sent(subscription, next)
    }

    /// Applies a redrive. Its messages become unsettled again, and a queue no longer counts them as handled.
    pub(in crate::partition) fn redrive(&mut self, mut redrive: Redrive) -> Outcome {
        redrive.messages.retain(|message| !self.parts.jobs.has_freed(message.position.offset()));
        let subscription = redrive.subscription;
        let mut positions: Vec<Position> = redrive.messages.iter().map(|message| message.position).collect();
        let changed = self.subscriptions.redrive(redrive, self.next_offset)?;

        let retries = self.subscriptions.get(subscription).map(SubscriptionState::retries);
        positions.retain(|position| retries.is_some_and(|retries| retries.contains_key(position)));
        for position in positions {
            self.reopen(subscription, position);
        }
        Ok(changed)
    }
}
