//! The state of a message in a subscription, and its cancellation.

use std::time::SystemTime;

use pyo3::exceptions::PyTimeoutError;
use pyo3::prelude::*;
use quorate_client::{MessageQuery, MessageState, MessageStatus};

use crate::call::Call;
use crate::client::{Client, Link};
use crate::error::Failure;
use crate::message::Received;
use crate::reader::Position;
use crate::{FOREVER, duration};

const STATE_PREFIX: &str = "MESSAGE_STATE_";

type StatusFields = (String, u32, Option<SystemTime>, String, String);

fn status_fields(status: MessageStatus) -> StatusFields {
    let state = if status.state == MessageState::Unspecified { MessageState::Unknown } else { status.state };
    let state = state.as_str_name().trim_start_matches(STATE_PREFIX).to_lowercase();
    let reason = status.unknown_reason.map_or("", |reason| reason.as_str_name().trim_start_matches("UNKNOWN_REASON_"));
    (state, status.attempts, status.next_time, status.last_error, reason.to_lowercase())
}

/// Raises `TimeoutError` after `seconds`, as `asyncio.timeout` does.
pub(crate) async fn within<T, E: Into<Failure>>(
    seconds: Option<f64>,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, Failure> {
    let limit = seconds.map_or(Ok(FOREVER), |seconds| duration("timeout", seconds))?;
    let late = |_| PyTimeoutError::new_err("the wait has reached its timeout");
    tokio::time::timeout(limit, work).await.map_err(late)?.map_err(Into::into)
}

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Messages(Link);

#[pymethods]
impl Messages {
    #[new]
    fn new(client: &Client) -> Self {
        Self(client.link.clone())
    }

    fn status(&self, subscription: String, id: String) -> PyResult<Call> {
        self.0.with_client(async move |client| Ok(status_fields(client.messages().status(&subscription, id).await?)))
    }

    fn wait(&self, subscription: String, id: String, timeout: Option<f64>) -> PyResult<Call> {
        self.0.with_client(async move |client| {
            within(timeout, client.messages().wait(&subscription, id, FOREVER)).await.map(status_fields)
        })
    }

    fn cancel(&self, subscription: String, id: String, even_if_running: bool) -> PyResult<Call> {
        self.0.with_client(async move |client| {
            let outcome = if even_if_running {
                client.messages().cancel_even_if_running(&subscription, id).await?
            } else {
                client.messages().cancel(&subscription, id).await?
            };
            Ok((outcome.cancelled, status_fields(outcome.status)))
        })
    }

    fn list_by_state(
        &self,
        subscription: String,
        states: Vec<String>,
        start: Position,
        filter: String,
        limit: usize,
        newest_first: bool,
    ) -> PyResult<Call> {
        let state = |name: String| MessageState::from_str_name(&format!("{STATE_PREFIX}{}", name.to_uppercase()));
        let states: Vec<MessageState> = states.into_iter().filter_map(state).collect();
        let query = MessageQuery { start: Some(start.0), filter, ..MessageQuery::default() };
        self.0.with_client(async move |client| {
            let found = if newest_first {
                client.messages().list_newest_by_state(&subscription, &states, &query, limit).await?
            } else {
                client.messages().list_by_state(&subscription, &states, &query, limit).await?
            };
            let fields = found.into_iter().map(|(message, status)| (Received::from(message), status_fields(status)));
            Ok(fields.collect::<Vec<_>>())
        })
    }
}
