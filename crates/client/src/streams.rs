//! [`Streams`]: event sourcing. A stream is the messages of one ordering key in a keyed topic.

#[cfg(feature = "json")]
mod aggregate;
mod delete;
mod projection;
#[cfg(feature = "json")]
mod round_trip;
mod version;

#[cfg(feature = "json")]
pub use aggregate::Aggregate;
pub use projection::Projection;
pub use version::{Expected, Version};

use std::sync::Arc;

use quorate_proto::v1 as pb;
use quorate_proto::v1::stream_service_client::StreamServiceClient;
use quorate_types::{Executed, Reason};

use crate::ANSWER_BYTES_MAX;
use crate::call::call_leader;
use crate::client::Client;
use crate::error::ClientError;
use crate::message::{Message, ReceivedMessage};
use crate::retry::Deadline;
use crate::routing::TopicRef;
use crate::subscriber::received;
use crate::wire::{request_id, wire_message};

/// The streams of a [keyed](crate::Topics::create_keyed) topic; from [`Client::streams`]. Cheap to clone.
///
/// ```no_run
/// # use quorate_client::{Client, ClientError, Message, Version};
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// let accounts = client.streams("accounts");
/// let version = accounts.append("a-17", Version::NONE, [Message::new("opened")]).await?;
/// accounts.append("a-17", version, [Message::new("deposited 5")]).await?;
/// let (events, version) = accounts.read("a-17", Version::NONE).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Streams {
    client: Client,
    topic: Arc<str>,
    #[cfg(feature = "envelope")]
    keys: Option<(crate::Sealer, crate::Opener)>,
}

/// Consecutive events of a stream.
struct Page {
    /// The events, oldest first, without deleted messages.
    events: Vec<ReceivedMessage>,
    /// The stream's version after these events.
    version: Version,
    /// Whether more events follow that version.
    more: bool,
    /// Whether retention may have removed events before these.
    trimmed: bool,
}

impl Streams {
    pub(crate) fn new(client: Client, topic: String) -> Self {
        Self {
            client,
            topic: topic.into(),
            #[cfg(feature = "envelope")]
            keys: None,
        }
    }

    /// Seals the events and snapshots that are appended, and opens those that are read. An event that can't be opened
    /// fails the read. Each argument can be a [`Keyring`](crate::Keyring). With the feature `envelope`.
    #[cfg(feature = "envelope")]
    #[must_use]
    pub fn keyring(self, sealer: impl Into<crate::Sealer>, opener: impl Into<crate::Opener>) -> Self {
        Self { keys: Some((sealer.into(), opener.into())), ..self }
    }

    /// Appends events, all or none, if the stream has the expected version. Returns the new version. Retries never
    /// append twice.
    ///
    /// # Errors
    /// `VERSION_MISMATCH` if another writer appended first: [`ClientError::current_version`] returns the stream's
    /// version. `VERSION_NOT_FOUND`, `TOPIC_NOT_KEYED`, `MESSAGE_TOO_LARGE`, …
    pub async fn append(
        &self,
        key: &str,
        expected: impl Into<Expected>,
        events: impl IntoIterator<Item = Message>,
    ) -> Result<Version, ClientError> {
        #[cfg(feature = "envelope")]
        let events = {
            let mut events: Vec<Message> = events.into_iter().collect();
            if let Some((sealer, _)) = &self.keys {
                for event in &mut events {
                    event.data = sealer.seal_bytes(&self.topic, &event.data).await?;
                }
            }
            events
        };

        let span = self.client.router().spans.send(&self.topic);
        let wire = |mut event: Message| {
            span.inject(&mut event.attributes);
            let id = event.deduplication_id.take();
            wire_message(&event.into_record(self.client.now_ms()), id)
        };
        let request = pb::AppendToStreamRequest {
            topic: self.topic.to_string(),
            key: key.to_owned(),
            expected_version: expected.into().to_string(),
            events: events.into_iter().map(wire).collect(),
            request_id: request_id(),
            // Nodes of 0.5.0 refuse a delay beyond the retention only if asked to.
            refuse_long_delays: true,
        };

        let answered =
            call_leader(self.client.router(), "AppendToStream", self.partition(key), self.deadline(), |channel| {
                let request = request.clone();
                Box::pin(async move { StreamServiceClient::new(channel).append_to_stream(request).await })
            });
        match span.end(answered.await.into_result()) {
            // An attempt with a lost response didn't succeed, or the broker would have recognised the request id. It
            // can't succeed later, because the stream's version has changed.
            Err(error) if error.is(Reason::VersionMismatch) => Err(error.with_executed(Executed::No)),
            response => response?.version.parse(),
        }
    }

