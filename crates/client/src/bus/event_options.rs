//! [`EventOptions`]: how an event is stored.

use crate::Message;

/// Options for [`Bus::publish_event_with`](super::Bus::publish_event_with).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct EventOptions {
    deduplication_id: Option<String>,
    key: String,
    attributes: Vec<(String, String)>,
}

impl EventOptions {
    /// Sets an id of 1 to 128 bytes, which makes it safe to publish the event again. Within the topic's window, ten
    /// minutes by default, the bus stores one event with this name, id and key.
    pub fn deduplication_id(self, id: impl Into<String>) -> Self {
        Self { deduplication_id: Some(id.into()), ..self }
    }

    /// Sets the ordering key. Each service handles the events of one name and key one at a time, in order.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { key: key.into(), ..self }
    }

    /// Adds an attribute, which the handler finds in [`MessageCall::attributes`](super::MessageCall::attributes). The
    /// keys `task`, `event` and `quorate.*` are reserved.
    pub fn attribute(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.attributes.push((key.into(), value.into()));
        self
    }

    pub(super) fn apply(self, message: Message) -> Message {
        Message {
            deduplication_id: self.deduplication_id,
            attributes: self.attributes,
            ..message.ordering_key(self.key)
        }
    }
}
