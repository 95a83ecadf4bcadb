//! The controls, times and consumers of a subscription, for `get`.

use std::time::SystemTime;

use quorate_client::Subscription;
use quorate_model::period::duration_text;
use serde::Serialize;

use super::consumers::ConsumerRow;
use super::controls::{breaker_text, format_name, push_text};

/// The details as JSON.
#[derive(Serialize)]
pub(super) struct Details {
    paused: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    share_group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_deliveries_per_second: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    breaker: Option<BreakerRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    push: Option<PushRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    create_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    update_time: Option<String>,
    /// The consumers of all partitions, each listed once.
    consumers: Vec<ConsumerRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    filter_failed_message: Option<String>,
}

#[derive(Serialize)]
struct BreakerRow {
    failure_percent: Option<u32>,
    window: Option<u32>,
    min_failures: Option<u32>,
    probe_interval: Option<String>,
    open_partitions: Vec<u32>,
}

#[derive(Serialize)]
struct PushRow {
    url: String,
    format: &'static str,
    concurrency: Option<u32>,
    secret_fingerprint: String,
}

impl Details {
    pub(super) fn of(subscription: &Subscription) -> Self {
        let Subscription { controls, progress, .. } = subscription;
        let open = progress.iter().filter(|(_, it)| it.breaker_open_since.is_some());
        // Prefer the last error of a partition whose circuit breaker is open, because it explains why deliveries have
        // stopped.
        let mut errors = open.clone().map(|(_, it)| it).chain(progress.values()).map(|it| &it.last_error);
        Self {
            paused: controls.paused,
            share_group: subscription.share_group.clone(),
            max_deliveries_per_second: controls.max_deliveries_per_second,
            last_error: errors.find(|error| !error.is_empty()).cloned(),
            filter_failed_message: progress.values().find_map(|it| it.filter_failed_message.clone()),
            breaker: controls.circuit_breaker.map(|it| BreakerRow {
                failure_percent: it.failure_percent,
                window: it.window,
                min_failures: it.min_failures,
                probe_interval: it.probe_interval.map(duration_text),
                open_partitions: open.map(|(partition, _)| *partition).collect(),
            }),
            push: controls.push.as_ref().map(|it| PushRow {
                url: it.url.clone(),
                format: format_name(it.format),
                concurrency: it.max_concurrency,
                secret_fingerprint: it.secret_fingerprint.clone(),
            }),
            create_time: subscription.create_time.map(time_text),
            update_time: subscription.update_time.map(time_text),
            consumers: ConsumerRow::merged(progress.values().flat_map(|it| &it.consumers)),
        }
    }

    pub(super) fn lines(&self, subscription: &Subscription) -> Vec<String> {
        let open = self.breaker.iter().flat_map(|it| &it.open_partitions).map(u32::to_string).collect::<Vec<_>>();
        let state = if self.paused {
            "paused".to_owned()
        } else if open.is_empty() {
            String::new()
        } else {
            format!("the circuit breaker is open in partitions {}", open.join(", "))
        };
        let facts = [
            ("share group", self.share_group.clone().unwrap_or_default()),
            ("created", self.create_time.clone().unwrap_or_default()),
            ("updated", self.update_time.clone().unwrap_or_default()),
            ("breaker", breaker_text(&subscription.controls)),
            ("rate limit", self.max_deliveries_per_second.map(|it| format!("{it} per second")).unwrap_or_default()),
            ("push", push_text(&subscription.controls)),
            ("state", state),
            (
                "blocked",
                self.filter_failed_message.iter().map(|id| format!("the filter fails for message {id}")).collect(),
            ),
            ("last error", self.last_error.clone().unwrap_or_default()),
        ];
        let facts = facts.into_iter().chain(self.consumers.iter().map(|it| ("consumer", it.text())));
        facts.filter(|(_, text)| !text.is_empty()).map(|(name, text)| format!("{name:14}{text}")).collect()
    }
}

/// Formats a time of the broker in RFC 3339.
pub(crate) fn time_text(time: SystemTime) -> String {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    crate::values::exact_time(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
