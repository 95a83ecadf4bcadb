//! The steps of a saga, and the checks of what callers may start or change.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ID_BYTES_MAX, STATE_BYTES_MAX, STEPS_MAX, SagaStatus, TEXT_BYTES_MAX, TIMEOUT_MS_MAX};
use crate::names::{NameError, TopicName};
use crate::reason::Reason;

/// One step of a saga: an action and its compensation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SagaStep {
    /// Name of the action, as its handler is registered.
    pub action: String,
    /// Name of the compensation. `None`: there is nothing to undo.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compensation: Option<String>,
    /// How often the action is tried, and after how many failures of the compensation the saga counts as stuck.
    pub attempts: u32,
    /// How long an attempt may take, in milliseconds.
    pub timeout_ms: u64,
}

/// A step with this action, which is tried three times, each time for 30 s at most.
#[must_use]
pub fn step(action: impl Into<String>) -> SagaStep {
    SagaStep { action: action.into(), compensation: None, attempts: 3, timeout_ms: 30_000 }
}

impl SagaStep {
    /// Sets the compensation that undoes the action.
    #[must_use]
    pub fn undo(mut self, compensation: impl Into<String>) -> Self {
        self.compensation = Some(compensation.into());
        self
    }

    /// Sets how often the action is tried before the saga is undone. The default is 3. In a saga with a deadline, an
    /// action with several attempts may get a further attempt.
    #[must_use]
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.attempts = attempts.max(1);
        self
    }

    /// Sets how long an attempt may take, from 1 ms to 12 h. If a worker dies during an attempt, the saga waits this
    /// long. The default is 30 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        self
    }
}

/// Why a saga can't be started or changed.
#[derive(Debug, thiserror::Error)]
pub enum SagaError {
    /// The id is empty or too long.
    #[error("id: the id of a saga has 1 to {ID_BYTES_MAX} bytes, and not {0}")]
    Id(usize),
    /// The name of the saga, an action or a compensation is invalid.
    #[error("{field}: {error}")]
    Name {
        /// The field that has the name.
        field: String,
        /// The reason why the name is invalid.
        error: NameError,
    },
    /// There are no steps, or too many.
    #[error("steps: a saga needs 1 to {STEPS_MAX} steps, and not {0}")]
    StepCount(usize),
    /// Two steps have this action, so one result would replace the other.
    #[error("steps: each step needs an action of its own, and two have {0:?}")]
    RepeatedAction(String),
    /// A step's timeout is out of range. The fields are the step's position and the timeout in milliseconds.
    #[error("steps[{0}].timeout: it is {1} ms, and must be 1 ms to 12 h")]
    Timeout(usize, u64),
    /// The state would be too large. The field is its size in bytes.
    #[error("the saga's input and results have {0} bytes; the limit is {STATE_BYTES_MAX}")]
    TooLarge(usize),
    /// The input or a result is nested so deeply that the stored state could not be parsed again.
    #[error("the saga's input or a result is nested too deeply: {0}")]
    TooDeep(String),
    /// An operator's reason is blank or too long. The field is its length in bytes.
    #[error("reason: a retry or skip needs a reason of 1 to {TEXT_BYTES_MAX} bytes that isn't blank; this has {0}")]
    Reason(usize),
    /// The saga has ended.
    #[error("the saga has ended: it is {}", .0.as_str())]
    Ended(SagaStatus),
    /// An operator asked to skip an action, but only compensations can be skipped.
    #[error("the saga is running; only compensations can be skipped")]
    NotCompensating,
    /// The saga's deadline passed while it was compensating, when a deadline has no effect.
    #[error("the saga is compensating, so its deadline has no effect")]
    NotRunning,
}

impl SagaError {
    /// The reason that callers get.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Name { error, .. } => error.reason(),
            Self::TooLarge(_) => Reason::MessageTooLarge,
            Self::Ended(_) | Self::NotCompensating | Self::NotRunning => Reason::SagaConflict,
            Self::Id(_)
            | Self::StepCount(_)
            | Self::RepeatedAction(_)
            | Self::Timeout(..)
            | Self::TooDeep(_)
            | Self::Reason(_) => Reason::InvalidArgument,
        }
    }
}

/// Checks the id of a new saga.
pub fn check_id(id: &str) -> Result<(), SagaError> {
    if (1..=ID_BYTES_MAX).contains(&id.len()) { Ok(()) } else { Err(SagaError::Id(id.len())) }
}

/// Checks the reason of a retry or skip.
pub fn check_reason(reason: &str) -> Result<(), SagaError> {
    if reason.trim().is_empty() || reason.len() > TEXT_BYTES_MAX {
        Err(SagaError::Reason(reason.len()))
    } else {
        Ok(())
    }
}

/// Checks the name and the steps of a new saga.
pub fn check_steps(name: &str, steps: &[SagaStep]) -> Result<(), SagaError> {
    let check_name = |field: String, name: &str| {
        TopicName::parse_plain(name).map(drop).map_err(|error| SagaError::Name { field, error })
    };
    check_name("name".to_owned(), name)?;
    if !(1..=STEPS_MAX).contains(&steps.len()) {
        return Err(SagaError::StepCount(steps.len()));
    }
    let mut actions = BTreeSet::new();
    for (position, step) in steps.iter().enumerate() {
        check_name(format!("steps[{position}].action"), &step.action)?;
        if let Some(compensation) = &step.compensation {
            check_name(format!("steps[{position}].compensation"), compensation)?;
        }
        if !actions.insert(&step.action) {
            return Err(SagaError::RepeatedAction(step.action.clone()));
        }
        if !(1..=TIMEOUT_MS_MAX).contains(&step.timeout_ms) {
            return Err(SagaError::Timeout(position, step.timeout_ms));
        }
    }
    Ok(())
}
