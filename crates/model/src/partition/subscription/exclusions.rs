//! Counts the messages that a subscription settles without an acknowledgement: its filter doesn't match them, an
//! expression fails for them, or retention removes them. docs/design/delivery.md has the reasons.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Settlement, Subscriptions};
use crate::ids::{Offset, SubscriptionId};
use crate::level::Tag;
use crate::limits::RETURN_ERROR_BYTES_MAX;
use crate::partition::OffsetSet;
use crate::partition::trace::Notes;

/// The most failed messages that one settlement records. It limits the work of applying a malformed command.
const FAILED_MESSAGES_MAX: u64 = 1 << 28;

/// A command that changes the counters of subscriptions, together with the change that they count. A new variant needs
/// a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Accounting {
    /// A settlement that includes messages which the filter has excluded.
    Settle(Settlement, Notes, Exclusions),
    /// Drops a pending dead letter whose message retention has removed, and counts it as lost.
    DeadLetterLost {
        /// The subscription.
        subscription: SubscriptionId,
        /// The dead letter's number.
        number: u32,
    },
    /// Moves the log start, in a partition that has messages with a priority or a delivery time. The state machine
    /// can't tell which of those are unsettled, so the leader counts them.
    Trim {
        /// The offsets from the current log start to the new one.
        removed: Range<Offset>,
        /// The removed messages that subscriptions haven't settled.
        lost: Vec<Lost>,
    },
    /// Moves the first readable offset forward, even into the middle of a log segment. Retention later removes the log
    /// segments before it.
    RemoveBefore {
        /// The offsets from the first offset that the leader saw to the new first offset.
        removed: Range<Offset>,
        /// As in [`Accounting::Trim`]. Empty if all messages are delivered in log order.
        lost: Vec<Lost>,
    },
    /// Like [`Accounting::Settle`], with the messages that are cancelled. Records the [`Outcomes`](super::Outcomes).
    SettleWithOutcomes(Settlement, Notes, Exclusions, OffsetSet),
}

impl Accounting {
    pub(crate) fn tag(&self) -> Tag {
        match self {
            Self::Settle(..) | Self::DeadLetterLost { .. } | Self::Trim { .. } | Self::RemoveBefore { .. } => {
                Tag::Account
            }
            Self::SettleWithOutcomes(..) => Tag::AccountOutcomes,
        }
    }
}

/// How many unsettled messages of a subscription a trim removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// The subscription's generation when the messages were counted.
    pub generation: u32,
    /// Number of messages.
    pub messages: u64,
}

/// Cumulative counters of one subscription in one partition, besides its [`super::DeliveryCounters`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExclusionCounters {
    /// Messages that the filter didn't match.
    pub filtered: u64,
    /// Messages for which the filter or the route failed, and which didn't become dead letters. Only commands of
    /// earlier releases skip such messages.
    pub failed: u64,
}

/// The messages of one settlement that the filter has excluded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusions {
    counters: ExclusionCounters,
    /// The failed messages by error text, for traces only. Only earlier releases list any.
    failures: BTreeMap<String, Vec<Range<Offset>>>,
}

impl Exclusions {
    /// Whether no message was excluded.
    pub fn is_empty(&self) -> bool {
        self.counters == ExclusionCounters::default()
    }

    pub(super) fn counters(&self) -> ExclusionCounters {
        self.counters
    }

    /// The messages for which the filter has failed; `None` if some of them are only counted.
    pub(super) fn failed_offsets(&self) -> Option<OffsetSet> {
        let ranges = || self.failures.values().flatten();
        let listed = ranges().try_fold(0_u64, |sum, range| sum.checked_add(range.end.checked_since(range.start)?))?;
        (listed == self.counters.failed && listed <= FAILED_MESSAGES_MAX).then(|| ranges().cloned().collect())
    }

    /// Why the filter failed for a message, if it did. The text may be empty.
    pub(in crate::partition) fn error_of(&self, offset: Offset) -> Option<&str> {
        let found = self.failures.iter().find(|(_, ranges)| ranges.iter().any(|range| range.contains(&offset)));
        found.map(|(error, _)| error.as_str())
    }

    pub(super) fn add_filtered(&mut self, messages: u64) {
        self.counters.filtered += messages;
    }
}

/// Truncates an error text to the limit for retries and dead letters.
pub fn limited_error(mut error: String) -> String {
    error.truncate(error.floor_char_boundary(RETURN_ERROR_BYTES_MAX));
    error
}

impl Subscriptions {
    /// How many messages a subscription has excluded.
    pub fn excluded(&self, subscription: SubscriptionId) -> ExclusionCounters {
        self.excluded.get(&subscription).copied().unwrap_or_default()
    }

    /// Trims one subscription, but takes the number of lost messages from the leader's count instead of counting them.
    /// Does nothing if the subscription has had a seek since the leader counted.
    pub(in crate::partition) fn trim_counted(&mut self, lost: &Lost, log_start: Offset) {
        if let Some(state) = self.states.get_mut(&lost.subscription).filter(|it| it.generation == lost.generation) {
            let total = state.tally.lost.wrapping_add(lost.messages);
            state.trim_to(log_start);
            state.tally.lost = total;
        }
    }

    /// A count of zero lost messages for this subscription, for a trim that is known to remove only settled messages.
    pub(in crate::partition) fn nothing_lost(&self, subscription: SubscriptionId) -> Option<Lost> {
        Some(Lost { subscription, generation: self.states.get(&subscription)?.generation, messages: 0 })
    }
}
