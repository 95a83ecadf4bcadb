//! [`Sagas`]: gets and lists the sagas of a bus, and retries or skips their steps.

use std::collections::BTreeMap;
use std::time::SystemTime;

use quorate_proto::v1 as pb;
use quorate_types::saga::{SagaError, check_reason, sagas_topic};

use super::saga::SagaState;
use super::service::{is_over, state, time_ms};
use crate::wire::{since_epoch_ms, timestamp};
use crate::{Client, ClientError, Reason};

const PAGE_SIZE: u32 = 1_000;

/// Looks up the sagas of a bus, and retries or skips the steps of stuck ones. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Sagas {
    pub(super) client: Client,
    bus: String,
    topic: String,
}

/// Selects sagas for [`Sagas::for_each`]. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SagaQuery {
    /// Only sagas that have changed since this time. Older states aren't read.
    pub changed_since: Option<SystemTime>,
    /// Only sagas that haven't ended.
    pub unfinished: bool,
    /// Only sagas that are [stuck](SagaState::is_stuck).
    pub stuck: bool,
}

impl Sagas {
    /// The sagas of the bus with this name. Creates nothing.
    #[must_use]
    pub fn of(client: &Client, bus: &str) -> Self {
        Self { client: client.clone(), bus: bus.to_owned(), topic: sagas_topic(bus) }
    }

