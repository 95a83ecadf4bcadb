//! Claims keep the attempts of a saga from overlapping.
//!
//! A claim is a lease on a saga's step. A worker appends one before each attempt, and cancels the attempt when the
//! claim expires, timed from before it sent the claim. Other workers time the claim from when they first saw it. So
//! clocks must run at the same rate, but needn't be synchronised.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use quorate_types::sabotage::{Bug, is_planted};
use quorate_types::saga::{CLAIM_TIME, SagaState};
use tokio::time::Instant;

use crate::Version;
use crate::bus::lock;

/// How long a claim outlasts its step's timeout. It allows `CLAIM_TIME` for appending the claim, and the same again for
/// appending the outcome.
const GRACE: Duration = CLAIM_TIME.saturating_mul(2);

/// How long an expired claim stays in [`SeenClaims`].
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// Claims of other workers: when this process first saw each, and how long it lasts.
#[derive(Debug, Default)]
pub(super) struct SeenClaims(Mutex<BTreeMap<Version, (Instant, Duration)>>);

impl SeenClaims {
    /// How long to wait before checking the saga again; `None` if no attempt can be running.
    pub(super) fn wait(&self, state: &SagaState, version: Version) -> Option<Duration> {
        if !state.claimed || is_planted(Bug::CompensationOvertakesAction) {
            return None;
        }
        let mut seen_claims = lock(&self.0);
        if !seen_claims.contains_key(&version) {
            seen_claims.retain(|_, (seen, lasts)| seen.elapsed() < *lasts + FORGET_AFTER);
        }
        let (seen, lasts) = *seen_claims.entry(version).or_insert((Instant::now(), state.timeout() + GRACE));
        // Wait in short intervals: each redelivery may reach another process, which has to start its own timer.
        let wait = lasts.checked_sub(seen.elapsed()).filter(|left| !left.is_zero());
        wait.map(|left| left.min(lasts / 8).max(Duration::from_millis(10)))
    }
}

/// How long an attempt may take if its claim was sent at `sent`. `None`: less than half of its timeout, so the claim
/// must be renewed.
pub(super) fn time_for_attempt(state: &SagaState, sent: Instant) -> Option<Duration> {
    let left = (state.timeout() + CLAIM_TIME).checked_sub(sent.elapsed())?;
    (left >= state.timeout() / 2).then_some(left.min(state.timeout()))
}
