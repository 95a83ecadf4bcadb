//! [`SagaState`]: the complete state of a saga. Any process that has the latest one can do the next step.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{NEXT, STATE_BYTES_MAX, SagaError, SagaStep, TIMEOUT_MS_MAX, check_id, check_steps};

/// The state that a saga is in.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SagaStatus {
    /// The saga's actions are being carried out.
    #[default]
    Running,
    /// A step has failed, and what was done is being undone.
    Compensating,
    /// All steps are done.
    Completed,
    /// Everything is undone.
    Compensated,
}

/// The complete state of a saga, which is the data of each of its events.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct SagaState {
    /// The saga's id, which was chosen when it was started.
    pub id: String,
    /// Name of the kind of saga, such as `order`.
    pub name: String,
    /// The saga's steps. They are stored with the saga, so that a new version of the program can't break a saga that
    /// has begun.
    pub steps: Vec<SagaStep>,
    /// The input that the saga was started with. Every handler gets it.
    pub input: Value,
    /// Results of the actions so far, by action.
    pub results: BTreeMap<String, Value>,
    /// Whether the saga is running, being undone, or over.
    pub status: SagaStatus,
    /// Position of the step that is being done or undone.
    pub position: usize,
    /// The action that failed, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<SagaFailure>,
    /// The sequence number of this state. A *claim*, the state with which a worker begins an attempt, has the same
    /// number as the state before it.
    pub turn: u64,
    /// Whether a worker has begun an attempt, and hasn't reported its outcome.
    pub claimed: bool,
    /// Failed attempts of the current action or compensation.
    pub failed_attempts: u32,
    /// The error of the last failed attempt; empty if there is none.
    pub last_error: String,
    /// All failed attempts so far, by `do:ACTION` or `undo:COMPENSATION`.
    pub failures: BTreeMap<String, u32>,
    /// Number of compensations that have succeeded.
    pub compensations: u32,
    /// When the saga was started, in ms since 1970.
    pub began_ms: u64,
    /// The time after which no action is started, in ms since 1970.
    pub deadline_ms: Option<u64>,
    /// The last 16 retries and skips by operators.
    pub interventions: Vec<SagaIntervention>,
    /// Fields that workers of other versions or languages have added.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

/// A retry or skip by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SagaIntervention {
    /// `do:ACTION` or `undo:COMPENSATION`.
    pub step: String,
    /// Whether the step was skipped; otherwise it was retried.
    pub skipped: bool,
    /// The operator's reason.
    pub reason: String,
    /// When the operator intervened, in ms since 1970.
    pub time_ms: u64,
}

impl SagaStatus {
    /// The status's name, as in JSON and in the attribute `status`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Compensating => "compensating",
            Self::Completed => "completed",
            Self::Compensated => "compensated",
        }
    }

    /// Whether the saga is completed or compensated.
    #[must_use]
    pub fn is_over(self) -> bool {
        matches!(self, Self::Completed | Self::Compensated)
    }

    /// `do:ACTION` or `undo:COMPENSATION` for a saga that is at `step`. Empty if the saga is over.
    #[must_use]
    pub fn next(self, step: Option<&SagaStep>) -> String {
        match (self, step) {
            (Self::Running, Some(step)) => format!("do:{}", step.action),
            (Self::Compensating, Some(SagaStep { compensation: Some(name), .. })) => format!("undo:{name}"),
            _ => String::new(),
        }
    }

    /// Whether the compensation of `step` has failed as often as the step has attempts.
    #[must_use]
    pub fn is_stuck(self, step: Option<&SagaStep>, failed_attempts: u32) -> bool {
        self == Self::Compensating && step.is_none_or(|step| failed_attempts >= step.attempts)
    }
}

/// Why a saga is undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SagaFailure {
    /// The name of the action that failed.
    pub action: String,
    /// The text of the action's error.
    pub error: String,
}

impl SagaState {
    /// Checks a new saga, and returns its first state.
    pub fn start(
        id: String,
        name: String,
        steps: Vec<SagaStep>,
        input: Value,
        began_ms: u64,
        deadline_ms: Option<u64>,
    ) -> Result<Self, SagaError> {
        check_id(&id)?;
        check_steps(&name, &steps)?;
        let state = Self { id, name, steps, input, began_ms, deadline_ms, ..Self::default() };
        state.check_size().map(|()| state)
    }

    /// The step that is being done or undone.
    pub fn step(&self) -> Option<&SagaStep> {
        self.steps.get(self.position)
    }

    /// `do:ACTION` or `undo:COMPENSATION`. Empty if the saga is over.
    pub fn next(&self) -> String {
        self.status.next(self.step())
    }

    /// Whether the current compensation has failed as often as its step has attempts.
    pub fn is_stuck(&self) -> bool {
        self.status.is_stuck(self.step(), self.failed_attempts)
    }

    /// Whether the saga is running although its deadline has passed.
    pub fn is_overdue(&self, now_ms: u64) -> bool {
        self.status == SagaStatus::Running && self.deadline_ms.is_some_and(|deadline_ms| deadline_ms <= now_ms)
    }

    /// How long an attempt of the current step may take.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.step().map_or(0, |step| step.timeout_ms.min(TIMEOUT_MS_MAX)))
    }

    /// The idempotency key of all attempts of the current step.
    pub fn key(&self) -> String {
        format!("{}/{}/{}", self.id, self.position, self.next())
    }

    /// The data of the message that stores this state.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys are strings")
    }

    /// The attributes of the message that stores this state. A claim has an empty `next`, so no subscription gets it.
    pub fn attributes(&self) -> [(&'static str, String); 3] {
        let next = if self.claimed { String::new() } else { self.next() };
        [("saga", self.name.clone()), ("status", self.status.as_str().to_owned()), (NEXT, next)]
    }

    /// Refuses a state that could outgrow a message, or that could not be parsed again.
    pub(super) fn check_size(&self) -> Result<(), SagaError> {
        let json = self.encode();
        if json.len() > STATE_BYTES_MAX {
            return Err(SagaError::TooLarge(json.len()));
        }
        serde_json::from_slice::<Value>(&json).map(drop).map_err(|error| SagaError::TooDeep(error.to_string()))
    }
}
