//! Parses cron expressions. The guide to schedules describes the dialect.
//!
//! A stored expression is parsed again by each later version, so an expression that was accepted must keep its meaning.

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{Cron, JobType};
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

/// Whether an expression names times of day, each of which runs once when the clocks change for daylight saving time.
/// Any other expression keeps its rhythm through the change.
pub(super) fn has_times_of_day(cron: &Cron) -> bool {
    cron.determine_job_type() == JobType::FixedTime
}

fn parse_fields(fields: &[&str]) -> Option<Cron> {
    // Under `NoWildcard`, an expression keeps its rhythm if its minute or its hour has a wildcard or a step. So
    // `*/15 0-23` keeps it, whereas `15 0-23` names 24 times of day.
    let is_hourly = match fields {
        [name] => name.eq_ignore_ascii_case("@hourly"),
        _ => matches!(fields, [_, "*" | "*/1" | "0-23", ..]),
    };
    let rule = if is_hourly { FixedTimeRule::NoWildcard } else { FixedTimeRule::All };

    // `sloppy_ranges` reads `5/15` as every 15 minutes from minute 5 on, as other schedulers do.
    let builder = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed).sloppy_ranges(true);
    builder.fixed_time_rule(rule).build().parse(&fields.join(" ")).ok()
}
