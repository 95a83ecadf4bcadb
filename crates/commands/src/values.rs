//! Parses and formats command-line values: sizes, durations, times, positions and pairs.

use bytesize::ByteSize;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use quorate_client::Start;
use quorate_model::period::parse_duration;
use quorate_model::size::parse_size;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Parses the id of a node.
pub(crate) fn node_id(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a node's id, such as 3; `quorate node ls` lists the ids")
}

/// An optional limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit<T> {
    Unlimited,
    AtMost(T),
}

impl<T> Limit<T> {
    pub(crate) fn limit(self) -> Option<T> {
        match self {
            Limit::Unlimited => None,
            Limit::AtMost(limit) => Some(limit),
        }
    }
}

/// Parses a number of bytes, with or without a unit: `4096`, `64KiB`, `10GB`.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    parse_size(text).ok_or_else(|| "write a size such as 4096, 64KiB or 10GB".to_owned())
}

/// Returns a parser for a size from 1 to `maximum` bytes.
pub(crate) fn size_up_to<T: TryFrom<u64>>(maximum: u64) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| {
        let bytes = size(text)?;
        let fits = (1..=maximum).contains(&bytes).then(|| T::try_from(bytes).ok()).flatten();
        fits.ok_or_else(|| {
            format!("{text} is out of range: write a size from 1 to {}", ByteSize(maximum).display().iec())
        })
    }
}

/// Parses a retention limit on age: a duration such as `7d`, or `forever`.
pub(crate) fn age_limit(text: &str) -> Result<Limit<Duration>, String> {
    limit_or_forever(text, |text| parse_duration(text).map_err(|error| format!("{error}; write 7d, 12h or `forever`")))
}

/// Parses a retention limit on bytes: a size, or `forever`.
pub(crate) fn size_limit(text: &str) -> Result<Limit<u64>, String> {
    limit_or_forever(text, |text| size(text).map_err(|error| format!("{error}, or `forever`")))
}

/// Parses a retention limit on messages: a number, or `forever`.
pub(crate) fn count_limit(text: &str) -> Result<Limit<u64>, String> {
    limit_or_forever(text, |text| {
        text.parse().map_err(|_| "write a whole number such as 1000000, or `forever`".to_owned())
    })
}

/// Parses `forever`, or else a limit with the given parser. Refuses zero, which could mean both "keep nothing" and "no
/// limit".
fn limit_or_forever<T: Default + PartialEq>(
    text: &str,
    limit: impl Fn(&str) -> Result<T, String>,
) -> Result<Limit<T>, String> {
    match text {
        "forever" | "unlimited" => Ok(Limit::Unlimited),
        _ => Some(limit(text)?).filter(|limit| *limit != T::default()).map(Limit::AtMost).ok_or_else(|| {
            "a retention of 0 is ambiguous; write `forever` for no limit, or delete messages with `quorate message \
             purge`"
                .to_owned()
        }),
    }
}

/// Formats labels or attributes as `KEY=VALUE` pairs.
pub(crate) fn pairs(map: &BTreeMap<String, String>) -> String {
    map.iter().map(|(key, value)| format!("{key}={value:?}")).collect::<Vec<_>>().join(" ")
}

/// Parses a point in time: RFC 3339, or a relative time such as `2h ago`. A time with neither an offset nor a zone is
/// local.
pub(crate) fn time(text: &str) -> Result<SystemTime, String> {
    time_in(&TimeZone::system(), text)
}

/// Reads a time as [`time`] does, where local time is that of `zone`.
fn time_in(zone: &TimeZone, text: &str) -> Result<SystemTime, String> {
    if let Some(ago) = text.strip_suffix(" ago") {
        let ago = parse_duration(ago)?;
        return Ok(SystemTime::now().checked_sub(ago).unwrap_or(UNIX_EPOCH));
    }
    // Accept a space before the offset, as `date` prints it.
    let joined = text.rsplit_once(' ').filter(|(time, offset)| time.contains(':') && offset.starts_with(['+', '-']));
    let text = &joined.map_or_else(|| text.to_owned(), |(time, offset)| format!("{time}{offset}"));
    let local = |text: &str| zone.to_timestamp(text.parse::<DateTime>()?);
    // A time may name its zone, as in 2026-01-31T12:00[America/New_York]. Parsing that as a local time would ignore the
    // zone.
    let zoned = |text: &str| text.parse::<ZonedDateTime>().map(|time| time.timestamp());
    let time = text.parse::<Timestamp>().or_else(|_| if text.contains('[') { zoned(text) } else { local(text) });
    time.and_then(SystemTime::try_from)
        .map_err(|_| "write a time such as 2026-01-31T12:00:00Z, 2026-01-31 12:00 (local), or `2h ago`".to_owned())
}

/// Formats a time in the local zone, with its offset.
pub(crate) fn shown_time(since_epoch_ms: u64) -> String {
    let time = i64::try_from(since_epoch_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let Some(time) = time else { return format!("{since_epoch_ms} ms after 1970") };
    let zone = TimeZone::system();
    format!("{} {}", zone.to_datetime(time).strftime("%Y-%m-%d %H:%M:%S"), zone.to_offset(time))
}

/// Formats a time with milliseconds, as `--until` accepts it.
pub fn exact_time(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| ms.to_string(), |time| format!("{time:.3}"))
}

