//! The definition of a saga: its steps and its deadline.

use std::time::Duration;

use quorate_types::saga::SagaStep;

/// A sequence of steps. If one fails permanently, it and the earlier steps are compensated in reverse order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Saga {
    pub(super) name: String,
    pub(super) steps: Vec<SagaStep>,
    pub(super) deadline: Option<Duration>,
}

impl Saga {
    /// Begins no further attempt of an action once this time has passed since the start, and compensates instead.
    /// Default: no deadline.
    #[must_use]
    pub fn deadline(mut self, after: Duration) -> Self {
        self.deadline = Some(after);
        self
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
