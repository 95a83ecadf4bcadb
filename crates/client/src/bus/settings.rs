//! [`BusSettings`]: the limits of a bus's handlers, and the settings of the topics and subscriptions that it creates.

use std::time::Duration;

use crate::outage::FOREVER;
use crate::{ClientError, RetryPolicy};

pub(super) const CONCURRENCY_MAX: u32 = 10_000;

/// Settings for [`Bus::open_with`](super::Bus::open_with). Topics and subscriptions that exist stay as they are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BusSettings {
    /// Maximum number of calls of each handler at the same time, 1 to 10,000. Default 8.
    pub concurrency: u32,
    /// Attempts after which an event or a task goes to `BUS.failed`. Default 5.
    pub attempts: u32,
    /// Backoff between these attempts. Default: from a second, doubling up to ten minutes.
    pub retry_policy: RetryPolicy,
    /// Partitions of each topic. Default 1.
    pub partitions: u32,
    /// How long [`Bus::stop`](super::Bus::stop) waits for running handlers. Default 30 s.
    pub stop_patience: Duration,
}

impl Default for BusSettings {
    fn default() -> Self {
        let minimum = Duration::from_secs(1);
        let maximum = Duration::from_secs(600);
        let retry_policy = RetryPolicy::Exponential { minimum, maximum, jitter_percent: None };
        Self { concurrency: 8, attempts: 5, retry_policy, partitions: 1, stop_patience: Duration::from_secs(30) }
    }
}

impl BusSettings {
    /// Validates `concurrency`. The broker validates the other settings.
    pub(super) fn check(&self) -> Result<(), ClientError> {
        check_count("concurrency", self.concurrency, CONCURRENCY_MAX)
    }
}

/// Options for [`Bus::open_with_options`](super::Bus::open_with_options).
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct BusOptions {
    pub(super) delivery_timeout: Duration,
    pub(super) result_retention: Option<Duration>,
    pub(super) start_patience: Duration,
}

impl Default for BusOptions {
    fn default() -> Self {
        Self { delivery_timeout: Duration::from_secs(60), result_retention: None, start_patience: FOREVER }
    }
}

impl BusOptions {
    /// Limits the time to store an event or a task, all retries included. Default 60 s.
    pub fn delivery_timeout(self, timeout: Duration) -> Self {
        Self { delivery_timeout: timeout.min(FOREVER), ..self }
    }

    /// Sets how long the results of tasks are kept, if this bus creates their store. Default: a day.
    pub fn result_retention(self, time: Duration) -> Self {
        Self { result_retention: Some(time), ..self }
    }

    /// Makes [`Bus::start`](super::Bus::start) wait however long the cluster is unavailable, which is the default.
    pub fn wait_out_outages(self) -> Self {
        self.start_patience(FOREVER)
    }

    /// Limits how long [`Bus::start`](super::Bus::start) tries again during an outage. Handlers that have started wait
    /// out any outage.
    pub fn start_patience(self, time: Duration) -> Self {
        Self { start_patience: time, ..self }
    }
}

pub(super) fn check_count(field: &str, count: u32, max: u32) -> Result<(), ClientError> {
    if (1..=max).contains(&count) {
        return Ok(());
    }
    Err(ClientError::invalid_setting(format!("{field} is {count}; it must be 1 to {max}")))
}

pub(super) fn check_timeout(field: &str, timeout: Duration) -> Result<(), ClientError> {
    if timeout.is_zero() {
        return Err(ClientError::invalid_setting(format!("{field} is 0; it must be longer than 0")));
    }
    Ok(())
}
