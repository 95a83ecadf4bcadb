//! The node's Prometheus metrics. Their names and labels are part of the operator's interface.

mod backups;
mod blobs;
pub mod calls;
pub(crate) mod cleanup;
pub(crate) mod deliveries;
pub(crate) mod forecasts;
mod hardware;
pub mod kafka;
pub(crate) mod publishing;
mod sampled;
mod schedules;
pub mod spans;
pub(crate) mod tasks;
mod tier;
pub(crate) mod topics;
mod transactions;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use prometheus::process_collector::ProcessCollector;
use prometheus::{
    Encoder as _, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry, TextEncoder, exponential_buckets,
};
use quorate_consensus::{DiskSpace, Env, RaftGroup, RaftGroups, Scrubber};
use quorate_model::access::AccessMode;
use quorate_model::{ClusterMap, FEATURE_LEVEL, Replica};
use quorate_storage::{BatchReport, Storage};
use tracing_appender::non_blocking::ErrorCounter;

use self::calls::Calls;
use self::topics::Topics;
use self::transactions::Transactions;
use super::limits::IN_SYNC_ENTRIES;

/// The metrics of one node, shared behind an `Arc`.
pub struct Metrics {
    registry: Registry,
    pub(crate) calls: Calls,
    pub(crate) deliveries: deliveries::Deliveries,
    pub(crate) blobs: blobs::BlobMetrics,
    /// The requests and connections of Kafka clients.
    pub kafka: kafka::KafkaMetrics,
    /// Client connections that are open now.
    pub open_connections: IntGauge,
    pub(crate) deleted_schemas: IntGauge,
    published: IntCounterVec,
    pub(crate) binary_keys_misplaced: IntCounter,
    topics: Topics,
    pub(crate) transactions: Transactions,
    pub(crate) cleanup: cleanup::CleanupMetrics,
    pub(crate) schedules: schedules::ScheduleMetrics,
    pub(crate) tasks: tasks::TaskMetrics,
    pub(crate) tier: tier::TierMetrics,
    refused: IntCounterVec,
    append_seconds: Histogram,
    appended_bytes: IntCounter,
    in_flight_bytes: IntGauge,
    in_flight_batches: IntGauge,
    raft_replicas: IntGaugeVec,
    raft_impaired_groups: IntGaugeVec,
    raft_term_sum: IntGauge,
    raft_term_max: IntGauge,
    raft_follower_lag: IntGauge,
    raft_apply_lag: IntGauge,
    wal_sync_seconds: Histogram,
    wal_batch_writes: Histogram,
    wal_batch_bytes: Histogram,
    wal_queued_bytes: IntGauge,
    tail_cache_bytes: IntGauge,
    rocksdb: IntGaugeVec,
    filtered: IntCounterVec,
    leases_lost: IntCounterVec,
    mirror_behind_seconds: IntGauge,
    log_dropped_lines: IntGauge,
    access_refused: IntCounterVec,
    access_open: IntGauge,
    feature_level: IntGauge,
}

/// Counts the lines that `log.file` was too slow for.
pub static DROPPED_LINES: OnceLock<ErrorCounter> = OnceLock::new();

/// All replica roles, so that an unused role shows as 0.
const ROLES: [&str; 5] = ["leader", "follower", "candidate", "learner", "shutdown"];

/// The limits that connections and requests can hit, so that the first refusal shows as an increase from 0.
const LIMITS: [&str; 9] = [
    "limits.connections",
    "limits.connections_per_address",
    "limits.in_flight_bytes",
    "limits.in_flight_requests",
    "limits.queued_bytes",
    "limits.readers",
    "limits.receive_bytes",
    "limits.requests",
    "limits.streams_per_connection",
];

/// The outcomes of messages that a filter doesn't match.
const FILTERED: [&str; 2] = ["skipped", "failed"];

/// The node state that a scrape reads.
pub(crate) struct NodeState<'a> {
    pub(crate) groups: &'a RaftGroups,
    pub(crate) storage: &'a Storage,
    pub(crate) scrubber: &'a Scrubber,
    pub(crate) map: &'a ClusterMap,
    pub(crate) env: &'a dyn Env,
    pub(crate) data_dir: &'a Path,
}

