//! [`Pending`]: the occurrences of one schedule that are neither published nor counted yet, and the calculation of the
//! schedule's progress after them.

use quorate_model::Reason;
use quorate_model::meta::schedules::EndedPeriod;
use quorate_model::partition::schedules::{LocalProgress, ProgressDetails, ScheduleProgress};

use crate::features::schedules::engine::{Named, Times, time_text};
use crate::platform::error::ApiError;

/// Progress that lies this far in the future was stored by a leader whose clock was wrong.
const AHEAD_MS_MAX: u64 = 60 * 60_000;

/// The occurrences of `times` after `progress.through_ms`.
pub(super) struct Pending {
    pub(super) named: Named,
    pub(super) times: Times,
    pub(super) progress: ScheduleProgress,
    pub(super) details: ProgressDetails,
    /// Set if the occurrences belong to a period that a pause or a new timing has ended at this time.
    pub(super) ended_ms: Option<u64>,
}

/// The result of handling the occurrences that are due.
pub(super) struct Advance {
    /// The planned times to publish, the oldest first.
    pub(super) published: Vec<u64>,
    pub(super) progress: ScheduleProgress,
    pub(super) details: ProgressDetails,
    /// The time of the schedule's next visit.
    pub(super) wake_ms: u64,
}

impl Pending {
    /// Returns the occurrences that were still due when a period ended, or else those of the present timing. The ended
    /// periods come first, because the progress only moves forward. The schedule isn't paused.
    ///
    /// `stored` and `details` are the schedule's progress in its partition.
    pub(super) fn of(
        named: &Named,
        stored: ScheduleProgress,
        details: ProgressDetails,
        periods: &[EndedPeriod],
        now_ms: u64,
    ) -> Result<Self, ApiError> {
        let (_, schedule) = named;
        let pending = |times: Times, through_ms: u64, ended_ms: Option<u64>| {
            let progress = ScheduleProgress { through_ms, ..stored };
            Self { named: named.clone(), times, progress, details, ended_ms }
        };

        // A wrong clock can have put the end of a period into the future. It must not cover the present period.
        let latest_end_ms = now_ms.min(schedule.since_ms);
        for period in periods.iter().filter(|period| period.until_ms > stored.through_ms) {
            let Ok(times) = Times::of(&period.timing) else { continue };
            let through_ms = stored.through_ms.max(period.since_ms);
            let until_ms = period.until_ms.min(latest_end_ms);
            if times.after(through_ms).is_some_and(|first_ms| first_ms <= until_ms) {
                return Ok(pending(times, through_ms, Some(until_ms)));
            }
        }

        let through_ms = stored.through_ms.max(schedule.since_ms);
        if through_ms > now_ms.saturating_add(AHEAD_MS_MAX) {
            let time = time_text(through_ms);
            let text =
                format!("a clock was wrong, so it has no occurrence before {time}; delete it and create it again");
            return Err(ApiError::new(Reason::ResourceUnusable, text));
        }

        // The leader that handled the last occurrence may have had another time zone database. If this node's database
        // puts that time of day later, it must not be published again.
        let times = Times::of(&schedule.definition.timing)?;
        let local = details.local.filter(|local| local.since_ms == schedule.since_ms);
        let handled_ms = local.and_then(|local| times.instant_of(local.through_ms)).unwrap_or_default();

        // If this node's database puts that time of day earlier, the occurrences in between have already passed. They
        // are counted like those that a change of the clocks skips.
        let has_moved = local.is_some_and(|local| times.local_time(through_ms).is_some_and(|it| it > local.through_ms));
        let passed = has_moved.then(|| times.count(handled_ms, through_ms)).flatten().map_or(0, |(count, _)| count);
        let mut pending = pending(times, through_ms.max(handled_ms), None);
        pending.details.clock_skipped = pending.details.clock_skipped.saturating_add(passed);
        Ok(pending)
    }

    /// The time of the first occurrence.
    pub(super) fn first_ms(&self) -> u64 {
        self.times.after(self.progress.through_ms).unwrap_or(u64::MAX)
    }

