//! [`Observation`]: two samples of a cluster's status and metrics.

use crate::failure::Failure;
use futures::{StreamExt, stream};
use quorate_client::{
    Cause, Client, ClientError, ClusterStatus, Diagnosis, FindingSubject, NodeId, NodeMetrics, NodeStatus,
    PendingTransaction, Reason, Subscription, Topic,
};
use quorate_model::access::{AccessMode, Permission, Role};
use quorate_model::diagnosis::{self, Facts, MetricsSample, NodeFacts, PendingFacts, Rule, Subject, SubscriptionFacts};
use quorate_model::meta::kafka_settings::KafkaSettings;
use quorate_model::partition::subscription::deliver::DeliveryLimit;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of concurrent requests.
const CONCURRENT_REQUESTS: usize = 32;

/// Timeout for the findings of the nodes.
const DIAGNOSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for the caller's grants.
const IDENTITY_TIMEOUT: Duration = Duration::from_secs(5);

/// The highest `stuck_after` that nodes accept.
const STUCK_AFTER_MAX: Duration = Duration::from_hours(7 * 24);

/// The end offset of each partition, by topic id. An offset is `None` if the partition's leader didn't respond.
type Ends = BTreeMap<u64, Vec<Option<u64>>>;

pub(super) struct Observation {
    pub(super) facts: Facts,
    /// The findings that the nodes report. It is `None` if the request has failed.
    pub(super) of_nodes: Option<Diagnosis>,
    /// `None`: the caller may not see the nodes.
    status: Option<ClusterStatus>,
    settings: BTreeMap<NodeId, BTreeMap<String, String>>,
    /// The topics with several partitions, in the second sample.
    topics: Vec<Topic>,
    /// Descriptions of the requests that failed.
    pub(super) unknown: Vec<String>,
}

impl Observation {
    pub(super) async fn collect(client: &Client, watch: Duration, stuck_after: Duration) -> Result<Self, Failure> {
        if sees_nodes(client).await {
            return Self::sample(client, watch, stuck_after).await;
        }
        let of_nodes = client.cluster().diagnose(stuck_after.min(STUCK_AFTER_MAX)).await?;
        let mut unknown = Vec::from_iter(of_nodes.missing_nodes.iter().map(|node| format!("node {node}")));
        let subscriptions = unreported_subscriptions(client, Some(&of_nodes), &mut unknown).await;
        let subscriptions = subscriptions.iter().map(subscription_facts).collect();
        let facts = Facts { subscriptions, stuck_after, ..Facts::default() };
        let of_nodes = Some(of_nodes);
        Ok(Self { facts, of_nodes, status: None, settings: BTreeMap::new(), topics: Vec::new(), unknown })
    }

    /// Whether the facts have samples of the nodes' metrics, from which this command counts events itself.
    pub(super) fn has_samples(&self) -> bool {
        self.status.is_some()
    }

    async fn sample(client: &Client, watch: Duration, stuck_after: Duration) -> Result<Self, Failure> {
        let cluster = client.cluster();
        let topics = client.topics();
        let status = cluster.status().await.map_err(status_failure)?;
        let mut unknown = Vec::new();
        let ids: Vec<NodeId> = status.nodes.iter().filter(|node| node.answers).map(|node| node.node_id).collect();
        unknown.extend(status.nodes.iter().filter(|node| !node.answers).map(|node| format!("node {}", node.node_id)));

        let metrics = || ids.iter().map(async |id| Ok((*id, cluster.metrics(*id).await?)));
        let listed = ask("topics", [topics.list()], &mut unknown).await.concat();
        let partitioned = || listed.iter().filter(|it| it.partitions > 1).map(|it| topics.get(&it.name));
        let uncompacted = listed.iter().filter(|it| is_never_compacted(it));
        let uncompacted = ask("a topic", uncompacted.map(|it| topics.get(&it.name)), &mut unknown).await;
        let two_replicas = listed.iter().filter(|it| has_two_replicas(it));
        let size = |topic: &Topic| (topic.name.clone(), topic.partition_status.iter().map(|it| it.bytes).sum::<u64>());

        // Take two samples, `watch` apart. The rules that count events use the difference between them.
        let earlier: BTreeMap<_, _> = ask("metrics", metrics(), &mut unknown).await.into_iter().collect();
        let earlier_ends: Ends =
            ask("a topic", partitioned(), &mut unknown).await.iter().map(|it| (it.topic_id, ends(it))).collect();
        tokio::time::sleep(watch).await;
        let later = ask("metrics", metrics(), &mut unknown).await;
        let topics = ask("a topic", partitioned(), &mut unknown).await;

        let of_nodes = of_nodes(client, stuck_after).await.inspect_err(|why| unknown.push(format!("findings: {why}")));
        let of_nodes = of_nodes.ok();
        let subscriptions = unreported_subscriptions(client, of_nodes.as_ref(), &mut unknown).await;
        let pending = of_nodes.is_none().then(|| client.pending_transactions(None));
        let pending = ask("transactions", pending, &mut unknown).await.into_iter().flat_map(|it| it.transactions);
        unknown.dedup();

        let compared = later.iter().map(|(id, now)| {
            (*id, diagnosis::NodeMetrics::new(earlier.get(id).map(sample), sample(now), now.processors))
        });
        let leaderless = status.conditions.iter().filter(|it| it.leader.is_none());
        let facts = Facts {
            nodes: status.nodes.iter().map(node_facts).collect(),
            metrics: compared.collect(),
            leaderless: leaderless.map(|it| (it.topic.clone(), it.partition)).collect(),
            growth: growth(&topics, &earlier_ends),
            subscriptions: subscriptions.iter().map(subscription_facts).collect(),
            pending: pending.map(pending_facts).collect(),
            two_replicas: two_replicas.map(|it| it.name.clone()).collect(),
            uncompacted_bytes: uncompacted.iter().map(size).collect(),
            stuck_after,
            ..Facts::default()
        };
        let settings = later.into_iter().map(|(id, now)| (id, now.settings)).collect();
        Ok(Self { facts, of_nodes, status: Some(status), settings, topics, unknown })
    }

