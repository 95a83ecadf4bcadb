//! The rules for a consumer's answers to its deliveries: acks, nacks, extensions and leases that expire.

use super::{Answer, Model, Outcome, Place, Rejection, State, Subscription, TextKind, unspecified_if};
use crate::reference::operations::{Action, Consumer, Name};

/// The pause after a failed attempt, in a subscription that has one.
pub(crate) const BACKOFF_MS: u64 = 10_000;

/// The time until a lease expires that is abandoned in a transfer. The driver shortens it to three seconds, and the
/// transfer adds one.
const TRANSFERRED_LEASE_END_MS: u64 = 4_000;

/// Even immediate retries of a push subscription pause, for 100 ms at first and twice as long after each failure. After
/// this many failures, the pause is still well within the time for which the run awaits a post.
const IMMEDIATE_PUSH_FAILURES_MAX: u32 = 8;

impl Subscription {
    /// Whether a further failure of a held message begins a pause that the run wouldn't wait for.
    fn would_pause_too_long(&self, place: Place) -> bool {
        let is_immediate_push = self.consumer == Consumer::Push && !self.has_backoff;
        is_immediate_push && self.entries[&place].failed_attempts >= IMMEDIATE_PUSH_FAILURES_MAX
    }
}

impl Model {
    /// The table "Acknowledgements and the ack deadline".
    pub(super) fn settle(&mut self, name: Name, action: Action, only: Option<usize>) -> Outcome {
        let subscription = self.subscriptions.get(&name).ok_or(Rejection::Unspecified)?;
        let places = subscription.held(only);
        unspecified_if(places.is_empty() || !subscription.consumer.offers(action) || !self.is_permitted(subscription))?;
        unspecified_if(places.iter().any(|place| subscription.entries[place].is_post_abandoned))?;
        // A transaction acknowledges the deliveries of one partition.
        unspecified_if(action == Action::Commit && places.iter().any(|it| it.partition != places[0].partition))?;
        // A paused subscription charges no attempt, and the manual doesn't say what becomes of the error and the pause.
        let is_failure = !matches!(action, Action::Ack | Action::Commit | Action::Extend | Action::Release);
        unspecified_if(is_failure && subscription.is_paused)?;
        unspecified_if(is_failure && places.iter().any(|place| subscription.would_pause_too_long(*place)))?;
        if action == Action::AbandonInTransfer {
            self.transfer_leaders(subscription.topic)?;
        }

        // Only a native nack has an error text.
        let is_native = matches!(subscription.consumer, Consumer::Pull | Consumer::Stream);
        let has_text = is_native && matches!(action, Action::Nack | Action::DeadLetter);
        let now_ms = self.now_ms;
        let lease_end_ms = now_ms + if action == Action::AbandonInTransfer { TRANSFERRED_LEASE_END_MS } else { 0 };
        for place in places {
            let data = self.subscription_with_topic(name)?.1.messages[&place].content.data.clone();
            let error = has_text.then(|| self.store_text(TextKind::ErrorText, Some(&data)));
            let (subscription, topic) = self.subscription_with_topic(name)?;
            let policy = subscription.dead_letters;
            let Some(entry) = subscription.entries.get_mut(&place) else { continue };
            match action {
                Action::Ack | Action::Commit => subscription.handle(place, State::Done, topic),
                Action::Extend => {}
                Action::Release => entry.state = State::Open,
                Action::Nack | Action::DeadLetter | Action::Abandon | Action::AbandonInTransfer => {
                    entry.state = State::Open;
                    entry.failed_attempts += 1;
                    entry.last_error = error.or(entry.last_error.take());
                    entry.retry_at_ms = if subscription.has_backoff { lease_end_ms + BACKOFF_MS } else { 0 };
                    // Without a policy, a request for a dead letter is an ordinary nack.
                    if policy.is_some_and(|it| action == Action::DeadLetter || entry.failed_attempts >= it.attempts) {
                        subscription.dead_letter(place, topic, now_ms);
                    } else {
                        subscription.totals.redelivered += 1;
                    }
                }
            }
        }
        Ok(Answer::Done)
    }
}

impl Consumer {
    /// Whether the consumer's leases are independent of its connection, and so outlast a transfer of leadership.
    pub(crate) fn keeps_leases(self) -> bool {
        !matches!(self, Self::Stream | Self::ShareGroup)
    }

    /// Whether the driver can send an action in the consumer's protocol.
    pub(crate) fn offers(self, action: Action) -> bool {
        match self {
            Self::Pull => true,
            Self::Stream => matches!(action, Action::Ack | Action::Nack | Action::Release | Action::DeadLetter),
            Self::ShareGroup => matches!(action, Action::Ack | Action::Nack | Action::DeadLetter),
            Self::PubSub | Self::Push => matches!(action, Action::Ack | Action::Nack),
        }
    }
}
