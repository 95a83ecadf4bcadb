//! Parses and formats durations, and formats times.

#![expect(clippy::disallowed_types, reason = "times are only formatted here; no clock is read")]

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::civil::DateTime;

use crate::limits::TIME_MS_MAX;

/// The longest duration that [`parse_duration`] accepts. Nodes store durations as 64-bit milliseconds, so every stored
/// setting can be written as text and read again.
pub const DURATION_MAX: Duration = Duration::from_millis(u64::MAX);

const SECOND_NS: u128 = 1_000_000_000;
const DAY_NS: u128 = 86_400 * SECOND_NS;

/// The spellings of each unit, and its length. A month has 30.44 days, and a year 365.25.
const UNITS: [(&[&str], u128); 10] = [
    (&["ns", "nsec", "nanos"], 1),
    (&["us", "µs", "usec"], 1_000),
    (&["ms", "msec", "millis"], 1_000_000),
    (&["s", "sec", "secs", "second", "seconds"], SECOND_NS),
    (&["m", "min", "mins", "minute", "minutes"], 60 * SECOND_NS),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600 * SECOND_NS),
    (&["d", "day", "days"], DAY_NS),
    (&["w", "wk", "wks", "week", "weeks"], 7 * DAY_NS),
    (&["M", "month", "months"], 3_044 * DAY_NS / 100),
    (&["y", "yr", "yrs", "year", "years"], 36_525 * DAY_NS / 100),
];

/// Parses a duration such as `30s`, `1.5h` or `1h 30m`. jiff's parser can't serve here: it refuses `1.5d` and terms in
/// any but descending order, and its days end long before [`DURATION_MAX`].
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut rest = text.trim();
    let mut nanos = 0_u128;
    loop {
        let number = take_while(&mut rest, |char| char.is_ascii_digit() || char == '.');
        let unit = take_while(&mut rest, char::is_alphabetic);
        nanos = nanos.saturating_add(term_nanos(number, unit)?);
        if nanos > DURATION_MAX.as_nanos() {
            return Err(format!("{text:?} is too long; the limit is 2^64 - 1 ms, about 584 million years"));
        }
        if rest.is_empty() {
            return Ok(Duration::from_nanos_u128(nanos));
        }
    }
}

/// Removes the leading characters that match, and the spaces after them.
fn take_while<'a>(rest: &mut &'a str, matches: fn(char) -> bool) -> &'a str {
    let taken = &rest[..rest.find(|char| !matches(char)).unwrap_or(rest.len())];
    *rest = rest[taken.len()..].trim_start();
    taken
}

/// The length of one term, or `u128::MAX` if it is longer. `number` consists of digits and points.
fn term_nanos(number: &str, unit: &str) -> Result<u128, String> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    if whole.is_empty() || fraction.is_empty() || fraction.contains('.') {
        return Err("expected a number and a unit, such as 30s or 1.5h".to_owned());
    }
    if unit.is_empty() {
        return Err(format!("time unit needed, for example {number}s or {number}ms"));
    }
    let Some(length) = UNITS.iter().find(|known| known.0.contains(&unit)).map(|known| known.1) else {
        return Err(format!("unknown time unit {unit:?}; the units are ns, us, ms, s, m, h, d, w, month and y"));
    };

    let times_length = |digits: &str| digits.parse::<u128>().ok()?.checked_mul(length);
    let scale = u32::try_from(fraction.len()).ok().and_then(|digits| 10_u128.checked_pow(digits));
    match (times_length(fraction), scale) {
        (Some(part), Some(scale)) if part.is_multiple_of(scale) => {
            Ok(times_length(whole).unwrap_or(u128::MAX).saturating_add(part / scale))
        }
        _ => Err(format!("{number}{unit} has too many decimal places; the smallest step is 1ns")),
    }
}

/// Formats a time in UTC, such as `2026-01-31T12:00:00Z`.
pub fn rfc3339_seconds(time: SystemTime) -> String {
    format!("{:.0}Z", in_utc(time))
}

/// Formats a time in UTC, such as `2026-01-31T12:00:00.000Z`.
pub fn rfc3339_millis(time: SystemTime) -> String {
    format!("{:.3}Z", in_utc(time))
}

/// The nearest time in the years 1970 to 9999, because a producer may set any time. jiff's `Timestamp` ends a day
/// before [`TIME_MS_MAX`].
fn in_utc(time: SystemTime) -> DateTime {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default().min(Duration::from_millis(TIME_MS_MAX));
    DateTime::constant(1970, 1, 1, 0, 0, 0, 0).saturating_add(since_epoch)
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
        const SHOWN: [(u64, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
        let whole = SHOWN.into_iter().find(|(length, _)| self.0 > 0 && self.0.is_multiple_of(*length));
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
        for wrong in ["", "30", "-1s", "1h 0", "1 parsec", "1é", "1.s", ".5s", "1.2.3s", "1h,", "0.5ns", "h"] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn days_months_and_years_have_fixed_lengths() {
        for (text, seconds) in
            [("1.5d", 129_600), ("7days", 604_800), ("30m 1w", 606_600), ("1month", 2_630_016), ("1y", 31_557_600)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        assert_eq!(parse_duration("2months 29days 2h 52m 48s"), parse_duration("90d"));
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
            "9999999999999999999999999999999999999999999d",
        ] {
            let error = parse_duration(text).expect_err(text);
            assert!(error.contains(text) && error.contains("584 million years"), "{error}");
        }
    }

    #[test]
    fn a_time_outside_the_years_1970_to_9999_is_shown_as_the_nearest_one_inside() {
        assert_eq!(rfc3339_millis(UNIX_EPOCH + Duration::from_millis(1_500)), "1970-01-01T00:00:01.500Z");
        assert_eq!(rfc3339_millis(UNIX_EPOCH + DURATION_MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(rfc3339_seconds(UNIX_EPOCH + DURATION_MAX), "9999-12-31T23:59:59Z");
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
