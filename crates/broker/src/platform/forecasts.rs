//! [`Forecasts`]: the trends of the backlogs that this node leads or coordinates, and of its disk. They are kept in
//! memory only.

mod uncommitted;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_model::forecast::{BacklogForecast, BacklogSample, BacklogTrend, DiskTrend};
use quorate_model::{GroupId, PartitionId, Retention, SubscriptionId};
use tokio::time::Instant;

/// Most trends of subscriptions, and of groups. One takes up to 4 KiB. Further backlogs have no forecast.
const TRENDS_MAX: usize = 5_000;

/// A fifth of the trends is reserved for backlogs that have used this share of their retention.
const AT_RISK_SHARE: f64 = 0.25;

/// Losses are reported until there has been none for this long. The alert uses the same.
const LOSS_REPORTED_FOR: Duration = Duration::from_secs(15 * 60);

/// A subscription in one partition.
pub(crate) type Pair = (GroupId, SubscriptionId);

#[derive(Default)]
pub(crate) struct Forecasts {
    pub(crate) subscriptions: Trends<Pair>,
    /// By the name of the consumer group.
    pub(crate) groups: Trends<(String, PartitionId)>,
    disk: Mutex<DiskTrend>,
    /// Followers keep these too, so that a new leader reports them.
    pub(crate) losses: Losses<Pair>,
    /// A running group commits an offset after the log start within seconds, which would hide its loss.
    pub(crate) group_losses: Losses<(String, PartitionId)>,
    /// The aborted or deleted offsets that follow a group's committed one. Removing them is no loss.
    unreadable: Mutex<BTreeMap<(String, PartitionId), Range<u64>>>,
    pub(crate) uncommitted: uncommitted::Uncommitted,
}

/// The messages that retention has lately removed unread.
pub(crate) struct Losses<K>(Mutex<BTreeMap<K, Loss>>);

/// The trends of those that have had a backlog in the last hour.
pub(crate) struct Trends<K> {
    all: Mutex<BTreeMap<K, BacklogTrend>>,
    started: Instant,
}

#[derive(Clone, Copy)]
pub(crate) struct Loss {
    pub(crate) messages: u64,
    pub(crate) last_at: Instant,
    /// The topic's retention then.
    pub(crate) retention: Retention,
}

impl Loss {
    /// Whether the loss is still reported: it is recent, and its partition exists and keeps its messages no longer now.
    pub(crate) fn is_reported(&self, retention_now: Option<Retention>) -> bool {
        self.last_at.elapsed() < LOSS_REPORTED_FOR
            && retention_now.is_some_and(|now| !self.retention.is_stricter_than(&now))
    }
}

impl Forecasts {
    pub(crate) fn disk(&self) -> MutexGuard<'_, DiskTrend> {
        self.disk.lock()
    }

    pub(crate) fn unreadable(&self) -> MutexGuard<'_, BTreeMap<(String, PartitionId), Range<u64>>> {
        self.unreadable.lock()
    }

    /// The offsets that retention has removed before a group committed them.
    pub(crate) fn lost_offsets(&self, key: &(String, PartitionId), committed: u64, log_start: u64) -> u64 {
        let unread = self.unreadable().get(key).filter(|it| it.contains(&committed)).map_or(committed, |it| it.end);
        log_start.saturating_sub(unread)
    }
}

impl<K> Default for Losses<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> Losses<K> {
    pub(crate) fn set(&self, key: K, messages: u64, retention: Retention) {
        self.0.lock().insert(key, Loss { messages, last_at: Instant::now(), retention });
    }

    /// Forgets old losses, and those whose partition is gone or keeps its messages longer now.
    pub(crate) fn expire(&self, retention_of: impl Fn(&K) -> Option<Retention>) {
        self.0.lock().retain(|key, loss| loss.is_reported(retention_of(key)));
    }

    /// Takes a loss that another replica knows, if it has more messages. A repetition changes nothing, so that replicas
    /// can't prolong a report by sending it back and forth.
    pub(crate) fn merge(&self, key: K, loss: Loss) {
        let mut all = self.0.lock();
        let known = all.entry(key).or_insert(loss);
        if loss.messages > known.messages {
            *known = Loss { last_at: loss.last_at.max(known.last_at), ..loss };
        }
    }

    pub(crate) fn all(&self) -> BTreeMap<K, Loss>
    where
        K: Clone,
    {
        self.0.lock().clone()
    }

    pub(crate) fn recent(&self, key: &K) -> u64 {
        self.0.lock().get(key).map_or(0, |loss| loss.messages)
    }
}

impl<K> Default for Trends<K> {
    fn default() -> Self {
        Self { all: Mutex::default(), started: Instant::now() }
    }
}

impl<K: Ord> Trends<K> {
    pub(crate) fn add(&self, key: K, sample: &BacklogSample, retention: Retention) {
        let mut all = self.all.lock();
        let mut trend = all.remove(&key).unwrap_or_default();
        trend.add(self.now_ms(), sample, retention);
        let most = if sample.retention_used < AT_RISK_SHARE { TRENDS_MAX / 5 * 4 } else { TRENDS_MAX };
        if !trend.is_empty() && all.len() < most {
            all.insert(key, trend);
        }
    }

    pub(crate) fn retain(&self, is_needed: impl Fn(&K) -> bool) {
        self.all.lock().retain(|key, _| is_needed(key));
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.all.lock().contains_key(key)
    }

    pub(crate) fn forecast(&self, key: &K, now: &BacklogSample) -> BacklogForecast {
        now.forecast(self.all.lock().get(key))
    }

    pub(crate) fn stalled_for(&self, key: &K, now: &BacklogSample) -> Duration {
        self.all.lock().get(key).map_or(Duration::ZERO, |trend| trend.stalled_for(self.now_ms(), now.position))
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}
