//! Frees the unneeded messages behind a queue's oldest needed one, by a rewrite that leaves them out
//! (docs/design/retention.md).

use std::time::Duration;

use quorate_model::Offset;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::jobs::JobsStep;
use quorate_model::partition::rewrite::{CleanupStep, Purpose};
use tokio::time::Instant;
use tracing::debug;

use super::RetentionState;
use super::plan::END;
use super::queues::StoredJobs;
use crate::features::retention::engine::Blocker;
use crate::features::rewrites::task::SURVIVOR_OVERHEAD_BYTES;
use crate::log::led_partition::LedPartition;
use crate::platform::error::ApiError;

/// A rewrite that frees this many bytes begins at once.
const URGENT_BYTES: u64 = 64 << 20;
/// A smaller rewrite waits until the oldest kept message has this age, and for this time after the last rewrite. That
/// message is usually settled meanwhile, and then a trim frees the space more cheaply.
const PAUSE: Duration = Duration::from_secs(10);

/// The fewest freed bytes that are worth a rewrite, unless space is short.
const BYTES_MIN: u64 = 64 << 10;

/// The messages that a rewrite could leave out.
pub(super) struct Unneeded {
    pub(super) offsets: OffsetSet,
    /// The oldest message that stays. The messages before it need no rewrite, because a trim will free them.
    pub(super) oldest_kept: Offset,
    /// Only messages that were appended until this time may be freed.
    pub(super) old_ms: u64,
    /// Whether space is short: the queue has reached half of a limit, or a replica's disk is low.
    pub(super) is_short: bool,
}

/// The fewest bytes that a rewrite must free to be worth its copies, in a partition that stores `stored_bytes`.
fn bytes_worth_a_rewrite(stored_bytes: u64, is_short: bool) -> u64 {
    (stored_bytes / 2).max(if is_short { 1 } else { BYTES_MIN })
}

/// Whether a rewrite that frees enough bytes begins now. `oldest_age` is the age of the oldest message that stays, if
/// it is known. `since_last` is the time since this leader began the last such rewrite, if it has begun any.
fn is_freeing_due(freed_bytes: u64, oldest_age: Option<Duration>, since_last: Option<Duration>) -> bool {
    let has_stayed = oldest_age.is_some_and(|age| age >= PAUSE);
    let has_paused = since_last.is_none_or(|time| time >= PAUSE);
    (has_stayed && has_paused) || freed_bytes >= URGENT_BYTES
}

