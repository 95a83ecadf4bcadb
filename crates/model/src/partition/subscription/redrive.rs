//! Redrives: a dead-lettered message becomes unsettled again in the one subscription that failed it
//! (docs/design/failing-consumers.md).

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::deliver::MessageMeta;
use super::{KeyHash, Position, Retry, SubscriptionChanged, SubscriptionRejected, Subscriptions};
use crate::ids::{Offset, SubscriptionId};
use crate::limits::{REDRIVE_MESSAGES_MAX, REDRIVES_REMEMBERED};

/// The messages that one subscription gets again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redrive {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// No message is added once the subscription has this many pending retries.
    pub retries_max: u32,
    /// The messages.
    pub messages: Vec<RedriveMessage>,
}

/// A message to deliver again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedriveMessage {
    /// Identifies the message's dead letter, so that a repeated redrive changes nothing.
    pub letter: u64,
    /// The message's position.
    pub position: Position,
    /// Size of the message's data.
    pub bytes: u32,
    /// When the message expires; 0: never.
    pub expires_ms: u64,
    /// Hash of the message's ordering key, if the subscription is ordered.
    pub key: Option<KeyHash>,
}

/// The latest redrives of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedriveLog {
    /// The number of messages that were ever redriven.
    count: u64,
    /// The subscription, the position and the dead letter's id of each redriven message, the oldest first.
    latest: VecDeque<(SubscriptionId, Position, u64)>,
}

/// The redrives of one message that a [`RedriveLog`] remembers.
#[derive(Clone, Debug, Default)]
pub struct MessageRedrives {
    /// The subscription and the dead letter's id of each remembered redrive.
    pub letters: Vec<(SubscriptionId, u64)>,
    /// Whether the log has forgotten older redrives, which may include some of this message.
    pub is_partial: bool,
}

impl RedriveMessage {
    /// Describes a message.
    pub fn new(letter: u64, position: Position, meta: MessageMeta, key: Option<KeyHash>) -> Self {
        Self { letter, position, bytes: meta.bytes, expires_ms: meta.expires_ms, key }
    }
}

impl RedriveLog {
    /// The number of messages that were ever redriven, over all subscriptions.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The remembered dead letters that were redriven to a subscription.
    pub fn letters(&self, subscription: SubscriptionId) -> BTreeSet<u64> {
        self.latest.iter().filter(|(of, ..)| *of == subscription).map(|(_, _, letter)| *letter).collect()
    }

    /// The redrives of one message, over all subscriptions.
    pub fn of_message(&self, position: Position) -> MessageRedrives {
        let redrives = self.latest.iter().filter(|(_, at, _)| *at == position);
        let letters = redrives.map(|(subscription, _, letter)| (*subscription, *letter)).collect();
        MessageRedrives { letters, is_partial: self.count > self.latest.len() as u64 }
    }

    fn push(&mut self, subscription: SubscriptionId, message: &RedriveMessage) {
        if self.latest.len() >= REDRIVES_REMEMBERED {
            self.latest.pop_front();
        }
        self.latest.push_back((subscription, message.position, message.letter));
        self.count += 1;
    }
}

impl Subscriptions {
    /// The latest redrives.
    pub fn redrives(&self) -> &RedriveLog {
        &self.redrives
    }

    /// The messages of a subscription that were redriven since [`RedriveLog::count`] was `seen`, and have had no
    /// attempt yet. Returns `None` if the [`RedriveLog`] has already forgotten some of those redrives.
    pub fn redriven_since(&self, subscription: SubscriptionId, seen: u64) -> Option<Vec<(Position, Retry)>> {
        let RedriveLog { count, latest } = &self.redrives;
        let first = latest.len().checked_sub(usize::try_from(count.checked_sub(seen)?).ok()?)?;
        let retries = self.states.get(&subscription)?.retries();
        let positions = latest.range(first..).filter(|(of, ..)| *of == subscription).map(|(_, position, _)| position);
        let waiting = positions.filter_map(|position| Some((*position, retries.get(position)?.clone())));
        Some(waiting.filter(|(_, retry)| retry.attempts == 0).collect())
    }

    /// Makes the command's messages unsettled and due, until the subscription has `retries_max` retries. Each accepted
    /// message is added to the [`RedriveLog`]. `end` is the end of the log.
    pub(in crate::partition) fn redrive(
        &mut self,
        Redrive { subscription, retries_max, messages }: Redrive,
        end: Offset,
    ) -> Result<SubscriptionChanged, SubscriptionRejected> {
        let state = self.states.get_mut(&subscription).ok_or(SubscriptionRejected::Unknown { subscription })?;
        let mut known = self.redrives.letters(subscription);
        for message in messages.iter().take(REDRIVE_MESSAGES_MAX) {
            let RedriveMessage { letter, position, bytes, expires_ms, key } = *message;
            let is_skipped = state.skipped.as_ref().is_some_and(|skipped| skipped.skips(position.offset()));
            if position.offset() < state.start || is_skipped || !position.is_possible(end) || !known.insert(letter) {
                continue;
            }
            // An unsettled message will be delivered anyway, because a seek or the redrive of another of its dead
            // letters has reopened it.
            if state.is_settled(position) {
                if state.retries.len() >= retries_max as usize {
                    break;
                }
                state.lanes.entry(position.lane).or_default().remove(position.place);
                // As a retry, the message is delivered even if the filter has changed.
                let error = String::new();
                let retry = Retry { attempts: 0, due_ms: 0, first_delivered_ms: 0, bytes, expires_ms, key, error };
                state.retries.insert(position, retry);
            }
            self.redrives.push(subscription, message);
        }
        // The dispatchers watch this counter, and look for redriven messages when it changes.
        self.seeks += 1;
        Ok(SubscriptionChanged { generation: state.generation })
    }
}
