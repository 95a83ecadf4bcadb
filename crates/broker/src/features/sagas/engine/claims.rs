//! [`Claims`]: the timers that keep the attempts of a saga from overlapping.
//!
//! A worker stops its handler within the step's timeout, timed from before its claim was stored. The leader times the
//! claim from when it first sees it. So clocks must run at the same rate, but needn't be synchronised.
//!
//! A worker can't report while the partition can't commit. All timers therefore restart after such an outage.
//!
//! A *claim* is the state that is appended to a saga before a worker runs an attempt of a step. It keeps other workers
//! from running that step until the attempt is reported or the claim's timer has run out.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::Offset;
use quorate_model::saga::SagaState;
use tokio::time::Instant;

/// How long a claim outlasts its step's timeout, so that the outcome can be reported.
pub(crate) const CLAIM_GRACE: Duration = Duration::from_secs(5);

/// Further time for a claim that was stored before an outage. Its worker may be waiting for a node that no longer
/// answers.
const OUTAGE_GRACE: Duration = Duration::from_secs(10);

/// If two calls of [`Claims::confirm`] are further apart than this, the process was frozen, which counts as an outage.
const CONFIRMATION_GAP_MAX: Duration = Duration::from_secs(3);

/// How long an expired claim is kept.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// The most claims whose timers start when they are read from the log. Up to twice as many are timed in all: the timers
/// of the further claims start when a caller first asks about them.
const CLAIMS_MAX: usize = 100_000;

/// The claims of one partition, by saga id.
pub(super) struct Claims {
    claims: BTreeMap<String, Claim>,
    /// When the last outage ended, and the end of the log at that time.
    resumed: (Instant, Offset),
    /// When the partition was last known to work.
    confirmed: Instant,
    /// When expired claims were last removed.
    swept: Instant,
}

struct Claim {
    offset: Offset,
    seen: Instant,
    timeout: Duration,
    /// The claimed step, and its failed attempts so far. `None` until the claim is read from the log.
    step: Option<(String, u32)>,
}

impl Claims {
    /// `end` is the end of the log when this node became the leader.
    pub(super) fn new(end: Offset) -> Self {
        let now = Instant::now();
        Self { claims: BTreeMap::new(), resumed: (now, end), confirmed: now, swept: now }
    }

    /// Notes whether the partition can commit.
    pub(super) fn confirm(&mut self, is_working: bool, end: Offset) {
        let now = Instant::now();
        if !is_working || self.confirmed.elapsed() > CONFIRMATION_GAP_MAX {
            self.resumed = (now, end);
        }
        self.confirmed = now;
        if self.swept.elapsed() > FORGET_AFTER {
            self.swept = now;
            self.claims.retain(|_, claim| claim.seen.elapsed() < claim.timeout.saturating_add(FORGET_AFTER));
        }
    }

    /// Notes a state in the log. If it records a failed attempt, returns the step of that attempt.
    pub(super) fn note(&mut self, state: &SagaState, offset: Offset) -> Option<String> {
        let failures = |step: &str| state.failures.get(step).copied().unwrap_or_default();
        if self.claims.get(&state.id).is_some_and(|claim| claim.offset > offset) {
            return None;
        }
        let earlier = self.claims.remove(&state.id);
        if !state.claimed {
            return earlier?.step.filter(|(step, before)| failures(step) > *before).map(|(step, _)| step);
        }
        if earlier.is_some() || self.claims.len() < CLAIMS_MAX {
            let seen = earlier.filter(|claim| claim.offset == offset).map_or_else(Instant::now, |claim| claim.seen);
            let step = Some((state.next(), failures(&state.next())));
            self.claims.insert(state.id.clone(), Claim { offset, seen, timeout: state.timeout(), step });
        }
        None
    }

    /// How long the claim at `offset` still lasts. Starts its timer if it has none.
    pub(super) fn left(&mut self, id: &str, offset: Offset, timeout: Duration) -> Duration {
        if self.claims.get(id).map_or(self.claims.len() < 2 * CLAIMS_MAX, |claim| claim.offset < offset) {
            self.claims.insert(id.to_owned(), Claim { offset, seen: Instant::now(), timeout, step: None });
        }
        let (resumed, end) = self.resumed;
        let lasts = timeout.saturating_add(if offset < end { CLAIM_GRACE + OUTAGE_GRACE } else { CLAIM_GRACE });
        match self.claims.get(id).filter(|claim| claim.offset == offset) {
            Some(claim) if self.confirmed.elapsed() <= CONFIRMATION_GAP_MAX => {
                lasts.saturating_sub(claim.seen.max(resumed).elapsed())
            }
            _ => CLAIM_GRACE,
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::saga::{SagaEvent, step, transition};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);
    const END: Offset = Offset::new(8);

    async fn pass(claims: &mut Claims, seconds: u64, is_working: bool) {
        for _ in 0..seconds {
            tokio::time::advance(Duration::from_secs(1)).await;
            claims.confirm(is_working, END);
        }
    }

    fn claimed() -> SagaState {
        SagaState { id: "o".to_owned(), steps: vec![step("a").timeout(TIMEOUT)], claimed: true, ..SagaState::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_claim_is_timed_from_when_it_is_stored_and_again_after_an_outage() {
        let mut claims = Claims::new(Offset::ZERO);
        let offset = Offset::new(7);
        claims.note(&claimed(), offset);
        pass(&mut claims, 6, true).await;
        assert_eq!(claims.left("o", offset, TIMEOUT).as_secs(), 1);

        pass(&mut claims, 60, false).await;
        pass(&mut claims, 16, true).await;
        assert_eq!(claims.left("o", offset, TIMEOUT).as_secs(), 1, "the time without a quorum doesn't count");

        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(!claims.left("o", offset, TIMEOUT).is_zero(), "nor does the time that the process was frozen");
        pass(&mut claims, 17, true).await;
        assert_eq!(claims.left("o", offset, TIMEOUT).as_secs(), 1);
        pass(&mut claims, 1, true).await;
        assert_eq!(claims.left("o", offset, TIMEOUT), Duration::ZERO);
        assert_eq!(claims.left("o", END, TIMEOUT).as_secs(), 7, "the next claim has its own timer");
    }

    #[tokio::test(start_paused = true)]
    async fn the_state_after_a_claim_shows_whether_the_attempt_failed() {
        let mut claims = Claims::new(Offset::ZERO);
        for (event, failed) in [(SagaEvent::Released, None), (SagaEvent::Abandoned, Some("do:a"))] {
            claims.note(&claimed(), Offset::new(1));
            let next = transition(claimed(), event).expect("the saga is running").state;
            assert_eq!(claims.note(&next, Offset::new(2)).as_deref(), failed);
        }
    }
}
