//! One message as stored in the log.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::{
    ATTRIBUTE_KEY_BYTES_MAX, ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX, MESSAGE_BYTES_CAP, ORDERING_KEY_BYTES_MAX,
    PRIORITY_MAX, TIME_MS_MAX,
};
use crate::period::Period;
use crate::reason::Reason;

/// One message. Its offset is not part of it: the partition assigns one when the batch is appended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// When the producer created the message, in milliseconds since 1970, by the producer's clock.
    pub timestamp_ms: u64,
    /// Messages with the same key keep their order. UTF-8; empty: no key.
    pub ordering_key: Bytes,
    /// The message's attributes, sorted by key. Keys are unique.
    pub attributes: Vec<(String, String)>,
    /// The message's priority, delivery time and expiry.
    pub options: DeliveryOptions,
    /// The payload, opaque to the broker.
    pub data: Bytes,
    /// The authenticated caller that published the message. Only the broker sets it.
    pub publisher: Option<Arc<str>>,
}

/// A producer's options for delivery to subscriptions. They don't affect readers of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryOptions {
    /// 0 to [`PRIORITY_MAX`]. Ready messages of a higher priority are delivered first.
    pub priority: u8,
    /// Earliest delivery time, in ms since 1970; 0: at once.
    pub deliver_at_ms: u64,
    /// Expiry time, in ms since 1970; 0: never.
    pub expire_at_ms: u64,
}

impl DeliveryOptions {
    /// Whether the message is delivered out of log order, because it has a priority or a delivery time.
    pub fn needs_lane(&self) -> bool {
        self.priority > 0 || self.deliver_at_ms > 0
    }

    pub(crate) fn check(&self) -> Result<(), RecordError> {
        let Self { priority, deliver_at_ms, expire_at_ms } = *self;
        if priority > PRIORITY_MAX {
            return Err(RecordError::PriorityTooHigh { priority: u64::from(priority) });
        }
        if deliver_at_ms > TIME_MS_MAX {
            return Err(RecordError::DeliverAtTooLate { time_ms: deliver_at_ms });
        }
        if expire_at_ms > TIME_MS_MAX {
            return Err(RecordError::ExpireAtTooLate { time_ms: expire_at_ms });
        }
        if expire_at_ms > 0 && expire_at_ms <= deliver_at_ms {
            return Err(RecordError::ExpiresBeforeDelivery { deliver_at_ms, expire_at_ms });
        }
        Ok(())
    }
}

/// The attribute of a dead letter that names the topic to which a redrive publishes it.
const SOURCE_TOPIC: &str = "quorate.source_topic";
/// The name to which the source topic attribute is renamed when the broker can't trust its value.
pub(crate) const CLAIMED_SOURCE_TOPIC: &str = "quorate.claimed_source_topic";
/// The attribute that addresses a redriven copy of a dead letter. Its value is `TOPIC/SUBSCRIPTION`.
pub const REDRIVEN_TO: &str = "quorate.redriven_to";

impl Record {
    /// The topic to which a redrive would publish this message.
    pub fn source_topic(&self) -> Option<&str> {
        self.attributes.iter().find(|(name, _)| is_source_topic(name)).map(|(_, value)| value.as_str())
    }

    /// Renames the attribute with the source topic, so that a redrive needs an explicit destination.
    pub fn distrust_source_topic(&mut self) {
        let Some(topic) = self.source_topic().map(str::to_owned) else { return };
        self.attributes.retain(|(name, _)| name != SOURCE_TOPIC && name != CLAIMED_SOURCE_TOPIC);
        self.attributes.push((CLAIMED_SOURCE_TOPIC.to_owned(), topic));
        self.attributes.sort();
    }

    /// Removes [`REDRIVEN_TO`], which only a redrive may set: it hides a message from all other subscriptions. Returns
    /// whether the record had it.
    pub fn remove_address(&mut self) -> bool {
        let position = self.attributes.iter().position(|(name, _)| name == REDRIVEN_TO);
        position.map(|position| self.attributes.remove(position)).is_some()
    }

    /// An estimate of the memory that the decoded record takes besides its data.
    pub fn overhead_bytes(&self) -> usize {
        /// Estimated memory overhead of one attribute: two strings with their allocations, in a list or a map.
        const ATTRIBUTE_BYTES: usize = 96;
        let attributes = self.attributes.iter().map(|(name, value)| ATTRIBUTE_BYTES + name.len() + value.len());
        size_of::<Self>() + self.ordering_key.len() + attributes.sum::<usize>()
    }

