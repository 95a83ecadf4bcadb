//! The scrubber: reads all replicas of a node in the background, compares them with those of other nodes, and retries
//! the repair of unreadable entries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_model::{Replica, ReplicaId};
use quorate_proto::internal::Comparison;
use quorate_storage::{Pacer, RaftLog, ScrubProgress, Stagger, StorageError, Urgency};
use tokio::time::{Instant, sleep, sleep_until};

use crate::group::RaftGroup;
use crate::groups::RaftGroups;
use crate::repair_backlog;

/// Maximum time between two searches for replicas whose scrub is due.
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Lowest read rate, so that a small node finishes soon.
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;
/// A read counts as at least this many bytes, which limits the number of reads per second.
const STEP_BYTES_MIN: u64 = 64 << 10;
/// Steps between two saves of the progress.
const STEPS_PER_SAVE: u64 = 256;

/// Scrubs the replicas of one node. Clones share the state.
#[derive(Clone)]
pub struct Scrubber {
    groups: RaftGroups,
    interval: Duration,
    started_ms: u64,
    /// When the replica that has waited longest was last scrubbed.
    oldest_ms: Arc<AtomicU64>,
}

impl Scrubber {
    /// Each replica is due at most `interval` after its last scrub. Nothing is read before [`Scrubber::run`].
    #[must_use]
    pub fn new(groups: RaftGroups, interval: Duration) -> Self {
        let started_ms = groups.peers().env().wall_clock_ms();
        Self { groups, interval, started_ms, oldest_ms: Arc::new(AtomicU64::new(started_ms)) }
    }

    /// The time between two scrubs of a replica.
    #[must_use]
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// The longest time that any replica has gone without a scrub. One that never had any counts from the node's start.
    #[must_use]
    pub fn age(&self) -> Duration {
        Duration::from_millis(self.now_ms().saturating_sub(self.oldest_ms.load(Ordering::Relaxed)))
    }

    /// Runs until the future is dropped.
    pub async fn run(self) {
        tokio::join!(repair_backlog::run(&self.groups), self.keep_scrubbing());
    }

    async fn keep_scrubbing(&self) {
        // When each replica's last scrub finished. Keeping this in memory saves a disk read for each replica in each
        // search.
        let mut finished: BTreeMap<ReplicaId, u64> = BTreeMap::new();
        let search_pause = SEARCH_PAUSE_MAX.min(self.interval / 8);
        // A new replica is due at once, so nodes that have started together must search at different times.
        sleep(self.stagger().offset_in(search_pause)).await;
        loop {
            sleep(search_pause).await;
            let mut replicas = Vec::new();
            for group in self.groups.list() {
                let finished_ms = match finished.get(&group.replica()) {
                    Some(finished_ms) => *finished_ms,
                    None => group.running().log.scrub_progress().await.finished_ms,
                };
                // A time in the future comes from a wrong clock.
                replicas.push((if finished_ms > self.now_ms() { 0 } else { finished_ms }, group));
            }
            finished = replicas.iter().map(|(finished_ms, group)| (group.replica(), *finished_ms)).collect();
            finished.extend(self.scrub_due(replicas).await);
        }
    }

    /// Scrubs the replicas that are due, the longest waiting first. Returns when each scrub ended.
    async fn scrub_due(&self, mut replicas: Vec<(u64, RaftGroup)>) -> Vec<(ReplicaId, u64)> {
        // Ties are broken at random, so that the nodes don't all leave the same partition for last.
        fastrand::shuffle(&mut replicas);
        replicas.sort_by_key(|(finished_ms, _)| *finished_ms);
        // Fast enough to read all replicas in half the interval, and to compare them in another quarter.
        let bytes: u64 = replicas.iter().map(|(_, group)| group.progress().borrow().local_bytes).sum();
        let bytes_per_second = (2 * bytes / self.interval.as_secs().max(1)).max(BYTES_PER_SECOND_MIN);
        let oldest_finished = replicas.iter().map(|(finished_ms, _)| *finished_ms).find(|at| *at > 0);
        let unscrubbed_since = oldest_finished.unwrap_or(u64::MAX).min(self.started_ms);

        let mut scrubbed = Vec::new();
        // The earliest time of a last scrub among the replicas whose scrub fails in this pass.
        let mut oldest_ms = self.now_ms();
        for (finished_ms, group) in replicas {
            let since_ms = if finished_ms == 0 { unscrubbed_since } else { finished_ms };
            self.oldest_ms.store(oldest_ms.min(since_ms), Ordering::Relaxed);
            if !is_due(self.stagger(), self.interval, finished_ms, self.now_ms()) {
                return scrubbed;
            }
            let log = group.running().log.clone();
            match self.scrub(&log, bytes_per_second).await {
                Ok(finished_ms) => {
                    scrubbed.push((group.replica(), finished_ms));
                    self.compare(&group, 2 * bytes_per_second).await;
                }
                Err(StorageError::Closed) => {}
                Err(error) => {
                    tracing::warn!(group = %group.id(), %error, "the scrub of a replica failed, and will be repeated");
                    oldest_ms = oldest_ms.min(since_ms);
                }
            }
        }
        self.oldest_ms.store(oldest_ms, Ordering::Relaxed);
        scrubbed
    }

