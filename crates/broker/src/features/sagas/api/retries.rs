//! Decides whether a failed attempt counts against its step's attempts, and how long the pause before the next attempt
//! is (docs/design/failing-consumers.md).

use std::time::Duration;

use quorate_model::meta::numbered::Setting;
use quorate_model::partition::subscription::deliver::StepAttempt;
use quorate_model::partition::subscription::limited_error;
use quorate_model::saga::{
    SagaError, SagaEvent, SagaState, SagaStatus, Transition, bus_of, doubling_pause, step_subscription,
    transition_with_further_attempts,
};
use quorate_model::{ClusterMap, RetryPolicy};

use super::millis;
use super::store::StoredState;
use crate::delivery::dispatch::{AckAction, AckOutcome};
use crate::features::sagas::engine::token::Token;
use crate::platform::deadline::Deadline;
use crate::session::Session;

/// The length of an outage that an action should survive. Its last attempt starts at least this long after its first
/// failure, unless its subscription has a retry policy.
const OUTAGE: Duration = Duration::from_secs(4);

/// The pause before the next attempt, after a failure that doesn't use up one of the step's attempts.
pub(super) const UNCOUNTED_PAUSE: Duration = Duration::from_secs(1);

impl Session {
    /// Reports a failed attempt to the dispatcher of the step's subscription, and returns whether the failure uses up
    /// one of the step's attempts.
    ///
    /// The dispatcher answers `Deferred` if the failure shouldn't count, for example because its circuit breaker
    /// suspects an outage, or because this was the last attempt and another worker may succeed. In all other cases the
    /// failure counts, even if the dispatcher doesn't answer, as after a change of leader.
    pub(super) async fn counts_failure(
        &self,
        bus: &str,
        token: &Token<'_>,
        stored: &StoredState,
        error: &str,
        deadline: Deadline,
    ) -> bool {
        let map = self.cluster.map.current();
        let is_last = Retries::of(&map, stored, self.now_ms()).is_last_of_several(&stored.state);
        let attempt = if is_last { StepAttempt::Last } else { StepAttempt::Other };
        let judge = AckAction::JudgeStep { attempt, error: limited_error(error.to_owned()) };
        self.settle_token(bus, token, &judge, deadline).await != Some(AckOutcome::Deferred)
    }
}

/// The inputs, besides the saga's state, that decide whether and when the current step is tried again.
///
/// In a saga with a deadline, an action may get one attempt beyond its step's number. That is the "further attempt".
pub(super) struct Retries<'a> {
    /// The policy of the step's subscription, if an update has set one. It replaces the default pauses.
    policy: Option<&'a RetryPolicy>,
    /// When the previous attempt failed, in ms since 1970.
    failed_ms: Option<u64>,
    now_ms: u64,
}

impl<'a> Retries<'a> {
    pub(super) fn of(map: &'a ClusterMap, stored: &StoredState, now_ms: u64) -> Self {
        let name = bus_of(&stored.topic).and_then(|bus| step_subscription(bus, &stored.state.next())?.ok());
        let subscription = name.and_then(|name| map.subscription(name.as_str()));
        Self {
            policy: subscription.filter(|it| map.setting(it.id, Setting::RetriesSteps).is_some()).map(|it| &it.retry),
            failed_ms: stored.failed_ms,
            now_ms,
        }
    }

    /// Applies an event. If the event is a failure and the step is tried again, the result has the pause until then.
    pub(super) fn transition(&self, state: SagaState, event: SagaEvent) -> Result<Transition, SagaError> {
        let further = self.pause_before_further_attempt(&state);
        let Transition { state, pause } = transition_with_further_attempts(state, event, further.is_some().into())?;
        let pause = pause.map(|doubling| match self.policy {
            Some(policy) => Duration::from_millis(policy.pause_ms(state.failed_attempts, fastrand::u64(..))),
            None if state.deadline_ms.is_some() => further.unwrap_or(doubling),
            None if is_at_last_attempt(&state) => rest_of_outage(state.failed_attempts).max(doubling),
            None => doubling,
        });
        Ok(Transition { state, pause })
    }

    /// The time of the previous failure, if a new state must carry it because a further attempt may follow.
    pub(super) fn failed_ms_after(&self, next: &Transition) -> Option<u64> {
        let is_needed = next.state.deadline_ms.is_some() && is_at_last_attempt(&next.state);
        let failed_ms = if next.pause.is_some() { Some(self.now_ms) } else { self.failed_ms };
        failed_ms.filter(|_| is_needed && next.state.failed_attempts > 0)
    }

    /// Whether the action has failed before, and one more failure makes the saga compensate.
    fn is_last_of_several(&self, state: &SagaState) -> bool {
        state.failed_attempts > 0 && is_at_last_attempt(state) && self.pause_before_further_attempt(state).is_none()
    }

