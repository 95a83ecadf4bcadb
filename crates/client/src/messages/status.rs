//! The state of a message in a subscription, and its cancellation.

use std::time::{Duration, SystemTime};

use quorate_proto::v1 as pb;
use quorate_proto::v1::message_service_client::MessageServiceClient;
pub use quorate_proto::v1::{MessageState, UnknownReason};
use quorate_types::Executed;
use tokio::time::{sleep, timeout_at};

use super::waits::RETRY_PAUSE;
use super::{MessageQuery, Messages, PAGE_SIZE_MAX, present};
use crate::call::{call, call_lasting};
use crate::error::{Cause, ClientError};
use crate::message::ReceivedMessage;
use crate::outage::{FOREVER, is_outage};
use crate::retry::Deadline;
use crate::wire::wire_duration;

/// The longest time that one request waits at a node for a message to end.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// The state of a message in a subscription, with its attempts and its last error.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageStatus {
    /// The state.
    pub state: MessageState,
    /// The number of attempts so far, if the message is running, retrying or dead.
    pub attempts: u32,
    /// When the message is due, if it is scheduled or retrying.
    pub next_time: Option<SystemTime>,
    /// The error text of the last failed attempt, while it is running, retrying or dead. Empty: none is known.
    pub last_error: String,
    /// Why the state is unknown. `None` if the state is known.
    pub unknown_reason: Option<UnknownReason>,
}

/// The result of a cancellation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cancellation {
    /// Whether the message was cancelled, so that no further attempt begins.
    pub cancelled: bool,
    /// The message's status after the call. If the message wasn't cancelled, its state shows why.
    pub status: MessageStatus,
}

impl MessageStatus {
    /// Whether no attempt runs or follows: the message is done, dead, cancelled, expired or no longer known.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        use MessageState::{Retrying, Running, Scheduled, Waiting};
        !matches!(self.state, Scheduled | Waiting | Running | Retrying)
    }

    fn of(wire: pb::MessageStatus) -> Self {
        let state = wire.state();
        let next_time = wire.next_time.and_then(|time| time.try_into().ok());
        let unknown_reason = Some(wire.unknown_reason()).filter(|reason| *reason != UnknownReason::Unspecified);
        Self { state, attempts: wire.attempts, next_time, last_error: wire.last_error, unknown_reason }
    }
}

impl Messages {
    /// Returns the state of a message in a subscription. For a task of a bus, `subscription` may be empty: the broker
    /// then uses the task's subscription.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`; `INVALID_ARGUMENT` if `message_id` isn't the id of a message in the subscription's
    /// topic.
    pub async fn status(
        &self,
        subscription: &str,
        message_id: impl Into<String>,
    ) -> Result<MessageStatus, ClientError> {
        let message_id: String = message_id.into();
        self.ask(subscription, &message_id, Deadline::after(Duration::ZERO)).await
    }

    /// Like [`Messages::status`], once the message [has ended](MessageStatus::has_ended) or `timeout` has passed.
    /// Many concurrent waits of a client share one stream. A wait that has reached a node waits out outages.
    ///
    /// # Errors
    /// As [`Messages::status`].
    pub async fn wait(
        &self,
        subscription: &str,
        message_id: impl Into<String>,
        timeout: Duration,
    ) -> Result<MessageStatus, ClientError> {
        let message_id: String = message_id.into();
        let until = Deadline::after(timeout.min(FOREVER));
        let router = self.client.router();
        router.any_by(Deadline::after(router.retry().total)).await?;

        loop {
            let own_call = self.client.waits.own_calls.try_acquire().ok();
            let outcome = match own_call {
                Some(_) => self.ask(subscription, &message_id, until).await,
                None => self.watch(subscription, &message_id, until).await,
            };
            let is_over = until.remaining().is_zero();
            match outcome {
                Ok(status) if status.has_ended() || is_over => return Ok(status),
                Ok(_) => continue,
                Err(error) if is_outage(&error) && !is_over => self.client.waits.warn(&error),
                Err(error) => return Err(error),
            }
            sleep(RETRY_PAUSE.min(until.remaining())).await;
        }
    }

    /// Waits for the message's end on the stream that the client's waits share. Once `until` has passed, asks for the
    /// status with a single call.
    async fn watch(&self, subscription: &str, message_id: &str, until: Deadline) -> Result<MessageStatus, ClientError> {
        let waits = &self.client.waits;
        let router = self.client.router();
        while !until.remaining().is_zero() {
            if let Ok(Some(end)) = timeout_at(until.instant(), waits.watch(router, subscription, message_id)).await {
                return end.map(MessageStatus::of);
            }
        }

        let permit = timeout_at(Deadline::after(router.retry().total).instant(), waits.final_calls.acquire()).await;
        let permit = permit.map_err(|_| ClientError::deadline("no node told the status in time", Executed::No))?;
        let status = self.ask(subscription, message_id, Deadline::after(Duration::ZERO)).await?;
        drop(permit);
        Ok(status)
    }

