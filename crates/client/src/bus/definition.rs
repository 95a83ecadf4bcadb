//! The definition of a saga: its steps and its deadline.

use std::time::Duration;

use quorate_types::saga::{SagaStep, check_steps};

use super::sagas::refusal;
use crate::ClientError;

/// A sequence of steps. If one fails permanently, it and the earlier steps are compensated in reverse order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Saga {
    pub(super) name: String,
    pub(super) steps: Vec<SagaStep>,
    pub(super) deadline: Option<Duration>,
}

impl Saga {
    /// Like [`Bus::create_saga`](super::Bus::create_saga), without its warning about steps that nothing undoes.
    ///
    /// # Errors
    /// As [`Bus::create_saga`](super::Bus::create_saga).
    pub fn new(name: &str, steps: impl IntoIterator<Item = SagaStep>) -> Result<Self, ClientError> {
        let steps: Vec<SagaStep> = steps.into_iter().collect();
        check_steps(name, &steps).map_err(|error| refusal(&error))?;
        Ok(Self { name: name.to_owned(), steps, deadline: None })
    }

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
