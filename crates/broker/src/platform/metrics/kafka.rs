//! The metrics and the access log of Kafka's protocol.

use std::net::IpAddr;
use std::time::Duration;

use prometheus::{HistogramVec, IntCounter, IntCounterVec, IntGauge};
use tracing::debug;

use super::MetricFactory;
use super::calls::ACCESS_LOG;

/// Counts the requests and connections of Kafka clients.
pub struct KafkaMetrics {
    /// The connections that are open now.
    pub open_connections: IntGauge,
    closed: IntCounterVec,
    requests: IntCounterVec,
    request_seconds: HistogramVec,
    throttled: IntCounter,
}

impl KafkaMetrics {
    pub(super) fn new(make: &MetricFactory) -> Result<Self, prometheus::Error> {
        let open = "Connections of Kafka clients that are open now. They also count in quorate_open_connections.";
        let closed = "Connections of Kafka clients that have ended, by cause.";
        let requests = "Kafka requests ended, by API and the first error code of the response.";
        let seconds = "Time to answer a Kafka request. Fetch and JoinGroup include the time that they wait.";
        let throttled = "Kafka responses after which the connection paused for a quota.";
        let metrics = Self {
            open_connections: make.gauge("kafka_open_connections", open)?,
            closed: make.counters("kafka_closed_connections_total", closed, &["cause"])?,
            requests: make.counters("kafka_requests_total", requests, &["api", "error"])?,
            request_seconds: make.histograms("kafka_request_seconds", seconds, &["api"])?,
            throttled: make.counter("kafka_throttled_total", throttled)?,
        };
        // Every client begins with this request, so each metric has a series before the first client comes.
        metrics.requests.with_label_values(&["ApiVersions", "NONE"]);
        metrics.request_seconds.with_label_values(&["ApiVersions"]);
        metrics.closed.with_label_values(&["client"]);
        Ok(metrics)
    }

    /// Counts a request, and writes its line of the access log.
    pub fn answered(&self, api: &str, error: &str, latency: Duration, ip: Option<IpAddr>, user: &str) {
        self.requests.with_label_values(&[api, error]).inc();
        self.request_seconds.with_label_values(&[api]).observe(latency.as_secs_f64());
        if let Some(ip) = ip {
            debug!(target: ACCESS_LOG, path = api, method = "KAFKA", status = error, ?latency, %ip, user);
        }
    }

    /// Counts a response with a throttle time.
    pub fn throttled(&self) {
        self.throttled.inc();
    }

    /// Counts a connection that has ended.
    pub fn closed(&self, cause: &str) {
        self.closed.with_label_values(&[cause]).inc();
    }
}
