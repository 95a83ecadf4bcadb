//! The calls that read the cluster, for comparisons with the model.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use quorate_proto::v1 as pb;

use super::Driver;
use super::connection::Refusal;
use super::consuming::marker_of;
use crate::reference::mismatch::Mismatch;
use crate::reference::model::{Content, LetterAttributes, Marker, Place, Subscription};
use crate::reference::operations::{Key, Kind, Name, TopicName};

/// All messages of a topic.
pub(crate) type Log = BTreeMap<Place, Content>;

/// The resources of a cluster, without those that the broker keeps for itself.
pub(crate) struct Resources {
    pub(crate) topics: BTreeSet<String>,
    pub(crate) subscriptions: BTreeSet<String>,
    pub(crate) schedules: Vec<pb::Schedule>,
    pub(crate) half_messages: u64,
}

/// The member of a pool that has this name.
fn named<T: Copy + ToString>(pool: &[T], text: &str) -> Option<T> {
    pool.iter().copied().find(|member| member.to_string() == text)
}

fn letter_of(attributes: &BTreeMap<String, String>) -> Option<LetterAttributes> {
    let get = |name: &str| attributes.get(&format!("quorate.{name}"));
    Some(LetterAttributes {
        topic: named(TopicName::ALL, get("source_topic")?)?,
        place: Place { partition: get("source_partition")?.parse().ok()?, offset: get("source_offset")?.parse().ok()? },
        subscription: named(Name::ALL, get("subscription")?)?,
        attempts: get("attempts")?.parse().ok()?,
        last_error: get("last_error").and_then(|text| Marker::parse(text)),
    })
}

/// A time in milliseconds since 1970.
pub(crate) fn ms_of(time: prost_types::Timestamp) -> u64 {
    time.seconds.unsigned_abs() * 1_000 + u64::from(time.nanos.unsigned_abs()) / 1_000_000
}

fn content_of(message: &pb::Message) -> Content {
    Content {
        data: marker_of(&message.data),
        key: named(Key::ALL, &message.ordering_key),
        kind: message.attributes.get("kind").and_then(|kind| named(Kind::ALL, kind)),
        priority: message.priority,
        deliver_at_ms: message.deliver_at.map(ms_of),
        expire_at_ms: message.expire_at.map(ms_of),
        letter: letter_of(&message.attributes),
        redriven_to: message.attributes.get("quorate.redriven_to").and_then(|address| {
            let (topic, subscription) = address.split_once('/')?;
            named(TopicName::ALL, topic).zip(named(Name::ALL, subscription))
        }),
    }
}

impl Driver {
    /// Reads all messages of topics. A topic that doesn't exist is left out, because a step may just have deleted it.
    pub(crate) async fn read_logs(&mut self, topics: &[TopicName]) -> Result<BTreeMap<TopicName, Log>, Mismatch> {
        let mut logs = BTreeMap::new();
        for topic in topics.iter().copied() {
            match self.read_log(topic).await {
                Ok(log) => drop(logs.insert(topic, log)),
                Err(refusal) if refusal.reason == "TOPIC_NOT_FOUND" => {}
                Err(refusal) => return Err(refusal.into()),
            }
        }
        Ok(logs)
    }

    async fn read_log(&mut self, topic: TopicName) -> Result<Log, Refusal> {
        let mut request = pb::ListMessagesRequest { topic: topic.to_string(), page_size: 1_000, ..Default::default() };
        let mut log = Log::new();
        loop {
            let page: pb::ListMessagesResponse =
                self.connection.call("MessageService/ListMessages", request.clone()).await?;
            for received in page.messages {
                let place = Place { partition: received.partition, offset: received.offset };
                log.insert(place, content_of(&received.message.unwrap_or_default()));
                self.message_ids.insert((topic, place), received.message_id);
            }
            if page.next_page_token.is_empty() {
                return Ok(log);
            }
            request.page_token = page.next_page_token;
        }
    }

    pub(crate) async fn get_topic(&self, name: impl ToString) -> Result<pb::Topic, Mismatch> {
        let request = pb::GetTopicRequest { name: name.to_string() };
        let response: pb::GetTopicResponse = self.connection.call("TopicService/GetTopic", request).await?;
        Ok(response.topic.unwrap_or_default())
    }

    /// The end of each partition of these topics.
    pub(crate) async fn log_ends(&self, topics: &[TopicName]) -> Result<Vec<(TopicName, Place)>, Mismatch> {
        let mut ends = Vec::new();
        for name in topics.iter().copied() {
            let statuses = self.get_topic(name).await?.partition_status;
            ends.extend(statuses.iter().map(|it| (name, Place { partition: it.partition, offset: it.end_offset })));
        }
        Ok(ends)
    }