/// The counters of the messages that one subscription's filter has skipped, or has failed for.
pub(crate) struct Filtered {
    pub(crate) skipped: IntCounter,
    pub(crate) failed: IntCounter,
}

impl Metrics {
    /// Registers all metrics.
    ///
    /// # Errors
    /// If two metrics have the same name.
    #[expect(clippy::too_many_lines, reason = "a flat table of metrics and their help texts")]
    pub fn new() -> Result<Self, prometheus::Error> {
        let registry = Registry::new();
        let make = MetricFactory { registry: &registry };
        let help = "Always 1; the labels are the node's version and feature level.";
        let build = make.gauges("build_info", help, &["version", "level"])?;
        build.with_label_values(&[env!("CARGO_PKG_VERSION"), &FEATURE_LEVEL.to_string()]).set(1);
        let help = "Connections and requests refused because a limit was reached, by the setting of that limit.";
        let refused = make.counters("refused_total", help, &["limit"])?;
        LIMITS.iter().for_each(|limit| drop(refused.with_label_values(&[limit])));
        let help = "Requests without a permission or TLS: refused, or only reported, as in an observed cluster.";
        let access_refused = make.counters("access_refusals_total", help, &["outcome"])?;
        ["refused", "observed"].iter().for_each(|outcome| drop(access_refused.with_label_values(&[outcome])));

        Ok(Self {
            calls: Calls::new(&make)?,
            kafka: kafka::KafkaMetrics::new(&make)?,
            deliveries: deliveries::Deliveries::new(&make)?,
            blobs: blobs::BlobMetrics::new(&make)?,
            schedules: schedules::ScheduleMetrics::new(&make)?,
            tasks: tasks::TaskMetrics::new(&make)?,
            open_connections: make.gauge("open_connections", "Connections of clients that are open now.")?,
            deleted_schemas: make.gauge(
                "topics_with_deleted_schema",
                "Topics that refuse all messages, because their schema was deleted.",
            )?,
            published: publishing::outcomes(&make)?,
            binary_keys_misplaced: make.counter(
                "binary_keys_misplaced_total",
                "Messages with a binary key that a native publisher placed by the key's Base64, unlike Kafka's.",
            )?,
            topics: Topics::default(),
            transactions: Transactions::new(&make)?,
            cleanup: cleanup::CleanupMetrics::new(&make)?,
            tier: tier::TierMetrics::new(&make)?,
            refused,
            append_seconds: make.histogram(
                "append_seconds",
                "Time from the arrival of a batch to its acknowledgement, with replication and fsync on a majority.",
                seconds()?,
            )?,
            appended_bytes: make.counter("appended_bytes_total", "Bytes of batches acknowledged to publishers.")?,
            in_flight_bytes: make.gauge("in_flight_bytes", "Bytes of batches not yet replicated to a majority.")?,
            in_flight_batches: make.gauge("in_flight_batches", "Batches not yet replicated to a majority.")?,
            raft_replicas: make.gauges("raft_replicas", "Replicas on this node, by role.", &["role"])?,
            raft_impaired_groups: make.gauges(
                "raft_impaired_groups",
                "Partitions with a replica here that lack a working leader; or partitions led here that lack a replica \
                 which is up and in sync. The metadata group counts as one.",
                &["lacks"],
            )?,
            raft_term_sum: make
                .gauge("raft_term_sum", "Sum of the Raft terms of all replicas: grows with elections.")?,
            raft_term_max: make.gauge("raft_term_max", "Highest Raft term of any replica here.")?,
            raft_follower_lag: make
                .gauge("raft_follower_lag_entries", "Log entries that followers of partitions led here lack.")?,
            raft_apply_lag: make.gauge("raft_apply_lag_entries", "Log entries committed but not yet applied here.")?,
            wal_sync_seconds: make.histogram(
                "wal_sync_seconds",
                "Time of a commit to disk, with fsync.",
                seconds()?,
            )?,
            wal_batch_writes: make.histogram(
                "wal_batch_writes",
                "Writes, of all partitions, that shared one commit to disk.",
                exponential_buckets(1.0, 2.0, 12)?,
            )?,
            wal_batch_bytes: make.histogram(
                "wal_batch_bytes",
                "Bytes of one commit to disk.",
                exponential_buckets(256.0, 4.0, 10)?,
            )?,
            wal_queued_bytes: make.gauge("wal_queued_bytes", "Bytes that wait to be written to disk.")?,
            tail_cache_bytes: make.gauge("tail_cache_bytes", "Bytes of the newest log entries kept in memory.")?,
            filtered: make.counters(
                "filtered_messages_total",
                "Messages that a subscription's filter has passed over (skipped), and its evaluations that failed.",
                &["subscription", "outcome"],
            )?,
            leases_lost: make.counters(
                "leases_lost_total",
                "Deliveries that ended without ack or nack: the lease expired, or the subscriber disconnected.",
                &["subscription", "cause"],
            )?,
            mirror_behind_seconds: make.gauge(
                "mirror_behind_seconds",
                "Time since the oldest sync of a mirrored topic; 0 if there is none.",
            )?,
            log_dropped_lines: make.gauge("log_dropped_lines", "Log lines dropped because log.file was too slow.")?,
            rocksdb: make.gauges(
                "rocksdb",
                "Properties of the database by RocksDB's names, journal.total-file-size and background.paused-seconds.",
                &["property"],
            )?,
            access_refused,
            access_open: make.gauge("access_open", "1 while the cluster is open: clients need no key for anything.")?,
            feature_level: make.gauge(
                "cluster_feature_level",
                "The feature level that the cluster uses. It is below a node's own while an upgrade is unfinished.",
            )?,
            registry,
        })
    }

