//! [`SampleHistory`]: a node's samples of the partitions that it leads, for the last hour. They are kept in memory
//! only.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quorate_model::{GroupId, SubscriptionId, TopicId};
use quorate_proto::internal::{FetchHistoryRequest, FetchHistoryResponse, NodeSample, SubscriptionRates};
use quorate_proto::v1::GetMetricsResponse;
use tokio::time::Instant;

/// The time between samples.
pub(crate) const SAMPLE_MS: u64 = 5_000;

/// How long samples are kept.
pub(crate) const HISTORY_MS: u64 = 3_600_000;

/// The most entries for single topics and subscriptions in all samples together, which take 11 MB. Beyond this limit,
/// the oldest samples keep only their totals.
const ENTRIES_MAX: usize = 200_000;

/// Current rates are averages over this many samples.
const RATE_SAMPLES: usize = 2;

/// A subscription counts as active for this long after it has delivered or settled a message.
const ACTIVE_MS: u64 = 60_000;

pub(crate) struct SampleHistory {
    /// The instant and the wall-clock time at which this history was created. Samples are timed by adding the elapsed
    /// time to that wall-clock time, so their times never jump.
    started: (Instant, u64),
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The samples, the oldest first.
    samples: VecDeque<Sample>,
    /// The number of entries in all `samples`, which [`ENTRIES_MAX`] limits.
    entries: usize,
    /// The rates of routes in the last samples, the newest first.
    routed: VecDeque<BTreeMap<(SubscriptionId, TopicId), f64>>,
    /// When each subscription last delivered or settled a message.
    active_ms: BTreeMap<SubscriptionId, u64>,
    /// When a subscriber at this node last used up a quota for reading.
    throttled_ms: BTreeMap<SubscriptionId, u64>,
    /// The last two baselines, the older one first.
    baselines: VecDeque<Arc<Baseline>>,
}

struct Sample {
    time_ms: u64,
    total: Numbers,
    append_micros: Vec<(u64, u64)>,
    /// The numbers of each topic and subscription that had any activity. `None` if they were dropped to save memory.
    entries: Option<Box<[(Resource, Numbers)]>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Topic(TopicId),
    Subscription(SubscriptionId),
}

/// The figures of one sample: three rates in messages per second, and two counts of messages.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Numbers {
    pub(crate) published: f64,
    pub(crate) acknowledged: f64,
    pub(crate) dead_lettered: f64,
    pub(crate) backlog: u64,
    pub(crate) in_flight: u64,
}

/// The node's activity since the previous sample.
#[derive(Default)]
pub(crate) struct Measurement {
    /// The sum of `resources`, except for the broker's own topics, such as the audit log, and for redrives.
    pub(crate) total: Numbers,
    pub(crate) resources: BTreeMap<Resource, Numbers>,
    /// A histogram of appends. Each pair is the upper limit of a latency in microseconds, and a number of batches.
    pub(crate) append_micros: Vec<(u64, u64)>,
    /// Messages per second, by route and destination.
    pub(crate) routed: BTreeMap<(SubscriptionId, TopicId), f64>,
    /// The subscriptions that have delivered or settled a message.
    pub(crate) active: BTreeSet<SubscriptionId>,
}

/// The node's counters at an earlier time. `quorate diagnose` compares the current counters with them, to see what has
/// happened recently.
pub(crate) struct Baseline {
    pub(crate) metrics: GetMetricsResponse,
    pub(crate) end_offsets: BTreeMap<GroupId, u64>,
}

/// The current rates, by the ids of topics and subscriptions.
#[derive(Default)]
pub(crate) struct Rates {
    pub(crate) published: BTreeMap<u64, f64>,
    pub(crate) subscriptions: BTreeMap<u64, SubscriptionRates>,
}

impl Numbers {
    pub(crate) fn add(&mut self, other: &Self) {
        self.published += other.published;
        self.acknowledged += other.acknowledged;
        self.dead_lettered += other.dead_lettered;
        self.backlog += other.backlog;
        self.in_flight += other.in_flight;
    }
}

impl SampleHistory {
    pub(crate) fn new(wall_clock_ms: u64) -> Self {
        Self { started: (Instant::now(), wall_clock_ms), state: Mutex::default() }
    }

