//! [`SagaState`] and [`SagaCall`]: the types through which applications see a saga. The state machine is in
//! `quorate_types::saga`.

use std::collections::BTreeMap;

use quorate_types::saga::{SagaFailure, SagaIntervention, SagaStatus, SagaStep};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::{Cause, ClientError};

/// The complete state of a saga, which is the data of each of its events.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SagaState {
    /// The saga's id, which the caller chose when it started the saga.
    pub id: String,
    /// Name of the kind of saga, such as `order`.
    pub name: String,
    /// The saga's steps. They are stored with the saga, so that a new version of the program can't break a saga that
    /// has begun.
    pub steps: Vec<SagaStep>,
    /// The input that the saga was started with. Every handler gets it.
    pub input: Value,
    /// Results of the actions so far, by action.
    #[serde(default)]
    pub results: BTreeMap<String, Value>,
    /// Whether it is running, being undone, or over.
    pub status: SagaStatus,
    /// Position of the step that is being done or undone.
    pub position: usize,
    /// The action that failed, and why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<SagaFailure>,
    /// The sequence number of this state, from 0. A state that only sets `claimed` repeats the number of the state
    /// before it.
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
    /// When it was started, in ms since 1970.
    pub began_ms: u64,
    /// The time after which no action is started, in ms since 1970.
    pub deadline_ms: Option<u64>,
    /// The last 16 retries and skips by operators.
    pub interventions: Vec<SagaIntervention>,
    /// Fields that workers of other versions or languages have added.
    #[serde(flatten)]
    pub(super) unknown: BTreeMap<String, Value>,
}

/// Context that a handler gets beside the input of the saga.
#[derive(Debug, Clone, PartialEq)]
pub struct SagaCall {
    /// The saga's id.
    pub saga_id: String,
    /// An idempotency key, which is the same in every attempt of this step.
    pub key: String,
    /// The number of this attempt, starting at 1.
    pub attempt: u32,
    /// Results of the actions before this one, by action.
    pub results: BTreeMap<String, Value>,
}

impl SagaState {
    /// The next step, as `do:ACTION` or `undo:COMPENSATION`. The subscription of each handler filters the saga's events
    /// by this text. It is empty once the saga is over.
    #[must_use]
    pub fn next(&self) -> String {
        self.status.next(self.steps.get(self.position))
    }

    /// Whether the saga is completed or compensated.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.status.is_over()
    }

    /// The result of an action.
    ///
    /// # Errors
    /// `INVALID_JSON` if the action has no result, or one of another type.
    pub fn result<T: DeserializeOwned>(&self, action: &str) -> Result<T, ClientError> {
        result_of(&self.results, action)
    }

    /// Whether a compensation has failed as often as its step has attempts. It is still retried, and an operator should
    /// look at it.
    #[must_use]
    pub fn is_stuck(&self) -> bool {
        self.status.is_stuck(self.steps.get(self.position), self.failed_attempts)
    }
}

impl SagaCall {
    /// The result of an earlier action.
    ///
    /// # Errors
    /// `INVALID_JSON` if the action has no result, or one of another type.
    pub fn result<T: DeserializeOwned>(&self, action: &str) -> Result<T, ClientError> {
        result_of(&self.results, action)
    }
}

fn result_of<T: DeserializeOwned>(results: &BTreeMap<String, Value>, action: &str) -> Result<T, ClientError> {
    let value = results.get(action).cloned().unwrap_or_default();
    let wrong =
        |error| ClientError::new(Cause::Json, format!("the result of {action:?} isn't of the expected type: {error}"));
    serde_json::from_value(value).map_err(wrong)
}
