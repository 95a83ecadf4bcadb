//! Handlers of a bus: their kinds, and the conversion from functions over any types to functions over bytes and JSON.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use quorate_proto::v1 as pb;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use super::saga::SagaCall;
use super::service::{value, values};
use super::{HandlerOptions, RawHandler};
use crate::requests::{Reply, Request};
use crate::subscriber::{LeaseWatch, within};
use crate::{Delivery, MessageId, ReceivedMessage};

/// The attribute in which the broker gives a schedule's message the time of its occurrence, in RFC 3339.
const PLANNED_TIME_ATTRIBUTE: &str = "quorate.planned_time";

/// The end of the year 9999, in seconds since 1970.
const PLANNED_SECONDS_MAX: i64 = 253_402_300_799;

/// A type-erased async handler that returns its output or an error text.
pub(super) type Handler<I, O, E = String> = Arc<dyn Fn(I) -> BoxFuture<'static, Result<O, E>> + Send + Sync>;

/// The handler of an event or a task.
pub(super) type MessageHandler =
    Arc<dyn Fn(&ReceivedMessage, MessageCall) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

/// The handler of a saga's step. It takes an attempt and the time that it may last, and returns JSON text.
pub(super) type StepHandler = Handler<(pb::SagaAttempt, Duration), String, HandlerError>;

/// The message of an event or a task, as its handler sees it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MessageCall {
    /// The message's id. Every attempt has the same id, so it can serve as an idempotency key.
    /// [`Bus::submit`](super::Bus::submit) returns it.
    pub message_id: MessageId,
    /// The number of this attempt, starting at 1.
    pub attempt: u32,
    /// The ordering key; empty if there is none.
    pub key: String,
    /// The error text of the last failed attempt; empty if there is none.
    pub last_error: String,
    /// The time for which a [schedule](super::Bus::schedule_task) planned this task; `None` without a schedule. It
    /// stays the same however late the task runs. If a caller [ran](crate::Schedules::run) the schedule, it is the time
    /// of that call. Comparisons of calls ignore this field.
    pub planned_time: Option<SystemTime>,
    lease: LeaseWatch,
}

impl PartialEq for MessageCall {
    fn eq(&self, other: &Self) -> bool {
        let Self { message_id, attempt, key, last_error, planned_time: _, lease: _ } = self;
        (message_id, attempt, key, last_error) == (&other.message_id, &other.attempt, &other.key, &other.last_error)
    }
}

impl Eq for MessageCall {}

impl MessageCall {
    /// Whether this client knows that the message's lease has ended, as [`Delivery::lease_lost`]. It becomes true when
    /// the task is [cancelled](super::Bus::cancel_task_even_if_running).
    #[must_use]
    pub fn lease_lost(&self) -> bool {
        self.lease.is_lost()
    }
}

/// The failure of a handler of events, tasks or actions. `?` converts any error into one that is retried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandlerError {
    pub(super) text: String,
    pub(super) is_permanent: bool,
}

impl HandlerError {
    /// An error that isn't retried: the message goes to `BUS.failed` at once, or the saga compensates.
    pub fn permanent(error: impl Display) -> Self {
        Self { is_permanent: true, ..error.into() }
    }
}

/// The error's text.
impl AsRef<str> for HandlerError {
    fn as_ref(&self) -> &str {
        &self.text
    }
}

impl<E: Display> From<E> for HandlerError {
    fn from(error: E) -> Self {
        Self { text: format!("{error:#}"), is_permanent: false }
    }
}

/// A registered handler with its kind and name.
#[derive(Clone)]
pub(super) struct Registered {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) options: HandlerOptions,
    pub(super) handler: RawHandler,
    pub(super) is_started: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Request,
    Event,
    Task,
    Action,
    Compensation,
}

impl Kind {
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
pub(super) fn limited<I: 'static, O: 'static, E: From<String> + 'static>(
    handler: Handler<I, O, E>,
    limit: Option<Duration>,
) -> Handler<I, O, E> {
    let Some(limit) = limit else { return handler };
    Arc::new(move |input| Box::pin(within(limit, handler(input))))
}

pub(super) fn of_message<I, F>(handler: impl Fn(I, MessageCall) -> F + Send + Sync + 'static) -> MessageHandler
where
    I: DeserializeOwned + Send + 'static,
    F: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    Arc::new(move |message: &ReceivedMessage, call| {
        let handled = message.json::<I>().map(|input| handler(input, call));
        Box::pin(async move { handled?.await })
    })
}

/// Calls the handler of an event or a task, and dead-letters the message after a permanent error.
pub(super) fn deliver(
    handler: &MessageHandler,
    delivery: Delivery,
) -> impl Future<Output = Result<(), String>> + use<> {
    let Delivery { message, attempt, last_error, .. } = &delivery;
    let call = MessageCall {
        message_id: message.message_id,
        attempt: *attempt,
        key: message.ordering_key().to_owned(),
        last_error: last_error.clone(),
        planned_time: planned_time(message),
        lease: LeaseWatch::of(&delivery),
    };
    let handled = handler(message, call);
    async move {
        let Err(error) = handled.await else { return Ok(()) };
        if error.is_permanent {
            // If dead-lettering fails, the message is delivered again, so that error can be ignored.
            let _ = delivery.dead_letter(&error.text).await;
        }
        Err(error.text)
    }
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
    Arc::new(move |(attempt, limit): (pb::SagaAttempt, Duration)| {
        let timer = sleep(limit);
        let handled = begin(attempt);
        Box::pin(async move {
            let handled = handled?;
            tokio::select! {
                // The timer is checked first: a process that was frozen until after its claim expired must not resume
                // the handler.
                biased;
                () = timer => Err(HandlerError::from(format!("not done within {limit:?}"))),
                output = handled => Ok(serde_json::to_string(&output.map_err(E::into)?)?),
            }
        })
    })
}

pub(super) fn of_request<I, O, E, F>(handler: impl Fn(I) -> F + Send + Sync + 'static) -> Handler<Request, Reply>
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
            let output = output.map_err(|error| format!("{error:#}"))?;
            serde_json::to_vec(&output).map(Reply::from).map_err(|error| error.to_string())
        })
    })
}
