//! Metrics of transactions, half messages, deduplication and routes, counted by the leader of the primary partition.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, Registry};
use quorate_model::partition::commit::{MessageLocation, Request, Verdict};
use quorate_model::{ClusterMap, SubscriptionId, TopicId};

use super::{MetricFactory, NodeState, encode, gauge_value};
use crate::platform::limits::METRIC_SUBSCRIPTIONS_MAX;

const OUTCOMES: [&str; 7] = ["committed", "held", "published", "discarded", "expired", "repeated", "refused"];

/// Totals by route and destination.
type Routed = BTreeMap<(SubscriptionId, TopicId), Totals>;

#[derive(Clone, Copy, Default)]
struct Totals {
    messages: u64,
    bytes: u64,
    left_out: u64,
}

pub(crate) struct Transactions {
    outcomes: IntCounterVec,
    deduplicated: IntCounter,
    pub(crate) dropped: IntCounter,
    routed: Mutex<Routed>,
}

impl Transactions {
    pub(super) fn new(make: &MetricFactory) -> Result<Self, prometheus::Error> {
        let help = "Transactions of clients, half messages and their decisions, by outcome.";
        let outcomes = make.counters("transactions_total", help, &["outcome"])?;
        OUTCOMES.iter().for_each(|outcome| drop(outcomes.with_label_values(&[outcome])));
        Ok(Self {
            outcomes,
            deduplicated: make
                .counter("deduplicated_total", "Messages not stored because their deduplication id was known.")?,
            dropped: make
                .counter("outgoing_dropped_total", "Committed messages whose topic was deleted before they arrived.")?,
            routed: Mutex::default(),
        })
    }

    /// Counts the outcome of a request that a partition has committed: a transaction, a half message, a decision on
    /// one, or a publish with deduplication ids.
    pub(crate) fn count(&self, request: &Request, verdict: &Verdict) {
        let outcome = match (verdict, request) {
            (Verdict::Deferred, _) | (_, Request::Append { .. }) => return,
            (Verdict::Repeated, _) => "repeated",
            (Verdict::Refused(_), _) => "refused",
            (Verdict::Accepted(_), Request::Commit { .. }) => "committed",
            (Verdict::Accepted(_), Request::Hold { .. }) => "held",
            (Verdict::Accepted(_), Request::Decide { decision, .. }) => decision.outcome(),
            (Verdict::Accepted(places), Request::Publish { .. }) => {
                let duplicates = places.iter().filter(|place| !matches!(place, MessageLocation::Here(_)));
                return self.deduplicated.inc_by(duplicates.count() as u64);
            }
        };
        self.outcomes.with_label_values(&[outcome]).inc();
    }

    /// Counts messages that a route has committed for a topic.
    pub(crate) fn count_routed(&self, route: SubscriptionId, to: TopicId, messages: u32, bytes: u32) {
        let mut routed = self.routed.lock();
        let total = routed.entry((route, to)).or_default();
        total.messages += u64::from(messages);
        total.bytes += u64::from(bytes);
    }

    /// Counts a routed message that the topic `to` has refused, while the route's other destinations have accepted it.
    pub(crate) fn count_left_out(&self, route: SubscriptionId, to: TopicId) {
        self.routed.lock().entry((route, to)).or_default().left_out += 1;
    }

    /// The messages that each route has committed for each topic.
    pub(crate) fn routed_messages(&self) -> BTreeMap<(SubscriptionId, TopicId), u64> {
        self.routed.lock().iter().map(|(pair, totals)| (*pair, totals.messages)).collect()
    }

    /// The series that are collected at every scrape, in the text format of Prometheus.
    pub(super) fn render(&self, node: &NodeState<'_>) -> Result<String, prometheus::Error> {
        let registry = Registry::new();
        let make = MetricFactory { registry: &registry };
        self.routes(&make, node.map)?;
        pending(&make, node)?;
        open_in_kafka(&make, node)?;
        encode(&registry)
    }

    /// Emits a series for every destination of every existing route, starting at 0.
    fn routes(&self, make: &MetricFactory, map: &ClusterMap) -> Result<(), prometheus::Error> {
        let labels = ["route", "topic"];
        let messages =
            make.counters("route_messages_total", "Messages that a route committed for a topic.", &labels)?;
        let bytes =
            make.counters("route_bytes_total", "Bytes that a route committed for a topic, uncompressed.", &labels)?;
        let left_out =
            make.counters("route_left_out_total", "Copies that a topic refused while others took theirs.", &labels)?;
        let mut routed = self.routed.lock();
        routed.retain(|(route, _), _| map.routes.contains_key(route));
        let pairs = map.routes.iter().flat_map(|(id, route)| route.to.iter().map(|to| (*id, to.topic)));
        for pair in pairs.take(METRIC_SUBSCRIPTIONS_MAX) {
            let (Some(route), Some(topic)) = (map.subscription_by_id(pair.0), map.topic_by_id(pair.1)) else {
                continue;
            };
            let labels = [route.name.as_str(), topic.name.as_str()];
            let total = routed.get(&pair).copied().unwrap_or_default();
            messages.with_label_values(&labels).inc_by(total.messages);
            bytes.with_label_values(&labels).inc_by(total.bytes);
            left_out.with_label_values(&labels).inc_by(total.left_out);
        }
        Ok(())
    }
}

/// Counts the half messages and outbox messages in the partitions that this node leads.
fn pending(make: &MetricFactory, node: &NodeState<'_>) -> Result<(), prometheus::Error> {
    let held = make.gauge("half_messages", "Half messages that wait for a decision.")?;
    let held_age = make.gauge("half_messages_oldest_seconds", "Age of the oldest half message; 0 if there is none.")?;
    let outgoing = make
        .gauge("outgoing_messages", "Committed messages of transactions and routes that aren't in their topics yet.")?;
    let outgoing_age =
        make.gauge("outgoing_oldest_seconds", "Age of the oldest outgoing message; 0 if there is none.")?;
    let now_ms = node.env.wall_clock_ms();
    let age = |time_ms: u64| gauge_value(now_ms.saturating_sub(time_ms) / 1_000);
    for group in node.groups.list().into_iter().filter(|group| group.leadership().is_self) {
        let _ = group.look(|machine| {
            for half in machine.commits().held().values() {
                held.inc();
                held_age.set(held_age.get().max(age(half.time_ms)));
            }
            for (_, batch) in machine.outgoing().staged() {
                outgoing.add(batch.batch.count().into());
                outgoing_age.set(outgoing_age.get().max(age(batch.time_ms)));
            }
        });
    }
    Ok(())
}

/// Counts the open Kafka transactions in the partitions that this node leads.
fn open_in_kafka(make: &MetricFactory, node: &NodeState<'_>) -> Result<(), prometheus::Error> {
    let count =
        make.gauge("kafka_transactions_open", "Open Kafka transactions, counted in each of their partitions.")?;
    let help = "Age of the oldest open Kafka transaction, which readers wait for; 0 if there is none.";
    let age = make.gauge("kafka_transactions_oldest_seconds", help)?;
    let now_ms = node.env.wall_clock_ms();
    for group in node.groups.list().into_iter().filter(|group| group.leadership().is_self) {
        let _ = group.look(|machine| {
            for (_, open) in machine.kafka_transactions().open() {
                count.inc();
                age.set(age.get().max(gauge_value(open.age_ms(now_ms) / 1_000)));
            }
        });
    }
    Ok(())
}