    /// The keyed topic that has a stream for each saga.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// The current state of a saga; `None`: none was started with this id, or retention has removed it.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`. `SAGA_NOT_FOUND` if the saga's stream has only invalid states; the error names the field.
    pub async fn get(&self, id: &str) -> Result<Option<SagaState>, ClientError> {
        match self.get_raw(id).await {
            Ok(saga) => state(Some(saga)).map(Some),
            Err(error) if error.is(Reason::SagaNotFound) && !error.metadata().contains_key("cause") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Like [`get`](Self::get), and returns the state as the broker sends it.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, `SAGA_NOT_FOUND`.
    pub async fn get_raw(&self, id: &str) -> Result<pb::Saga, ClientError> {
        let request = &pb::GetSagaRequest { bus: self.bus.clone(), id: id.to_owned(), wait: None };
        let response = self.call("GetSaga", id, |mut service| async move { service.get_saga(request.clone()).await });
        Ok(response.await?.saga.unwrap_or_default())
    }

    /// Calls `each` with the last state of every selected saga, without its input and results, and with the time of
    /// that state in ms since 1970. Only unfinished sagas are held in memory. Returns warnings about messages that
    /// aren't states.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, or why the topic can't be read.
    pub async fn for_each(
        &self,
        query: &SagaQuery,
        mut each: impl FnMut(SagaState, u64),
    ) -> Result<Vec<String>, ClientError> {
        let mut invalid = None;
        let convert = |saga: pb::Saga| {
            let changed_ms = time_ms(saga.change_time);
            match state(Some(saga)) {
                Ok(state) => each(state, changed_ms),
                Err(error) => invalid = Some(error),
            }
        };
        let warnings = self.for_each_raw(query, convert).await?;
        invalid.map_or(Ok(warnings), Err)
    }

    /// Like [`for_each`](Self::for_each), with the states as the broker sends them.
    ///
    /// # Errors
    /// As [`for_each`](Self::for_each).
    pub async fn for_each_raw(
        &self,
        query: &SagaQuery,
        mut each: impl FnMut(pb::Saga),
    ) -> Result<Vec<String>, ClientError> {
        let mut unfinished = BTreeMap::new();
        // A saga may be listed several times, once for each state. So an unfinished saga is held back until the list
        // ends, in case a later state replaces it.
        let mut note = |saga: pb::Saga| {
            unfinished.remove(&saga.id);
            let is_over = is_over(&saga);
            if (query.unfinished && is_over) || (query.stuck && !saga.stuck) {
                return;
            }
            if is_over {
                each(saga);
            } else {
                unfinished.insert(saga.id.clone(), saga);
            }
        };

        let mut request = pb::ListSagasRequest {
            bus: self.bus.clone(),
            changed_since: query.changed_since.map(since_epoch_ms).map(timestamp),
            unfinished: query.unfinished,
            stuck: query.stuck,
            page_size: PAGE_SIZE,
            page_token: String::new(),
        };
        let mut warnings = Vec::new();

        loop {
            let asked = &request;
            let page = self.call("ListSagas", "", |mut service| async move { service.list_sagas(asked.clone()).await });
            let page = page.await?;

            page.sagas.into_iter().for_each(&mut note);
            warnings.extend(page.warnings);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }

        unfinished.into_values().for_each(each);
        Ok(warnings)
    }

    /// Retries the current step now, without backoff. Waits for a running attempt first.
    ///
    /// # Errors
    /// `INVALID_SETTING` if there is no such saga, it has ended or advanced meanwhile, or the reason doesn't have 1 to
    /// 512 bytes.
    pub async fn retry(&self, id: &str, reason: &str) -> Result<SagaState, ClientError> {
        self.intervene(id, false, reason).await
    }

    /// Skips the current compensation, and continues with the next. Waits for a running attempt first.
    ///
    /// # Errors
    /// As [`retry`](Self::retry), and if the saga isn't compensating.
    pub async fn skip(&self, id: &str, reason: &str) -> Result<SagaState, ClientError> {
        self.intervene(id, true, reason).await
    }

    async fn intervene(&self, id: &str, skips: bool, reason: &str) -> Result<SagaState, ClientError> {
        check_reason(reason).map_err(|error| refusal(&error))?;
        let missing = || ClientError::invalid_setting(format!("saga {id:?} doesn't exist"));
        let seen = self.get(id).await?.ok_or_else(missing)?;
        let position = u32::try_from(seen.position).unwrap_or(u32::MAX);
        let seen = pb::Saga { next: seen.next(), id: seen.id, position, ..pb::Saga::default() };
        loop {
            let outcome = if skips { self.skip_raw(&seen, reason).await } else { self.retry_raw(&seen, reason).await };
            match outcome {
                Ok(saga) => return state(Some(saga)),
                // An attempt is still running. The broker waited before it gave this answer, so no pause is needed.
                Err(error) if error.is(Reason::SagaBusy) => {}
                Err(error) if error.is(Reason::SagaConflict) || error.is(Reason::SagaNotFound) => {
                    return Err(ClientError::invalid_setting(error.message()).with_executed(error.executed()));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Like [`retry`](Self::retry), but only if the saga is still at the step at which the caller has `seen` it.
    ///
    /// # Errors
    /// `SAGA_CONFLICT` if the saga has moved on; `SAGA_BUSY` while an attempt is running.
    pub async fn retry_raw(&self, seen: &pb::Saga, reason: &str) -> Result<pb::Saga, ClientError> {
        let request = &pb::RetrySagaRequest {
            bus: self.bus.clone(),
            id: seen.id.clone(),
            reason: reason.to_owned(),
            step: seen.next.clone(),
            position: Some(seen.position),
        };
        let retried = self.call("RetrySaga", &seen.id, |mut it| async move { it.retry_saga(request.clone()).await });
        Ok(retried.await?.saga.unwrap_or_default())
    }

    /// Like [`skip`](Self::skip), with the condition of [`retry_raw`](Self::retry_raw).
    ///
    /// # Errors
    /// As [`retry_raw`](Self::retry_raw).
    pub async fn skip_raw(&self, seen: &pb::Saga, reason: &str) -> Result<pb::Saga, ClientError> {
        let request = &pb::SkipSagaStepRequest {
            bus: self.bus.clone(),
            id: seen.id.clone(),
            reason: reason.to_owned(),
            step: seen.next.clone(),
            position: Some(seen.position),
        };
        let skipped =
            self.call("SkipSagaStep", &seen.id, |mut it| async move { it.skip_saga_step(request.clone()).await });
        Ok(skipped.await?.saga.unwrap_or_default())
    }
}

/// Converts the error with which the state machine refuses a saga's definition, or a retry or skip.
pub(super) fn refusal(error: &SagaError) -> ClientError {
    match error {
        SagaError::Name { .. } | SagaError::TooLarge(_) => ClientError::known(error.reason(), error.to_string()),
        SagaError::TooDeep(_) => ClientError::known(Reason::MessageTooLarge, error.to_string()),
        _ => ClientError::invalid_setting(error.to_string()),
    }
}
