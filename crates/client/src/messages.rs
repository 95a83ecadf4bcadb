//! [`Messages`]: looks up, lists, cancels and deletes single messages.

mod status;
mod waits;

use std::sync::Arc;
use std::time::SystemTime;

use quorate_proto::v1 as pb;
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_types::limits::DELETIONS_MAX;

pub use self::status::{Cancellation, MessageState, MessageStatus, UnknownReason};
pub(crate) use self::waits::Waits;
use crate::ANSWER_BYTES_MAX;
use crate::call::call;
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::message::ReceivedMessage;
use crate::reader::Start;
use crate::subscriber::received;
use crate::wire::since_epoch_ms;

/// The most messages that a node lists in one page.
const PAGE_SIZE_MAX: u32 = 1_000;

/// Looks up, lists and deletes individual messages; from [`Client::messages`]. To read many, use a
/// [`Reader`](crate::Reader).
///
/// Every request is retried until the client's deadline; repeating one does no harm.
#[derive(Debug, Clone)]
pub struct Messages {
    client: Client,
}

/// Selects the messages that [`Messages::list`] returns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MessageQuery {
    /// The topic.
    pub topic: String,
    /// Only these partitions. Empty: all.
    pub partitions: Vec<u32>,
    /// Where to begin in each partition. Default [`Start::Earliest`].
    pub start: Option<Start>,
    /// Only messages published before this time, in ms since 1970.
    pub before_ms: Option<u64>,
    /// Only messages with this key. Empty: all.
    pub ordering_key: String,
    /// Only messages that match, in CEL as the filter of a subscription. Empty: all.
    pub filter: String,
    /// Leave `data` empty.
    pub without_data: bool,
}

/// One page of a message listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MessagePage {
    /// The messages of this page. A page may be empty although further pages follow.
    pub messages: Vec<ReceivedMessage>,
    /// The token that [`Messages::page`] takes to fetch the next page; `None` on the last page.
    pub next: Option<String>,
}

/// The result of [`Messages::delete`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Deletion {
    /// The number of newly deleted messages. Excludes those deleted by an attempt whose response was lost.
    pub deleted: u64,
    /// The number of messages that didn't exist: already deleted, removed by retention, or never published.
    pub absent: u64,
}

impl MessageQuery {
    /// All messages of a topic.
    #[must_use]
    pub fn of(topic: impl Into<String>) -> Self {
        Self { topic: topic.into(), ..Self::default() }
    }

    /// Selects only the messages that were published before this time. Sets [`MessageQuery::before_ms`].
    #[must_use]
    pub fn before(self, time: SystemTime) -> Self {
        Self { before_ms: Some(since_epoch_ms(time)), ..self }
    }

    fn to_wire(&self, page_token: Option<String>) -> pb::ListMessagesRequest {
        pb::ListMessagesRequest {
            topic: self.topic.clone(),
            partitions: self.partitions.clone(),
            start: self.start.map(Start::to_wire),
            end_time: self.before_ms.map(crate::wire::timestamp),
            ordering_key: self.ordering_key.clone(),
            filter: self.filter.clone(),
            without_data: self.without_data,
            page_size: PAGE_SIZE_MAX,
            page_token: page_token.unwrap_or_default(),
            ..Default::default()
        }
    }

    /// The request for the first page of the newest `limit` messages.
    fn to_newest_first(&self, limit: usize) -> pb::ListMessagesRequest {
        let page_size = u32::try_from(limit).unwrap_or(u32::MAX).clamp(1, PAGE_SIZE_MAX);
        pb::ListMessagesRequest { newest_first: true, page_size, ..self.to_wire(None) }
    }
}

impl Messages {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// Looks up one message. `message_id` is the id that publishing or reading returned, or the text of that id.
    ///
    /// # Errors
    /// `MESSAGE_NOT_FOUND`; `INVALID_ARGUMENT` if `message_id` is malformed.
    pub async fn get(&self, message_id: impl Into<String>) -> Result<ReceivedMessage, ClientError> {
        let request = pb::GetMessageRequest { message_id: message_id.into() };
        let response = call(self.client.router(), "GetMessage", |channel| {
            let request = request.clone();
            Box::pin(async move {
                let client = MessageServiceClient::new(channel);
                client.max_decoding_message_size(ANSWER_BYTES_MAX).get_message(request).await
            })
        });
        let message = response.await.into_result()?.message;
        present(message.ok_or_else(|| ClientError::new(Cause::Protocol, "the node answered without a message"))?)
    }

