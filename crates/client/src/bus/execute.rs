//! Creates and starts sagas, waits for their end, and looks them up.

use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_types::saga::{self as model, SagaStep, check_steps};
use serde::Serialize;
use tracing::warn;

use super::Bus;
use super::definition::{Saga, millis};
use super::saga::SagaState;
use super::sagas::refusal;
use super::service::wire_step;
use crate::Reason;
use crate::error::{Cause, ClientError};
use crate::span::Span;
use crate::wire::wire_duration;

/// How long to wait for the notification that a saga has ended, before its state is read instead. The time doubles
/// after each read, up to `LOOK_AFTER_MAX`.
const LOOK_AFTER: Duration = Duration::from_secs(10);
const LOOK_AFTER_MAX: Duration = Duration::from_secs(300);

impl Bus {
    /// Defines a saga with a name and steps.
    ///
    /// # Errors
    /// `INVALID_SETTING` unless it has 1 to 100 steps with different actions and valid timeouts; `INVALID_NAME`.
    pub fn create_saga(&self, name: &str, steps: impl IntoIterator<Item = SagaStep>) -> Result<Saga, ClientError> {
        let steps: Vec<SagaStep> = steps.into_iter().collect();
        check_steps(name, &steps).map_err(|error| refusal(&error))?;
        for step in steps.iter().rev().skip(1).filter(|step| step.compensation.is_none()) {
            warn!(
                saga = name,
                action = step.action,
                "this step has no compensation: nothing undoes it if a later one fails"
            );
        }
        Ok(Saga { name: name.to_owned(), steps, deadline: None })
    }

    /// Starts a saga, unless one with this id was started before, and returns at once. The saga continues even if this
    /// program stops.
    ///
    /// # Errors
    /// `INVALID_JSON`, `INVALID_SETTING` for an id that is empty or longer than 100 bytes, or why it can't be started.
    pub async fn start_saga(
        &self,
        saga: &Saga,
        id: &str,
        input: &(impl Serialize + ?Sized),
    ) -> Result<(), ClientError> {
        self.begin(saga, id, input).await.map(drop)
    }

    /// Starts a saga as [`start_saga`](Self::start_saga) does, and waits for its end, however long that takes.
    ///
    /// # Errors
    /// As [`start_saga`](Self::start_saga). The saga may still be running.
    pub async fn execute_saga(
        &self,
        saga: &Saga,
        id: &str,
        input: &(impl Serialize + ?Sized),
    ) -> Result<SagaState, ClientError> {
        let mut ended = self.0.outcomes.expect(&self.0.client, self.0.sagas.topic().to_owned(), id).await?;
        let is_new = self.begin(saga, id, input).await?;
        // A saga that was started earlier may have ended already, so check its state at once.
        let mut timeout = if is_new { LOOK_AFTER } else { Duration::ZERO };
        loop {
            if let Some(state) = ended.within(timeout).await? {
                return Ok(state);
            }
            timeout = (timeout * 2).clamp(LOOK_AFTER, LOOK_AFTER_MAX);
            match self.saga(id).await? {
                Some(state) if state.is_over() => return Ok(state),
                Some(_) => {}
                None => {
                    return Err(ClientError::known(
                        Reason::MessageNotFound,
                        format!("the states of saga {id:?} were deleted"),
                    ));
                }
            }
        }
    }

    /// The last state of a saga; `None`: none was started with this id, or retention has removed it.
    ///
    /// # Errors
    /// If the saga's stream can't be read.
    pub async fn saga(&self, id: &str) -> Result<Option<SagaState>, ClientError> {
        self.0.sagas.get(id).await
    }

    /// Starts a saga. Returns `false` if it was started before.
    async fn begin(&self, saga: &Saga, id: &str, input: &(impl Serialize + ?Sized)) -> Result<bool, ClientError> {
        let unwritable = |error| ClientError::new(Cause::Json, format!("the input can't be written as JSON: {error}"));
        let input = serde_json::to_value(input).map_err(unwritable)?;
        let Saga { name, steps, deadline } = saga.clone();
        let now_ms = self.0.client.now_ms();
        let deadline_ms = deadline.map(|after| now_ms.saturating_add(millis(after)));
        let state = model::SagaState::start(id.to_owned(), name, steps, input, now_ms, deadline_ms);
        let state = state.map_err(|error| refusal(&error))?;

        let span = self.0.client.router().spans.send(self.0.sagas.topic());
        let [traceparent, tracestate] = current_trace(&span);
        let request = &pb::StartSagaRequest {
            bus: self.0.name.clone(),
            id: id.to_owned(),
            name: state.name.clone(),
            steps: state.steps.iter().map(wire_step).collect(),
            input: state.input.to_string(),
            deadline: deadline.map(|after| wire_duration(Duration::from_millis(millis(after)))),
            traceparent,
            tracestate,
        };
        let started = self.0.sagas.call("StartSaga", id, |mut it| async move { it.start_saga(request.clone()).await });
        Ok(span.end(started.await)?.created)
    }
}

/// Returns the `traceparent` and `tracestate` of `span`, or else of the current span. Both are empty if there is no
/// trace.
fn current_trace(span: &Span) -> [String; 2] {
    let mut attributes = Vec::new();
    span.inject(&mut attributes);
    #[cfg(feature = "otel")]
    let attributes = crate::otel::with_trace(attributes);
    let value = |name: &str| attributes.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone());
    ["traceparent", "tracestate"].map(|name| value(name).unwrap_or_default())
}
