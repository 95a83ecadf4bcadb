//! Keeps one caller from filling a coordinator of a closed cluster (docs/design/limits.md).
//!
//! A caller's use is the size of the groups, or the number of transactional ids, on which it has permission. That use
//! may be at most three times the space that is still free. So a caller can have three quarters of an empty
//! coordinator, and the next caller three quarters of the rest.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::Repeats;
use quorate_model::access::Permission;
use quorate_model::coordinator::transactions::{IDS_MAX, Refusal};
use quorate_model::coordinator::{Coordinator, GroupRejected, PARTITIONS, STATE_BYTES_MAX};
use tokio::time::Instant;
use tracing::warn;

use super::LedCoordinator;
use crate::access::caller::{Caller, FairnessKey};

/// For how long the measurement of a caller's use is reused. It is costly, because it visits all groups.
const MEASURED_FOR: Duration = Duration::from_secs(1);

/// The recent measurements for the callers that have added to a nearly full coordinator.
#[derive(Default)]
pub(super) struct CoordinatorLimits {
    measured: Mutex<BTreeMap<FairnessKey, CallerMeasurement>>,
    refusals: Repeats,
}

struct CallerMeasurement {
    at: Instant,
    /// The size of all other callers' state.
    others: usize,
}

fn exceeds_share(own: usize, all: usize, limit: usize) -> bool {
    quorate_model::meta::caller_limits::exceeds_share(own as u64, all as u64, limit as u64)
}

impl LedCoordinator {
    /// Refuses a change of a group that would take the caller beyond its limit. `growth` estimates the bytes that the
    /// change adds.
    pub(crate) fn check_caller_limit(
        &self,
        caller: &Caller,
        growth: impl FnOnce(&Coordinator) -> usize,
    ) -> Result<(), GroupRejected> {
        let map = self.cluster.map.current();
        let is_own = |id: &str| caller.may(&map, Permission::SubscriptionsConsume, id);
        // Only a grant for all names matches the empty name. All groups count as such a caller's own, so it has no
        // limit.
        if is_own("") {
            return Ok(());
        }

        // The caller's own use needn't be measured if it would be within the limit even with all groups.
        let (stored, growth) = self.look(|state| (state.bytes(), growth(state)));
        let all = stored + self.waiting_bytes() + growth;
        if growth == 0 || !exceeds_share(all, all, STATE_BYTES_MAX) {
            return Ok(());
        }

        let mut measured = self.caller_limits.measured.lock();
        measured.retain(|_, it| it.at.elapsed() < MEASURED_FOR);
        let others = || self.look(|state| state.bytes() - state.groups().bytes_of(is_own));
        let known = measured
            .entry(caller.fairness_key(&map))
            .or_insert_with(|| CallerMeasurement { at: Instant::now(), others: others() });
        let own = all.saturating_sub(known.others);
        if !exceeds_share(own, all, STATE_BYTES_MAX) {
            return Ok(());
        }
        self.log_refusal(caller, "bytes of groups", own);
        Err(GroupRejected::Full)
    }

    /// This coordinator's part of `kafka.max_transactional_ids`; `None`: the default applies.
    pub(crate) fn configured_ids_max(&self) -> Option<u32> {
        let ids_max = self.cluster.config.kafka_limits.transactional_ids.div_ceil(PARTITIONS);
        (ids_max as usize != IDS_MAX).then_some(ids_max)
    }

    /// Refuses a new transactional id that would take the caller beyond its limit. Ids that have been idle for so long
    /// that a new id may replace them don't count.
    pub(crate) fn check_id_limit(&self, caller: &Caller, id: &str) -> Result<(), Refusal> {
        let map = self.cluster.map.current();
        let now_ms = self.cluster.env.wall_clock_ms();
        let is_own = |id: &str| caller.may(&map, Permission::TopicsPublish, id);
        let ids_max = self.configured_ids_max().map_or(IDS_MAX, |it| it as usize);
        let refused = self.look(|state| {
            let ids = state.transactions();
            if is_own("") || ids.get(id).is_some() || !exceeds_share(ids.count() + 1, ids.count() + 1, ids_max) {
                return None;
            }
            let all = ids.recent(now_ms).count() + 1;
            let own = ids.recent(now_ms).filter(|id| is_own(id)).count() + 1;
            exceeds_share(own, all, ids_max).then_some(own)
        });
        let Some(own) = refused else { return Ok(()) };
        self.log_refusal(caller, "transactional ids", own);
        Err(Refusal::Full)
    }

    fn log_refusal(&self, caller: &Caller, of: &str, wanted: usize) {
        if let Some(caller) = caller.identity(&self.cluster.map.current()) {
            self.cluster.caller_limits.note_reached(&caller.to_string(), &format!("a coordinator's {of}"));
        }
        if let Some(times) = self.caller_limits.refusals.note(0, of) {
            let caller = caller.identity(&self.cluster.map.current()).map(|it| it.to_string());
            let partition = self.partition.label();
            warn!(caller, partition, of, wanted, times, "a caller has used up its share of a coordinator");
        }
    }
}
