//! [`Facts`]: what the rules know about a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::forecast::{Accuracy, BacklogForecast, Forecast};
use crate::ids::NodeId;
use crate::partition::subscription::deliver::DeliveryLimit;

/// Values by series, such as `quorate_refused_total{limit="limits.readers"}`.
type Series = BTreeMap<String, f64>;

/// A cluster's status, and how its counters have grown. What couldn't be read is left out.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// All nodes.
    pub nodes: Vec<NodeFacts>,
    /// The metrics of the nodes that answered.
    pub metrics: BTreeMap<NodeId, NodeMetrics>,
    /// The partitions without a leader, as topic and index. The metadata group has no topic.
    pub leaderless: Vec<(Option<String>, u32)>,
    /// The number of new messages in each partition during the observation. A topic is listed only if it has several
    /// partitions, and all of them answered.
    pub growth: BTreeMap<String, Vec<u64>>,
    /// The subscriptions.
    pub subscriptions: Vec<SubscriptionFacts>,
    /// The consumer groups. A group is listed once for each topic in which it has lag, or has lost records to
    /// retention.
    pub groups: Vec<GroupFacts>,
    /// The partitions that have got records, and in which their consumer group has never committed.
    pub uncommitted: Vec<super::UncommittedFacts>,
    /// The consumer groups that read a topic and its automatic dead-letter topic, each with one such pair.
    pub dead_letter_readers: Vec<super::DeadLetterReaderFacts>,
    /// The dead letters that weren't redriven, by dead-letter topic.
    pub dead_letters: BTreeMap<String, u64>,
    /// The subscriptions whose dead-letter topic is compacted, each with that topic.
    pub compacted_dead_letters: Vec<(String, String)>,
    /// The subscriptions whose dead letters can return to their topic, through other dead-letter policies.
    pub circulating_dead_letters: Vec<String>,
    /// The number of stuck sagas, by their topic.
    pub stuck_sagas: BTreeMap<String, u64>,
    /// The forecast of when each node's disk will be full.
    pub disk_full_in: BTreeMap<NodeId, Forecast>,
    /// The time until each node's certificate for clients expires.
    pub certificates_expire_in: BTreeMap<NodeId, Duration>,
    /// For each node whose certificate for clients has a problem, the description of that problem.
    pub certificate_problems: BTreeMap<NodeId, String>,
    /// The number of replicas that are behind their leader, for each node that answers.
    pub lagging_replicas: BTreeMap<NodeId, u64>,
    /// The number of subscriptions and groups that each node leaves out of its metrics.
    pub omitted_series: BTreeMap<NodeId, u64>,
    /// Half messages, and committed messages that aren't in their topics yet.
    pub pending: Vec<PendingFacts>,
    /// Topics that are mirrored or being restored, with the time since their last sync.
    pub copies: BTreeMap<String, Option<Duration>>,
    /// The partitions of queues and compacted topics, and those that are being rewritten.
    pub cleanups: Vec<super::CleanupFacts>,
    /// The size of each topic with `cleanup.policy=compact` whose compaction isn't started.
    pub uncompacted_bytes: BTreeMap<String, u64>,
    /// For each topic, the Kafka settings that don't have Kafka's meaning, with the reason.
    pub ineffective_settings: BTreeMap<String, BTreeMap<String, String>>,
    /// The topics whose retention changes at the next feature level, each with whether it loses its limit on age. The
    /// others lose their kept time.
    pub converting_topics: BTreeMap<String, bool>,
    /// The topics that enforce a schema which was deleted.
    pub deleted_schemas: Vec<String>,
    /// The subscriptions, routes and schedules that lack an owner although the cluster enforces access control. An
    /// owner is the caller with whose permissions they run, so without one, no revocation stops them.
    pub ownerless: Vec<super::OwnerlessFacts>,
    /// The schedules that can't publish.
    pub schedules: Vec<super::ScheduleFacts>,
    /// The version of each node's time zone database, if a schedule has a time zone.
    pub time_zone_versions: BTreeMap<NodeId, String>,
    /// The topics with a replication factor of 2.
    pub two_replicas: Vec<String>,
    /// The topics with one replica, if the cluster has at least three nodes.
    pub one_replica: Vec<String>,
    /// For each zone, the Raft groups that would lose their majority if that zone failed.
    pub zone_majorities: BTreeMap<String, Vec<String>>,
    /// Whether a zone is preferred for leaders. The nodes then lead different numbers of partitions on purpose.
    pub has_leader_zone: bool,
    /// The partitions that move their older messages to object storage.
    pub tiers: Vec<super::TierFacts>,
    /// The background tasks that keep failing, or have panicked.
    pub tasks: Vec<super::TaskFacts>,
    /// The feature level at which an upgrade is held.
    pub held_level: Option<u32>,
    /// The callers that keep being refused, in a cluster that enforces access control.
    pub refused_callers: Vec<super::RefusalFacts>,
    /// The Kafka clients that a node has lately refused.
    pub refused_clients: Vec<super::RefusedClientFacts>,
    /// The callers that have lately used up the part of a shared limit that one caller may have, each with that limit.
    pub reached_shares: BTreeSet<(String, String)>,
    /// The age from which a waiting message or transaction counts as stuck.
    pub stuck_after: Duration,
}

