//! Metrics of background tasks.

use prometheus::{IntCounter, IntCounterVec, IntGaugeVec};

use super::MetricFactory;

#[derive(Clone)]
pub(crate) struct TaskMetrics {
    pub(crate) failures: IntCounterVec,
    pub(crate) failing_seconds: IntGaugeVec,
    pub(crate) panics: IntCounter,
}

impl TaskMetrics {
    pub(super) fn new(make: &MetricFactory<'_>) -> Result<Self, prometheus::Error> {
        let help = "Attempts of background tasks that failed or panicked. A change of leader doesn't count.";
        let failures = make.counters("task_failures_total", help, &["task"])?;
        let help = "For how long a background task has kept failing; 0 during the first 10 s.";
        let failing_seconds = make.gauges("task_failing_seconds", help, &["task"])?;
        let panics = make.counter("task_panics_total", "Panics of background tasks. Each is a bug.")?;
        Ok(Self { failures, failing_seconds, panics })
    }
}
