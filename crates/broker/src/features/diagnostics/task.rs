//! Samples the partitions that this node leads, for its
//! [`SampleHistory`](crate::features::diagnostics::engine::history::SampleHistory) and its forecasts.
//!
//! Rates are the differences of replicated counters between two samples. Followers read the counters too, so that a
//! node that becomes the leader knows their earlier values.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use quorate_model::access::is_redrive;
use quorate_model::forecast::ReplicaSample;
use quorate_model::partition::subscription::SubscriptionState;
use quorate_model::{ClusterMap, GroupId, SubscriptionId, TopicId};
use tokio::time::Instant;

use super::engine::history::{Baseline, Measurement, Numbers, Resource, SAMPLE_MS};
use crate::features::kafka::engine::coordinator::consumer_groups;
use crate::platform::background::{Background, Next};
use crate::platform::forecasts::Pair;
use crate::platform::kept_times::KeptTimes as _;
use crate::routing::cluster::Cluster;
use crate::routing::losses;
use crate::routing::status::offsets;
use crate::session::broker::Broker;

/// The time between two [`Baseline`]s.
const BASELINE_INTERVAL: Duration = Duration::from_secs(30);

/// The time that one sample may spend on counting backlogs, which may read the log. The next sample continues with the
/// backlogs that are left.
const COUNTING_TIME: Duration = Duration::from_millis(250);

/// The number of backlogs that are counted concurrently.
const COUNTED_AT_ONCE: usize = 16;

/// The counters of this node's replicas at one moment. They only grow. A [`Pair`] is a partition's Raft group and a
/// subscription.
struct Counters {
    read_at: Instant,
    map: Arc<ClusterMap>,
    end_offsets: BTreeMap<GroupId, u64>,
    settled: BTreeMap<Pair, SettledTotals>,
    lost: BTreeMap<Pair, u64>,
    routed: BTreeMap<(SubscriptionId, TopicId), u64>,
    /// A histogram of appends: their number, by the upper limit of their latency in microseconds.
    appends: BTreeMap<u64, u64>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct SettledTotals {
    acknowledged: u64,
    dead_lettered: u64,
    returned: u64,
}

#[derive(Clone, Copy, Default)]
struct SampledBacklog {
    backlog: u64,
    in_flight: u64,
}

/// The last count of each subscription's backlog, in each partition that this node leads.
#[derive(Default)]
struct Backlogs {
    counted: BTreeMap<Pair, SampledBacklog>,
    /// The pair at which the previous sample ran out of time.
    next: Option<Pair>,
}

/// The state that one sample leaves for the next.
#[derive(Default)]
struct Sampler {
    backlogs: Backlogs,
    previous: Option<Counters>,
    baseline_due: Option<Instant>,
}

pub(crate) fn start(tasks: &Background, broker: &Arc<Broker>) {
    tasks.repeat("sampling", until_next_sample(broker), Arc::clone(broker), |broker, sampler| {
        Box::pin(take_sample(broker, sampler))
    });
}

/// The time until the next multiple of [`SAMPLE_MS`]. All nodes sample at such times, so that their samples can be
/// merged.
fn until_next_sample(broker: &Broker) -> Duration {
    Duration::from_millis(SAMPLE_MS - broker.diagnostics.samples.now_ms() % SAMPLE_MS)
}

async fn take_sample(broker: &Broker, sampler: &mut Sampler) -> Next {
    let Sampler { backlogs, previous, baseline_due } = sampler;
    let activity = &broker.diagnostics.samples;
    let time_ms = activity.now_ms() / SAMPLE_MS * SAMPLE_MS;
    let now = Counters::read(&broker.cluster);

    if baseline_due.is_none_or(|due| now.read_at >= due) {
        *baseline_due = Some(now.read_at + BASELINE_INTERVAL - Duration::from_millis(SAMPLE_MS / 2));
        let metrics = broker.with_uptime(broker.cluster.metrics.render_counters());
        activity.add_baseline(Baseline { metrics, end_offsets: now.end_offsets.clone() });
    }

    broker.cluster.metrics.forget_deleted_topics(&broker.cluster.map.current());
    sample_disk(broker, time_ms);
    now.add_losses(previous.as_ref(), &broker.cluster);
    if let Some(previous) = previous.as_ref() {
        backlogs.count(broker, &now).await;
        activity.add(time_ms, now.since(previous, &broker.cluster, backlogs));
    }
    losses::send(&broker.cluster).await;

    // Counters that were read before the first cluster map arrived are dropped. Compared with them, every topic would
    // look new, and all its messages would count as just published.
    *previous = Some(now).filter(|now| now.map.version > 0);
    Next::after(until_next_sample(broker))
}

/// Samples the consumer groups that this node coordinates. That may wait for other nodes, so it is a task of its own.
pub(crate) fn start_for_groups(tasks: &Background, broker: &Arc<Broker>) {
    tasks.every("group_sampling", Duration::from_millis(SAMPLE_MS), Arc::clone(broker), |broker, (): &mut ()| {
        Box::pin(consumer_groups::sample(&broker.cluster, broker.kafka.coordinators.led()).map(Ok))
    });
}

/// The time by which the removal of a segment may follow the end of its kept time.
const REMOVAL_LAG_MS: u64 = 600_000;

fn sample_disk(Broker { cluster, storage, .. }: &Broker, time_ms: u64) {
    let Some(space) = cluster.env.disk_space(&cluster.config.data_dir) else { return };
    let map = cluster.map.current();
    let replicas = cluster.router.groups().list().into_iter().filter_map(|group| {
        let mut retention = cluster.retention_of(group.id())?;
        let lifetime_ms = map.lifetime_ms(map.partition(group.id())?.0.topic);
        group.look(|it| {
            // The kept time bounds a log only while no backlog holds segments beyond it.
            let overdue_ms = lifetime_ms.map(|ms| time_ms.saturating_sub(ms.saturating_add(REMOVAL_LAG_MS)));
            if overdue_ms.is_some_and(|ms| it.retained().last_end_before(it.next_offset(), ms).is_none()) {
                retention.age_ms = lifetime_ms;
            }
            let bytes = it.bytes();
            let appended_bytes = it.retained().appended_bytes;
            let messages = it.next_offset().checked_since(it.log_start()).unwrap_or_default();
            (group.id(), ReplicaSample { bytes, messages, appended_bytes, retention })
        })
    });
    let replicas: Vec<_> = replicas.collect();
    let is_low = cluster.router.groups().has_low_disk(cluster.node);
    let room = if is_low { 0 } else { crate::control::placement::disk_space::room(space, storage.memtable_bytes()) };
    cluster.forecasts.disk().add(time_ms, room, replicas);
}

impl Counters {
    fn read(cluster: &Cluster) -> Self {
        let map = cluster.map.current();
        let mut end_offsets = BTreeMap::new();
        let mut settled = BTreeMap::new();
        let mut lost = BTreeMap::new();
        // A replica without a leader may not have applied its log yet.
        for group in cluster.router.groups().list().into_iter().filter(|group| group.leadership().leader.is_some()) {
            let Some((partition, _)) = map.partition(group.id()) else { continue };
            end_offsets.insert(group.id(), offsets(&group).end_offset);
            _ = group.look(|machine| {
                for subscription in map.subscriptions_of(partition.topic) {
                    let start = subscription.start_of(partition.index);
                    let tally = machine.subscriptions().get(subscription.id).map(SubscriptionState::tally);
                    let tally = tally.unwrap_or_else(|| machine.initial_state(start).tally());
                    lost.insert((group.id(), subscription.id), tally.lost);
                    let acknowledged = tally.acknowledged;
                    let dead_lettered = tally.dead_lettered;
                    let totals = SettledTotals { acknowledged, dead_lettered, returned: tally.returned };
                    settled.insert((group.id(), subscription.id), totals);
                }
            });
        }
        let routed = cluster.metrics.transactions.routed_messages();
        let appends = cluster.metrics.append_buckets();
        Self { read_at: Instant::now(), map, end_offsets, settled, lost, routed, appends }
    }