impl LedPartition<'_> {
    /// Begins a rewrite if that would free half of the partition's bytes. Returns a blocker if a disk lacks the space.
    pub(super) async fn begin_freeing_if_due(
        &self,
        state: &mut RetentionState,
        stored: &StoredJobs,
        unneeded: Unneeded,
    ) -> Result<Option<Blocker>, ApiError> {
        let freeable = self.worth_freeing(stored, &unneeded).await;
        let has_tier = self.map.local_retention(self.id.topic).is_some() || self.look(|it| it.tier().is_used());
        let may_rewrite = !self.id.topic.is_keyed() && !has_tier;
        let held_bytes = freeable.as_ref().filter(|_| !may_rewrite).map_or(0, |(_, bytes)| *bytes);
        self.cluster.cleanup.update(self.group.id(), |work| work.held_bytes = held_bytes);
        let Some((mut offsets, bytes)) = freeable.filter(|_| may_rewrite) else { return Ok(None) };

        let now_ms = self.cluster.env.wall_clock_ms();
        let oldest = self.cluster.message_times.of(self.group, unneeded.oldest_kept).await;
        let oldest_age = oldest.map(|it| Duration::from_millis(now_ms.abs_diff(it.appended_ms)));
        let requests = self.map.rewrite_requests(self.id.topic, self.group.id());
        let has_other_work = self.look(|it| it.has_given_up(requests) || requests.is_beyond(it.rewrites().fulfilled));
        if has_other_work || !is_freeing_due(bytes, oldest_age, state.freed.map(|at| at.elapsed())) {
            return Ok(None);
        }

        // A rewrite that lacks space is aborted. The margin covers the difference between this estimate and its own.
        let survivors = stored.all.clone().without(&offsets);
        let copied_bytes = stored.bytes_of(&survivors) / 8 * 9 + survivors.len() * SURVIVOR_OVERHEAD_BYTES;
        if let Some(node) = self.node_without_space(copied_bytes).await {
            return Ok(Some(Blocker::Disk(copied_bytes, node)));
        }

        state.freed = Some(Instant::now());
        offsets.compress();
        let purpose = Purpose { time_ms: now_ms, ..Purpose::default() };
        self.propose(CleanupStep::Jobs(JobsStep::BeginFreeing(purpose, offsets))).await?;
        debug!(partition = self.label(), bytes, "a rewrite begins that frees finished jobs");
        Ok(None)
    }

    /// The unneeded jobs that are old enough, and the bytes of those that no trim will free. `None` if they aren't
    /// worth a rewrite.
    async fn worth_freeing(&self, stored: &StoredJobs, unneeded: &Unneeded) -> Option<(OffsetSet, u64)> {
        let Unneeded { ref offsets, oldest_kept, old_ms, is_short } = *unneeded;
        let freed_bytes = |offsets: &OffsetSet| stored.bytes_of(&offsets.clone().within(&(oldest_kept..END)));
        let bytes = freed_bytes(offsets);
        let enough = bytes_worth_a_rewrite(stored.bytes_of(&stored.all), is_short);
        if bytes < enough || self.running().is_some() {
            return None;
        }

        // Only the old messages may be freed, and they alone must still be worth the rewrite.
        let before = offsets.count(&(Offset::ZERO..oldest_kept));
        let fewest = u128::from(offsets.len() - before) * u128::from(enough) / u128::from(bytes);
        let fewest = before + u64::try_from(fewest).unwrap_or(0).max(1);
        let old = offsets.clone().within(&(Offset::ZERO..self.end_of_old(offsets, fewest, old_ms).await?));
        let bytes = freed_bytes(&old);
        Some((old, bytes))
    }

    /// Finds the messages among `offsets` that were appended until `old_ms`, by a binary search. Returns the offset
    /// after the last of them, or `None` if there are fewer than `fewest`.
    async fn end_of_old(&self, offsets: &OffsetSet, fewest: u64, old_ms: u64) -> Option<Offset> {
        let are_old = async |count: u64| match offsets.nth(count - 1) {
            Some(_) if old_ms == u64::MAX => true,
            Some(last) => {
                self.cluster.message_times.of(self.group, last).await.is_some_and(|it| it.appended_ms <= old_ms)
            }
            None => false,
        };
        if !are_old(fewest).await {
            return None;
        }
        let mut old = fewest;
        let mut too_many = offsets.len() + 1;
        while too_many - old > 1 {
            let middle = old.midpoint(too_many);
            *if are_old(middle).await { &mut old } else { &mut too_many } = middle;
        }
        offsets.nth(old - 1).map(Offset::next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrite_must_free_half_of_the_partition_and_a_minimum_unless_space_is_short() {
        assert_eq!(
            [0, 100, 1 << 20].map(|stored| bytes_worth_a_rewrite(stored, false)),
            [BYTES_MIN, BYTES_MIN, 1 << 19]
        );
        assert_eq!([0, 100, 1 << 20].map(|stored| bytes_worth_a_rewrite(stored, true)), [1, 50, 1 << 19]);
    }

    #[test]
    fn small_rewrite_waits_for_a_trim_and_after_the_last_rewrite_but_a_large_one_does_not() {
        let small = URGENT_BYTES - 1;
        let recently = Some(PAUSE / 2);

        assert!(is_freeing_due(small, Some(PAUSE), None));
        assert!(is_freeing_due(small, Some(PAUSE), Some(PAUSE)));
        assert!(!is_freeing_due(small, Some(PAUSE), recently));
        assert!(!is_freeing_due(small, recently, None));
        assert!(!is_freeing_due(small, None, None));
        assert!(is_freeing_due(URGENT_BYTES, None, recently));
    }
}
