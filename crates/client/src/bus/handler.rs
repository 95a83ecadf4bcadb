//! Handlers of a bus: their kinds, and the conversion from functions over any types to functions over bytes and JSON.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::v1 as pb;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep_until;

use super::saga::SagaCall;
use super::send::is_reserved;
use super::service::{value, values};
use super::{HandlerOptions, RawAttempt, RawHandler};
use crate::requests::Request;
use crate::subscriber::{LeaseWatch, within};
use crate::{Delivery, HandlerError, MessageId, ReceivedMessage};

/// The attribute in which the broker gives a schedule's message the time of its occurrence, in RFC 3339.
const PLANNED_TIME_ATTRIBUTE: &str = "quorate.planned_time";

/// The end of the year 9999, in seconds since 1970.
const PLANNED_SECONDS_MAX: i64 = 253_402_300_799;

/// A type-erased async handler, which returns its output as JSON.
pub(super) type Handler<I> = Arc<dyn Fn(I) -> BoxFuture<'static, Result<Bytes, HandlerError>> + Send + Sync>;

/// The handler of an event or a task. It takes the payload as JSON.
pub(super) type MessageHandler = Handler<(Bytes, MessageCall)>;

/// The handler of a saga's step.
pub(super) type StepHandler = Handler<RawAttempt>;

/// The message of an event or a task, as its handler sees it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MessageCall {
    /// The message's id. Every attempt has the same id, so it can serve as an idempotency key.
    /// [`Bus::submit`](super::Bus::submit) returns it.
    pub message_id: MessageId,
    /// The number of this attempt, starting at 1.
    pub attempt: u32,
    /// The attempts that remain if this one fails; `None` if the subscription retries forever. Comparisons of calls
    /// ignore this field.
    pub attempts_left: Option<u32>,
    /// The sender's attributes, without those that the bus and the broker have added.
    pub attributes: BTreeMap<String, String>,
    /// The ordering key; empty if there is none.
    pub key: String,
    /// The error text of the last failed attempt; empty if there is none.
    pub last_error: String,
    /// The time for which a [schedule](super::Bus::schedule_task) planned this task; `None` without a schedule. It
    /// stays the same however late the task runs. If a caller [ran](crate::Schedules::run) the schedule, it is the time
    /// of that call. Comparisons of calls ignore this field.
    pub planned_time: Option<SystemTime>,
    pub(super) lease: LeaseWatch,
}

impl PartialEq for MessageCall {
    fn eq(&self, other: &Self) -> bool {
        (self.message_id, self.attempt, &self.attributes, &self.key, &self.last_error)
            == (other.message_id, other.attempt, &other.attributes, &other.key, &other.last_error)
    }
}

impl Eq for MessageCall {}

impl MessageCall {
    pub(super) fn of(delivery: &Delivery) -> Self {
        let message = &delivery.message;
        Self {
            message_id: message.message_id,
            attempt: delivery.attempt,
            attempts_left: delivery.attempts_left,
            attributes: message.attributes.iter().filter(|(key, _)| !is_reserved(key)).cloned().collect(),
            key: message.ordering_key().to_owned(),
            last_error: delivery.last_error.clone(),
            planned_time: planned_time(message),
            lease: LeaseWatch::of(delivery),
        }
    }

    /// Whether this client knows that the message's lease has ended, as [`Delivery::lease_lost`]. It becomes true when
    /// the task is [cancelled](super::Bus::cancel_task_even_if_running).
    #[must_use]
    pub fn lease_lost(&self) -> bool {
        self.lease.is_lost()
    }
}

/// A registered handler with its kind and name.
#[derive(Clone)]
pub(super) struct Registered {
    pub(super) kind: HandlerKind,
    pub(super) name: String,
    pub(super) options: HandlerOptions,
    pub(super) handler: RawHandler,
    pub(super) is_started: bool,
}

/// The kinds of a bus's handlers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum HandlerKind {
    /// Answers a request.
    Request,
    /// Handles an event.
    Event,
    /// Runs a task.
    Task,
    /// Runs a step of a saga.
    Action,
    /// Undoes a step of a saga.
    Compensation,
}