/// Parses a position in a topic: `earliest`, `latest`, an offset or a time.
pub(crate) fn position(text: &str) -> Result<Start, String> {
    match text {
        "earliest" => Ok(Start::Earliest),
        "latest" => Ok(Start::Latest),
        _ => match text.parse() {
            Ok(offset) => Ok(Start::Offset(offset)),
            Err(_) => time(text)
                .map(|time| Start::Time(milliseconds(time)))
                .map_err(|error| format!("{error}; or `earliest`, `latest` or an offset")),
        },
    }
}

/// Parses a time as [`time`] does, and returns it in milliseconds since 1970.
pub(crate) fn time_ms(text: &str) -> Result<u64, String> {
    time(text).map(milliseconds)
}

fn milliseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Splits `KEY=VALUE` at the first equals sign.
pub(crate) fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Formats a count with its noun, in the plural unless the count is 1.
pub fn counted(count: impl Into<u64> + Display + Copy, noun: &str) -> String {
    format!("{count} {noun}{}", if count.into() == 1 { "" } else { "s" })
}

/// Formats a count with one of two texts, where the plural changes more than the end of a noun.
pub(crate) fn counted_as(count: u64, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_with_and_without_units() {
        let sizes = [("0", 0), ("4096", 4096), ("64KiB", 65_536), ("10GB", 10_000_000_000), ("1.5 MiB", 1_572_864)];
        for (text, bytes) in sizes {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for wrong in ["", "-1", "many", "10 parsecs", "1KiB2"] {
            assert!(size(wrong).is_err_and(|error| error.contains("64KiB")), "{wrong}");
        }
        assert_eq!(size_up_to::<u32>(1024)("1KiB"), Ok(1024));
        assert_eq!(
            size_up_to::<u32>(1024)("1025"),
            Err("1025 is out of range: write a size from 1 to 1.0 KiB".to_owned())
        );
        assert!(size_up_to::<u32>(u64::MAX)("5GiB").is_err(), "more than the type holds");
    }

    #[test]
    fn age_size_and_count_limits_can_be_set_to_unlimited() {
        assert_eq!(age_limit("7d"), Ok(Limit::AtMost(Duration::from_secs(604_800))));
        assert_eq!(size_limit("10GiB"), Ok(Limit::AtMost(10 << 30)));
        assert_eq!(count_limit("1000"), Ok(Limit::AtMost(1000)));
        assert_eq!(age_limit("forever"), Ok(Limit::Unlimited));
        assert_eq!(size_limit("forever"), Ok(Limit::Unlimited));
        assert_eq!(count_limit("unlimited"), Ok(Limit::Unlimited));
        for refused in [age_limit("soon").map(|_| ()), size_limit("big").map(|_| ()), count_limit("7d").map(|_| ())] {
            assert!(refused.is_err_and(|error| error.contains("forever")));
        }
    }

    #[test]
    fn a_start_position_parses_from_a_keyword_an_offset_or_a_time() {
        assert_eq!(position("earliest"), Ok(Start::Earliest));
        assert_eq!(position("17"), Ok(Start::Offset(17)));
        assert_eq!(position("1970-01-01T00:00:01Z"), Ok(Start::Time(1000)));
        assert_eq!(position("1970-01-01T01:00:01+01:00"), Ok(Start::Time(1000)), "an offset from UTC counts");
        assert_eq!(position("1970-01-01 05:30:01 +05:30"), Ok(Start::Time(1000)), "with a space before it, too");
        assert!(matches!(position("1h ago"), Ok(Start::Time(_))));
        for wrong in ["", "-1", "yesterday", "18446744073709551616", "2026-13-01T00:00:00Z", "1x ago"] {
            assert!(position(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_time_without_an_offset_or_a_zone_is_local() {
        let india = TimeZone::posix("IST-5:30").expect("a zone");
        for text in ["2026-01-31 12:00", "2026-01-31T12:00:00", "2026-01-31 12:00:00.000"] {
            assert_eq!(time_in(&india, text), time("2026-01-31T06:30:00Z"), "{text}");
        }
        assert_eq!(time_in(&india, "2026-01-31"), time("2026-01-30T18:30:00Z"));
        assert_eq!(time_in(&india, "2026-01-31T12:00[-05:00]"), time("2026-01-31T17:00:00Z"));
        let new_york = time_in(&india, "2026-01-31T12:00[America/New_York]");
        // Refused where the system doesn't know the zones.
        assert!(new_york.is_err() || new_york == time("2026-01-31T17:00:00Z"), "{new_york:?}");
        assert!(time_in(&india, "2026-01-31T12:00[Mars/Olympus_Mons]").is_err());
    }

    #[test]
    fn only_a_count_of_one_gets_the_singular() {
        assert_eq!([0_u64, 1, 2].map(|count| counted(count, "node")), ["0 nodes", "1 node", "2 nodes"]);
        assert_eq!([0, 1, 2].map(|count| counted_as(count, "entry", "entries")), ["0 entries", "1 entry", "2 entries"]);
    }

    #[test]
    fn a_key_value_argument_is_split_at_the_first_equals_sign() {
        assert_eq!(pair("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert!(pair("a").is_err());
    }
}
