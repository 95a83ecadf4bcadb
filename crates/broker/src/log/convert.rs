//! Converts between protobuf types and model types. Invalid input is rejected here, with an error that names the field.

pub(crate) mod mask;
pub mod packing;
pub mod paging;
pub(crate) mod positions;
mod values;

use std::time::Duration;

use bytes::Bytes;
use prost_types::Timestamp;
use quorate_filter::FilterError;
use quorate_model::{DeliveryOptions, MessageId, Offset, PartitionId, Reason, Record};
pub use quorate_proto::time::timestamp;
use quorate_proto::v1;

use super::read::Consistency;
use crate::platform::error::ApiError;

pub use self::values::duration_ms;
pub(crate) use self::values::non_negative;
pub(crate) use self::values::{start, start_or_earliest};

/// Converts a message of a unary publish to a record with the timestamp `now_ms`.
pub fn record(message: v1::Message, now_ms: u64) -> Result<Record, ApiError> {
    let invalid = |field| move |time: Timestamp| time_ms(time, Reason::InvalidArgument, field);
    let deliver_at_ms = message.deliver_at.map(invalid("deliver_at")).transpose()?;
    let expire_at_ms = message.expire_at.map(invalid("expire_at")).transpose()?;
    let options = DeliveryOptions {
        // A priority that doesn't fit into a byte becomes 255, which is above the limit too, and is refused later.
        priority: u8::try_from(message.priority).unwrap_or(u8::MAX),
        deliver_at_ms: deliver_at_ms.unwrap_or(0),
        expire_at_ms: expire_at_ms.map_or(0, |ms| ms.max(1)),
    };
    let record = Record::new(now_ms, Bytes::from(message.ordering_key), message.attributes, message.data);
    Ok(Record { options, ..record })
}

/// Converts a record to the message that readers receive.
pub(crate) fn received_message(
    topic: &str,
    partition: PartitionId,
    offset: Offset,
    record: Record,
) -> v1::ReceivedMessage {
    let time = |ms: u64| (ms > 0).then(|| timestamp(ms));
    v1::ReceivedMessage {
        message: Some(v1::Message {
            data: record.data,
            attributes: record.attributes.into_iter().collect(),
            // Keys are validated as UTF-8 when they are published.
            ordering_key: String::from_utf8_lossy(&record.ordering_key).into_owned(),
            priority: record.options.priority.into(),
            deliver_at: time(record.options.deliver_at_ms),
            expire_at: time(record.options.expire_at_ms),
            deduplication_id: None,
        }),
        message_id: message_id(partition, offset),
        topic: topic.to_owned(),
        partition: partition.index,
        offset: offset.get(),
        publish_time: Some(timestamp(record.timestamp_ms)),
        publisher_id: record.publisher.as_deref().unwrap_or_default().to_owned(),
    }
}

pub(crate) fn message_id(partition: PartitionId, offset: Offset) -> String {
    MessageId::new(partition, offset).to_string()
}

/// Parses the consistency level of a read.
pub(crate) fn consistency(wire: i32) -> Result<Consistency, ApiError> {
    match v1::Consistency::try_from(wire) {
        Ok(v1::Consistency::Unspecified | v1::Consistency::Leader) => Ok(Consistency::Leader),
        Ok(v1::Consistency::Local) => Ok(Consistency::Local),
        Err(_) => {
            let expected = "a consistency that this version knows: LEADER or LOCAL";
            Err(ApiError::invalid(Reason::InvalidArgument, "consistency", &wire, expected))
        }
    }
}

/// Converts a time to milliseconds since 1970. Rounds up, so that it selects no record earlier than the time.
pub fn time_ms(time: Timestamp, reason: Reason, field: &str) -> Result<u64, ApiError> {
    let malformed = || {
        let value = format!("{} s {} ns", time.seconds, time.nanos);
        let expected = "a time from 1970 on, with nanoseconds from 0 to 999999999";
        ApiError::invalid(reason, field, &value, expected)
    };
    let seconds = u64::try_from(time.seconds).map_err(|_| malformed())?;
    let nanos = u64::try_from(time.nanos).ok().filter(|nanos| *nanos < 1_000_000_000).ok_or_else(malformed)?;
    seconds.checked_mul(1_000).and_then(|ms| ms.checked_add(nanos.div_ceil(1_000_000))).ok_or_else(malformed)
}

/// Converts milliseconds to the value of a protobuf field, which is always present.
#[must_use]
pub fn wire_duration(ms: u64) -> Option<prost_types::Duration> {
    Some(quorate_proto::time::wire_duration(Duration::from_millis(ms)))
}

/// Parses an etag into a version; an empty etag matches any version. `field` names it in errors.
pub(crate) fn etag(text: &str, field: &str) -> Result<Option<u64>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|_| {
        ApiError::invalid(Reason::InvalidArgument, field, text, "an etag as an earlier answer gave it, or none")
    })
}

impl From<FilterError> for ApiError {
    fn from(error: FilterError) -> Self {
        Self::new(Reason::InvalidFilter, error.to_string()).with_all(error.metadata())
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::position::Position as WirePosition;

    use super::*;
    use crate::log::read::Start;

    fn at(seconds: i64, nanos: i32) -> Result<Start, ApiError> {
        let position = WirePosition::Time(Timestamp { seconds, nanos });
        start(v1::Position { position: Some(position) }, "start")
    }

    #[test]
    fn a_time_is_rounded_up_to_the_millisecond() {
        assert_eq!(at(1, 0).ok(), Some(Start::Time(1_000)));
        assert_eq!(at(1, 1).ok(), Some(Start::Time(1_001)));
        assert_eq!(at(1, 999_999_999).ok(), Some(Start::Time(2_000)));
    }

    #[test]
    fn a_malformed_timestamp_is_rejected_with_its_field_name() {
        for (seconds, nanos) in [(-1, 0), (0, -1), (0, 1_000_000_000), (i64::MAX, 0)] {
            let refused = at(seconds, nanos).expect_err("refused");
            assert_eq!(refused.reason(), Reason::InvalidPosition, "{seconds} {nanos}");
        }
    }
}
