//! Applies the commands of rewrites, and imports blocks.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{BlockRows, CleanupStep, Generation, IMPORTED, Purpose, Rewrite, RewriteKind, Rewrites, Tombstones};
use crate::ids::Offset;
use crate::limits::DELETED_RANGES_MAX;
use crate::machine::{Applied, Change};
use crate::partition::block::{Block, CopiedBatch};
use crate::partition::log_segments::{LogSegment, Times};
use crate::partition::streams::{StreamRow, StreamRows, stream_rows};
use crate::partition::{IndexBlock, LaneRow, PartitionMachine, to_index};
use crate::record::Record;
use crate::reply::Reply;
use crate::sabotage::{Bug, is_planted};

/// A rewrite drops the list of deleted ranges only if it has more ranges than this. A shorter list stays, because
/// mirrors and backups learn of deletions from it.
pub(super) const RANGES_KEPT_MAX: usize = DELETED_RANGES_MAX / 2;

/// The most compactions that are remembered for the expiry of tombstones.
const COMPACTIONS_MAX: usize = 8;

/// The batches of a block, each with its records.
type Decoded = Vec<(CopiedBatch, Vec<Record>)>;

impl PartitionMachine {
    /// Applies a cleanup step. The reply says whether it was accepted.
    pub(in crate::partition) fn clean_up(&mut self, index: u64, step: CleanupStep) -> Applied {
        let mut changes = self.skip(index);
        let running = self.parts.rewrites.running.as_ref().map(|it| it.generation);

        let more = match step {
            CleanupStep::TrimSettled { offset, seeks } => self.trim_settled(offset, seeks),
            CleanupStep::TrimUnpromised { offset, seeks } => self.trim_unpromised(offset, seeks),
            CleanupStep::Begin(purpose) if running.is_none() => Some(self.begin_rewrite(index, purpose)),
            CleanupStep::Copy { generation, block } if running == Some(generation) => self.add_copies(index, block),
            CleanupStep::Finish { generation, time_ms, tombstones, lost }
                if running == Some(generation) && self.parts.jobs.freeing.is_none() && !self.is_being_replaced() =>
            {
                let finished = self.finish_rewrite(index, time_ms, tombstones);
                lost.iter().filter(|_| finished.is_some()).for_each(|lost| self.count_lost(lost));
                finished
            }
            CleanupStep::Abort { generation, has_failed } if running == Some(generation) => {
                Some(self.abort_rewrite(index, has_failed))
            }
            CleanupStep::Skip(requests) => {
                self.parts.rewrites.fulfilled = self.parts.rewrites.fulfilled.with(requests);
                Some(Vec::new())
            }
            CleanupStep::Tier(step) => self.apply_tier_step(step).then(Vec::new),
            CleanupStep::Jobs(step) => self.apply_jobs_step(index, step),
            CleanupStep::Ends(step) => self.apply_ends_step(step).then(Vec::new),
            CleanupStep::Kind(step) => self.apply_kind_step(index, step),
            CleanupStep::TrackStaged => {
                self.track_staged(index);
                Some(Vec::new())
            }
            CleanupStep::Begin(_)
            | CleanupStep::Copy { .. }
            | CleanupStep::Finish { .. }
            | CleanupStep::Abort { .. } => None,
        };

        let reply = Reply::CleanedUp(more.is_some());
        changes.extend(more.into_iter().flatten());
        Applied { reply, changes, effects: Vec::new() }
    }

    pub(super) fn abort_rewrite(&mut self, index: u64, has_failed: bool) -> Vec<Change> {
        self.parts.jobs.freeing = None;
        self.parts.rewrite_kind = None;
        let rewrites = &mut self.parts.rewrites;
        if let Some(failed) = rewrites.running.take().filter(|_| has_failed) {
            rewrites.failures = rewrites.failures.saturating_add(1);
            rewrites.failed_at = failed.purpose.requests;
        }
        // A new segment boundary lets retention purge the unused copies, even if nothing more is appended.
        self.force_segment_boundary(index)
    }

