//! Lends a subscription the parts of a partition's limits that the other subscriptions don't use
//! (docs/design/limits.md).

use std::collections::BTreeMap;

use super::{DispatchLimits, Dispatcher};
use crate::ids::SubscriptionId;
use crate::limits::{INTERVALS_SHARED, UNSETTLED_MAX, UNSETTLED_SHARED};
use crate::partition::subscription::Subscriptions;

/// A partition grants loans only if it has at least this many subscriptions. With fewer, each subscription's own part
/// of the limits is already large, and loans could increase the maximum size of a checkpoint.
const LENDERS_MIN: usize = 12;

/// An amount for each of the two limits that can be lent: either what a subscription uses, or what it may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Use {
    /// See [`DispatchLimits::unsettled`].
    pub unsettled: usize,
    /// See [`DispatchLimits::intervals`].
    pub intervals: usize,
}

/// The raised limits of the subscriptions that exceed their equal part of one partition's limits. Loans aren't
/// replicated: only the partition's leader knows them.
#[derive(Debug, Default)]
pub struct Loans(BTreeMap<SubscriptionId, Use>);

impl Loans {
    /// Returns the limits of a subscription that currently has the amounts `used`. A subscription that has reached its
    /// limit gets a loan of half of what the other subscriptions leave unused. The loan ends once the subscription is
    /// below its equal part again.
    pub fn limits(&mut self, all: &Subscriptions, subscription: SubscriptionId, used: Use) -> DispatchLimits {
        let share = DispatchLimits::among(all.len());
        if all.len() < LENDERS_MIN || (used.unsettled < share.unsettled && used.intervals < share.intervals) {
            self.end(subscription);
            return share;
        }
        let has_room = |loan: &Use| used.unsettled < loan.unsettled && used.intervals < loan.intervals;
        let loan = self.0.get(&subscription).copied().filter(has_room).unwrap_or_else(|| {
            let mut free = Use { unsettled: UNSETTLED_SHARED, intervals: INTERVALS_SHARED };
            for (id, state) in all.states().iter().filter(|(id, _)| **id != subscription) {
                let lent = self.0.get(id).copied().unwrap_or_default();
                free.unsettled = free.unsettled.saturating_sub(lent.unsettled.max(state.retries().len()));
                free.intervals = free.intervals.saturating_sub(lent.intervals.max(state.intervals()));
            }
            Use {
                unsettled: (free.unsettled / 2).clamp(share.unsettled, UNSETTLED_MAX),
                intervals: (free.intervals / 2).max(share.intervals),
            }
        });
        self.0.insert(subscription, loan);
        DispatchLimits { unsettled: loan.unsettled, intervals: loan.intervals, ..share }
    }

    /// Ends a subscription's loan. Its replicated retries and intervals still reduce what others can borrow.
    pub fn end(&mut self, subscription: SubscriptionId) {
        self.0.remove(&subscription);
    }
}

impl Dispatcher {
    /// The amounts that count against the limits which can be lent.
    pub fn used(&self) -> Use {
        let in_flight = self.leases.len();
        Use { unsettled: in_flight + self.retries.len(), intervals: self.intervals() + in_flight + self.ready.len() }
    }
}