    /// Makes one call, which waits at its node for the message's end, but not beyond `until`.
    async fn ask(&self, subscription: &str, message_id: &str, until: Deadline) -> Result<MessageStatus, ClientError> {
        let answered =
            call_lasting(self.client.router(), "GetMessageStatus", until.remaining().min(WAIT_MAX), |channel| {
                let request = pb::GetMessageStatusRequest {
                    message_id: message_id.to_owned(),
                    subscription: subscription.to_owned(),
                    wait: Some(wire_duration(until.remaining().min(WAIT_MAX))),
                };
                Box::pin(async move { MessageServiceClient::new(channel).get_message_status(request).await })
            });
        let response = answered.await.into_result()?;
        Ok(MessageStatus::of(response.status.unwrap_or_default()))
    }

    /// Settles a message that is scheduled, waiting or retrying, so that a subscription doesn't deliver it. The message
    /// stays in its topic. For a task of a bus, `subscription` may be empty.
    ///
    /// # Errors
    /// As [`Messages::status`].
    pub async fn cancel(&self, subscription: &str, message_id: impl Into<String>) -> Result<Cancellation, ClientError> {
        self.send_cancel(subscription.to_owned(), message_id.into(), false).await
    }

    /// Like [`Messages::cancel`], and also cancels a running message. It gets no further attempt. Its handler may still
    /// finish, and can check [`Delivery::lease_lost`](crate::Delivery::lease_lost).
    ///
    /// # Errors
    /// As [`Messages::status`].
    pub async fn cancel_even_if_running(
        &self,
        subscription: &str,
        message_id: impl Into<String>,
    ) -> Result<Cancellation, ClientError> {
        self.send_cancel(subscription.to_owned(), message_id.into(), true).await
    }

    async fn send_cancel(
        &self,
        subscription: String,
        message_id: String,
        even_if_running: bool,
    ) -> Result<Cancellation, ClientError> {
        let request = pb::CancelMessageRequest { message_id, subscription, even_if_running };
        let answered = call(self.client.router(), "CancelMessage", |channel| {
            let request = request.clone();
            Box::pin(async move { MessageServiceClient::new(channel).cancel_message(request).await })
        });
        let response = answered.await.into_result()?;
        Ok(Cancellation {
            cancelled: response.cancelled,
            status: MessageStatus::of(response.status.unwrap_or_default()),
        })
    }

    /// Lists at most `limit` messages of a subscription that are in one of `states`, or in any state if `states` is
    /// empty. The query's topic may be empty. This reads the topic, so it takes longer the more messages the topic has.
    ///
    /// # Errors
    /// As [`Messages::list`]; `SUBSCRIPTION_NOT_FOUND`.
    pub async fn list_by_state(
        &self,
        subscription: &str,
        states: &[MessageState],
        query: &MessageQuery,
        limit: usize,
    ) -> Result<Vec<(ReceivedMessage, MessageStatus)>, ClientError> {
        self.collect_by_state(subscription, states, query.to_wire(None), limit).await
    }

    /// Like [`Messages::list_by_state`], in the order of [`Messages::describe_newest`]. This reads the topic backwards
    /// until it has found `limit` messages.
    ///
    /// # Errors
    /// As [`Messages::describe_newest`]; `SUBSCRIPTION_NOT_FOUND`.
    pub async fn list_newest_by_state(
        &self,
        subscription: &str,
        states: &[MessageState],
        query: &MessageQuery,
        limit: usize,
    ) -> Result<Vec<(ReceivedMessage, MessageStatus)>, ClientError> {
        self.collect_by_state(subscription, states, query.to_newest_first(limit), limit).await
    }

    async fn collect_by_state(
        &self,
        subscription: &str,
        states: &[MessageState],
        mut request: pb::ListMessagesRequest,
        limit: usize,
    ) -> Result<Vec<(ReceivedMessage, MessageStatus)>, ClientError> {
        request.subscription = subscription.to_owned();
        request.states = states.iter().map(|state| i32::from(*state)).collect();
        // The node reads a page of messages first, and selects by state afterwards. Pages of only `limit` messages
        // could take many calls to find enough.
        let wanted = if states.is_empty() { u32::try_from(limit).unwrap_or(u32::MAX) } else { PAGE_SIZE_MAX };
        request.page_size = wanted.clamp(1, PAGE_SIZE_MAX);

        let mut found = Vec::new();
        loop {
            let page = self.send_list(request.clone()).await?;
            if page.statuses.len() != page.messages.len() {
                return Err(ClientError::new(Cause::Protocol, "the node listed a message without its status"));
            }
            for (message, status) in page.messages.into_iter().zip(page.statuses) {
                found.push((present(message)?, MessageStatus::of(status)));
            }
            if found.len() >= limit || page.next_page_token.is_empty() {
                found.truncate(limit);
                return Ok(found);
            }
            request.page_token = page.next_page_token;
        }
    }
}
