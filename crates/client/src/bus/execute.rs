//! Creates and starts sagas, waits for their end, and looks them up.

use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::BusUse;
use quorate_types::saga::{self as model, SagaStep};
use serde::Serialize;
use tracing::warn;

use super::Bus;
use super::definition::{Saga, millis};
use super::saga::SagaState;
use super::sagas::{Sagas, refusal};
use super::service::{is_over, wire_step};
use crate::Reason;
use crate::error::{Cause, ClientError};
use crate::outage::wait_out;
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
        let saga = Saga::new(name, steps)?;
        for step in saga.steps.iter().rev().skip(1).filter(|step| step.compensation.is_none()) {
            warn!(
                saga = name,
                action = step.action,
                "this step has no compensation: nothing undoes it if a later one fails"
            );
        }
        Ok(saga)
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

    /// Like [`start_saga`](Self::start_saga), with an input whose JSON is already encoded, and the W3C `traceparent`
    /// and `tracestate` of the caller, which may be empty. Returns `false` if the saga was started before.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for the id or the input, or why the saga can't be started.
    pub async fn start_raw_saga(
        &self,
        saga: &Saga,
        id: &str,
        json: String,
        [traceparent, tracestate]: [String; 2],
    ) -> Result<bool, ClientError> {
        let request = &pb::StartSagaRequest {
            bus: self.0.name.clone(),
            id: id.to_owned(),
            name: saga.name.clone(),
            steps: saga.steps.iter().map(wire_step).collect(),
            input: json,
            deadline: saga.deadline.map(|after| wire_duration(Duration::from_millis(millis(after)))),
            traceparent,
            tracestate,
        };
        let start = || async {
            self.join_as_sender(BusUse::StartSagas, "").await?;
            let sagas = &self.0.sagas;
            sagas.call("StartSaga", id, |mut service| async move { service.start_saga(request.clone()).await }).await
        };
        match start().await {
            Err(error) if error.is(Reason::TopicNotFound) => self.0.sender_joins.forget(),
            started => return Ok(started?.created),
        }
        Ok(start().await?.created)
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
        let topic = self.join_as_sender(BusUse::StartSagas, "").await?;
        let mut ended = self.0.outcomes.expect(&self.0.client, topic, id).await?;
        let is_new = self.begin(saga, id, input).await?;
        // A saga that was started earlier may have ended already, so check its state at once.
        let mut timeout = if is_new { LOOK_AFTER } else { Duration::ZERO };
        loop {
            if let Some(state) = ended.within(timeout).await? {
                return Ok(state);
            }
            timeout = (timeout * 2).clamp(LOOK_AFTER, LOOK_AFTER_MAX);
            match wait_out(true, id, || self.saga(id)).await? {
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

    /// Waits for the end of a saga that has started, and returns its final state as the broker sends it.
    ///
    /// # Errors
    /// As [`Sagas::get_raw`].
    pub async fn wait_for_raw_saga(&self, id: &str) -> Result<pb::Saga, ClientError> {
        let mut timeout = LOOK_AFTER;
        loop {
            let mut ended = self.0.outcomes.expect(&self.0.client, self.0.sagas.topic().to_owned(), id).await?;
            let saga = wait_out(true, id, || self.0.sagas.get_raw(id)).await?;
            if is_over(&saga) {
                return Ok(saga);
            }
            ended.within(timeout).await?;
            timeout = (timeout * 2).min(LOOK_AFTER_MAX);
        }
    }

    /// Looks up, retries and skips the sagas of this bus.
    #[must_use]
    pub fn sagas(&self) -> &Sagas {
        &self.0.sagas
    }

    /// The last state of a saga; `None`: none was started with this id, or retention has removed it.
    ///
    /// # Errors
    /// If the saga's stream can't be read.
    pub async fn saga(&self, id: &str) -> Result<Option<SagaState>, ClientError> {
        match self.0.sagas.get(id).await {
            Err(error) if error.is(Reason::TopicNotFound) => Ok(None),
            found => found,
        }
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
        let trace = current_trace(&span);
        span.end(self.start_raw_saga(saga, id, state.input.to_string(), trace).await)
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