    pub(crate) async fn get_subscription(&self, name: Name) -> Result<pb::Subscription, Mismatch> {
        let request = pb::GetSubscriptionRequest { name: name.to_string(), without_status: false };
        let response: pb::GetSubscriptionResponse =
            self.connection.call("SubscriptionService/GetSubscription", request).await?;
        Ok(response.subscription.unwrap_or_default())
    }

    /// The status of each message of a subscription's topic.
    pub(crate) async fn message_statuses(
        &self,
        subscription: &Subscription,
    ) -> Result<Vec<(Place, pb::MessageStatus)>, Mismatch> {
        let request = pb::ListMessagesRequest {
            subscription: subscription.name.to_string(),
            without_data: true,
            page_size: 1_000,
            ..Default::default()
        };
        let page: pb::ListMessagesResponse = self.connection.call("MessageService/ListMessages", request).await?;
        let places = page.messages.iter().map(|it| Place { partition: it.partition, offset: it.offset });
        let listed = BTreeMap::from_iter(places.zip(page.statuses));

        // The list has only the messages that match the filter.
        let statuses = subscription.entries.keys().copied().map(async |place| {
            if let Some(status) = listed.get(&place) {
                return Ok::<_, Refusal>((place, status.clone()));
            }
            let message_id = self.message_id(subscription.topic, place);
            let request =
                pb::GetMessageStatusRequest { message_id, subscription: subscription.name.to_string(), wait: None };
            let response: pb::GetMessageStatusResponse =
                self.connection.call("MessageService/GetMessageStatus", request).await?;
            Ok((place, response.status.unwrap_or_default()))
        });
        Ok(try_join_all(statuses).await?)
    }

    pub(super) async fn topic_names(&self) -> Result<BTreeSet<String>, Mismatch> {
        let listed: pb::ListTopicsResponse =
            self.connection.call("TopicService/ListTopics", pb::ListTopicsRequest::default()).await?;
        Ok(listed.topics.into_iter().map(|topic| topic.name).filter(|name| !name.starts_with('_')).collect())
    }

    pub(crate) async fn list_resources(&self) -> Result<Resources, Mismatch> {
        let connection = &self.connection;
        let subscriptions: pb::ListSubscriptionsResponse =
            connection.call("SubscriptionService/ListSubscriptions", pb::ListSubscriptionsRequest::default()).await?;
        let schedules: pb::ListSchedulesResponse =
            connection.call("ScheduleService/ListSchedules", pb::ListSchedulesRequest::default()).await?;
        let pending: pb::ListTransactionsResponse =
            connection.call("TransactionService/ListTransactions", pb::ListTransactionsRequest::default()).await?;

        let subscriptions = subscriptions.subscriptions.into_iter().map(|subscription| subscription.name);
        Ok(Resources {
            topics: self.topic_names().await?,
            subscriptions: subscriptions.filter(|name| !name.starts_with("quorate.redrive.")).collect(),
            schedules: schedules.schedules,
            half_messages: pending.transactions.iter().filter(|it| !it.handle.is_empty()).count() as u64,
        })
    }

    /// The committed offsets of a consumer group, by topic and partition. A group that doesn't exist has none.
    pub(crate) async fn group_offsets(&self, name: Name) -> Result<BTreeMap<(String, u32), u64>, Mismatch> {
        let request = pb::GetConsumerGroupRequest { name: name.to_string(), include_share_groups: false };
        let response: pb::GetConsumerGroupResponse =
            match self.connection.call("ConsumerGroupService/GetConsumerGroup", request).await {
                Err(refusal) if refusal.reason == "GROUP_NOT_FOUND" => return Ok(BTreeMap::new()),
                result => result?,
            };
        let partitions = response.group.unwrap_or_default().partitions.into_iter();
        Ok(partitions.filter_map(|it| Some(((it.topic, it.partition), it.committed_offset?))).collect())
    }

    /// The subscriptions of a share group; `None` if there is no such group.
    pub(crate) async fn share_subscriptions(&self, name: Name) -> Result<Option<Vec<String>>, Mismatch> {
        let request = pb::GetConsumerGroupRequest { name: name.to_string(), include_share_groups: true };
        let response: pb::GetConsumerGroupResponse =
            match self.connection.call("ConsumerGroupService/GetConsumerGroup", request).await {
                Err(refusal) if refusal.reason == "GROUP_NOT_FOUND" => return Ok(None),
                result => result?,
            };
        Ok(response.share_group.map(|group| group.subscriptions))
    }

    /// The cause of each finding and notice of `diagnose`.
    pub(crate) async fn findings(&self) -> Result<Vec<String>, Mismatch> {
        let response: pb::DiagnoseResponse =
            self.connection.call("DiagnosticsService/Diagnose", pb::DiagnoseRequest::default()).await?;
        Ok(response.findings.into_iter().chain(response.notices).map(|finding| finding.cause).collect())
    }
}
