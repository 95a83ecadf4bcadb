//! Merges the samples of all nodes into one history.

use std::collections::BTreeMap;

use quorate_model::access::{Permission, is_redrive};
use quorate_model::{ClusterMap, SubscriptionName, TopicName};
use quorate_proto::internal::{FetchHistoryRequest, FetchHistoryResponse};
use quorate_proto::v1;
use quorate_proto::v1::get_history_request::Scope;

use crate::features::diagnostics::engine::history::{HISTORY_MS, SAMPLE_MS};
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::peers::Traffic;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// The sum of the samples that the nodes have taken at the same time.
#[derive(Default)]
struct MergedSample {
    point: v1::HistoryPoint,
    /// A histogram of appends: their number, by the upper limit of their latency in microseconds.
    append_micros: BTreeMap<u64, u64>,
    /// The number of nodes whose sample is included.
    nodes: usize,
}

unary_operations! {
    /// Returns rates, backlog and latency for up to the last hour.
    get_history(GetHistoryRequest) -> GetHistoryResponse = handle_get_history;
}

impl Session {
    async fn handle_get_history(
        &self,
        request: v1::GetHistoryRequest,
        deadline: Deadline,
    ) -> Result<v1::GetHistoryResponse, ApiError> {
        let period_ms =
            request.period.map_or(Ok(HISTORY_MS), |it| convert::duration_ms(it, "period", 1_000..=HISTORY_MS))?;
        let map = self.cluster.known_map(deadline).await?;
        let request = &FetchHistoryRequest { period_ms, ..self.selection(&map, request.scope.as_ref())? };
        let asking = self.ask_all(&map, deadline, move |node| {
            Box::pin(async move {
                let answer = if node == self.cluster.node {
                    self.broker.diagnostics.samples.history(request)
                } else {
                    let mut client = self.cluster.peers.client(node, Traffic::Records)?;
                    client.fetch_history(request.clone()).await.ok()?.into_inner()
                };
                Some(by_own_clock(answer, self.now_ms()))
            })
        });
        let answers = asking.await;
        let points = merge(&Vec::from_iter(answers.by_node.into_values()), map.nodes.len(), self.now_ms());
        Ok(v1::GetHistoryResponse { points, missing_node_ids: answers.missing })
    }

    /// The topics and subscriptions of a scope that the caller may see.
    fn selection(&self, map: &ClusterMap, scope: Option<&Scope>) -> Result<FetchHistoryRequest, ApiError> {
        let (topics, subscriptions) = match scope {
            None if self.may(Permission::ClusterGet, "") => {
                return Ok(FetchHistoryRequest { everything: true, ..Default::default() });
            }
            None => {
                let may_see = |name: &TopicName| self.may(Permission::TopicsGet, name.as_str());
                let topics = map.topics.values().filter(|it| !it.name.is_of_system() && may_see(&it.name));
                (topics.collect(), map.subscriptions.values().collect())
            }
            Some(Scope::Topic(name)) => {
                self.check_audit(&TopicName::parse_existing(name)?)?;
                let topic = map.topic(name).ok_or_else(|| ApiError::topic_not_found(name))?;
                (vec![topic], Vec::from_iter(map.subscriptions_of(topic.id)))
            }
            Some(Scope::Subscription(name)) => {
                SubscriptionName::parse(name)?;
                let found = map.subscription(name).ok_or_else(|| ApiError::subscription_not_found(name))?;
                return Ok(FetchHistoryRequest { subscription_ids: vec![found.id.get()], ..Default::default() });
            }
        };
        let subscriptions = subscriptions.into_iter().filter(|it| !is_redrive(it.name.as_str()));
        Ok(FetchHistoryRequest {
            topic_ids: topics.iter().map(|it| it.id.get()).collect(),
            subscription_ids: subscriptions
                .filter(|it| self.caller.sees_subscription(map, it))
                .map(|it| it.id.get())
                .collect(),
            ..Default::default()
        })
    }
}

