//! Formats durations for people.

use std::fmt;
use std::time::Duration;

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
