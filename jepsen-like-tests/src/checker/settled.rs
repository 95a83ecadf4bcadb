//! At-least-once delivery: by the end of the run, every acknowledged message is acked, dead-lettered or expired in
//! every subscription whose filter matches it. Messages that retention removed are ignored, but those that a queue has
//! freed are not.
//!
//! An ack without a response counts as successful if the message was not redelivered.

use super::Operations;
use super::outstanding::Outstanding;
use crate::history::{History, Phase};

pub(super) fn check(history: &History, operations: &Operations<'_>) -> Vec<String> {
    // An aborted run is reported by another checker.
    let Some((phase, left)) = operations.deliveries.left else { return Vec::new() };
    let mut outstanding = Outstanding::default();
    history.events.iter().for_each(|event| outstanding.add(event));
    let now_ms = history.events.last().map_or(0, |event| event.at_ms);
    let missing = outstanding.missing(now_ms).filter(|missing| missing.place.1 >= operations.trimmed(missing.place.0));
    let mut complaints: Vec<String> = missing
        .map(|missing| {
            let (partition, offset) = missing.place;
            format!(
                "{} at partition {partition} offset {offset} was delivered {} times to {}, and never settled there",
                missing.message, missing.deliveries, missing.subscription
            )
        })
        .collect();
    if phase != Phase::Ok && left > 0 && complaints.is_empty() {
        complaints.push(format!("{left} messages weren't settled in time"));
    }
    complaints
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::{Script, record};
    use crate::checker::{Operations, Verdict, judge};
    use crate::history::{Action, DeliveryOptions, Phase, Settled};

    fn complaints(script: Script) -> usize {
        let script = script.at(60_000).remark(Action::Emptied { left: 0 });
        let history = script.history();
        check(&history, &Operations::of(&history)).len()
    }

    fn published() -> Script {
        Script::new().subscription("s", false).published("m1", 0)
    }

    #[test]
    fn every_message_is_acknowledged_in_every_subscription() {
        let (script, delivery) = published().deliver("c", "s", record(0, "m1"), 1);
        let script = script.acknowledge(delivery, Phase::Ok, Some(Settled::Done));
        assert_eq!(complaints(script), 0);
        assert_eq!(complaints(published()), 1, "never delivered");
        assert_eq!(complaints(published().deliver("c", "s", record(0, "m1"), 1).0), 1, "never acknowledged");
        assert_eq!(complaints(published().subscription("t", false)), 2, "each subscription has it");
    }

    #[test]
    fn an_ack_with_unknown_outcome_settles_a_message_unless_it_is_redelivered() {
        let (script, delivery) = published().deliver("c", "s", record(0, "m1"), 1);
        let script = script.acknowledge(delivery, Phase::Unknown, None);
        assert_eq!(complaints(script), 0);
        let (script, delivery) = published().deliver("c", "s", record(0, "m1"), 1);
        let script = script.acknowledge(delivery, Phase::Unknown, None);
        assert_eq!(complaints(script.deliver("c", "s", record(0, "m1"), 1).0), 1);
        let (script, delivery) = published().deliver("c", "s", record(0, "m1"), 1);
        assert_eq!(complaints(script.acknowledge(delivery, Phase::Fail, Some(Settled::LeaseLost))), 1);
    }

    #[test]
    fn failed_publishes_and_trimmed_messages_need_no_ack() {
        let vain = Script::new().subscription("s", false).publish("a", "m1", Phase::Unknown, None);
        assert_eq!(complaints(vain), 0);
        let trimmed = Script::new().keeping(1).subscription("s", false).published("m1", 0).published("m2", 1);
        assert_eq!(complaints(trimmed.finally(&[(1, "m2")])), 1, "m2 alone");
    }

    #[test]
    fn a_queue_may_free_a_message_only_if_it_is_settled() {
        let acknowledge = |script: Script, offset, message| {
            let (script, delivery) = script.deliver("c", "s", record(offset, message), 1);
            script.acknowledge(delivery, Phase::Ok, Some(Settled::Done))
        };
        let second_settled = || {
            let queue = Script::new().queue().subscription("s", false);
            acknowledge(queue.published("m1", 0).published("m2", 1), 1, "m2")
        };
        assert_eq!(complaints(second_settled().finally(&[(1, "m2")])), 1, "m1 lies below the log start");

        // Once m1 is settled, no checker objects to its absence.
        let both_settled = acknowledge(second_settled(), 0, "m1").remark(Action::Emptied { left: 0 });
        let verdict = judge(&both_settled.finally(&[(1, "m2")]).history());
        assert!(!matches!(verdict, Verdict::Fail(_)), "{verdict}");
    }

    #[test]
    fn a_dead_letter_is_settled_only_in_its_own_subscription() {
        let taken = || published().deliver("c", "s", record(0, "m1"), 3).0;
        assert_eq!(complaints(taken()), 1);
        assert_eq!(complaints(taken().dead(0, "s", record(0, "m1"), 3)), 0);
        assert_eq!(complaints(taken().dead(0, "t", record(0, "m1"), 3)), 1);
    }

    #[test]
    fn a_message_counts_as_settled_once_it_has_expired() {
        let expiring = |expiry_ms| {
            let terms = DeliveryOptions { expiry_ms: Some(expiry_ms), ..DeliveryOptions::default() };
            complaints(Script::new().subscription("s", false).published_on("m1", 0, terms))
        };
        assert_eq!(expiring(60_000), 0);
        assert_eq!(expiring(60_001), 1);
    }

    #[test]
    fn messages_that_a_filter_excludes_need_no_ack() {
        let from = |region: Option<&str>| {
            let terms = DeliveryOptions { region: region.map(ToOwned::to_owned), ..DeliveryOptions::default() };
            complaints(Script::new().filtered("s", false, "eu").published_on("m1", 0, terms))
        };
        assert_eq!(from(Some("eu")), 1);
        assert_eq!(from(Some("us")), 0);
        assert_eq!(from(None), 0);
    }

    #[test]
    fn an_aborted_run_is_not_checked() {
        let history = published().history();
        assert_eq!(check(&history, &Operations::of(&history)).len(), 0);
    }
}
