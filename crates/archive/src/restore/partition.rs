//! Restores the log and the positions of one partition.

use std::ops::Range;

use quorate_model::partition::import::Positions;
use quorate_model::{ClusterMap, GroupId, Offset, PartitionId, RecordBatch};
use quorate_proto::v1::{ExportPartitionResponse, ExportedBatch};

use super::{Damage, Restorer};
use crate::cluster::Cursor;
use crate::deletions::{Deletions, is_real};
use crate::import::Importer;
use crate::original::Original;
use crate::run::{Partition, Segment};
use crate::skipping::{self, EstimateTimes, SKIP_OFFSETS_MAX, Sample, Skip};
use crate::{Error, Result, blocks, placeholders};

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

/// The facts that all steps of one partition's restore share.
pub(super) struct PartitionRestore<'a> {
    pub(super) restorer: &'a Restorer<'a>,
    pub(super) original: &'a Original,
    /// The target's cluster map.
    map: &'a ClusterMap,
    /// The partition's Raft group in the backup.
    from: GroupId,
    /// The id and the Raft group of the copy.
    pub(super) id: PartitionId,
    pub(super) to: GroupId,
    /// The partition's entries in the runs before and after the wanted time.
    pub(super) before: Option<&'a Partition>,
    pub(super) after: Option<&'a Partition>,
    /// The earlier of those entries, which supplies the positions and the log start.
    pub(super) first: &'a Partition,
    /// The offsets of the copy before this attempt.
    pub(super) present: ExportPartitionResponse,
}

/// The result of reading and importing a partition's segments.
struct ImportedLog {
    /// The offset up to which the backup was read. The copy's log ends before it if it is the end of a gap.
    read_end: u64,
    /// The offsets of the gaps and placeholders in the backup.
    gaps: Vec<Range<Offset>>,
    /// A sample of the source's rate that includes the deleted messages.
    sample: Option<Sample>,
}

/// Counts the messages of batches and blocks.
fn count_messages(batches: &[ExportedBatch]) -> u64 {
    let count = |it: &ExportedBatch| {
        if blocks::is_block(it) { blocks::count(it) } else { Cursor::after(it).offset - it.base_offset }
    };
    batches.iter().filter(|it| is_real(it)).map(count).sum()
}

impl Restorer<'_> {
    /// Restores the partition with the Raft group `from` in the backup into the partition `id` with the group `to`.
    pub(super) async fn partition(
        &self,
        original: &Original,
        from: GroupId,
        id: PartitionId,
        to: GroupId,
        map: &ClusterMap,
    ) -> Result<Outcome> {
        let [before, after] = self.parts(from);
        // If the source has compacted beyond the earlier run, the later run may lack values that were current at the
        // wanted time. Only the earlier run is restored then.
        let is_compacted_since = after.is_some_and(|it| it.compacted_offset > before.map_or(0, |it| it.end));
        let after = after.filter(|_| !is_compacted_since || before.is_none());
        let first = before.or(after).ok_or_else(|| Error::damaged("runs", &format!("group {from} is missing")))?;

        let present = self.target.offsets(to).await?;
        let mut outcome = Outcome { is_compacted_since, ..Outcome::default() };
        if !present.finished {
            let restore =
                PartitionRestore { restorer: self, original, map, from, id, to, before, after, first, present };
            restore.run(&mut outcome).await?;
        }
        Ok(outcome)
    }
}

