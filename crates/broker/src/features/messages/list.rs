//! Lists the messages that match a query, in pages.

mod cursor;
mod newest;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_filter::Filter;
use quorate_model::{Offset, Reason, Record, SubscriptionInfo, SubscriptionName, TopicId, TopicName, TopicState};
use quorate_proto::internal::fetch_statuses_request::Message;
use quorate_proto::v1;

use super::status::{LeaderAction, StatusQuery};
use crate::delivery::consumers::states::described;
use crate::log::convert::packing::encoded_bytes;
use crate::log::convert::{self, paging};
use crate::log::read::filtering::{PacedFilter as _, Selector};
use crate::log::read::{Fetch, Fetched, Start};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{LIST_BYTES, LIST_SCANNED_MAX};
use crate::platform::partition::Partition;
use crate::routing::read_budget::Decoder;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// Distinguishes page tokens from arbitrary strings.
const TOKEN_PREFIX: &str = "at:";

/// The most attempts to read a page, if retention removes messages during the read. A start that is out of range causes
/// the same error, and fails in each attempt.
const ATTEMPTS_MAX: u32 = 3;

/// The criteria that messages must match.
struct Criteria {
    filter: Option<Filter>,
    subscription: Option<Selector>,
    ordering_key: String,
    before_ms: Option<u64>,
    without_data: bool,
}

/// A message as a page holds it.
struct ListedMessage {
    message: v1::ReceivedMessage,
    /// The fields from which the partition's leader derives the message's state in a subscription.
    described: Message,
}

/// A page that is being filled.
struct Page {
    size_max: usize,
    scanned: usize,
    bytes: usize,
    messages: Vec<v1::ReceivedMessage>,
    /// The partition index of each message, and the fields from which the leader derives its state.
    described: Vec<(u32, Message)>,
}

unary_operations! {
    /// Returns a page of a topic's messages.
    list_messages(ListMessagesRequest) -> ListMessagesResponse = handle_list_messages;
}

impl Session {
    /// Retention can remove messages while a page reads them. The page then begins again, at the new start of the log.
    pub(crate) async fn handle_list_messages(
        &self,
        request: v1::ListMessagesRequest,
        deadline: Deadline,
    ) -> Result<v1::ListMessagesResponse, ApiError> {
        let mut attempts = 1;
        loop {
            match Box::pin(self.list_page(request.clone(), deadline)).await {
                Err(error) if error.reason() == Reason::OffsetOutOfRange && attempts < ATTEMPTS_MAX => attempts += 1,
                result => return result,
            }
        }
    }

    async fn list_page(
        &self,
        request: v1::ListMessagesRequest,
        deadline: Deadline,
    ) -> Result<v1::ListMessagesResponse, ApiError> {
        let size_max = paging::size_of(request.page_size)?;
        let newest_first = request.newest_first;
        let resume = if newest_first { None } else { resume(&request.page_token)? };
        let start = convert::start_or_earliest(request.start, "start")?;
        let (topic, subscription) = self.listed(&request.topic, &request.subscription, &request.states).await?;
        self.check_audit(&topic.name)?;
        let partitions = self.cluster.partitions(&topic, &request.partitions).await?;
        if resume.is_some_and(|(index, _)| partitions.iter().all(|partition| partition.id.index != index)) {
            return Err(paging::invalid_token(&request.page_token));
        }

        let wanted = Criteria {
            filter: Filter::optional(&request.filter)?,
            subscription: subscription
                .as_ref()
                .map(|info| Selector::of(info, &self.cluster.map.current()))
                .transpose()?,
            ordering_key: request.ordering_key,
            before_ms: match request.end_time {
                Some(time) => Some(convert::time_ms(time, Reason::InvalidArgument, "end_time")?),
                None => None,
            },
            without_data: request.without_data,
        };

        let mut page = Page { size_max, scanned: 0, bytes: 0, messages: Vec::new(), described: Vec::new() };
        let page_token = request.page_token.as_str();
        let reading = async {
            if newest_first {
                let filling = self.fill_newest_first(&mut page, partitions, &wanted, start, page_token, deadline);
                return Box::pin(filling).await;
            }
            self.fill_oldest_first(&mut page, partitions, &wanted, start, resume, deadline).await
        };
        let next_page_token = deadline.limit(reading).await.map_err(|_| ApiError::expired())??;

        let Page { mut messages, described, .. } = page;
        let mut statuses = Vec::<v1::MessageStatus>::new();
        if let Some(subscription) = subscription {
            statuses = self.statuses_in_page(topic.id, &subscription, &described, deadline).await?;
            let is_wanted =
                |(_, it): &(_, v1::MessageStatus)| request.states.is_empty() || request.states.contains(&it.state);
            (messages, statuses) = messages.into_iter().zip(statuses).filter(is_wanted).unzip();
        }
        self.cluster.metrics.topic_out(topic.name.as_str(), &messages);
        Ok(v1::ListMessagesResponse { messages, next_page_token, statuses, newest_first })
    }

