//! The invariants of the subscriptions' replicated state. They are part of the partition's invariants.

use super::{Lane, LanePosition, Position, Settled, SubscriptionState, Subscriptions};
use crate::ids::Offset;
use crate::invariant::{Violation, require};

impl Subscriptions {
    /// The number of intervals, retries and dead letters that [`Subscriptions::check_invariants`] visits.
    pub(in crate::partition) fn checked_entries(&self) -> usize {
        self.states.values().map(|state| state.intervals() + state.retries.len() + state.outbox.len()).sum()
    }

    /// Checks the invariants of each subscription. An import accepts almost any state, so fewer invariants hold if the
    /// partition `has_imported` states.
    pub(in crate::partition) fn check_invariants(
        &self,
        log_start: Offset,
        has_imported: bool,
    ) -> Result<(), Violation> {
        for state in self.states.values() {
            require("no subscription starts before the log does", state.start >= log_start)?;
            require("settled intervals aren't empty, and don't touch", state.lanes.values().all(has_merged_intervals))?;
            if !has_imported {
                state.check_invariants_without_import()?;
            }
        }
        Ok(())
    }
}

impl SubscriptionState {
    fn check_invariants_without_import(&self) -> Result<(), Violation> {
        let first_unsettled = self.lanes.get(&Lane::LOG).map(Settled::floor);
        require("all messages before the start are settled", first_unsettled >= Some(LanePosition::at(self.start)))?;

        // This ignores the skipped messages, because a settlement can cancel a message without settling its position.
        let is_unsettled = |position: &Position| {
            position.offset() >= self.start
                && self.lanes.get(&position.lane).is_none_or(|settled| !settled.contains(position.place))
        };
        require("only unsettled messages are retried", self.retries.keys().all(is_unsettled))?;

        let next_number = self.outbox.next_number();
        require("the next dead letter gets a new number", self.outbox.letters().all(|(number, _)| number < next_number))
    }
}

fn has_merged_intervals(settled: &Settled) -> bool {
    let bounds = settled.intervals().flat_map(|places| [places.start, places.end]);
    bounds.is_sorted_by(|one, next| one < next)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::ids::SubscriptionId;
    use crate::partition::subscription::Retry;

    fn only(state: SubscriptionState) -> Subscriptions {
        Subscriptions { states: BTreeMap::from([(SubscriptionId::new(1), state)]), ..Subscriptions::default() }
    }

    #[test]
    fn a_subscription_that_starts_before_the_log_violates_an_invariant() {
        let subscriptions = only(SubscriptionState::new(Offset::new(5)));
        assert_eq!(subscriptions.check_invariants(Offset::new(5), false), Ok(()));

        let violation = Violation("no subscription starts before the log does");
        assert_eq!(subscriptions.check_invariants(Offset::new(6), false), Err(violation));
    }

    #[test]
    fn a_retry_of_a_settled_message_violates_an_invariant_unless_it_was_imported() {
        let position = Position::at(Offset::new(3));
        let error = String::new();
        let retry = Retry { attempts: 1, due_ms: 0, first_delivered_ms: 0, bytes: 0, expires_ms: 0, key: None, error };
        let mut state = SubscriptionState::new(Offset::ZERO);
        state.settle_position(position);
        state.retries.insert(position, retry);

        let subscriptions = only(state);
        let violation = Violation("only unsettled messages are retried");
        assert_eq!(subscriptions.check_invariants(Offset::ZERO, false), Err(violation));
        assert_eq!(subscriptions.check_invariants(Offset::ZERO, true), Ok(()));
    }
}
