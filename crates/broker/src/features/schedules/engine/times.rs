//! [`Times`]: the occurrences of a schedule, and those of them that are due.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use quorate_model::Reason;
use quorate_model::meta::schedules::{Missed, Timing};

use crate::platform::error::ApiError;

/// An occurrence that is later than this shows downtime. A failover or a restart takes less.
pub(crate) const LATE_AFTER_MS: u64 = 60_000;

/// The most missed occurrences of a cron expression that one step counts.
const COUNTED_MAX: usize = 1_000;

const EXPRESSION_BYTES_MAX: usize = 200;
const ZONE_BYTES_MAX: usize = 64;

const FIELDS: [&str; 5] =
    ["minute (0 to 59)", "hour (0 to 23)", "day (1 to 31)", "month (1 to 12, or JAN)", "weekday (0 to 7, or MON)"];

/// The times of a schedule's occurrences, in ms since 1970.
pub(crate) enum Times {
    Cron(Box<Cron>, TimeZone),
    Interval(u64),
}

/// The occurrences that one step handles.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Due {
    /// Those to publish, the oldest first.
    pub(crate) published: Vec<u64>,
    /// The number of those to leave out.
    pub(crate) missed: u64,
    /// The last of all.
    pub(crate) through_ms: u64,
}

impl Times {
    pub(crate) fn of(timing: &Timing) -> Result<Self, ApiError> {
        match timing {
            Timing::Cron { expression, zone } => Ok(Self::Cron(Box::new(cron(expression)?), time_zone(zone)?)),
            // Only an import can have a shorter interval.
            Timing::Interval(ms) => Ok(Self::Interval((*ms).max(1_000))),
        }
    }

    /// The first occurrence after a time.
    pub(crate) fn after(&self, time_ms: u64) -> Option<u64> {
        match self {
            Self::Interval(ms) => (time_ms / ms).checked_add(1)?.checked_mul(*ms),
            Self::Cron(cron, zone) => {
                let start = Timestamp::from_second(i64::try_from(time_ms / 1_000).ok()?).ok()?;
                let next = cron.find_next_occurrence(&start.to_zoned_datetime(zone.clone()), false).ok()?;
                u64::try_from(next.timestamp().as_millisecond()).ok().filter(|next_ms| *next_ms > time_ms)
            }
        }
    }

    /// Whether there is an occurrence in each leap year at least. Without one, a search would go on for millennia, up
    /// to the library's last year, 4999. So this searches only the last two leap years.
    pub(crate) fn recurs(&self) -> bool {
        const YEAR_4992_MS: u64 = 95_365_123_200_000;
        self.all_after(YEAR_4992_MS).nth(1).is_some()
    }

    /// All occurrences after a time.
    pub(crate) fn all_after(&self, time_ms: u64) -> impl Iterator<Item = u64> {
        let mut last_ms = time_ms;
        std::iter::from_fn(move || self.after(last_ms).inspect(|next_ms| last_ms = *next_ms))
    }

    /// Decides on the occurrences after `through_ms`. `None`: none is due. After long downtime, more are due at once.
    pub(crate) fn due(&self, mut through_ms: u64, now_ms: u64, policy: Missed) -> Option<Due> {
        let is_late = |planned_ms: u64| now_ms - planned_ms > LATE_AFTER_MS;
        let first_ms = self.after(through_ms).filter(|first_ms| *first_ms <= now_ms)?;
        let kept = match policy {
            _ if !is_late(first_ms) => COUNTED_MAX,
            Missed::Latest | Missed::Skip => 1,
            Missed::All(limit) => limit.clamp(1, quorate_model::limits::MISSED_OCCURRENCES_MAX) as usize,
        };
        let mut missed = 0;
        if let Self::Interval(ms) = self {
            missed = (now_ms / ms - through_ms / ms).saturating_sub(kept as u64);
            through_ms += missed * ms;
        }
        // With three more occurrences of an expression, the next step still finds a late one first.
        let most = COUNTED_MAX + kept + 2;
        let mut times = Vec::from_iter(self.all_after(through_ms).take_while(|it| *it <= now_ms).take(most));
        if times.len() == most {
            return Some(Due { published: Vec::new(), missed: COUNTED_MAX as u64, through_ms: times[COUNTED_MAX - 1] });
        }
        let (through_ms, all) = (*times.last()?, times.len());
        times.drain(..all.saturating_sub(kept));
        times.retain(|planned_ms| policy != Missed::Skip || !is_late(*planned_ms));
        Some(Due { missed: missed + (all - times.len()) as u64, published: times, through_ms })
    }
}

