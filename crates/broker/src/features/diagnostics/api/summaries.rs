//! Asks all nodes about the partitions that they lead, and sums their reports for each topic and subscription.

use std::collections::BTreeMap;

use quorate_model::access::Permission;
use quorate_model::forecast::BacklogForecast;
use quorate_model::{ClusterMap, SubscriptionInfo, SubscriptionName, TopicId, TopicName, TopicState};
use quorate_proto::internal::{FetchSummariesRequest, FetchSummariesResponse, LedPartition, LedSubscription};
use quorate_proto::v1;

use super::led;
use crate::log::convert::paging::Paging;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::forecasts::wire::{HasForecast, decode_accuracy, encode_accuracy};
use crate::routing::peers::Traffic;
use crate::session::Session;
use crate::session::operations::unary_operations;
use crate::session::reports::Answers;

/// The reports of all nodes. If two nodes claim to lead a partition, only the report with the higher term is kept.
pub(in crate::features::diagnostics) struct Reports {
    /// The nodes' answers. Their lists of partitions and subscriptions have been moved to the two fields below.
    pub(super) answers: Answers<FetchSummariesResponse>,
    /// The leader's report on each partition, by topic id and partition index.
    partitions: BTreeMap<(u64, u32), LedPartition>,
    /// The leader's report on each partition of a subscription, by subscription id and partition index.
    subscriptions: BTreeMap<(u64, u32), LedSubscription>,
}

unary_operations! {
    /// Returns a page of the sizes and rates of the topics that the caller may see.
    list_topic_summaries(ListTopicSummariesRequest) -> ListTopicSummariesResponse = handle_list_topic_summaries;
    /// Returns a page of the backlogs and rates of the subscriptions that the caller may see.
    list_subscription_summaries(ListSubscriptionSummariesRequest) -> ListSubscriptionSummariesResponse =
        handle_list_subscription_summaries;
}

impl Session {
    async fn handle_list_topic_summaries(
        &self,
        request: v1::ListTopicSummariesRequest,
        deadline: Deadline,
    ) -> Result<v1::ListTopicSummariesResponse, ApiError> {
        let asked = Paging::<TopicName>::of(request.page_size, &request.page_token)?;
        let map = self.cluster.known_map(deadline).await?;
        let rest = map.topics.starting_at(asked.from()).map(|(_, topic)| topic);
        let rest = rest.filter(|topic| self.may(Permission::TopicsGet, topic.name.as_str()));
        let (page, next_page_token) = asked.cut(rest, |topic| topic.name.clone());
        let topic_ids = page.iter().map(|topic| topic.id.get()).collect();
        let reports = self.reports(&map, FetchSummariesRequest { topic_ids, ..Default::default() }, deadline).await;
        let topics = page.into_iter().map(|topic| reports.topic(topic)).collect();
        Ok(v1::ListTopicSummariesResponse { topics, next_page_token })
    }

    async fn handle_list_subscription_summaries(
        &self,
        request: v1::ListSubscriptionSummariesRequest,
        deadline: Deadline,
    ) -> Result<v1::ListSubscriptionSummariesResponse, ApiError> {
        let asked = Paging::<SubscriptionName>::of(request.page_size, &request.page_token)?;
        let map = self.cluster.known_map(deadline).await?;
        let rest = map.subscriptions.starting_at(asked.from()).map(|(_, it)| it);
        let (page, next_page_token) =
            asked.cut(rest.filter(|it| self.caller.sees_subscription(&map, it)), |it| it.name.clone());
        let subscription_ids = page.iter().map(|it| it.id.get()).collect();
        let request = FetchSummariesRequest { subscription_ids, ..Default::default() };
        let reports = self.reports(&map, request, deadline).await;
        let subscriptions = page.into_iter().map(|it| reports.subscription(&map, it)).collect();
        Ok(v1::ListSubscriptionSummariesResponse { subscriptions, next_page_token })
    }

    pub(in crate::features::diagnostics) async fn reports(
        &self,
        map: &ClusterMap,
        request: FetchSummariesRequest,
        deadline: Deadline,
    ) -> Reports {
        let request = &request;
        let asking = self.ask_all(map, deadline, move |node| {
            Box::pin(async move {
                if node == self.cluster.node {
                    return Some(led::report(&self.broker, request).await);
                }
                let mut client = self.cluster.peers.client(node, Traffic::Records)?;
                Some(client.fetch_summaries(request.clone()).await.ok()?.into_inner())
            })
        });
        Reports::new(asking.await)
    }
}

impl Reports {
    fn new(mut answers: Answers<FetchSummariesResponse>) -> Self {
        let mut partitions = Vec::new();
        let mut subscriptions = Vec::new();
        for answer in answers.by_node.values_mut() {
            partitions.append(&mut answer.partitions);
            subscriptions.append(&mut answer.subscriptions);
        }
        // Of two reports on a partition, `collect` keeps the last one, so the higher term must come last.
        partitions.sort_by_key(|it| it.term);
        subscriptions.sort_by_key(|it| it.term);
        Self {
            answers,
            partitions: partitions.into_iter().map(|it| ((it.topic_id, it.partition), it)).collect(),
            subscriptions: subscriptions.into_iter().map(|it| ((it.subscription_id, it.partition), it)).collect(),
        }
    }

