//! Keeps one caller of a closed cluster from using up a limit of a node (docs/design/limits.md).
//!
//! The code that enforces a limit counts its total use. This module counts how much of that each caller uses, and
//! refuses a caller that already uses three times as much as is still free. That amount is called the caller's share.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::Overload;
use quorate_model::meta::caller_limits::USED_PER_FREE;
use tokio::time::Instant;

use crate::platform::error::ApiError;
use crate::platform::settings::UnsharedLimits;

/// How long `diagnose` reports a caller that has reached its share.
const REPORTED_FOR: Duration = Duration::from_secs(300);

/// The most pairs of caller and limit that are remembered for `diagnose`.
const REPORTED_MAX: usize = 1_000;

/// Each caller's use of this node's limits, and the callers that have lately been refused. Clones share the data.
#[derive(Clone, Default)]
pub(crate) struct CallerLimits {
    state: Arc<Mutex<State>>,
    pub(crate) unshared: UnsharedLimits,
}

#[derive(Default)]
struct State {
    /// The amount in use, by the limit's name and the caller. An entry is removed with its last claim.
    used: BTreeMap<(&'static str, Arc<str>), usize>,
    /// When a caller was last refused for having its share, by the caller and the limit's name.
    reached: BTreeMap<(String, String), Instant>,
}

/// One caller's access to this node's limits. The default value has no share, so only the totals limit it. It is used
/// for the broker itself, and for all callers of a cluster that isn't closed.
#[derive(Clone, Default)]
pub struct CallerLimit(Option<(CallerLimits, Arc<str>)>);

/// An amount that counts towards a caller's share until it is dropped.
pub struct Claim {
    caller_limit: CallerLimit,
    setting: &'static str,
    amount: usize,
}

impl CallerLimits {
    pub(crate) fn new(unshared: UnsharedLimits) -> Self {
        Self { state: Arc::default(), unshared }
    }

    /// The limits of the caller with this name. For an empty name, only the totals apply.
    pub(crate) fn of(&self, caller: &str) -> CallerLimit {
        CallerLimit((!caller.is_empty()).then(|| (self.clone(), caller.into())))
    }

    /// Records that a caller has reached its share of a limit.
    pub(crate) fn note_reached(&self, caller: &str, limit: &str) {
        self.state.lock().note_reached(caller, limit);
    }

    /// The callers that have lately reached their share, each with the limit.
    pub(crate) fn reached(&self) -> Vec<(String, String)> {
        let mut state = self.state.lock();
        state.reached.retain(|_, at| at.elapsed() < REPORTED_FOR);
        state.reached.keys().cloned().collect()
    }
}

impl State {
    fn note_reached(&mut self, caller: &str, limit: &str) {
        let key = (caller.to_owned(), limit.to_owned());
        if self.reached.len() >= REPORTED_MAX && !self.reached.contains_key(&key) {
            let oldest = self.reached.iter().min_by_key(|(_, at)| **at).map(|(key, _)| key.clone());
            oldest.and_then(|oldest| self.reached.remove(&oldest));
        }
        self.reached.insert(key, Instant::now());
    }
}

impl CallerLimit {
    /// The caller's name; empty if it has no share.
    pub(crate) fn caller(&self) -> &str {
        self.0.as_ref().map_or("", |(_, caller)| caller)
    }

    /// Creates an empty claim on the limit with this name. [`Claim::resize`] sets its amount.
    #[must_use]
    pub fn claim(&self, setting: &'static str) -> Claim {
        let caller_limit = self.0.as_ref().filter(|(caller_limits, _)| !caller_limits.unshared.contains(setting));
        Claim { caller_limit: Self(caller_limit.cloned()), setting, amount: 0 }
    }

    /// Claims one slot of a limit that has `limit` slots, of which `free` were free before this one was taken.
    ///
    /// # Errors
    /// `OVERLOADED`, if the caller has its share.
    pub fn claim_slot(&self, setting: &'static str, limit: usize, free: usize) -> Result<Claim, ApiError> {
        let mut claim = self.claim(setting);
        if claim.resize(1, free) { Ok(claim) } else { Err(claim.refusal(limit)) }
    }
}

impl Claim {
    /// Sets the amount, and returns true, unless the amount grows while the caller's other claims have already reached
    /// its share. `free` is the part of the limit that nobody uses. Only the other claims are compared with the share,
    /// so this claim may exceed it, and a caller's only claim always fits.
    pub fn resize(&mut self, amount: usize, free: usize) -> bool {
        let Some((caller_limits, caller)) = self.caller_limit.0.as_ref().filter(|_| amount != self.amount) else {
            return true;
        };
        let mut state = caller_limits.state.lock();
        let key = (self.setting, Arc::clone(caller));
        let others = state.used.get(&key).map_or(0, |used| used - self.amount);
        if amount > self.amount && others > 0 && others as u64 >= (free as u64).saturating_mul(USED_PER_FREE) {
            state.note_reached(caller, self.setting);
            return false;
        }
        match (state.used.entry(key), others + amount) {
            (Entry::Occupied(entry), 0) => _ = entry.remove(),
            (entry, used) => *entry.or_default() = used,
        }
        self.amount = amount;
        true
    }

    /// The error for a claim that didn't fit. `limit` is the setting's value.
    #[must_use]
    pub fn refusal(&self, limit: usize) -> ApiError {
        ApiError::from(Overload::new(self.setting, limit))
            .with_note("this caller has its share of that, and the rest is kept for others")
            .with("caller", &self.caller_limit.caller())
            .with("share_of", &self.setting)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.resize(0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Claims slots of a limit of 64 until the caller is refused.
    fn fill(caller_limit: &CallerLimit, used: usize) -> Vec<Claim> {
        (used..64).map_while(|used| caller_limit.claim_slot("limits.readers", 64, 64 - used).ok()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn each_caller_gets_three_quarters_of_the_slots_that_other_callers_leave_free() {
        let caller_limits = CallerLimits::default();
        let first = fill(&caller_limits.of("key:a"), 0);
        let second = fill(&caller_limits.of("key:b"), 48);
        assert_eq!((first.len(), second.len(), fill(&caller_limits.of(""), 60).len()), (48, 12, 4));
        assert_eq!(caller_limits.reached(), ["key:a", "key:b"].map(|it| (it.to_owned(), "limits.readers".to_owned())));
        drop((first, second));
        tokio::time::sleep(REPORTED_FOR).await;
        assert!(caller_limits.reached().is_empty() && caller_limits.state.lock().used.is_empty());
    }

    #[test]
    fn a_caller_that_holds_no_other_part_of_a_limit_may_claim_any_amount_of_it() {
        let caller_limit = CallerLimits::default().of("key:a");
        let mut large = caller_limit.claim("limits.receive_bytes");
        let mut next = caller_limit.claim("limits.receive_bytes");
        assert!(large.resize(90, 100) && large.resize(99, 10));
        assert!(!next.resize(1, 1));
        assert!(large.resize(2, 1) && next.resize(1, 98));
    }
}
