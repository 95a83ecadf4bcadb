//! [`RawHandler`]: a handler that decodes its input itself, as the binding of another language does.

use std::fmt;
use std::time::Duration;

use quorate_proto::v1 as pb;
use tokio::time::Instant;

use super::handler::{Handler, HandlerKind, MessageHandler, StepHandler};
use crate::Request;

/// A handler for [`Bus::register_raw`](super::Bus::register_raw). Its input and its output are JSON, still encoded.
#[derive(Clone)]
#[non_exhaustive]
pub enum RawHandler {
    /// Answers a request.
    Request(Handler<Request>),
    /// Handles an event. Its output is ignored.
    Event(MessageHandler),
    /// Handles a task. Its output is stored if the task [has a result](super::HandlerOptions::has_result).
    Task(MessageHandler),
    /// Runs an attempt of a saga's action, and returns its result. It gets the time that the attempt may last, and must
    /// keep to it itself: the bus doesn't drop the future, because that might not stop the work.
    Action(StepHandler),
    /// Runs an attempt of a compensation in the same way. Its result isn't stored.
    Compensation(StepHandler),
}

/// An attempt of a saga's step, for a [`RawHandler`].
#[derive(Debug)]
pub struct RawAttempt {
    /// The attempt, as the broker has sent it.
    pub attempt: pb::SagaAttempt,
    /// The time that the attempt may last.
    pub limit: Duration,
    /// When that time ends.
    pub deadline: Instant,
}

impl RawHandler {
    pub(super) fn kind(&self) -> HandlerKind {
        match self {
            Self::Request(_) => HandlerKind::Request,
            Self::Event(_) => HandlerKind::Event,
            Self::Task(_) => HandlerKind::Task,
            Self::Action(_) => HandlerKind::Action,
            Self::Compensation(_) => HandlerKind::Compensation,
        }
    }
}

impl fmt::Debug for RawHandler {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("RawHandler").field(&self.kind()).finish()
    }
}
