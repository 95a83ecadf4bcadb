//! [`SagaMetrics`]: counts the states that are stored while this node leads their partition.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Registry, exponential_buckets};
use quorate_model::names::TopicName;
use quorate_model::saga::{SagaState, SagaStatus};

use crate::platform::metrics::{MetricFactory, encode, gauge_value, text};

/// The most steps of one bus that have a series of their own. Further steps are counted under the label `other`.
const STEPS_MAX: usize = 200;

const ENDS: [SagaStatus; 2] = [SagaStatus::Completed, SagaStatus::Compensated];

pub(super) struct SagaMetrics {
    registry: Registry,
    started: IntCounterVec,
    ended: IntCounterVec,
    failed_attempts: IntCounterVec,
    duration: HistogramVec,
    stuck: IntGaugeVec,
    /// The buses that have series, each with its values of the label `step`.
    steps: BTreeMap<String, BTreeSet<String>>,
}

impl Default for SagaMetrics {
    fn default() -> Self {
        Self::new().expect("the names, labels and buckets are valid")
    }
}

impl SagaMetrics {
    fn new() -> Result<Self, prometheus::Error> {
        let registry = Registry::new();
        let make = MetricFactory { registry: &registry };
        let started = make.counters("sagas_started_total", "Sagas that were started.", &["bus"])?;
        let ended =
            make.counters("sagas_ended_total", "Sagas that were completed or compensated.", &["bus", "status"])?;
        let help = "Failed attempts of an action or compensation.";
        let failed_attempts = make.counters("sagas_failed_attempts_total", help, &["bus", "step"])?;
        let help = "Sagas with a compensation that has failed as often as its step has attempts.";
        let stuck = make.gauges("sagas_stuck", help, &["bus", "partition"])?;
        // The buckets range from 10 ms to two days.
        let options = HistogramOpts::new("quorate_sagas_duration_seconds", "Time from the start of a saga to its end.");
        let duration = HistogramVec::new(options.buckets(exponential_buckets(0.01, 4.0, 13)?), &["bus"])?;
        make.register(&duration)?;
        Ok(Self { registry, started, ended, failed_attempts, duration, stuck, steps: BTreeMap::new() })
    }

    /// Creates the series of a bus, so that a rate includes its first saga.
    pub(super) fn add_bus(&mut self, bus: &str) {
        self.steps.entry(bus.to_owned()).or_default().insert("other".to_owned());
        self.failed_attempts.with_label_values(&[bus, "other"]);
        self.started.with_label_values(&[bus]);
        self.duration.with_label_values(&[bus]);
        for status in ENDS {
            self.ended.with_label_values(&[bus, status.as_str()]);
        }
    }

    /// Removes the series of deleted buses.
    pub(super) fn retain_buses(&mut self, buses: &BTreeSet<&str>) {
        for (bus, steps) in self.steps.extract_if(.., |bus, _| !buses.contains(bus.as_str())) {
            let bus = bus.as_str();
            let _ = self.started.remove_label_values(&[bus]);
            let _ = self.duration.remove_label_values(&[bus]);
            for status in ENDS {
                let _ = self.ended.remove_label_values(&[bus, status.as_str()]);
            }
            for step in &steps {
                let _ = self.failed_attempts.remove_label_values(&[bus, step.as_str()]);
            }
        }
    }

    /// Counts a state that isn't a claim. `failed_step`: the step whose failed attempt it records.
    pub(super) fn count(&mut self, bus: &str, state: &SagaState, failed_step: Option<String>, time_ms: u64) {
        let Some(steps) = self.steps.get_mut(bus) else { return };
        if let Some(step) = failed_step {
            // A client that appends states itself can put any text into them.
            let is_name = step.split_once(':').is_some_and(|(_, name)| TopicName::parse_plain(name).is_ok());
            let has_series = is_name && (steps.len() <= STEPS_MAX || steps.contains(&step));
            let step = if has_series { step } else { "other".to_owned() };
            self.failed_attempts.with_label_values(&[bus, step.as_str()]).inc();
            steps.insert(step);
        }
        if state.turn == 0 {
            self.started.with_label_values(&[bus]).inc();
        }
        if state.status.is_over() {
            self.ended.with_label_values(&[bus, state.status.as_str()]).inc();
            let duration = Duration::from_millis(time_ms.saturating_sub(state.began_ms));
            self.duration.with_label_values(&[bus]).observe(duration.as_secs_f64());
        }
    }

    /// Renders all series. `stuck` has the bus, index and number of stuck sagas of each partition.
    pub(super) fn render(&self, stuck: &[(&str, u32, usize)]) -> String {
        self.stuck.reset();
        for &(bus, partition, count) in stuck {
            self.stuck.with_label_values(&[bus, partition.to_string().as_str()]).set(gauge_value(count));
        }
        text(encode(&self.registry))
    }
}
