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

/// Maximum states to try. Beyond this, the checker fails.
const TRIED_MAX: usize = 5_000_000;

/// The steps that haven't been applied, by their position in the order of their beginnings. Its size depends on how
/// many steps overlap, not on the length of the history.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Remaining {
    /// Those before the last applied step.
    skipped: Vec<usize>,
    /// All from this one on.
    from: usize,
}

impl Remaining {
    fn until(&self, end: usize) -> impl Iterator<Item = usize> {
        self.skipped.iter().copied().chain(self.from..end)
    }

    fn without(&self, step: usize) -> Self {
        Self { skipped: self.until(step).filter(|other| *other != step).collect(), from: self.from.max(step + 1) }
    }
}

/// Whether the steps have a valid linear order.
pub(super) fn linearizable<T: Transition>(steps: &[Step<T>]) -> Result<bool, String> {
    let mut steps = steps.to_vec();
    steps.sort_unstable_by_key(|step| step.began);
    // Depth first, without recursion: a history may be longer than the stack.
    let mut stack = vec![(Remaining::default(), None)];
    let mut tried = HashSet::new();
    while let Some((remaining, state)) = stack.pop() {
        if remaining.until(steps.len()).all(|step| steps[step].optional) {
            return Ok(true);
        }
        // A step can be next only if it began before every remaining step ended.
        let mut first_end = usize::MAX;
        let candidates = remaining.until(steps.len()).take_while(|step| {
            first_end = first_end.min(steps[*step].ended);
            steps[*step].began <= first_end
        });
        let next = candidates.filter_map(|step| Some((remaining.without(step), steps[step].what.after(state)?)));
        stack.extend(Vec::from_iter(next).into_iter().rev().filter(|next| tried.insert(next.clone())));
        if tried.len() > TRIED_MAX {
            return Err(format!("{TRIED_MAX} states were tried"));
        }
    }
    Ok(false)
}
