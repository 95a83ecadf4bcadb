//! The metrics that a node samples for its own history.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::core::Metric as _;

use super::{Metrics, encode, text};

impl Metrics {
    /// Renders the registered metrics in the text format of Prometheus. Only the counters and histograms are current,
    /// because most gauges are updated only at a scrape.
    pub(crate) fn render_counters(&self) -> String {
        text(encode(&self.registry))
    }

    /// The number of batches in each bucket of `quorate_append_seconds`, by its upper limit in microseconds. Buckets
    /// aren't cumulative. Batches beyond the last limit, which no request lasts, are left out.
    pub(crate) fn append_buckets(&self) -> BTreeMap<u64, u64> {
        let metric = self.append_seconds.metric();
        let mut below = 0;
        let buckets = metric.get_histogram().get_bucket().iter().map(|bucket| {
            let limit = Duration::try_from_secs_f64(bucket.upper_bound()).unwrap_or(Duration::MAX);
            let count = bucket.cumulative_count() - std::mem::replace(&mut below, bucket.cumulative_count());
            (u64::try_from(limit.as_micros()).unwrap_or(u64::MAX), count)
        });
        buckets.collect()
    }
}