    /// The current time in milliseconds since the epoch. Unlike the wall clock, it never jumps.
    pub(crate) fn now_ms(&self) -> u64 {
        self.started.1.saturating_add(u64::try_from(self.started.0.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Stores a sample. `time_ms` is a multiple of [`SAMPLE_MS`].
    pub(crate) fn add(&self, time_ms: u64, measurement: Measurement) {
        let Measurement { total, resources, append_micros, routed, active } = measurement;
        let entries: Box<[_]> = resources.into_iter().filter(|(_, numbers)| *numbers != Numbers::default()).collect();
        let state = &mut *self.state();
        state.entries += entries.len();
        state.samples.push_back(Sample { time_ms, total, append_micros, entries: Some(entries) });
        state.routed.push_front(routed);
        state.routed.truncate(RATE_SAMPLES);
        state.active_ms.extend(active.into_iter().map(|id| (id, time_ms)));
        state.active_ms.retain(|_, last_ms| *last_ms + ACTIVE_MS > time_ms);
        state.throttled_ms.retain(|_, last_ms| *last_ms + ACTIVE_MS > time_ms);
        let older = state.samples.len().saturating_sub(RATE_SAMPLES);
        let is_expired = |sample: &Sample| sample.time_ms + HISTORY_MS <= time_ms;
        for sample in state.samples.range_mut(..older) {
            if state.entries > ENTRIES_MAX || is_expired(sample) {
                state.entries -= sample.entries.take().map_or(0, |entries| entries.len());
            }
        }
        state.samples.retain(|sample| sample.entries.is_some() || !is_expired(sample));
    }

    pub(crate) fn set_throttled(&self, subscription: SubscriptionId) {
        self.state().throttled_ms.insert(subscription, self.now_ms());
    }

    pub(crate) fn add_baseline(&self, baseline: Baseline) {
        let baselines = &mut self.state().baselines;
        baselines.push_back(Arc::new(baseline));
        if baselines.len() > 2 {
            baselines.pop_front();
        }
    }

    /// The second newest baseline, which is old enough for a comparison. `None` until there are two.
    pub(crate) fn baseline(&self) -> Option<Arc<Baseline>> {
        self.state().baselines.iter().rev().nth(1).cloned()
    }

    pub(crate) fn rates(&self) -> Rates {
        let state = self.state();
        let mut rates = Rates::default();
        let count = state.samples.len().min(RATE_SAMPLES) as f64;
        let recent = state.samples.iter().rev().take(RATE_SAMPLES);
        for (resource, numbers) in recent.filter_map(|sample| sample.entries.as_deref()).flatten() {
            match resource {
                Resource::Topic(id) => *rates.published.entry(id.get()).or_default() += numbers.published / count,
                Resource::Subscription(id) => {
                    let sum = rates.subscriptions.entry(id.get()).or_default();
                    sum.acknowledged_per_second += numbers.acknowledged / count;
                    sum.dead_lettered_per_second += numbers.dead_lettered / count;
                }
            }
        }
        for ((route, topic), rate) in state.routed.iter().flatten() {
            let sums = &mut rates.subscriptions.entry(route.get()).or_default().routed_per_second;
            *sums.entry(topic.get()).or_default() += rate / count;
        }
        for id in state.active_ms.keys() {
            rates.subscriptions.entry(id.get()).or_default().active = true;
        }
        for id in state.throttled_ms.keys() {
            rates.subscriptions.entry(id.get()).or_default().throttled = true;
        }
        rates
    }

    /// Sums the requested topics and subscriptions in each sample of the period.
    pub(crate) fn history(&self, request: &FetchHistoryRequest) -> FetchHistoryResponse {
        let topics = request.topic_ids.iter().map(|id| Resource::Topic(TopicId::new(*id)));
        let subscriptions = request.subscription_ids.iter().map(|id| Resource::Subscription(SubscriptionId::new(*id)));
        let wanted: BTreeSet<Resource> = topics.chain(subscriptions).collect();
        let state = self.state();
        let now_ms = self.now_ms();
        let recent = state.samples.iter().filter(|sample| sample.time_ms.saturating_add(request.period_ms) > now_ms);
        let samples = recent.filter_map(|sample| {
            let (sum, append_micros) = if request.everything {
                (sample.total, sample.append_micros.iter().copied().collect())
            } else {
                let mut sum = Numbers::default();
                let entries = sample.entries.as_deref()?.iter().filter(|(resource, _)| wanted.contains(resource));
                entries.for_each(|(_, numbers)| sum.add(numbers));
                (sum, BTreeMap::new())
            };
            Some(NodeSample {
                time_ms: sample.time_ms,
                published_per_second: sum.published,
                acknowledged_per_second: sum.acknowledged,
                dead_lettered_per_second: sum.dead_lettered,
                backlog_messages: sum.backlog,
                in_flight_messages: sum.in_flight,
                append_micros,
            })
        });
        FetchHistoryResponse { now_ms, samples: samples.collect() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Adds `samples` samples, in which each of `topics` topics gets one message per second.
    async fn run(activity: &SampleHistory, samples: u64, topics: u64) {
        for _ in 0..samples {
            tokio::time::advance(Duration::from_millis(SAMPLE_MS)).await;
            let one = Numbers { published: 1.0, ..Numbers::default() };
            let resources = (0..topics).map(|id| (Resource::Topic(TopicId::new(id)), one)).collect();
            activity.add(activity.now_ms(), Measurement { total: one, resources, ..Measurement::default() });
        }
    }

    fn count(activity: &SampleHistory, everything: bool) -> usize {
        let request = FetchHistoryRequest { everything, topic_ids: vec![0], period_ms: u64::MAX, ..Default::default() };
        activity.history(&request).samples.len()
    }

    #[tokio::test(start_paused = true)]
    async fn samples_are_kept_for_an_hour() {
        let activity = SampleHistory::new(0);
        run(&activity, 800, 2).await;
        assert_eq!((count(&activity, true), count(&activity, false), activity.state().entries), (720, 720, 1_440));
        assert_eq!(activity.rates().published, BTreeMap::from([(0, 1.0), (1, 1.0)]));
    }

    #[tokio::test(start_paused = true)]
    async fn beyond_the_limit_on_entries_old_samples_keep_only_their_totals() {
        let activity = SampleHistory::new(0);
        run(&activity, 12, ENTRIES_MAX as u64 / 10).await;
        assert_eq!((count(&activity, true), count(&activity, false)), (12, 10));
    }
}
