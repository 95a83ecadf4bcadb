//! No message is received more than [`IN_TRANSIT_MS`] after its expiry, at any attempt and across leader changes.
//!
//! The leader checks the expiry when it sends a delivery. After that, the message is in flight and has the usual ack
//! deadline. Runs with clock faults are not checked, because the nodes' clocks differ.

use super::Operations;
use super::deliveries::IN_TRANSIT_MS;

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    if operations.clocks_were_set {
        return Vec::new();
    }
    let late = operations.deliveries.taken.iter().filter_map(|delivery| {
        let expires_ms = operations.publishes.get(delivery.message)?.expires_ms()?;
        let is_late = delivery.at_ms > expires_ms + IN_TRANSIT_MS;
        is_late.then(|| format!("{delivery}, although it expired at {expires_ms} ms"))
    });
    late.collect()
}

#[cfg(test)]
mod tests {
    use super::{IN_TRANSIT_MS, check};
    use crate::checker::script::{Script, record};
    use crate::history::{DeliveryOptions, Phase};

    fn taken(at: u64, attempt: u32, script: Script) -> usize {
        let terms = DeliveryOptions { expiry_ms: Some(1_000), ..DeliveryOptions::default() };
        let script = script.at(50).subscription("s", false).published_on("m1", 0, terms).at(at);
        script.deliver("c", "s", record(0, "m1"), attempt).0.complaints(check)
    }

    #[test]
    fn an_expired_message_must_not_be_delivered() {
        assert_eq!(taken(900, 1, Script::new()), 0);
        assert_eq!(taken(1_050 + IN_TRANSIT_MS, 1, Script::new()), 0, "it was on its way");
        assert_eq!(taken(1_051 + IN_TRANSIT_MS, 1, Script::new()), 1);
        assert_eq!(taken(60_000, 2, Script::new()), 1, "returned or not");
        assert_eq!(taken(60_000, 1, Script::new().fault("clock", Phase::Ok)), 0, "whose clock?");
    }
}
