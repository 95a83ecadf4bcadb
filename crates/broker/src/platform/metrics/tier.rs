//! Metrics of the tier. They have no label for the topic: `quorate diagnose` names it.

use prometheus::{IntCounter, IntGauge};
use quorate_proto::v1::TierStatus;

use super::{MetricFactory, gauge_value};

pub(crate) struct TierMetrics {
    pub(crate) uploaded_bytes: IntCounter,
    pub(crate) downloaded_bytes: IntCounter,
    pub(crate) checked_bytes: IntCounter,
    pub(crate) store_errors: IntCounter,
    pub(crate) cache_bytes: IntGauge,
}

impl TierMetrics {
    pub(super) fn new(make: &MetricFactory<'_>) -> Result<Self, prometheus::Error> {
        Ok(Self {
            uploaded_bytes: make
                .counter("tier_uploaded_bytes_total", "Bytes that this node has written to tier.store.")?,
            downloaded_bytes: make.counter(
                "tier_downloaded_bytes_total",
                "Bytes that this node has read from tier.store, including its checks.",
            )?,
            checked_bytes: make.counter(
                "tier_checked_bytes_total",
                "Bytes that this node has read from tier.store to check objects chosen at random. \
                 tier.check_bytes_per_day limits them.",
            )?,
            store_errors: make.counter("tier_store_errors_total", "Calls of tier.store that have failed.")?,
            cache_bytes: make.gauge("tier_cache_bytes", "The used part of tier.cache_bytes.")?,
        })
    }
}

/// Sets the gauges of the partitions that this node leads.
pub(super) fn of_led(make: &MetricFactory<'_>, led: &[&TierStatus]) -> Result<(), prometheus::Error> {
    let help = "Size of the objects in tier.store, for the partitions that this node leads.";
    make.gauge("tier_stored_bytes", help)?.set(gauge_value(led.iter().map(|it| it.stored_bytes).sum::<u64>()));
    let help = "Partitions led by this node that have a missing or changed object in tier.store.";
    make.gauge("tier_damaged_partitions", help)?
        .set(gauge_value(led.iter().filter(|it| !it.damage.is_empty()).count()));
    let help = "The longest time for which the tier of a partition led by this node has been blocked, except by a \
                replica's move or a deduplication window.";
    let blocked = led.iter().filter(|it| !["replica", "deduplication"].contains(&it.blocked_by.as_str()));
    make.gauge("tier_blocked_seconds", help)?
        .set(blocked.filter_map(|it| Some(it.blocked_for?.seconds)).max().unwrap_or(0));
    Ok(())
}
