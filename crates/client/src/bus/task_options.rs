//! [`SubmitOptions`]: how a task is stored and delivered.

use std::time::Duration;

use crate::Message;

/// Options for [`Bus::submit`](super::Bus::submit).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct SubmitOptions {
    priority: u8,
    delay: Duration,
    deduplication_id: Option<String>,
    key: String,
    attributes: Vec<(String, String)>,
    expiry: Option<Duration>,
}

impl SubmitOptions {
    /// Sets the priority, 0 to 9. Waiting tasks with a higher priority are delivered first. Default 0.
    pub fn priority(self, priority: u8) -> Self {
        Self { priority, ..self }
    }

    /// Delivers the task no earlier than after this time. Default: at once.
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay, ..self }
    }

    /// Sets an id of 1 to 128 bytes. The bus stores one task with this name, id and key within ten minutes. A
    /// repeated submission returns the message id of the first.
    ///
    /// A repeated submission is also dropped if the first task was [cancelled](super::Bus::cancel_task), and then
    /// nothing runs. To replace a cancelled task, use a new id.
    pub fn deduplication_id(self, id: impl Into<String>) -> Self {
        Self { deduplication_id: Some(id.into()), ..self }
    }

    /// Sets the ordering key. The tasks of one name and key run one at a time, in order.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { key: key.into(), ..self }
    }

    /// Drops the task if it still waits for an attempt after this time.
    pub fn expire_after(self, time: Duration) -> Self {
        Self { expiry: Some(time), ..self }
    }

    /// Adds an attribute, which the handler finds in [`MessageCall::attributes`](super::MessageCall::attributes). The
    /// keys `task`, `event` and `quorate.*` are reserved.
    pub fn attribute(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.attributes.push((key.into(), value.into()));
        self
    }

    pub(super) fn apply(self, message: Message) -> Message {
        let Self { priority, delay, deduplication_id, key, attributes, expiry } = self;
        let deliver_after = (!delay.is_zero()).then_some(delay);
        Message {
            deduplication_id,
            attributes,
            deliver_after,
            expire_after: expiry,
            ..message.priority(priority).ordering_key(key)
        }
    }
}
