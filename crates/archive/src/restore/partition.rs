//! Restores the log and the positions of one partition.

use std::ops::Range;

use quorate_model::level::GAPS_LEVEL;
use quorate_model::partition::import::Positions;
use quorate_model::{ClusterMap, GroupId, Offset, PartitionId, RecordBatch};
use quorate_proto::v1::ExportedBatch;

use super::{Damage, Restorer};
use crate::cluster::Cursor;
use crate::deletions::{Deletions, is_real};
use crate::import::Importer;
use crate::original::Original;
use crate::placeholders::{self, Placeholders, SKIP_OFFSETS_MAX};
use crate::run::{Partition, Segment};
use crate::skipping::{self, Sample, Skip, Times};
use crate::{Error, Result, UPGRADE_TARGET, blocks};

/// The result of restoring one partition.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) messages: u64,
    /// The damaged files. Without `skip_damaged`, the partition's restore has stopped at the first of them.
    pub(super) damage: Vec<Damage>,
    /// Messages that the backup has as deleted, and that are readable again.
    pub(super) undeleted: u64,
    pub(super) skip: Skip,
    /// Whether the state at the time asked for can't be restored, because the partition was compacted later.
    pub(super) is_compacted_since: bool,
}

/// The segments of the runs before and after the wanted time, in order. If a Kafka transaction was open in the earlier
/// run, and the later run has its offsets too, only the later run's segments are used from there on.
pub(super) fn segments<'a>(
    before: Option<&'a Partition>,
    after: Option<&'a Partition>,
) -> impl Iterator<Item = &'a Segment> {
    let is_replaced = move |part: &Partition, segment: &Segment| {
        part.is_provisional(segment) && after.is_some_and(|after| after.start <= segment.start.max(part.start))
    };
    let earlier =
        before.into_iter().flat_map(move |part| part.segments.iter().take_while(move |it| !is_replaced(part, it)));
    earlier.chain(after.into_iter().flat_map(|part| &part.segments))
}

