//! Finds ambiguous timings, which are valid but probably don't mean what their user intended. A new one is refused. A
//! stored one keeps its meaning, and gets a warning.

use quorate_model::Reason;
use quorate_model::meta::schedules::Timing;

use crate::platform::error::ApiError;

const DAY_SECONDS: u64 = 86_400;
const INTERVAL_SECONDS_MAX: u64 = 366 * DAY_SECONDS;

/// The lengths that the command line and `apply` give to `1month` and `1year`: 30.44 and 365.25 days.
const MONTH_SECONDS: u64 = 2_630_016;
const YEAR_SECONDS: u64 = 31_557_600;

/// A field of a cron expression.
struct Field {
    name: &'static str,
    /// The number of values that the field can have.
    size: u64,
    /// How often the field's first value comes round, as text for a warning.
    cycle: &'static str,
    /// The unit of the field's steps: as the suffix of an interval, and in `unit_seconds` as a length.
    unit: &'static str,
    unit_seconds: u64,
}

const FIELDS: [Field; 5] = [
    Field { name: "minute", size: 60, cycle: "every 60 minutes", unit: "m", unit_seconds: 60 },
    Field { name: "hour", size: 24, cycle: "every 24 hours", unit: "h", unit_seconds: 3_600 },
    Field { name: "day", size: 31, cycle: "once a month", unit: "d", unit_seconds: DAY_SECONDS },
    Field { name: "month", size: 12, cycle: "once a year", unit: "M", unit_seconds: MONTH_SECONDS },
    Field { name: "weekday", size: 7, cycle: "once a week", unit: "d", unit_seconds: DAY_SECONDS },
];

pub(super) fn of(timing: &Timing) -> Vec<String> {
    match timing {
        Timing::Cron { expression, .. } => {
            let texts = Vec::from_iter(expression.split_whitespace());
            let fields = texts.iter().zip(&FIELDS);
            let long_steps = fields.filter_map(|(text, field)| text.split(',').find_map(|item| long_step(item, field)));
            long_steps.chain(day_step(&texts)).collect()
        }
        Timing::Interval(interval_ms) | Timing::IntervalFrom { interval_ms, .. } => {
            Vec::from_iter(calendar_interval(interval_ms / 1_000))
        }
    }
}

/// The error for an ambiguous timing.
pub(super) fn refusal(timing: &Timing) -> Option<ApiError> {
    let warnings = of(timing);
    if warnings.is_empty() {
        return None;
    }
    let refuse = |field: &str, value: &str| {
        let text = format!("{field}: {value:?} is ambiguous: {}", warnings.join("; "));
        ApiError::new(Reason::InvalidArgument, text).with("field", &field).with("value", &value)
    };
    Some(match timing {
        Timing::Cron { expression, .. } => refuse("cron", expression),
        Timing::Interval(interval_ms) | Timing::IntervalFrom { interval_ms, .. } => {
            refuse("interval", &format!("{}s", interval_ms / 1_000))
        }
    })
}

/// Whether two timings have the same expression or interval, whatever their zones and starts are.
pub(super) fn has_same_rhythm(one: &Timing, other: &Timing) -> bool {
    match (one, other) {
        (Timing::Cron { expression: one, .. }, Timing::Cron { expression: other, .. }) => one == other,
        (
            Timing::Interval(one) | Timing::IntervalFrom { interval_ms: one, .. },
            Timing::Interval(other) | Timing::IntervalFrom { interval_ms: other, .. },
        ) => one == other,
        _ => false,
    }
}

/// The warning for an item such as `*/90` in the minute field. A step starts again with each cycle of its field, so a
/// step that is longer than the field matches only once in a cycle.
fn long_step(item: &str, field: &Field) -> Option<String> {
    let Field { name, size, cycle, unit, unit_seconds } = *field;
    let (_, step) = item.split_once('/')?;
    let step = step.parse::<u64>().ok().filter(|step| *step > size)?;
    let advice = if step.saturating_mul(unit_seconds) <= INTERVAL_SECONDS_MAX {
        format!("you probably meant the interval `{step}{unit}` instead of a cron expression")
    } else {
        "an interval is no alternative, because it can be at most 366 days".to_owned()
    };
    Some(format!("the step of `{item}` is longer than the {name} field, so it matches {cycle}; {advice}"))
}