    /// Fills `page` from one partition after another, and returns the token of the next page. `resume` is the partition
    /// index and the offset in the request's page token.
    async fn fill_oldest_first(
        &self,
        page: &mut Page,
        partitions: Vec<Partition>,
        wanted: &Criteria,
        start: Start,
        resume: Option<(u32, Offset)>,
        deadline: Deadline,
    ) -> Result<String, ApiError> {
        for partition in partitions {
            let fetch = match resume {
                Some((index, _)) if partition.id.index < index => continue,
                Some((index, next)) if partition.id.index == index => {
                    self.fetch_again(&partition, next, deadline).await
                }
                _ => self.fetch_from(&partition, start, deadline).await,
            };
            if let Some(next) = page.fill(fetch?, &partition, wanted, &self.cluster.reads.decoder()).await? {
                return Ok(token(&partition, next));
            }
        }
        Ok(String::new())
    }

    /// Asks each partition's leader for the states of a page's messages, and returns them in the page's order.
    async fn statuses_in_page(
        &self,
        topic: TopicId,
        subscription: &Arc<SubscriptionInfo>,
        described: &[(u32, Message)],
        deadline: Deadline,
    ) -> Result<Vec<v1::MessageStatus>, ApiError> {
        let mut by_partition = BTreeMap::<u32, Vec<usize>>::new();
        for (position, (index, _)) in described.iter().enumerate() {
            by_partition.entry(*index).or_default().push(position);
        }

        let mut statuses = vec![v1::MessageStatus::default(); described.len()];
        for (index, positions) in by_partition {
            let partition = self.cluster.partition(topic, index).await?;
            let messages = positions.iter().map(|position| described[*position].1).collect();
            let query = StatusQuery { partition, subscription: Arc::clone(subscription), messages, is_own_task: false };
            let found = self.statuses(&query, LeaderAction::Nothing, deadline).await?;
            for (position, status) in positions.into_iter().zip(found) {
                statuses[position] = status;
            }
        }
        Ok(statuses)
    }

    /// The topic and the subscription that a request names.
    async fn listed(
        &self,
        topic: &str,
        subscription: &str,
        states: &[i32],
    ) -> Result<(Arc<TopicState>, Option<Arc<SubscriptionInfo>>), ApiError> {
        let is_wrong =
            |state: &&i32| **state == 0 || v1::MessageState::try_from(**state).is_err() || subscription.is_empty();
        if let Some(state) = states.iter().find(is_wrong) {
            let expected = "states of messages, together with `subscription`";
            return Err(ApiError::invalid(Reason::InvalidArgument, "states", state, expected));
        } else if subscription.is_empty() {
            return Ok((self.cluster.topic(TopicName::parse_existing(topic)?.as_str()).await?, None));
        }
        let found = self.cluster.subscription(SubscriptionName::parse(subscription)?.as_str()).await?;
        let own = self.cluster.find(|map| map.topic_by_id(found.topic).cloned()).await?;
        let own = own.ok_or_else(|| ApiError::subscription_not_found(subscription))?;
        if !topic.is_empty() && topic != own.name.as_str() {
            let expected = format!("{}, the topic of subscription {subscription}", own.name);
            return Err(ApiError::invalid(Reason::InvalidArgument, "topic", topic, &expected));
        }
        Ok((own, Some(found)))
    }

    pub(crate) async fn fetch_from(
        &self,
        partition: &Partition,
        start: Start,
        deadline: Deadline,
    ) -> Result<Fetch, ApiError> {
        let options = self.cluster.fetch_to_end(start);
        self.cluster.fetch(partition, Routing::Forward, deadline, &options).await
    }

