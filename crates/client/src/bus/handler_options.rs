//! [`HandlerOptions`]: the limits and retries of one handler.

use std::time::Duration;

use super::handler::Kind;
use super::settings::{CONCURRENCY_MAX, check_count, check_timeout};
use crate::{ClientError, DeadLetterPolicy, RetryPolicy, Subscription, SubscriptionUpdate};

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
}

impl HandlerOptions {
    /// Limits the concurrent calls: 1 to 10,000.
    pub fn concurrency(self, calls: u32) -> Self {
        Self { concurrency: Some(calls), ..self }
    }

    /// Drops the handler's future after this time, which fails the call.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Sets the attempts after which an event or a task goes to `BUS.failed`: 1 to 1,000. Changing them in an existing
    /// subscription needs the permission `subscriptions.update`.
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts: Some(attempts), ..self }
    }

    /// Sets the pauses between the [`attempts`](Self::attempts). Changing them in an existing subscription also needs
    /// the permission `subscriptions.update`. For an action or a compensation, the policy applies to the attempts of
    /// its step.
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

    pub(super) fn check(&self, kind: Kind) -> Result<(), ClientError> {
        self.concurrency.map_or(Ok(()), |calls| check_count("concurrency", calls, CONCURRENCY_MAX))?;
        self.attempts.map_or(Ok(()), |attempts| check_count("attempts", attempts, ATTEMPTS_MAX))?;
        self.timeout.map_or(Ok(()), |timeout| check_timeout("timeout", timeout))?;
        let of_messages = [
            ("attempts", self.attempts.is_some()),
            ("retry_policy", self.retry_policy.is_some() && !kind.is_step()),
            ("isolation_timeout", self.isolation_timeout.is_some()),
            ("spare_slots", self.spare_slots > 0),
        ];
        match of_messages.iter().find(|(_, is_set)| *is_set && !matches!(kind, Kind::Event | Kind::Task)) {
            Some((field, _)) => Err(ClientError::invalid_setting(format!(
                "{field} applies only to events and tasks, not to {}s",
                kind.word()
            ))),
            None => Ok(()),
        }
    }

    /// Returns an update that names only the retry policy; `None` if these options have no policy. Such an update makes
    /// the broker apply the policy to the attempts of a saga's step, even if the policy itself doesn't change.
    pub(super) fn update_of_step(&self) -> Option<SubscriptionUpdate> {
        Some(SubscriptionUpdate { retry_policy: Some(self.retry_policy.clone()?), ..SubscriptionUpdate::default() })
    }

    /// Returns the update that gives the subscription `found` the attempts and the retry policy of these options;
    /// `None` if it already has them.
    pub(super) fn update_of(&self, found: &Subscription, failed_topic: &str) -> Option<SubscriptionUpdate> {
        let current = found.dead_letter_policy.as_ref();
        let topic = current.map_or(failed_topic, |policy| &policy.topic).to_owned();
        let wanted = DeadLetterPolicy { topic, max_delivery_attempts: self.attempts };
        let dead_letter_policy = (self.attempts.is_some() && current != Some(&wanted)).then_some(Some(wanted));
        let mut retry_policy = self.retry_policy.clone();
        // The broker replaces an unset jitter by its default, so an unset jitter must not count as a difference.
        if let Some(RetryPolicy::Exponential { jitter_percent: wanted @ None, .. }) = &mut retry_policy
            && let Some(RetryPolicy::Exponential { jitter_percent, .. }) = found.retry_policy
        {
            *wanted = jitter_percent;
        }
        let retry_policy = retry_policy.filter(|wanted| found.retry_policy.as_ref() != Some(wanted));
        let update = SubscriptionUpdate { dead_letter_policy, retry_policy, ..SubscriptionUpdate::default() };
        (update != SubscriptionUpdate::default()).then_some(update)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_is_updated_only_where_an_option_differs() {
        let minimum = Duration::from_secs(1);
        let maximum = Duration::from_secs(2);
        let pauses = |jitter_percent| RetryPolicy::Exponential { minimum, maximum, jitter_percent };
        let limit = |attempts| Some(DeadLetterPolicy { topic: "own".into(), max_delivery_attempts: Some(attempts) });
        let found =
            Subscription { retry_policy: Some(pauses(Some(20))), dead_letter_policy: limit(5), ..Default::default() };
        let same = HandlerOptions::default().attempts(5).retry_policy(pauses(None));
        assert_eq!(HandlerOptions::default().update_of(&found, "failed"), None);
        assert_eq!(same.update_of(&found, "failed"), None);
        let expected = SubscriptionUpdate { dead_letter_policy: Some(limit(2)), ..Default::default() };
        assert_eq!(same.attempts(2).update_of(&found, "failed"), Some(expected));
    }

    #[test]
    fn handler_options_beyond_their_limits_or_for_the_wrong_kind_of_handler_are_refused() {
        let options = HandlerOptions::default;
        assert_eq!(options().attempts(1_000).concurrency(10_000).check(Kind::Task), Ok(()));
        for wrong in [options().attempts(1_001), options().concurrency(0), options().timeout(Duration::ZERO)] {
            assert!(wrong.check(Kind::Task).is_err(), "{wrong:?}");
        }
        assert!(options().attempts(2).check(Kind::Request).is_err());
    }
}
