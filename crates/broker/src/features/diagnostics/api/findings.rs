//! Collects the facts that the caller may see, and applies the rules of [`diagnosis`] to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt, OptionFuture};
use quorate_model::access::{AccessMode, Permission};
use quorate_model::diagnosis::{
    self, Facts, Finding, GroupFacts, MetricsSample, NodeFacts, NodeMetrics, OwnerlessFacts, PendingFacts, RuleInfo,
    Severity, Subject, SubscriptionFacts, Symptom, UncommittedFacts,
};
use quorate_model::meta::owned::{OwnedKind, OwnedResource};
use quorate_model::meta::schedules::Timing;
use quorate_model::partition::subscription::deliver::DeliveryLimit;
use quorate_model::{ClusterMap, NodeId, SubscriptionInfo, SubscriptionName, TopicState};
use quorate_proto::internal::FetchSummariesRequest;
use quorate_proto::v1;

use super::summaries::Reports;
use super::topic_facts::add_replica_facts;
use crate::access::plaintext::is_announcement;
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::forecasts::wire::{self, HasForecast};
use crate::session::Session;
use crate::session::operations::unary_operations;

const STUCK_AFTER_DEFAULT_MS: u64 = 60_000;
const STUCK_AFTER_MAX_MS: u64 = 7 * 24 * 3_600_000;

/// A caller is reported once access control has refused it `REFUSED_TIMES_MIN` times, and for as long as its last
/// refusal is at most `REFUSED_WITHIN_MS` old.
const REFUSED_TIMES_MIN: u64 = 10;
const REFUSED_WITHIN_MS: u64 = 5 * 60_000;

/// The most findings of one kind in a response. Further findings are only counted.
const FINDINGS_PER_KIND: usize = 100;

unary_operations! {
    /// Finds the causes of problems in what the caller may see.
    diagnose(DiagnoseRequest) -> DiagnoseResponse = handle_diagnose;
}

impl Session {
    async fn handle_diagnose(
        &self,
        request: v1::DiagnoseRequest,
        deadline: Deadline,
    ) -> Result<v1::DiagnoseResponse, ApiError> {
        let limited = |age| convert::duration_ms(age, "stuck_after", 0..=STUCK_AFTER_MAX_MS);
        let stuck_after = Duration::from_millis(request.stuck_after.map_or(Ok(STUCK_AFTER_DEFAULT_MS), limited)?);
        let map = self.cluster.known_map(deadline).await?;
        let (topics, subscriptions) = self.examined_resources(&map, &request.subscription)?;
        let is_whole = request.subscription.is_empty();
        let with_metrics = is_whole && self.may(Permission::ClusterGet, "");

        // Diagnosing the whole cluster is expensive, so such calls take turns. Operators are exempt, because they can
        // cause the same work with `GetStatus` anyway.
        let _permit = if is_whole && !with_metrics {
            let waited = deadline.limit(self.broker.diagnostics.diagnoses.acquire()).await;
            waited.map_err(|_| ApiError::expired_while("the node was busy with other calls of Diagnose"))?.ok()
        } else {
            None
        };

        let asked = FetchSummariesRequest {
            topic_ids: topics.iter().map(|it| it.id.get()).collect(),
            subscription_ids: subscriptions.iter().map(|it| it.id.get()).collect(),
            with_metrics,
            with_groups: is_whole,
        };
        let mut facts = Facts { stuck_after, ..Facts::default() };
        let adding = async {
            if is_whole {
                self.add_status(&mut facts, &map, with_metrics, deadline).await;
            }
        };
        let refused = OptionFuture::from(is_whole.then(|| Box::pin(self.refused_callers(&map))));
        let refused = refused.map(Option::unwrap_or_default);
        let schedules = OptionFuture::from(is_whole.then(|| Box::pin(self.schedule_facts(&map, deadline))));
        let (reports, (), refused_callers, schedules) =
            tokio::join!(self.reports(&map, asked, deadline), adding, refused, schedules);

        facts.schedules = schedules.unwrap_or_default();
        facts.refused_callers = refused_callers;
        facts.ownerless = self.ownerless_facts(&map, &subscriptions, is_whole);
        self.add_topic_facts(&mut facts, &map, &topics, &subscriptions, &reports);
        add_replica_facts(&mut facts, &map, &topics, with_metrics);
        self.add_reported_facts(&mut facts, &map, &reports, with_metrics);
        facts.subscriptions = subscriptions.iter().map(|it| subscription_facts(&map, it, &reports)).collect();
        super::dead_letters::add_risks(&mut facts, &map, &subscriptions);

        let found = self.findings_from(&facts, &map, &subscriptions);
        Ok(v1::DiagnoseResponse { missing_node_ids: reports.answers.missing, ..response(found) })
    }

