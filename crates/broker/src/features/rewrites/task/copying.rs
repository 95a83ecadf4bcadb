//! Carries out a rewrite, which removes messages from the middle of a log by copying the others to a new log. It
//! chooses the records that stay (the *survivors*), copies them, verifies the copies, and switches the partition to
//! them.

use std::ops::Range;

use quorate_model::partition::OffsetSet;
use quorate_model::partition::block::{BlockBuilder, CopiedBatch};
use quorate_model::partition::jobs::JobsStep;
use quorate_model::partition::rewrite::{CleanupStep, RewriteKind};
use quorate_model::partition::streams::StreamKey;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionMachine};
use roaring::RoaringTreemap;
use tracing::{debug, error};

use super::scan::{Attempt, OldPart};
use super::verifying::Verdict;
use super::{LedPartition, Rewriter};
use crate::platform::error::ApiError;
use crate::platform::rate_limiter::RateLimiter;
use crate::routing::batch_parts::corrupt;

/// An estimate of the additional bytes that a surviving record takes if it becomes a batch of its own.
pub(crate) const SURVIVOR_OVERHEAD_BYTES: u64 = 20;

impl Rewriter {
    /// Continues the partition's rewrite at its cursor, and ends it. After an error, a later attempt continues.
    pub(super) async fn rewrite(&self, led: &LedPartition<'_>) -> Result<(), ApiError> {
        let Some(attempt) = self.begin_attempt(led).await? else { return Ok(()) };

        // Without `offsets`, every readable record survives.
        let (offsets, key_range) = match attempt.rewrite.purpose.compacts {
            true => attempt.survivors().await.map(|it| (Some(it.offsets), Some(it.key_range)))?,
            false => {
                let survivors = |freed| led.group.kept_set(attempt.start..attempt.rewrite.end).without(freed).into();
                (attempt.freed.as_ref().map(survivors), None)
            }
        };

        let bytes = attempt.bytes_to_copy(offsets.as_ref());
        let lacks_space = led.node_without_space(bytes).await.is_some();
        let waits_for = (lacks_space && attempt.freed.is_none()).then_some(bytes);
        self.cluster.cleanup.update(led.group.id(), |work| work.lacks_bytes = waits_for);
        if lacks_space && attempt.freed.is_some() {
            // The survivors were fixed when the rewrite began. A later rewrite copies fewer, as more jobs are finished.
            return led.propose(CleanupStep::Abort { generation: attempt.rewrite.generation, has_failed: false }).await;
        }
        if lacks_space {
            return Ok(());
        }

        attempt.copy(offsets).await?;
        let verdict = attempt.verify(key_range).await?;
        self.end_rewrite(&attempt, verdict).await
    }

