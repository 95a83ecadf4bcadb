//! The calls of `SagaService`, and the conversion of its messages.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use quorate_proto::v1 as pb;
use quorate_proto::v1::saga_service_client::SagaServiceClient;
use quorate_types::saga::{SagaFailure, SagaIntervention, SagaStatus, SagaStep};
use serde_json::Value;
use tonic::{Response, Status};

use super::definition::millis;
use super::saga::SagaState;
use super::sagas::Sagas;
use crate::ANSWER_BYTES_MAX;
use crate::call::{TimedChannel, answer_of, try_nodes};
use crate::error::{Cause, ClientError};
use crate::retry::Deadline;
use crate::routing::TopicRef;
use crate::wire::{duration, wire_duration};

impl Sagas {
    /// Makes a call with retries, for at most `time`. The first attempt goes to the leader of the partition that holds
    /// the saga `id`. If `id` is empty, it goes to the leader of a random partition.
    pub(super) async fn call_within<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        what: &'static str,
        id: &str,
        time: Duration,
        attempt: impl Fn(SagaServiceClient<TimedChannel>) -> F,
    ) -> Result<T, ClientError> {
        let attempt = |_, channel| {
            attempt(SagaServiceClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)).map(answer_of)
        };
        try_nodes(self.client.router(), what, self.partition(id), Deadline::after(time), attempt).await.into_result()
    }

    /// Like [`Sagas::call_within`], with the client's timeout.
    pub(super) async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        what: &'static str,
        id: &str,
        attempt: impl Fn(SagaServiceClient<TimedChannel>) -> F,
    ) -> Result<T, ClientError> {
        self.call_within(what, id, self.client.router().retry().total, attempt).await
    }

    fn partition(&self, id: &str) -> Option<(TopicRef, u32)> {
        let view = self.client.router().view_with(self.topic());
        let topic = TopicRef { name: self.topic().into(), id: view.topic(self.topic())?.id };
        let count = view.partition_count(&topic)?.max(1);
        let index =
            if id.is_empty() { fastrand::u32(..count) } else { topic.id.partition_for_key(id.as_bytes(), count) };
        Some((topic, index))
    }
}

pub(super) fn wire_step(step: &SagaStep) -> pb::SagaStep {
    pb::SagaStep {
        action: step.action.clone(),
        compensation: step.compensation.clone().unwrap_or_default(),
        attempts: step.attempts.max(1),
        timeout: Some(wire_duration(Duration::from_millis(step.timeout_ms))),
    }
}

pub(super) fn is_over(saga: &pb::Saga) -> bool {
    matches!(saga.status(), pb::SagaStatus::Completed | pb::SagaStatus::Compensated)
}

/// Parses an input or a result. Empty text is `null`.
pub(super) fn value(text: &str) -> Result<Value, ClientError> {
    let invalid = |error| ClientError::new(Cause::Protocol, format!("a saga's input or result isn't JSON: {error}"));
    if text.is_empty() { Ok(Value::Null) } else { serde_json::from_str(text).map_err(invalid) }
}

pub(super) fn values(texts: BTreeMap<String, String>) -> Result<BTreeMap<String, Value>, ClientError> {
    texts.into_iter().map(|(name, text)| Ok((name, value(&text)?))).collect()
}

/// A time in ms since 1970; 0 if it is absent.
pub(super) fn time_ms(time: Option<prost_types::Timestamp>) -> u64 {
    time.map_or(0, |prost_types::Timestamp { seconds, nanos }| {
        millis(duration(prost_types::Duration { seconds, nanos }))
    })
}

pub(super) fn state(saga: Option<pb::Saga>) -> Result<SagaState, ClientError> {
    let saga = saga.unwrap_or_default();
    let status = match saga.status() {
        pb::SagaStatus::Running => SagaStatus::Running,
        pb::SagaStatus::Compensating => SagaStatus::Compensating,
        pb::SagaStatus::Completed => SagaStatus::Completed,
        pb::SagaStatus::Compensated => SagaStatus::Compensated,
        pb::SagaStatus::Unspecified => {
            return Err(ClientError::new(Cause::Protocol, format!("saga {:?} has an unknown status", saga.id)));
        }
    };

    let step = |step: pb::SagaStep| SagaStep {
        action: step.action,
        compensation: Some(step.compensation).filter(|name| !name.is_empty()),
        attempts: step.attempts,
        timeout_ms: millis(duration(step.timeout.unwrap_or_default())),
    };
    let intervention = |pb::SagaIntervention { step, skipped, reason, time }| SagaIntervention {
        step,
        skipped,
        reason,
        time_ms: time_ms(time),
    };

    Ok(SagaState {
        id: saga.id,
        name: saga.name,
        steps: saga.steps.into_iter().map(step).collect(),
        input: value(&saga.input)?,
        results: values(saga.results)?,
        status,
        position: saga.position as usize,
        failure: saga.failure.map(|pb::SagaFailure { action, error }| SagaFailure { action, error }),
        turn: saga.turn,
        claimed: saga.claimed,
        failed_attempts: saga.failed_attempts,
        last_error: saga.last_error,
        failures: saga.failures,
        compensations: saga.compensations,
        began_ms: time_ms(saga.start_time),
        deadline_ms: saga.deadline_time.map(|time| time_ms(Some(time))),
        interventions: saga.interventions.into_iter().map(intervention).collect(),
        unknown: values(saga.other_fields)?,
    })
}
