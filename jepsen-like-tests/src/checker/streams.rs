//! Streams are linearizable. The log gives the order of all events, so each operation is checked against it without a
//! search.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, Event, History, Phase};

pub(super) fn check(history: &History) -> Vec<String> {
    let mut evidence = Vec::new();
    for event in &history.events {
        if let Action::StreamLog { key, events } = &event.action {
            evidence
                .extend(check_stream(history, key, events).into_iter().map(|wrong| format!("stream {key}: {wrong}")));
        }
    }
    evidence
}

fn check_stream(history: &History, stream: &str, log: &[(u64, String)]) -> Vec<String> {
    let mut evidence = Vec::new();
    // For each event of the log, `places` has the stream's version before the event, and the event's own version.
    let before = [0].into_iter().chain(log.iter().map(|(version, _)| *version));
    let places: BTreeMap<_, _> = log.iter().zip(before).map(|((at, event), before)| (event, (before, *at))).collect();

    // `newest` is the newest version that any client has learned so far. `floors` has the value that it had when each
    // operation began.
    let mut newest = 0;
    let mut floors = BTreeMap::new();
    let mut sent = BTreeSet::new();
    for Event { op, phase, action, .. } in &history.events {
        let (Action::StreamAppend { key, .. } | Action::StreamRead { key, .. }) = action else { continue };
        if key != stream {
            continue;
        }

        let floor = *floors.entry(op).or_insert(newest);
        let (seen, is_right) = match (action, phase) {
            (Action::StreamAppend { event, expected, .. }, Phase::Invoke) => {
                sent.insert(event);
                (
                    None,
                    places.get(event).is_none_or(|(before, at)| expected.is_none_or(|it| it == *before) && *at > floor),
                )
            }
            (Action::StreamAppend { event, version, .. }, Phase::Ok) => {
                (*version, places.get(event).map(|(_, at)| *at) == *version)
            }
            (Action::StreamAppend { event, expected, version, .. }, Phase::Fail) => {
                let exists = |version| log.binary_search_by_key(&version, |(at, _)| *at).is_ok();
                (*version, !places.contains_key(event) && version.is_none_or(|it| exists(it) && Some(it) != *expected))
            }
            (Action::StreamRead { after, events, .. }, Phase::Ok) => {
                let rest = &log[log.partition_point(|(at, _)| at <= after)..];
                (Some(events.last().map_or(*after, |(at, _)| *at)), rest.starts_with(events))
            }
            _ => continue,
        };

        if !is_right || seen.is_some_and(|seen| seen < floor) {
            evidence.push(format!("{phase:?} of {action:?}, begun at version {floor} or later, contradicts the log"));
        }
        newest = newest.max(seen.unwrap_or(0));
    }

    if places.len() < log.len() || places.keys().any(|event| !sent.contains(event)) {
        evidence.push("the log has an event twice, or one that nobody sent".to_owned());
    }
    evidence
}

/// The coverage that a run lacks.
pub(super) fn missing(history: &History) -> Vec<String> {
    let raced = |phase| {
        let mut events = history.events.iter().filter(move |event| event.phase == phase);
        events.any(|event| matches!(event.action, Action::StreamAppend { expected: Some(_), version: Some(_), .. }))
    };
    let was_read = history.events.iter().any(|event| matches!(event.action, Action::StreamLog { .. }));
    let all = [
        (raced(Phase::Ok), "append that won"),
        (raced(Phase::Fail), "append that lost"),
        (was_read, "read of the log"),
    ];
    all.into_iter().filter(|(happened, _)| !happened).map(|(_, what)| format!("no {what}")).collect()
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::Script;
    use crate::history::{Action, Phase};

    #[test]
    fn conflicting_stream_appends_lost_events_and_stale_reads_are_violations() {
        let key = || "k".to_owned();
        let append = |event: &str, expected, version| Action::StreamAppend {
            key: key(),
            event: event.to_owned(),
            expected: Some(expected),
            version: Some(version),
        };
        let log = |count| (1..).zip(["a", "b"].map(str::to_owned)).take(count).collect();
        for (second, phase, in_log, is_right) in [
            (append("b", 1, 2), Phase::Ok, 2, true),
            (append("b", 0, 1), Phase::Fail, 1, true),
            (append("b", 0, 2), Phase::Ok, 2, false),
            (append("b", 1, 2), Phase::Ok, 1, false),
            (append("b", 1, 1), Phase::Fail, 1, false),
            (Action::StreamRead { key: key(), after: 0, events: log(1) }, Phase::Ok, 1, true),
            (Action::StreamRead { key: key(), after: 0, events: log(0) }, Phase::Ok, 1, false),
        ] {
            let script = Script::new().ended("w1", append("a", 0, 1), Phase::Ok).ended("w2", second.clone(), phase);
            let history = script.remark(Action::StreamLog { key: key(), events: log(in_log) }).history();
            assert_eq!(check(&history).is_empty(), is_right, "{phase:?} {second:?}");
        }
    }
}