    /// Measures the commits of a storage from now on.
    pub(crate) fn observe_storage(self: &Arc<Self>, storage: &Storage) {
        let metrics = Arc::clone(self);
        storage.on_commit(move |report| metrics.committed(&report));
    }

    /// Measures this process: memory, processor time, open files.
    pub(crate) fn observe_process(&self) {
        // Ignore the error for a collector that is registered already.
        let _ = self.registry.register(Box::new(ProcessCollector::for_self()));
    }

    /// Records the size and latency of an acknowledged batch.
    pub(crate) fn appended(&self, bytes: usize, took: Duration) {
        self.append_seconds.observe(took.as_secs_f64());
        self.appended_bytes.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    }

    /// Counts a refusal by the limit that `setting` names.
    pub fn refused(&self, setting: &str) {
        self.refusals(setting).inc();
    }

    /// The counter of refusals by the limit that `setting` names.
    pub fn refusals(&self, setting: &str) -> IntCounter {
        self.refused.with_label_values(&[setting])
    }

    /// Counts a request without permission: refused if access control is enforced, otherwise only observed.
    pub(crate) fn access_refused(&self, is_enforced: bool) {
        let outcome = if is_enforced { "refused" } else { "observed" };
        self.access_refused.with_label_values(&[outcome]).inc();
    }

    /// The counters of messages that a subscription's filter skips or fails on.
    pub(crate) fn filtered(&self, subscription: &str) -> Filtered {
        self.deliveries.note(subscription);
        let [skipped, failed] = FILTERED.map(|outcome| self.filtered.with_label_values(&[subscription, outcome]));
        Filtered { skipped, failed }
    }

    /// Counts deliveries that ended without an ack or nack.
    pub(crate) fn leases_lost(&self, subscription: &str, cause: &str, count: u64) {
        if count > 0 {
            self.deliveries.note(subscription);
            self.leases_lost.with_label_values(&[subscription, cause]).inc_by(count);
        }
    }

    /// Removes the series of all subscriptions that don't exist. A dispatch actor removes those of its own
    /// subscription, but it may end before it learns of the deletion.
    pub(crate) fn forget_deleted_subscriptions(&self, exists: impl Fn(&str) -> bool) {
        for subscription in self.deliveries.noted().iter().filter(|name| !exists(name)) {
            self.forget_subscription(subscription);
        }
    }