impl Restorer<'_> {
    pub(super) async fn partition(
        &self,
        original: &Original,
        from: GroupId,
        (id, to): (PartitionId, GroupId),
        map: &ClusterMap,
    ) -> Result<Outcome> {
        let [before, after] = self.parts(from);
        // The later run lacks the values that were current at the time asked for, if it has newer ones.
        let is_compacted_since = after.is_some_and(|it| it.compacted_offset > before.map_or(0, |it| it.end));
        let after = after.filter(|_| !is_compacted_since || before.is_none());
        let first = before.or(after).ok_or_else(|| Error::damaged("runs", &format!("group {from} is missing")))?;
        let present = self.target.offsets(to).await?;
        let mut outcome = Outcome { is_compacted_since, ..Outcome::default() };
        if present.finished {
            return Ok(outcome);
        }
        let damage = |error, offsets: Option<Range<u64>>| match error {
            Error::Damaged { file, why } => {
                Ok(Damage { topic: original.name.clone(), partition: id.index, file, why, offsets, is_of_blob: false })
            }
            error => Err(error),
        };
        let skips_damage = self.options.skip_damaged;
        let mut positions = match first.positions(self.store).await {
            Ok(positions) => positions,
            Err(error) => {
                outcome.damage.push(damage(error, None)?);
                Positions::default()
            }
        };
        if !outcome.damage.is_empty() && !skips_damage {
            return Ok(outcome);
        }
        // A subscription that started beyond the end of the log would skip new messages.
        let starts = original.subscriptions().map(|it| it.start_of(id.index).get());
        let needed = starts.chain(before.map(|it| it.end)).max().unwrap_or_default();
        let is_wanted =
            |offset, appended_ms| offset < needed || appended_ms <= self.options.until_ms.unwrap_or(u64::MAX);
        let filler = Placeholders::new(&self.target, map, id, to);
        let interrupted = placeholders::last_gap(&self.target, map.id, to, &present).await?;
        let refused = |why: &str| Err(Error::Refused(format!("{}/{}: {why}", original.name, id.index)));
        let has_messages_at = |part: &Partition, offset| {
            offset < part.end && !part.segments.iter().flat_map(|it| &it.gaps).any(|gap| gap.contains(&offset))
        };
        if !skips_damage && interrupted.as_ref().zip(before).is_some_and(|(gap, part)| has_messages_at(part, gap.start))
        {
            return refused(
                "an earlier attempt skipped offsets that the backup now has; delete the topic and restore again",
            );
        }
        let has_gaps = before.iter().chain(&after).flat_map(|it| &it.segments).any(Segment::is_sparse);
        if has_gaps && !skipping::is_possible(&original.topic.retention, map) {
            return refused(&format!(
                "below feature level 3, its skipped offsets would count towards its limit on size; {UPGRADE_TARGET}"
            ));
        }
        if let Some(gap) = interrupted.clone() {
            filler.extend(gap, 0).await?;
        }
        self.target.start_at(to, first.start).await?;
        let has_real_gaps = map.writable_level() >= GAPS_LEVEL;
        let deletions = Deletions::new(id, map, before.map_or_else(Vec::new, |_| positions.deleted.clone()));
        if has_real_gaps
            && let Err(error) = self.match_run(original, [before, after], (id, to), &present, &deletions, map).await
        {
            outcome.damage.push(damage(error, Some(first.start..present.end_offset))?);
            return Ok(outcome);
        }
        // The offset up to which the backup was read. The copy's log ends before it if it is the end of a gap.
        let mut next = present.end_offset.max(first.start);
        let mut gaps = Vec::new();
        let mut importer = Importer::new(&self.target, to, next, (!has_real_gaps).then_some(&filler));
        // A resumed restore reads imported files again if it must find their damage or their placeholders.
        let resumed_at = next;
        let rereads = skips_damage || after.is_some();
        let mut sample = None;
        for segment in segments(before, after) {
            if segment.end <= next && (!rereads || next > resumed_at) {
                continue;
            }
            let mut batches = match self.read(segment, (first.id, id), next, is_wanted).await {
                Ok(batches) => batches,
                Err(error) => {
                    outcome.damage.push(damage(error, Some(segment.start.max(first.start)..segment.end))?);
                    if !skips_damage {
                        return Ok(outcome);
                    }
                    next = next.max(segment.end);
                    continue;
                }
            };
            gaps.extend(batches.iter().filter_map(placeholders::offsets_of));
            if segment.end <= next {
                continue;
            }
            let start = next;
            batches.retain(|it| {
                it.base_offset >= start || (has_real_gaps && is_real(it) && Cursor::after(it).offset > start)
            });
            let unwanted = batches.iter().position(|batch| !is_wanted(batch.base_offset, batch.appended_ms));
            next = unwanted.map_or(segment.end, |position| batches[position].base_offset);
            batches.truncate(unwanted.unwrap_or(batches.len()));
            let real = batches.iter().filter(|it| is_real(it));
            let count =
                |it| if blocks::is_block(it) { blocks::count(it) } else { Cursor::after(it).offset - it.base_offset };
            outcome.messages += real.map(count).sum::<u64>();
            if !positions.deleted.is_empty() {
                Sample::extend(&mut sample, &batches, first.end);
            }
            // Kafka's consumers can read the topic before it has its positions.
            importer.append(if has_real_gaps { deletions.leave_out(batches, start)? } else { batches }).await?;
            if unwanted.is_some() {
                break;
            }
        }
        let end = importer.end;
        if before.is_none() {
            // Deletions have no time, and those of a later run may include the mistake that is being undone.
            let count = |ranges: &[Range<Offset>]| -> u64 {
                ranges.iter().map(|it| it.end.get().min(end).saturating_sub(it.start.get().max(first.start))).sum()
            };
            outcome.undeleted = count(&positions.deleted).saturating_sub(count(&gaps));
            positions = Positions::default();
        } else if original.is_renamed() {
            positions = Positions { deleted: positions.deleted, ..Positions::default() };
        }
        positions.deleted.extend(gaps);
        let pending_end = before.filter(|_| !original.is_renamed()).map_or(0, Partition::used_end);
        let needed = needed.max(next).max(pending_end);
        let mut next_offset = needed;
        let copied_end = interrupted.filter(|gap| gap.end == end).map_or(end, |gap| gap.start);
        if original.skips(self.options.skip_offsets, map) {
            let (known_end, known_ms) = self.newest_ends.get(&from).copied().unwrap_or_default();
            let copied_ms = known_ms.map(|ms| ms.min(self.options.until_ms.unwrap_or(u64::MAX)));
            let times = Times { copied_ms, known_ms, now_ms: present.time_ms };
            let log = (to, first.start..copied_end);
            outcome.skip = skipping::decide(&self.target, log, sample, self.options.skip_offsets, times).await?;
            next_offset = known_end.max(needed) + outcome.skip.count;
            // With `--until`, the later runs may have used any number of offsets.
            let limit = needed.max(copied_end) + SKIP_OFFSETS_MAX;
            if self.options.skip_offsets.is_none() && next_offset > limit {
                next_offset = limit;
                outcome.skip.is_too_low = true;
            }
        }
        if has_real_gaps {
            importer.set_bounds(before.map_or(0, |it| it.removed_before), next_offset).await?;
        } else {
            filler.extend(copied_end..end, next_offset).await?;
        }
        self.target.set_positions(to, original.translate(positions, map)).await?;
        Ok(outcome)
    }

    /// Reads a segment, with checksums for the partition `to`. Cuts blocks as [`blocks::for_restore`] does.
    pub(super) async fn read(
        &self,
        segment: &Segment,
        (from, to): (PartitionId, PartitionId),
        next: u64,
        is_wanted: impl Fn(u64, u64) -> bool + Copy,
    ) -> Result<Vec<ExportedBatch>> {
        let mut batches = Vec::new();
        for mut it in segment.batches(self.store, from).await? {
            if blocks::is_block(&it) {
                let parts = blocks::for_restore(&it, (from, to), next, is_wanted);
                batches.extend(parts.map_err(|why| Error::damaged(&segment.file, &why))?);
                continue;
            }
            if from != to && it.gap_offsets == 0 {
                let moved = RecordBatch::trusted(it.batch).and_then(|batch| batch.moved_to(to));
                it.batch = moved.map_err(|error| Error::damaged(&segment.file, &error))?.bytes().clone();
            }
            batches.push(it);
        }
        Ok(batches)
    }
}
