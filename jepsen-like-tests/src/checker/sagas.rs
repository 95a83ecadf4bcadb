//! Every saga ends once, completed or compensated, and its handlers' calls agree with that. They never overlap, actions
//! go forward, compensations backward, and no action follows a compensation.

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::SagaStatus;

use crate::history::{Action, History, Phase};

/// The calls of one saga's handlers so far.
#[derive(Default)]
struct Calls {
    running: usize,
    is_compensating: bool,
    /// Steps whose action was begun, and not compensated since.
    in_effect: BTreeSet<usize>,
    /// Steps whose action has succeeded.
    done: BTreeSet<usize>,
}

impl Calls {
    fn begin(&mut self, step: usize, undo: bool) -> Option<&'static str> {
        self.running += 1;
        self.is_compensating |= undo;
        self.in_effect.extend((!undo).then_some(step));
        if self.running > 1 {
            Some("while another attempt is running")
        } else if self.is_compensating && !undo {
            Some("after a compensation")
        } else {
            (self.done.len() < step || self.in_effect.last() > Some(&step)).then_some("out of order")
        }
    }

    fn end(&mut self, step: usize, undo: bool, phase: Phase) {
        self.running = self.running.saturating_sub(1);
        match (phase, undo) {
            (Phase::Ok, true) => _ = self.in_effect.remove(&step),
            (Phase::Ok, false) => _ = self.done.insert(step),
            _ => {}
        }
    }

    fn agree_with(&self, steps: usize, states: &[(u64, SagaStatus)]) -> bool {
        let ends =
            states.iter().filter(|(_, status)| matches!(status, SagaStatus::Completed | SagaStatus::Compensated));
        let is_line = ends.count() == 1 && (0..).zip(states).all(|(nth, (turn, _))| nth == *turn);
        match states.last() {
            Some((_, SagaStatus::Completed)) => is_line && !self.is_compensating && self.done.len() == steps,
            Some((_, SagaStatus::Compensated)) => is_line && self.in_effect.is_empty(),
            _ => false,
        }
    }
}

pub(super) fn check(history: &History) -> Vec<String> {
    let mut calls = BTreeMap::<_, Calls>::new();
    let mut logs = BTreeMap::new();
    let mut evidence = Vec::new();
    for event in &history.events {
        match (&event.action, event.phase) {
            (Action::SagaStart { saga }, Phase::Ok) => _ = calls.entry(saga).or_default(),
            (Action::SagaAttempt { saga, step, undo }, Phase::Invoke) => {
                let wrong = calls.entry(saga).or_default().begin(*step, *undo);
                let what = if *undo { "compensation" } else { "action" };
                evidence
                    .extend(wrong.map(|wrong| format!("{} ms: {what} {step} of {saga} begins {wrong}", event.at_ms)));
            }
            (Action::SagaAttempt { saga, step, undo }, phase) => {
                calls.entry(saga).or_default().end(*step, *undo, phase)
            }
            (Action::SagaLog { saga, steps, states }, _) => {
                calls.entry(saga).or_default();
                logs.insert(saga, (*steps, states.as_slice()));
            }
            _ => {}
        }
    }
    for (saga, calls) in calls {
        let (steps, states) = logs.get(saga).copied().unwrap_or_default();
        if !calls.agree_with(steps, states) {
            evidence.push(format!("{saga} has the states {states:?}, and the steps {:?} in effect", calls.in_effect));
        }
    }
    evidence
}

/// The coverage that a run lacks.
pub(super) fn missing(history: &History) -> Vec<String> {
    let has = |wanted: &SagaStatus| {
        history.events.iter().any(
            |event| matches!(&event.action, Action::SagaLog { states, .. } if states.iter().any(|it| it.1 == *wanted)),
        )
    };
    let absent = [SagaStatus::Completed, SagaStatus::Compensating].into_iter().filter(|status| !has(status));
    absent.map(|status| format!("no saga that was {}", status.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use quorate_client::SagaStatus::{Compensated, Completed, Running};

    use super::check;
    use crate::checker::script::Script;
    use crate::history::{Action, Phase};

    #[test]
    fn saga_steps_out_of_order_or_a_wrong_final_state_are_violations() {
        // Small letters are actions, capitals their compensations.
        for (calls, states, is_right) in [
            ("ab", &[Running, Completed][..], true),
            ("abBA", &[Running, Compensated], true),
            ("abAB", &[Running, Compensated], false),
            ("abB", &[Running, Compensated], false),
            ("aAaA", &[Running, Compensated], false),
            ("a", &[Running, Completed], false),
            ("ab", &[Running], false),
            ("abBA", &[Completed, Compensated], false),
        ] {
            let attempt = |call: char| Action::SagaAttempt {
                saga: "s".to_owned(),
                step: usize::from("bB".contains(call)),
                undo: call.is_uppercase(),
            };
            let script = calls.chars().fold(Script::new(), |script, call| script.ended("w", attempt(call), Phase::Ok));
            let log =
                Action::SagaLog { saga: "s".to_owned(), steps: 2, states: (0..).zip(states.iter().copied()).collect() };
            assert_eq!(check(&script.remark(log).history()).is_empty(), is_right, "{calls} {states:?}");
        }
    }
}
