//! Converts between the states of sagas and the messages of `quorate.v1`.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::Reason;
use quorate_model::limits::TIME_MS_MAX;
use quorate_model::saga::{
    JSON_BYTES_MAX, SagaError, SagaFailure, SagaIntervention, SagaStatus, SagaStep, TIMEOUT_MS_MAX, step,
};
use quorate_proto::v1;
use serde_json::Value;

use super::api::store::StoredState;
use crate::log::convert;
use crate::platform::error::ApiError;

/// Parses the step at `position` of a new saga, and fills in the defaults.
pub(super) fn parse_step(position: usize, wire: v1::SagaStep) -> Result<SagaStep, ApiError> {
    let mut parsed = step(wire.action);
    parsed.compensation = Some(wire.compensation).filter(|name| !name.is_empty());
    if wire.attempts > 0 {
        parsed.attempts = wire.attempts;
    }
    if let Some(timeout) = wire.timeout {
        parsed.timeout_ms = convert::duration_ms(timeout, &format!("steps[{position}].timeout"), 1..=TIMEOUT_MS_MAX)?;
    }
    Ok(parsed)
}

/// Parses an input or a result. Empty text is `null`. Text that can't fit into a state is refused unread.
pub(super) fn parse_json(field: &str, text: &str) -> Result<Value, ApiError> {
    if text.len() > JSON_BYTES_MAX {
        return Err(SagaError::TooLarge(text.len()).into());
    }
    let text = text.trim_start_matches('\u{feff}');
    if text.is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_str(text).map_err(|error| {
        ApiError::new(Reason::InvalidArgument, format!("{field}: the text can't be read as JSON: {error}"))
            .with("field", &field)
    })
}

/// The JSON text of each value.
pub(super) fn texts(values: &BTreeMap<String, Value>) -> BTreeMap<String, String> {
    values.iter().map(|(name, value)| (name.clone(), value.to_string())).collect()
}

pub(super) fn duration(time: Duration) -> Option<prost_types::Duration> {
    time.try_into().ok()
}

/// A saga with all its fields.
pub(super) fn saga(stored: &StoredState) -> v1::Saga {
    let state = &stored.state;
    let input = state.input.to_string();
    let results = texts(&state.results);
    let other_fields = texts(&state.unknown);
    v1::Saga { input, results, other_fields, ..summary(stored) }
}

/// A saga without its input and results, as a list shows it.
pub(super) fn summary(stored: &StoredState) -> v1::Saga {
    let state = &stored.state;
    let time = |ms: u64| convert::timestamp(ms.min(TIME_MS_MAX));
    let step = |step: &SagaStep| v1::SagaStep {
        action: step.action.clone(),
        compensation: step.compensation.clone().unwrap_or_default(),
        attempts: step.attempts,
        timeout: duration(Duration::from_millis(step.timeout_ms.min(TIMEOUT_MS_MAX))),
    };
    let intervention = |SagaIntervention { step, skipped, reason, time_ms }| v1::SagaIntervention {
        step,
        skipped,
        reason,
        time: Some(time(time_ms)),
    };
    let status = match state.status {
        SagaStatus::Running => v1::SagaStatus::Running,
        SagaStatus::Compensating => v1::SagaStatus::Compensating,
        SagaStatus::Completed => v1::SagaStatus::Completed,
        SagaStatus::Compensated => v1::SagaStatus::Compensated,
    };

    v1::Saga {
        id: state.id.clone(),
        name: state.name.clone(),
        steps: state.steps.iter().map(step).collect(),
        status: status.into(),
        position: state.position.try_into().unwrap_or(u32::MAX),
        next: state.next(),
        stuck: state.is_stuck(),
        claimed: state.claimed,
        turn: state.turn,
        failed_attempts: state.failed_attempts,
        last_error: state.last_error.clone(),
        failure: state.failure.clone().map(|SagaFailure { action, error }| v1::SagaFailure { action, error }),
        failures: state.failures.clone(),
        compensations: state.compensations,
        interventions: state.interventions.iter().cloned().map(intervention).collect(),
        start_time: Some(time(state.began_ms)),
        deadline_time: state.deadline_ms.map(time),
        change_time: stored.time,
        ..v1::Saga::default()
    }
}
