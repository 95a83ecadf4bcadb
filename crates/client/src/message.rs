//! What a producer sends ([`Message`]) and what a reader gets ([`ReceivedMessage`]).

use bytes::Bytes;
use quorate_types::{DeliveryOptions, MessageId, Offset, Reason, Record, TopicId};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::error::ClientError;
use crate::wire::{since_epoch_ms, system_time};

const DEDUPLICATION_ID_BYTES_MAX: usize = 128;

/// A message to publish.
///
/// ```
/// use quorate_client::Message;
/// let message = Message::new("a cup of tea").ordering_key("table-7").attribute("kind", "order");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    pub(crate) data: Bytes,
    pub(crate) ordering_key: Bytes,
    pub(crate) attributes: Vec<(String, String)>,
    pub(crate) partition: Option<u32>,
    pub(crate) options: DeliveryOptions,
    pub(crate) deduplication_id: Option<String>,
    /// The delay of the delivery. Like `expire_after`, it counts from when the message is passed to a publisher.
    pub(crate) deliver_after: Option<Duration>,
    pub(crate) expire_after: Option<Duration>,
}

impl Message {
    /// A message with this payload, at most the topic's `max_message_bytes`.
    #[must_use]
    pub fn new(data: impl Into<Bytes>) -> Self {
        Self { data: data.into(), ..Self::default() }
    }

    /// Messages with the same key go to the same partition, in the order in which one publisher accepted them. At most
    /// 1,024 bytes; empty: none.
    #[must_use]
    pub fn ordering_key(mut self, key: impl Into<String>) -> Self {
        self.ordering_key = Bytes::from(key.into());
        self
    }

    /// Adds an attribute. At most 100; keys 1 to 256 bytes and unique, values at most 1,024 bytes.
    #[must_use]
    pub fn attribute(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.attributes.push((key.into(), value.into()));
        self
    }

    /// Chooses the partition instead of leaving it to the ordering key or to the publisher.
    #[must_use]
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Sets an id of 1 to 128 bytes. Within the topic's window, by default ten minutes, another message with this id
    /// and the same ordering key isn't stored, whichever publisher sends it: it gets the offset of the first, and
    /// [`Published::duplicate`](crate::Published::duplicate). Without an ordering key or a partition, the id chooses
    /// the partition. For transactions use [`Transaction::with_id`](crate::Transaction::with_id) instead.
    #[must_use]
    pub fn deduplication_id(mut self, id: impl Into<String>) -> Self {
        self.deduplication_id = Some(id.into());
        self
    }

    /// Sets the priority, 0 to 9. Default 0. Of the messages of a partition that are ready, subscriptions deliver those
    /// with a higher priority first.
    #[must_use]
    pub fn priority(mut self, priority: u8) -> Self {
        self.options.priority = priority;
        self
    }

    /// Delays delivery by subscriptions until this time, by the clock of the partition's leader. At most the end of the
    /// year 9999.
    #[must_use]
    pub fn deliver_at(mut self, time: SystemTime) -> Self {
        self.options.deliver_at_ms = since_epoch_ms(time);
        self
    }

    /// Like [`deliver_at`](Self::deliver_at), relative to when the message is passed to a publisher, by this machine's
    /// clock.
    #[must_use]
    pub fn deliver_after(mut self, delay: Duration) -> Self {
        self.deliver_after = Some(delay);
        self
    }

    /// Sets the time from which subscriptions no longer deliver the message. At most the end of the year 9999.
    #[must_use]
    pub fn expire_at(mut self, time: SystemTime) -> Self {
        self.options.expire_at_ms = since_epoch_ms(time).max(1);
        self
    }

    /// Like [`expire_at`](Self::expire_at), relative to when the message is passed to a publisher, by this machine's
    /// clock.
    #[must_use]
    pub fn expire_after(mut self, time: Duration) -> Self {
        self.expire_after = Some(time);
        self
    }

    /// Checks the limits that hold in every topic, so that a mistake can be reported before the message is published.
    ///
    /// # Errors
    /// `INVALID_ORDERING_KEY`, `INVALID_ATTRIBUTE`, `TOO_MANY_ATTRIBUTES` or `INVALID_ARGUMENT`.
    pub fn validate(&self) -> Result<(), ClientError> {
        if let Some(bytes) = self.deduplication_id.as_ref().map(String::len)
            && !(1..=DEDUPLICATION_ID_BYTES_MAX).contains(&bytes)
        {
            let text = format!("deduplication_id has {bytes} bytes; it must have 1 to {DEDUPLICATION_ID_BYTES_MAX}");
            return Err(ClientError::known(Reason::InvalidArgument, text));
        }
        let record = Record::new(0, self.ordering_key.clone(), self.attributes.clone(), Bytes::new());
        let checked = Record { options: self.options, ..record }.validate(u64::MAX);
        checked.map_err(|error| ClientError::known(error.reason(), error.to_string()))
    }

