//! [`Times`]: the occurrences of a schedule, and those of them that are due.

use croner::Cron;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use quorate_model::Reason;
use quorate_model::meta::schedules::{Missed, Timing};

use super::cron;
use crate::platform::error::ApiError;

/// An occurrence that is overdue by more than this counts as missed during downtime, and the schedule's policy decides
/// on it. A failover or a restart takes less time.
pub(crate) const LATE_AFTER_MS: u64 = 60_000;

/// The most missed or dropped occurrences of a cron expression that one step counts.
const COUNTED_MAX: usize = 1_000;

/// The times of a schedule's occurrences, in ms since 1970.
pub(crate) enum Times {
    Cron(Box<Cron>, TimeZone),
    Interval { interval_ms: u64, start_ms: u64 },
}

/// The due occurrences that one step handles. A step is one command that moves a schedule's progress forward.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Due {
    /// The planned times of the occurrences to publish, the oldest first.
    pub(crate) published: Vec<u64>,
    /// The number of occurrences that are missed, and not published.
    pub(crate) missed: u64,
    /// The planned time of the last occurrence that the step handles, whether it is published or missed.
    pub(crate) through_ms: u64,
}

impl Times {
    pub(crate) fn of(timing: &Timing) -> Result<Self, ApiError> {
        match timing {
            Timing::Cron { expression, zone } => Ok(Self::Cron(Box::new(cron::parse(expression)?), find_zone(zone)?)),
            Timing::Interval(interval_ms) => Ok(Self::interval(*interval_ms, 0)),
            Timing::IntervalFrom { interval_ms, start_ms } => Ok(Self::interval(*interval_ms, *start_ms)),
        }
    }

    fn interval(interval_ms: u64, start_ms: u64) -> Self {
        // The API refuses an interval below one second, but an imported schedule could have one.
        Self::Interval { interval_ms: interval_ms.max(1_000), start_ms }
    }

    /// The first occurrence after a time.
    pub(crate) fn after(&self, time_ms: u64) -> Option<u64> {
        match self {
            Self::Interval { interval_ms, start_ms } => {
                let Some(passed_ms) = time_ms.checked_sub(*start_ms) else { return Some(*start_ms) };
                (passed_ms / interval_ms).checked_add(1)?.checked_mul(*interval_ms)?.checked_add(*start_ms)
            }
            Self::Cron(cron, zone) => {
                let start = Timestamp::from_second(i64::try_from(time_ms / 1_000).ok()?).ok()?;
                let next = cron.find_next_occurrence(&start.to_zoned_datetime(zone.clone()), false).ok()?;
                u64::try_from(next.timestamp().as_millisecond()).ok().filter(|next_ms| *next_ms > time_ms)
            }
        }
    }

    /// Whether the timing has an occurrence at least in each leap year. For a timing without occurrences, a search from
    /// today would run through millennia, up to the library's last year, 4999. So this searches only the last two leap
    /// years before that.
    pub(crate) fn recurs(&self) -> bool {
        const YEAR_4992_MS: u64 = 95_365_123_200_000;
        self.all_after(YEAR_4992_MS).nth(1).is_some()
    }

    /// All occurrences after a time.
    pub(crate) fn all_after(&self, time_ms: u64) -> impl Iterator<Item = u64> {
        let mut last_ms = time_ms;
        std::iter::from_fn(move || self.after(last_ms).inspect(|next_ms| last_ms = *next_ms))
    }

    /// Decides which of the due occurrences after `through_ms` are published, and which are missed. Returns `None` if
    /// none is due. After long downtime one call may handle only a part of them, so call again with the result's
    /// `through_ms`.
    pub(crate) fn due(&self, through_ms: u64, now_ms: u64, policy: Missed) -> Option<Due> {
        self.due_until(through_ms, now_ms, now_ms, policy)
    }

