//! [`BacklogTrend`]: the samples of one subscription or consumer group in one partition.

use std::time::Duration;

use super::series::{HOUR_MS, RECENT_MS, Series, is_reliable};
use super::{BacklogForecast, Forecast};
use crate::meta::Retention;

/// Consumers count as caught up if no due message is older than this. Kafka's clients commit only every five seconds.
const CAUGHT_UP_AGE: Duration = Duration::from_secs(10);

/// If the oldest message stays the same for this long, it isn't expected to be settled with the others.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// A forecast loss becomes a warning only once [`BacklogSample::retention_used`] has reached this value.
const WARNING_SHARE: f64 = 0.5;

/// A backlog is expected to fall again while it is at most this many times an earlier peak.
const PEAK_TOLERANCE: f64 = 1.15;

/// From this value of [`BacklogSample::retention_used`] on, a backlog isn't expected to fall just because it did
/// before.
const PEAK_SHARE_MAX: f64 = 0.9;

/// A backlog at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct BacklogSample {
    /// The unsettled messages that are due.
    pub due: u64,
    /// How long the oldest due message has waited; `None` if there is none, or that is unknown.
    pub age: Option<Duration>,
    /// The lowest offset of a due message.
    pub position: u64,
    /// The oldest offset that is kept.
    pub log_start: u64,
    /// The fraction of the topic's retention that the message at `position` has used up. From 1 on, retention may
    /// remove that message.
    pub retention_used: f64,
    /// Among the messages that aren't due yet, the one that is most at risk of being removed before its delivery.
    pub scheduled: Option<ScheduledSample>,
}

/// A message that waits for its delivery time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScheduledSample {
    /// As [`BacklogSample::retention_used`].
    pub retention_used: f64,
    /// The time until the message is due.
    pub due_in: Duration,
}

/// The samples since the consumers last caught up, for up to an hour.
#[derive(Clone, Debug, Default)]
pub struct BacklogTrend {
    due: Series,
    retention_used: Series,
    scheduled: Series,
    retention: Retention,
    /// The highest `retention_used` since the backlog last fell by half.
    peak: f64,
    /// The highest `peak` from which the backlog has fallen by half within the last hour, and the time of that fall.
    earlier_peak: Option<(f64, u64)>,
    /// The last position, and when it was first sampled.
    position: Option<(u64, u64)>,
    /// When retention last removed the oldest due message. It is cleared once the backlog is within the retention
    /// again, or after two minutes without another removal.
    trimmed_ms: Option<u64>,
    forecast: BacklogForecast,
}

impl BacklogSample {
    fn is_caught_up(&self) -> bool {
        self.due == 0 || (self.age.is_some_and(|age| age < CAUGHT_UP_AGE) && self.retention_used < WARNING_SHARE)
    }

    /// The forecasts for this backlog, given its trend up to the last stored sample.
    pub fn forecast(&self, trend: Option<&BacklogTrend>) -> BacklogForecast {
        let mut forecast = trend.map(|trend| trend.forecast).unwrap_or_default();
        if !self.is_caught_up() {
            let is_new = forecast.caught_up_in == Some(Forecast::NOW);
            return if is_new { BacklogForecast::default() } else { forecast };
        }
        forecast.caught_up_in = Some(Forecast::NOW);
        if self.scheduled.is_some() { forecast } else { BacklogForecast::CAUGHT_UP }
    }
}

impl BacklogTrend {
    /// Stores a sample, and updates the forecasts.
    pub fn add(&mut self, time_ms: u64, sample: &BacklogSample, retention: Retention) {
        if retention != self.retention {
            *self = Self { retention, due: std::mem::take(&mut self.due), position: self.position, ..Self::default() };
        }
        self.follow_position(time_ms, sample);
        self.forecast = if sample.is_caught_up() {
            self.follow_peaks(time_ms, 0.0);
            (self.due, self.retention_used) = Default::default();
            BacklogForecast::CAUGHT_UP
        } else {
            self.follow_peaks(time_ms, sample.retention_used);
            self.due.add(time_ms, sample.due as f64);
            self.retention_used.add(time_ms, sample.retention_used);
            self.of_due_messages(self.stalled_for(time_ms, sample.position))
        };
        let Some(scheduled) = sample.scheduled else {
            self.scheduled = Series::default();
            return;
        };
        self.scheduled.add(time_ms, scheduled.retention_used);
        let loses_messages_in = self.loss(&self.scheduled, Some(scheduled.due_in));
        self.forecast = BacklogForecast { loses_messages_in, ..BacklogForecast::CAUGHT_UP }.with(self.forecast);
    }

