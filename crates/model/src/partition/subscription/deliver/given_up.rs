//! Keeps the messages that a subscriber has given up, by asking for a dead letter, while the dead-letter outbox is
//! full.
//!
//! The log stores each of these messages as an ordinary retry. Only this dispatcher knows that the retry must not be
//! delivered, so the next leader delivers the message again.

use std::collections::BTreeMap;

use super::{Dispatcher, Position};
use crate::partition::subscription::DeadLetter;

/// The dead letters of given-up messages. Each message also has an entry in the dispatcher's retries, so
/// [`DispatchLimits::unsettled`](super::DispatchLimits::unsettled) limits their number.
#[derive(Clone, Debug, Default)]
pub(super) struct GivenUp {
    /// The messages whose failed attempt isn't committed yet.
    uncommitted: BTreeMap<Position, DeadLetter>,
    /// The messages that wait for room in the outbox.
    waiting: BTreeMap<Position, DeadLetter>,
}

impl GivenUp {
    /// Adds a message whose retry joins the next settlement.
    pub(super) fn insert(&mut self, position: Position, letter: DeadLetter) {
        self.uncommitted.insert(position, letter);
    }

    /// Forgets a message that has ended in another way.
    pub(super) fn remove(&mut self, position: Position) {
        self.uncommitted.remove(&position);
        self.waiting.remove(&position);
    }
}

impl Dispatcher {
    /// Makes dead letters of as many given-up messages as fit into the outbox. If the subscription no longer makes dead
    /// letters, the messages become ordinary retries. Call it after updating the settings, the limits and the number of
    /// dead letters.
    pub fn review_given_up(&mut self) {
        while self.dead_letter_capacity() != Some(0)
            && let Some((position, letter)) = self.given_up.waiting.pop_first()
        {
            if self.dead_letter_capacity().is_none() {
                self.schedule_retry(position);
            } else if let Some(retry) = self.retries.remove(&position) {
                self.dead_letter(position, letter, retry.key);
                self.pending.urgent = true;
            }
        }
    }

    /// Handles the commit of a failed attempt: schedules the next attempt, unless the message was given up.
    pub(super) fn retry_committed(&mut self, position: Position) {
        if let Some(letter) = self.given_up.uncommitted.remove(&position) {
            self.given_up.waiting.insert(position, letter);
        } else {
            self.schedule_retry(position);
        }
    }