    /// Records the messages that subscriptions have lost to retention since the previous sample.
    fn add_losses(&self, earlier: Option<&Self>, cluster: &Cluster) {
        let losses = &cluster.forecasts.losses;
        for (pair, lost) in self.lost.iter().filter(|(_, lost)| **lost > 0) {
            let subscription = self.map.subscription_by_id(pair.1);
            let is_new = subscription.is_some_and(|it| it.created_ms + 3 * SAMPLE_MS > cluster.env.wall_clock_ms());
            let before = earlier.and_then(|it| it.lost.get(pair).copied()).unwrap_or(if is_new { 0 } else { *lost });
            if let Some(now) = cluster.retention_of(pair.0).filter(|_| *lost > before) {
                // If the retention has just changed, the stricter of the old and the new setting has caused the loss.
                let topic = earlier.zip(subscription).and_then(|(earlier, it)| earlier.map.topic_by_id(it.topic));
                let retention = topic.map(|it| it.retention).filter(|it| !now.is_stricter_than(it)).unwrap_or(now);
                // The previous leader may have reported these messages to this node already. The minimum keeps the
                // recent losses from exceeding the total.
                losses.set(*pair, losses.recent(pair).saturating_add(lost - before).min(*lost), retention);
            }
        }
        losses.expire(|(group, _)| cluster.retention_of(*group));
    }

