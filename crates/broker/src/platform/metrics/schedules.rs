//! Metrics of schedules.

use prometheus::{IntCounter, IntGauge};

use super::MetricFactory;

pub(crate) struct ScheduleMetrics {
    pub(crate) published: IntCounter,
    pub(crate) missed: IntCounter,
    pub(crate) failing: IntGauge,
}

impl ScheduleMetrics {
    pub(super) fn new(make: &MetricFactory<'_>) -> Result<Self, prometheus::Error> {
        let help = "Occurrences of schedules that this node has published, or has left out as missed after downtime.";
        let occurrences = make.counters("schedule_occurrences_total", help, &["outcome"])?;
        let [published, missed] = ["published", "missed"].map(|outcome| occurrences.with_label_values(&[outcome]));
        let help = "Schedules whose occurrence is due and can't be published, in the partitions that this node leads.";
        Ok(Self { published, missed, failing: make.gauge("schedules_failing", help)? })
    }
}
