//! A key-value store is linearizable, and compaction changes no table that is built from it.

use std::collections::BTreeMap;

use super::linearizable::{State, Step, Transition, linearizable};
use crate::history::{Action, Event, History, Phase, StoreAction, ValueOperation};

impl Transition for ValueOperation {
    fn after(self, state: State) -> Option<State> {
        match self {
            Self::Set(value) => Some(value),
            Self::Swap(expected, value) => (state == expected).then_some(value),
            Self::Differs(expected) => (state != expected).then_some(state),
            Self::Get(value) => (state == value).then_some(state),
        }
    }
}

fn actions(history: &History) -> impl Iterator<Item = (usize, &Event, &StoreAction)> {
    history.events.iter().enumerate().filter_map(|(at, event)| match &event.action {
        Action::Store { store } => Some((at, event, store)),
        _ => None,
    })
}

/// The operations on each key that took effect, or may have.
fn steps(history: &History) -> BTreeMap<&str, Vec<Step<ValueOperation>>> {
    let mut began = BTreeMap::new();
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for (at, event, action) in actions(history) {
        let StoreAction::Value { key, operation } = action else { continue };
        let began = *began.entry(event.op).or_insert(at);
        let (ended, optional) = match (event.phase, operation) {
            (Phase::Ok, _) | (Phase::Fail, ValueOperation::Differs(_)) => (at, false),
            (Phase::Unknown, ValueOperation::Set(_) | ValueOperation::Swap(..)) => (usize::MAX, true),
            _ => continue,
        };
        keys.entry(key.as_str()).or_default().push(Step { began, ended, optional, what: *operation });
    }
    keys
}

pub(super) fn check_values(history: &History) -> Vec<String> {
    let complaint = |(key, steps): (&str, Vec<_>)| match linearizable(&steps) {
        Ok(true) => None,
        Ok(false) => Some(format!("no order of the {} operations on key {key} explains them", steps.len())),
        Err(why) => Some(format!("key {key} can't be judged: {why}")),
    };
    steps(history).into_iter().filter_map(complaint).collect()
}

/// A table has no value that was overwritten before it began, and lacks a key only if that may have had no value. A
/// final table has exactly the values of the last gets.
pub(super) fn check_tables(history: &History) -> Vec<String> {
    let steps = steps(history);
    let mut began = BTreeMap::new();
    let mut evidence = Vec::new();
    for (at, event, action) in actions(history) {
        let StoreAction::Table { source, is_final, values } = action else { continue };
        let began = *began.entry(event.op).or_insert(at);
        if event.phase != Phase::Ok {
            continue;
        }
        for (key, steps) in &steps {
            let found = values.get(*key).copied();
            let last = || steps.iter().rev().find(|it| matches!(it.what, ValueOperation::Get(_))).map(|it| it.what);
            let is_right =
                if *is_final { last() == Some(ValueOperation::Get(found)) } else { may_be(steps, found, began, at) };
            if !is_right {
                evidence.push(format!("{} ms: the table of {source} has {found:?} for key {key}", event.at_ms));
            }
        }
    }
    evidence
}

/// Whether a key may have had a value between two moments.
fn may_be(steps: &[Step<ValueOperation>], value: State, from: usize, to: usize) -> bool {
    let written = |step: &Step<ValueOperation>| match step.what {
        ValueOperation::Set(value) | ValueOperation::Swap(_, value) => Some(value),
        ValueOperation::Differs(_) | ValueOperation::Get(_) => None,
    };
    // A write that ended before this moment was certainly overwritten in time.
    let replaced = steps.iter().filter(|it| written(it).is_some() && it.ended < from).map(|it| it.began).max();
    let is_initial = value.is_none() && replaced.is_none();
    is_initial || steps.iter().any(|it| written(it) == Some(value) && it.began < to && Some(it.ended) > replaced)
}

/// The coverage that a run lacks.
pub(super) fn missing(history: &History) -> Vec<String> {
    let happened = |phase, wanted: fn(&StoreAction) -> bool| {
        actions(history).any(|(_, event, action)| event.phase == phase && wanted(action))
    };
    let all = [
        (
            happened(Phase::Ok, |it| matches!(it, StoreAction::Value { operation: ValueOperation::Swap(..), .. })),
            "compare-and-set that won",
        ),
        (
            happened(Phase::Fail, |it| matches!(it, StoreAction::Value { operation: ValueOperation::Differs(_), .. })),
            "compare-and-set that lost",
        ),
        (happened(Phase::Ok, |it| matches!(it, StoreAction::Table { is_final: true, .. })), "final table"),
        (actions(history).any(|(_, _, it)| matches!(it, StoreAction::Rewrites(1..))), "rewrite of the store"),
    ];
    all.into_iter().filter(|(happened, _)| !happened).map(|(_, what)| format!("no {what}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Recorder;
    use crate::trace::Trace;

    /// A history of operations that follow each other, and then a table.
    fn history(operations: &[ValueOperation], table: Option<u64>) -> History {
        let recorder = Recorder::new(Trace::new());
        let key = || "a".to_owned();
        let values = table.map(|value| (key(), value)).into_iter().collect();
        let table = StoreAction::Table { source: "test".to_owned(), is_final: false, values };
        for store in operations.iter().map(|it| StoreAction::Value { key: key(), operation: *it }).chain([table]) {
            let action = Action::Store { store };
            recorder.end(&recorder.invoke("w1", action.clone()), Phase::Ok, action);
        }
        recorder.history()
    }

    #[test]
    fn a_stale_get_and_a_second_winner_are_violations() {
        use ValueOperation::{Get, Set, Swap};
        let complaints = |operations: &[ValueOperation]| check_values(&history(operations, None)).len();
        assert_eq!(complaints(&[Swap(None, Some(1)), Get(Some(1)), Set(None), Get(None)]), 0);
        assert_eq!(complaints(&[Set(Some(1)), Set(None), Get(Some(1))]), 1);
        assert_eq!(complaints(&[Swap(None, Some(1)), Swap(None, Some(2))]), 1);
    }

    #[test]
    fn a_long_history_is_judged() {
        use ValueOperation::{Get, Set};
        let mut operations = Vec::from_iter((0..10_000).flat_map(|value| [Set(Some(value)), Get(Some(value))]));
        assert_eq!(check_values(&history(&operations, None)), [""; 0]);
        operations.push(Get(Some(0)));
        assert!(check_values(&history(&operations, None))[0].starts_with("no order"));
    }

    #[test]
    fn a_table_with_an_old_value_or_without_a_key_is_a_violation() {
        let written = [ValueOperation::Set(Some(1)), ValueOperation::Set(Some(2))];
        let complaints = [Some(2), Some(1), None, Some(3)].map(|table| check_tables(&history(&written, table)).len());
        assert_eq!(complaints, [0, 1, 1, 1]);
    }
}
