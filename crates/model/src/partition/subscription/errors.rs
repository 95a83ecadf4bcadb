//! The error texts that subscribers have given for messages. A text often quotes its message, so it must not outlive
//! that message.

use std::sync::Arc;

use super::{Accounting, Settlement, SubscriptionState, Subscriptions};
use crate::command::PartitionCommand;
use crate::ids::Offset;
use crate::partition::OffsetSet;
use crate::partition::import::{ImportStep, Positions};

impl SubscriptionState {
    /// The messages for which a retry, an unsent dead letter or an outcome holds an error text.
    fn messages_with_errors(&self) -> impl Iterator<Item = Offset> {
        let of_retries = self.retries.iter().map(|(position, retry)| (position.offset(), &retry.error));
        let of_letters = self.outbox.letters().map(|(_, letter)| (letter.offset, &letter.error));
        let of_outcomes = self.outcomes.iter().flat_map(|it| &it.errors).map(|(offset, _, error)| (*offset, error));
        of_retries.chain(of_letters).chain(of_outcomes).filter(|(_, error)| !error.is_empty()).map(|(offset, _)| offset)
    }

    pub(super) fn drop_errors(&mut self, removed: &OffsetSet) {
        let retries = self.retries.iter_mut().filter(|(position, _)| removed.contains(position.offset()));
        retries.for_each(|(_, retry)| retry.error.clear());
        self.outbox.drop_errors(removed);
        if let Some(outcomes) = self.outcomes.as_mut().filter(|it| !it.errors.is_empty()) {
            Arc::make_mut(outcomes).errors.retain(|(offset, ..)| !removed.contains(*offset));
        }
    }
}

impl Subscriptions {
    /// The messages for which any subscription holds an error text.
    pub fn messages_with_errors(&self) -> OffsetSet {
        let mut messages = OffsetSet::default();
        let offsets = self.states.values().flat_map(SubscriptionState::messages_with_errors);
        offsets.for_each(|offset| messages.insert(offset));
        messages
    }
}

impl PartitionCommand {
    /// The messages for which the command's log entry may hold an error text. Returns `None` if the command has error
    /// texts, but doesn't list all the messages that they belong to.
    pub fn messages_with_errors(&self) -> Option<OffsetSet> {
        let mut messages = OffsetSet::default();
        match self {
            Self::Settle(settlement) | Self::SettleNoted(settlement, _) => add_settlement(&mut messages, settlement),
            Self::Account(
                Accounting::Settle(settlement, _, exclusions)
                | Accounting::SettleWithOutcomes(settlement, _, exclusions, _),
            ) => {
                messages = exclusions.failed_offsets()?;
                add_settlement(&mut messages, settlement);
            }
            Self::TransactRoute(route) => route.failures.keys().for_each(|position| messages.insert(position.offset())),
            Self::ImportStep(ImportStep::Positions(positions)) => add_positions(&mut messages, positions),
            Self::ImportStep(
                ImportStep::PositionsWithJobs(positions, jobs) | ImportStep::PositionsWithDetails(positions, jobs, _),
            ) => {
                add_positions(&mut messages, positions);
                let errors = jobs.outcomes.values().flat_map(|outcomes| &outcomes.errors);
                errors.filter(|(.., error)| !error.is_empty()).for_each(|(offset, ..)| messages.insert(*offset));
            }
            _ => {}
        }
        Some(messages)
    }
}

fn add_settlement(messages: &mut OffsetSet, settlement: &Settlement) {
    let of_retries = settlement.retries.iter().map(|(position, retry)| (position.offset(), &retry.error));
    let of_letters = settlement.dead.iter().map(|(_, letter)| (letter.offset, &letter.error));
    of_retries.chain(of_letters).filter(|(_, error)| !error.is_empty()).for_each(|(offset, _)| messages.insert(offset));
}

fn add_positions(messages: &mut OffsetSet, positions: &Positions) {
    let offsets = positions.subscriptions.values().flat_map(SubscriptionState::messages_with_errors);
    offsets.for_each(|offset| messages.insert(offset));
}