/// The warning for an expression such as `0 9 */1 * MON`. In Debian's cron, a day must match both day fields if one of
/// them begins with `*`. Here a step counts as a restriction, and a day needs to match only one of two restricted
/// fields, so that expression runs daily instead of weekly.
fn day_step(fields: &[&str]) -> Option<String> {
    let &[minute, hour, day, month, weekday] = fields else { return None };
    let is_unrestricted = |field: &str| matches!(field.split(',').next(), Some("*" | "?"));
    let must_both_match = weekday.starts_with('+');
    if is_unrestricted(day) || is_unrestricted(weekday) || must_both_match {
        return None;
    }

    let with_days = |day: &str, weekday: &str| format!("`{minute} {hour} {day} {month} {weekday}`");
    let is_step_of_one = |field: &str| wildcard_step(field).is_some_and(|step| step.trim_start_matches('0') == "1");
    let daily = |step: &str, meant: String| {
        let why = "because a day needs to match only one of the two day fields";
        Some(format!("`{step}` makes every day match, {why}; you probably meant {meant}"))
    };
    match (is_step_of_one(day), is_step_of_one(weekday)) {
        (true, true) => None,
        (true, false) => daily(day, with_days("*", weekday)),
        (false, true) => daily(weekday, with_days(day, "*")),
        (false, false) => {
            wildcard_step(day).or(wildcard_step(weekday))?;
            let days = wildcard_step(day).map_or_else(|| day.to_owned(), |step| format!("1-31/{step}"));
            let weekdays = wildcard_step(weekday).map_or_else(|| weekday.to_owned(), |step| format!("0-6/{step}"));
            Some(format!(
                "schedulers disagree on whether a day must match both day fields; you probably meant {}, where it \
                 must, or else {}, where one is enough",
                with_days(day, &format!("+{weekdays}")),
                with_days(&days, &weekdays)
            ))
        }
    }
}

/// The text after the slash in a field such as `*/2`.
fn wildcard_step(field: &str) -> Option<&str> {
    field.split_once('/').filter(|parts| matches!(parts.0, "*" | "?" | "")).map(|parts| parts.1)
}

fn calendar_interval(seconds: u64) -> Option<String> {
    let meant = |expression: &str| format!("you probably meant the cron expression `{expression}`");
    let advice = match (seconds / MONTH_SECONDS, seconds % MONTH_SECONDS) {
        _ if seconds == YEAR_SECONDS => meant("0 0 1 1 *"),
        (1, 0) => meant("0 0 1 * *"),
        (months @ 2.., 0) if 12 % months == 0 => meant(&format!("0 0 1 */{months} *")),
        (2.., 0) => "a cron expression can list the months, as in `0 0 1 JAN,JUN *`".to_owned(),
        _ => return None,
    };
    let days = seconds as f64 / DAY_SECONDS as f64;
    Some(format!(
        "an interval doesn't follow the calendar: this one is {days:.2} days, so its day and hour drift; {advice}"
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn cron(expression: &str) -> Timing {
        Timing::Cron { expression: expression.to_owned(), zone: "UTC".to_owned() }
    }

    fn every(interval: &str) -> Timing {
        Timing::Interval(quorate_model::period::parse_duration(interval).unwrap().as_secs() * 1_000)
    }

    #[test]
    fn a_warning_has_the_real_interval_and_the_timing_that_was_probably_meant() {
        for (timing, real, meant) in [
            (cron("*/90 * * * *"), "every 60 minutes", "`90m`"),
            (cron("0 1,2/48 * * *"), "every 24 hours", "`48h`"),
            (cron("0 0 */45 * *"), "once a month", "`45d`"),
            (cron("0 0 1 */18 *"), "once a year", "366 days"),
            (cron("0 0 * * */14"), "once a week", "`14d`"),
            (cron("0 9 */1 * MON"), "every day", "`0 9 * * MON`"),
            (cron("0 9 15 * */1"), "every day", "`0 9 15 * *`"),
            (cron("0 9 */2 * MON"), "`0 9 1-31/2 * MON`", "`0 9 */2 * +MON`"),
            (cron("0 9 15 * */2"), "`0 9 15 * 0-6/2`", "`0 9 15 * +0-6/2`"),
            (every("1month"), "30.44 days", "`0 0 1 * *`"),
            (every("3months"), "91.32 days", "`0 0 1 */3 *`"),
            (every("5months"), "152.20 days", "list the months"),
            (every("1year"), "365.25 days", "`0 0 1 1 *`"),
        ] {
            let warnings = of(&timing);
            assert!(matches!(&warnings[..], [text] if text.contains(real) && text.contains(meant)), "{warnings:?}");
        }
    }

    #[test]
    fn the_expressions_that_a_refusal_suggests_are_accepted() {
        for expression in ["0 9 */1 * MON", "0 9 15 * */1", "0 9 */2 * MON", "0 9 15 * */2", "0 9 */2 * */3"] {
            let warning = of(&cron(expression)).concat();
            let suggested = Vec::from_iter(warning.split('`').filter(|text| text.starts_with("0 9 ")));
            assert!(!suggested.is_empty(), "{warning}");
            for timing in suggested.into_iter().map(cron) {
                assert!(refusal(&timing).is_none() && super::super::engine::Times::of(&timing).is_ok(), "{timing:?}");
            }
        }
    }

    #[test]
    fn a_step_of_one_has_no_warning_where_it_acts_like_a_wildcard() {
        for expression in ["0 9 */1 * *", "0 9 ? * */1", "0 9 */1 * */1", "0 9 */1 * +MON", "*/1 */1 1 */1 MON"] {
            assert!(of(&cron(expression)).is_empty(), "{expression}");
        }
    }

    #[test]
    fn steps_within_their_fields_and_plain_intervals_have_no_warning() {
        for timing in [cron("*/60 */24 */31 */12 *"), cron("0 0 * * */7"), cron("@monthly"), every("30d"), every("1s")]
        {
            assert!(of(&timing).is_empty(), "{timing:?}");
        }
    }
}
