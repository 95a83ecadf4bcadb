//! An acknowledged message never becomes a dead letter. This applies to acks with the outcome DONE.
//!
//! ALREADY_SETTLED proves nothing, because the message may have been dead-lettered before.

use super::Operations;
use super::deliveries::Delivery;
use crate::history::Settled;

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    let letters = operations.deliveries.letters_by_place();
    let is_done = |delivery: &&Delivery<'_>| {
        delivery.confirmed().is_some() && delivery.reply.is_some_and(|reply| reply.settled == Some(Settled::Done))
    };
    let acknowledged = operations.deliveries.taken.iter().filter(is_done);
    let both = acknowledged.filter_map(|delivery| {
        let letter = letters.get(&delivery.place)?.first()?;
        Some(format!("{delivery}, who was told that it is acknowledged, is dead letter {}", letter.number))
    });
    both.collect()
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::{Script, record};
    use crate::history::{Phase, Settled};

    fn reply(phase: Phase, settled: Option<Settled>) -> Script {
        let script = Script::new().subscription("s", false).published("m1", 0);
        let (script, delivery) = script.deliver("c", "s", record(0, "m1"), 3);
        script.acknowledge(delivery, phase, settled)
    }

    #[test]
    fn an_acked_message_must_not_become_a_dead_letter() {
        let done = || reply(Phase::Ok, Some(Settled::Done));
        assert_eq!(done().complaints(check), 0);
        assert_eq!(done().dead(0, "s", record(0, "m1"), 3).complaints(check), 1);
        assert_eq!(done().dead(0, "t", record(0, "m1"), 3).complaints(check), 0, "another gave it up");
    }

    #[test]
    fn only_an_ack_with_outcome_done_rules_out_a_dead_letter() {
        let dead = |script: Script| script.dead(0, "s", record(0, "m1"), 3).complaints(check);
        assert_eq!(dead(reply(Phase::Unknown, None)), 0);
        assert_eq!(dead(reply(Phase::Fail, Some(Settled::LeaseLost))), 0);
        assert_eq!(dead(reply(Phase::Ok, Some(Settled::Already))), 0, "it was dead by then");
    }
}
