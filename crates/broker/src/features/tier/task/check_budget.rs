//! [`CheckBudget`]: keeps a node's random checks within `tier.check_bytes_per_day`.

use std::time::Duration;

use tokio::time::Instant;

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Unused budget accumulates for at most this time, plus the time that the object to be read needs.
const SAVED_TIME_MAX: Duration = Duration::from_secs(2 * 3_600);

/// The bytes that a node has saved up for its checks. It starts with none.
pub(super) struct CheckBudget {
    bytes_per_day: u64,
    /// The budget accrues evenly over time. All that has accrued until this moment is spent.
    spent_until: Instant,
}

impl CheckBudget {
    pub(super) fn new(bytes_per_day: u64, now: Instant) -> Self {
        Self { bytes_per_day, spent_until: now }
    }

    /// The probability with which one of `partitions` should try to read an object of `bytes` at a check, `pause` after
    /// its last check. All partitions may check at the same time, and the first of them would otherwise take the whole
    /// budget.
    pub(super) fn chance(&self, bytes: u64, partitions: usize, pause: Duration) -> f64 {
        self.time_for(bytes)
            .map_or(0.0, |time| 2.0 * pause.as_secs_f64() / time.as_secs_f64() / partitions.max(1) as f64)
    }

    /// Spends `bytes` if the budget has that many, and returns whether it did.
    pub(super) fn spend(&mut self, bytes: u64, now: Instant) -> bool {
        let Some(time) = self.time_for(bytes).filter(|time| *time <= now - self.spent_until) else { return false };
        let saved = (now - self.spent_until).min(SAVED_TIME_MAX + time);
        self.spent_until = now - (saved - time);
        true
    }

    /// How long it takes to save up `bytes`; `None` if that never happens, as with a budget of 0.
    fn time_for(&self, bytes: u64) -> Option<Duration> {
        Duration::try_from_secs_f64(DAY.as_secs_f64() * bytes as f64 / self.bytes_per_day as f64).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECT_BYTES: u64 = 16 << 20;
    const HOUR: Duration = Duration::from_secs(3_600);

    /// The partition of each object that is read in ten days of hourly checks.
    fn read_by(partitions: usize, bytes_per_day: u64) -> Vec<usize> {
        let start = Instant::now();
        let mut random = fastrand::Rng::with_seed(1);
        let mut budget = CheckBudget::new(bytes_per_day, start);
        let checks = (1..=240).flat_map(|hour| (0..partitions).map(move |partition| (start + HOUR * hour, partition)));
        let reads = checks.filter(|(now, _)| {
            random.f64() < budget.chance(OBJECT_BYTES, partitions, HOUR) && budget.spend(OBJECT_BYTES, *now)
        });
        reads.map(|(_, partition)| partition).collect()
    }

    #[test]
    fn random_checks_of_objects_use_most_of_their_budget_and_no_more_and_reach_the_last_partitions() {
        assert_eq!([0, 1 << 30].map(|bytes| read_by(1, bytes).len()), [0, 240]);
        let read = read_by(1_000, 1 << 30);
        assert!((550..=640).contains(&read.len()), "{}", read.len());
        assert!(read.iter().filter(|partition| **partition >= 750).count() > 15);
    }
}