    pub(in crate::partition) fn trim_settled(&mut self, offset: Offset, seeks: u64) -> Option<Vec<Change>> {
        let mut states = self.subscriptions.states().values();
        // A message may have become a dead letter since the leader found it settled. It must stay in the log until the
        // dead letter is published.
        let has_letter = states.any(|state| state.outbox().letters().any(|(_, letter)| letter.offset < offset));
        if has_letter || (seeks != self.subscriptions.seeks() && !is_planted(Bug::TrimIgnoresSeek)) {
            return None;
        }
        let lost: Vec<_> = self.subscriptions.ids().filter_map(|id| self.subscriptions.nothing_lost(id)).collect();
        self.log_segments.trim_to(offset).then(|| {
            // Aborted records and gaps may still be unsettled, but they aren't lost messages. So the trim counts none.
            let log_start = self.log_start();
            lost.iter().for_each(|lost| self.subscriptions.trim_counted(lost, log_start));
            self.follow_log_start()
        })
    }

    /// Closes a log segment at the entry `index`, even if the segment is empty or the limit of segments is reached.
    fn force_segment_boundary(&mut self, index: u64) -> Vec<Change> {
        self.log_segments.force_boundary(LogSegment {
            last_index: index,
            end: self.next_offset,
            end_bytes: self.appended_bytes,
            newest_ms: self.open_times.take().map_or(0, |times| times.newest_ms),
            released_ms: self.lanes.released_ms(),
        });
        let mut changes = self.close_index_block(index + 1);
        changes.push(Change::Checkpoint);
        changes
    }

    pub(in crate::partition) fn begin_rewrite(&mut self, index: u64, purpose: Purpose) -> Vec<Change> {
        // A compaction covers the tier too, because a tombstone may be removed only together with all older values of
        // its key.
        let end = self.next_offset;
        let cursor = if purpose.compacts { self.log_start() } else { self.local_start() };
        let has_many = self.deleted.range_count() > RANGES_KEPT_MAX;
        let rewrites = &mut self.parts.rewrites;
        rewrites.running = Some(Rewrite {
            generation: index,
            start: cursor,
            end,
            cursor,
            purpose,
            deletions: self.deleted.deletions(),
            appended_bytes: self.appended_bytes,
            freed: if has_many { self.deleted.ranges().collect() } else { Vec::new() },
            copied_bytes: BTreeMap::new(),
        });
        rewrites.moved_below = end;
        if self.partition.topic.is_keyed() {
            rewrites.older_periods.extend(self.streams.begin_period(end));
        }
        self.force_segment_boundary(index)
    }

    pub(super) fn add_copies(&mut self, index: u64, block: Block) -> Option<Vec<Change>> {
        let rewrite = self.parts.rewrites.running.as_ref()?;
        let offsets = &block.summary.offsets;
        let is_decided = offsets.end <= self.stable_offset() || is_planted(Bug::RewriteIgnoresOpenTransaction);
        let is_next = offsets.start == rewrite.cursor || is_planted(Bug::RewriteCursorUnchecked);
        if !(is_next && offsets.end <= rewrite.end && is_decided) {
            return None;
        }
        let generation = rewrite.generation;
        let decoded = self.decode_block(&block)?;
        let lanes =
            decoded.iter().flat_map(|(copy, records)| LaneRow::of(index, copy.base_offset, records, copy.released_ms));
        let lanes: Vec<_> = lanes.filter(|row| row.candidate.place.offset >= self.log_start()).collect();
        let streams = self.partition.topic.is_keyed().then(|| {
            let events = decoded.iter().flat_map(|(copy, records)| stream_rows(index, copy.base_offset, records));
            StreamRows { period: Offset::new(generation), rows: events.chain(version_rows(index, &block)).collect() }
        });
        let segment_end = self.log_segments.end_of_segment_with(Offset::new(offsets.end.get() - 1));
        let rewrite = self.parts.rewrites.running.as_mut()?;
        rewrite.cursor = offsets.end;
        *rewrite.copied_bytes.entry(segment_end.unwrap_or(rewrite.end)).or_default() += block.bytes();
        if let Some(RewriteKind::Partial { before, uncompacted_bytes, .. }) = &mut self.parts.rewrite_kind
            && offsets.end > *before
        {
            *uncompacted_bytes += block.bytes().max(1);
        }
        let mut changes = vec![Change::Block(BlockRows { generation, index, summary: block.summary, streams })];
        changes.extend((!lanes.is_empty()).then_some(Change::Lanes(lanes)));
        Some(changes)
    }