impl PartitionRestore<'_> {
    async fn run(&self, outcome: &mut Outcome) -> Result<()> {
        let Self { restorer, map, id, to, before, first, .. } = *self;
        let target = &restorer.target;
        let positions = match first.positions(restorer.store).await {
            Ok(positions) => positions,
            Err(error) => {
                outcome.damage.push(self.damage(error, None)?);
                Positions::default()
            }
        };
        if !outcome.damage.is_empty() && !restorer.options.skip_damaged {
            return Ok(());
        }

        let interrupted = placeholders::last_gap(target, map.id, to, &self.present).await?;
        if let Some(gap) = &interrupted {
            self.check_placeholders(gap)?;
            placeholders::mark_deleted(target, to, gap).await?;
        }

        target.start_at(to, first.start).await?;
        let deletions = Deletions::new(id, map, before.map_or_else(Vec::new, |_| positions.deleted.clone()));
        if let Err(error) = self.match_run(&deletions).await {
            outcome.damage.push(self.damage(error, Some(first.start..self.present.end_offset))?);
            return Ok(());
        }

        let resumed_at = self.present.end_offset.max(first.start);
        let mut importer = Importer::new(target, to, resumed_at);
        let takes_sample = !positions.deleted.is_empty();
        let imported = self.import_segments(&mut importer, &deletions, takes_sample, outcome).await?;
        let Some(ImportedLog { read_end, gaps, sample }) = imported else { return Ok(()) };

        let end = importer.end;
        let positions = self.restored_positions(positions, gaps, end, outcome);
        let copied_end = interrupted.filter(|gap| gap.end == end).map_or(end, |gap| gap.start);
        let next_offset = self.next_offset(read_end, copied_end, sample, outcome).await?;
        importer.set_bounds(before.map_or(0, |it| it.removed_before), next_offset).await?;
        target.set_positions(to, self.original.translate(positions, map)).await
    }

    /// The offset up to which the log is restored regardless of the wanted time: the end of the earlier run, and at
    /// least the start of every subscription. One that started beyond the end of the log would skip new messages.
    fn required_end(&self) -> u64 {
        let starts = self.original.subscriptions().map(|it| it.start_of(self.id.index).get());
        starts.chain(self.before.map(|it| it.end)).max().unwrap_or_default()
    }

    /// Turns the error about a damaged file into an entry of the report. Passes on any other error.
    fn damage(&self, error: Error, offsets: Option<Range<u64>>) -> Result<Damage> {
        let Error::Damaged { file, why } = error else { return Err(error) };
        let topic = self.original.name.clone();
        Ok(Damage { topic, partition: self.id.index, file, why, offsets, is_of_blob: false })
    }

    /// Fails if the backup has messages where an interrupted attempt has written the placeholders of `interrupted`.
    fn check_placeholders(&self, interrupted: &Range<u64>) -> Result<()> {
        let offset = interrupted.start;
        let has_messages = |part: &Partition| {
            offset < part.end && !part.segments.iter().flat_map(|it| &it.gaps).any(|gap| gap.contains(&offset))
        };
        if self.before.is_some_and(has_messages) && !self.restorer.options.skip_damaged {
            return Err(Error::Refused(format!(
                "{}/{}: an earlier attempt skipped offsets that the backup now has; delete the topic and restore again",
                self.original.name, self.id.index
            )));
        }
        Ok(())
    }

    /// Imports the messages from the end of the copy up to the wanted time. Returns `None` if a damaged file stops it.
    async fn import_segments(
        &self,
        importer: &mut Importer<'_>,
        deletions: &Deletions,
        takes_sample: bool,
        outcome: &mut Outcome,
    ) -> Result<Option<ImportedLog>> {
        let skips_damage = self.restorer.options.skip_damaged;
        let required_end = self.required_end();
        let until_ms = self.restorer.options.until_ms.unwrap_or(u64::MAX);
        let is_wanted = |offset: u64, appended_ms: u64| offset < required_end || appended_ms <= until_ms;

        // A resumed restore reads imported files again if it must find their damage or their placeholders.
        let rereads = skips_damage || self.after.is_some();
        let resumed_at = importer.end;
        let mut next = resumed_at;
        let mut gaps = Vec::new();
        let mut sample = None;

        for segment in segments(self.before, self.after) {
            if segment.end <= next && (!rereads || next > resumed_at) {
                continue;
            }
            let topic = &self.original.name;
            self.restorer.options.begin_step(format!("copying {topic}/{} at offset {next}", self.id.index));
            let mut batches = match self.read(segment, next, is_wanted).await {
                Ok(batches) => batches,
                Err(error) => {
                    outcome.damage.push(self.damage(error, Some(segment.start.max(self.first.start)..segment.end))?);
                    if !skips_damage {
                        return Ok(None);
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
            batches.retain(|it| it.base_offset >= start || (is_real(it) && Cursor::after(it).offset > start));
            let unwanted = batches.iter().position(|batch| !is_wanted(batch.base_offset, batch.appended_ms));
            next = unwanted.map_or(segment.end, |position| batches[position].base_offset);
            batches.truncate(unwanted.unwrap_or(batches.len()));
            outcome.messages += count_messages(&batches);
            if takes_sample {
                Sample::extend(&mut sample, &batches, self.first.end);
            }

            // Deleted messages are left out, because Kafka's consumers can read the topic before it has its positions.
            importer.append(deletions.leave_out(batches, start)?).await?;
            if unwanted.is_some() {
                break;
            }
        }
        Ok(Some(ImportedLog { read_end: next, gaps, sample }))
    }

    /// Returns the part of the backup's positions that the copy gets, with the `gaps` marked as deleted. `end` is the
    /// end of the copy's log.
    fn restored_positions(
        &self,
        mut positions: Positions,
        gaps: Vec<Range<Offset>>,
        end: u64,
        outcome: &mut Outcome,
    ) -> Positions {
        if self.before.is_none() {
            // The positions are from after the wanted time. Their deletions have no time, and may include the mistake
            // that this restore is meant to undo. So those messages become readable again.
            let count = |ranges: &[Range<Offset>]| -> u64 {
                ranges.iter().map(|it| it.end.get().min(end).saturating_sub(it.start.get().max(self.first.start))).sum()
            };
            outcome.undeleted = count(&positions.deleted).saturating_sub(count(&gaps));
            positions = Positions::default();
        } else if self.original.is_renamed() {
            positions = Positions { deleted: positions.deleted, ..Positions::default() };
        }
        positions.deleted.extend(gaps);
        positions
    }

    /// Decides which offset a client's first new message gets, so that it doesn't repeat the id of a lost message. The
    /// backup was read up to `read_end`, and the copy's messages end at `copied_end`.
    async fn next_offset(
        &self,
        read_end: u64,
        copied_end: u64,
        sample: Option<Sample>,
        outcome: &mut Outcome,
    ) -> Result<u64> {
        let options = self.restorer.options;
        let pending_end = self.before.filter(|_| !self.original.is_renamed()).map_or(0, Partition::used_end);
        let lowest = self.required_end().max(read_end).max(pending_end);
        if !self.original.skips(options.skip_offsets) {
            return Ok(lowest);
        }

        let (known_end, known_ms) = self.restorer.newest_ends.get(&self.from).copied().unwrap_or_default();
        let copied_ms = known_ms.map(|ms| ms.min(options.until_ms.unwrap_or(u64::MAX)));
        let times = EstimateTimes { copied_ms, known_ms, now_ms: self.present.time_ms };
        let log = self.first.start..copied_end;
        outcome.skip =
            skipping::decide(&self.restorer.target, self.to, log, sample, options.skip_offsets, times).await?;
        let next_offset = known_end.max(lowest) + outcome.skip.count;

        // With `--until`, the later runs may have used any number of offsets, so the estimate needs a limit here too.
        let limit = lowest.max(copied_end) + SKIP_OFFSETS_MAX;
        if options.skip_offsets.is_none() && next_offset > limit {
            outcome.skip.is_too_low = true;
            return Ok(limit);
        }
        Ok(next_offset)
    }

    /// Reads a segment, and gives its batches the checksums of the copy's partition. Drops the offsets before `next`
    /// from blocks, and splits them as [`blocks::for_restore`] does.
    pub(super) async fn read(
        &self,
        segment: &Segment,
        next: u64,
        is_wanted: impl Fn(u64, u64) -> bool + Copy,
    ) -> Result<Vec<ExportedBatch>> {
        let from = self.first.id;
        let to = self.id;
        let mut batches = Vec::new();
        for mut it in segment.batches(self.restorer.store, from).await? {
            if blocks::is_block(&it) {
                let parts = blocks::for_restore(&it, from, to, next, is_wanted);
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
