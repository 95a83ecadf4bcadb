//! Forecasts, and the accuracy of reported figures.

use std::fmt;
use std::time::Duration;

use crate::period::duration_text;

/// When an event happens if the recent trend continues. An unknown answer is `None` instead of a `Forecast`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The time from now until the event. It is zero if the event has happened, and `None` if the event isn't expected.
    pub time: Option<Duration>,
    /// The period over which the trend was measured. It is zero if the forecast needed no measurements.
    pub window: Duration,
    /// Whether the event is harmful, and near enough for a finding and an alert.
    pub warning: bool,
}

/// The forecasts for the backlog of a subscription or a consumer group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BacklogForecast {
    /// When the backlog of due messages is gone.
    pub caught_up_in: Option<Forecast>,
    /// When retention removes a message of the backlog.
    pub loses_messages_in: Option<Forecast>,
}

/// How a reported figure relates to the true one. The default is exact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Accuracy {
    /// The true figure may be higher.
    pub may_be_more: bool,
    /// The true figure may be lower.
    pub may_be_less: bool,
}

impl Forecast {
    /// An event that has happened.
    pub const NOW: Self = Self { time: Some(Duration::ZERO), ..Self::NOT_EXPECTED };
    /// An event that isn't expected.
    pub const NOT_EXPECTED: Self = Self { time: None, window: Duration::ZERO, warning: false };
}

impl BacklogForecast {
    /// The forecasts without a backlog.
    pub const CAUGHT_UP: Self =
        Self { caught_up_in: Some(Forecast::NOW), loses_messages_in: Some(Forecast::NOT_EXPECTED) };

    /// Combines the forecasts of two partitions: it takes the later time to catch up, and the earlier time to lose
    /// messages.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        // The order is: times with a warning, other times, an unknown forecast, and an event that isn't expected.
        let rank = |forecast: &Option<Forecast>| match *forecast {
            Some(Forecast { time: Some(time), warning, .. }) => (u8::from(!warning), time),
            None => (2, Duration::ZERO),
            Some(Forecast { time: None, window, .. }) => (3, Duration::MAX - window),
        };
        Self {
            caught_up_in: std::cmp::max_by_key(self.caught_up_in, other.caught_up_in, rank),
            loses_messages_in: std::cmp::min_by_key(self.loses_messages_in, other.loses_messages_in, rank),
        }
    }
}

/// Formats the time and its window, such as `in 1h 5m (by the last 10m)`.
impl fmt::Display for Forecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.time {
            Some(Duration::ZERO) => return f.write_str("now"),
            Some(time) => write!(f, "in {}", rounded(time))?,
            None => f.write_str("not expected")?,
        }
        if self.window.is_zero() { Ok(()) } else { write!(f, " (by the last {})", rounded(self.window)) }
    }
}

/// A duration in at most two units.
fn rounded(time: Duration) -> String {
    let seconds = time.as_secs().max(1);
    let unit = match seconds {
        ..600 => 1,
        600..86_400 => 60,
        _ => 3_600,
    };
    duration_text(Duration::from_secs(seconds / unit * unit))
}

impl Accuracy {
    /// The figure is a lower limit for the true one.
    pub const AT_LEAST: Self = Self { may_be_more: true, may_be_less: false };
    /// The figure is an upper limit for the true one.
    pub const AT_MOST: Self = Self { may_be_more: false, may_be_less: true };
    /// The true figure may be higher or lower.
    pub const ESTIMATE: Self = Self { may_be_more: true, may_be_less: true };

    /// Whether the figure is the true one.
    pub fn is_exact(self) -> bool {
        self == Self::default()
    }

    /// The accuracy of the sum of two figures.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self { may_be_more: self.may_be_more || other.may_be_more, may_be_less: self.may_be_less || other.may_be_less }
    }

    /// The sign to print before the figure: `≥`, `≤`, `≈` or none.
    pub fn sign(self) -> &'static str {
        match self {
            Self::AT_LEAST => "≥",
            Self::AT_MOST => "≤",
            Self::ESTIMATE => "≈",
            _ => "",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_with_unknown_forecasts_keeps_a_known_loss_and_makes_catching_up_unknown() {
        let both = |forecast| BacklogForecast { caught_up_in: forecast, loses_messages_in: forecast };
        let soon = Some(Forecast::NOW);
        let never = Some(Forecast::NOT_EXPECTED);
        assert_eq!(both(soon).with(both(None)), BacklogForecast { caught_up_in: None, loses_messages_in: soon });
        assert_eq!(both(never).with(both(None)), BacklogForecast { caught_up_in: never, loses_messages_in: None });
    }

    #[test]
    fn the_text_of_a_forecast_names_the_period_over_which_its_trend_was_measured() {
        let time = Some(Duration::from_millis(3_912_345));
        let window = Duration::from_secs(600);
        assert_eq!(Forecast { time, window, warning: false }.to_string(), "in 1h 5m (by the last 10m)");
    }
}
