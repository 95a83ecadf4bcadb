//! [`transition`]: the state machine of sagas.

use std::time::Duration;

use serde_json::Value;

use super::{SagaError, SagaFailure, SagaIntervention, SagaState, SagaStatus, TEXT_BYTES_MAX, check_reason};

/// Pause after the first failed attempt of a step. It doubles with each one.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);
pub(super) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);

/// The number of interventions that a state lists. Earlier interventions remain in the earlier states of the saga's
/// stream.
pub(super) const INTERVENTIONS_KEPT: usize = 16;

/// Something that happens to a saga.
#[derive(Debug, Clone, PartialEq)]
pub enum SagaEvent {
    /// A worker begins an attempt.
    Claimed,
    /// The worker returns the attempt without having called its handler.
    Released,
    /// The attempt succeeded with this result.
    Succeeded(Value),
    /// The attempt failed with this error.
    Failed(String),
    /// Like `Failed`, but an action isn't tried again. A compensation is still retried.
    FailedPermanently(String),
    /// The claim expired without an outcome.
    Abandoned,
    /// The saga's deadline has passed.
    DeadlinePassed,
    /// An operator retries the current step, or skips the current compensation.
    Intervened {
        /// Whether the step is skipped. If not, it is retried.
        skipped: bool,
        /// The operator's reason.
        reason: String,
        /// When the operator intervened, in ms since 1970.
        time_ms: u64,
    },
}

/// The result of [`transition`].
#[derive(Debug, Clone, PartialEq)]
pub struct Transition {
    /// The state to append.
    pub state: SagaState,
    /// How long the delivery of the new state is delayed.
    pub pause: Option<Duration>,
}

/// Returns the state that follows an event. The caller must make sure that no attempt of another worker is running, and
/// append the result only if `state` is still the last one.
pub fn transition(state: SagaState, event: SagaEvent) -> Result<Transition, SagaError> {
    transition_with_further_attempts(state, event, 0)
}

/// Like [`transition`], but the current action may fail `further_attempts` more times than its step allows.
pub fn transition_with_further_attempts(
    state: SagaState,
    event: SagaEvent,
    further_attempts: u32,
) -> Result<Transition, SagaError> {
    if state.status.is_over() {
        return Err(SagaError::Ended(state.status));
    }
    let attempts = state.step().map_or(0, |step| step.attempts.saturating_add(further_attempts));
    let backs_off = !matches!(event, SagaEvent::Released | SagaEvent::Intervened { .. });
    let state = match event {
        SagaEvent::Claimed => return Ok(Transition { state: SagaState { claimed: true, ..state }, pause: None }),
        SagaEvent::Released => state,
        SagaEvent::Succeeded(result) => state.succeeded(result, attempts),
        SagaEvent::Failed(error) => state.failed(&error, attempts),
        SagaEvent::FailedPermanently(error) => state.failed(&error, 1),
        SagaEvent::Abandoned => state.failed("the worker reported no outcome within the step's timeout", attempts),
        SagaEvent::DeadlinePassed if state.status != SagaStatus::Running => return Err(SagaError::NotRunning),
        SagaEvent::DeadlinePassed => state.give_up("the saga's deadline has passed"),
        SagaEvent::Intervened { skipped, reason, time_ms } => state.intervened(skipped, reason, time_ms)?,
    };
    let pause = (backs_off && state.failed_attempts > 0).then(|| doubling_pause(state.failed_attempts));
    Ok(Transition { state: SagaState { turn: state.turn.wrapping_add(1), claimed: false, ..state }, pause })
}

/// The pause before the next attempt, after a step has failed `failed_attempts` times: 0.1 s, 0.2 s, 0.4 s and so on.
pub fn doubling_pause(failed_attempts: u32) -> Duration {
    RETRY_PAUSE.saturating_mul(2_u32.saturating_pow(failed_attempts.saturating_sub(1))).min(RETRY_PAUSE_MAX)
}

impl SagaState {
    fn succeeded(mut self, result: Value, attempts: u32) -> Self {
        if self.status == SagaStatus::Compensating {
            self.compensations = self.compensations.saturating_add(1);
            return self.step_back();
        }
        self.results.insert(self.action(), result);
        if let Err(error) = self.check_size() {
            self.results.remove(&self.action());
            return self.failed(&error.to_string(), attempts);
        }
        self.position = self.position.saturating_add(1);
        self.enter_step()
    }

    /// Counts a failure. An action is given up once it has failed `attempts` times.
    fn failed(mut self, error: &str, attempts: u32) -> Self {
        let failures = self.failures.entry(self.next()).or_default();
        *failures = failures.saturating_add(1);
        self.failed_attempts = self.failed_attempts.saturating_add(1);
        let error = &error[..error.floor_char_boundary(TEXT_BYTES_MAX)];
        if self.status == SagaStatus::Running && self.failed_attempts >= attempts {
            return self.give_up(error);
        }
        Self { last_error: error.to_owned(), ..self }
    }

    fn intervened(mut self, skipped: bool, reason: String, time_ms: u64) -> Result<Self, SagaError> {
        check_reason(&reason)?;
        if skipped && self.status != SagaStatus::Compensating {
            return Err(SagaError::NotCompensating);
        }
        self.interventions.push(SagaIntervention { step: self.next(), skipped, reason, time_ms });
        self.interventions.drain(..self.interventions.len().saturating_sub(INTERVENTIONS_KEPT));
        Ok(if skipped { self.step_back() } else { self })
    }

    fn action(&self) -> String {
        self.step().map(|step| step.action.clone()).unwrap_or_default()
    }

    /// Begins to compensate, with the current step if it was tried: an attempt that failed may have had an effect.
    fn give_up(mut self, error: &str) -> Self {
        self.failure = Some(SagaFailure { action: self.action(), error: error.to_owned() });
        self.status = SagaStatus::Compensating;
        if self.failed_attempts > 0 { self.enter_step() } else { self.step_back() }
    }

    fn step_back(mut self) -> Self {
        match self.position.checked_sub(1) {
            Some(before) => self.position = before,
            None => self.status = SagaStatus::Compensated,
        }
        self.enter_step()
    }

    /// Resets the attempts, skips steps without a compensation while compensating, and detects the saga's end.
    fn enter_step(mut self) -> Self {
        self.failed_attempts = 0;
        self.last_error = String::new();
        self.position = self.position.min(self.steps.len());
        if self.status == SagaStatus::Running && self.position >= self.steps.len() {
            self.status = SagaStatus::Completed;
        }
        while self.status == SagaStatus::Compensating
            && self.steps.get(self.position).is_none_or(|step| step.compensation.is_none())
        {
            match self.position.checked_sub(1) {
                Some(before) => self.position = before,
                None => self.status = SagaStatus::Compensated,
            }
        }
        self
    }
}
