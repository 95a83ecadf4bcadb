//! Frees the unneeded messages behind a queue's oldest needed one, by a rewrite that leaves them out
//! (docs/design/retention.md).

use std::time::Duration;

use quorate_model::Offset;
use quorate_model::meta::unhandled::Unhandled;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::jobs::JobsStep;
use quorate_model::partition::rewrite::{CleanupStep, Purpose};
use tokio::time::Instant;
use tracing::debug;

use super::usage::Usage;
use super::{CleanupState, LedPartition};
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
    /// Begins a rewrite if that would free half of the partition's bytes. If the topic allows no rewrite, returns the
    /// bytes that stay for that reason, and otherwise 0.
    pub(super) async fn begin_freeing_if_due(
        &self,
        state: &mut CleanupState,
        usage: &Usage,
        Unneeded { mut offsets, oldest_kept, old_ms, is_short }: Unneeded,
    ) -> Result<u64, ApiError> {
        let before = offsets.count(&(Offset::ZERO..oldest_kept));
        let stored_bytes = usage.bytes_of(&usage.present);
        let freed_bytes =
            |offsets: &OffsetSet| usage.bytes_of(&offsets.clone().within(&(oldest_kept..Offset::new(u64::MAX))));
        let bytes = freed_bytes(&offsets);
        let enough = bytes_worth_a_rewrite(stored_bytes, is_short);
        if bytes < enough || self.running().is_some() {
            return Ok(0);
        }

        // Only the old messages may be freed, and they alone must still be worth the rewrite.
        let fewest = u128::from(offsets.len() - before) * u128::from(enough) / u128::from(bytes);
        let fewest = before + u64::try_from(fewest).unwrap_or(0).max(1);
        let Some(end) = self.end_of_old(&offsets, fewest, old_ms).await else { return Ok(0) };
        offsets = offsets.within(&(Offset::ZERO..end));
        let bytes = freed_bytes(&offsets);

        let has_tier = self.map.local_retention(self.id.topic).is_some() || self.look(|it| it.tier().is_used());
        if self.id.topic.is_keyed() || has_tier {
            return Ok(bytes);
        }

        let now_ms = self.cluster.env.wall_clock_ms();
        let oldest = self.cluster.message_times.of(self.group, oldest_kept).await;
        let oldest_age = oldest.map(|it| Duration::from_millis(now_ms.abs_diff(it.appended_ms)));
        let is_due = is_freeing_due(bytes, oldest_age, state.freed.map(|at| at.elapsed()));
        let requests = self.map.rewrite_requests(self.id.topic, self.group.id());
        let has_other_work = self.look(|it| it.has_given_up(requests) || requests.is_beyond(it.rewrites().fulfilled));

        if is_due && !has_other_work {
            state.freed = Some(Instant::now());
            offsets.compress();
            let purpose = Purpose { time_ms: now_ms, ..Purpose::default() };
            self.propose(CleanupStep::Jobs(JobsStep::BeginFreeing(purpose, offsets))).await?;
            debug!(partition = self.label(), bytes, "a rewrite begins that frees acknowledged messages");
        }
        Ok(0)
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

    /// The step that ends a rewrite whose copies lack the `freed` messages. The step aborts the rewrite if a freed
    /// message is needed again, as after a seek.
    pub(super) async fn end_of_freeing(
        &self,
        mut state: CleanupState,
        generation: u64,
        freed: &OffsetSet,
    ) -> Result<CleanupStep, ApiError> {
        // The newest map has every subscription whose creation was acknowledged. A later subscription is promised only
        // the messages from its creation on.
        let newest = self.with_newest_map().await.ok_or_else(|| self.cluster.no_metadata_leader())?;
        let abort = CleanupStep::Abort { generation, has_failed: false };
        let cleanup = newest.map.cleanup(self.id.topic);
        let mut subscriptions = self.look(|machine| Vec::from_iter(machine.subscriptions().ids()));
        subscriptions.extend(newest.map.subscriptions_of(self.id.topic).iter().map(|it| it.id));
        subscriptions.sort();
        let Some(settled) = newest.settled_by_any(&mut state).await?.filter(|_| cleanup.is_queue) else {
            return Ok(abort);
        };

        let mut wanted = newest.usage(&mut state, &settled).await?.needed;
        if let Some(handled) = self.handled().filter(|_| cleanup.unhandled == Unhandled::Keep) {
            wanted |= &handled.unhandled_of(freed.clone()).without(&handled.abandoned);
        }
        wanted &= freed;
        if !wanted.is_empty() {
            return Ok(abort);
        }

        let time_ms = self.cluster.env.wall_clock_ms();
        let seeks = settled.seeks;
        Ok(CleanupStep::Jobs(JobsStep::FinishFreeing { generation, time_ms, seeks, subscriptions }))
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
