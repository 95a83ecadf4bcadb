//! Decides whether a failed attempt counts, and how long the pause before the next one is (ADR 0105).

use std::time::Duration;

use quorate_model::level::JOBS_LEVEL;
use quorate_model::meta::numbered::{Setting, SettingsChange};
use quorate_model::partition::subscription::deliver::StepAttempt;
use quorate_model::partition::subscription::limited_error;
use quorate_model::saga::{SagaState, SagaStatus, bus_of, step_subscription};
use quorate_model::{ClusterMap, RetryPolicy, SubscriptionName};

use super::token::Token;
use crate::deadline::Deadline;
use crate::dispatch::{AckAction, AckOutcome};
use crate::error::ApiError;
use crate::session::Session;

/// An action's last attempt starts at least so long after its first failure, unless its subscription has a policy.
const OUTAGE: Duration = Duration::from_secs(4);

/// The pause after a failure that doesn't count.
pub(super) const UNCOUNTED_PAUSE: Duration = Duration::from_secs(1);

impl Session {
    /// Reports a failed attempt to the dispatcher, and returns whether it counts. It does if no verdict comes, as after
    /// a change of leader.
    pub(super) async fn counts_failure(
        &self,
        (bus, token): (&str, &Token<'_>),
        state: &SagaState,
        error: &str,
        deadline: Deadline,
    ) -> bool {
        if self.cluster.map.current().writable_level() < JOBS_LEVEL {
            return true;
        }
        let is_last = state.failed_attempts > 0 && is_before_last_attempt(state);
        let attempt = if is_last { StepAttempt::Last } else { StepAttempt::Other };
        let judge = AckAction::JudgeStep { attempt, error: limited_error(error.to_owned()) };
        self.settle_token(bus, token, &judge, deadline).await != Some(AckOutcome::Deferred)
    }

    /// The settings that go with an update of a subscription's retry policy; `policy` is `None` if it is removed.
    ///
    /// Released buses store their tasks' policy in the subscriptions of steps, and a client may send it back with other
    /// settings. So a policy applies to a step's attempts only if it changes, or `is_alone` in the update.
    pub(in crate::session) async fn step_retries(
        &self,
        name: &SubscriptionName,
        policy: Option<&RetryPolicy>,
        is_alone: bool,
    ) -> Result<SettingsChange, ApiError> {
        let found = self.cluster.find(|map| map.subscription(name.as_str()).cloned()).await?;
        let map = self.cluster.map.current();
        let of_step = found.filter(|it| {
            let bus =
                map.topic_by_id(it.topic).filter(|topic| topic.id.is_keyed()).and_then(|it| bus_of(it.name.as_str()));
            let rest = bus.and_then(|bus| name.as_str().strip_prefix(bus));
            rest.is_some_and(|rest| rest.starts_with(".do.") || rest.starts_with(".undo."))
        });
        let is_meant = of_step.is_some_and(|it| is_alone || policy != Some(&it.retry));
        let change = (Setting::RetriesSteps, policy.map(|_| 1));
        Ok((is_meant && map.writable_level() >= JOBS_LEVEL).then_some(change).into_iter().collect())
    }
}

/// Whether the next failure of the saga's action makes it compensate.
fn is_before_last_attempt(state: &SagaState) -> bool {
    state.status == SagaStatus::Running && state.step().is_some_and(|it| state.failed_attempts + 1 >= it.attempts)
}

/// The pause after a failed attempt has led to `state`. `doubling` is that of the state machine.
pub(super) fn pause(map: &ClusterMap, topic: &str, state: &SagaState, doubling: Duration, now_ms: u64) -> Duration {
    let name = bus_of(topic).and_then(|bus| step_subscription(bus, &state.next())?.ok());
    let subscription = name.and_then(|name| map.subscription(name.as_str()));
    match subscription.filter(|it| map.setting(it.id, Setting::RetriesSteps).is_some()) {
        Some(it) => Duration::from_millis(it.retry.pause_ms(state.failed_attempts, fastrand::u64(..))),
        None => default_pause(state, doubling, now_ms),
    }
}

fn default_pause(state: &SagaState, doubling: Duration, now_ms: u64) -> Duration {
    if !is_before_last_attempt(state) {
        return doubling;
    }
    let first = doubling / 2_u32.saturating_pow(state.failed_attempts.saturating_sub(1));
    let half_left = state.deadline_ms.map_or(OUTAGE, |ms| Duration::from_millis(ms.saturating_sub(now_ms) / 2));
    // The earlier pauses add up to this one without the first.
    OUTAGE.saturating_sub(doubling - first).min(half_left).max(doubling)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use quorate_model::saga::{SagaEvent, step, transition};

    use super::*;

    /// The pauses of an action that always fails, in ms.
    fn pauses(attempts: u32, deadline_ms: Option<u64>) -> Vec<u128> {
        let mut state = SagaState { steps: vec![step("pay").attempts(attempts)], deadline_ms, ..SagaState::default() };
        std::iter::from_fn(|| {
            let next = transition(state.clone(), SagaEvent::Failed("down".to_owned())).unwrap();
            state = next.state;
            Some(default_pause(&state, next.pause?, 0).as_millis())
        })
        .collect()
    }

    #[test]
    fn the_last_attempt_follows_the_first_failure_by_four_seconds_if_the_deadline_allows() {
        assert_eq!(pauses(1, None), [0; 0]);
        assert_eq!(pauses(2, None), [4_000]);
        assert_eq!(pauses(3, None), [100, 3_900]);
        assert_eq!(pauses(6, None), [100, 200, 400, 800, 2_500]);
        assert_eq!(pauses(7, None), [100, 200, 400, 800, 1_600, 3_200]);
        assert_eq!(pauses(3, Some(3_000)), [100, 1_500]);
        assert_eq!(pauses(3, Some(0)), [100, 200]);
    }
}
