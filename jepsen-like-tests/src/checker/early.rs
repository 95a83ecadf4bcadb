//! No delayed message is delivered early, even across leader changes.
//!
//! The delay counts from the start of the publish. Runs with clock faults are not checked, because a message is early
//! by as much as its leader's clock is ahead of the publisher's.

use super::Operations;

/// Times are rounded to the millisecond, by the publisher and by the leader.
pub(super) const ROUNDING_MS: u64 = 2;

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    if operations.clocks_were_set {
        return Vec::new();
    }
    let early = operations.deliveries.taken.iter().filter_map(|delivery| {
        let publish = operations.publishes.get(delivery.message)?;
        let due_ms = publish.began_ms + publish.terms.delay_ms?;
        (delivery.at_ms + ROUNDING_MS < due_ms).then(|| format!("{delivery}, although it is due at {due_ms} ms"))
    });
    early.collect()
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::{Script, record};
    use crate::history::{DeliveryOptions, Phase};

    fn delay(delay_ms: u64) -> DeliveryOptions {
        DeliveryOptions { delay_ms: Some(delay_ms), ..DeliveryOptions::default() }
    }

    #[test]
    fn a_delayed_message_must_not_be_delivered_early() {
        let taken = |at, script: Script| {
            let script = script.subscription("s", false).published_on("m1", 0, delay(1_000));
            script.at(at).deliver("c", "s", record(0, "m1"), 1).0.complaints(check)
        };
        assert_eq!(taken(900, Script::new()), 1);
        assert_eq!(taken(1_000, Script::new()), 0);
        assert_eq!(taken(900, Script::new().fault("clock", Phase::Ok)), 0, "whose clock?");
    }
}