    fn schedule_retry(&mut self, position: Position) {
        if let Some(retry) = self.retries.get(&position) {
            self.schedule.insert((retry.due_ms, position));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Dispatcher, Position};
    use crate::command::PartitionCommand;
    use crate::ids::{Offset, SubscriptionId};
    use crate::partition::subscription::deliver::{
        Candidate, Credits, DeliverySettings, DispatchLimits, LeaseId, MessageMeta, Return, SessionId, WaiterId,
    };
    use crate::partition::subscription::{KeyHash, Lane, LanePosition, MessageRedrives, Settlement, SubscriptionState};
    use crate::partition::trace::{Event, History};
    use crate::policy::RetryPolicy;

    const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(1);

    struct UnlimitedCredit;

    impl Credits for UnlimitedCredit {
        fn spend(&mut self, _: SessionId, _: u32) -> bool {
            true
        }
    }

    fn settings(max_attempts: Option<u32>) -> DeliverySettings {
        DeliverySettings { ack_deadline_ms: 1_000, retry: RetryPolicy::Immediate, ordered: true, max_attempts }
    }

    fn position(offset: u64) -> Position {
        Position::at(Offset::new(offset))
    }

    /// Returns a dispatcher whose outbox of one letter is full, and whose subscriber has given up the messages 0 and 1.
    /// Message 2 has the key of message 0. The dispatcher keeps no error text in its retries.
    fn with_given_up_messages() -> Dispatcher {
        let limits = DispatchLimits { dead_letters: 1, errors: 0, ..DispatchLimits::among(1) };
        let state = SubscriptionState::new(Offset::ZERO);
        let mut dispatcher = Dispatcher::new(SUBSCRIPTION, settings(Some(5)), limits, &state, LeaseId(1));
        dispatcher.set_dead_letters(1);
        dispatcher.join_pulling(SessionId(1));

        let place = |offset: u64| LanePosition::at(Offset::new(offset));
        let candidates = [(0, 7), (1, 8), (2, 7)].map(|(offset, key)| Candidate {
            place: place(offset),
            meta: MessageMeta::default(),
            key: Some(KeyHash(key)),
        });
        dispatcher.offer(Lane::LOG, place(0)..place(3), &candidates);

        for delivery in dispatcher.take(0, &mut UnlimitedCredit, |_| false) {
            let returned = Return::DeadLetter { error: "malformed".to_owned() };
            dispatcher.nack(Some(delivery.lease), delivery.position, returned, 0, 0, WaiterId(0));
        }

        dispatcher
    }

    fn commit(dispatcher: &mut Dispatcher) -> Settlement {
        let settlement = dispatcher.settlement(false).expect("an urgent change is pending");
        dispatcher.confirmed();

        settlement
    }

    /// Reviews the given-up messages, and returns the offset and the attempt of each delivery.
    fn deliver(dispatcher: &mut Dispatcher) -> Vec<(u64, u32)> {
        dispatcher.review_given_up();
        let deliveries = dispatcher.take(0, &mut UnlimitedCredit, |_| false);

        deliveries.iter().map(|delivery| (delivery.position.offset().get(), delivery.attempt)).collect()
    }

    #[test]
    fn given_up_message_blocks_its_key_and_is_not_delivered_until_the_outbox_has_room() {
        let mut dispatcher = with_given_up_messages();
        assert_eq!(commit(&mut dispatcher).retries.len(), 2);
        assert!(deliver(&mut dispatcher).is_empty());
        assert!(!dispatcher.has_pending());

        dispatcher.set_dead_letters(0);
        assert!(deliver(&mut dispatcher).is_empty());

        let dead = commit(&mut dispatcher).dead;
        let letters = Vec::from_iter(dead.iter().map(|(at, letter)| (*at, letter.attempts, letter.error.as_str())));
        assert_eq!(letters, [(position(0), 1, "malformed")]);

        dispatcher.set_dead_letters(1);
        assert_eq!(deliver(&mut dispatcher), [(2, 1)]);
    }

    #[test]
    fn given_up_message_is_retried_once_its_attempt_is_committed_if_the_policy_is_removed() {
        let mut dispatcher = with_given_up_messages();
        dispatcher.set_settings(settings(None));
        assert!(deliver(&mut dispatcher).is_empty());

        commit(&mut dispatcher);
        assert_eq!(deliver(&mut dispatcher), [(0, 2), (1, 2)]);
    }

    #[test]
    fn given_up_message_is_forgotten_when_it_is_trimmed_or_cancelled() {
        let mut dispatcher = with_given_up_messages();
        commit(&mut dispatcher);
        assert_eq!(dispatcher.given_up.waiting.len(), 2);

        dispatcher.trim_to(Offset::new(1));
        assert!(dispatcher.cancel(position(1), Some(KeyHash(8)), WaiterId(1)));
        assert!(dispatcher.given_up.waiting.is_empty());
    }

    #[test]
    fn trace_of_a_given_up_message_has_one_delivery() {
        let mut dispatcher = with_given_up_messages();
        let state = SubscriptionState::new(Offset::ZERO);
        let mut history = History::new(SUBSCRIPTION, position(0), &state, &MessageRedrives::default());
        history.follow(&PartitionCommand::Settle(commit(&mut dispatcher)));

        dispatcher.set_dead_letters(0);
        dispatcher.review_given_up();
        history.follow(&PartitionCommand::Settle(commit(&mut dispatcher)));

        let events = Vec::from_iter(history.events.into_iter().map(|(_, event)| event));
        let returned = Event::Returned { error: String::new(), due_ms: 0 };
        assert_eq!(events, [Event::Delivered(1), returned, Event::DeadLettered("malformed".to_owned())]);
    }
}