    /// Like [`due`](Self::due), for the occurrences up to `until_ms`, which isn't after `now_ms`.
    pub(crate) fn due_until(&self, mut through_ms: u64, until_ms: u64, now_ms: u64, policy: Missed) -> Option<Due> {
        let is_late = |planned_ms: u64| now_ms - planned_ms > LATE_AFTER_MS;
        let first_ms = self.after(through_ms).filter(|first_ms| *first_ms <= until_ms)?;
        let kept = match policy {
            _ if !is_late(first_ms) => COUNTED_MAX,
            Missed::Latest | Missed::Skip => 1,
            Missed::All(limit) => limit.clamp(1, quorate_model::limits::MISSED_OCCURRENCES_MAX) as usize,
        };
        let mut missed = 0;
        if let Self::Interval { interval_ms, .. } = self {
            missed = ((until_ms - first_ms) / interval_ms + 1).saturating_sub(kept as u64);
            through_ms = first_ms + missed * interval_ms - 1;
        }
        // If very many occurrences are due, this step only counts `COUNTED_MAX` of them as missed. It leaves at least
        // three, which a cron expression spreads over two minutes or more, so the next step still begins with a late
        // one and applies the policy.
        let most = COUNTED_MAX + kept + 2;
        let mut times =
            Vec::from_iter(self.all_after(through_ms).take_while(|time_ms| *time_ms <= until_ms).take(most));
        if times.len() == most {
            return Some(Due { published: Vec::new(), missed: COUNTED_MAX as u64, through_ms: times[COUNTED_MAX - 1] });
        }
        let through_ms = *times.last()?;
        let all = times.len();
        times.drain(..all.saturating_sub(kept));
        times.retain(|planned_ms| policy != Missed::Skip || !is_late(*planned_ms));
        Some(Due { missed: missed + (all - times.len()) as u64, published: times, through_ms })
    }

    /// Counts the occurrences after `after_ms` and up to `until_ms`, and returns the count and the last one. `None`:
    /// there is none. Of a cron expression, only the first [`COUNTED_MAX`] are counted.
    pub(crate) fn count(&self, after_ms: u64, until_ms: u64) -> Option<(u64, u64)> {
        if let Self::Interval { interval_ms, .. } = self {
            let first_ms = self.after(after_ms)?;
            let further = until_ms.checked_sub(first_ms)? / interval_ms;
            return Some((further + 1, first_ms + further * interval_ms));
        }
        let times = Vec::from_iter(self.all_after(after_ms).take_while(|it| *it <= until_ms).take(COUNTED_MAX));
        Some((times.len() as u64, *times.last()?))
    }

    /// Counts the times of day that get no occurrence of their own, because the clocks are put forward after `after_ms`
    /// and up to `until_ms`. All times in the skipped hour, and the time at its end, share one occurrence.
    pub(crate) fn skipped_by_clocks(&self, after_ms: u64, until_ms: u64) -> u64 {
        let (Some((cron, zone)), Some(start)) = (self.times_of_day(), timestamp(after_ms)) else { return 0 };
        let skipped_at = |change_ms: u64| {
            let last_before_ms = on_clocks_of(zone, change_ms - 1)?;
            let first_after_ms = on_clocks_of(zone, change_ms)?;
            let without_changes = Self::Cron(Box::new(cron.clone()), TimeZone::UTC);
            let (matching, _) = without_changes.count(last_before_ms, first_after_ms)?;
            let occurs = self.after(change_ms - 1) == Some(change_ms);
            Some(matching - u64::from(occurs))
        };
        let changes = zone.following(start).map(|change| change.timestamp().as_millisecond().unsigned_abs());
        changes.take_while(|change_ms| *change_ms <= until_ms).filter_map(skipped_at).sum()
    }

    /// The time that the clocks of the schedule's zone show at an instant. `None` if the schedule names no times of
    /// day, as with an interval or a cron expression whose hour is `*`.
    pub(crate) fn local_time(&self, time_ms: u64) -> Option<u64> {
        let (_, zone) = self.times_of_day()?;
        on_clocks_of(zone, time_ms)
    }