    /// Adds the facts that the nodes have reported about themselves, their clients and their consumer groups.
    fn add_reported_facts(&self, facts: &mut Facts, map: &ClusterMap, reports: &Reports, is_operator: bool) {
        facts.time_zone_versions = time_zone_versions(map, reports);
        facts.metrics = metrics_of(reports);
        let nodes = reports.answers.by_node.iter().filter(|_| is_operator);
        facts.omitted_series = nodes.map(|(node, answer)| (*node, answer.omitted_series)).collect();

        let shares = reports.answers.by_node.values().flat_map(|it| &it.reached_shares);
        let own = self.caller_limit();
        let shares = shares.filter(|it| is_operator || it.caller == own.caller());
        facts.reached_shares = shares.map(|it| (it.caller.clone(), it.limit.clone())).collect();

        facts.groups = self.group_facts(reports);
        facts.uncommitted = self.uncommitted_facts(reports);
        facts.dead_letter_readers = self.dead_letter_reader_facts(reports);

        // The nodes report refused clients only with their metrics, so only to a caller with `cluster.get`.
        facts.refused_clients = super::kafka_clients::refused_client_facts(reports);
    }

    /// A finding for each stopped subscription, followed by the findings that the rules derive from the facts.
    fn findings_from(
        &self,
        facts: &Facts,
        map: &ClusterMap,
        subscriptions: &[&Arc<SubscriptionInfo>],
    ) -> Vec<(Symptom, Finding)> {
        let stopped = subscriptions.iter().filter_map(|it| {
            let why = self.wire_subscription(it, map)?.stopped;
            (!why.is_empty()).then(|| (Symptom::Backlog, diagnosis::stopped(it.name.as_str(), &why)))
        });
        let found = Symptom::ALL.into_iter().flat_map(|it| it.causes(facts).into_iter().map(move |cause| (it, cause)));
        stopped.chain(found).collect()
    }

