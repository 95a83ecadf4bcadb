//! Converts times and durations to their protobuf types.

use std::time::Duration;

/// Converts a duration. One beyond the range of the protobuf type becomes the longest that fits.
pub fn wire_duration(duration: Duration) -> prost_types::Duration {
    duration.try_into().unwrap_or(prost_types::Duration { seconds: i64::MAX, nanos: 0 })
}

/// Converts milliseconds since 1970.
pub fn timestamp(ms: u64) -> prost_types::Timestamp {
    let prost_types::Duration { seconds, nanos } = wire_duration(Duration::from_millis(ms));
    prost_types::Timestamp { seconds, nanos }
}
