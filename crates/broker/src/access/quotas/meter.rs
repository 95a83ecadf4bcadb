//! The use of one quota on this node.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_model::Reason;
use quorate_model::access::{Quota, QuotaScope, Resource};
use tokio::time::Instant;

use super::DELAY_MAX;
use crate::net::connections::Connection;
use crate::platform::error::ApiError;

/// Tracks this node's use of one quota.
pub(super) struct Meter {
    pub(super) scope: QuotaScope,
    state: Mutex<State>,
}

pub(super) struct State {
    /// The limits for the whole cluster.
    pub(super) quota: Quota,
    pub(super) rates: [Rate; Resource::RATES.len()],
    pub(super) connections: u64,
    /// How many connections this node may have.
    pub(super) connections_max: u64,
    /// How much all nodes use together, as the metadata leader last reported it.
    pub(super) total: Quota,
}

/// A token bucket for a resource that is limited per second.
pub(super) struct Rate {
    /// Units per second that this node may use.
    share: f64,
    /// Units available now. A negative balance is a debt.
    balance: f64,
    /// When the balance was last brought up to date.
    settled: Instant,
    /// The units used since this node last reported its usage to the metadata leader.
    pub(super) used: u64,
    /// Whether a caller was throttled since the last report.
    pub(super) is_short: bool,
}

impl Rate {
    fn new(share: u64) -> Self {
        let share = as_f64(share);
        Self { share, balance: share, settled: Instant::now(), used: 0, is_short: false }
    }

    /// Adds the units that were earned since the last call. The balance never exceeds one second's share.
    fn settle(&mut self) {
        let now = Instant::now();
        let earned = self.share * now.duration_since(self.settled).as_secs_f64();
        self.balance = (self.balance + earned).min(self.share);
        self.settled = now;
    }

    pub(super) fn set_share(&mut self, share: u64) {
        self.settle();
        self.share = as_f64(share);
    }

    fn charge(&mut self, amount: u64) {
        self.settle();
        self.balance -= as_f64(amount);
    }

    /// The time until the balance is no longer negative; `None` if there is no debt.
    fn debt(&mut self) -> Option<Duration> {
        self.settle();
        if self.balance >= 0.0 {
            return None;
        }
        self.is_short = true;
        // If the share is zero, a new one arrives within a second.
        Some(Duration::try_from_secs_f64(-self.balance / self.share).unwrap_or(DELAY_MAX))
    }
}

#[allow(clippy::cast_precision_loss)]
pub(super) fn as_f64(amount: u64) -> f64 {
    amount as f64
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
pub(super) fn as_u64(amount: f64) -> u64 {
    amount as u64
}

impl Meter {
    /// Starts with an equal share, until the metadata leader assigns one.
    pub(super) fn new(scope: &QuotaScope, quota: &Quota, nodes: u64) -> Self {
        let rates = Resource::RATES.map(|resource| Rate::new(quota.get(resource) / nodes));
        let connections_max = quota.get(Resource::Connections).div_ceil(nodes);
        let state = State { quota: quota.clone(), rates, connections: 0, connections_max, total: Quota::default() };
        Self { scope: scope.clone(), state: Mutex::new(state) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The time until a resource may be used again. Returns `None` if it may be used now.
    pub(super) fn debt(&self, resource: Resource) -> Option<Duration> {
        let mut state = self.lock();
        let is_limited = state.quota.get(resource) > 0;
        state.rate(resource).filter(|_| is_limited)?.debt()
    }

    /// How much of a resource may be used within the next second. Returns `None` if the quota doesn't limit it.
    pub(super) fn room(&self, resource: Resource) -> Option<u64> {
        let mut state = self.lock();
        let is_limited = state.quota.get(resource) > 0;
        let rate = state.rate(resource).filter(|_| is_limited)?;
        // A message of any size passes if at least one byte is available.
        Some(if rate.debt().is_some() { 0 } else { as_u64(rate.share).max(1) })
    }

    pub(super) fn exhausted(&self, resource: Resource, how: &str) -> ApiError {
        let limit = self.lock().quota.get(resource);
        ApiError::new(Reason::RateLimited, format!("the quota of {} is used up: {how}", self.scope))
            .with("quota", &self.scope)
            .with("limit_name", &resource)
            .with("limit", &limit)
    }
}

impl State {
    fn rate(&mut self, resource: Resource) -> Option<&mut Rate> {
        Resource::RATES.iter().position(|rate| *rate == resource).and_then(|rate| self.rates.get_mut(rate))
    }

    /// Counts an amount for the usage report, and takes it from the balance if the quota limits the resource.
    pub(super) fn charge(&mut self, resource: Resource, amount: u64) {
        let is_limited = self.quota.get(resource) > 0;
        if let Some(rate) = self.rate(resource) {
            rate.used = rate.used.saturating_add(amount);
            if is_limited {
                rate.charge(amount);
            }
        }
    }

    /// Applies new limits, and clears debts incurred under the old ones.
    pub(super) fn adopt(&mut self, quota: &Quota, nodes: u64) {
        if self.quota == *quota {
            return;
        }
        let before = std::mem::replace(&mut self.quota, quota.clone());
        for (rate, resource) in self.rates.iter_mut().zip(Resource::RATES) {
            if before.get(resource) != quota.get(resource) {
                *rate = Rate { used: rate.used, ..Rate::new(quota.get(resource) / nodes) };
            }
        }
        if before.get(Resource::Connections) != quota.get(Resource::Connections) {
            self.connections_max = quota.get(Resource::Connections).div_ceil(nodes);
        }
    }

    pub(super) fn share_equally(&mut self, nodes: u64) {
        for (rate, resource) in self.rates.iter_mut().zip(Resource::RATES) {
            rate.set_share(self.quota.get(resource) / nodes);
        }
        self.connections_max = self.quota.get(Resource::Connections).div_ceil(nodes);
    }
}

/// A connection that counts against a quota until this is dropped.
struct ConnectionGuard(Arc<Meter>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.lock().connections -= 1;
    }
}

impl Meter {
    /// Counts a caller's connection against the quota, at most once.
    pub(super) fn connect(self: &Arc<Self>, connection: &Connection) -> Result<(), ApiError> {
        if !self.scope.limits(Resource::Connections) {
            return Ok(());
        }
        connection.count(&self.scope, || {
            let mut state = self.lock();
            let limit = state.quota.get(Resource::Connections);
            if limit > 0 && state.connections >= state.connections_max {
                drop(state);
                let how = format!("at most {limit} connections may be open");
                return Err(self.exhausted(Resource::Connections, &how).after(DELAY_MAX));
            }
            state.connections += 1;
            drop(state);
            Ok(ConnectionGuard(Arc::clone(self)))
        })
    }
}
