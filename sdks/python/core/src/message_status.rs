//! The state of a message in a subscription, and its cancellation.

use std::time::SystemTime;

use pyo3::exceptions::PyTimeoutError;
use pyo3::prelude::*;
use quorate_client::{MessageQuery, MessageState, MessageStatus, Start};

use crate::call::Call;
use crate::client::{Client, Link};
use crate::error::Failure;
use crate::message::Received;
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
        let messages = self.0.client()?.messages();
        Ok(self.0.call(async move { Ok(status_fields(messages.status(&subscription, id).await?)) }))
    }

    fn wait(&self, subscription: String, id: String, timeout: Option<f64>) -> PyResult<Call> {
        let messages = self.0.client()?.messages();
        Ok(self
            .0
            .call(async move { within(timeout, messages.wait(&subscription, id, FOREVER)).await.map(status_fields) }))
    }

    fn cancel(&self, subscription: String, id: String, even_if_running: bool) -> PyResult<Call> {
        let messages = self.0.client()?.messages();
        Ok(self.0.call(async move {
            let outcome = if even_if_running {
                messages.cancel_even_if_running(&subscription, id).await?
            } else {
                messages.cancel(&subscription, id).await?
            };
            Ok((outcome.cancelled, status_fields(outcome.status)))
        }))
    }

    fn list_by_state(
        &self,
        subscription: String,
        states: Vec<String>,
        start: (String, u64),
        filter: String,
        limit: usize,
        newest_first: bool,
    ) -> PyResult<Call> {
        let messages = self.0.client()?.messages();
        let state = |name: String| MessageState::from_str_name(&format!("{STATE_PREFIX}{}", name.to_uppercase()));
        let states: Vec<MessageState> = states.into_iter().filter_map(state).collect();
        let (kind, number) = start;
        let start = match (kind.as_str(), number) {
            ("offset", offset) => Start::Offset(offset),
            ("time", ms) => Start::Time(ms),
            ("latest", _) => Start::Latest,
            _ => Start::Earliest,
        };
        let query = MessageQuery { start: Some(start), filter, ..MessageQuery::default() };
        Ok(self.0.call(async move {
            let found = if newest_first {
                messages.list_newest_by_state(&subscription, &states, &query, limit).await?
            } else {
                messages.list_by_state(&subscription, &states, &query, limit).await?
            };
            let fields = found.into_iter().map(|(message, status)| (Received::from(message), status_fields(status)));
            Ok(fields.collect::<Vec<_>>())
        }))
    }
}