fn cron(expression: &str) -> Result<Cron, ApiError> {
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
    // An expression for every hour names no time of day, so it continues through a change of the clocks.
    let is_hourly = matches!(fields[..], [_, "*" | "*/1" | "0-23", ..]) || fields[0].eq_ignore_ascii_case("@hourly");
    let rule = if is_hourly { FixedTimeRule::NoWildcard } else { FixedTimeRule::All };
    // Other schedulers read `5/15` as every 15 minutes from minute 5 on.
    let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed).sloppy_ranges(true);
    let parser = parser.fixed_time_rule(rule).build();
    parser.parse(&fields.join(" ")).map_err(|_| {
        // The library's errors don't name the field.
        let is_wrong = |nth: &usize| {
            let alone = (0..FIELDS.len()).map(|at| fields.get(at).filter(|_| at == *nth).copied().unwrap_or("*"));
            fields.len() > 1 && parser.parse(&Vec::from_iter(alone).join(" ")).is_err()
        };
        match (0..FIELDS.len()).find(is_wrong) {
            Some(nth) => invalid(&format!("a valid {}, not `{}`", FIELDS[nth], fields[nth])),
            None => invalid("five fields, or one of @hourly, @daily, @weekly, @monthly and @yearly"),
        }
    })
}

fn time_zone(name: &str) -> Result<TimeZone, ApiError> {
    // The system's database may be newer, but may lack names that other nodes accept.
    let find = || TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)).ok();
    let found = (name.len() <= ZONE_BYTES_MAX).then(find).flatten();
    // Some systems list their own setting as a zone, which would differ between nodes.
    found.filter(|zone| !zone.is_unknown() && !name.eq_ignore_ascii_case("localtime")).ok_or_else(|| {
        ApiError::invalid(
            Reason::InvalidArgument,
            "time_zone",
            name,
            "a name of the IANA database, such as Europe/Berlin",
        )
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};
    use proptest::sample::{Index, select};

    use super::*;
    use crate::features::schedules::engine::time_text;
    use crate::mutation;

    const MINUTE: u64 = 60_000;

    fn parsed(expression: &str, zone: &str) -> Result<Times, ApiError> {
        Times::of(&Timing::Cron { expression: expression.to_owned(), zone: zone.to_owned() })
    }

    fn next(expression: &str, zone: &str, after: &str, count: usize) -> String {
        let after_ms = after.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap();
        let times = parsed(expression, zone).unwrap();
        Vec::from_iter(times.all_after(after_ms).take(count).map(|it| time_text(it)[5..16].to_owned())).join(" ")
    }

    #[test]
    fn a_time_of_day_that_a_change_of_the_clocks_skips_or_repeats_occurs_once() {
        let berlin = |expression, after, count| next(expression, "Europe/Berlin", after, count);
        assert_eq!(berlin("30 2 * * *", "2027-03-27T00:00Z", 3), "03-27T01:30 03-28T01:00 03-29T00:30");
        assert_eq!(berlin("30 2 * * *", "2027-10-30T00:00Z", 3), "10-30T00:30 10-31T00:30 11-01T01:30");
        assert_eq!(berlin("30 2 * * *", "2027-10-31T01:10Z", 1), "11-01T01:30", "a leader starts in the second hour");
        assert_eq!(berlin("*/30 2 * * *", "2027-10-30T23:00Z", 3), "10-31T00:00 10-31T00:30 11-01T01:00");
        assert_eq!(berlin("0 2,3 * * *", "2027-03-27T23:00Z", 2), "03-28T01:00 03-29T00:00");
        assert_eq!(next("@daily", "America/Santiago", "2027-09-04T12:00Z", 2), "09-05T04:00 09-06T03:00");
        assert_eq!(next("15 2 * * *", "Australia/Lord_Howe", "2027-10-02T00:00Z", 2), "10-02T15:30 10-03T15:15");
    }

    #[test]
    fn an_expression_for_every_hour_continues_through_a_change_of_the_clocks() {
        for expression in ["0 * * * *", "@hourly"] {
            let hours = |after| next(expression, "Europe/Berlin", after, 3);
            assert_eq!(hours("2027-10-30T23:30Z"), "10-31T00:00 10-31T01:00 10-31T02:00");
            assert_eq!(hours("2027-03-27T23:30Z"), "03-28T00:00 03-28T01:00 03-28T02:00");
        }
    }

    #[test]
    fn expressions_mean_what_they_do_in_a_crontab() {
        let utc = |expression, count| next(expression, "UTC", "2027-01-01T00:00:00.5Z", count);
        assert_eq!([utc("0 0 * * 0", 1), utc("0 0 * * 7", 1), utc("0\t0  * * sun\n", 1)], ["01-03T00:00"; 3]);
        assert_eq!(utc("0 0 5 * MON", 2), "01-04T00:00 01-05T00:00", "either day field matches");
        assert_eq!(utc("0 0 31 * *", 2), "01-31T00:00 03-31T00:00");
        assert_eq!(utc("0 0 L * *", 2), "01-31T00:00 02-28T00:00");
        assert_eq!(utc("5/20 * * * *", 3), "01-01T00:05 01-01T00:25 01-01T00:45");
        assert_eq!([utc("0 0 29 2 *", 1), utc("0 0 30 2 *", 1)], ["02-29T00:00", ""]);
    }

    #[test]
    fn an_expression_must_match_in_each_leap_year() {
        let recurs = |expression| parsed(expression, "Europe/Berlin").unwrap().recurs();
        assert_eq!(["0 0 29 2 *", "@yearly", "0 0 30 2 *", "0 0 * 2 1#5"].map(recurs), [true, true, false, false]);
    }

    #[test]
    fn a_wrong_expression_or_zone_names_its_field() {
        let long = "1,".repeat(200) + "1 * * * *";
        for wrong in ["", "* * * *", "0 0 0 * * *", "60 * * * *", "*/0 * * * *", "@reboot", "0 0 * * ö", &long] {
            assert_eq!(parsed(wrong, "UTC").err().unwrap().fact("field"), Some("cron"), "{wrong}");
        }
        for wrong in ["", "Berlin", "+02:00", "../../etc/passwd", "Etc/Unknown", "localtime"] {
            assert_eq!(parsed("@daily", wrong).err().unwrap().fact("field"), Some("time_zone"), "{wrong}");
        }
    }

    #[test]
    fn the_policy_applies_only_after_a_minute() {
        let due = |now_ms, policy| Times::Interval(20_000).due(0, now_ms, policy).map(|it| (it.published, it.missed));
        assert_eq!(due(19_999, Missed::Latest), None);
        assert_eq!(due(80_000, Missed::Skip), Some((vec![20_000, 40_000, 60_000, 80_000], 0)));
        assert_eq!(due(80_001, Missed::Latest), Some((vec![80_000], 3)));
        assert_eq!(due(80_001, Missed::All(2)), Some((vec![60_000, 80_000], 2)));
        let hourly = |now_ms| Times::Interval(60 * MINUTE).due(0, now_ms, Missed::Skip).unwrap();
        assert_eq!(hourly(125 * MINUTE), Due { published: vec![], missed: 2, through_ms: 120 * MINUTE });
        assert_eq!(hourly(121 * MINUTE).published, [120 * MINUTE]);
    }

    proptest! {
        #![proptest_config(proptest::prelude::ProptestConfig {
            cases: 24,
            rng_seed: proptest::test_runner::RngSeed::Fixed(116),
            ..Default::default()
        })]

        #[test]
        fn counting_in_steps_gives_what_one_step_of_an_interval_does(
            minutes in 995_u64..1_110,
            extra_ms in 0..MINUTE,
            limit in 0_u32..100,
        ) {
            let (now_ms, policy) = (minutes * MINUTE + extra_ms, if limit < 50 { Missed::Latest } else { Missed::All(limit) });
            let (times, mut all) = (parsed("* * * * *", "UTC").unwrap(), Due { published: vec![], missed: 0, through_ms: 0 });
            while let Some(step) = times.due(all.through_ms, now_ms, policy) {
                prop_assert!(all.published.is_empty());
                all = Due { missed: all.missed + step.missed, ..step };
            }
            prop_assert_eq!(all.published.len() as u64 + all.missed, minutes);
            prop_assert_eq!(Some(all), Times::Interval(MINUTE).due(0, now_ms, policy));
        }

        #[test]
        fn no_expression_panics(expression in "([-0-9*/,LW#?+@a-z]{1,6} ){4}[-0-9*/,LW#?+a-z]{1,6}") {
            if let Ok(times) = parsed(&expression, "Pacific/Apia") {
                prop_assert!(times.after(u64::MAX).is_none() && times.after(1 << 40).is_none_or(|next| next > 1 << 40));
            }
        }
    }

    #[test]
    fn mutated_expressions_never_panic_and_have_the_same_occurrences_from_any_start() {
        let valid =
            ["30 2 * * *", "*/20 * * * *", "5/15 0-3 1,15 * MON-FRI", "0 0 L JAN-DEC ?", "0 2 15W * 0#2", "@daily"];
        let zones = select(vec!["UTC", "Europe/Berlin", "America/Santiago", "Australia/Lord_Howe", "Pacific/Apia"]);
        // Shortly before the clocks change in one of these zones. Apia skipped a day.
        let days = select(vec!["2027-03-27", "2027-10-30", "2027-09-04", "2027-04-03", "2027-10-02", "2011-12-29"]);
        let inputs = (mutation::text(&valid), zones, days, 0..36 * 60 * MINUTE, any::<Index>());
        proptest!(mutation::config(200), |((expression, zone, day, offset_ms, later) in inputs)| {
            let Some(times) = parsed(&expression, zone).ok().filter(Times::recurs) else { return Ok(()) };
            prop_assert_eq!(times.after(u64::MAX), None);
            let day_ms = format!("{day}T00:00Z").parse::<Timestamp>().unwrap().as_millisecond().unsigned_abs();
            let mut last_ms = day_ms + offset_ms;
            for _ in 0..4 {
                let next_ms = times.after(last_ms).unwrap();
                let between_ms = last_ms + later.index(usize::try_from(next_ms - last_ms).unwrap()) as u64;
                prop_assert_eq!([between_ms, next_ms - 1].map(|it| times.after(it)), [Some(next_ms); 2]);
                last_ms = next_ms;
            }
        });
    }
}