    pub(crate) fn into_record(self, timestamp_ms: u64) -> Record {
        // Saturate on overflow: validation then rejects the time and names the field.
        let then = |time: Duration| timestamp_ms.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let options = DeliveryOptions {
            deliver_at_ms: self.deliver_after.map_or(self.options.deliver_at_ms, then),
            expire_at_ms: self.expire_after.map_or(self.options.expire_at_ms, then),
            ..self.options
        };
        let attributes = self.attributes;
        #[cfg(feature = "otel")]
        let attributes = crate::otel::with_trace(attributes);
        let record = Record::new(timestamp_ms, self.ordering_key, attributes, self.data);
        Record { options, ..record }
    }
}

/// A message as it is stored in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedMessage {
    /// Name of the topic.
    pub topic: Arc<str>,
    /// The message's id, which the cluster never uses again. Its `Display` is the opaque string of the public API.
    pub message_id: MessageId,
    /// Partition number, from 0.
    pub partition: u32,
    /// Position in the partition; strictly increasing, never reused.
    pub offset: u64,
    /// When the message was passed to its publisher, by that machine's clock, in ms since 1970.
    pub publish_time_ms: u64,
    /// The ordering key. Empty: none.
    pub ordering_key: Bytes,
    /// The attributes, sorted by key.
    pub attributes: Vec<(String, String)>,
    /// The priority, 0 to 9.
    pub priority: u8,
    /// The earliest delivery time, in ms since 1970; `None`: at once.
    pub deliver_at_ms: Option<u64>,
    /// The expiry time, in ms since 1970; `None`: never expires.
    pub expire_at_ms: Option<u64>,
    /// The payload.
    pub data: Bytes,
    /// The authenticated caller that published the message, such as `key:billing`. `None` in an open cluster.
    pub publisher_id: Option<Arc<str>>,
    /// The verified envelope, if a keyring has opened the message.
    pub envelope: Option<Box<Envelope>>,
}

/// The verified header of an end-to-end envelope.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Envelope {
    /// The key that encrypted the data. `None`: the data was only signed.
    pub key_id: Option<String>,
    /// The signer's name in the reader's keyring. `None`: the data wasn't signed.
    pub signer: Option<String>,
    /// The topic that the message was sealed for.
    pub topic: String,
}

impl ReceivedMessage {
    /// The value of an attribute; `None`: the message doesn't have it.
    #[must_use]
    pub fn attribute(&self, key: &str) -> Option<&str> {
        self.attributes.iter().find(|(known, _)| known == key).map(|(_, value)| value.as_str())
    }

    /// The ordering key as [`Message::ordering_key`] takes it. Empty: none.
    #[must_use]
    pub fn ordering_key(&self) -> &str {
        // The broker refuses keys that aren't UTF-8.
        std::str::from_utf8(&self.ordering_key).unwrap_or_default()
    }

    /// When the message was passed to its publisher, by that machine's clock. Pass it to
    /// [`Start::at`](crate::Start::at) to read from that time on.
    #[must_use]
    pub fn publish_time(&self) -> SystemTime {
        system_time(self.publish_time_ms)
    }

    /// As given to [`Message::deliver_at`]; `None`: deliverable at once.
    #[must_use]
    pub fn deliver_at(&self) -> Option<SystemTime> {
        self.deliver_at_ms.map(system_time)
    }

    /// As given to [`Message::expire_at`]; `None`: never.
    #[must_use]
    pub fn expire_at(&self) -> Option<SystemTime> {
        self.expire_at_ms.map(system_time)
    }

    /// The same message, to be published again: data, ordering key, attributes and priority.
    #[must_use]
    pub fn to_message(&self) -> Message {
        let data = self.data.clone();
        let ordering_key = self.ordering_key.clone();
        // The delivery and expiry times apply only to the original.
        let options = DeliveryOptions { priority: self.priority, ..DeliveryOptions::default() };
        Message { data, ordering_key, attributes: self.attributes.clone(), options, ..Message::default() }
    }

    pub(crate) fn new(name: &Arc<str>, topic: TopicId, partition: u32, offset: u64, record: Record) -> Self {
        Self {
            topic: Arc::clone(name),
            message_id: message_id(topic, partition, offset),
            partition,
            offset,
            publish_time_ms: record.timestamp_ms,
            ordering_key: record.ordering_key,
            attributes: record.attributes,
            priority: record.options.priority,
            deliver_at_ms: (record.options.deliver_at_ms > 0).then_some(record.options.deliver_at_ms),
            expire_at_ms: (record.options.expire_at_ms > 0).then_some(record.options.expire_at_ms),
            data: record.data,
            publisher_id: record.publisher,
            envelope: None,
        }
    }
}

pub(crate) fn message_id(topic: TopicId, partition: u32, offset: u64) -> MessageId {
    MessageId { topic, partition, offset: Offset::new(offset) }
}

#[cfg(test)]
#[path = "message_tests.rs"]
mod tests;