    /// The topics and subscriptions that the caller may see, or only the named subscription.
    fn examined_resources<'a>(&self, map: &'a ClusterMap, subscription: &str) -> Result<Examined<'a>, ApiError> {
        if subscription.is_empty() {
            let topics = map.topics.values().filter(|it| self.may(Permission::TopicsGet, it.name.as_str()));
            let subscriptions = map.subscriptions.values().filter(|it| self.caller.sees_subscription(map, it));
            return Ok((topics.collect(), subscriptions.collect()));
        }
        let name = SubscriptionName::parse(subscription)?;
        let found = map.subscription(name.as_str()).ok_or_else(|| ApiError::subscription_not_found(&name))?;
        Ok((Vec::new(), vec![found]))
    }

    /// The resources of a closed cluster that lack an owner. The result covers the examined subscriptions and, with
    /// `is_whole`, the schedules that the caller may see. The resources of a topic that is still being imported are
    /// left out, because they don't run and nobody can take them over yet.
    fn ownerless_facts(
        &self,
        map: &ClusterMap,
        subscriptions: &[&Arc<SubscriptionInfo>],
        is_whole: bool,
    ) -> Vec<OwnerlessFacts> {
        if map.access.mode != AccessMode::Closed {
            return Vec::new();
        }
        let examined = BTreeSet::from_iter(subscriptions.iter().map(|it| it.name.as_str()));
        let is_shown = |it: &OwnedResource| match it.kind {
            OwnedKind::Schedule => {
                let schedule = map.schedules().get_key_value(it.name.as_str());
                is_whole && schedule.is_some_and(|(name, schedule)| self.sees_schedule(map, name, schedule))
            }
            OwnedKind::PushSubscription | OwnedKind::Route | OwnedKind::Subscription => {
                examined.contains(it.name.as_str())
            }
        };

        let only_topic = subscriptions.first().filter(|_| !is_whole).map(|it| it.topic);
        let mut resources = map.owned_resources(only_topic);
        resources.retain(|it| it.lacks_owner && !map.is_importing(it.topic) && is_shown(it));
        let facts = resources.into_iter().filter_map(|OwnedResource { kind, name, topic, .. }| {
            Some(OwnerlessFacts { kind, name, topic: map.topic_by_id(topic)?.name.to_string() })
        });
        facts.collect()
    }

    /// The callers that access control has refused repeatedly. Empty unless this session's caller may see refusals.
    async fn refused_callers(&self, map: &ClusterMap) -> Vec<diagnosis::RefusalFacts> {
        if map.access.mode != AccessMode::Closed || !self.may(Permission::AccessGet, "") {
            return Vec::new();
        }
        let since_ms = self.now_ms().saturating_sub(REFUSED_WITHIN_MS);
        let all = self.refusals().await.refusals.into_iter().filter(|refusal| !is_announcement(map, refusal));
        let repeated = all.filter(|it| it.count >= REFUSED_TIMES_MIN && it.last_ms >= since_ms);
        let facts = |v1::Refusal { caller, address, permission, name, count, .. }| diagnosis::RefusalFacts {
            caller,
            address,
            permission,
            name,
            count,
        };
        repeated.map(facts).collect()
    }

    /// The consumer groups that are behind, as far as the caller may see them.
    fn group_facts(&self, reports: &Reports) -> Vec<GroupFacts> {
        let groups = reports.answers.by_node.values().flat_map(|answer| &answer.groups);
        let visible = groups.filter(|group| self.may(Permission::SubscriptionsGet, &group.name));
        let facts = visible.filter_map(|group| {
            let sum = self.as_seen(group.clone()).partitions.pop()?;
            Some(GroupFacts {
                name: group.name.clone(),
                members: group.member_count,
                lag: sum.lag?,
                oldest: sum.oldest_age.and_then(convert::non_negative),
                stalled_for: sum.stalled_for.and_then(convert::non_negative).unwrap_or_default(),
                lost: sum.lost_offsets,
                forecast: sum.forecast(),
                topic: sum.topic,
            })
        });
        facts.collect()
    }

    /// The partitions in which a consumer group has never committed an offset, as far as the caller may see them.
    fn uncommitted_facts(&self, reports: &Reports) -> Vec<UncommittedFacts> {
        let groups = reports.answers.by_node.values().flat_map(|answer| &answer.groups_without_commit);
        let facts = groups.filter(|group| self.may(Permission::SubscriptionsGet, &group.name)).filter_map(|group| {
            let it = self.as_seen(group.clone()).partitions.pop()?;
            let age = convert::non_negative(it.stalled_for?)?;
            Some(UncommittedFacts { group: group.name.clone(), topic: it.topic, partition: it.partition, age })
        });
        facts.collect()
    }

    /// Adds the partitions without a leader; for an operator, also the nodes and the pending transactions.
    async fn add_status(&self, facts: &mut Facts, map: &ClusterMap, is_operator: bool, deadline: Deadline) {
        let status = self.cluster_status(deadline).await;
        let is_shown = |topic: &str| is_operator || map.topic(topic).is_some_and(|it| self.caller.sees(map, it));
        let leaderless = status.conditions.iter().filter(|it| it.leader_node_id == 0 && is_shown(&it.topic));
        facts.leaderless =
            leaderless.map(|it| (Some(it.topic.clone()).filter(|name| !name.is_empty()), it.partition)).collect();
        if !is_operator {
            return;
        }

        facts.held_level = status.upgrade_held.then_some(status.feature_level);
        for node in status.nodes.iter().filter(|it| it.answers) {
            let id = NodeId::new(node.node_id);
            // Partitions without a leader are skipped, because the status lists all their replicas as lagging.
            let led = status.conditions.iter().filter(|it| it.leader_node_id != 0);
            let lagging = led.filter(|it| it.lagging_node_ids.contains(&node.node_id)).count() as u64;
            facts.lagging_replicas.extend((lagging > 0).then_some((id, lagging)));
            facts.tasks.extend(node.task_failures.iter().cloned().map(|it| diagnosis::TaskFacts {
                node: id,
                task: it.task,
                subject: it.subject,
                subject_count: it.subject_count,
                cause: it.cause,
                age: it.age.and_then(convert::non_negative).unwrap_or_default(),
                panicked: it.panicked,
            }));
            facts.disk_full_in.extend(node.disk_full_in.map(|it| (id, wire::decode(it))));
            let left = Duration::from_millis(node.certificate_expires_ms.saturating_sub(self.now_ms()));
            facts.certificates_expire_in.extend((node.certificate_expires_ms > 0).then_some((id, left)));
            let problem = Some(node.certificate_problem.clone()).filter(|it| !it.is_empty());
            facts.certificate_problems.extend(problem.map(|it| (id, it)));
        }

        facts.nodes.extend(status.nodes.into_iter().map(|it| NodeFacts {
            id: NodeId::new(it.node_id),
            address: it.address,
            answers: it.answers,
            draining: it.draining,
            leads: it.leads,
            disk_bytes: it.disk_bytes,
            disk_free_bytes: it.disk_free_bytes,
        }));

        let listed = self.handle_list_transactions(v1::ListTransactionsRequest::default(), deadline).await;
        facts.pending.extend(listed.unwrap_or_default().transactions.into_iter().map(|it| PendingFacts {
            handle: Some(it.handle).filter(|handle| !handle.is_empty()),
            to: it.to,
            messages: it.messages,
            age: it.age.and_then(convert::non_negative).unwrap_or_default(),
        }));
    }
}