    /// Removes the series of a deleted subscription.
    pub(crate) fn forget_subscription(&self, subscription: &str) {
        self.deliveries.forget(subscription);
        for cause in ["expired", "disconnected"] {
            let _ = self.leases_lost.remove_label_values(&[subscription, cause]);
        }
        for outcome in FILTERED {
            // Ignore the error for a series that doesn't exist.
            let _ = self.filtered.remove_label_values(&[subscription, outcome]);
        }
    }

    /// Renders the node's metrics in the text format of Prometheus, except the status of subscriptions.
    pub(crate) fn render(&self, node: &NodeState<'_>) -> String {
        self.collect_groups(node.groups);
        self.collect_storage(node.storage);
        let (bytes, batches) = node.groups.admission().in_flight();
        self.in_flight_bytes.set(gauge_value(bytes));
        self.in_flight_batches.set(gauge_value(batches));
        self.feature_level.set(node.map.level.into());
        self.access_open.set(i64::from(node.map.access.mode == AccessMode::Open));
        let synced =
            node.map.imports.values().filter(|it| !it.is_finished && it.synced_ms > 0).map(|it| it.synced_ms).min();
        let behind_ms = synced.map_or(0, |synced_ms| node.env.wall_clock_ms().saturating_sub(synced_ms));
        self.mirror_behind_seconds.set(gauge_value(behind_ms / 1_000));
        self.log_dropped_lines.set(gauge_value(DROPPED_LINES.get().map_or(0, ErrorCounter::dropped_lines)));
        let space = node.env.disk_space(node.data_dir);
        text(encode(&self.registry))
            + &text(space.map_or_else(|| Ok(String::new()), disk))
            + &text(hardware::render(node))
            + &text(backups::render(node))
            + &text(self.transactions.render(node))
            + &text(self.topics.render(node.map))
    }

    fn committed(&self, report: &BatchReport) {
        if report.synced {
            self.wal_sync_seconds.observe(report.duration.as_secs_f64());
        }
        self.wal_batch_writes.observe(f64::from(u32::try_from(report.writes).unwrap_or(u32::MAX)));
        self.wal_batch_bytes.observe(f64::from(u32::try_from(report.bytes).unwrap_or(u32::MAX)));
    }

    fn collect_groups(&self, groups: &RaftGroups) {
        let statuses: Vec<_> = groups.list().iter().map(RaftGroup::status).collect();
        for role in ROLES {
            let count = statuses.iter().filter(|status| status.role == role).count();
            self.raft_replicas.with_label_values(&[role]).set(gauge_value(count));
        }
        let without_leader = groups.list().iter().filter(|group| !group.has_working_leader()).count();
        self.raft_impaired_groups.with_label_values(&["leader"]).set(gauge_value(without_leader));
        let without_replica = groups.list().iter().filter(|group| lacks_a_replica(groups, group)).count();
        self.raft_impaired_groups.with_label_values(&["replica"]).set(gauge_value(without_replica));
        let total = |values: &mut dyn Iterator<Item = u64>| gauge_value(values.fold(0, u64::saturating_add));
        self.raft_term_sum.set(total(&mut statuses.iter().map(|status| status.term)));
        self.raft_term_max.set(gauge_value(statuses.iter().map(|status| status.term).max().unwrap_or(0)));
        self.raft_follower_lag.set(total(&mut statuses.iter().flat_map(|status| status.lag.values().copied())));
        let behind =
            |status: &quorate_consensus::GroupStatus| status.committed_index.saturating_sub(status.applied_index);
        self.raft_apply_lag.set(total(&mut statuses.iter().map(behind)));
    }

    fn collect_storage(&self, storage: &Storage) {
        let now = storage.metrics();
        self.wal_queued_bytes.set(gauge_value(now.queued_bytes));
        self.tail_cache_bytes.set(gauge_value(now.tail_cache_bytes));
        for (property, value) in now.engine {
            self.rocksdb.with_label_values(&[property]).set(gauge_value(value));
        }
    }
}

/// Renders the metrics of the data directory's file system. They are omitted if its size is unknown, as a 0 would
/// trigger alerts.
fn disk(space: DiskSpace) -> Result<String, prometheus::Error> {
    let registry = Registry::new();
    let make = MetricFactory { registry: &registry };
    make.gauge("disk_bytes", "Size of the file system that holds the data directory.")?.set(gauge_value(space.total));
    let help = "Free space on the file system that holds the data directory.";
    make.gauge("disk_free_bytes", help)?.set(gauge_value(space.free));
    let help = "Space that the node keeps free on that file system. Publishing stops shortly before it is reached.";
    make.gauge("disk_reserve_bytes", help)?.set(gauge_value(space.reserve()));
    encode(&registry)
}

