//! [`BusSettings`]: the limits of a bus's handlers, and the settings of the topics and subscriptions that it creates.

use std::collections::BTreeSet;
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
    /// Pauses between these attempts. Default: from 0.1 s, doubling up to a minute.
    pub retry_policy: RetryPolicy,
    /// Partitions of each topic. Default 1.
    pub partitions: u32,
    /// How long [`Bus::stop`](super::Bus::stop) waits for running handlers. Default 30 s.
    pub stop_patience: Duration,
}

impl Default for BusSettings {
    fn default() -> Self {
        let minimum = Duration::from_millis(100);
        let maximum = Duration::from_secs(60);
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
    pub(super) ordered_tasks: BTreeSet<String>,
    pub(super) start_patience: Duration,
}

impl Default for BusOptions {
    fn default() -> Self {
        Self {
            delivery_timeout: Duration::from_secs(60),
            ordered_tasks: BTreeSet::new(),
            start_patience: Duration::ZERO,
        }
    }
}

impl BusOptions {
    /// Limits the time to store an event or a task, all retries included. Default 60 s.
    pub fn delivery_timeout(self, timeout: Duration) -> Self {
        Self { delivery_timeout: timeout.min(FOREVER), ..self }
    }

    /// Runs the tasks of these names in order for each [key](super::SubmitOptions::key). Senders and workers both need
    /// it. They fail with `SUBSCRIPTION_EXISTS` if a task's subscription exists without order.
    pub fn ordered_tasks(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.ordered_tasks.extend(names.into_iter().map(Into::into));
        self
    }

    /// Makes opening and starting the bus wait however long the cluster is unavailable. Once started, handlers wait out
    /// outages even without this option.
    pub fn wait_out_outages(self) -> Self {
        self.start_patience(FOREVER)
    }

    /// Like [`wait_out_outages`](Self::wait_out_outages), but a call that has failed is repeated only for this time.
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
