//! The error texts that subscribers have given for messages. A text often quotes its message, so it must not outlive
//! that message.

use std::sync::Arc;

use super::{SubscriptionState, Subscriptions};
use crate::ids::Offset;
use crate::partition::OffsetSet;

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
