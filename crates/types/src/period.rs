//! Parses and formats durations, and formats times.

#![expect(clippy::disallowed_types, reason = "times are only formatted here; no clock is read")]

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::DurationError;

use crate::limits::TIME_MS_MAX;

/// The longest duration that [`parse_duration`] accepts. Nodes store durations as 64-bit milliseconds, so every stored
/// setting can be written as text and read again.
pub const DURATION_MAX: Duration = Duration::from_millis(u64::MAX);

/// Parses a duration such as `30s`, `1.5h` or `1h 30m`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const LIMIT: &str = "the limit is 2^64 - 1 ms, about 584 million years";

    // `humantime` panics if the sum of several terms is exactly 2^64 seconds, so the sum is checked first.
    let terms = text.as_bytes().chunk_by(|last, next| !last.is_ascii_alphabetic() || next.is_ascii_alphabetic());
    let lengths = terms.filter_map(|term| humantime::parse_duration(str::from_utf8(term).ok()?).ok());
    if lengths.fold(Duration::ZERO, Duration::saturating_add) > DURATION_MAX {
        return Err(format!("{text:?} is too long; {LIMIT}"));
    }

    humantime::parse_duration(text).map_err(|error| match error {
        DurationError::NumberOverflow => format!("{text:?} has too many digits for its unit; {LIMIT}"),
        other => other.to_string(),
    })
}

/// Formats a time in UTC, such as `2026-01-31T12:00:00Z`.
pub fn rfc3339_seconds(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(representable(time)).to_string()
}

/// Formats a time in UTC, such as `2026-01-31T12:00:00.000Z`.
pub fn rfc3339_millis(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(representable(time)).to_string()
}

/// The nearest time in the years 1970 to 9999, outside of which `humantime` panics. A producer may set any time.
fn representable(time: SystemTime) -> SystemTime {
    time.clamp(UNIX_EPOCH, UNIX_EPOCH + Duration::from_millis(TIME_MS_MAX))
}

/// Formats a duration as the command line accepts it, such as `90d` or `1h 30m`. The largest unit is the day, because
/// months and years have no fixed length.
pub fn duration_text(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let nanos = u64::from(duration.subsec_nanos());
    let parts = [
        (seconds / 86_400, "d"),
        (seconds / 3_600 % 24, "h"),
        (seconds / 60 % 60, "m"),
        (seconds % 60, "s"),
        (nanos / 1_000_000, "ms"),
        (nanos / 1_000 % 1_000, "us"),
        (nanos % 1_000, "ns"),
    ];
    let parts: Vec<_> = parts.iter().filter(|part| part.0 > 0).map(|(count, unit)| format!("{count}{unit}")).collect();
    if parts.is_empty() { "0s".to_owned() } else { parts.join(" ") }
}

/// A duration in milliseconds. Shown in the largest unit that needs no fraction, such as `12 h` or `1500 ms`.
pub struct Period(pub u64);

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [(u64, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
        let whole = UNITS.into_iter().find(|(length, _)| self.0 > 0 && self.0.is_multiple_of(*length));
        let (length, unit) = whole.unwrap_or((1, "ms"));
        write!(f, "{} {unit}", self.0 / length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_may_have_several_terms_and_fractions() {
        for (text, ms) in
            [("0", 0), ("1.5h", 5_400_000), ("1h30m", 5_400_000), (" 1 s 2000µs ", 1_002), ("1000ms", 1_000)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for wrong in ["", "30", "-1s", "1h 0", "1 parsec", "1é"] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_longest_duration_that_a_node_stores_is_read_back() {
        assert_eq!(parse_duration(&duration_text(DURATION_MAX)), Ok(DURATION_MAX));
    }

    #[test]
    fn a_huge_duration_is_refused_with_its_value_and_the_limit() {
        for text in [
            "18446744073709551615s 1000ms",
            "18446744073709551615s1000000µs",
            "9223372036854775807s 9223372036854775808s 1000ms x",
            "18446744073709551s 616ms",
            "99999999999999999999999d",
        ] {
            let error = parse_duration(text).expect_err(text);
            assert!(error.contains(text) && error.contains("584 million years"), "{error}");
        }
    }

    #[test]
    fn a_time_outside_the_years_1970_to_9999_is_shown_as_the_nearest_one_inside() {
        assert_eq!(rfc3339_millis(UNIX_EPOCH + Duration::from_millis(1_500)), "1970-01-01T00:00:01.500Z");
        assert_eq!(rfc3339_millis(UNIX_EPOCH + DURATION_MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(rfc3339_seconds(UNIX_EPOCH - Duration::from_secs(1)), "1970-01-01T00:00:00Z");
    }

    #[test]
    fn a_duration_is_written_without_months_or_years() {
        let shown = [0, 1_500, 5_400_000, 90 * 86_400_000, 400 * 86_400_000 + 1_000];
        let shown = shown.map(|ms| duration_text(Duration::from_millis(ms)));
        assert_eq!(shown, ["0s", "1s 500ms", "1h 30m", "90d", "400d 1s"]);
    }

    #[test]
    fn a_duration_is_displayed_in_the_largest_unit_that_divides_it() {
        let shown = [0, 999, 1_500, 46_800_000, 60_000, 172_800_000].map(|ms| Period(ms).to_string());
        assert_eq!(shown, ["0 ms", "999 ms", "1500 ms", "13 h", "1 min", "2 d"]);
    }
}
