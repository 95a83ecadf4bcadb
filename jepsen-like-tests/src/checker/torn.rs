//! A transaction's message is in all of its topics exactly once, or in none. This includes transactions that ack an
//! input: each input's results appear once.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, History, Phase};

pub(super) fn check(history: &History) -> Vec<String> {
    let mut found: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
    // For each message, `sent` has the outcome of its transaction, or of the publish of its input.
    let mut sent: BTreeMap<&str, Phase> = BTreeMap::new();
    for event in &history.events {
        match &event.action {
            Action::Results { topic, messages } => {
                let counts = found.entry(topic).or_default();
                messages.iter().for_each(|message| *counts.entry(message).or_default() += 1);
            }
            Action::Commit { message, .. } | Action::Input { message, .. } => {
                sent.insert(message, event.phase);
            }
            _ => {}
        }
    }
    if found.is_empty() {
        return Vec::new();
    }

    let mut evidence = Vec::new();
    let known: BTreeSet<&str> = found.values().flat_map(BTreeMap::keys).copied().collect();
    for message in known.iter().filter(|message| !sent.contains_key(**message)) {
        evidence.push(format!("{message} is there, and nobody sent it"));
    }

    for (message, phase) in sent {
        let places: Vec<(&str, usize)> =
            found.iter().map(|(topic, counts)| (*topic, counts.get(message).copied().unwrap_or(0))).collect();
        let wrong = |expected: usize| places.iter().any(|(_, count)| *count != expected);
        let is_wrong = match phase {
            Phase::Ok => wrong(1),
            Phase::Fail => wrong(0),
            // The client does not know the outcome.
            Phase::Invoke | Phase::Unknown => wrong(0) && wrong(1),
        };
        if is_wrong {
            let places: Vec<String> = places.iter().map(|(topic, count)| format!("{count} times in {topic}")).collect();
            evidence.push(format!("{message}, which ended with {phase:?}, is there {}", places.join(" and ")));
        }
    }
    evidence
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::Script;
    use crate::history::{Action, Phase};

    fn evidence(phase: Phase, results: &[&str], audit: &[&str]) -> usize {
        let commit = || Action::Commit { message: "m".to_owned(), why: String::new() };
        let found = |topic: &str, messages: &[&str]| Action::Results {
            topic: topic.to_owned(),
            messages: messages.iter().map(|message| (*message).to_owned()).collect(),
        };
        let script = Script::new().ended("t1", commit(), phase).remark(found("results", results));
        check(&script.remark(found("audit", audit)).history()).len()
    }

    #[test]
    fn a_transaction_must_be_in_all_topics_once_or_in_none() {
        for (phase, results, audit, expected) in [
            (Phase::Ok, &["m"][..], &["m"][..], 0),
            (Phase::Ok, &["m"], &[], 1),
            (Phase::Ok, &[], &[], 1),
            (Phase::Ok, &["m", "m"], &["m"], 1),
            (Phase::Fail, &[], &[], 0),
            (Phase::Fail, &["m"], &["m"], 1),
            (Phase::Unknown, &["m"], &["m"], 0),
            (Phase::Unknown, &[], &[], 0),
            (Phase::Unknown, &["m"], &[], 1),
            (Phase::Unknown, &["m", "m"], &["m", "m"], 1),
            (Phase::Ok, &["m", "x"], &["m"], 1),
        ] {
            assert_eq!(evidence(phase, results, audit), expected, "{phase:?} {results:?} {audit:?}");
        }
    }
}
