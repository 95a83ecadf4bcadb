//! [`Task`] and [`TaskHandle`]: a task's name together with the types of its argument and its result.

use std::any::TypeId;
use std::marker::PhantomData;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::handler::of_message;
use super::{Bus, HandlerOptions, MessageCall, RawHandler, ScheduleOptions, SubmitOptions};
use crate::{Cancellation, Cause, ClientError, HandlerError, Message, MessageId, MessageStatus, Schedule};

/// A task that takes an `I` and has a result `O`; from [`Bus::task`]. The result `()` isn't stored. Cheap to clone.
///
/// ```no_run
/// # use std::time::Duration;
/// # use quorate_client::{Bus, ClientError};
/// # async fn example(bus: Bus) -> Result<(), ClientError> {
/// let charge = bus.task::<u32, String>("charge");
/// charge.register(|cents, _| async move { Ok(format!("{cents} cents received")) })?;
/// bus.start().await?;
/// println!("{}", charge.submit(&990).await?.result(Duration::from_secs(30)).await?);
/// # Ok(()) }
/// ```
pub struct Task<I, O = ()> {
    bus: Bus,
    name: String,
    types: PhantomData<fn(I) -> O>,
}

/// A submitted task with a result `O`.
pub struct TaskHandle<O = ()> {
    bus: Bus,
    id: MessageId,
    duplicate: bool,
    result: PhantomData<fn() -> O>,
}

impl Bus {
    /// Returns the task of this name, for its senders and its workers alike. Makes no call.
    #[must_use]
    pub fn task<I, O>(&self, name: impl Into<String>) -> Task<I, O> {
        Task { bus: self.clone(), name: name.into(), types: PhantomData }
    }
}

impl<I, O> Task<I, O> {
    /// The task's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the handle of a task that any process has submitted.
    #[must_use]
    pub fn handle(&self, id: MessageId) -> TaskHandle<O> {
        TaskHandle { bus: self.bus.clone(), id, duplicate: false, result: PhantomData }
    }
}

impl<I: DeserializeOwned + Send + 'static, O: Serialize + Send + 'static> Task<I, O> {
    /// Registers the task's handler. Its result is stored before the task is acknowledged.
    ///
    /// # Errors
    /// As [`Bus::register_task_handler`].
    pub fn register<F>(&self, handler: impl Fn(I, MessageCall) -> F + Send + Sync + 'static) -> Result<(), ClientError>
    where
        F: Future<Output = Result<O, HandlerError>> + Send + 'static,
    {
        self.register_with(HandlerOptions::default(), handler)
    }

    /// Like [`register`](Self::register), with options.
    ///
    /// # Errors
    /// As [`Bus::register_task_handler_with`].
    pub fn register_with<F>(
        &self,
        options: HandlerOptions,
        handler: impl Fn(I, MessageCall) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        F: Future<Output = Result<O, HandlerError>> + Send + 'static,
    {
        let options = options.has_result(is_stored::<O>());
        self.bus.register_raw(&self.name, options, RawHandler::Task(of_message(handler)))
    }
}

impl<I: Serialize, O> Task<I, O> {
    /// Submits the task, which waits until a worker runs it.
    ///
    /// # Errors
    /// As [`Bus::submit_task`].
    pub async fn submit(&self, input: &I) -> Result<TaskHandle<O>, ClientError> {
        self.submit_with(input, SubmitOptions::default()).await
    }

    /// Like [`submit`](Self::submit), with options.
    ///
    /// # Errors
    /// As [`Bus::submit`].
    pub async fn submit_with(&self, input: &I, options: SubmitOptions) -> Result<TaskHandle<O>, ClientError> {
        let stored = self.bus.submit_raw(&self.name, options.apply(Message::json(input)?), None).await?;
        Ok(TaskHandle { duplicate: stored.duplicate, ..self.handle(stored.message_id) })
    }

    /// Has the broker submit the task at each occurrence of a schedule; see [`Bus::schedule_task`].
    ///
    /// # Errors
    /// As [`Bus::schedule_task`].
    pub async fn schedule(
        &self,
        schedule: &str,
        input: &I,
        options: impl Into<ScheduleOptions>,
    ) -> Result<Schedule, ClientError> {
        self.bus.schedule_task(schedule, &self.name, input, options).await
    }
}

impl<I, O> Clone for Task<I, O> {
    fn clone(&self) -> Self {
        self.bus.task(&self.name)
    }
}

impl<O> TaskHandle<O> {
    /// The task's message id, from which [`Task::handle`] makes a handle in any process.
    #[must_use]
    pub fn id(&self) -> MessageId {
        self.id
    }

    /// Whether a task with the same [deduplication id](SubmitOptions::deduplication_id) was stored already, perhaps by
    /// a retry within this submission. The handle is then that of the stored task.
    #[must_use]
    pub fn duplicate(&self) -> bool {
        self.duplicate
    }

    /// The task's state.
    ///
    /// # Errors
    /// As [`Bus::task_status`].
    pub async fn status(&self) -> Result<MessageStatus, ClientError> {
        self.bus.task_status(self.id).await
    }

    /// Cancels the task, unless its handler has started or it has ended.
    ///
    /// # Errors
    /// As [`Bus::cancel_task`].
    pub async fn cancel(&self) -> Result<Cancellation, ClientError> {
        self.bus.cancel_task(self.id).await
    }
}

impl<O: DeserializeOwned + 'static> TaskHandle<O> {
    /// Waits until the task is done, and returns its result.
    ///
    /// # Errors
    /// `TASK_FAILED` if the task is dead, cancelled, expired or unknown; the error's metadata has the `state` and the
    /// `cause`. `RESULT_NOT_FOUND` if the result has expired. `DEADLINE_EXCEEDED` after `timeout`; the task continues.
    pub async fn result(&self, timeout: Duration) -> Result<O, ClientError> {
        let id = self.id.to_string();
        let json = self.bus.raw_task_result(&id, is_stored::<O>(), timeout).await?;
        let wrong = |error| ClientError::new(Cause::Json, format!("the result of task {id} can't be read: {error}"));
        serde_json::from_slice(&json).map_err(wrong)
    }
}

fn is_stored<O: 'static>() -> bool {
    TypeId::of::<O>() != TypeId::of::<()>()
}
