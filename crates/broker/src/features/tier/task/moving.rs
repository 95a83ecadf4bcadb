//! Uploads the log segments that are beyond the local retention, and purges them.

use quorate_model::partition::tier::TierStep;
use quorate_model::partition::tier::manifest::Manifest;
use quorate_model::{Offset, PartitionCommand, Retention};

use super::objects::OBJECT_BYTES;
use super::{TierPass, Unfinished, WorkerState, deleted};
use crate::features::tier::engine::status::TierBlocker;
use crate::log::led_partition::LedPartition;

/// The local limits are multiplied by this factor to decide when a log segment is closed. A segment closes at 1/32 of
/// the result, which gives eight segments for each local limit.
const SEGMENT_FACTOR: u64 = 4;
/// The most new objects that are uploaded before a manifest is committed. A large manifest is costly to write, so one
/// more is allowed for each thousand objects that it has.
const OBJECTS_PER_COMMIT: usize = 16;

impl TierPass<'_> {
    /// Uploads the log segments that are beyond the local retention, and purges those that are uploaded and verified.
    pub(super) async fn move_due(&self, memory: &mut WorkerState) -> Result<(), Unfinished> {
        let led = &self.led;
        let Some(mut limits) = led.map.local_retention(led.id.topic) else { return Ok(()) };
        // An unfinished import moves its messages at once. They count as newly appended, and the whole imported history
        // may not fit on the disks.
        limits.age_ms = if led.is_partial_copy() { Some(0) } else { limits.age_ms.filter(|_| led.now_ms().is_some()) };
        let now_ms = led.cluster.env.wall_clock_ms();
        self.close_segment_if_old(limits.age_ms, now_ms).await?;

        // `due` ends the segments that are beyond the local retention, `decided` those of them without an open
        // transaction, and `purgeable` those that deduplication doesn't need either.
        let purgeable_ms = led.purgeable_until_ms();
        let ends = led.look(|machine| {
            let retained = machine.retained();
            let due = retained.removable(&limits, now_ms).filter(|due| machine.has_to_purge(*due))?;
            let decided = retained.last_end_before(due.min(machine.stable_offset()), u64::MAX).unwrap_or_default();
            Some((due, decided, retained.last_end_before(decided, purgeable_ms).unwrap_or_default()))
        });
        let Some((due, decided, purgeable)) = ends else { return Ok(()) };

        let uploaded = self.upload_until(decided).await;
        let end = purgeable.min(self.state().end());
        if led.look(|it| it.has_to_purge(end)) {
            if led.look(|it| it.rewrites().running.is_some()) {
                return Err(TierBlocker::Rewrite.into());
            }
            if led.group.is_changing() {
                // A replica is being added. The log must not be purged while that replica still receives it.
                return Err(TierBlocker::Replica.into());
            }
            self.check_unpurged(&mut memory.checks, uploaded.as_ref().map_or(end, |start| end.min(*start))).await?;
            self.propose(TierStep::Purge(end)).await?;
            led.cluster.cleanup.tiers.block(led.group.id(), None);
        }

        uploaded?;
        match (decided < due, purgeable < decided) {
            (true, _) => Err(TierBlocker::Transaction.into()),
            (false, true) => Err(TierBlocker::Deduplication.into()),
            (false, false) => Ok(()),
        }
    }

    async fn close_segment_if_old(&self, age_ms: Option<u64>, now_ms: u64) -> Result<(), Unfinished> {
        let age_ms = age_ms.map(|limit| limit.saturating_mul(SEGMENT_FACTOR));
        let is_due = self.led.look(|machine| {
            let retained = machine.retained();
            retained.has_spare_segments()
                && retained.closing_due(&Retention { age_ms, ..Retention::UNLIMITED }, now_ms).is_some()
        });
        if is_due { self.propose_retention(PartitionCommand::CloseSegment).await } else { Ok(()) }
    }

    /// Uploads the next objects before `end`, and commits a manifest with those that have succeeded. Returns the offset
    /// at which the new objects begin.
    async fn upload_until(&self, end: Offset) -> Result<Offset, Unfinished> {
        if self.state().end().max(self.log_start()) >= end {
            return Ok(end);
        }
        if self.state().manifest.is_none() {
            self.check_shared().await?;
            deleted::register(self.tier, self.cluster, self.led.group.id()).await?;
        }
        if !self.state().is_used() {
            // The step `Fence` raises the version of the partition's tier, which marks the tier as used. So the
            // partition has a worker from now on. That worker deletes the objects of this upload if it fails, even if
            // the topic no longer has a local retention.
            self.propose(TierStep::Fence(0)).await?;
        }
        let (version, manifest) = self.manifest().await?;
        let mut manifest = Manifest::clone(&manifest);
        let mut outcome = Ok(());
        let mut next = manifest.objects.last().map_or(Offset::ZERO, |it| it.offsets.end);
        let before = manifest.objects.len();
        let start = next;
        while outcome.is_ok()
            && next.max(self.log_start()) < end
            && manifest.objects.len() - before < OBJECTS_PER_COMMIT + before / 1_000
        {
            outcome = self.write_object(version, next..end, OBJECT_BYTES, &mut manifest).await.map(|end| next = end);
        }
        if manifest.objects.len() > before {
            self.commit(version, manifest).await?;
        }
        outcome.map(|()| start)
    }
}

/// The command that closes a segment that is large for the local retention. The task for retention proposes it, because
/// a pass of the tier may upload for minutes, and only whole segments move.
pub(crate) fn closing_for_size(led: &LedPartition<'_>) -> Option<PartitionCommand> {
    let bytes = Some(led.map.local_retention(led.id.topic)?.bytes?.saturating_mul(SEGMENT_FACTOR));
    led.look(|machine| {
        let retained = machine.retained();
        let closing =
            retained.closing_due(&Retention { bytes, ..Retention::UNLIMITED }, led.cluster.env.wall_clock_ms());
        closing.filter(|_| retained.has_spare_segments())
    })
}
