//! `StreamService`: appends to event streams with an expected version, and reads them. A stream consists of the
//! messages with one key in a keyed topic, and its version is the id of its last message.

mod delete;
mod page;

use quorate_model::partition::commit::{self, append_key};
use quorate_model::partition::streams::{ANY_VERSION, Expected, NO_VERSION, StreamKey, version};
use quorate_model::{Executed, MessageId, Offset, Reason, TopicName};
use quorate_proto::internal::FetchEventsRequest;
use quorate_proto::v1;
use tonic::Response;

use crate::features::transactions::engine::batches::{New, validated_batches};
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{REQUEST_ID_BYTES, TRANSACTION_MESSAGES_MAX};
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// The stream that a request names.
struct Stream<'a> {
    partition: Partition,
    key: &'a str,
}

unary_operations! {
    /// Appends events to a stream, if it has the expected version.
    append_to_stream(AppendToStreamRequest) -> AppendToStreamResponse = handle_append_to_stream;
    /// Returns a page of a stream's events.
    read_stream(ReadStreamRequest) -> ReadStreamResponse = handle_read_stream;
}

impl Session {
    pub(crate) async fn handle_append_to_stream(
        &self,
        request: v1::AppendToStreamRequest,
        deadline: Deadline,
    ) -> Result<v1::AppendToStreamResponse, ApiError> {
        let v1::AppendToStreamRequest { topic, key, expected_version, events, request_id, .. } = request;
        if !(1..=TRANSACTION_MESSAGES_MAX).contains(&events.len()) {
            let expected = format!("1 to {TRANSACTION_MESSAGES_MAX}");
            return Err(ApiError::invalid_length(Reason::InvalidArgument, "events", events.len(), &expected));
        }
        if request_id.len() > REQUEST_ID_BYTES {
            let expected = format!("at most {REQUEST_ID_BYTES} bytes");
            return Err(ApiError::invalid_length(Reason::InvalidArgument, "request_id", request_id.len(), &expected));
        }
        let stream = Stream::find(self, &topic, &key).await?;
        let expected = match expected_version.as_str() {
            ANY_VERSION => Expected::Any,
            text => Expected::Version(stream.parse_version("expected_version", text, "a version, `none` or `any`")?),
        };
        let now_ms = self.cluster.env.wall_clock_ms();
        let mut events: Vec<_> = events.into_iter().map(|event| stream.event(event, now_ms)).collect();
        events.iter_mut().flatten().for_each(|event| self.check_provenance(&mut event.record));
        let batches = validated_batches(&self.cluster, 0, "events", events).await?.batches;
        // A different partition means that the topic has just been recreated.
        let batch = batches.into_iter().find(|(partition, _)| *partition == stream.partition.id);
        let (_, batch) = batch.ok_or_else(|| ApiError::topic_not_found(&topic))?;
        let id = (!request_id.is_empty()).then(|| append_key(stream.hash(), &self.scoped_id(&request_id)));
        let request = commit::Request::Append { id, key: stream.hash(), expected, batch };
        let places = self.commit(&stream.partition, request, Routing::Forward, deadline).await?.places;
        let last = places.first().and_then(|placed| placed.offset).ok_or_else(ApiError::unexpected_reply)?;
        Ok(v1::AppendToStreamResponse { version: version(stream.partition.id, Some(Offset::new(last))) })
    }
}

/// Reads a page of a stream at its leader.
pub(crate) async fn read(
    session: &Session,
    request: v1::ReadStreamRequest,
    routing: Routing,
    deadline: Deadline,
) -> Result<v1::ReadStreamResponse, ApiError> {
    let stream = Stream::find(session, &request.topic, &request.key).await?;
    let after = match request.after.as_str() {
        "" => None,
        text => stream.parse_version("after", text, "a version or `none`")?,
    };
    if request.last && after.is_some() {
        return Err(ApiError::invalid(Reason::InvalidArgument, "after", &request.after, "none together with `last`"));
    }
    let ask = |leader| async {
        match leader {
            Leader::Local(group) => {
                let _place = session.reads().enter()?;
                let page = stream.page(session, &group, after, request.last).await?;
                session.cluster.metrics.topic_out(&request.topic, &page.events);
                Ok(page)
            }
            Leader::Remote(leader, mut client) => {
                let page = client.fetch_events(FetchEventsRequest { request: Some(request.clone()) }).await;
                page.map(Response::into_inner).map_err(|status| ApiError::from_peer(leader.node, &status))
            }
        }
    };
    session.cluster.ask_leader(&stream.partition, routing, deadline, Executed::No, ask).await
}

impl<'a> Stream<'a> {
    async fn find(session: &Session, topic: &str, key: &'a str) -> Result<Self, ApiError> {
        if key.is_empty() {
            return Err(ApiError::missing("key"));
        }
        let topic = session.cluster.topic(TopicName::parse(topic)?.as_str()).await?;
        if !topic.id.is_keyed() {
            let text = format!("topic {} isn't keyed, so it has no streams", topic.name);
            return Err(ApiError::new(Reason::TopicNotKeyed, text).with("topic", &topic.name));
        }
        let index = topic.id.partition_for_key(key.as_bytes(), topic.partition_count());
        Ok(Self { partition: Partition::of(&topic, index)?, key })
    }

    fn hash(&self) -> StreamKey {
        StreamKey::of(self.key.as_bytes())
    }

    fn parse_version(&self, field: &'static str, text: &str, expected: &str) -> Result<Option<Offset>, ApiError> {
        if text == NO_VERSION {
            return Ok(None);
        }
        let id =
            MessageId::parse(text).map_err(|_| ApiError::invalid(Reason::InvalidArgument, field, text, expected))?;
        if id.partition_id() == self.partition.id { Ok(Some(id.offset)) } else { Err(self.never_had(field, id)) }
    }

    fn never_had(&self, field: &str, version: MessageId) -> ApiError {
        let text =
            format!("{field}: stream {:?} of topic {} never had version {version}", self.key, self.partition.topic);
        ApiError::new(Reason::VersionNotFound, text).with("field", &field).with("value", &version)
    }

    fn event(&self, event: v1::Message, now_ms: u64) -> Result<New, ApiError> {
        if !event.ordering_key.is_empty() && event.ordering_key != self.key {
            let expected = "none, or the key of the stream";
            return Err(ApiError::invalid(Reason::InvalidArgument, "ordering_key", &event.ordering_key, expected));
        }
        if let Some(id) = &event.deduplication_id {
            let expected = "none in an append: `request_id` deduplicates it as a whole";
            return Err(ApiError::invalid(Reason::InvalidArgument, "deduplication_id", id, expected));
        }
        let record = convert::record(v1::Message { ordering_key: self.key.to_owned(), ..event }, now_ms)?;
        Ok(New { topic: self.partition.topic.to_string(), partition: None, record })
    }
}

impl Session {
    pub(crate) async fn handle_read_stream(
        &self,
        request: v1::ReadStreamRequest,
        deadline: Deadline,
    ) -> Result<v1::ReadStreamResponse, ApiError> {
        read(self, request, Routing::Forward, deadline).await
    }
}
