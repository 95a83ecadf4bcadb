//! Totals of the sagas of a bus, computed from their last states.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::values::counted;
use prometheus::{GaugeVec, Opts, Registry, TextEncoder};
use quorate_client::{SagaState, SagaStatus};
use serde::Serialize;

#[derive(Debug, Default, Serialize)]
pub(super) struct Stats {
    begun: u64,
    running: u64,
    compensating: u64,
    /// Stuck sagas, which also count as compensating.
    stuck: u64,
    completed: u64,
    compensated: u64,
    /// Compensations that succeeded.
    compensations: u64,
    /// Mean duration of the sagas that have ended.
    mean_ms: Option<u64>,
    #[serde(skip)]
    total_ms: u64,
    /// The number of sagas that have failed, by the action that failed.
    failures: BTreeMap<String, u64>,
    /// The number of failed attempts, by their step: `do:ACTION` or `undo:COMPENSATION`.
    failed_attempts: BTreeMap<String, u64>,
}

impl Stats {
    pub(super) fn count(&mut self, state: SagaState, changed_ms: u64) {
        self.begun += 1;
        *match state.status {
            SagaStatus::Running => &mut self.running,
            SagaStatus::Compensating => &mut self.compensating,
            SagaStatus::Completed => &mut self.completed,
            SagaStatus::Compensated => &mut self.compensated,
        } += 1;
        self.stuck += u64::from(state.is_stuck());
        self.compensations += u64::from(state.compensations);
        if state.is_over() {
            self.total_ms += changed_ms.saturating_sub(state.began_ms);
            self.mean_ms = Some(self.total_ms / (self.completed + self.compensated));
        }
        if let Some(failure) = state.failure {
            *self.failures.entry(failure.action).or_default() += 1;
        }
        for (step, count) in state.failures {
            *self.failed_attempts.entry(step).or_default() += u64::from(count);
        }
    }

    pub(super) fn shown(&self) -> Vec<String> {
        let Self { running, compensating, stuck, completed, compensated, .. } = self;
        let begun = counted(self.begun, "saga");
        let unfinished = format!("{running} running, {compensating} compensating ({stuck} stuck)");
        let mut lines = vec![format!("{begun}: {completed} completed, {compensated} compensated, {unfinished}")];
        lines.push(format!("{} done", counted(self.compensations, "compensation")));
        lines.extend(self.mean_ms.map(|mean_ms| format!("mean time from begin to end: {mean_ms} ms")));
        lines.extend(
            self.failures.iter().map(|(action, count)| format!("{} given up at {action}", counted(*count, "saga"))),
        );
        lines.extend(
            self.failed_attempts.iter().map(|(step, count)| format!("{} of {step}", counted(*count, "failed attempt"))),
        );
        lines
    }

    /// Formats the totals for Prometheus. All are gauges, because retention and `--since` can lower them.
    pub(super) fn metrics(&self, bus: &str) -> prometheus::Result<String> {
        let registry = Registry::new();
        let gauges = |name: &str, help: &str, labels: &[&str]| {
            let gauges =
                GaugeVec::new(Opts::new(format!("quorate_saga_{name}"), help).const_label("bus", bus), labels)?;
            registry.register(Box::new(gauges.clone())).map(|()| gauges)
        };
        let mean = Duration::from_millis(self.mean_ms.unwrap_or(0));
        for (name, help, value) in [
            ("begun", "Sagas that were started.", self.begun as f64),
            ("completed", "Sagas whose actions all succeeded.", self.completed as f64),
            ("compensated", "Sagas that were undone.", self.compensated as f64),
            ("stuck", "Sagas with a compensation that keeps failing.", self.stuck as f64),
            ("compensations", "Compensations that succeeded.", self.compensations as f64),
            ("mean_seconds", "Mean duration of the sagas that have ended.", mean.as_secs_f64()),
        ] {
            gauges(name, help, &[])?.with_label_values::<&str>(&[]).set(value);
        }
        let failed = gauges("failed_attempts", "Failed attempts of an action or compensation.", &["step"])?;
        self.failed_attempts.iter().for_each(|(step, count)| failed.with_label_values(&[step]).set(*count as f64));
        TextEncoder::new().encode_to_string(&registry.gather())
    }
}