/// The status of a node.
#[derive(Clone, Debug)]
pub struct NodeFacts {
    /// The node's id.
    pub id: NodeId,
    /// The node's address for clients.
    pub address: String,
    /// Whether the node responded.
    pub answers: bool,
    /// Whether the node's replicas are being moved to other nodes.
    pub draining: bool,
    /// The number of partitions that the node leads.
    pub leads: u32,
    /// The size of the file system that holds the node's data.
    pub disk_bytes: u64,
    /// The free space in that file system.
    pub disk_free_bytes: u64,
}

/// A subscription's numbers, summed over its partitions.
#[derive(Clone, Debug, Default)]
pub struct SubscriptionFacts {
    /// The subscription's name.
    pub name: String,
    /// The name of its topic.
    pub topic: String,
    /// The number of unsettled messages.
    pub backlog: u64,
    /// The number of unsettled messages that wait for their delivery time.
    pub scheduled: u64,
    /// The number of messages in flight.
    pub in_flight: u64,
    /// For how long the oldest delivery has been in flight. It is zero if none is.
    pub longest_in_flight: Duration,
    /// A lower limit for the messages that wait for an earlier message of their ordering key.
    pub waiting_for_key: u64,
    /// The number of messages that wait for their next attempt.
    pub delayed: u64,
    /// The number of unsettled messages with at least one failed attempt.
    pub failing: u64,
    /// The age of the oldest unsettled message that is due, if it is known.
    pub oldest: Option<Duration>,
    /// The number of open streams and waiting pulls.
    pub subscribers: u32,
    /// Whether the subscription is known to have had a pull, a delivery or a settlement in the last minute.
    pub is_active: bool,
    /// Whether the subscription is paused.
    pub is_paused: bool,
    /// The subscription's limit on deliveries per second.
    pub rate_limit: Option<u64>,
    /// Whether the broker posts its messages to a URL.
    pub is_push: bool,
    /// The number of partitions whose circuit breaker is open.
    pub open_breakers: u32,
    /// Whether `backlog` is exact, or may be too high or too low.
    pub accuracy: Accuracy,
    /// A limit that holds back its messages, and the value of that limit.
    pub reached_limit: Option<(DeliveryLimit, u64)>,
    /// The id of a message for which its filter fails, and which holds up the later ones.
    pub filter_failed_message: Option<String>,
    /// Whether a subscriber has used up a quota for reading in the last minute.
    pub is_throttled: bool,
    /// The messages that retention has lately removed before they were settled.
    pub recently_lost: u64,
    /// Its forecasts.
    pub forecast: BacklogForecast,
}

/// A consumer group's numbers, summed over the partitions of one topic.
#[derive(Clone, Debug, Default)]
pub struct GroupFacts {
    /// The consumer group's name, which can be any text.
    pub name: String,
    /// The name of the topic.
    pub topic: String,
    /// The number of its members.
    pub members: u32,
    /// The number of records after the group's committed offsets.
    pub lag: u64,
    /// The age of the oldest of those records.
    pub oldest: Option<Duration>,
    /// The longest time that a partition with lag has had the same committed offset.
    pub stalled_for: Duration,
    /// The number of records that retention has removed before the group committed their offsets.
    pub lost: u64,
    /// Its forecasts.
    pub forecast: BacklogForecast,
}

/// A pending transaction.
#[derive(Clone, Debug)]
pub struct PendingFacts {
    /// The handle of a half message; `None` for committed messages.
    pub handle: Option<String>,
    /// The destination partitions.
    pub to: Vec<String>,
    /// The number of messages.
    pub messages: u64,
    /// The age of the oldest of those messages.
    pub age: Duration,
}