    /// Decodes a block's records if an index needs them, and otherwise returns none. Returns `None` if the block is
    /// malformed.
    fn decode_block(&self, block: &Block) -> Option<Decoded> {
        let is_keyed = self.partition.topic.is_keyed();
        if !block.is_well_formed() {
            return None;
        }
        let batches = if is_keyed || block.has_lanes { block.batches().ok()? } else { Vec::new() };
        batches.into_iter().map(|copy| to_index(&copy.batch, is_keyed).ok().map(|records| (copy, records))).collect()
    }

    /// Switches readers from the old log to the copies of the running rewrite. Returns `None`, and changes nothing, if
    /// copies are missing or the tier still has records that the rewrite must free.
    pub(in crate::partition) fn finish_rewrite(
        &mut self,
        index: u64,
        time_ms: u64,
        tombstones: Tombstones,
    ) -> Option<Vec<Change>> {
        if self.rewrite_awaiting_tier().is_some() {
            return None;
        }
        let log_start = self.log_start();
        let mut rewrite = self.parts.rewrites.running.take_if(|it| it.cursor.max(log_start) >= it.end)?;
        let Rewrite { generation, end, purpose, .. } = rewrite;

        let kind = self.parts.rewrite_kind.take();
        self.parts.rewrites.record_finished(&rewrite, kind, time_ms, tombstones);
        if is_planted(Bug::LateDeletionForgotten) {
            rewrite.freed = self.deleted.ranges().collect();
        }

        let tier = &mut self.parts.tier;
        if tier.is_used() && (purpose.compacts || !rewrite.freed.is_empty()) {
            // An upload that is in flight may hold records that have just been removed. The new version keeps it out of
            // the manifest.
            tier.version += 1;
        }
        if purpose.compacts {
            tier.manifest = None;
            tier.local_start = Offset::ZERO;
            tier.moved_bytes = 0;
        }

        if !rewrite.freed.is_empty() {
            self.forget_freed_ranges(rewrite.freed, end);
        }
        self.parts.rewrites.older_periods.clear();

        let tier = &mut self.parts.tier;
        self.log_segments.replace_by_copies(
            generation,
            rewrite.appended_bytes,
            &rewrite.copied_bytes,
            tier.moved_bytes,
        );
        let before_copies = rewrite.appended_bytes.saturating_sub(rewrite.copied_bytes.values().sum());
        tier.moved_bytes = if tier.local_start > log_start { before_copies } else { 0 };

        let mut changes = Vec::new();
        if self.partition.topic.is_keyed() {
            changes.push(Change::StreamsTrimmed(self.streams.drop_periods_before(end)));
        }
        changes.push(Change::Rewritten);
        // A new segment boundary lets retention purge the copies, even if nothing more is appended.
        changes.extend(self.force_segment_boundary(index));
        Some(changes)
    }

    /// Forgets the deleted ranges and the gaps that a finished rewrite has left out. Its copies end at `end`.
    fn forget_freed_ranges(&mut self, freed: Vec<Range<Offset>>, end: Offset) {
        let log = self.log_start()..self.next_offset;
        self.deleted.forget(&freed, self.parts.first_offset);
        self.parts.gaps.trim_to(end);
        if let Some(gap) = self.parts.gaps.first() {
            // A gap that was added during the rewrite may have been joined to an older gap. The older part was just
            // forgotten as deleted, so the whole gap is marked again.
            self.deleted.import(vec![gap], log);
        }

        self.parts.rewrites.freed = freed;
        self.parts.rewrites.freeing_rounds += 1;
    }

