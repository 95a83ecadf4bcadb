//! One log entry that skips messages for many subscriptions (docs/design/delivery.md).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Lane, LanePosition, Position, SubscriptionState};
use crate::ids::{Offset, SubscriptionId};

/// Messages that the filters of some subscriptions don't match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmatched {
    /// The leader's clock, for message traces.
    pub time_ms: u64,
    /// The ranges of messages, each with the subscriptions that skip it.
    pub ranges: Vec<UnmatchedRange>,
}

/// Consecutive messages without a priority or a delivery time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmatchedRange {
    /// The offsets of the messages.
    pub offsets: Range<Offset>,
    /// The subscriptions that skip the messages, each with its generation.
    pub subscriptions: Vec<(SubscriptionId, u32)>,
}

impl SubscriptionState {
    /// Settles messages that the filter doesn't match, and returns how many weren't settled yet. A message with a
    /// failed attempt stays unsettled, because an earlier filter of the subscription has matched it.
    pub(super) fn settle_unmatched(&mut self, offsets: Range<Offset>) -> u64 {
        let retries = self.retries.range(Position::at(offsets.start)..Position::at(offsets.end));
        let settled = self.lanes.entry(Lane::LOG).or_default();
        let mut from = LanePosition::at(offsets.start);
        let mut skipped = 0;
        for until in retries.map(|(position, _)| position.place).chain([LanePosition::at(offsets.end)]) {
            let gaps = settled.gaps(from..until);
            skipped += gaps.filter_map(|gap| gap.end.offset.checked_since(gap.start.offset)).sum::<u64>();
            settled.insert(from..until);
            from = until.next();
        }
        skipped
    }
}