    /// The instant of a [local time](Self::local_time), by this node's time zone database.
    pub(crate) fn instant_of(&self, local_ms: u64) -> Option<u64> {
        let (_, zone) = self.times_of_day()?;
        let instant = zone.to_timestamp(TimeZone::UTC.to_datetime(timestamp(local_ms)?)).ok()?;
        u64::try_from(instant.as_millisecond()).ok()
    }

    fn times_of_day(&self) -> Option<(&Cron, &TimeZone)> {
        match self {
            Self::Cron(parsed, zone) if cron::has_times_of_day(parsed) => Some((parsed.as_ref(), zone)),
            _ => None,
        }
    }
}

fn timestamp(time_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(i64::try_from(time_ms).ok()?).ok()
}

fn find_zone(name: &str) -> Result<TimeZone, ApiError> {
    quorate_filter::time_zone(name).ok_or_else(|| {
        let expected = "a name of the IANA database, such as Europe/Berlin";
        ApiError::invalid(Reason::InvalidArgument, "time_zone", name, expected)
    })
}

/// The time that the clocks of a zone show at an instant, written as if it were in UTC.
fn on_clocks_of(zone: &TimeZone, time_ms: u64) -> Option<u64> {
    let offset = zone.to_offset(timestamp(time_ms)?);
    time_ms.checked_add_signed(i64::from(offset.seconds()) * 1_000)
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

    fn ms(time: &str) -> u64 {
        time.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap()
    }

    fn next(expression: &str, zone: &str, after: &str, count: usize) -> String {
        let times = parsed(expression, zone).unwrap();
        Vec::from_iter(times.all_after(ms(after)).take(count).map(|it| time_text(it)[5..16].to_owned())).join(" ")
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
        for expression in ["0 * * * *", "@hourly", "0 */1 * * *"] {
            let hours = |after| next(expression, "Europe/Berlin", after, 3);
            assert_eq!(hours("2027-10-30T23:30Z"), "10-31T00:00 10-31T01:00 10-31T02:00");
            assert_eq!(hours("2027-03-27T23:30Z"), "03-28T00:00 03-28T01:00 03-28T02:00");
        }
    }

    #[test]
    fn a_range_of_all_hours_names_times_of_day_unless_the_minute_has_a_wildcard() {
        let berlin = |expression, after| next(expression, "Europe/Berlin", after, 3);
        for expression in ["15 0-23 * * *", "15 0-11,12-23 * * *"] {
            assert_eq!(berlin(expression, "2027-03-27T23:30Z"), "03-28T00:15 03-28T01:00 03-28T01:15");
            assert_eq!(berlin(expression, "2027-10-30T23:30Z"), "10-31T00:15 10-31T02:15 10-31T03:15");
        }
        assert_eq!(berlin("*/30 0-23 * * *", "2027-10-31T00:15Z"), "10-31T00:30 10-31T01:00 10-31T01:30");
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
    fn day_and_weekday_fields_combine_with_steps_and_special_characters() {
        // 1 January 2027 is a Friday.
        for (expression, expected) in [
            ("0 0 */1 * MON", "01-02T00:00 01-03T00:00"),
            ("0 0 1 * */1", "01-02T00:00 01-03T00:00"),
            ("0 0 */1 * +MON", "01-04T00:00 01-11T00:00"),
            ("0 0 */2 * MON", "01-03T00:00 01-04T00:00"),
            ("0 0 1-7 * +MON", "01-04T00:00 02-01T00:00"),
            ("0 0 * * MON#1", "01-04T00:00 02-01T00:00"),
            ("0 0 * * FRI#L", "01-29T00:00 02-26T00:00"),
            ("0 0 16W * *", "01-15T00:00 02-16T00:00"),
            ("0 0 LW * *", "01-29T00:00 02-26T00:00"),
        ] {
            assert_eq!(next(expression, "UTC", "2027-01-01T00:00Z", 2), expected, "{expression}");
        }
    }

    #[test]
    fn times_of_day_that_share_an_occurrence_in_spring_are_counted_once() {
        let skipped = |expression: &str, after: &str, until: &str| {
            parsed(expression, "Europe/Berlin").unwrap().skipped_by_clocks(ms(after), ms(until))
        };
        let in_2027 = |expression: &str| skipped(expression, "2027-01-01T00:00Z", "2028-01-01T00:00Z");
        let expressions = ["0,30 2 * * *", "0 2,3 * * *", "*/15 1-3 * * *", "30 2 * * *", "0 3 * * *", "*/15 * * * *"];
        assert_eq!(expressions.map(in_2027), [1, 1, 4, 0, 0, 0]);
        assert_eq!(skipped("0,30 2 * * *", "2027-03-27T01:30Z", "2027-03-28T01:00Z"), 1);
        assert_eq!(skipped("0,30 2 * * *", "2027-03-28T01:00Z", "2027-03-29T00:00Z"), 0);
    }

    #[test]
    fn an_interval_has_no_occurrence_before_its_start() {
        let times = Times::interval(10 * MINUTE, 93 * MINUTE);
        assert_eq!(Vec::from_iter(times.all_after(0).take(2)), [93 * MINUTE, 103 * MINUTE]);
        assert_eq!(times.due(0, 92 * MINUTE, Missed::Latest), None);
        let late = Due { published: vec![113 * MINUTE], missed: 2, through_ms: 113 * MINUTE };
        assert_eq!(times.due(0, 120 * MINUTE, Missed::Latest), Some(late));
        assert_eq!([times.count(0, 92 * MINUTE), times.count(0, 120 * MINUTE)], [None, Some((3, 113 * MINUTE))]);
    }

    #[test]
    fn a_cron_expression_must_have_an_occurrence_at_least_in_each_leap_year() {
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
    fn the_policy_for_missed_occurrences_applies_only_when_one_is_over_a_minute_late() {
        let due =
            |now_ms, policy| Times::interval(20_000, 0).due(0, now_ms, policy).map(|it| (it.published, it.missed));
        assert_eq!(due(19_999, Missed::Latest), None);
        assert_eq!(due(80_000, Missed::Skip), Some((vec![20_000, 40_000, 60_000, 80_000], 0)));
        assert_eq!(due(80_001, Missed::Latest), Some((vec![80_000], 3)));
        assert_eq!(due(80_001, Missed::All(2)), Some((vec![60_000, 80_000], 2)));
        let hourly = |now_ms| Times::interval(60 * MINUTE, 0).due(0, now_ms, Missed::Skip).unwrap();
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
        fn after_downtime_a_cron_expression_publishes_and_misses_the_same_occurrences_as_an_equal_interval(
            minutes in 995_u64..1_110,
            extra_ms in 0..MINUTE,
            limit in 0_u32..100,
        ) {
            let now_ms = minutes * MINUTE + extra_ms;
            let policy = if limit < 50 { Missed::Latest } else { Missed::All(limit) };
            let times = parsed("* * * * *", "UTC").unwrap();
            let mut all = Due { published: vec![], missed: 0, through_ms: 0 };
            while let Some(step) = times.due(all.through_ms, now_ms, policy) {
                prop_assert!(all.published.is_empty());
                all = Due { missed: all.missed + step.missed, ..step };
            }
            prop_assert_eq!(all.published.len() as u64 + all.missed, minutes);
            prop_assert_eq!(Some(all), Times::interval(MINUTE, 0).due(0, now_ms, policy));
        }

        #[test]
        fn no_cron_expression_causes_a_panic(expression in "([-0-9*/,LW#?+@a-z]{1,6} ){4}[-0-9*/,LW#?+a-z]{1,6}") {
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
