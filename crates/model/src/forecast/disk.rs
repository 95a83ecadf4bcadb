//! [`DiskTrend`]: the samples of a node's free space, and of the logs that take it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Forecast;
use super::series::{Series, Trend, is_reliable};
use crate::ids::GroupId;
use crate::meta::Retention;

/// The period over which a replica's rate is averaged.
const RATE_SECONDS: f64 = 600.0;

/// The logs count as the cause of a disk's growth if the disk grows at most this many times as fast as they do. The
/// factor allows for indexes and Raft's entries.
const OVERHEAD_MAX: f64 = 4.0;

/// The disk space of removed messages is freed about this much later, by the storage engine's compaction.
const RECLAIM_SECONDS: f64 = 120.0;

/// Growth that the logs don't explain is a warning only after this time: other programs write in bursts.
const UNEXPLAINED_WINDOW_MIN: Duration = Duration::from_secs(600);

/// Below this much free space, single flushes and deleted files hide the trend. So an earlier warning is repeated, for
/// up to [`WARNING_KEPT`].
const LITTLE_FREE_BYTES: f64 = 512.0 * 1024.0 * 1024.0;
const WARNING_KEPT: Duration = Duration::from_secs(600);

/// The log of a replica at one time.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaSample {
    /// The bytes that the log holds.
    pub bytes: u64,
    /// The number of messages that the log holds.
    pub messages: u64,
    /// The bytes that were ever appended to the log.
    pub appended_bytes: u64,
    /// The retention limits of the log's topic.
    pub retention: Retention,
}

/// The samples of the last hour.
#[derive(Debug, Default)]
pub struct DiskTrend {
    free: Series,
    log_bytes: Series,
    /// The last sample of each replica, and the average bytes per second that are appended to it.
    replicas: BTreeMap<GroupId, (ReplicaSample, f64)>,
    time_ms: u64,
    /// The last forecast that warned, and its time.
    warned: Option<(Forecast, u64)>,
}

impl DiskTrend {
    /// Stores a sample. `free_bytes` is how much can still be written before the node refuses publishers.
    pub fn add(&mut self, time_ms: u64, free_bytes: u64, replicas: impl IntoIterator<Item = (GroupId, ReplicaSample)>) {
        let seconds = time_ms.saturating_sub(std::mem::replace(&mut self.time_ms, time_ms)) as f64 / 1e3;
        let with_rate = |(group, now): (GroupId, ReplicaSample)| {
            let (before, rate) = self.replicas.get(&group).copied().unwrap_or((now, 0.0));
            let appended = now.appended_bytes.saturating_sub(before.appended_bytes) as f64;
            (group, (now, (rate * RATE_SECONDS + appended) / (RATE_SECONDS + seconds)))
        };
        self.replicas = replicas.into_iter().map(with_rate).collect();
        self.free.add(time_ms, free_bytes as f64);
        self.log_bytes.add(time_ms, self.replicas.values().map(|(it, _)| it.bytes as f64).sum());
        self.warned = self.forecast_of_samples().filter(|it| it.warning).map(|it| (it, time_ms)).or(self.warned);
    }

    /// Forecasts when the disk will be full. `None` if there are too few samples.
    pub fn forecast(&self) -> Option<Forecast> {
        let kept = self.warned.and_then(|(forecast, at_ms)| {
            let is_recent = Duration::from_millis(self.time_ms.saturating_sub(at_ms)) < WARNING_KEPT;
            // A warning that the disk is full now isn't repeated, so it ends as soon as the disk has space again.
            (is_recent && self.free.last() < LITTLE_FREE_BYTES && forecast.time != Some(Duration::ZERO))
                .then_some(forecast)
        });
        let now = self.forecast_of_samples();
        now.filter(|it| it.warning).or(kept).or(now)
    }

    fn forecast_of_samples(&self) -> Option<Forecast> {
        if self.time_ms > 0 && self.free.last() == 0.0 {
            return Some(Forecast { warning: true, ..Forecast::NOW });
        }
        let mut forecast = self.free.forecast_by(-1.0, |trend| self.seconds_until_full(trend))?;
        let has_lasted =
            || self.free.trend_of(forecast.window.max(UNEXPLAINED_WINDOW_MIN)).is_some_and(|it| it.per_second < 0.0);
        let is_explained = self.free.trend_of(forecast.window).is_some_and(|trend| self.overhead(trend).is_some());
        forecast.warning = is_reliable(&forecast) && (is_explained || has_lasted());
        Some(forecast)
    }

    /// The disk space that a byte of a log takes; `None` if the logs don't explain the trend.
    fn overhead(&self, trend: Trend) -> Option<f64> {
        Some(-trend.per_second / self.log_bytes.change(trend.window)).filter(|it| (0.0..=OVERHEAD_MAX).contains(it))
    }

    /// Extrapolates the trend of the free space. If the logs explain it, each log grows only until its retention limits
    /// it.
    fn seconds_until_full(&self, trend: Trend) -> f64 {
        let Some(overhead) = self.overhead(trend) else { return self.free.last() / -trend.per_second };
        let growth = self.log_bytes.change(trend.window);
        // The average rates lag behind a load that has just begun, so they are scaled up to the observed growth.
        let lag = (growth / self.replicas.values().map(|(_, rate)| rate).sum::<f64>()).max(1.0);
        let logs = self.replicas.values().map(|(it, rate)| (it.growth_left(rate * lag), rate * lag));
        let mut logs: Vec<(f64, f64)> = logs.filter(|(left, rate)| *left > 0.0 && *rate > 0.0).collect();
        logs.sort_by(|one, other| (one.0 / one.1).total_cmp(&(other.0 / other.1)));
        // A log that retention already trims grows by less than it accepts.
        let net = (growth / logs.iter().map(|(_, rate)| rate).sum::<f64>()).min(1.0);
        let mut free = self.free.last() / overhead;
        let mut rates = logs.iter().map(|(_, rate)| rate).sum::<f64>();
        for (left, rate) in logs {
            if free / rates <= left / rate {
                return free / rates / net;
            }
            free -= left;
            rates -= rate;
        }
        f64::INFINITY
    }
}

impl ReplicaSample {
    /// The bytes by which the log grows until its retention limits it, at `rate` bytes per second.
    fn growth_left(&self, rate: f64) -> f64 {
        let Retention { age_ms, bytes, messages } = self.retention;
        let message_bytes = self.bytes as f64 / self.messages.max(1) as f64;
        let limits = [(age_ms, rate / 1e3), (bytes, 1.0), (messages, message_bytes)];
        let limits = limits.into_iter().filter_map(|(limit, bytes)| Some(limit? as f64 * bytes));
        let left = limits.fold(f64::INFINITY, f64::min) - self.bytes as f64;
        if left > 0.0 { left + rate * RECLAIM_SECONDS } else { 0.0 }
    }
}
