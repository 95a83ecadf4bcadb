//! [`RawHandler`]: a handler that decodes its input itself, as the binding of another language does.

use std::fmt;

use super::handler::{Handler, Kind, MessageHandler, StepHandler};
use crate::{Reply, Request};

/// A handler for [`Bus::register_raw`](super::Bus::register_raw). Its input and its output are JSON, still encoded.
#[derive(Clone)]
#[non_exhaustive]
pub enum RawHandler {
    /// Answers a request, as the handler of [`Replier::run`](crate::Replier::run) does.
    Request(Handler<Request, Reply>),
    /// Handles an event.
    Event(MessageHandler),
    /// Handles a task.
    Task(MessageHandler),
    /// Runs an attempt of a saga's action, and returns its result. It gets the time that the attempt may last, and must
    /// keep to it itself: the bus doesn't drop the future, because that might not stop the work.
    Action(StepHandler),
    /// Runs an attempt of a compensation in the same way. Its result isn't stored.
    Compensation(StepHandler),
}

impl RawHandler {
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Request(_) => Kind::Request,
            Self::Event(_) => Kind::Event,
            Self::Task(_) => Kind::Task,
            Self::Action(_) => Kind::Action,
            Self::Compensation(_) => Kind::Compensation,
        }
    }
}

impl fmt::Debug for RawHandler {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("RawHandler").field(&self.kind()).finish()
    }
}
