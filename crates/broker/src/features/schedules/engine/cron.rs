//! Parses cron expressions. The guide to schedules describes the dialect.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use quorate_model::Reason;

use crate::platform::error::ApiError;

const EXPRESSION_BYTES_MAX: usize = 200;

const FIELDS: [&str; 5] =
    ["minute (0 to 59)", "hour (0 to 23)", "day (1 to 31)", "month (1 to 12, or JAN)", "weekday (0 to 7, or MON)"];

pub(super) fn parse(expression: &str) -> Result<Cron, ApiError> {
    let invalid = |expected: &str| ApiError::invalid(Reason::InvalidArgument, "cron", expression, expected);
    if expression.len() > EXPRESSION_BYTES_MAX {
        return Err(invalid(&format!("at most {EXPRESSION_BYTES_MAX} bytes")).with("limit", &EXPRESSION_BYTES_MAX));
    }
    let fields = Vec::from_iter(expression.split_whitespace());
    if !expression.is_ascii() || !(fields.len() == 5 || matches!(fields[..], [name] if name.starts_with('@'))) {
        return Err(invalid(
            "five fields (minute, hour, day, month, weekday), such as `30 2 * * *`, or a name like `@daily`",
        ));
    }
    parse_fields(&fields).ok_or_else(|| {
        // The library's errors don't name the wrong field, so it is found by parsing each field alone.
        let is_wrong = |nth: &usize| {
            let alone = (0..FIELDS.len()).map(|at| fields.get(at).filter(|_| at == *nth).copied().unwrap_or("*"));
            fields.len() > 1 && parse_fields(&Vec::from_iter(alone)).is_none()
        };
        match (0..FIELDS.len()).find(is_wrong) {
            Some(nth) => invalid(&format!("a valid {}, not `{}`", FIELDS[nth], fields[nth])),
            None => invalid("five fields, or one of @hourly, @daily, @weekly, @monthly and @yearly"),
        }
    })
}

/// Whether an expression names times of day, which it does unless it matches every hour. An expression for every hour
/// keeps its rhythm when the clocks change for daylight saving time.
pub(super) fn has_times_of_day(cron: &Cron) -> bool {
    cron.pattern.hours.values().len() < 24
}

fn parse_fields(fields: &[&str]) -> Option<Cron> {
    let mut fields = Vec::from_iter(fields.iter().copied().map(without_steps_of_one));
    let cron = parser(FixedTimeRule::All).parse(&fields.join(" ")).ok()?;
    if has_times_of_day(&cron) {
        return Some(cron);
    }

    // The library keeps the rhythm through a change of the clocks only if the hour is `*`, and not for an equivalent
    // such as `0-23`.
    if let Some(hour) = fields.get_mut(1) {
        *hour = "*".to_owned();
    }
    parser(FixedTimeRule::NoWildcard).parse(&fields.join(" ")).ok()
}

fn parser(rule: FixedTimeRule) -> CronParser {
    // `sloppy_ranges` reads `5/15` as every 15 minutes from minute 5 on, as other schedulers do.
    let builder = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed).sloppy_ranges(true);
    builder.fixed_time_rule(rule).build()
}

/// Replaces `*/1` by `*`. The library would take it for a restricted day field, and run on the days of either field.
fn without_steps_of_one(field: &str) -> String {
    let is_wildcard = |item: &str| {
        item.split_once('/')
            .is_some_and(|(range, step)| matches!(range, "*" | "") && step.trim_start_matches('0') == "1")
    };
    Vec::from_iter(field.split(',').map(|item| if is_wildcard(item) { "*" } else { item })).join(",")
}