    /// Reads the state of the running rewrite. `None` if there is none, or if an importer sends its copies.
    async fn begin_attempt<'a>(&'a self, led: &'a LedPartition<'a>) -> Result<Option<Attempt<'a>>, ApiError> {
        let term = led.group.leadership().term;
        // The copies that an earlier leader has proposed must be applied, or the rewrite's cursor would be outdated.
        led.read_barrier().await?;
        let (running, kind, freed) =
            led.look(|it| (it.rewrites().running.clone(), it.rewrite_kind(), it.jobs().freeing.clone()));
        let Some(rewrite) = running else { return Ok(None) };

        let compacts_before = match kind {
            Some(RewriteKind::Replacement) => return Ok(None),
            Some(RewriteKind::Partial { before, .. }) => before,
            None => rewrite.end,
        };
        if rewrite.purpose.compacts {
            // A compaction also covers the tier. Only the tier's manifest says which offsets there have no record, so
            // it must be loaded first.
            led.group.records().manifest().await.map_err(|error| ApiError::from_read(error.into(), &led.label()))?;
        }

        let start = led.look(PartitionMachine::log_start).max(rewrite.start);
        let bytes_per_second = self.bytes_per_second;
        let pacer = led.cluster.router.groups().storage().background_budget().pacer();
        let log_bytes = led.group.progress().borrow().bytes;
        let has_waiting_queue = &self.has_waiting_queue;
        Ok(Some(Attempt {
            led,
            dispatch: &self.dispatch,
            rewrite,
            freed,
            compacts_before,
            bytes_per_second,
            pacer,
            log_bytes,
            has_waiting_queue,
            term,
            start,
        }))
    }

    /// Proposes the step that switches the partition to the verified copies, or that aborts the rewrite.
    async fn end_rewrite(&self, attempt: &Attempt<'_>, verdict: Verdict) -> Result<(), ApiError> {
        let led = attempt.led;
        let generation = attempt.rewrite.generation;

        match verdict {
            Verdict::Correct { tombstones, lost } => {
                let time_ms = led.cluster.env.wall_clock_ms();
                let step = match &attempt.freed {
                    Some(freed) => self.end_of_freeing(led, generation, freed).await?,
                    None => CleanupStep::Finish { generation, time_ms, tombstones, lost },
                };
                let is_finished = !matches!(step, CleanupStep::Abort { .. });
                led.propose(step).await?;
                led.cluster.metrics.cleanup.finished.inc_by(is_finished.into());
                debug!(partition = led.label(), end = %attempt.rewrite.end, is_finished, "a rewrite has ended");
            }
            Verdict::Wrong(why) => {
                // A deletion during the rewrite can explain the mismatch: the deleted record no longer replaces the
                // older values of its key. That isn't counted as a failure.
                let has_failed = led.look(|machine| machine.deleted().deletions()) == attempt.rewrite.deletions;
                if has_failed {
                    error!(partition = led.label(), why, "the copies of a rewrite are wrong; the old log is kept");
                    led.cluster.metrics.cleanup.failed.inc();
                }
                led.propose(CleanupStep::Abort { generation, has_failed }).await?;
            }
        }
        Ok(())
    }

    /// The step that ends a rewrite whose copies lack the `freed` jobs of a queue. The step aborts the rewrite if one
    /// of them must stay after all, as after a seek.
    async fn end_of_freeing(
        &self,
        led: &LedPartition<'_>,
        generation: u64,
        freed: &OffsetSet,
    ) -> Result<CleanupStep, ApiError> {
        let newest = led.with_newest_map().await.ok_or_else(|| self.cluster.no_metadata_leader())?;
        let topic = led.id.topic;
        let mut subscriptions = led.look(|machine| Vec::from_iter(machine.subscriptions().ids()));
        subscriptions.sort();
        // A subscription that takes the unhandled jobs doesn't owe them until it has begun.
        let have_begun = newest.is_copy()
            || newest.map.subscriptions_of(topic).iter().all(|info| subscriptions.binary_search(&info.id).is_ok());

        let owed = self.dispatch.scans.owed_by_all(&newest).await;
        let mut kept = if newest.map.keeps_unhandled(topic) { led.unhandled_of(freed) } else { OffsetSet::default() };
        kept |= &owed.union();
        kept &= freed;
        if !kept.is_empty() || !have_begun || !newest.map.cleanup(topic).is_queue || newest.is_partial_copy() {
            return Ok(CleanupStep::Abort { generation, has_failed: false });
        }

        let time_ms = self.cluster.env.wall_clock_ms();
        Ok(CleanupStep::Jobs(JobsStep::FinishFreeing { generation, time_ms, seeks: owed.seeks, subscriptions }))
    }
}

/// Collects the copies into blocks, and proposes each block as a log entry, one at a time.
struct Writer<'a> {
    attempt: &'a Attempt<'a>,
    block: BlockBuilder,
    rate_limiter: RateLimiter,
}