/// Converts the times of another node's samples to this node's clock, rounded to a multiple of [`SAMPLE_MS`].
fn by_own_clock(mut answer: FetchHistoryResponse, now_ms: u64) -> FetchHistoryResponse {
    for sample in &mut answer.samples {
        let age_ms = answer.now_ms.saturating_sub(sample.time_ms);
        sample.time_ms = (now_ms.saturating_sub(age_ms) + SAMPLE_MS / 2) / SAMPLE_MS * SAMPLE_MS;
    }
    answer
}

fn merge(answers: &[FetchHistoryResponse], nodes: usize, now_ms: u64) -> Vec<v1::HistoryPoint> {
    let mut all: BTreeMap<u64, MergedSample> = BTreeMap::new();
    for sample in answers.iter().flat_map(|answer| &answer.samples) {
        let merged = all.entry(sample.time_ms).or_default();
        merged.nodes += 1;
        merged.point.published_per_second += sample.published_per_second;
        merged.point.acknowledged_per_second += sample.acknowledged_per_second;
        merged.point.dead_lettered_per_second += sample.dead_lettered_per_second;
        merged.point.backlog_messages += sample.backlog_messages;
        merged.point.in_flight_messages += sample.in_flight_messages;
        for (limit, count) in &sample.append_micros {
            *merged.append_micros.entry(*limit).or_default() += count;
        }
    }
    // The newest point is left out while it is incomplete, because some nodes may not have taken that sample yet.
    all.retain(|time_ms, merged| merged.nodes >= answers.len() || time_ms + SAMPLE_MS < now_ms);
    let point = |(time_ms, merged): (u64, MergedSample)| v1::HistoryPoint {
        time: Some(convert::timestamp(time_ms)),
        publish_p50_seconds: quantile(&merged.append_micros, 0.5),
        publish_p99_seconds: quantile(&merged.append_micros, 0.99),
        partial: merged.nodes < nodes,
        ..merged.point
    };
    all.into_iter().map(point).collect()
}

/// Estimates a quantile in seconds by interpolation within its bucket; `None` without observations.
fn quantile(buckets: &BTreeMap<u64, u64>, share: f64) -> Option<f64> {
    let mut rank = share * buckets.values().sum::<u64>() as f64;
    let mut lower = 0.0;
    for (upper, count) in buckets.iter().map(|(micros, count)| (*micros as f64 / 1e6, *count as f64)) {
        if count > 0.0 && rank <= count {
            return Some(lower + (upper - lower) * rank / count);
        }
        rank -= count;
        lower = upper;
    }
    None
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::NodeSample;

    use super::*;

    fn answer(now_ms: u64, times_ms: &[u64]) -> FetchHistoryResponse {
        let sample = |time_ms: &u64| NodeSample { time_ms: *time_ms, backlog_messages: 1, ..Default::default() };
        FetchHistoryResponse { now_ms, samples: times_ms.iter().map(sample).collect() }
    }

    #[test]
    fn samples_of_a_node_with_a_wrong_clock_are_merged_with_other_samples_of_the_same_age() {
        let answers = [answer(20_100, &[10_000, 15_000, 20_000]), answer(920_000, &[915_000])];
        let points = merge(&answers.map(|it| by_own_clock(it, 20_100)), 2, 20_100);
        let found = points.iter().map(|it| (it.time.map(|time| time.seconds), it.backlog_messages, it.partial));
        assert_eq!(Vec::from_iter(found), [(Some(10), 1, true), (Some(15), 2, false)]);
    }

    #[test]
    fn a_quantile_is_interpolated_within_its_bucket() {
        let buckets = BTreeMap::from([(1_000_000, 0), (2_000_000, 2), (4_000_000, 2)]);
        assert_eq!([0.25, 0.5, 0.75].map(|share| quantile(&buckets, share)), [Some(1.5), Some(2.0), Some(3.0)]);
        assert_eq!(quantile(&BTreeMap::new(), 0.5), None);
    }
}