/// A node's metrics at one time.
#[derive(Clone, Copy, Debug)]
pub struct MetricsSample<'a> {
    /// The metrics, in the text format of Prometheus.
    pub text: &'a str,
    /// The time since the node started.
    pub uptime: Duration,
}

/// Two samples of a node's metrics.
#[derive(Clone, Debug)]
pub struct NodeMetrics {
    now: Series,
    earlier: Series,
    uptime: Duration,
    /// The time between the samples.
    pub(super) seconds: f64,
    pub(super) processors: u32,
}

impl Facts {
    /// The subscriptions that should have consumers. That leaves out those of topics that are being imported, and those
    /// in which the broker only marks redriven dead letters.
    pub(super) fn consumed(&self) -> impl Iterator<Item = &SubscriptionFacts> {
        let all = self.subscriptions.iter();
        all.filter(|it| !self.copies.contains_key(&it.topic) && !crate::access::is_redrive(&it.name))
    }

    /// The consumer groups that should have members. That leaves out those of topics that are being imported.
    pub(super) fn consumed_groups(&self) -> impl Iterator<Item = &GroupFacts> {
        self.groups.iter().filter(|it| !self.copies.contains_key(&it.topic))
    }

    /// Sums a counter's increase over all nodes, by the value of its last label. `start` is the series name up to that
    /// value.
    pub(super) fn grown(&self, start: &str) -> BTreeMap<&str, f64> {
        let mut sums = BTreeMap::new();
        let all = self.metrics.values().flat_map(|node| node.grown(start));
        for (label, count) in all.filter(|(_, count)| *count > 0.0) {
            *sums.entry(label).or_default() += count;
        }
        sums
    }
}

impl NodeMetrics {
    /// Parses the samples. Without the earlier one, counters count from the node's start.
    #[must_use]
    pub fn new(earlier: Option<MetricsSample<'_>>, now: MetricsSample<'_>, processors: u32) -> Self {
        // A node that was restarted in between counts from zero.
        let earlier = earlier.filter(|earlier| earlier.uptime <= now.uptime);
        Self {
            now: series(now),
            earlier: earlier.map(series).unwrap_or_default(),
            uptime: now.uptime,
            seconds: (now.uptime - earlier.map_or(Duration::ZERO, |earlier| earlier.uptime)).as_secs_f64(),
            processors,
        }
    }

    /// Drops the earlier sample, so that counters count from the node's start.
    pub fn count_from_start(&mut self) {
        self.earlier.clear();
        self.seconds = self.uptime.as_secs_f64();
    }

    /// The values of the later sample, by series.
    #[must_use]
    pub fn values(&self) -> &BTreeMap<String, f64> {
        &self.now
    }

    /// The value of a series in the later sample; 0 if the node doesn't export it.
    pub(super) fn value(&self, series: &str) -> f64 {
        self.now.get(series).copied().unwrap_or_default()
    }

    pub(super) fn increase(&self, series: &str) -> f64 {
        self.value(series) - self.earlier.get(series).unwrap_or(&0.0)
    }

    /// The processor time that the node has used between the samples. `None` if the earlier sample lacks that series,
    /// which a node exports only once its metrics have been scraped.
    pub(super) fn processor_seconds(&self) -> Option<f64> {
        const SERIES: &str = "process_cpu_seconds_total";
        (self.earlier.is_empty() || self.earlier.contains_key(SERIES)).then(|| self.increase(SERIES))
    }

    /// Like [`Facts::grown`], for one node.
    fn grown(&self, start: &str) -> Vec<(&str, f64)> {
        let labelled = self
            .now
            .keys()
            .filter_map(|series| Some((series.strip_prefix(start)?.trim_matches(['"', '}']), self.increase(series))));
        labelled.collect()
    }

    /// The percentage of a histogram's observations above a bucket's limit; 0 if there were none.
    pub(super) fn percent_above(&self, histogram: &str, limit: &str) -> f64 {
        let all = self.increase(&format!("{histogram}_count"));
        100.0 * (all - self.increase(&format!("{histogram}_bucket{{le=\"{limit}\"}}"))) / all.max(1.0)
    }
}

fn series(sample: MetricsSample<'_>) -> Series {
    let lines = sample.text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    lines.filter_map(|(series, value)| Some((series.to_owned(), value.parse().ok()?))).collect()
}
