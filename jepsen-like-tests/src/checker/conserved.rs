//! Conservation: a subscription counts each message once, as acknowledged, filtered out, expired, dead-lettered or
//! lost, or has it in its backlog. The counters agree with what the clients saw.

use std::collections::BTreeSet;

use super::Operations;
use crate::history::{Action, Counters, History, Phase};

pub(super) fn check(history: &History, operations: &Operations<'_>) -> Vec<String> {
    let mut evidence = Vec::new();
    for event in &history.events {
        let Action::Counted { subscription, partition, log, counters, expected } = &event.action else { continue };
        let mut problems = of_log(log, counters);
        if operations.is_queue && counters.lost > 0 {
            problems.push("a queue has lost messages".to_owned());
        }
        match expected {
            Some(expected) if expected != counters => problems.push(format!("expected {expected:?}")),
            Some(_) => {}
            None => problems.extend(of_clients(operations, (subscription, *partition), counters)),
        }
        let describe = |problem| format!("{subscription}, partition {partition}: {problem}; it has {counters:?}");
        evidence.extend(problems.into_iter().map(describe));
    }
    evidence
}

/// Compares the counters with the offsets that the partition has assigned, and with those that it still keeps.
fn of_log(log: &std::ops::Range<u64>, counters: &Counters) -> Vec<String> {
    let mut problems = Vec::new();
    let sum = counters.sum();
    if sum < log.end {
        problems.push(format!("only {sum} of {} messages are counted", log.end));
    }
    // A message that retention removes while it is being settled counts as lost, too.
    if sum - counters.lost > log.end {
        problems.push(format!("{sum} messages are counted, of {}", log.end));
    }
    if counters.lost > log.start {
        problems.push(format!("more messages are lost than the {} that retention removed", log.start));
    }
    problems
}

/// Compares the counters with the deliveries and dead letters of the history.
fn of_clients(operations: &Operations<'_>, place: (&str, u32), counters: &Counters) -> Vec<String> {
    let deliveries = &operations.deliveries;
    let mut problems = Vec::new();
    let here = deliveries.taken.iter().filter(|it| (it.place.subscription, it.place.partition) == place);
    let acked: BTreeSet<u64> = here.filter(|it| it.reply.is_some_and(|it| it.done)).map(|it| it.place.offset).collect();
    if counters.acknowledged > acked.len() as u64 {
        problems.push(format!("subscribers acknowledged only {} messages", acked.len()));
    }
    let letters = deliveries.letters_by_place();
    let letters = letters.keys().filter(|it| (it.subscription, it.partition) == place).count() as u64;
    if deliveries.letters_read == Some(Phase::Ok)
        && !(letters..=letters + counters.lost).contains(&counters.dead_lettered)
    {
        problems.push(format!("the dead-letter topic has {letters} messages"));
    }
    let subscription = deliveries.subscriptions.get(place.0);
    let sent = operations.publishes.values().filter(|it| it.partition == place.1);
    let others = sent.filter(|sent| subscription.is_some_and(|it| !it.wants(sent.terms.region.as_deref()))).count();
    if counters.filtered > others as u64 {
        problems.push(format!("the filter excludes at most {others} messages"));
    }
    problems
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::check;
    use crate::checker::Operations;
    use crate::checker::script::{Script, record};
    use crate::history::{Action, Counters, Phase, Settled};

    /// Two messages without a region, of which the first is acknowledged.
    fn script() -> Script {
        let script = Script::new().filtered("s", false, "eu").published("m1", 0).published("m2", 1);
        let (script, delivery) = script.deliver("c", "s", record(0, "m1"), 1);
        script.acknowledge(delivery, Phase::Ok, Some(Settled::Done))
    }

    fn complaints(script: Script, log: Range<u64>, counters: Counters, expected: Option<Counters>) -> usize {
        let counted = Action::Counted { subscription: "s".to_owned(), partition: 0, log, counters, expected };
        let history = script.remark(counted).history();
        check(&history, &Operations::of(&history)).len()
    }

    #[test]
    fn every_message_is_counted_once() {
        let one = Counters { acknowledged: 1, ..Counters::default() };
        for (log, counters, expected) in [
            (0..2, Counters { filtered: 1, ..one }, 0),
            (0..2, Counters { backlog: 1, ..one }, 0),
            (2..2, Counters { lost: 1, ..one }, 0),
            (0..2, one, 1),
            (2..2, one, 1),
            (0..2, Counters { filtered: 1, expired: 1, ..one }, 1),
            (0..2, Counters { lost: 1, ..one }, 1),
        ] {
            assert_eq!(complaints(script(), log, counters, None), expected, "{counters:?}");
        }
    }

    #[test]
    fn a_queue_loses_no_message_below_its_log_start() {
        let counters = Counters { acknowledged: 1, lost: 1, ..Counters::default() };
        assert_eq!(complaints(script(), 2..2, counters, None), 0);
        assert_eq!(complaints(script().queue(), 2..2, counters, None), 1);
    }

    #[test]
    fn a_message_is_counted_under_its_own_outcome() {
        let one = Counters { acknowledged: 1, ..Counters::default() };
        let expired = Counters { expired: 1, ..one };
        let filtered = Counters { filtered: 1, ..one };
        assert_eq!(complaints(script(), 0..2, Counters { acknowledged: 2, ..one }, None), 1);
        assert_eq!(complaints(script(), 0..2, Counters { filtered: 3, ..one }, None), 2);
        assert_eq!(complaints(script(), 0..2, filtered, Some(expired)), 1);
        assert_eq!(complaints(script(), 0..2, expired, Some(expired)), 0);
        let read = || script().remark(Action::DeadLetters { seen: Vec::new(), why: String::new() });
        assert_eq!(complaints(read(), 0..2, Counters { dead_lettered: 1, ..one }, None), 1);
    }
}