    /// Reads all events after a version, and returns them with the stream's version.
    ///
    /// # Errors
    /// `VERSION_NOT_FOUND`, `TOPIC_NOT_FOUND`, `TOPIC_NOT_KEYED`. `OFFSET_OUT_OF_RANGE` if retention may have removed
    /// events after `after`; with [`Version::NONE`] it returns the remaining events instead.
    pub async fn read(&self, key: &str, after: Version) -> Result<(Vec<ReceivedMessage>, Version), ClientError> {
        let mut events = Vec::new();
        let collect = |event| {
            events.push(event);
            Ok::<(), ClientError>(())
        };
        let version = self.for_each(key, after, collect).await?;
        Ok((events, version))
    }

    /// Like [`read`](Self::read) for streams of any length: holds one page in memory at a time.
    ///
    /// # Errors
    /// As [`read`](Self::read), or the first error of `each`.
    pub async fn for_each<E: From<ClientError>>(
        &self,
        key: &str,
        after: Version,
        each: impl FnMut(ReceivedMessage) -> Result<(), E>,
    ) -> Result<Version, E> {
        self.visit(key, after, after == Version::NONE, each).await
    }

    /// Calls `each` for every event after `after`. With `may_lack_start`, it is no error if retention has removed the
    /// earliest events.
    async fn visit<E: From<ClientError>>(
        &self,
        key: &str,
        mut after: Version,
        mut may_lack_start: bool,
        mut each: impl FnMut(ReceivedMessage) -> Result<(), E>,
    ) -> Result<Version, E> {
        loop {
            let page = self.page(key, after, false).await?;
            if page.trimmed && !may_lack_start {
                return Err(self.trimmed(key, after).into());
            }
            may_lack_start = false;
            page.events.into_iter().try_for_each(&mut each)?;
            after = page.version;
            if !page.more {
                return Ok(after);
            }
        }
    }

    /// Reads the next page of events after a version. Returns them, the version after them, and whether more follow.
    ///
    /// # Errors
    /// As [`read`](Self::read), but also `OFFSET_OUT_OF_RANGE` after [`Version::NONE`], so that no event is missed.
    pub async fn read_page(
        &self,
        key: &str,
        after: Version,
    ) -> Result<(Vec<ReceivedMessage>, Version, bool), ClientError> {
        let page = self.page(key, after, false).await?;
        if page.trimmed {
            return Err(self.trimmed(key, after));
        }
        Ok((page.events, page.version, page.more))
    }

    fn trimmed(&self, key: &str, after: Version) -> ClientError {
        let topic = &self.topic;
        let text =
            format!("the retention of topic {topic} may have removed events of stream {key:?} after version {after}");
        ClientError::known(Reason::OffsetOutOfRange, text)
    }

    /// Reads the newest event and the stream's version. The event is `None` if the stream is empty or the event was
    /// deleted.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn last(&self, key: &str) -> Result<(Option<ReceivedMessage>, Version), ClientError> {
        let mut page = self.page(key, Version::NONE, true).await?;
        Ok((page.events.pop(), page.version))
    }

    async fn page(&self, key: &str, after: Version, last: bool) -> Result<Page, ClientError> {
        let request = pb::ReadStreamRequest {
            topic: self.topic.to_string(),
            key: key.to_owned(),
            after: after.to_string(),
            last,
        };
        let answered =
            call_leader(self.client.router(), "ReadStream", self.partition(key), self.deadline(), |channel| {
                let request = request.clone();
                let client = StreamServiceClient::new(channel);
                Box::pin(async move { client.max_decoding_message_size(ANSWER_BYTES_MAX).read_stream(request).await })
            });
        let pb::ReadStreamResponse { events, version, more, trimmed } = answered.await.into_result()?;
        let mut messages = Vec::with_capacity(events.len());
        for event in events {
            let event = received(&self.topic, event)?;
            #[cfg(feature = "envelope")]
            let event = match &self.keys {
                Some((_, opener)) => opener.open(&event).await?,
                None => event,
            };
            messages.push(event);
        }
        Ok(Page { events: messages, version: version.parse()?, more, trimmed })
    }

    fn partition(&self, key: &str) -> Option<(TopicRef, u32)> {
        self.client.partition_of(&self.topic, key)
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(self.client.router().retry().total)
    }
}

impl Client {
    /// Returns a key's partition according to the client's cluster map.
    pub(crate) fn partition_of(&self, topic: &Arc<str>, key: &str) -> Option<(TopicRef, u32)> {
        let view = self.router().view_with(topic);
        let topic = TopicRef { name: Arc::clone(topic), id: view.topic(topic)?.id };
        let partition = topic.id.partition_for_key(key.as_bytes(), view.partition_count(&topic)?.max(1));
        Some((topic, partition))
    }
}
