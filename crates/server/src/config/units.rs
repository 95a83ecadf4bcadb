//! Parses and formats sizes and durations with units, such as `64MiB` and `15min`.

use std::time::Duration;

use quorate_model::period::{duration_text, parse_duration};
use quorate_model::size::parse_size;

/// The unit of an integer setting, determined by the suffix of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    /// A plain count, such as of connections, requests or nodes.
    Count,
    /// A size; a number without a unit is in bytes.
    Bytes,
    /// Bytes in each second; a number without a unit is in bytes.
    BytesPerSecond,
    /// A time; a number without a unit is in milliseconds.
    Milliseconds,
}

impl Unit {
    /// The unit of the key called `name`.
    pub(super) fn of(name: &str) -> Self {
        if name.ends_with("_bytes_per_second") {
            Self::BytesPerSecond
        } else if name.ends_with("_bytes") || name.ends_with("_bytes_per_day") {
            Self::Bytes
        } else if name.ends_with("_ms") {
            Self::Milliseconds
        } else {
            Self::Count
        }
    }

    /// Reads a number with or without a unit.
    pub(super) fn parse(self, text: &str) -> Option<u64> {
        let text = text.trim();
        if let Ok(number) = text.parse() {
            return Some(number);
        }
        match self {
            Self::Count => None,
            Self::Bytes => parse_size(text),
            Self::BytesPerSecond => parse_size(text.strip_suffix("/s").unwrap_or(text)),
            Self::Milliseconds => {
                let time = parse_duration(text).ok()?;
                // Reject fractions of a millisecond instead of silently truncating them.
                time.subsec_nanos().is_multiple_of(1_000_000).then(|| u64::try_from(time.as_millis()).ok())?
            }
        }
    }

    /// Writes a number with the largest unit that needs no fraction.
    pub(super) fn format(self, number: u64) -> String {
        match self {
            Self::Count => number.to_string(),
            _ if number == 0 => "0".to_owned(),
            Self::Bytes => size(number),
            Self::BytesPerSecond => format!("{}/s", size(number)),
            Self::Milliseconds => duration_text(Duration::from_millis(number)),
        }
    }

    /// Describes the range from `min` to `max`, for error messages.
    pub(super) fn range(self, min: u64, max: u64) -> String {
        let what = match self {
            Self::Count => "a whole number",
            Self::Bytes | Self::BytesPerSecond => "a size",
            Self::Milliseconds => "a time",
        };
        format!("{what} from {} to {}", self.format(min), self.format(max))
    }

    /// Describes how a number without a unit is interpreted, for error messages.
    pub(super) fn of_plain_numbers(self) -> &'static str {
        match self {
            Self::Count => "",
            Self::Bytes | Self::BytesPerSecond => "; a number without a unit is in bytes",
            Self::Milliseconds => "; a number without a unit is in milliseconds",
        }
    }
}

fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(bits, _)| bytes.trailing_zeros() >= *bits) {
        Some((bits, unit)) => format!("{}{unit}", bytes >> bits),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_parse_with_and_without_units() {
        let cases = [
            (Unit::Bytes, "603979776", Some(603_979_776)),
            (Unit::Bytes, "576MiB", Some(576 << 20)),
            (Unit::Bytes, " 576 mib ", Some(576 << 20)),
            (Unit::Bytes, "576\u{a0}MiB", Some(576 << 20)),
            (Unit::Bytes, "1.5GiB", Some(1536 << 20)),
            (Unit::Bytes, "1GB", Some(1_000_000_000)),
            (Unit::Bytes, "15min", None),
            (Unit::Bytes, "MiB", None),
            (Unit::Bytes, "-1MiB", None),
            (Unit::Bytes, "64MiB/s", None),
            (Unit::BytesPerSecond, "64MiB/s", Some(64 << 20)),
            (Unit::BytesPerSecond, "64 MiB", Some(64 << 20)),
            (Unit::Milliseconds, "900000", Some(900_000)),
            (Unit::Milliseconds, "15min", Some(900_000)),
            (Unit::Milliseconds, "1h 30m", Some(5_400_000)),
            (Unit::Milliseconds, "500ms", Some(500)),
            (Unit::Milliseconds, "500us", None),
            (Unit::Milliseconds, "64MiB", None),
            (Unit::Milliseconds, "100years", Some(3_155_760_000_000)),
            (Unit::Milliseconds, "18446744073709551615s 1000ms", None),
            (Unit::Count, "10", Some(10)),
            (Unit::Count, "10k", None),
        ];
        for (unit, text, number) in cases {
            assert_eq!(unit.parse(text), number, "{unit:?} {text:?}");
        }
    }

    #[test]
    fn formatted_values_parse_back() {
        for unit in [Unit::Count, Unit::Bytes, Unit::BytesPerSecond, Unit::Milliseconds] {
            for number in [0, 1, 999, 1_000, 1_024, 900_000, 603_979_776, 604_800_000, 68_719_476_736] {
                let text = unit.format(number);
                assert_eq!(unit.parse(&text), Some(number), "{unit:?} {text:?}");
            }
        }
        assert_eq!(Unit::Bytes.format(576 << 20), "576MiB");
        assert_eq!(Unit::Milliseconds.format(900_000), "15m");
    }
}