    /// Resumes at `next`, or at the start of the log if retention has deleted `next` since the previous page.
    pub(crate) async fn fetch_again(
        &self,
        partition: &Partition,
        next: Offset,
        deadline: Deadline,
    ) -> Result<Fetch, ApiError> {
        match self.fetch_from(partition, Start::Offset(next), deadline).await {
            Err(error) if error.reason() == Reason::OffsetOutOfRange => {
                let fetch = self.fetch_from(partition, Start::Earliest, deadline).await?;
                if fetch.start > next { Ok(fetch) } else { Err(paging::invalid_token(&token(partition, next))) }
            }
            other => other,
        }
    }
}

impl Criteria {
    async fn includes(&self, partition: &Partition, offset: Offset, record: &Record) -> Result<bool, ApiError> {
        let key = self.ordering_key.is_empty() || record.ordering_key == self.ordering_key.as_bytes();
        let time = self.before_ms.is_none_or(|before_ms| record.timestamp_ms < before_ms);
        let mut matches = key && time;
        if matches && let Some(subscription) = &self.subscription {
            matches = subscription.verdict(partition, offset, record).await.may_match();
        }
        match &self.filter {
            Some(filter) if matches => filter.verdict(partition, offset, record).await.for_reader(partition, offset),
            _ => Ok(matches),
        }
    }

    fn listed(&self, partition: &Partition, offset: Offset, record: Record) -> ListedMessage {
        // The data is copied, because a slice would keep its whole batch in memory.
        let data = if self.without_data { Bytes::new() } else { Bytes::copy_from_slice(&record.data) };
        let described = described(offset, &record, true);
        let record = Record { data, ..record };
        ListedMessage {
            message: convert::received_message(partition.topic.as_str(), partition.id, offset, record),
            described,
        }
    }
}

impl Page {
    /// Adds a partition's matching messages to the page. If the page fills up, returns where the next one starts.
    async fn fill(
        &mut self,
        Fetch { start, mut content, .. }: Fetch,
        partition: &Partition,
        wanted: &Criteria,
        decoder: &Decoder,
    ) -> Result<Option<Offset>, ApiError> {
        while let Some(fetched) = content.try_next().await? {
            let Fetched::Batch(stored) = fetched else { continue };
            let (records, _memory) = decoder.records(&stored, partition.id).await?;
            for (offset, record) in records.into_iter().filter(|(offset, _)| *offset >= start) {
                if self.is_full() {
                    return Ok(Some(offset));
                }
                self.scanned += 1;
                tokio::task::consume_budget().await;
                if wanted.includes(partition, offset, &record).await? && !self.take(partition, offset, record, wanted) {
                    return Ok(Some(offset));
                }
            }
        }
        Ok(None)
    }

    fn is_full(&self) -> bool {
        self.messages.len() >= self.size_max || self.scanned >= LIST_SCANNED_MAX
    }

    /// Adds a message, unless it would make the page too large. The first message always fits.
    fn take(&mut self, partition: &Partition, offset: Offset, record: Record, wanted: &Criteria) -> bool {
        let listed = wanted.listed(partition, offset, record);
        let bytes = self.bytes + encoded_bytes(&listed.message);
        if bytes > LIST_BYTES && !self.messages.is_empty() {
            return false;
        }
        self.bytes = bytes;
        self.push(listed);
        true
    }

    fn push(&mut self, ListedMessage { message, described }: ListedMessage) {
        self.described.push((message.partition, described));
        self.messages.push(message);
    }
}

/// The token of the page that starts at `next`.
fn token(partition: &Partition, next: Offset) -> String {
    format!("{TOKEN_PREFIX}{}:{next}", partition.id.index)
}

/// The partition and offset where a page begins.
fn resume(token: &str) -> Result<Option<(u32, Offset)>, ApiError> {
    if token.is_empty() {
        return Ok(None);
    }
    let place = token.strip_prefix(TOKEN_PREFIX).and_then(|place| place.split_once(':'));
    let place = place.and_then(|(partition, offset)| Some((partition.parse().ok()?, offset.parse().ok()?)));
    let (partition, offset) = place.ok_or_else(|| paging::invalid_token(token))?;
    Ok(Some((partition, Offset::new(offset))))
}