    /// Creates a record, and sorts its attributes by key.
    pub fn new(
        timestamp_ms: u64,
        ordering_key: impl Into<Bytes>,
        attributes: impl IntoIterator<Item = (String, String)>,
        data: impl Into<Bytes>,
    ) -> Record {
        let mut attributes: Vec<_> = attributes.into_iter().collect();
        attributes.sort();
        Record { timestamp_ms, ordering_key: ordering_key.into(), attributes, data: data.into(), ..Record::default() }
    }

    /// Checks the record against all limits, including the topic's message size limit.
    pub fn validate(&self, message_bytes_max: u64) -> Result<(), RecordError> {
        check_data(&self.data, message_bytes_max)?;
        check_key(&self.ordering_key)?;
        self.options.check()?;
        check_attribute_count(self.attributes.len())?;
        let mut previous = None;
        for (key, value) in &self.attributes {
            check_attribute(previous, key, value)?;
            previous = Some(key);
        }
        Ok(())
    }
}

/// Checks the data size against the topic's limit and the global cap.
pub(crate) fn check_data(data: &[u8], message_bytes_max: u64) -> Result<(), RecordError> {
    let limit = message_bytes_max.min(MESSAGE_BYTES_CAP);
    let bytes = data.len() as u64;
    if bytes > limit {
        return Err(RecordError::DataTooLarge { bytes, limit });
    }
    Ok(())
}

pub(crate) fn check_key(key: &[u8]) -> Result<(), RecordError> {
    if key.len() > ORDERING_KEY_BYTES_MAX {
        return Err(RecordError::OrderingKeyTooLong { bytes: key.len() as u64 });
    }
    // The public API carries the key as a string, so a non-UTF-8 key could be stored but never delivered.
    if std::str::from_utf8(key).is_err() {
        return Err(RecordError::OrderingKeyNotText);
    }
    Ok(())
}

pub(crate) fn check_attribute_count(count: usize) -> Result<(), RecordError> {
    if count > ATTRIBUTES_MAX {
        return Err(RecordError::TooManyAttributes { count: count as u64 });
    }
    Ok(())
}

/// Validates one attribute, and checks that its key sorts after `previous`.
pub(crate) fn check_attribute(previous: Option<&String>, key: &String, value: &str) -> Result<(), RecordError> {
    if key.is_empty() {
        return Err(RecordError::AttributeKeyEmpty);
    }
    if key.len() > ATTRIBUTE_KEY_BYTES_MAX {
        return Err(RecordError::AttributeKeyTooLong { bytes: key.len() as u64 });
    }
    if value.len() > ATTRIBUTE_VALUE_BYTES_MAX {
        return Err(RecordError::AttributeValueTooLong { key: key.clone(), bytes: value.len() as u64 });
    }
    match previous {
        Some(previous) if previous == key => Err(RecordError::AttributeTwice { key: key.clone() }),
        Some(previous) if previous > key => Err(RecordError::AttributesUnsorted { key: key.clone() }),
        _ => Ok(()),
    }
}

/// Why a record is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RecordError {
    /// The payload is over the topic's limit.
    #[error("data has {bytes} bytes, the limit is {limit}")]
    DataTooLarge {
        /// Size given.
        bytes: u64,
        /// Size allowed.
        limit: u64,
    },
    /// The ordering key is too long.
    #[error("ordering_key has {bytes} bytes, the limit is {ORDERING_KEY_BYTES_MAX}")]
    OrderingKeyTooLong {
        /// Length given.
        bytes: u64,
    },
    /// The ordering key isn't UTF-8.
    #[error("ordering_key is not UTF-8")]
    OrderingKeyNotText,
    /// Too many attributes.
    #[error("attributes has {count} entries, the limit is {ATTRIBUTES_MAX}")]
    TooManyAttributes {
        /// Number given.
        count: u64,
    },
    /// An attribute without a key.
    #[error("attributes has an empty key; a key needs 1 to {ATTRIBUTE_KEY_BYTES_MAX} bytes")]
    AttributeKeyEmpty,
    /// An attribute's key is too long.
    #[error("attributes has a key of {bytes} bytes, the limit is {ATTRIBUTE_KEY_BYTES_MAX}")]
    AttributeKeyTooLong {
        /// Length given.
        bytes: u64,
    },
    /// An attribute's value is too long.
    #[error("attributes[{key:?}] has {bytes} bytes, the limit is {ATTRIBUTE_VALUE_BYTES_MAX}")]
    AttributeValueTooLong {
        /// The attribute.
        key: String,
        /// Length given.
        bytes: u64,
    },
    /// The same key twice.
    #[error("attributes holds the key {key:?} twice")]
    AttributeTwice {
        /// The key.
        key: String,
    },
    /// Attributes out of order.
    #[error("attributes are not sorted by key at {key:?}")]
    AttributesUnsorted {
        /// The key that is out of order.
        key: String,
    },
    /// The priority is above [`PRIORITY_MAX`].
    #[error("priority is {priority}, the limit is {PRIORITY_MAX}")]
    PriorityTooHigh {
        /// The priority given.
        priority: u64,
    },
    /// The delivery time is after the year 9999.
    #[error("deliver_at ({time_ms} ms after 1970) is after the year 9999")]
    DeliverAtTooLate {
        /// The time given.
        time_ms: u64,
    },
    /// The expiry time is after the year 9999.
    #[error("expire_at ({time_ms} ms after 1970) is after the year 9999")]
    ExpireAtTooLate {
        /// The time given.
        time_ms: u64,
    },
    /// The message would expire before it could be delivered.
    #[error(
        "expire_at is {} before deliver_at, and must be after it",
        Period(deliver_at_ms.saturating_sub(*expire_at_ms))
    )]
    ExpiresBeforeDelivery {
        /// The earliest delivery time.
        deliver_at_ms: u64,
        /// The expiry time.
        expire_at_ms: u64,
    },
}

