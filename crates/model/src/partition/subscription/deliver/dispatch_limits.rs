//! The limits on a dispatcher's state.

use super::Dispatcher;
use crate::limits::{
    DEAD_LETTERS_SHARED, INTERVALS_SHARED, KEY_BATCH_MAX, KEY_QUEUE_MAX, KEY_QUEUES_TOTAL_MAX, READ_AHEAD_MAX,
    RETURN_ERRORS_SHARED, UNSETTLED_MAX, UNSETTLED_SHARED,
};

/// The limits on a dispatcher's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DispatchLimits {
    /// Maximum number of messages in flight or awaiting retry. At the limit, new messages are held back in favour of
    /// redeliveries.
    pub unsettled: usize,
    /// Maximum number of intervals of settled messages. At the limit, nothing new is read and no delivery may open a
    /// new gap, until older messages are settled.
    pub intervals: usize,
    /// Maximum number of pending retries that keep their error text.
    pub errors: usize,
    /// Maximum number of messages per priority lane that are read and ready for delivery.
    pub read_ahead: usize,
    /// Maximum number of unpublished dead letters. At the limit, a message that its subscriber has given up waits, and
    /// one that has used up its attempts is retried.
    pub dead_letters: usize,
    /// The limits for ordering keys.
    pub keys: KeyLimits,
}

impl DispatchLimits {
    /// The limits of each subscription in a partition that has this many subscriptions. They divide the partition's
    /// limits equally. When a new subscription lowers the limits, a subscription that exceeds them gets no new messages
    /// until it is below them.
    pub fn among(subscriptions: usize) -> Self {
        let share = |all: usize| all / subscriptions.max(1);
        Self {
            unsettled: share(UNSETTLED_SHARED).min(UNSETTLED_MAX),
            intervals: share(INTERVALS_SHARED),
            errors: share(RETURN_ERRORS_SHARED),
            read_ahead: READ_AHEAD_MAX,
            dead_letters: share(DEAD_LETTERS_SHARED),
            keys: KeyLimits::LIMITS,
        }
    }
}

/// A limit that can hold back messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryLimit {
    /// [`DispatchLimits::unsettled`].
    Unsettled,
    /// [`DispatchLimits::intervals`].
    Gaps,
    /// [`DispatchLimits::dead_letters`].
    DeadLetters,
    /// The memory for deliveries that clients haven't read yet.
    Memory,
}

impl DeliveryLimit {
    /// The name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unsettled => "unsettled",
            Self::Gaps => "gaps",
            Self::DeadLetters => "dead_letters",
            Self::Memory => "memory",
        }
    }

    /// The limit with this name.
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Unsettled, Self::Gaps, Self::DeadLetters, Self::Memory].into_iter().find(|it| it.name() == name)
    }
}

impl Dispatcher {
    /// The first limit that is reached, with its value. The limit of dead letters is checked first, because it causes
    /// retries, and those then reach the other limits.
    pub(super) fn reached_limit(&self) -> Option<(DeliveryLimit, u64)> {
        let limits = [
            (DeliveryLimit::DeadLetters, self.dead_letters, self.bounds.dead_letters),
            (DeliveryLimit::Unsettled, self.leases.len() + self.retries.len(), self.bounds.unsettled),
            (DeliveryLimit::Gaps, self.intervals() + self.leases.len(), self.bounds.intervals),
        ];
        limits.into_iter().find(|(_, used, limit)| used >= limit).map(|(which, _, limit)| (which, limit as u64))
    }
}

/// The limits for ordering keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyLimits {
    /// Maximum number of messages queued for one key.
    pub queue: usize,
    /// Maximum number of messages queued over all keys. Beyond it, each key queues only one.
    pub queues_total: usize,
    /// Maximum number of in-flight messages of one ordering key, all at the same subscriber.
    pub batch: usize,
}

impl KeyLimits {
    /// The production limits. Tests use smaller ones, to reach them.
    pub const LIMITS: KeyLimits =
        KeyLimits { queue: KEY_QUEUE_MAX, queues_total: KEY_QUEUES_TOTAL_MAX, batch: KEY_BATCH_MAX };
}