    /// Lists at most `limit` messages that match the query, partition by partition, in the order of their offsets.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, `PARTITION_NOT_FOUND`, `INVALID_FILTER`; `NO_LEADER` while a partition has no leader.
    pub async fn list(&self, query: &MessageQuery, limit: usize) -> Result<Vec<ReceivedMessage>, ClientError> {
        self.collect_pages(query.to_wire(None), limit).await
    }

    /// Like [`Messages::list`], but lists the newest messages first, by publish time across all partitions.
    /// The list ends at the query's `start`, which can't be [`Start::Last`].
    ///
    /// # Errors
    /// As [`Messages::list`].
    pub async fn describe_newest(
        &self,
        query: &MessageQuery,
        limit: usize,
    ) -> Result<Vec<ReceivedMessage>, ClientError> {
        self.collect_pages(query.to_newest_first(limit), limit).await
    }

    async fn collect_pages(
        &self,
        mut request: pb::ListMessagesRequest,
        limit: usize,
    ) -> Result<Vec<ReceivedMessage>, ClientError> {
        let mut messages = Vec::new();
        loop {
            let page = self.send_list(request.clone()).await?;
            for message in page.messages {
                messages.push(present(message)?);
            }
            if messages.len() >= limit || page.next_page_token.is_empty() {
                messages.truncate(limit);
                return Ok(messages);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Fetches one page of the listing. `next` is the previous page's token, or `None` for the first page.
    ///
    /// # Errors
    /// As [`Messages::list`]; `INVALID_PAGE_TOKEN`.
    pub async fn page(&self, query: &MessageQuery, next: Option<String>) -> Result<MessagePage, ClientError> {
        let page = self.send_list(query.to_wire(next)).await?;
        let messages = page.messages.into_iter().map(present).collect::<Result<_, _>>()?;
        Ok(MessagePage { messages, next: Some(page.next_page_token).filter(|token| !token.is_empty()) })
    }

    async fn send_list(&self, request: pb::ListMessagesRequest) -> Result<pb::ListMessagesResponse, ClientError> {
        let response = call(self.client.router(), "ListMessages", |channel| {
            let request = request.clone();
            Box::pin(async move {
                let client = MessageServiceClient::new(channel);
                client.max_decoding_message_size(ANSWER_BYTES_MAX).list_messages(request).await
            })
        });
        response.await.into_result()
    }

    /// Deletes messages, so that no reader or subscription receives them. This also cancels a delayed message. The data
    /// stays on disk until retention removes its log segment.
    ///
    /// # Errors
    /// `TOO_MANY_DELETED`; `INVALID_ARGUMENT` if an id is malformed. Some messages may be deleted despite an error.
    pub async fn delete(&self, message_ids: &[String]) -> Result<Deletion, ClientError> {
        let mut sum = Deletion::default();
        for some in message_ids.chunks(DELETIONS_MAX) {
            let request = pb::DeleteMessagesRequest { message_ids: some.to_vec() };
            let response = call(self.client.router(), "DeleteMessages", |channel| {
                let request = request.clone();
                Box::pin(async move { MessageServiceClient::new(channel).delete_messages(request).await })
            });
            let pb::DeleteMessagesResponse { deleted, absent } = response.await.into_result()?;
            sum = Deletion { deleted: sum.deleted + deleted, absent: sum.absent + absent };
        }
        Ok(sum)
    }

    /// Deletes all messages before a position, in the given partitions or in all, and returns their number.
    /// [`Start::Latest`] is the end of the log when the request, or its retry, arrives.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, `PARTITION_NOT_FOUND`, `OFFSET_OUT_OF_RANGE`. Some partitions may be purged even so.
    pub async fn purge(&self, topic: impl Into<String>, before: Start, partitions: &[u32]) -> Result<u64, ClientError> {
        let named = partitions.iter().map(|partition| pb::PartitionPosition { partition: *partition, start: None });
        let before = Some(before.to_wire());
        let partitions = named.collect();
        let request = pb::PurgeMessagesRequest { topic: topic.into(), before, partitions };
        let response = call(self.client.router(), "PurgeMessages", |channel| {
            let request = request.clone();
            Box::pin(async move { MessageServiceClient::new(channel).purge_messages(request).await })
        });
        Ok(response.await.into_result()?.deleted)
    }
}

fn present(wire: pb::ReceivedMessage) -> Result<ReceivedMessage, ClientError> {
    received(&Arc::from(wire.topic.as_str()), wire)
}
