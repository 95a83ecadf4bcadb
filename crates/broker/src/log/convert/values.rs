//! Values that many requests contain: positions and durations.

use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_model::{Offset, Reason};
use quorate_proto::v1;
use quorate_proto::v1::position::Position as WirePosition;

use super::time_ms;
use crate::log::read::Start;
use crate::platform::error::ApiError;

/// Parses a log position; `field` names it in errors. A kind of position that this version doesn't know decodes as
/// empty. It is rejected, so that the operation can't act on the wrong position.
pub(crate) fn start(position: v1::Position, field: &str) -> Result<Start, ApiError> {
    Ok(match position.position {
        None => {
            let expected = "an offset, a time, earliest, latest or last";
            return Err(ApiError::invalid(Reason::InvalidPosition, field, "", expected));
        }
        Some(WirePosition::Earliest(_)) => Start::Earliest,
        Some(WirePosition::Latest(_)) => Start::Latest,
        Some(WirePosition::Offset(offset)) => Start::Offset(Offset::new(offset)),
        Some(WirePosition::Last(count)) => Start::Last(count),
        Some(WirePosition::Time(time)) => {
            Start::Time(time_ms(time, Reason::InvalidPosition, &format!("{field}.time"))?)
        }
    })
}

/// Where a read begins; a position that is absent or empty means the beginning of the log.
pub(crate) fn start_or_earliest(position: Option<v1::Position>, field: &str) -> Result<Start, ApiError> {
    let position = position.filter(|position| position.position.is_some());
    position.map_or(Ok(Start::Earliest), |position| start(position, field))
}

/// Parses a duration into milliseconds within `bounds`; `field` names it in errors.
pub fn duration_ms(duration: prost_types::Duration, field: &str, bounds: RangeInclusive<u64>) -> Result<u64, ApiError> {
    let parsed = non_negative(duration).and_then(|duration| u64::try_from(duration.as_millis()).ok());
    parsed.filter(|ms| bounds.contains(ms)).ok_or_else(|| {
        let value = format!("{} s {} ns", duration.seconds, duration.nanos);
        let minimum = Duration::from_millis(*bounds.start());
        let maximum = Duration::from_millis(*bounds.end());
        let expected = match (*bounds.start(), *bounds.end()) {
            (0, u64::MAX) => "a duration that isn't negative".to_owned(),
            (_, u64::MAX) => format!("a duration of at least {minimum:?}"),
            _ => format!("a duration from {minimum:?} to {maximum:?}"),
        };
        ApiError::invalid(Reason::InvalidArgument, field, &value, &expected)
    })
}

/// Converts a client's duration. `None` if it is negative; the library's conversion overflows for the lowest one.
pub(crate) fn non_negative(duration: prost_types::Duration) -> Option<Duration> {
    let duration = duration.normalized();
    Some(Duration::new(duration.seconds.try_into().ok()?, duration.nanos.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_out_of_range_is_rejected_with_its_field_name() {
        let seconds = |seconds| prost_types::Duration { seconds, nanos: 0 };
        assert_eq!(duration_ms(seconds(2), "wait", 0..=2_000).ok(), Some(2_000));
        for (wire, bounds) in [
            (seconds(3), 0..=2_000),
            (seconds(i64::MIN), 0..=u64::MAX),
            (seconds(-1), 0..=u64::MAX),
            (seconds(0), 1..=u64::MAX),
        ] {
            let refused = duration_ms(wire, "wait", bounds).expect_err("refused");
            assert!(refused.message().starts_with("wait:"), "{}", refused.message());
        }
    }
}
