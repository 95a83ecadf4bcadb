//! Searches for an order in which the operations on one register explain all their results.
//!
//! The search is that of Wing and Gong (Testing and Verifying Concurrent Objects, 1993), with Lowe's memoisation
//! (Testing for linearizability, 2017): each pair of a set of applied operations and a state is tried once.

use std::collections::HashSet;

/// A register's value, if it has one.
pub(super) type State = Option<u64>;

/// An operation or observation that takes effect within an interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step<T> {
    pub(super) began: usize,
    /// `usize::MAX` if the outcome is unknown, because it may then take effect at any later time.
    pub(super) ended: usize,
    /// It may never have happened.
    pub(super) optional: bool,
    pub(super) what: T,
}

/// The effect of an operation on a register.
pub(super) trait Transition: Copy {
    /// Returns the next state, or `None` if the step is impossible in `state`.
    fn after(self, state: State) -> Option<State>;
}

/// Maximum steps per register. The checker fails on a longer history.
const STEPS_MAX: usize = 2_000;

/// Maximum states to try. Beyond this, the checker fails.
const TRIED_MAX: usize = 5_000_000;

/// Whether the steps have a valid linear order.
pub(super) fn linearizable<T: Transition>(steps: &[Step<T>]) -> Result<bool, String> {
    if steps.len() > STEPS_MAX {
        return Err(format!("{} operations, at most {STEPS_MAX} can be searched", steps.len()));
    }
    let mut steps = steps.to_vec();
    steps.sort_unstable_by_key(|step| step.began);
    let mut search = Search { tried: HashSet::new(), steps };
    search.run()
}

struct Search<T> {
    steps: Vec<Step<T>>,
    tried: HashSet<(Vec<u64>, State)>,
}

impl<T: Transition> Search<T> {
    /// Depth first, without recursion: a history may be longer than the stack.
    fn run(&mut self) -> Result<bool, String> {
        let words = self.steps.len().div_ceil(64);
        let mut stack = vec![(vec![0_u64; words], None)];
        while let Some((happened, state)) = stack.pop() {
            let is_done = |step: usize| happened[step / 64] & (1 << (step % 64)) != 0;
            let left = || (0..self.steps.len()).filter(|step| !is_done(*step));
            if left().all(|step| self.steps[step].optional) {
                return Ok(true);
            }
            // A step can be next only if it began before every remaining step ended.
            let first_end = left().map(|step| self.steps[step].ended).min().unwrap_or(usize::MAX);
            let next: Vec<_> = left()
                .take_while(|step| self.steps[*step].began <= first_end)
                .filter_map(|step| Some((step, self.steps[step].what.after(state)?)))
                .collect();
            for (step, state) in next.into_iter().rev() {
                let mut happened = happened.clone();
                happened[step / 64] |= 1 << (step % 64);
                if self.tried.insert((happened.clone(), state)) {
                    stack.push((happened, state));
                }
            }
            if self.tried.len() > TRIED_MAX {
                return Err(format!("{TRIED_MAX} states were tried"));
            }
        }
        Ok(false)
    }
}
