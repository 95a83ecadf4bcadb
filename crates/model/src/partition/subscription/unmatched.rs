//! One log entry that skips messages for many subscriptions (ADR 0092).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Lane, LanePosition, Position, Subscriptions, count};
use crate::ids::{Offset, SubscriptionId};

/// Messages that the filters of some subscriptions don't match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmatched {
    /// The leader's clock, for message traces.
    pub time_ms: u64,
    /// The messages.
    pub ranges: Vec<UnmatchedRange>,
}

/// Consecutive messages without a priority or a delivery time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmatchedRange {
    /// Their offsets.
    pub offsets: Range<Offset>,
    /// The subscriptions that skip them, each with its generation.
    pub subscriptions: Vec<(SubscriptionId, u32)>,
}

impl Subscriptions {
    /// Settles the messages, and counts them as filtered. A repeated command changes nothing. A message with a failed
    /// attempt stays, because it has matched another filter of the subscription.
    pub(in crate::partition) fn skip_unmatched(&mut self, unmatched: &Unmatched, log_end: Offset) {
        for UnmatchedRange { offsets, subscriptions } in &unmatched.ranges {
            let (start, end) = (offsets.start, offsets.end.min(log_end));
            for (id, generation) in subscriptions.iter().filter(|_| start < end) {
                let Some(state) = self.states.get_mut(id).filter(|it| it.generation == *generation) else { continue };
                let retried = state.retries.range(Position::at(start)..Position::at(end)).map(|(at, _)| at.place);
                let (settled, mut from) = (state.lanes.entry(Lane::LOG).or_default(), LanePosition::at(start));
                for until in retried.chain([LanePosition::at(end)]) {
                    let gaps = settled.gaps(from..until);
                    let skipped = gaps.filter_map(|gap| gap.end.offset.checked_since(gap.start.offset)).sum();
                    settled.insert(from..until);
                    if skipped > 0 {
                        count(&mut self.excluded.entry(*id).or_default().filtered, skipped);
                    }
                    from = until.next();
                }
            }
        }
    }
}
