//! Handlers of a bus: their kinds, and the conversion from functions over any types to functions over bytes and JSON.

use std::fmt::Display;
use std::future::Future;
use std::sync::Arc;

use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::saga::SagaCall;
use crate::message::ReceivedMessage;
use crate::requests::{Reply, Request};

/// A type-erased async handler that returns its output or an error text.
pub(super) type Handler<I, O> = Arc<dyn Fn(I) -> BoxFuture<'static, Result<O, String>> + Send + Sync>;

/// A registered handler with its kind and name.
#[derive(Clone)]
pub(super) struct Registered {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) handler: AnyHandler,
    pub(super) is_started: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Request,
    Event,
    Task,
    Action,
    Compensation,
    /// The bus itself handles the deadlines of sagas, if the cluster doesn't.
    Deadline,
}

#[derive(Clone)]
pub(super) enum AnyHandler {
    Request(Handler<Request, Reply>),
    Message(Handler<ReceivedMessage, ()>),
    Step(Handler<(Value, SagaCall), Value>),
}

impl Kind {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Event => "event",
            Self::Task => "task",
            Self::Action => "action",
            Self::Compensation => "compensation",
            Self::Deadline => "deadline",
        }
    }
}

pub(super) fn of_message<I, E, F>(handler: impl Fn(I) -> F + Send + Sync + 'static) -> Handler<ReceivedMessage, ()>
where
    I: DeserializeOwned + Send + 'static,
    E: Display + Send + 'static,
    F: Future<Output = Result<(), E>> + Send + 'static,
{
    Arc::new(move |message: ReceivedMessage| {
        let handled = message.json::<I>().map(&handler);
        Box::pin(async move { handled.map_err(|error| error.to_string())?.await.map_err(|error| format!("{error:#}")) })
    })
}

pub(super) fn of_step<I, O, E, F>(
    handler: impl Fn(I, SagaCall) -> F + Send + Sync + 'static,
) -> Handler<(Value, SagaCall), Value>
where
    I: DeserializeOwned + Send + 'static,
    O: Serialize + Send + 'static,
    E: Display + Send + 'static,
    F: Future<Output = Result<O, E>> + Send + 'static,
{
    Arc::new(move |(input, call): (Value, SagaCall)| {
        let handled = serde_json::from_value(input).map(|input| handler(input, call));
        Box::pin(async move {
            let output = handled.map_err(|error| format!("the saga's input can't be read: {error}"))?.await;
            serde_json::to_value(output.map_err(|error| format!("{error:#}"))?).map_err(|error| error.to_string())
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
