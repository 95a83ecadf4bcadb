//! Forecasts from samples: when a backlog is gone or loses messages, and when a disk is full
//! (docs/design/diagnosis.md).

mod backlog;
mod disk;
mod series;
#[cfg(test)]
mod tests;

pub use quorate_types::forecast::{Accuracy, BacklogForecast, Forecast};

pub use self::backlog::{BacklogSample, BacklogTrend, ScheduledSample};
pub use self::disk::{DiskTrend, ReplicaSample};