    /// Scrubs one replica, from where its last scrub was interrupted. Returns the time at which it finished.
    async fn scrub(&self, log: &RaftLog, bytes_per_second: u64) -> Result<u64, StorageError> {
        let progress = log.scrub_progress().await;
        let mut scrub = log.scrub(progress.next_index);
        let mut steps = 0;
        let pacer = log.background_budget().pacer();
        while let Some(bytes) = scrub.step().await? {
            steps += 1;
            if steps % STEPS_PER_SAVE == 0 {
                log.save_scrub_progress(ScrubProgress { next_index: scrub.next_index(), ..progress });
            }
            self.pause(&pacer, bytes, bytes_per_second).await;
        }
        let finished_ms = self.now_ms();
        log.save_scrub_progress(ScrubProgress { finished_ms, next_index: 0 });
        Ok(finished_ms)
    }

    /// Compares the replicas of a group. So that only one node does this, it is left to the first voter that is
    /// reachable and has no slow disk.
    async fn compare(&self, group: &RaftGroup, bytes_per_second: u64) {
        let can = |voter: &Replica| self.groups.reachable(voter.node) && !self.groups.has_slow_disk(voter.node);
        let Some(own) = group.members().into_iter().find(can).filter(|first| first.id == group.replica()) else {
            return;
        };
        let mut comparison = Comparison::default();
        let pacer = self.groups.storage().background_budget().pacer();
        while let Some(next) =
            pacer.uncharged(self.groups.compare(group.id(), own, comparison)).await.filter(|next| !next.is_finished)
        {
            self.pause(&pacer, next.step_bytes, bytes_per_second).await;
            comparison = next;
        }
    }

    /// Pauses after a step, for as long as the read rate or the node's budget for background work requires. The
    /// budget's pauses shrink while a replica is overdue, and stop once it is overdue by half an interval.
    async fn pause(&self, pacer: &Pacer, bytes: u64, bytes_per_second: u64) {
        let end = Instant::now() + Duration::from_micros(bytes.max(STEP_BYTES_MIN) * 1_000_000 / bytes_per_second);
        pacer.step(Urgency(2.0 * (self.age().div_duration_f64(self.interval) - 1.0))).await;
        pacer.uncharged(sleep_until(end)).await;
    }

    fn stagger(&self) -> Stagger {
        Stagger::of(self.groups.node())
    }

    fn now_ms(&self) -> u64 {
        self.groups.peers().env().wall_clock_ms()
    }
}

/// A replica is due if it was never scrubbed, or if the node's turn has come since its last scrub. The *turn* is one
/// moment in each interval that depends on the node's id, so that the replicas of a partition aren't read at the same
/// time.
fn is_due(stagger: Stagger, interval: Duration, finished_ms: u64, now_ms: u64) -> bool {
    let waited = Duration::from_millis(now_ms.saturating_sub(finished_ms));
    finished_ms == 0 || waited >= stagger.until_turn(Duration::from_millis(finished_ms), interval)
}

#[cfg(test)]
mod tests {
    use quorate_model::NodeId;

    use super::*;

    #[test]
    fn replicas_that_were_scrubbed_together_are_due_at_different_times_within_the_interval() {
        let interval = Duration::from_secs(100);
        let finished_ms = 1_800_000_000_000;
        let due_after_seconds = |node: u64| {
            let stagger = Stagger::of(NodeId::new(node));
            (0..=100_u64).find(|seconds| is_due(stagger, interval, finished_ms, finished_ms + 1_000 * seconds))
        };

        assert_eq!([1, 2, 3].map(due_after_seconds), [Some(62), Some(24), Some(86)]);
        assert!(is_due(Stagger::of(NodeId::MIN), interval, 0, 1), "a replica that was never scrubbed");
    }
}
