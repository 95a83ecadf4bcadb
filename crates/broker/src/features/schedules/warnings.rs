//! Warns of timings that are valid, but probably don't mean what their user intended.

use quorate_model::meta::schedules::Timing;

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
            long_steps.chain(day_step_of_one(&texts)).collect()
        }
        Timing::Interval(interval_ms) | Timing::IntervalFrom { interval_ms, .. } => {
            Vec::from_iter(calendar_interval(interval_ms / 1_000))
        }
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

/// The warning for an expression such as `0 9 */1 * MON`, which other schedulers run only on Mondays. Here `*/1` counts
/// as a restriction, and a day needs to match only one of two restricted day fields, so the expression runs daily.
fn day_step_of_one(fields: &[&str]) -> Option<String> {
    let &[_, _, day, _, weekday] = fields else { return None };
    let is_step_of_one = |field: &str| {
        let parts = field.split_once('/');
        parts.is_some_and(|(range, step)| matches!(range, "*" | "?" | "") && step.trim_start_matches('0') == "1")
    };
    let (step, other) = if is_step_of_one(day) { (day, weekday) } else { (weekday, day) };

    let is_other_unrestricted = is_step_of_one(other) || matches!(other.split(',').next(), Some("*" | "?"));
    let must_both_match = weekday.starts_with('+');
    if !is_step_of_one(step) || is_other_unrestricted || must_both_match {
        return None;
    }
    Some(format!(
        "`{step}` makes every day match, because a day needs to match only one of the two day fields; you probably \
         meant `*` instead, which leaves the choice of days to `{other}`"
    ))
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
            (cron("0 9 */1 * MON"), "every day", "`MON`"),
            (cron("0 9 15 * */1"), "every day", "`15`"),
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
    fn a_step_of_one_has_no_warning_where_it_acts_like_a_wildcard() {
        for expression in ["0 9 */1 * *", "0 9 ? * */1", "0 9 */1 * */1", "0 9 */1 * +MON", "*/1 */1 1 */1 MON"] {
            assert!(of(&cron(expression)).is_empty(), "{expression}");
        }
    }

    #[test]
    fn steps_within_their_fields_and_plain_intervals_have_no_warning() {
        for timing in [cron("*/60 */24 */31 */12 */7"), cron("@monthly"), every("30d"), every("1s")] {
            assert!(of(&timing).is_empty(), "{timing:?}");
        }
    }
}