impl RecordError {
    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        match self {
            RecordError::DataTooLarge { .. } => Reason::MessageTooLarge,
            RecordError::OrderingKeyTooLong { .. } | RecordError::OrderingKeyNotText => Reason::InvalidOrderingKey,
            RecordError::TooManyAttributes { .. } => Reason::TooManyAttributes,
            RecordError::AttributeKeyEmpty
            | RecordError::AttributeKeyTooLong { .. }
            | RecordError::AttributeValueTooLong { .. }
            | RecordError::AttributeTwice { .. }
            | RecordError::AttributesUnsorted { .. } => Reason::InvalidAttribute,
            RecordError::PriorityTooHigh { .. }
            | RecordError::DeliverAtTooLate { .. }
            | RecordError::ExpireAtTooLate { .. }
            | RecordError::ExpiresBeforeDelivery { .. } => Reason::InvalidArgument,
        }
    }

    /// Machine-readable error details, such as the field, its value and its limit.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        let (field, value, limit) = match self {
            RecordError::DataTooLarge { bytes, limit } => ("data", Some(*bytes), Some(*limit)),
            RecordError::OrderingKeyTooLong { bytes } => {
                ("ordering_key", Some(*bytes), Some(ORDERING_KEY_BYTES_MAX as u64))
            }
            RecordError::OrderingKeyNotText => ("ordering_key", None, None),
            RecordError::TooManyAttributes { count } => ("attributes", Some(*count), Some(ATTRIBUTES_MAX as u64)),
            RecordError::AttributeKeyEmpty => ("attributes.key", Some(0), Some(ATTRIBUTE_KEY_BYTES_MAX as u64)),
            RecordError::AttributeKeyTooLong { bytes } => {
                ("attributes.key", Some(*bytes), Some(ATTRIBUTE_KEY_BYTES_MAX as u64))
            }
            RecordError::AttributeValueTooLong { bytes, .. } => {
                ("attributes.value", Some(*bytes), Some(ATTRIBUTE_VALUE_BYTES_MAX as u64))
            }
            RecordError::AttributeTwice { .. } | RecordError::AttributesUnsorted { .. } => ("attributes", None, None),
            RecordError::PriorityTooHigh { priority } => ("priority", Some(*priority), Some(u64::from(PRIORITY_MAX))),
            RecordError::DeliverAtTooLate { time_ms } => ("deliver_at", Some(*time_ms), Some(TIME_MS_MAX)),
            RecordError::ExpireAtTooLate { time_ms } => ("expire_at", Some(*time_ms), Some(TIME_MS_MAX)),
            RecordError::ExpiresBeforeDelivery { expire_at_ms, .. } => ("expire_at", Some(*expire_at_ms), None),
        };
        let mut facts = vec![("field", field.to_owned())];
        facts.extend(value.map(|v| ("value", v.to_string())));
        facts.extend(limit.map(|l| ("limit", l.to_string())));
        facts
    }
}

/// Whether an attribute names the source topic of a dead letter.
pub(crate) fn is_source_topic(name: &str) -> bool {
    name == SOURCE_TOPIC
}