    /// Appends an imported block, which must start at the end of this log. Returns `None` if the block is malformed.
    pub(in crate::partition) fn append_block(&mut self, index: u64, time_ms: u64, block: Block) -> Option<Vec<Change>> {
        let decoded = self.decode_block(&block)?;
        let offsets = block.summary.offsets.clone();
        let max_timestamp_ms = block.summary.max_timestamp_ms;
        self.next_offset = offsets.end;
        self.appended_bytes += block.bytes();
        self.open_times = Some(Times::with(self.open_times, time_ms));
        self.parts.gaps.follow_end(offsets.end);
        self.parts.rewrites.moved_below = offsets.end;
        let mut changes = self.close_index_block(index + 1);
        let empty = IndexBlock::empty(index + 1, offsets.start);
        changes.push(Change::IndexBlock(IndexBlock { end_offset: offsets.end, max_timestamp_ms, ..empty }));
        let mut lanes = Vec::new();
        let mut rows = Vec::new();
        for (copy, records) in &decoded {
            self.lanes.release(copy.released_ms);
            lanes.extend(self.lanes.append(index, copy.base_offset, records));
            rows.extend(stream_rows(index, copy.base_offset, records));
        }
        changes.extend((!lanes.is_empty()).then_some(Change::Lanes(lanes)));
        if self.partition.topic.is_keyed() {
            rows.extend(version_rows(index, &block));
            changes.push(Change::Streams(self.streams.append_sparse(rows)));
        }
        changes.push(Change::Block(BlockRows { generation: IMPORTED, index, summary: block.summary, streams: None }));
        Some(changes)
    }
}

impl Rewrites {
    /// Records that a rewrite has finished at `time_ms`, and how far it has compacted the log.
    fn record_finished(&mut self, rewrite: &Rewrite, kind: Option<RewriteKind>, time_ms: u64, tombstones: Tombstones) {
        self.finished = Generation { index: rewrite.generation, end: rewrite.end };
        self.count += 1;
        self.failures = 0;
        self.fulfilled = self.fulfilled.with(rewrite.purpose.requests);
        self.erased_deletions = rewrite.deletions;
        self.copied_from = rewrite.start;
        if !rewrite.purpose.compacts && !is_planted(Bug::PlainCopyCountsAsCompacted) {
            return;
        }

        let (compacted_end, uncompacted_bytes) = match kind {
            Some(RewriteKind::Partial { before, uncompacted_bytes, .. }) => (before, uncompacted_bytes),
            _ => (rewrite.end, 0),
        };
        if self.compactions.len() == COMPACTIONS_MAX {
            merge_compactions(&mut self.compactions, tombstones.first_kept);
        }
        self.compactions.push((compacted_end, time_ms));

        let removed_end = tombstones.removed_end.max(self.tombstones.removed_end).min(compacted_end);
        self.tombstones = Tombstones { removed_end, ..tombstones };
        self.compacted_bytes = rewrite.appended_bytes.saturating_sub(uncompacted_bytes);
    }
}

fn version_rows(index: u64, block: &Block) -> impl Iterator<Item = (crate::partition::streams::StreamKey, StreamRow)> {
    block.versions.iter().map(move |&(stream, offset)| (stream, StreamRow { offset, index, position: 0, copy: None }))
}

/// Forgets one of the remembered compactions. Its tombstones then expire later, with those of the next compaction. So
/// this picks the oldest compaction if that has no tombstones left, and otherwise the one whose neighbours are closest
/// in time.
fn merge_compactions(compactions: &mut Vec<(Offset, u64)>, first_tombstone: Option<Offset>) {
    let is_first_unused = compactions.first().is_some_and(|(end, _)| first_tombstone.is_none_or(|first| first >= *end));
    let spans = compactions.windows(3).map(|three| three[2].1.saturating_sub(three[0].1));
    let closest = (1..).zip(spans).min_by_key(|(_, span)| *span).map_or(0, |(position, _)| position);
    compactions.remove(if is_first_unused { 0 } else { closest });
}
