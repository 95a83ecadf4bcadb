//! A message's delivery attempt never decreases, even across leader changes.
//!
//! The broker commits an attempt after a nack or an expired lease, before it makes the next one. So a delivery of
//! attempt 3, or a confirmed nack of attempt 2, implies that every delivery sent afterwards is attempt 3 or later. A
//! delivery received more than [`IN_TRANSIT_MS`] later was sent afterwards.

use super::Operations;
use super::deliveries::IN_TRANSIT_MS;

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    let mut complaints = Vec::new();
    for (place, deliveries) in &operations.deliveries.by_place() {
        // The last attempt is repeated if it failed at a consumer that seems broken.
        let subscription = operations.deliveries.subscriptions.get(place.subscription);
        let last = subscription.and_then(|it| it.max_attempts).unwrap_or(u32::MAX);
        // Pairs of a time and the minimum attempt from that time on.
        let taken = deliveries.iter().map(|delivery| (delivery.at_ms, delivery.attempt));
        let returned =
            deliveries.iter().filter_map(|delivery| Some((delivery.returned()?.at_ms, last.min(delivery.attempt + 1))));
        let mut least: Vec<(u64, u32)> = taken.chain(returned).collect();
        least.sort_unstable();
        let mut known = 0;
        let mut next = 0;
        for delivery in deliveries {
            let is_old = |(at_ms, _): &&(u64, u32)| *at_ms + IN_TRANSIT_MS < delivery.at_ms;
            while let Some((_, attempt)) = least.get(next).filter(is_old) {
                known = known.max(*attempt);
                next += 1;
            }
            if delivery.attempt < known {
                complaints.push(format!("{delivery}, although attempt {known} was due {IN_TRANSIT_MS} ms before"));
            }
        }
    }
    complaints
}

#[cfg(test)]
mod tests {
    use super::{IN_TRANSIT_MS, check};
    use crate::checker::script::{Record, Script, record};
    use crate::history::{Phase, Settled};

    const M1: Record = record(0, "m1");

    fn taken(attempt: u32) -> (Script, u64) {
        Script::new().subscription("s", false).published("m1", 0).deliver("c", "s", M1, attempt)
    }

    #[test]
    fn a_later_delivery_must_not_have_a_lower_attempt() {
        let then = |attempt| taken(2).0.at(60_000).deliver("d", "s", M1, attempt).0.complaints(check);
        assert_eq!(then(1), 1);
        assert_eq!(then(2), 0, "after a failover nobody knows of what was in flight");
        assert_eq!(then(3), 0);
    }

    #[test]
    fn a_confirmed_nack_raises_the_minimum_attempt() {
        let then = |settled, attempt| {
            let (script, delivery) = taken(1);
            let script = script.nack(delivery, Phase::Ok, Some(settled));
            script.at(60_000).deliver("d", "s", M1, attempt).0.complaints(check)
        };
        assert_eq!(then(Settled::Done, 1), 1);
        assert_eq!(then(Settled::Done, 2), 0);
        assert_eq!(then(Settled::Already, 1), 0, "that is for another property to say");
    }

    #[test]
    fn a_delivery_in_transit_may_have_a_lower_attempt() {
        let arrives = |at| taken(2).0.at(at).deliver("d", "s", M1, 1).0.complaints(check);
        assert_eq!(arrives(IN_TRANSIT_MS), 0);
        assert_eq!(arrives(IN_TRANSIT_MS + 1), 1);
    }
}
