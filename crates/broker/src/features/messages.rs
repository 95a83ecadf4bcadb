//! `MessageService`: looks up and deletes individual messages.

mod list;
mod status;
pub(crate) mod trace;
mod watch;

use std::collections::BTreeMap;
use std::ops::Range;

use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_model::limits::DELETIONS_MAX;
use quorate_model::{Executed, MessageId, Offset, PartitionCommand, PartitionId, Reason, Record, Reply, TopicName};
use quorate_proto::v1;

use crate::log::convert;
use crate::log::convert::positions::targets;
use crate::log::read::{Fetched, Start};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// A partition remembers only a limited number of deleted ranges, until a rewrite of its log removes their messages. A
/// deletion that is refused for that limit is tried again at this interval.
const RANGES_POLL: std::time::Duration = std::time::Duration::from_millis(250);

unary_operations! {
    /// Returns one message by its id.
    get_message(GetMessageRequest) -> GetMessageResponse = handle_get_message;
    /// Reports what has happened to a message, in the subscriptions that the caller may see.
    trace_message(TraceMessageRequest) -> TraceMessageResponse = handle_trace_message;
    /// Deletes messages by their ids.
    delete_messages(DeleteMessagesRequest) -> DeleteMessagesResponse = handle_delete_messages;
    /// Deletes a topic's messages before a position.
    purge_messages(PurgeMessagesRequest) -> PurgeMessagesResponse = handle_purge_messages;
}

impl Session {
    async fn handle_get_message(
        &self,
        request: v1::GetMessageRequest,
        deadline: Deadline,
    ) -> Result<v1::GetMessageResponse, ApiError> {
        let id = message_id(&request.message_id, "message_id")?;
        let (partition, record) = self.find_message(id, deadline).await?;
        let message = convert::received_message(partition.topic.as_str(), partition.id, id.offset, record);
        self.cluster.metrics.topic_out(partition.topic.as_str(), [&message]);
        Ok(v1::GetMessageResponse { message: Some(message) })
    }

    /// Reads one message from the leader of its partition.
    pub(crate) async fn find_message(
        &self,
        id: MessageId,
        deadline: Deadline,
    ) -> Result<(Partition, Record), ApiError> {
        let missing = || ApiError::new(Reason::MessageNotFound, format!("there is no message {id}"));
        let gone = |error: ApiError| match error.reason() {
            Reason::OffsetOutOfRange | Reason::TopicNotFound | Reason::PartitionNotFound => missing(),
            _ => error,
        };
        let partition = self.cluster.partition(id.topic, id.partition).await.map_err(gone)?;
        self.check_audit(&partition.topic)?;
        let options = self.cluster.fetch_to_end(Start::Offset(id.offset));
        let fetch = self.cluster.fetch(&partition, Routing::Forward, deadline, &options).await.map_err(gone)?;
        let mut content = fetch.content;
        let first = deadline.limit(content.try_next()).await.map_err(|_| ApiError::expired())?.map_err(gone)?;
        let Some(Fetched::Batch(stored)) = first else { return Err(missing()) };
        let found = records(&stored, partition.id)?.find(|(offset, _)| *offset == id.offset);
        let (_, record) = found.ok_or_else(missing)?;
        Ok((partition, record))
    }

    async fn handle_delete_messages(
        &self,
        request: v1::DeleteMessagesRequest,
        deadline: Deadline,
    ) -> Result<v1::DeleteMessagesResponse, ApiError> {
        let texts = request.message_ids;
        if !(1..=DELETIONS_MAX).contains(&texts.len()) {
            let expected = format!("1 to {DELETIONS_MAX} ids");
            return Err(ApiError::invalid_length(Reason::InvalidArgument, "message_ids", texts.len(), &expected)
                .with("limit", &DELETIONS_MAX));
        }

        let mut asked: BTreeMap<PartitionId, Vec<Range<Offset>>> = BTreeMap::new();
        for (position, text) in texts.iter().enumerate() {
            let id = message_id(text, &format!("message_ids[{position}]"))?;
            // The maximum offset is never assigned, so an empty range is correct for it.
            let end = id.offset.checked_add(1).unwrap_or(id.offset);
            asked.entry(id.partition_id()).or_default().push(id.offset..end);
        }

        // The id of a topic or partition that doesn't exist counts as absent.
        let mut work = Vec::new();
        for (id, ranges) in asked {
            match self.cluster.partition(id.topic, id.index).await {
                Ok(partition) => {
                    partition.check_writable()?;
                    work.push((partition, ranges));
                }
                Err(error) if matches!(error.reason(), Reason::TopicNotFound | Reason::PartitionNotFound) => {}
                Err(error) => return Err(error),
            }
        }

        let mut topics = BTreeMap::<&str, usize>::new();
        for (partition, ranges) in &work {
            *topics.entry(partition.topic.as_str()).or_default() += ranges.len();
        }
        for (topic, count) in topics {
            self.audit("messages.delete", topic, format!("{count} messages"), deadline).await?;
        }

        let deleted = self.delete_all(work, deadline).await?;
        Ok(v1::DeleteMessagesResponse { deleted, absent: (texts.len() as u64).saturating_sub(deleted) })
    }