    /// Decides which due occurrences are published, and computes the progress after them.
    pub(super) fn advance(&self, now_ms: u64) -> Advance {
        let (_, schedule) = &self.named;
        let mut next =
            Advance { published: Vec::new(), progress: self.progress, details: self.details, wake_ms: now_ms };
        let before_ms = self.progress.through_ms;

        let policy = schedule.definition.missed;
        let due = match self.ended_ms {
            Some(ended_ms) => self.times.due_until(before_ms, ended_ms.min(now_ms), now_ms, policy),
            None => self.times.due(before_ms, now_ms, policy),
        };
        if let Some(due) = due {
            next.progress.through_ms = due.through_ms;
            next.progress.published = next.progress.published.saturating_add(due.published.len() as u64);
            next.progress.missed = next.progress.missed.saturating_add(due.missed);
            next.published = due.published;
        }
        if self.ended_ms.is_none() {
            let local_ms = self.times.local_time(next.progress.through_ms);
            next.details.local = local_ms.map(|through_ms| LocalProgress { since_ms: schedule.since_ms, through_ms });
            next.wake_ms = self.times.after(next.progress.through_ms).unwrap_or(u64::MAX);
        }

        let skipped = self.times.skipped_by_clocks(before_ms, next.progress.through_ms);
        next.details.clock_skipped = next.details.clock_skipped.saturating_add(skipped);
        next
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use quorate_model::TopicId;
    use quorate_model::meta::schedules::{Definition, Missed, Schedule, Template, Timing};

    use super::*;

    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    /// 2027-03-27T00:00Z, the day before the clocks are put forward in Berlin.
    const DAY: u64 = 1_806_105_600_000;

    fn cron(expression: &str, zone: &str) -> Timing {
        Timing::Cron { expression: expression.to_owned(), zone: zone.to_owned() }
    }

    fn schedule(timing: Timing, since_ms: u64) -> Schedule {
        let definition =
            Definition { topic: TopicId::new(1), timing, missed: Missed::All(100), message: Template::default() };
        Schedule { definition, partition: 0, created_ms: 0, since_ms, is_paused: false, owner: None }
    }

    /// The progress in a partition.
    #[derive(Default)]
    struct Stored {
        progress: ScheduleProgress,
        details: ProgressDetails,
    }

    impl Stored {
        /// Takes steps until nothing is due. Returns the published times.
        fn visit(&mut self, schedule: Schedule, periods: &[EndedPeriod], now_ms: u64) -> Vec<u64> {
            let named: Named = ("report".parse().unwrap(), Arc::new(schedule));
            let mut published = Vec::new();
            loop {
                let pending = Pending::of(&named, self.progress, self.details, periods, now_ms).unwrap();
                if pending.first_ms() > now_ms {
                    return published;
                }
                let next = pending.advance(now_ms);
                published.extend(next.published);
                self.progress = next.progress;
                self.details = next.details;
            }
        }
    }

    #[test]
    fn occurrences_due_before_a_pause_follow_the_policy_after_the_resume_and_those_during_it_are_not_counted() {
        let timing = cron("* * * * *", "UTC");
        let periods = [EndedPeriod { timing: timing.clone(), since_ms: DAY, until_ms: DAY + 3 * MINUTE }];
        let next_ms = DAY + 22 * HOUR + MINUTE;
        for (policy, kept) in [(Missed::All(100), &[2, 3][..]), (Missed::Latest, &[3]), (Missed::Skip, &[])] {
            let mut running = schedule(timing.clone(), DAY);
            running.definition.missed = policy;
            let mut stored = Stored::default();
            assert_eq!(stored.visit(running.clone(), &[], DAY + MINUTE), [DAY + MINUTE]);

            let expected = Vec::from_iter(kept.iter().map(|minute| DAY + minute * MINUTE).chain([next_ms]));
            assert_eq!(stored.visit(Schedule { since_ms: DAY + 22 * HOUR, ..running }, &periods, next_ms), expected);
            assert_eq!((stored.details.dropped, stored.progress.missed), (0, 2 - kept.len() as u64));
        }
    }

    #[test]
    fn a_resume_that_catches_up_publishes_the_occurrences_due_before_the_pause_once() {
        let periods = [EndedPeriod { timing: Timing::Interval(HOUR), since_ms: DAY, until_ms: DAY + HOUR }];
        let published = Stored::default().visit(schedule(Timing::Interval(HOUR), DAY), &periods, DAY + 2 * HOUR);
        assert_eq!(published, [DAY + HOUR, DAY + 2 * HOUR]);
    }

    #[test]
    fn due_occurrences_of_replaced_timings_are_published_before_those_of_the_new_timing() {
        let periods = [
            EndedPeriod { timing: Timing::Interval(MINUTE), since_ms: DAY, until_ms: DAY + 3 * MINUTE },
            EndedPeriod {
                timing: Timing::Interval(10 * MINUTE),
                since_ms: DAY + 25 * MINUTE,
                until_ms: DAY + 45 * MINUTE,
            },
        ];
        let mut stored = Stored::default();
        let hourly = schedule(Timing::Interval(HOUR), DAY + 45 * MINUTE);
        assert_eq!(
            stored.visit(hourly, &periods, DAY + HOUR),
            [1, 2, 3, 30, 40, 60].map(|minute| DAY + minute * MINUTE)
        );
    }

    #[test]
    fn a_pause_that_a_wrong_clock_has_dated_in_the_future_drops_no_occurrence_after_the_resume() {
        let periods = [EndedPeriod { timing: Timing::Interval(HOUR), since_ms: DAY, until_ms: DAY + 1_000 * HOUR }];
        let resumed = schedule(Timing::Interval(HOUR), DAY + MINUTE);
        assert_eq!(Stored::default().visit(resumed, &periods, DAY + HOUR), [DAY + HOUR]);
    }

    #[test]
    fn a_time_of_day_that_the_clocks_skip_counts_as_skipped_and_not_as_missed() {
        let mut stored = Stored::default();
        let nightly = schedule(cron("0,30 2 * * *", "Europe/Berlin"), DAY + 12 * HOUR);
        assert_eq!(stored.visit(nightly, &[], DAY + 30 * HOUR), [DAY + 25 * HOUR]);
        assert_eq!((stored.details.clock_skipped, stored.progress.missed), (1, 0));
    }

    #[test]
    fn times_of_day_that_another_time_zone_database_puts_into_the_past_count_as_skipped() {
        let half_hourly = |zone: &str| schedule(cron("0,30 9-17 * * *", zone), DAY);
        let mut stored = Stored::default();
        assert_eq!(stored.visit(half_hourly("UTC"), &[], DAY + 9 * HOUR), [DAY + 9 * HOUR]);

        let next_ms = DAY + 9 * HOUR + 30 * MINUTE;
        assert_eq!(stored.visit(half_hourly("Africa/Lagos"), &[], next_ms), [next_ms]);
        assert_eq!((stored.details.clock_skipped, stored.progress.missed), (2, 0));
    }

    #[test]
    fn a_time_of_day_is_not_published_again_when_another_database_puts_it_later() {
        // The two zones stand for one zone in two databases. Lagos is an hour ahead of UTC.
        let daily = |zone: &str, since_ms: u64| schedule(cron("0 9 * * *", zone), since_ms);
        let mut stored = Stored::default();
        assert_eq!(stored.visit(daily("Africa/Lagos", DAY), &[], DAY + 8 * HOUR), [DAY + 8 * HOUR]);
        assert!(stored.visit(daily("UTC", DAY), &[], DAY + 9 * HOUR).is_empty());

        let changed_by_user = daily("UTC", DAY + 8 * HOUR);
        assert_eq!(stored.visit(changed_by_user, &[], DAY + 9 * HOUR), [DAY + 9 * HOUR]);
    }
}
