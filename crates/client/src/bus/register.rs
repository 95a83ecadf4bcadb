//! Registers the handlers of a bus.

use std::fmt::Display;

use futures::TryFutureExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::handler::{Registered, of_message, of_request, of_step};
use super::{Bus, HandlerOptions, MessageCall, RawHandler, SagaCall, check_name, lock};
use crate::{ClientError, HandlerError};

impl Bus {
    /// Answers requests of this name; see [`send_request`](Self::send_request).
    ///
    /// # Errors
    /// `INVALID_SETTING` if this program has a handler for it already, `INVALID_NAME`.
    pub fn register_request_handler<I, O, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<O, E>> + Send + 'static,
    {
        self.register_request_handler_with(name, HandlerOptions::default(), handler)
    }

    /// Like [`register_request_handler`](Self::register_request_handler), with options.
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler); `INVALID_SETTING` for an option.
    pub fn register_request_handler_with<I, O, E, F>(
        &self,
        name: &str,
        options: HandlerOptions,
        handler: impl Fn(I) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<O, E>> + Send + 'static,
    {
        self.register_raw(name, options, RawHandler::Request(of_request(handler)))
    }

    /// Registers a handler for events of this name. A service receives every event from the time that one of its
    /// instances first starts the handler; its instances share the events. Failures are retried according to
    /// [`BusSettings`](super::BusSettings).
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler).
    pub fn register_event_handler<I, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.register_event_handler_with(name, HandlerOptions::default(), move |input, _| handler(input).err_into())
    }

    /// Like [`register_event_handler`](Self::register_event_handler), with options. The handler also gets the
    /// message's id and attempt, and can fail [permanently](HandlerError::permanent).
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler); `INVALID_SETTING` for an option.
    pub fn register_event_handler_with<I, F>(
        &self,
        name: &str,
        options: HandlerOptions,
        handler: impl Fn(I, MessageCall) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.register_raw(name, options, RawHandler::Event(of_message(handler)))
    }

    /// Registers a handler for tasks of this name. Each task goes to one of the programs that have a handler. Failures
    /// are retried according to [`BusSettings`](super::BusSettings).
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler).
    pub fn register_task_handler<I, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.register_task_handler_with(name, HandlerOptions::default(), move |input, _| handler(input).err_into())
    }

    /// Like [`register_task_handler`](Self::register_task_handler), with options. The handler also gets the
    /// message's id, attempt and planned time, and can fail [permanently](HandlerError::permanent).
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler); `INVALID_SETTING` for an option.
    pub fn register_task_handler_with<I, F>(
        &self,
        name: &str,
        options: HandlerOptions,
        handler: impl Fn(I, MessageCall) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.register_raw(name, options, RawHandler::Task(of_message(handler)))
    }

    /// Registers a handler for an action of sagas. It gets the input of the saga, and may be called more than once for
    /// the same step, with the same [`SagaCall::key`].
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler).
    pub fn register_action_handler<I, O, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I, SagaCall) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<O, E>> + Send + 'static,
    {
        self.register_raw(name, HandlerOptions::default(), RawHandler::Action(of_step(handler)))
    }

    /// Like [`register_action_handler`](Self::register_action_handler), with options. The handler can fail
    /// [permanently](HandlerError::permanent).
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler); `INVALID_SETTING` for an option.
    pub fn register_action_handler_with<I, O, F>(
        &self,
        name: &str,
        options: HandlerOptions,
        handler: impl Fn(I, SagaCall) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + Send + 'static,
        F: Future<Output = Result<O, HandlerError>> + Send + 'static,
    {
        self.register_raw(name, options, RawHandler::Action(of_step(handler)))
    }

    /// Registers a handler that undoes an action of sagas. It is called until it succeeds, also if there is nothing to
    /// undo: an action that timed out may have done nothing.
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler).
    pub fn register_compensate_handler<I, O, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I, SagaCall) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<O, E>> + Send + 'static,
    {
        self.register_compensate_handler_with(name, HandlerOptions::default(), handler)
    }

    /// Like [`register_compensate_handler`](Self::register_compensate_handler), with options.
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler); `INVALID_SETTING` for an option.
    pub fn register_compensate_handler_with<I, O, E, F>(
        &self,
        name: &str,
        options: HandlerOptions,
        handler: impl Fn(I, SagaCall) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<O, E>> + Send + 'static,
    {
        self.register_raw(name, options, RawHandler::Compensation(of_step(handler)))
    }

    /// Registers a handler that decodes its input itself.
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler); `INVALID_SETTING` for an option.
    pub fn register_raw(&self, name: &str, options: HandlerOptions, handler: RawHandler) -> Result<(), ClientError> {
        let kind = handler.kind();
        check_name(name)?;
        options.check(kind)?;
        let mut handlers = lock(&self.0.handlers);
        if handlers.iter().any(|known| known.kind == kind && known.name == name) {
            let text = format!("there is a handler for the {} {name:?} already", kind.word());
            return Err(ClientError::invalid_setting(text));
        }
        handlers.push(Registered { kind, name: name.to_owned(), options, handler, is_started: false });
        Ok(())
    }
}