    /// Whether the trend holds nothing that a later forecast needs.
    pub fn is_empty(&self) -> bool {
        self.position.is_none() && self.earlier_peak.is_none() && self.forecast == BacklogForecast::CAUGHT_UP
    }

    /// How long messages have waited while the position stayed the same.
    pub fn stalled_for(&self, now_ms: u64, position: u64) -> Duration {
        let same = self.position.filter(|(known, _)| *known == position);
        Duration::from_millis(same.map_or(0, |(_, since_ms)| now_ms.saturating_sub(since_ms)))
    }

    /// Records since when the oldest due message has been the same, and whether retention has just removed the previous
    /// one.
    fn follow_position(&mut self, time_ms: u64, sample: &BacklogSample) {
        if self.position.take_if(|(known, _)| *known != sample.position).is_some_and(|it| it.0 < sample.log_start) {
            self.trimmed_ms = Some(time_ms);
        }
        self.trimmed_ms.take_if(|then_ms| sample.retention_used < 1.0 || *then_ms + RECENT_MS < time_ms);
        self.position = self.position.or(Some((sample.position, time_ms))).filter(|_| sample.due > 0);
    }

    /// Records the peaks of `used`, so that a backlog which regularly rises and falls causes no warning.
    fn follow_peaks(&mut self, time_ms: u64, used: f64) {
        self.earlier_peak.take_if(|(_, fallen_ms)| *fallen_ms + HOUR_MS < time_ms);
        self.peak = self.peak.max(used);
        if used < self.peak / 2.0 {
            let peak = std::mem::replace(&mut self.peak, used);
            match self.earlier_peak {
                Some((earlier, _)) if earlier > peak * PEAK_TOLERANCE => {}
                earlier => self.earlier_peak = Some((earlier.map_or(peak, |it| it.0.max(peak)), time_ms)),
            }
        }
    }

    fn of_due_messages(&self, stalled_for: Duration) -> BacklogForecast {
        if self.trimmed_ms.is_some() {
            // A backlog that retention shrinks isn't catching up.
            let loses_messages_in = Some(Forecast { warning: true, ..Forecast::NOW });
            return BacklogForecast { caught_up_in: Some(Forecast::NOT_EXPECTED), loses_messages_in };
        }
        let caught_up_in = self.due.forecast(-1.0, self.due.last());
        let usual = self.earlier_peak.map_or(0.0, |(peak, _)| (peak * PEAK_TOLERANCE).min(PEAK_SHARE_MAX));
        let loses_messages_in = if self.retention_used.last() < usual {
            Some(Forecast { window: Duration::from_millis(HOUR_MS), ..Forecast::NOT_EXPECTED })
        } else {
            let is_stuck = stalled_for >= STUCK_AFTER && self.retention_used.last() >= WARNING_SHARE;
            self.loss(&self.retention_used, caught_up_in.and_then(|it| it.time).filter(|_| !is_stuck))
        };
        BacklogForecast { caught_up_in, loses_messages_in }
    }

    /// Forecasts when `used` reaches 1, so that retention removes a message. No loss is expected if the message is
    /// delivered earlier, in `delivered_in`.
    fn loss(&self, used: &Series, delivered_in: Option<Duration>) -> Option<Forecast> {
        if self.retention == Retention::UNLIMITED {
            return Some(Forecast::NOT_EXPECTED);
        }
        let mut forecast = used.forecast(1.0, 1.0 - used.last())?;
        forecast.time.take_if(|time| delivered_in.is_some_and(|delivered| delivered < *time));
        Some(Forecast { warning: is_reliable(&forecast) && used.last() >= WARNING_SHARE, ..forecast })
    }
}