    /// Whether a finding that this command has derived from its own facts may be missing from the nodes' findings, and
    /// so must be printed in addition to them.
    pub(super) fn is_unreported(&self, finding: &diagnosis::Finding) -> bool {
        let Some(of_nodes) = &self.of_nodes else { return true };
        let same_kind = || of_nodes.findings.iter().filter(|it| it.kind == finding.rule.info().kind);
        match &finding.subject {
            // The facts contain only subscriptions about which the nodes have reported nothing.
            Subject::Subscription(_) => true,
            Subject::Node(node) if of_nodes.missing_nodes.contains(node) => {
                finding.rule != Rule::UnbalancedLeaders
                    && !same_kind().any(|it| it.subject == FindingSubject::Node(*node))
            }
            _ => false,
        }
    }

    /// Drops the first sample, so that counters count from the start of each node and topic.
    pub(super) fn count_from_start(&mut self) {
        self.facts.growth = growth(&self.topics, &Ends::new());
        self.facts.metrics.values_mut().for_each(diagnosis::NodeMetrics::count_from_start);
    }

    /// Builds the support bundle from names and numbers only: filters, labels and transaction ids may contain users'
    /// data.
    pub(super) fn bundle(&self) -> Value {
        let nodes = self.status.iter().flat_map(|status| &status.nodes).map(|it| {
            let metrics = self.facts.metrics.get(&it.node_id).map(diagnosis::NodeMetrics::values);
            json!({
                "node_id": it.node_id, "address": it.address, "answers": it.answers, "replicas": it.replicas, "leads": it.leads,
                "settings": self.settings.get(&it.node_id), "metrics": metrics,
            })
        });
        let impaired = self.status.iter().flat_map(|status| &status.conditions).map(|it| {
            json!({ "topic": it.topic, "partition": it.partition, "replicas": it.replicas, "leader": it.leader, "lagging": it.lagging })
        });
        let cluster = self.status.as_ref().map(|status| &status.cluster);
        json!({
            "version": env!("CARGO_PKG_VERSION"), "cluster": cluster, "unknown": self.unknown,
            "nodes": Value::from_iter(nodes), "impaired_partitions": Value::from_iter(impaired),
        })
    }
}

/// Whether the caller may read the nodes' status and metrics. Trying would count as a refusal in the access report. If
/// the cluster is too broken to answer, the request for its status tells more.
async fn sees_nodes(client: &Client) -> bool {
    let Ok(Ok(identity)) = tokio::time::timeout(IDENTITY_TIMEOUT, client.access().who_am_i()).await else {
        return true;
    };
    let permits = |role: Role| role.permits(Permission::ClusterGet);
    identity.mode != Some(AccessMode::Closed)
        || identity.grants.iter().any(|grant| grant.pattern == "*" && grant.role.parse().is_ok_and(permits))
}

/// The failure of the request for the status. If no node answers, its advice names the command that needs none.
fn status_failure(error: ClientError) -> Failure {
    match error.cause() {
        Cause::Unreachable => Failure::from(error)
            .advise("check the address; if no node runs, `quorate diagnose start` on its machine says why"),
        _ => error.into(),
    }
}

/// Whether a topic has Kafka's `cleanup.policy=compact`, but its compaction hasn't been started.
fn is_never_compacted(topic: &Topic) -> bool {
    topic.compaction.map_or_else(|| KafkaSettings(topic.kafka_settings.clone()).keeps_everything(), |it| !it.started)
}

/// Whether a user's topic has two replicas, which tolerate no more failures than a single replica.
fn has_two_replicas(topic: &Topic) -> bool {
    topic.replication_factor == 2 && !topic.name.starts_with("_quorate.")
}

/// Runs requests concurrently and returns the responses. Failures go to `unknown`, so that the diagnosis continues.
async fn ask<T>(
    what: &str,
    requests: impl IntoIterator<Item = impl Future<Output = Result<T, ClientError>>>,
    unknown: &mut Vec<String>,
) -> Vec<T> {
    let answers: Vec<_> = stream::iter(requests).buffered(CONCURRENT_REQUESTS).collect().await;
    let errors = answers.iter().filter_map(|answer| answer.as_ref().err());
    let errors = errors.filter(|error| !error.is(Reason::TopicNotFound) && !error.is(Reason::SubscriptionNotFound));
    unknown.extend(errors.map(|error| format!("{what}: {error}")));
    answers.into_iter().flatten().collect()
}

