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

/// The most trends that a node keeps for subscriptions, and again for consumer groups. A trend takes up to 4 KiB.
/// Further backlogs have no forecast.
const TRENDS_MAX: usize = 5_000;

/// A backlog is at risk once its oldest message has used this fraction of its retention. A fifth of [`TRENDS_MAX`] is
/// reserved for such backlogs.
const AT_RISK_SHARE: f64 = 0.25;

/// A loss of messages is reported until no more have been lost for this long. The alert on losses uses the same time.
const LOSS_REPORTED_FOR: Duration = Duration::from_secs(15 * 60);

/// A subscription in one partition.
pub(crate) type Pair = (GroupId, SubscriptionId);

#[derive(Default)]
pub(crate) struct Forecasts {
    pub(crate) subscriptions: Trends<Pair>,
    /// The trends of consumer groups, by the group's name and the partition.
    pub(crate) groups: Trends<(String, PartitionId)>,
    disk: Mutex<DiskTrend>,
    /// The recent losses of subscriptions. Followers keep them too, so that a new leader goes on reporting them.
    pub(crate) losses: Losses<Pair>,
    /// The recent losses of consumer groups. They must be remembered, because a running group commits an offset beyond
    /// the log start within seconds, after which its offsets no longer show the loss.
    pub(crate) group_losses: Losses<(String, PartitionId)>,
    /// For each consumer group and partition, the aborted or deleted offsets that directly follow the committed offset.
    /// If retention removes these, the group loses nothing.
    unreadable: Mutex<BTreeMap<(String, PartitionId), Range<u64>>>,
    pub(crate) uncommitted: uncommitted::Uncommitted,
}

/// The messages that retention has lately removed unread.
pub(crate) struct Losses<K>(Mutex<BTreeMap<K, Loss>>);

/// The trend of each subscription or consumer group `K` that has had a backlog in the last hour.
pub(crate) struct Trends<K> {
    all: Mutex<BTreeMap<K, BacklogTrend>>,
    started: Instant,
}

#[derive(Clone, Copy)]
pub(crate) struct Loss {
    pub(crate) messages: u64,
    pub(crate) last_at: Instant,
    /// The topic's retention at the time of the loss.
    pub(crate) retention: Retention,
}

impl Loss {
    /// Whether the loss is still reported: it is recent, its partition still exists, and the retention hasn't been
    /// lengthened since. `retention_now` is `None` for a partition that is gone.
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

    /// The number of offsets that retention has removed before a consumer group committed them.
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

    /// Forgets the losses that are no longer reported; see [`Loss::is_reported`].
    pub(crate) fn expire(&self, retention_of: impl Fn(&K) -> Option<Retention>) {
        self.0.lock().retain(|key, loss| loss.is_reported(retention_of(key)));
    }

    /// Adopts a loss that another replica has sent, if it is new here or counts more messages. A repetition changes
    /// nothing, so that replicas can't prolong a report by sending it back and forth.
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