    /// The number of messages that each partition of a topic has received recently. `None` if a partition's number is
    /// unknown.
    pub(super) fn growth(&self, topic: &TopicState) -> Option<Vec<u64>> {
        (0..topic.partition_count()).map(|index| self.partitions.get(&(topic.id.get(), index))?.growth).collect()
    }

    pub(super) fn stuck_sagas(&self, topic: TopicId) -> u64 {
        self.partitions_of(topic).map(|it| it.stuck_sagas).sum()
    }

    pub(super) fn partitions_of(&self, topic: TopicId) -> impl Iterator<Item = &LedPartition> {
        self.partitions.range((topic.get(), 0)..=(topic.get(), u32::MAX)).map(|(_, it)| it)
    }

    pub(super) fn is_throttled(&self, subscription: &SubscriptionInfo) -> bool {
        let mut answers = self.answers.by_node.values();
        answers.any(|it| it.subscription_rates.get(&subscription.id.get()).is_some_and(|rates| rates.throttled))
    }

    pub(super) fn topic(&self, topic: &TopicState) -> v1::TopicSummary {
        let id = topic.id.get();
        let mut sum = v1::TopicSummary { name: topic.name.to_string(), ..Default::default() };
        for index in 0..topic.partition_count() {
            match self.partitions.get(&(id, index)) {
                Some(partition) => {
                    sum.messages += partition.messages;
                    sum.bytes += partition.bytes;
                }
                None => sum.unavailable_partitions += 1,
            }
        }
        for answer in self.answers.by_node.values() {
            sum.published_per_second += answer.published_per_second.get(&id).unwrap_or(&0.0);
        }
        sum
    }

    pub(in crate::features::diagnostics) fn subscription(
        &self,
        map: &ClusterMap,
        subscription: &SubscriptionInfo,
    ) -> v1::SubscriptionSummary {
        let id = subscription.id.get();
        let mut sum = v1::SubscriptionSummary { name: subscription.name.to_string(), ..Default::default() };
        sum.set_accuracy(v1::Accuracy::Exact);
        sum.set_forecast(BacklogForecast::CAUGHT_UP);
        let accuracy = v1::Accuracy::AtLeast.into();
        let unavailable = v1::SubscriptionSummary { unavailable_partitions: 1, accuracy, ..Default::default() };
        for index in 0..map.topic_by_id(subscription.topic).map_or(0, |topic| topic.partition_count()) {
            let partition = self.subscriptions.get(&(id, index)).and_then(|it| it.summary.as_ref());
            add(&mut sum, partition.unwrap_or(&unavailable));
        }
        for rates in self.answers.by_node.values().filter_map(|answer| answer.subscription_rates.get(&id)) {
            sum.active |= rates.active;
            sum.acknowledged_per_second += rates.acknowledged_per_second;
            sum.dead_lettered_per_second += rates.dead_lettered_per_second;
            for (topic, rate) in &rates.routed_per_second {
                if let Some(topic) = map.topic_by_id(TopicId::new(*topic)) {
                    *sum.routed_per_second.entry(topic.name.to_string()).or_default() += rate;
                }
            }
        }
        sum
    }
}

fn add(sum: &mut v1::SubscriptionSummary, partition: &v1::SubscriptionSummary) {
    let ages = [sum.oldest_unacknowledged_age, partition.oldest_unacknowledged_age];
    sum.oldest_unacknowledged_age = ages.into_iter().flatten().max_by_key(|age| (age.seconds, age.nanos));
    sum.backlog_messages += partition.backlog_messages;
    sum.in_flight_messages += partition.in_flight_messages;
    let times = [sum.longest_in_flight, partition.longest_in_flight];
    sum.longest_in_flight = times.into_iter().flatten().max_by_key(|time| (time.seconds, time.nanos));
    sum.waiting_for_key_messages += partition.waiting_for_key_messages;
    sum.delayed_messages += partition.delayed_messages;
    sum.scheduled_messages += partition.scheduled_messages;
    sum.failing_messages += partition.failing_messages;
    sum.acknowledged_total += partition.acknowledged_total;
    sum.redelivered_total += partition.redelivered_total;
    sum.dead_lettered_total += partition.dead_lettered_total;
    sum.lost_total += partition.lost_total;
    // Every partition counts the same subscriber, so a sum would count it several times.
    sum.subscribers = sum.subscribers.max(partition.subscribers);
    sum.consumer_count = sum.consumer_count.max(partition.consumer_count);
    sum.open_breakers += partition.open_breakers;
    sum.active |= partition.active;
    sum.unavailable_partitions += partition.unavailable_partitions;
    sum.recently_lost_messages += partition.recently_lost_messages;
    sum.reached_limit = sum.reached_limit.take().or_else(|| partition.reached_limit.clone());
    if sum.filter_failed_message_id.is_empty() {
        sum.filter_failed_message_id.clone_from(&partition.filter_failed_message_id);
    }
    sum.set_accuracy(encode_accuracy(decode_accuracy(sum.accuracy()).with(decode_accuracy(partition.accuracy()))));
    sum.set_forecast(sum.forecast().with(partition.forecast()));
}