/// The findings of the nodes.
async fn of_nodes(client: &Client, stuck_after: Duration) -> Result<Diagnosis, String> {
    let found =
        tokio::time::timeout(DIAGNOSE_TIMEOUT, client.cluster().diagnose(stuck_after.min(STUCK_AFTER_MAX))).await;
    found.map_err(|_| format!("no answer within {DIAGNOSE_TIMEOUT:?}"))?.map_err(|error| error.to_string())
}

/// Describes the subscriptions whose findings the nodes may have left out. That happens if `Diagnose` has
/// failed, if its answer has reached the limit on findings, or if not all nodes reported in time.
async fn unreported_subscriptions(
    client: &Client,
    of_nodes: Option<&Diagnosis>,
    unknown: &mut Vec<String>,
) -> Vec<Subscription> {
    if of_nodes.is_some_and(|it| it.omitted.is_empty() && it.missing_nodes.is_empty()) {
        return Vec::new();
    }
    let subscriptions = client.subscriptions();
    let mut listed = ask("subscriptions", [subscriptions.list()], unknown).await.concat();
    let is_reported = |name: &String| {
        let mut subjects = of_nodes.iter().flat_map(|it| &it.findings).map(|it| &it.subject);
        subjects.any(|subject| matches!(subject, FindingSubject::Subscription(found) if found == name))
    };
    listed.retain(|it| !is_reported(&it.name));
    ask("a subscription", listed.iter().map(|it| subscriptions.get(&it.name)), unknown).await
}

fn ends(topic: &Topic) -> Vec<Option<u64>> {
    topic.partition_status.iter().map(|it| (!it.unavailable).then_some(it.end_offset)).collect()
}

/// Counts the new messages in each partition of the topics whose partitions all responded.
fn growth(topics: &[Topic], earlier: &Ends) -> BTreeMap<String, Vec<u64>> {
    let of = |topic: &Topic| -> Option<Vec<u64>> {
        let earlier = earlier.get(&topic.topic_id).into_iter().flatten().copied().chain(std::iter::repeat(Some(0)));
        ends(topic).into_iter().zip(earlier).map(|(now, earlier)| now?.checked_sub(earlier?)).collect()
    };
    topics.iter().filter_map(|topic| Some((topic.name.clone(), of(topic)?))).collect()
}

fn sample(metrics: &NodeMetrics) -> MetricsSample<'_> {
    MetricsSample { text: &metrics.text, uptime: metrics.uptime }
}

fn node_facts(node: &NodeStatus) -> NodeFacts {
    NodeFacts {
        id: node.node_id,
        address: node.address.clone(),
        answers: node.answers,
        draining: node.draining,
        leads: node.leads,
        disk_bytes: node.disk_bytes,
        disk_free_bytes: node.disk_free_bytes,
    }
}

fn pending_facts(pending: PendingTransaction) -> PendingFacts {
    PendingFacts { handle: pending.handle, to: pending.to, messages: pending.messages, age: pending.age }
}

fn subscription_facts(subscription: &Subscription) -> SubscriptionFacts {
    let Subscription { progress, controls, .. } = subscription;
    let open_breakers = progress.values().filter(|it| it.breaker_open_since.is_some()).count();
    let numbers = subscription.numbers();
    let mut limits = progress.values().filter_map(|it| it.reached_limit.as_ref());
    SubscriptionFacts {
        name: subscription.name.clone(),
        topic: subscription.topic.clone(),
        backlog: numbers.backlog_messages,
        scheduled: numbers.depths.values().map(|(_, waiting)| waiting).sum(),
        in_flight: numbers.in_flight_messages,
        longest_in_flight: progress
            .values()
            .filter_map(|partition| partition.longest_in_flight)
            .max()
            .unwrap_or_default(),
        waiting_for_key: progress.values().map(|partition| partition.waiting_for_key).sum(),
        delayed: numbers.delayed_messages,
        failing: numbers.attempts.values().sum(),
        oldest: numbers.oldest_unacknowledged_age,
        subscribers: numbers.subscribers,
        // Workers that use Pull count as consumers, and not as subscribers.
        is_active: progress.values().any(|it| it.consumer_count > numbers.subscribers),
        is_paused: controls.paused,
        rate_limit: controls.max_deliveries_per_second.map(u64::from),
        is_push: controls.push.is_some(),
        open_breakers: u32::try_from(open_breakers).unwrap_or(u32::MAX),
        accuracy: subscription.accuracy(),
        reached_limit: limits.find_map(|(name, value)| Some((DeliveryLimit::parse(name)?, *value))),
        filter_failed_message: progress.values().find_map(|partition| partition.filter_failed_message.clone()),
        is_throttled: false,
        recently_lost: progress.values().map(|it| it.recently_lost).sum(),
        forecast: subscription.forecast(),
    }
}
