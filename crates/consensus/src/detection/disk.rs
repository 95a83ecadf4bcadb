//! Decides whether this node's disk is too slow to lead (docs/design/failures.md).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_storage::{Completion, Storage};
use tokio::time::Instant;

/// A disk counts as slow once its latency has been above this threshold for the threshold's time.
const SLOW: Threshold = Threshold { latency: Duration::from_millis(500), factor: 4, time: Duration::from_secs(2) };
/// A slow disk counts as healthy again once its latency has been below this threshold for the threshold's time.
const STILL_SLOW: Threshold =
    Threshold { latency: Duration::from_millis(250), factor: 2, time: Duration::from_secs(3) };
/// Minimum time between the starts of two probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// A disk is above a threshold if its latency is at least `latency`, and at least `factor` times that of a majority of
/// the nodes that answer. The verdict changes only if that lasts for `time`.
struct Threshold {
    latency: Duration,
    factor: u32,
    time: Duration,
}

/// Measures how long a write waits, with empty writes that queue behind the others.
#[derive(Default)]
pub(super) struct Probe {
    /// The start of the newest probe, and its duration once it has ended.
    newest: Option<(Instant, Arc<OnceLock<Duration>>)>,
    last_duration: Duration,
}

impl Probe {
    /// Returns the disk's latency, and starts a probe if one is due. While any node seems slow, probes include an
    /// fsync, so that idle disks are measured too. Otherwise a node probes only while it has writes queued.
    pub(super) fn measure(&mut self, now: Instant, storage: &Storage, others: &[Option<Duration>]) -> Duration {
        if let Some((began, duration)) = &self.newest {
            let Some(duration) = duration.get() else { return self.last_duration.max(now - *began) };
            self.last_duration = *duration;
            if now - *began < PROBE_INTERVAL {
                return self.last_duration;
            }
        }
        let syncs = others.iter().flatten().chain([&self.last_duration]).any(|latency| *latency >= STILL_SLOW.latency);
        if syncs || storage.queued_bytes() > 0 {
            let duration = Arc::new(OnceLock::new());
            self.newest = Some((now, Arc::clone(&duration)));
            let done = Completion::call(move |_| _ = duration.set(now.elapsed()));
            if syncs { storage.write(Vec::new(), done) } else { storage.write_ordered(Vec::new(), done) }
        }
        self.last_duration
    }
}

/// Decides from a series of measurements whether the disk is slow. It does no I/O.
#[derive(Default)]
pub(super) struct DiskHealth {
    is_slow: bool,
    /// Since when every measurement has contradicted `is_slow`.
    contradicted_since: Option<Instant>,
}

impl DiskHealth {
    /// Adds a measurement, and returns whether the disk is slow. `others` has the latency of each other node, if known.
    pub(super) fn step(&mut self, now: Instant, own: Duration, others: &[Option<Duration>]) -> bool {
        let Threshold { latency, factor, time } = if self.is_slow { STILL_SLOW } else { SLOW };
        let faster = others.iter().flatten().filter(|other| **other * factor <= own).count();
        let seems_slow = own >= latency && faster * 2 > others.iter().flatten().count() + 1;
        if seems_slow == self.is_slow || now - *self.contradicted_since.get_or_insert(now) >= time {
            self.is_slow = seems_slow;
            self.contradicted_since = None;
        }
        self.is_slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict after each of the measurements, which are one second apart.
    fn verdicts<const N: usize>(own_ms: &[u64], others_ms: [Option<u64>; N]) -> String {
        let mut health = DiskHealth::default();
        let start = Instant::now();
        let others = others_ms.map(|ms| ms.map(Duration::from_millis));
        let step = |(second, ms): (u64, &u64)| {
            health.step(start + Duration::from_secs(second), Duration::from_millis(*ms), &others)
        };
        (0..).zip(own_ms).map(step).map(|is_slow| if is_slow { 'S' } else { '.' }).collect()
    }

    #[test]
    fn a_disk_counts_as_slow_while_its_latency_stays_far_above_that_of_most_nodes() {
        let fast = [Some(5), Some(5)];
        assert_eq!(verdicts(&[900, 900, 900, 300, 5, 5, 5, 5], fast), "..SSSSS.");
        assert_eq!(verdicts(&[900, 900, 5, 900, 900, 5], fast), "......", "short stalls");
        assert_eq!(verdicts(&[900; 4], [Some(700), Some(5)]), "....", "most disks are slow");
        assert_eq!(verdicts(&[900; 4], [None, Some(5)]), "....", "the majority needs this node");
        assert_eq!(verdicts(&[900; 4], [None, Some(5), Some(5)]), "..SS", "a replaced node is still a peer");
        assert_eq!(verdicts(&[9_000; 4], [Some(900), Some(900)]), "..SS", "one of the slow disks hangs");
    }
}
