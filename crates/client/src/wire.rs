//! Request ids, and conversions of times and messages to and from protobuf.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(crate) use quorate_proto::time::{timestamp, wire_duration};
use quorate_proto::v1 as pb;
use quorate_types::Record;

/// Generates a random id by which the broker recognises a retried request.
pub(crate) fn request_id() -> String {
    format!("{:016x}{:016x}", fastrand::u64(..), fastrand::u64(..))
}

/// Converts a duration from protobuf. The broker never sends a negative one.
pub(crate) fn duration(wire: prost_types::Duration) -> Duration {
    Duration::try_from(wire).unwrap_or_default()
}

/// Converts a time to milliseconds since 1970; 0 for an earlier time.
pub(crate) fn since_epoch_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Converts milliseconds since 1970 to a time. Returns the epoch if `SystemTime` can't represent it.
pub(crate) fn system_time(since_epoch_ms: u64) -> SystemTime {
    UNIX_EPOCH.checked_add(Duration::from_millis(since_epoch_ms)).unwrap_or(UNIX_EPOCH)
}

/// Converts a record to the protobuf message of RPCs that take no record batch.
pub(crate) fn wire_message(record: &Record, deduplication_id: Option<String>) -> pb::Message {
    let options = &record.options;
    let time = |ms: u64| (ms > 0).then(|| timestamp(ms));
    pb::Message {
        data: record.data.clone(),
        attributes: record.attributes.iter().cloned().collect(),
        ordering_key: String::from_utf8_lossy(&record.ordering_key).into_owned(),
        priority: options.priority.into(),
        deliver_at: time(options.deliver_at_ms),
        expire_at: time(options.expire_at_ms),
        deduplication_id,
    }
}
