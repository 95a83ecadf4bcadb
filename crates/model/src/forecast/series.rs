//! [`Series`]: the samples of one figure, and their trend.

use std::time::Duration;

use super::Forecast;

const MINUTE_MS: u64 = 60_000;
pub(super) const HOUR_MS: u64 = 60 * MINUTE_MS;

/// All samples are kept for this long. Of older ones, one per minute is kept.
pub(super) const RECENT_MS: u64 = 2 * MINUTE_MS;

/// The periods in which a trend is searched, in this order.
const WINDOWS_MS: [u64; 3] = [RECENT_MS, 10 * MINUTE_MS, HOUR_MS];

/// With fewer samples, a forecast is unknown.
const SAMPLES_MIN: usize = 8;

/// A trend is reliable for this many times the period in which it was observed. So an hour's trend holds for a day.
const RELIABLE_WINDOWS: u32 = 24;

/// An event that is more than ten years away counts as not expected.
const SECONDS_MAX: f64 = 315_360_000.0;

/// The samples of one figure, the oldest first. Each is a time in milliseconds and a value.
#[derive(Clone, Debug, Default)]
pub(super) struct Series(Vec<(u64, f64)>);

/// A steady rate of change, and the period in which it was observed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trend {
    pub(super) per_second: f64,
    pub(super) window: Duration,
}

impl Series {
    pub(super) fn add(&mut self, time_ms: u64, value: f64) {
        let mut minute = None;
        self.0.retain(|(then_ms, _)| {
            let age_ms = time_ms.saturating_sub(*then_ms);
            let its_minute = then_ms / MINUTE_MS;
            age_ms <= HOUR_MS && (minute.replace(its_minute) != Some(its_minute) || age_ms <= RECENT_MS)
        });
        self.0.reserve_exact(1);
        self.0.push((time_ms, value));
    }

    pub(super) fn last(&self) -> f64 {
        self.0.last().map_or(0.0, |(_, value)| *value)
    }

    /// Forecasts when the figure will have grown by `distance`, or with a negative `direction`, fallen by it. `None` if
    /// there are too few samples.
    pub(super) fn forecast(&self, direction: f64, distance: f64) -> Option<Forecast> {
        self.forecast_by(direction, |trend| distance / trend.per_second.abs())
    }

    /// Like [`Series::forecast`], with a function that computes the seconds until the event from a trend. Uses the
    /// shortest window whose trend is reliable that far ahead, or else the longest window that has a trend.
    pub(super) fn forecast_by(&self, direction: f64, seconds: impl Fn(Trend) -> f64) -> Option<Forecast> {
        let window = (self.0.len() >= SAMPLES_MIN).then(|| period(&self.0))?;
        let mut forecast = Forecast { window, ..Forecast::NOT_EXPECTED };
        for trend in WINDOWS_MS.into_iter().filter_map(|ms| trend(self.within(Duration::from_millis(ms)))) {
            let seconds = (trend.per_second * direction > 0.0).then(|| seconds(trend)).filter(|it| *it < SECONDS_MAX);
            let time = seconds.map(|seconds| Duration::from_secs_f64(seconds.max(0.0).ceil()));
            forecast = Forecast { time, window: trend.window, warning: false };
            if time.is_none() || is_reliable(&forecast) {
                break;
            }
        }
        Some(forecast)
    }

    /// The trend in the last `window`. `None` if there is no steady trend, or the samples cover a shorter time.
    pub(super) fn trend_of(&self, window: Duration) -> Option<Trend> {
        trend(self.within(window)).filter(|_| period(&self.0) >= window)
    }

    /// The change per second in a window: that of its trend, or else the average.
    pub(super) fn change(&self, window: Duration) -> f64 {
        match self.within(window) {
            all @ [(_, first), .., (_, last)] => {
                trend(all).map_or((last - first) / period(all).as_secs_f64(), |it| it.per_second)
            }
            _ => 0.0,
        }
    }

    fn within(&self, window: Duration) -> &[(u64, f64)] {
        let window_ms = u64::try_from(window.as_millis()).unwrap_or(u64::MAX);
        let from_ms = self.0.last().map_or(0, |(time_ms, _)| time_ms.saturating_sub(window_ms));
        &self.0[self.0.partition_point(|(time_ms, _)| *time_ms < from_ms)..]
    }
}

/// Whether the forecast event is within [`RELIABLE_WINDOWS`] times the period on which the forecast is based.
pub(super) fn is_reliable(forecast: &Forecast) -> bool {
    forecast.time.is_some_and(|time| time <= forecast.window * RELIABLE_WINDOWS)
}

fn period(samples: &[(u64, f64)]) -> Duration {
    let ends = samples.first().zip(samples.last());
    Duration::from_millis(ends.map_or(0, |(first, last)| last.0.saturating_sub(first.0)))
}

/// Finds a steady trend in samples, by comparing the medians of the four quarters of their period. Each step between
/// two medians must have at least a third of the average slope, so that a single jump, a spike or noise is no trend.
fn trend(samples: &[(u64, f64)]) -> Option<Trend> {
    let first_ms = samples.first()?.0;
    let last_ms = samples.last()?.0;
    let since_ms = |time_ms: u64| time_ms.saturating_sub(first_ms);
    let quarter = |(time_ms, _): &(u64, f64)| 4 * since_ms(*time_ms) / (since_ms(last_ms) + 1);
    let middle = |part: &[(u64, f64)]| {
        (median(part.iter().map(|it| since_ms(it.0) as f64 / 1e3)), median(part.iter().map(|it| it.1)))
    };
    let medians: Vec<_> = samples.chunk_by(|one, next| quarter(one) == quarter(next)).map(middle).collect();
    let [first, _, _, last] = medians[..] else { return None };
    let slope = |from: (f64, f64), to: (f64, f64)| (to.1 - from.1) / (to.0 - from.0);
    let per_second = slope(first, last);
    let is_steady = per_second != 0.0 && medians.windows(2).all(|it| 3.0 * slope(it[0], it[1]) / per_second >= 1.0);
    is_steady.then(|| Trend { per_second, window: period(samples) })
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}
