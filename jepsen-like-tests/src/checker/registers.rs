//! Topic operations are linearizable, with each topic name as a register: every operation appears to take effect at one
//! moment between its start and its end.

use std::collections::BTreeMap;

use super::linearizable::{State, Step, Transition, linearizable};
use crate::history::{Action, History, Phase, TopicOperation};

#[derive(Clone, Copy, Debug)]
enum What {
    Operation(TopicOperation),
    Refused { exists: bool },
}

pub(super) fn check(history: &History) -> Vec<String> {
    let mut complaints = Vec::new();
    for (name, steps) in registers(history) {
        match linearizable(&steps) {
            Ok(true) => {}
            Ok(false) => {
                complaints.push(format!("no order of the {} operations on topic {name} explains them", steps.len()))
            }
            Err(why) => complaints.push(format!("topic {name} can't be judged: {why}")),
        }
    }
    complaints
}

fn registers(history: &History) -> BTreeMap<&str, Vec<Step<What>>> {
    let mut open: BTreeMap<u64, (usize, &str, TopicOperation)> = BTreeMap::new();
    let mut registers: BTreeMap<&str, Vec<Step<What>>> = BTreeMap::new();
    for (at, event) in history.events.iter().enumerate() {
        let Action::Topic { name, operation, exists, .. } = &event.action else { continue };
        if event.phase == Phase::Invoke {
            open.insert(event.op, (at, name, *operation));
            continue;
        }
        let began = open.remove(&event.op).map_or(at, |(began, ..)| began);
        let steps = registers.entry(name).or_default();
        let step = |what, optional, ended| Step { began, ended, optional, what };
        match (event.phase, exists) {
            (Phase::Ok, _) => steps.push(step(What::Operation(*operation), false, at)),
            (Phase::Fail, Some(exists)) => steps.push(step(What::Refused { exists: *exists }, false, at)),
            (Phase::Unknown, _) if !matches!(operation, TopicOperation::Look { .. }) => {
                steps.push(step(What::Operation(*operation), true, usize::MAX));
            }
            _ => {}
        }
    }
    for (began, name, operation) in open.into_values() {
        let what = What::Operation(operation);
        registers.entry(name).or_default().push(Step { began, ended: usize::MAX, optional: true, what });
    }
    registers
}

impl Transition for What {
    fn after(self, state: State) -> Option<State> {
        match self {
            Self::Operation(TopicOperation::Create { value }) => state.is_none().then_some(Some(value)),
            Self::Operation(TopicOperation::Write { value }) => state.map(|_| Some(value)),
            // A delete can succeed on a missing topic: after a lost response, the retry may mistake another client's
            // delete for its own.
            Self::Operation(TopicOperation::Delete) => Some(None),
            Self::Operation(TopicOperation::Look { value }) => (state == value).then_some(state),
            Self::Refused { exists } => (state.is_some() == exists).then_some(state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::history::{Action, History, Phase, Recorder, TopicOperation as Op};
    use crate::trace::Trace;

    /// Each operation is (begin, end, operation, outcome, whether a refusal reports that the topic exists).
    fn complaints(operations: &[(u32, u32, Op, Phase, Option<bool>)]) -> usize {
        let recorder = Recorder::new(Trace::new());
        let action = |operation, exists| Action::Topic { name: "a".to_owned(), operation, exists, why: String::new() };
        let mut moments: Vec<(u32, bool, usize)> = Vec::new();
        for (number, (began, ended, ..)) in operations.iter().enumerate() {
            moments.extend([(*began, false, number), (*ended, true, number)]);
        }
        moments.sort_unstable();
        let mut open = std::collections::BTreeMap::new();
        for (_, is_end, number) in moments {
            let (_, _, operation, phase, exists) = operations[number];
            if is_end {
                recorder.end(&open[&number], phase, action(operation, exists));
            } else {
                open.insert(number, recorder.invoke(&number.to_string(), action(operation, None)));
            }
        }
        let history: History = recorder.history();
        check(&history).len()
    }

    const CREATE: Op = Op::Create { value: 1 };
    const CREATE_2: Op = Op::Create { value: 2 };
    const WRITE: Op = Op::Write { value: 7 };
    const ABSENT: Op = Op::Look { value: None };

    fn look(value: u64) -> Op {
        Op::Look { value: Some(value) }
    }

    #[test]
    fn sequential_operations_must_keep_their_order() {
        let ok = |began, operation| (began, began + 1, operation, Phase::Ok, None);
        assert_eq!(complaints(&[ok(0, CREATE), ok(2, WRITE), ok(4, look(7)), ok(6, Op::Delete), ok(8, ABSENT)]), 0);
        assert_eq!(complaints(&[ok(0, CREATE), ok(2, CREATE_2)]), 1, "it was there");
        assert_eq!(complaints(&[ok(0, WRITE)]), 1, "it wasn't there");
        assert_eq!(complaints(&[ok(0, CREATE), ok(2, WRITE), ok(4, look(1))]), 1, "a lost write");
        assert_eq!(complaints(&[ok(0, CREATE), ok(2, ABSENT)]), 1, "a lost topic");
    }

    #[test]
    fn concurrent_operations_may_have_any_order() {
        let during = |began, ended, operation| (began, ended, operation, Phase::Ok, None);
        let both = [during(0, 9, CREATE), during(1, 8, Op::Delete), during(2, 7, CREATE_2)];
        assert_eq!(complaints(&both), 0);
        assert_eq!(complaints(&[both[0], both[2]]), 1, "both can't have made it");
    }

    #[test]
    fn an_operation_with_unknown_outcome_may_or_may_not_take_effect() {
        let unknown = |began, operation| (began, began + 1, operation, Phase::Unknown, None);
        let ok = |began, operation| (began, began + 1, operation, Phase::Ok, None);
        assert_eq!(complaints(&[unknown(0, CREATE), ok(2, look(1))]), 0);
        assert_eq!(complaints(&[unknown(0, CREATE), ok(2, ABSENT)]), 0);
        assert_eq!(complaints(&[unknown(0, CREATE), ok(2, ABSENT), ok(4, look(1))]), 0, "it may come late");
        assert_eq!(complaints(&[unknown(0, CREATE), ok(2, look(2))]), 1);
    }

    #[test]
    fn a_delete_executed_twice_is_a_violation() {
        let ok = |began, ended, operation| (began, ended, operation, Phase::Ok, None);
        let refused = (6, 7, WRITE, Phase::Fail, Some(false));
        // The delete removes the first topic, and then, repeated, the second.
        assert_eq!(complaints(&[ok(0, 1, CREATE), ok(2, 9, Op::Delete), ok(3, 4, CREATE_2), refused]), 1);
    }
}