type Examined<'a> = (Vec<&'a Arc<TopicState>>, Vec<&'a Arc<SubscriptionInfo>>);

fn metrics_of(reports: &Reports) -> BTreeMap<NodeId, NodeMetrics> {
    fn sample(metrics: &v1::GetMetricsResponse) -> MetricsSample<'_> {
        MetricsSample { text: &metrics.metrics, uptime: Duration::from_millis(metrics.uptime_ms) }
    }
    let all = reports.answers.by_node.iter().filter_map(|(node, answer)| {
        let now = answer.metrics.as_ref()?;
        Some((*node, NodeMetrics::new(answer.earlier_metrics.as_ref().map(sample), sample(now), now.processors)))
    });
    all.collect()
}

/// The versions of the nodes' time zone databases. They matter only if a schedule has a time zone.
fn time_zone_versions(map: &ClusterMap, reports: &Reports) -> BTreeMap<NodeId, String> {
    let has_zone = |timing: &Timing| matches!(timing, Timing::Cron { zone, .. } if zone != "UTC");
    if !map.schedules().values().any(|it| has_zone(&it.definition.timing)) {
        return BTreeMap::new();
    }
    let versions = reports.answers.by_node.iter().map(|(node, answer)| (*node, answer.time_zone_version.clone()));
    versions.filter(|(_, version)| !version.is_empty()).collect()
}

fn subscription_facts(map: &ClusterMap, subscription: &SubscriptionInfo, reports: &Reports) -> SubscriptionFacts {
    let sum = reports.subscription(map, subscription);
    let controls = map.controls(subscription.id);
    SubscriptionFacts {
        accuracy: wire::decode_accuracy(sum.accuracy()),
        forecast: sum.forecast(),
        reached_limit: sum.reached_limit.and_then(|it| Some((DeliveryLimit::parse(&it.name)?, it.value))),
        filter_failed_message: Some(sum.filter_failed_message_id).filter(|id| !id.is_empty()),
        is_throttled: reports.is_throttled(subscription),
        recently_lost: sum.recently_lost_messages,
        name: sum.name,
        topic: map.topic_by_id(subscription.topic).map(|topic| topic.name.to_string()).unwrap_or_default(),
        backlog: sum.backlog_messages,
        scheduled: sum.scheduled_messages,
        in_flight: sum.in_flight_messages,
        longest_in_flight: sum.longest_in_flight.and_then(convert::non_negative).unwrap_or_default(),
        waiting_for_key: sum.waiting_for_key_messages,
        delayed: sum.delayed_messages,
        failing: sum.failing_messages,
        oldest: sum.oldest_unacknowledged_age.and_then(convert::non_negative),
        subscribers: sum.subscribers,
        is_active: sum.active || sum.consumer_count > sum.subscribers,
        is_paused: controls.paused,
        rate_limit: map.setting(subscription.id, quorate_model::meta::numbered::Setting::MaxDeliveriesPerSecond),
        is_push: controls.push.is_some(),
        open_breakers: sum.open_breakers,
    }
}

/// Sorts and limits the findings. A cause that explains several symptoms is listed under the first.
fn response(mut found: Vec<(Symptom, Finding)>) -> v1::DiagnoseResponse {
    found.sort_by_key(|(_, finding)| finding.rule.info().severity);
    let mut response = v1::DiagnoseResponse::default();
    let mut counts = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for (symptom, Finding { rule, subject, cause, remedy }) in found {
        let RuleInfo { kind, severity, .. } = rule.info();
        if !seen.insert((cause.clone(), remedy.clone())) {
            continue;
        }
        let count: &mut usize = counts.entry(kind).or_default();
        *count += 1;
        if *count > FINDINGS_PER_KIND {
            *response.omitted.entry(kind.to_owned()).or_default() += 1;
            continue;
        }
        let subject = match subject {
            Subject::Cluster => None,
            Subject::Node(node) => Some(v1::finding::Subject::NodeId(node.get())),
            Subject::Topic(name) => Some(v1::finding::Subject::Topic(name)),
            Subject::Subscription(name) => Some(v1::finding::Subject::Subscription(name)),
            Subject::Group(name) => Some(v1::finding::Subject::Group(name)),
        };
        let symptom = symptom.name().to_owned();
        let kind = kind.to_owned();
        let list = if severity == Severity::Notice { &mut response.notices } else { &mut response.findings };
        list.push(v1::Finding { symptom, kind, critical: severity == Severity::Critical, cause, remedy, subject });
    }
    response
}