impl HandlerKind {
    /// Whether the handler runs the attempts of a saga's step.
    pub(super) fn is_step(self) -> bool {
        matches!(self, Self::Action | Self::Compensation)
    }

    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Event => "event",
            Self::Task => "task",
            Self::Action => "action",
            Self::Compensation => "compensation",
        }
    }
}

/// Wraps a handler so that it fails after `limit`. Without a limit, returns the handler unchanged.
pub(super) fn limited<I: 'static>(handler: Handler<I>, limit: Option<Duration>) -> Handler<I> {
    let Some(limit) = limit else { return handler };
    Arc::new(move |input| Box::pin(within(limit, handler(input))))
}

pub(super) fn of_message<I, O, F>(handler: impl Fn(I, MessageCall) -> F + Send + Sync + 'static) -> MessageHandler
where
    I: DeserializeOwned + Send + 'static,
    O: Serialize + Send + 'static,
    F: Future<Output = Result<O, HandlerError>> + Send + 'static,
{
    Arc::new(move |(json, call): (Bytes, MessageCall)| {
        let handled = serde_json::from_slice(&json).map(|input| handler(input, call));
        Box::pin(async move {
            let unreadable = |error| format!("the payload can't be read as JSON of the expected type: {error}");
            let output = handled.map_err(unreadable)?.await?;
            let unwritable = |error| HandlerError::permanent(format!("the result can't be written as JSON: {error}"));
            serde_json::to_vec(&output).map(Bytes::from).map_err(unwritable)
        })
    })
}

/// Reads the time for which a schedule planned the message. Any publisher can set the attribute, so a value that isn't
/// a time counts as absent, and doesn't fail the task.
fn planned_time(message: &ReceivedMessage) -> Option<SystemTime> {
    let text = message.attribute(PLANNED_TIME_ATTRIBUTE)?;
    // The parser would take a time without an offset for UTC.
    let has_offset = text.split_once('T')?.1.contains(['Z', '+', '-']);
    let time: prost_types::Timestamp = text.parse().ok()?;
    if !has_offset || !(0..=PLANNED_SECONDS_MAX).contains(&time.seconds) {
        return None;
    }
    SystemTime::try_from(time).ok()
}

pub(super) fn of_step<I, O, E, F>(handler: impl Fn(I, SagaCall) -> F + Send + Sync + 'static) -> StepHandler
where
    I: DeserializeOwned + Send + 'static,
    O: Serialize + Send + 'static,
    E: Into<HandlerError> + Send + 'static,
    F: Future<Output = Result<O, E>> + Send + 'static,
{
    let begin = move |attempt: pb::SagaAttempt| -> Result<F, HandlerError> {
        let pb::SagaAttempt { saga_id, key, attempt, input, results, .. } = attempt;
        let input = serde_json::from_value(value(&input)?);
        let input = input.map_err(|error| format!("the saga's input can't be read: {error}"))?;
        Ok(handler(input, SagaCall { saga_id, key, attempt, results: values(results)? }))
    };
    Arc::new(move |RawAttempt { attempt, limit, deadline }| {
        let timer = sleep_until(deadline);
        let handled = begin(attempt);
        Box::pin(async move {
            let handled = handled?;
            tokio::select! {
                // The timer is checked first: a process that was frozen until after its claim expired must not resume
                // the handler.
                biased;
                () = timer => Err(HandlerError::from(format!("not done within {limit:?}"))),
                output = handled => Ok(Bytes::from(serde_json::to_vec(&output.map_err(E::into)?)?)),
            }
        })
    })
}

pub(super) fn of_request<I, O, E, F>(handler: impl Fn(I) -> F + Send + Sync + 'static) -> Handler<Request>
where
    I: DeserializeOwned + Send + 'static,
    O: Serialize + Send + 'static,
    E: Display + Send + 'static,
    F: Future<Output = Result<O, E>> + Send + 'static,
{
    Arc::new(move |request: Request| {
        let handled = serde_json::from_slice(&request.data).map(&handler);
        Box::pin(async move {
            let output = handled.map_err(|error| format!("the request can't be read: {error}"))?.await;
            Ok(Bytes::from(serde_json::to_vec(&output?)?))
        })
    })
}
