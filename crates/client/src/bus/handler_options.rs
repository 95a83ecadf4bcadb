//! [`HandlerOptions`]: the limits and retries of one handler.

use std::time::Duration;

use super::handler::HandlerKind;
use super::settings::{CONCURRENCY_MAX, check_count, check_timeout};
use crate::{ClientError, RetryPolicy};

/// The most attempts that the broker accepts in a dead-letter policy.
const ATTEMPTS_MAX: u32 = 1_000;

/// Options for [`Bus::register_task_handler_with`](super::Bus::register_task_handler_with) and the other
/// `register_*_with` methods. They replace the [`BusSettings`](super::BusSettings) for one handler.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct HandlerOptions {
    pub(super) concurrency: Option<u32>,
    pub(super) timeout: Option<Duration>,
    pub(super) attempts: Option<u32>,
    pub(super) retry_policy: Option<RetryPolicy>,
    pub(super) isolation_timeout: Option<Duration>,
    pub(super) spare_slots: u32,
    pub(super) has_result: bool,
}

impl HandlerOptions {
    /// Limits the concurrent calls: 1 to 10,000.
    pub fn concurrency(self, calls: u32) -> Self {
        Self { concurrency: Some(calls), ..self }
    }

    /// Drops the handler's future after this time, which fails the call. Storing a task's result doesn't count.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Sets the attempts after which an event or a task becomes a dead letter: 1 to 1,000. Starting the handler stores
    /// them in its subscription, or logs a warning if the caller may not change that.
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts: Some(attempts), ..self }
    }

    /// Sets the backoff between the [`attempts`](Self::attempts), which is stored in the same way. For an action or a
    /// compensation, it applies to the attempts of its step.
    pub fn retry_policy(self, policy: RetryPolicy) -> Self {
        Self { retry_policy: Some(policy), ..self }
    }

    /// Sets the [isolation timeout](crate::SubscriberBuilder::isolation_timeout) of an event or a task.
    pub fn isolation_timeout(self, timeout: Duration) -> Self {
        Self { isolation_timeout: Some(timeout), ..self }
    }

    /// Sets the [spare slots](crate::SubscriberBuilder::spare_slots) of an event or a task.
    pub fn spare_slots(self, spare_slots: u32) -> Self {
        Self { spare_slots, ..self }
    }

    /// Stores the output of a [`RawHandler::Task`](super::RawHandler::Task) as the task's result. A typed
    /// [`Task`](super::Task) sets this itself.
    pub fn has_result(self, has_result: bool) -> Self {
        Self { has_result, ..self }
    }

    pub(super) fn check(&self, kind: HandlerKind) -> Result<(), ClientError> {
        self.concurrency.map_or(Ok(()), |calls| check_count("concurrency", calls, CONCURRENCY_MAX))?;
        self.attempts.map_or(Ok(()), |attempts| check_count("attempts", attempts, ATTEMPTS_MAX))?;
        self.timeout.map_or(Ok(()), |timeout| check_timeout("timeout", timeout))?;
        if self.has_result && kind != HandlerKind::Task {
            return Err(ClientError::invalid_setting(format!("only tasks have a stored result, not {}s", kind.word())));
        }
        let of_messages = [
            ("attempts", self.attempts.is_some()),
            ("retry_policy", self.retry_policy.is_some() && !kind.is_step()),
            ("isolation_timeout", self.isolation_timeout.is_some()),
            ("spare_slots", self.spare_slots > 0),
        ];
        match of_messages.iter().find(|(_, is_set)| *is_set && !matches!(kind, HandlerKind::Event | HandlerKind::Task))
        {
            Some((field, _)) => Err(ClientError::invalid_setting(format!(
                "{field} applies only to events and tasks, not to {}s",
                kind.word()
            ))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handler_options_beyond_their_limits_or_for_the_wrong_kind_of_handler_are_refused() {
        let options = HandlerOptions::default;
        assert_eq!(options().attempts(1_000).concurrency(10_000).check(HandlerKind::Task), Ok(()));
        for wrong in [options().attempts(1_001), options().concurrency(0), options().timeout(Duration::ZERO)] {
            assert!(wrong.check(HandlerKind::Task).is_err(), "{wrong:?}");
        }
        assert!(options().attempts(2).check(HandlerKind::Request).is_err());
    }
}