pub(crate) fn encode(registry: &Registry) -> Result<String, prometheus::Error> {
    let mut text = Vec::new();
    TextEncoder::new().encode(&registry.gather(), &mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Returns the encoded metrics, or a comment with the error, so that the rest of the scrape succeeds.
pub(crate) fn text(encoded: Result<String, prometheus::Error>) -> String {
    encoded.unwrap_or_else(|error| format!("# some metrics can't be encoded: {error}\n"))
}

/// Whether a group led here has a replica that is down, on a nearly full disk or out of sync.
fn lacks_a_replica(groups: &RaftGroups, group: &RaftGroup) -> bool {
    let leadership = group.leadership();
    let is_down = |replica: &Replica| Some(*replica) != leadership.leader && !groups.reachable(replica.node);
    let is_behind = || !group.followers_behind(IN_SYNC_ENTRIES).is_empty();
    leadership.is_self && (group.members().iter().any(is_down) || group.has_voter_with_low_disk() || is_behind())
}

/// Creates and registers metrics with the prefix `quorate_`.
pub(crate) struct MetricFactory<'a> {
    pub(crate) registry: &'a Registry,
}

impl MetricFactory<'_> {
    pub(crate) fn counter(&self, name: &str, help: &str) -> Result<IntCounter, prometheus::Error> {
        let metric = IntCounter::with_opts(opts(name, help))?;
        self.register(&metric)?;
        Ok(metric)
    }

    pub(crate) fn counters(&self, name: &str, help: &str, labels: &[&str]) -> Result<IntCounterVec, prometheus::Error> {
        let metric = IntCounterVec::new(opts(name, help), labels)?;
        self.register(&metric)?;
        Ok(metric)
    }

    pub(crate) fn gauge(&self, name: &str, help: &str) -> Result<IntGauge, prometheus::Error> {
        let metric = IntGauge::with_opts(opts(name, help))?;
        self.register(&metric)?;
        Ok(metric)
    }

    pub(crate) fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> Result<IntGaugeVec, prometheus::Error> {
        let metric = IntGaugeVec::new(opts(name, help), labels)?;
        self.register(&metric)?;
        Ok(metric)
    }

    pub(crate) fn float_gauges(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
    ) -> Result<prometheus::GaugeVec, prometheus::Error> {
        let metric = prometheus::GaugeVec::new(opts(name, help), labels)?;
        self.register(&metric)?;
        Ok(metric)
    }

    pub(crate) fn histogram(&self, name: &str, help: &str, buckets: Vec<f64>) -> Result<Histogram, prometheus::Error> {
        let metric = Histogram::with_opts(HistogramOpts::from(opts(name, help)).buckets(buckets))?;
        self.register(&metric)?;
        Ok(metric)
    }

    pub(crate) fn histograms(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
    ) -> Result<HistogramVec, prometheus::Error> {
        let metric = HistogramVec::new(HistogramOpts::from(opts(name, help)).buckets(seconds()?), labels)?;
        self.register(&metric)?;
        Ok(metric)
    }

    pub(crate) fn register<M: prometheus::core::Collector + Clone + 'static>(
        &self,
        metric: &M,
    ) -> Result<(), prometheus::Error> {
        self.registry.register(Box::new(metric.clone()))
    }
}

fn opts(name: &str, help: &str) -> Opts {
    Opts::new(format!("quorate_{name}"), help)
}

/// Latency buckets from 50 µs, a fast fsync, to 100 s, plus the round values that are common as targets.
fn seconds() -> Result<Vec<f64>, prometheus::Error> {
    let mut bounds = exponential_buckets(0.000_05, 2.0, 22)?;
    bounds.extend([0.1, 0.5, 1.0]);
    bounds.sort_by(f64::total_cmp);
    Ok(bounds)
}

pub(crate) fn gauge_value(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}