    async fn handle_purge_messages(
        &self,
        request: v1::PurgeMessagesRequest,
        deadline: Deadline,
    ) -> Result<v1::PurgeMessagesResponse, ApiError> {
        let v1::PurgeMessagesRequest { topic, before, partitions } = request;
        let name = TopicName::parse(&topic)?;
        // Catches up with the map, to include partitions that were just added.
        self.cluster.known_map(deadline).await?;
        let topic = self.cluster.topic(name.as_str()).await?;
        let whole = before.map_or(Ok(Start::Latest), |before| convert::start(before, "before"))?;
        let targets = targets(Partition::all(&topic)?, Some(whole), partitions, "before")?;
        let work = stream::iter(targets).map(|(partition, start)| async move {
            // The end of the log here includes the messages that are hidden behind an open Kafka transaction.
            let end = self.cluster.offset_within(&partition, start, "before", true, deadline).await?;
            Ok::<_, ApiError>((partition, vec![Offset::ZERO..end]))
        });
        let work: Vec<_> = work.buffered(PEER_CALLS_AT_ONCE).try_collect().await?;
        let purged =
            work.iter().flat_map(|(partition, ranges)| ranges.iter().map(|range| (partition.id.index, range.end)));
        let purged = purged.map(|(index, end)| format!("partition {index} before offset {end}"));
        self.audit("topics.purge", name.as_str(), purged.collect::<Vec<_>>().join(", "), deadline).await?;
        Ok(v1::PurgeMessagesResponse { deleted: self.delete_all(work, deadline).await? })
    }

    /// Returns the number of deleted messages. After an error, some partitions may have deleted theirs.
    async fn delete_all(
        &self,
        work: Vec<(Partition, Vec<Range<Offset>>)>,
        deadline: Deadline,
    ) -> Result<u64, ApiError> {
        let one = work.len() == 1;
        let deletions = stream::iter(work)
            .map(|(partition, ranges)| async move { self.delete_in(&partition, ranges, deadline).await });
        let outcomes: Vec<Result<u64, ApiError>> = deletions.buffered(PEER_CALLS_AT_ONCE).collect().await;
        let partly = |error: ApiError| if one { error } else { error.executed(Executed::Maybe) };
        outcomes.into_iter().sum::<Result<u64, ApiError>>().map_err(partly)
    }

    pub(crate) async fn delete_in(
        &self,
        partition: &Partition,
        ranges: Vec<Range<Offset>>,
        deadline: Deadline,
    ) -> Result<u64, ApiError> {
        self.cluster.check_open(partition.id.topic).await?;
        self.check_no_store(partition)?;
        let label = partition.label();
        let command = PartitionCommand::DeleteTracked { ranges }.encode();
        // If the partition has too many deleted ranges, wait for a rewrite of its log to free them. In a small
        // partition that takes about a second.
        let wait_end = deadline.within(deadline.remaining() / 2);
        loop {
            let executed =
                self.cluster.router.execute(partition.target(), command.clone(), Routing::Forward, deadline).await;
            match executed.map_err(|error| self.cluster.route_error(error, partition, Routing::Forward))? {
                Reply::Deleted(Ok(deleted)) => return Ok(deleted),
                Reply::Deleted(Err(_)) if !wait_end.expired() => tokio::time::sleep(RANGES_POLL).await,
                Reply::Deleted(Err(rejected)) => {
                    let error = ApiError::from(rejected).with("topic", &partition.topic);
                    return Err(error.with("partition", &partition.id.index));
                }
                other => return Err(ApiError::internal(format!("{label} answered a deletion with {other:?}"))),
            }
        }
    }

    /// Refuses to delete messages of a key-value store: that would uncover an older value.
    pub(crate) fn check_no_store(&self, partition: &Partition) -> Result<(), ApiError> {
        if !self.cluster.map.current().is_store(partition.id.topic) {
            return Ok(());
        }
        let expected = "no key-value store; delete its keys with `quorate kv delete`";
        Err(ApiError::invalid(Reason::InvalidArgument, "topic", &partition.topic, expected))
    }
}

pub(crate) fn message_id(text: &str, field: &str) -> Result<MessageId, ApiError> {
    MessageId::parse(text).map_err(|error| {
        ApiError::invalid(Reason::InvalidArgument, field, text, &format!("the id of a message ({error})"))
    })
}

impl Session {
    async fn handle_trace_message(
        &self,
        request: v1::TraceMessageRequest,
        deadline: Deadline,
    ) -> Result<v1::TraceMessageResponse, ApiError> {
        trace::trace(self, request, Routing::Forward, deadline).await
    }
}
