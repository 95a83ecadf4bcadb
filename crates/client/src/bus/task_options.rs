//! [`TaskOptions`]: the priority and the delay of a task.

use std::time::Duration;

use crate::Message;

/// Options for [`Bus::submit_task_with`](super::Bus::submit_task_with).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TaskOptions {
    priority: u8,
    delay: Duration,
}

impl TaskOptions {
    /// Sets the priority, 0 to 9. Waiting tasks with a higher priority are delivered first. Default 0.
    #[must_use]
    pub fn priority(self, priority: u8) -> Self {
        Self { priority, ..self }
    }

    /// Delivers the task no earlier than after this time. Default: at once.
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay, ..self }
    }

    pub(super) fn apply(self, message: Message) -> Message {
        let message = message.priority(self.priority);
        if self.delay.is_zero() { message } else { message.deliver_after(self.delay) }
    }
}
