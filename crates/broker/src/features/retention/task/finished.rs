//! Keeps a queue's finished jobs for a while after their end, so that a client can still read their states.
//!
//! A job's age counts from its publish, so a job that has waited long would otherwise be removed as soon as it ends.
//! Only the leader's memory has the times at which jobs have ended, so a new leader goes by their ages alone.

use std::collections::VecDeque;

use quorate_model::partition::OffsetSet;

/// For how long a finished job stays, unless the queue's retention is shorter.
const KEPT_MS: u64 = 10 * 60_000;

/// The number of sets into which the jobs of that time are grouped. A job can stay longer by the time that one set
/// spans.
const BATCHES: u64 = 8;

/// The jobs that were unfinished lately, the oldest batch first.
#[derive(Clone, Default)]
pub(super) struct RecentlyUnfinished(VecDeque<Batch>);

/// The jobs that were unfinished at some time from `first_ms` to `last_ms`.
#[derive(Clone)]
struct Batch {
    first_ms: u64,
    last_ms: u64,
    jobs: OffsetSet,
}

impl RecentlyUnfinished {
    /// Notes the jobs that are unfinished now. Returns all jobs that were unfinished within the time for which finished
    /// jobs stay.
    pub(super) fn update(&mut self, unfinished: &OffsetSet, now_ms: u64, retention_ms: u64) -> OffsetSet {
        let kept_ms = retention_ms.min(KEPT_MS);
        match self.0.back_mut() {
            _ if unfinished.is_empty() => {}
            Some(newest) if now_ms.checked_sub(newest.first_ms).is_some_and(|age_ms| age_ms < kept_ms / BATCHES) => {
                newest.last_ms = now_ms;
                newest.jobs |= unfinished;
                newest.jobs.compress();
            }
            _ => self.0.push_back(Batch { first_ms: now_ms, last_ms: now_ms, jobs: unfinished.clone() }),
        }
        // A time in the future comes from a wrong clock, and must not keep the jobs until then.
        self.0.retain(|batch| now_ms.abs_diff(batch.last_ms) < kept_ms);

        let mut jobs = OffsetSet::default();
        self.0.iter().for_each(|batch| jobs |= &batch.jobs);
        jobs
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::Offset;

    use super::*;

    #[test]
    fn a_job_stays_for_ten_minutes_after_its_end_or_for_a_shorter_retention() {
        for (retention_ms, kept_ms) in [(3_600_000, KEPT_MS), (80_000, 80_000), (0, 0)] {
            let mut recent = RecentlyUnfinished::default();
            for second in 0..3_000 {
                // Each job is unfinished only in the second of its number.
                let unfinished = OffsetSet::from_iter([Offset::new(second)..Offset::new(second + 1)]);
                let kept = recent.update(&unfinished, second * 1_000, retention_ms).len();

                let fewest = (kept_ms / 1_000).min(second + 1);
                assert!((fewest..=fewest + kept_ms / BATCHES / 1_000).contains(&kept), "{kept} jobs at {second} s");
                assert!(recent.0.len() as u64 <= BATCHES + 1);
            }
        }
    }
}
