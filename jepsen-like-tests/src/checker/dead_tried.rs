//! Every dead letter matches a published message, its subscription's filter and dead-letter policy, and has used up its
//! attempts.

use super::Operations;
use super::deliveries::Letter;
use crate::history::Phase;

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    operations.deliveries.letters.iter().filter_map(|letter| complaint(operations, letter)).collect()
}

fn complaint(operations: &Operations<'_>, letter: &Letter<'_>) -> Option<String> {
    let Some(publish) = operations.publishes.get(letter.message) else {
        return Some(format!("{letter}, which nobody sent"));
    };
    let is_elsewhere = publish.offset.is_some_and(|offset| offset != letter.place.offset);
    if publish.partition != letter.place.partition || is_elsewhere {
        return Some(format!("{letter}, which isn't there"));
    }
    if publish.began > letter.at || publish.end.is_some_and(|end| end.phase == Phase::Fail) {
        return Some(format!("{letter}, which was not sent by then"));
    }
    let subscription = operations.deliveries.subscriptions.get(letter.place.subscription).copied().unwrap_or_default();
    let Some(most) = subscription.max_attempts else {
        return Some(format!("{letter}, of a subscription that gives nothing up"));
    };
    if !subscription.wants(publish.terms.region.as_deref()) {
        return Some(format!("{letter}, which the subscription doesn't want"));
    }
    (letter.attempts < most).then(|| format!("{letter}, although {most} are asked for"))
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::{Script, record};
    use crate::history::{DeliveryOptions, Phase};

    fn from(region: &str) -> Script {
        let terms = DeliveryOptions { region: Some(region.to_owned()), ..DeliveryOptions::default() };
        Script::new().filtered("s", false, "eu").subscription("t", false).published_on("m1", 0, terms)
    }

    #[test]
    fn dead_lettering_before_the_maximum_attempts_is_a_violation() {
        assert_eq!(from("eu").dead(0, "s", record(0, "m1"), 3).complaints(check), 0);
        assert_eq!(from("eu").dead(0, "s", record(0, "m1"), 4).complaints(check), 0, "its outbox may have been full");
        assert_eq!(from("eu").dead(0, "s", record(0, "m1"), 2).complaints(check), 1);
    }

    #[test]
    fn a_dead_letter_must_match_a_published_message() {
        assert_eq!(from("eu").dead(0, "s", record(1, "m2"), 3).complaints(check), 1, "nobody sent it");
        assert_eq!(from("eu").dead(0, "s", record(1, "m1"), 3).complaints(check), 1, "it is elsewhere");
        let failed = from("eu").publish("a", "m2", Phase::Fail, None).dead(0, "s", record(1, "m2"), 3);
        assert_eq!(failed.complaints(check), 1);
    }

    #[test]
    fn a_dead_letter_needs_a_matching_filter_and_a_policy() {
        assert_eq!(from("us").dead(0, "s", record(0, "m1"), 3).complaints(check), 1);
        assert_eq!(from("eu").dead(0, "t", record(0, "m1"), 3).complaints(check), 1);
    }
}
