//! [`EventOptions`]: how an event is stored.

use crate::Message;

/// Options for [`Bus::publish_event_with`](super::Bus::publish_event_with).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct EventOptions {
    deduplication_id: Option<String>,
    key: String,
}

impl EventOptions {
    /// Sets an id of 1 to 128 bytes, which makes it safe to publish the event again. Within the topic's window, ten
    /// minutes by default, the bus stores one event with this id and key, whatever its name.
    pub fn deduplication_id(self, id: impl Into<String>) -> Self {
        Self { deduplication_id: Some(id.into()), ..self }
    }

    /// Sets the ordering key. The events of a key are stored in one partition, in order. A service handles them in that
    /// order only if its subscription was created as an ordered one.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { key: key.into(), ..self }
    }

    pub(super) fn apply(self, message: Message) -> Message {
        Message { deduplication_id: self.deduplication_id, ..message.ordering_key(self.key) }
    }
}