    /// Computes the rates between the `earlier` counters and these, for the partitions that this node leads.
    fn since(&self, earlier: &Self, cluster: &Cluster, backlogs: &Backlogs) -> Measurement {
        let seconds = self.read_at.duration_since(earlier.read_at).as_secs_f64().max(0.001);
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        let mut measured = Measurement::default();

        for (group, end) in self.end_offsets.iter().filter(|(group, _)| leads(cluster, **group)) {
            let Some(topic) = self.map.partition(*group).and_then(|(it, _)| self.map.topic_by_id(it.topic)) else {
                continue;
            };
            // Without an earlier value, a new partition or subscription counts from zero. For a new replica of an old
            // partition, the rate is zero in this sample.
            let unknown = if earlier.map.partition(*group).is_none() { 0 } else { *end };
            let published = rate(*end, earlier.end_offsets.get(group).copied().unwrap_or(unknown));
            let numbers = Numbers { published, ..Numbers::default() };
            measured.resources.entry(Resource::Topic(topic.id)).or_default().add(&numbers);
            if !topic.name.is_of_system() {
                measured.total.add(&numbers);
            }

            for subscription in self.map.subscriptions_of(topic.id) {
                let pair = (*group, subscription.id);
                let now = self.settled.get(&pair).copied().unwrap_or_default();
                let is_new = earlier.map.subscription_by_id(subscription.id).is_none();
                let before =
                    earlier.settled.get(&pair).copied().unwrap_or(if is_new { SettledTotals::default() } else { now });
                let SampledBacklog { backlog, in_flight } = backlogs.counted.get(&pair).copied().unwrap_or_default();
                let numbers = Numbers {
                    published: 0.0,
                    acknowledged: rate(now.acknowledged, before.acknowledged),
                    dead_lettered: rate(now.dead_lettered, before.dead_lettered),
                    backlog,
                    in_flight,
                };
                measured.resources.entry(Resource::Subscription(subscription.id)).or_default().add(&numbers);
                // The backlog of a redrive's subscription consists of dead letters, which no consumer is expected to
                // take.
                if !topic.name.is_of_system() && !is_redrive(subscription.name.as_str()) {
                    measured.total.add(&numbers);
                }
                if now != before || in_flight > 0 {
                    measured.active.insert(subscription.id);
                }
            }
        }

        for (pair, total) in &self.routed {
            measured.routed.insert(*pair, rate(*total, earlier.routed.get(pair).copied().unwrap_or(0)));
        }

        // Only the buckets of the histogram that have grown are stored. The bucket below each of them is kept too,
        // because its upper limit is the lower limit that a quantile's interpolation needs.
        let grown = |(limit, count): (&u64, &u64)| (*limit, count - earlier.appends.get(limit).unwrap_or(&0));
        let buckets: Vec<(u64, u64)> = self.appends.iter().map(grown).collect();
        let is_needed = |index: &usize| buckets[*index..].iter().take(2).any(|(_, count)| *count > 0);
        measured.append_micros = (0..buckets.len()).filter(is_needed).map(|index| buckets[index]).collect();
        measured
    }
}

impl Backlogs {
    async fn count(&mut self, broker: &Broker, counters: &Counters) {
        let mut pairs: Vec<Pair> = counters.settled.keys().copied().collect();
        pairs.retain(|(group, _)| leads(&broker.cluster, *group));
        self.counted.retain(|pair, _| pairs.binary_search(pair).is_ok());
        broker.cluster.forecasts.subscriptions.retain(|pair| pairs.binary_search(pair).is_ok());
        broker.dispatch.scans.prune(&broker.cluster);

        let done = self.next.take().map_or(0, |next| pairs.partition_point(|pair| *pair < next));
        pairs.rotate_left(done);
        let until = Instant::now() + COUNTING_TIME;
        for chunk in pairs.chunks(COUNTED_AT_ONCE) {
            if Instant::now() >= until {
                self.next = chunk.first().copied();
                return;
            }
            let counted = join_all(chunk.iter().map(|pair| count_one(broker, &counters.map, *pair))).await;
            self.counted.extend(counted.into_iter().flatten());
            tokio::task::yield_now().await;
        }
    }
}

async fn count_one(broker: &Broker, map: &ClusterMap, pair: Pair) -> Option<(Pair, SampledBacklog)> {
    let group = broker.cluster.router.groups().get(pair.0)?;
    let (partition, _) = map.partition(pair.0)?;
    let start = map.subscription_by_id(pair.1)?.start_of(partition.index);
    let status = broker.dispatch.status(&group, partition, pair.1, start).await;
    // A topic that is being imported, such as a mirror, has no consumers, so a forecast would mean nothing.
    if let Some(sample) = status.sample.as_ref().filter(|_| !map.is_importing(partition.topic)) {
        broker.cluster.forecasts.subscriptions.add(pair, sample, broker.cluster.retention_of(pair.0)?);
    }
    Some((pair, SampledBacklog { backlog: status.backlog_messages, in_flight: status.in_flight_messages }))
}

fn leads(cluster: &Cluster, group: GroupId) -> bool {
    cluster.router.groups().get(group).is_some_and(|group| group.leadership().is_self)
}