    /// If a failure of the current attempt leads to the further attempt, returns the pause between the two.
    ///
    /// A long pause could use up the time that later steps need. So in a saga with a deadline, an action first gets all
    /// its attempts with the short pauses, and only a further attempt waits for the end of an outage.
    fn pause_before_further_attempt(&self, state: &SagaState) -> Option<Duration> {
        let deadline_ms = state.deadline_ms.filter(|deadline_ms| *deadline_ms > self.now_ms)?;
        let attempts = state.step().filter(|_| state.status == SagaStatus::Running)?.attempts;
        let uses_up_attempts = attempts > 1 && state.failed_attempts == attempts - 1;
        if !uses_up_attempts || self.policy.is_some() {
            return None;
        }

        // The long pause counts from the previous failure, so that the current attempt doesn't delay the further one.
        let short_pause_ms = millis(doubling_pause(state.failed_attempts));
        // A stored state may lack the time of the previous failure. It is then estimated.
        let previous_failure_ms = self.failed_ms.unwrap_or(self.now_ms.saturating_sub(short_pause_ms));
        let half_left_ms = deadline_ms.saturating_sub(previous_failure_ms) / 2;
        let long_pause_ms = millis(rest_of_outage(state.failed_attempts)).min(half_left_ms);

        // If the short pause was at least as long, the current attempt has already waited for the outage to end, and no
        // further attempt follows.
        let due_ms = previous_failure_ms.saturating_add(long_pause_ms);
        (long_pause_ms > short_pause_ms).then(|| Duration::from_millis(due_ms.saturating_sub(self.now_ms)))
    }
}

/// Whether the saga's action has at most one of its step's attempts left.
fn is_at_last_attempt(state: &SagaState) -> bool {
    let attempt = state.failed_attempts.saturating_add(1);
    state.status == SagaStatus::Running && state.step().is_some_and(|step| attempt >= step.attempts)
}

/// The part of [`OUTAGE`] that is left after the doubling pauses between `failed_attempts` failures.
fn rest_of_outage(failed_attempts: u32) -> Duration {
    // Each pause doubles the previous one, so all earlier pauses add up to the next pause minus the first.
    OUTAGE.saturating_sub(doubling_pause(failed_attempts) - doubling_pause(1))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use quorate_model::saga::step;

    use super::*;

    const DEFAULT: Retries = Retries { policy: None, failed_ms: None, now_ms: 0 };

    fn saga(attempts: u32, deadline_ms: Option<u64>) -> SagaState {
        SagaState { steps: vec![step("pay").attempts(attempts)], deadline_ms, ..SagaState::default() }
    }

    /// The times at which the attempts of an action are due, if a worker claims and fails each `attempt_ms` later.
    fn starts_with(mut retries: Retries, mut state: SagaState, attempt_ms: u64) -> Vec<u64> {
        let mut starts = Vec::new();
        while state.status == SagaStatus::Running {
            starts.push(retries.now_ms);
            retries.now_ms += attempt_ms;
            let claim = retries.transition(state, SagaEvent::Claimed).unwrap();
            retries.failed_ms = retries.failed_ms_after(&claim);

            let is_last = retries.is_last_of_several(&claim.state);
            let next = retries.transition(claim.state, SagaEvent::Failed("down".to_owned())).unwrap();
            assert_eq!(is_last, next.pause.is_none() && starts.len() > 1);
            retries.failed_ms = retries.failed_ms_after(&next);
            retries.now_ms += next.pause.map_or(0, millis);
            state = next.state;
        }
        starts
    }

    fn starts(attempts: u32, deadline_ms: Option<u64>) -> Vec<u64> {
        starts_with(DEFAULT, saga(attempts, deadline_ms), 0)
    }

    #[test]
    fn without_a_deadline_the_last_attempt_follows_the_first_failure_by_four_seconds() {
        assert_eq!(starts(1, None), [0]);
        assert_eq!(starts(2, None), [0, 4_000]);
        assert_eq!(starts(3, None), [0, 100, 4_000]);
        assert_eq!(starts(6, None), [0, 100, 300, 700, 1_500, 4_000]);
        assert_eq!(starts(7, None), [0, 100, 300, 700, 1_500, 3_100, 6_300]);
    }

    #[test]
    fn with_a_deadline_only_a_further_attempt_has_the_long_pause() {
        assert_eq!(starts(1, Some(60_000)), [0]);
        assert_eq!(starts(2, Some(60_000)), [0, 100, 4_000]);
        assert_eq!(starts(3, Some(60_000)), [0, 100, 300, 4_000]);
        assert_eq!(starts(3, Some(3_100)), [0, 100, 300, 1_600], "half of the time that was left");
    }

    #[test]
    fn the_long_pause_before_a_further_attempt_overlaps_a_slow_last_attempt() {
        assert_eq!(starts_with(DEFAULT, saga(2, Some(60_000)), 1_000), [0, 1_100, 5_000]);
        assert_eq!(starts_with(DEFAULT, saga(2, Some(60_000)), 5_000), [0, 5_100, 10_100]);
    }

    #[test]
    fn no_further_attempt_is_made_if_the_short_pause_was_as_long_as_the_long_pause() {
        assert_eq!(starts(7, Some(60_000)), starts(7, None));
        assert_eq!(starts(3, Some(400)), [0, 100, 300]);
    }

    #[test]
    fn no_further_attempt_follows_a_permanent_error() {
        let at_last_attempt = SagaState { failed_attempts: 2, ..saga(3, Some(60_000)) };
        let next = DEFAULT.transition(at_last_attempt, SagaEvent::FailedPermanently("declined".to_owned())).unwrap();
        assert_eq!(next.state.status, SagaStatus::Compensated);
    }
}
