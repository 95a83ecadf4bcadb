//! The state and the cancellation of a bus's tasks, and the schedules that submit them.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1::BusUse;
use quorate_types::MessageId;
use serde::Serialize;

use super::{Bus, check_name};
use crate::{Cancellation, ClientError, Message, MessageStatus, Missed, Schedule, ScheduleSpec, Timing};

/// Options for [`Bus::schedule_task`]. A [`Timing`] converts into the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct ScheduleOptions(ScheduleSpec);

impl From<Timing> for ScheduleOptions {
    fn from(timing: Timing) -> Self {
        Self(ScheduleSpec::new("", "", timing))
    }
}

impl ScheduleOptions {
    /// Sets what is submitted after downtime. Default: the newest occurrence.
    pub fn missed(self, missed: Missed) -> Self {
        Self(self.0.missed(missed))
    }

    /// See [`SubmitOptions::priority`](super::SubmitOptions::priority).
    pub fn priority(self, priority: u8) -> Self {
        Self(ScheduleSpec { priority, ..self.0 })
    }

    /// See [`SubmitOptions::key`](super::SubmitOptions::key).
    pub fn key(self, key: impl Into<String>) -> Self {
        Self(ScheduleSpec { ordering_key: key.into(), ..self.0 })
    }
}

/// The fields of a [`ScheduleSpec`] that make it submit a task; from [`Bus::prepare_schedule`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleTarget {
    /// The schedule's full name.
    pub name: String,
    /// The topic of the bus's tasks.
    pub topic: String,
    /// The attributes that name the task.
    pub attributes: BTreeMap<String, String>,
}

impl Bus {
    /// Has the broker submit a task at each occurrence of a schedule. This [puts](crate::Schedules::put) the schedule
    /// `BUS.schedule.SCHEDULE`, so every instance of a service can call it at its start. The handler gets the time
    /// of each occurrence in [`MessageCall::planned_time`](crate::MessageCall::planned_time).
    ///
    /// # Errors
    /// As [`Schedules::put`](crate::Schedules::put); `INVALID_JSON`.
    pub async fn schedule_task(
        &self,
        schedule: &str,
        name: &str,
        task: &(impl Serialize + ?Sized),
        options: impl Into<ScheduleOptions>,
    ) -> Result<Schedule, ClientError> {
        let data = Message::json(task)?.data;
        let target = self.prepare_schedule(schedule, name).await?;
        let ScheduleOptions(spec) = options.into();
        let spec = ScheduleSpec { name: target.name, topic: target.topic, attributes: target.attributes, data, ..spec };
        self.0.client.schedules().put(&spec).await
    }

    /// Creates the subscription of the task `name`, and returns the fields that make a schedule submit this task. For
    /// callers that put the schedule themselves.
    ///
    /// # Errors
    /// `INVALID_NAME`, or why the subscription can't be created.
    pub async fn prepare_schedule(&self, schedule: &str, name: &str) -> Result<ScheduleTarget, ClientError> {
        check_name(schedule)?;
        check_name(name)?;
        // A cached answer would hide that the topic was deleted.
        let topic = self.join(self.join_request(BusUse::SubmitTask, name)).await?.topic;
        Ok(ScheduleTarget {
            name: format!("{}.schedule.{schedule}", self.0.name),
            topic,
            attributes: BTreeMap::from([("task".to_owned(), name.to_owned())]),
        })
    }

    /// The state of a task, by the id that [`submit`](Self::submit) has returned.
    ///
    /// # Errors
    /// As [`Messages::status`](crate::Messages::status).
    pub async fn task_status(&self, id: MessageId) -> Result<MessageStatus, ClientError> {
        self.0.client.messages().status("", id.to_string()).await
    }

    /// The state of a task, once it [has ended](MessageStatus::has_ended) or `timeout` has passed.
    ///
    /// # Errors
    /// As [`Messages::status`](crate::Messages::status).
    pub async fn wait_for_task(&self, id: MessageId, timeout: Duration) -> Result<MessageStatus, ClientError> {
        self.0.client.messages().wait("", id.to_string(), timeout).await
    }

    /// Cancels a task, unless its handler has started or it has ended. The task keeps its
    /// [deduplication id](super::SubmitOptions::deduplication_id), so a task that replaces it needs a new one.
    ///
    /// # Errors
    /// As [`Messages::status`](crate::Messages::status).
    pub async fn cancel_task(&self, id: MessageId) -> Result<Cancellation, ClientError> {
        self.0.client.messages().cancel("", id.to_string()).await
    }

    /// Cancels a task, unless it has ended. A running handler may still finish, and can check
    /// [`MessageCall::lease_lost`](crate::MessageCall::lease_lost).
    ///
    /// # Errors
    /// As [`Messages::status`](crate::Messages::status).
    pub async fn cancel_task_even_if_running(&self, id: MessageId) -> Result<Cancellation, ClientError> {
        self.0.client.messages().cancel_even_if_running("", id.to_string()).await
    }
}
