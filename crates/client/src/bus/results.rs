//! The results of tasks. They are kept in the store `BUS.results`, under the task's message id.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_types::limits::MESSAGE_BYTES_CAP;

use super::Bus;
use super::handler::HandlerKind;
use crate::outage::{FOREVER, wait_out};
use crate::{ClientError, Executed, HandlerError, MessageId, MessageState, MessageStatus, Reason, Store, Version};

/// The least time in which to fetch a result, so that a caller who doesn't wait still gets that of a finished task.
const FETCH_TIME_MIN: Duration = Duration::from_secs(1);

impl Bus {
    /// Waits until a task has ended, and returns its result as JSON. Without `has_result`, it only checks that the task
    /// is done, and returns `null`.
    ///
    /// # Errors
    /// As [`TaskHandle::result`](super::TaskHandle::result).
    pub async fn raw_task_result(&self, id: &str, has_result: bool, timeout: Duration) -> Result<Bytes, ClientError> {
        let limit = timeout.clamp(FETCH_TIME_MIN, FOREVER);
        let fetched = tokio::time::timeout(limit, self.fetch_result(id, has_result, timeout)).await;
        fetched.unwrap_or_else(|_| Err(still_unfinished(id, timeout)))
    }

    async fn fetch_result(&self, id: &str, has_result: bool, timeout: Duration) -> Result<Bytes, ClientError> {
        let status = self.0.client.messages().wait("", id, timeout).await?;
        if !status.has_ended() {
            return Err(still_unfinished(id, timeout));
        }
        // A result can outlive its task in the queue, whose state is then unknown.
        let stored = match status.state {
            MessageState::Done if !has_result => return Ok(Bytes::from_static(b"null")),
            MessageState::Done | MessageState::Unknown if has_result => self.stored_result(id).await?,
            _ => None,
        };
        stored.ok_or_else(|| no_result(id, &status))
    }

    async fn stored_result(&self, id: &str) -> Result<Option<Bytes>, ClientError> {
        let results = self.results();
        match wait_out(true, id, || results.get(id)).await {
            Err(error) if error.is(Reason::TopicNotFound) => Ok(None),
            entry => Ok(entry?.map(|entry| entry.value)),
        }
    }

    /// Stores the result of the task `name`, which was submitted at `submitted`. Waits out outages.
    pub(super) async fn store_result(
        &self,
        name: &str,
        id: MessageId,
        submitted: SystemTime,
        json: Bytes,
    ) -> Result<(), HandlerError> {
        let results = self.results();
        let key = id.to_string();
        let put = || put_first(&results, &key, submitted, &json);
        let mut outcome = wait_out(true, name, put).await;
        if outcome.as_ref().is_err_and(|error| error.is(Reason::TopicNotFound)) {
            wait_out(true, name, || self.join_as_handler(HandlerKind::Task, name)).await?;
            outcome = wait_out(true, name, put).await;
        }
        outcome.map_err(|error| {
            let text = format!("the result can't be stored: {error}");
            let is_too_large = error.is(Reason::MessageTooLarge) || error.is(Reason::BatchTooLarge);
            if is_too_large { HandlerError::permanent(text) } else { text.into() }
        })
    }

    fn results(&self) -> Store {
        self.0.client.store(format!("{}.results", self.0.name))
    }
}

/// Stores a result unless another attempt has stored one, so that a worker that was frozen can't change a result that
/// someone has read. An entry from before the task's submission belongs to a task that had this id before a restore.
async fn put_first(results: &Store, key: &str, submitted: SystemTime, json: &Bytes) -> Result<(), ClientError> {
    // No store can take such a value, so it isn't worth sending.
    if json.len() as u64 > MESSAGE_BYTES_CAP {
        let text = format!("it has {} bytes; the limit is {}", json.len(), MESSAGE_BYTES_CAP);
        return Err(ClientError::known(Reason::MessageTooLarge, text));
    }
    let mut expected = Version::NONE;
    // Each mismatch means that another attempt has written, and the first such write of this task ends the loop.
    loop {
        match results.put_if(key, json.clone(), expected).await {
            Err(error) if error.is(Reason::VersionMismatch) => {}
            outcome => return outcome.map(drop),
        }
        match results.get(key).await? {
            Some(entry) if entry.update_time >= submitted || expected != Version::NONE => return Ok(()),
            Some(stale) => expected = stale.revision,
            None => expected = Version::NONE,
        }
    }
}

fn still_unfinished(id: &str, timeout: Duration) -> ClientError {
    ClientError::deadline(format!("task {id} has no result after {timeout:?}"), Executed::No)
}

fn no_result(id: &str, status: &MessageStatus) -> ClientError {
    let (state, fate) = match status.state {
        MessageState::Done => {
            let text = format!("task {id} is done, but its result has expired, or its handler declares none");
            return ClientError::known(Reason::ResultNotFound, text);
        }
        MessageState::Dead => ("dead", "is a dead letter"),
        MessageState::Cancelled => ("cancelled", "was cancelled"),
        MessageState::Expired => ("expired", "has expired"),
        _ => ("unknown", "is no longer known"),
    };
    let cause = &status.last_error;
    let text = if cause.is_empty() { format!("task {id} {fate}") } else { format!("task {id} {fate}: {cause}") };
    ClientError::known(Reason::TaskFailed, text).with_fact("state", state).with_fact("cause", cause)
}
