//! Claims keep the attempts of a saga from overlapping.
//!
//! A worker appends a claim before each attempt, and cancels the attempt when the claim's time is over, counted from before it sent the claim.
//! Everybody else counts the same time from when they first saw it. So this needs clocks of the same speed, not of the same time.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use quorate_model::sabotage::{Bug, is_planted};
use tokio::time::Instant;

use super::lock;
use super::saga::SagaState;
use crate::Version;

/// Allowed for appending the claim, and again for appending the outcome.
const APPEND_TIME: Duration = Duration::from_secs(1);

/// A sighting is forgotten this long after its claim has expired.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// The error of an attempt whose claim has expired.
pub(super) const ABANDONED: &str = "the worker reported no outcome within the step's timeout";

/// Claims of other workers: when this process first saw each, and how long it lasts.
#[derive(Debug, Default)]
pub(super) struct Sightings(Mutex<BTreeMap<Version, (Instant, Duration)>>);

impl Sightings {
    /// How long to wait before looking at the saga again; `None` if no attempt can be running.
    pub(super) fn wait(&self, state: &SagaState, version: Version) -> Option<Duration> {
        if !state.claimed || is_planted(Bug::CompensationOvertakesAction) {
            return None;
        }
        let mut sightings = lock(&self.0);
        if !sightings.contains_key(&version) {
            sightings.retain(|_, (seen, lasts)| seen.elapsed() < *lasts + FORGET_AFTER);
        }
        let (seen, lasts) = *sightings.entry(version).or_insert((Instant::now(), state.timeout() + 2 * APPEND_TIME));
        // In several steps: each redelivery may reach another process, which has to start its own count.
        let wait = lasts.checked_sub(seen.elapsed()).filter(|left| !left.is_zero());
        wait.map(|left| left.min(lasts / 8).max(Duration::from_millis(10)))
    }
}

/// How long an attempt may take if its claim was sent at `sent`. `None`: less than half of its timeout, so the claim must be renewed.
pub(super) fn time_for_attempt(state: &SagaState, sent: Instant) -> Option<Duration> {
    let left = (state.timeout() + APPEND_TIME).checked_sub(sent.elapsed())?;
    (left >= state.timeout() / 2).then_some(left.min(state.timeout()))
}