impl Attempt<'_> {
    /// Estimates the bytes that remain to be copied. All records count as equally large.
    fn bytes_to_copy(&self, survivors: Option<&RoaringTreemap>) -> u64 {
        let group = self.led.group;
        let rest = self.rewrite.cursor.max(self.start)..self.rewrite.end;
        let progress = *group.progress().borrow();
        let all = group.count_present(&(self.start..progress.end)).max(1);
        let undeleted = || group.count_present(&rest).saturating_sub(progress.deleted_and_stored);
        let records = survivors.map_or_else(undeleted, |it| it.range_cardinality(rest.start.get()..));
        let stored = if self.rewrite.purpose.compacts { progress.bytes } else { progress.local_bytes };
        let bytes = u128::from(stored) * u128::from(records) / u128::from(all);
        let overhead = survivors.map_or(0, |_| records * SURVIVOR_OVERHEAD_BYTES);
        u64::try_from(bytes).unwrap_or(u64::MAX).saturating_add(overhead)
    }

    /// Copies the readable records, or only the `survivors` among them.
    async fn copy(&self, survivors: Option<RoaringTreemap>) -> Result<(), ApiError> {
        let cursor = if is_planted(Bug::RewriteCursorUnchecked) { self.start } else { self.rewrite.cursor };
        if cursor >= self.rewrite.end {
            return Ok(());
        }

        let mut writer = Writer {
            attempt: self,
            block: BlockBuilder::new(cursor),
            rate_limiter: RateLimiter::new(self.bytes_per_second),
        };
        let mut scan = self.scan("copying", 0.0..1.0, cursor);
        let mut released_ms = 0;
        while let Some(old) = scan.next().await? {
            let (copy, has_times) = match old {
                OldPart::Batch(copy, has_times) => (copy, has_times),
                OldPart::Version(stream, offset) => {
                    if self.is_version(stream, offset).await? {
                        writer.add(OldPart::Version(stream, offset)).await?;
                    }
                    continue;
                }
            };
            let parts = self.parts_to_copy(&copy, has_times, cursor, survivors.as_ref(), &mut released_ms).await?;
            for part in parts {
                writer.add(part).await?;
            }
        }

        if writer.block.start() < self.rewrite.end {
            writer.flush(self.rewrite.end).await?;
        }
        Ok(())
    }

    /// Cuts a batch of the old log into the parts that the new log gets, from `cursor` on and in the order of offsets.
    ///
    /// Unless the batch `has_times`, each part's `released_ms` is looked up. The argument `released_ms` carries that
    /// time from one part to the next, because the lookup starts from it.
    async fn parts_to_copy(
        &self,
        copy: &CopiedBatch,
        has_times: bool,
        cursor: Offset,
        survivors: Option<&RoaringTreemap>,
        released_ms: &mut u64,
    ) -> Result<Vec<OldPart>, ApiError> {
        // An earlier leader may have ended a block within the batch.
        let offsets = copy.base_offset.max(cursor)..copy.offsets().end;
        let kept = self.led.group.kept(offsets.clone());
        let mut parts: Vec<OldPart> = self
            .erased_versions(copy, &offsets, &kept)
            .await?
            .into_iter()
            .map(|(key, at)| OldPart::Version(key, at))
            .collect();

        let kept = survivors.map_or_else(|| kept.clone(), |survivors| runs_in(survivors, &kept));
        for mut part in copy.parts(self.led.id, &kept).map_err(|error| corrupt(copy.base_offset, &error.to_string()))? {
            if !has_times {
                let found = self.led.group.released_before(part.base_offset, &part.batch, *released_ms).await;
                // A delayed message lacks its index row only if retention has just removed it. The last time is then
                // kept.
                *released_ms =
                    found.map_err(|error| ApiError::from_read(error, &self.led.label()))?.unwrap_or(*released_ms);
                part.released_ms = *released_ms;
            }
            if is_planted(Bug::SlicesRenumbered) && kept.len() == 1 {
                part.base_offset = offsets.start;
            }
            if is_planted(Bug::AppendTimeReplaced) {
                part.appended_ms = self.rewrite.purpose.time_ms;
            }
            parts.push(OldPart::Batch(part, true));
        }

        parts.sort_by_key(OldPart::offset);
        Ok(parts)
    }

    /// Finds the streams whose last event is among the `offsets` of a batch, and isn't `kept`. The new log must still
    /// have that event's offset, which is the stream's version. A key-value store keeps no such versions.
    pub(super) async fn erased_versions(
        &self,
        copy: &CopiedBatch,
        offsets: &Range<Offset>,
        kept: &[Range<Offset>],
    ) -> Result<Vec<(StreamKey, Offset)>, ApiError> {
        let topic = self.led.id.topic;
        if !topic.is_keyed()
            || self.led.map.is_store(topic)
            || kept == std::slice::from_ref(offsets)
            || is_planted(Bug::ErasedStreamForgotten)
        {
            return Ok(Vec::new());
        }
        let records = copy.batch.records().map_err(|error| corrupt(copy.base_offset, &error.to_string()))?;
        let numbered =
            (copy.base_offset.get()..).map(Offset::new).zip(&records).filter(|(_, it)| !it.ordering_key.is_empty());
        let lasts: std::collections::BTreeMap<_, _> =
            numbered.map(|(offset, it)| (StreamKey::of(&it.ordering_key), offset)).collect();
        let is_kept =
            |offset: Offset| kept.get(kept.partition_point(|it| it.end <= offset)).is_some_and(|it| it.start <= offset);
        let mut versions = Vec::new();
        for (stream, offset) in lasts {
            if offsets.contains(&offset) && !is_kept(offset) && self.is_version(stream, offset).await? {
                versions.push((stream, offset));
            }
        }
        Ok(versions)
    }

    /// Whether the last event of a stream has this offset.
    pub(super) async fn is_version(&self, stream: StreamKey, offset: Offset) -> Result<bool, ApiError> {
        let last = self.led.group.last_event(stream, &self.led.group.index_scope()).await;
        Ok(last.map_err(|error| ApiError::from_read(error, &self.led.label()))?.is_some_and(|row| row.offset == offset))
    }
}

impl Writer<'_> {
    async fn add(&mut self, part: OldPart) -> Result<(), ApiError> {
        let has_room = match &part {
            OldPart::Batch(copy, _) => self.block.has_room(&copy.batch),
            OldPart::Version(..) => self.block.has_room_for_version(),
        };
        if !has_room {
            self.flush(self.block.end()).await?;
        }
        match part {
            OldPart::Batch(copy, _) => self.block.push(&copy),
            OldPart::Version(stream, offset) => self.block.push_version(stream, offset),
        }
        Ok(())
    }

    async fn flush(&mut self, end: Offset) -> Result<(), ApiError> {
        let Attempt { led, rewrite, pacer, .. } = self.attempt;
        let block = std::mem::replace(&mut self.block, BlockBuilder::new(end)).finish(end);
        let bytes = block.bytes();
        pacer.uncharged(led.propose(CleanupStep::Copy { generation: rewrite.generation, block })).await?;
        led.cluster.metrics.cleanup.copied_bytes.inc_by(bytes);
        pacer.uncharged(self.rate_limiter.spend(bytes)).await;
        Ok(())
    }
}

/// Groups those `offsets` that lie within the ascending `ranges` into runs of consecutive offsets.
fn runs_in(offsets: &RoaringTreemap, ranges: &[Range<Offset>]) -> Vec<Range<Offset>> {
    let mut runs: Vec<Range<Offset>> = Vec::new();
    for range in ranges {
        for offset in (range.start.get()..range.end.get()).filter(|it| offsets.contains(*it)).map(Offset::new) {
            match runs.last_mut().filter(|last| last.end == offset) {
                Some(last) => last.end = offset.next(),
                None => runs.push(offset..offset.next()),
            }
        }
    }
    runs
}
