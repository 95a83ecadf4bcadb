//! Import into a partition: batches at their original offsets, and the positions of subscriptions
//! (docs/design/copies.md).
//!
//! Producer state isn't imported. The log may be newer than the positions, so a remembered producer would make the next
//! dead letters and outbox entries look like duplicates.

mod positions;

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::positions::{JobPositions, Positions};
use super::block::Block;
use super::jobs::Handled;
use super::kafka_transactions::{AbortedRange, placeholder};
use super::rewrite::SourceMarks;
use super::schedules::DetailsBySchedule;
use super::subscription::FilterVersion;
use super::{AppendRejected, Appended, LogSegment, PartitionMachine, Payload, TransactionOutbox, to_index};
use crate::batch::RecordBatch;
use crate::command::PartitionCommand;
use crate::ids::{Offset, SubscriptionId};
use crate::level::Tag;
use crate::machine::{Applied, Change, Effect};
use crate::reply::Reply;

/// The highest offset at which an import starts, or a gap ends. It leaves enough offsets for all later messages.
const OFFSET_MAX: Offset = Offset::new(1 << 62);

/// The progress of an import into a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    #[default]
    NotBegun,
    Importing,
    Finished,
}

/// A batch with its offset and times in the source log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedBatch {
    /// When the batch was imported. Its retention time starts then.
    pub time_ms: u64,
    /// Offset of the batch's first record.
    pub base_offset: Offset,
    /// When the batch was appended to the source log.
    pub appended_ms: u64,
    /// The time up to which the source had released delayed messages. It gives overdue messages the same priority lane
    /// positions as in the source, which subscription state refers to.
    pub released_ms: u64,
    /// The record batch.
    pub batch: Bytes,
}

/// A part of a partition's log that is read directly from a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogPart {
    /// A batch that was appended.
    Batch(ImportedBatch),
    /// A block of the copies that a rewrite has made.
    Block(Block),
}

/// An idempotent step of an import. A new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportStep {
    /// Drop the log and restart it at this offset, unless the log already extends to that offset.
    StartAt(Offset),
    /// Replace the partition's [`Positions`]. The log must already reach their `end`.
    Positions(Positions),
    /// Refuse further imports, and serve clients.
    Finish {
        /// A random number from which outbox entries are renumbered, so that destinations don't mistake them for the
        /// source's.
        series: u32,
        /// Half messages restart their age at this time, so that their producers have time to decide.
        time_ms: u64,
    },
    /// Add these offsets to the log as a gap, if they begin at the end of the log.
    Gap(Range<Offset>),
    /// Give clients' records no offset before this one. Imported records can still get the earlier offsets.
    SkipTo(Offset),
    /// Like [`ImportStep::Finish`], and also skip offsets after the end of the log. One command does both, so that no
    /// import can come between the two.
    FinishAndSkip {
        /// As in [`ImportStep::Finish`].
        series: u32,
        /// As in [`ImportStep::Finish`].
        time_ms: u64,
        /// The number of offsets to skip.
        count: u64,
    },
    /// Remove the messages before this offset, as a client has at the source.
    RemoveBefore(Offset),
    /// Append the [placeholders](super::gaps::placeholder) that the backup or mirror command of an earlier release has
    /// sent for a gap. The same entry deletes them, so that no reader gets them.
    Placeholders {
        /// As in [`ImportedBatch`].
        time_ms: u64,
        /// As in [`ImportedBatch`].
        base_offset: Offset,
        /// The placeholders.
        batch: Payload,
    },
    /// Append a block of a rewritten log, if it begins at the end of this one.
    Block {
        /// As in [`ImportedBatch`].
        time_ms: u64,
        /// The block.
        block: Block,
    },
    /// Store the state of the source's rewrites that a mirror has last seen.
    Source(SourceMarks),
    /// Like [`ImportStep::Positions`], with the part of the positions that needs feature level 5.
    PositionsWithJobs(Positions, Box<JobPositions>),
    /// Like [`ImportStep::PositionsWithJobs`], with the details of the schedules' progress.
    PositionsWithDetails(Positions, Box<JobPositions>, DetailsBySchedule),
}

impl ImportStep {
    pub(crate) fn tag(&self) -> Tag {
        match self {
            Self::StartAt(_) | Self::Positions(_) | Self::Finish { .. } => Tag::ImportStep,
            Self::Gap(_)
            | Self::SkipTo(_)
            | Self::FinishAndSkip { .. }
            | Self::RemoveBefore(_)
            | Self::Placeholders { .. }
            | Self::Block { .. }
            | Self::Source(_) => Tag::ImportGapStep,
            Self::PositionsWithJobs(..) => Tag::ImportJobs,
            Self::PositionsWithDetails(..) => Tag::ImportScheduleDetails,
        }
    }
}

impl PartitionMachine {
    /// Whether an import has begun and isn't finished.
    pub fn is_importing(&self) -> bool {
        self.import == Stage::Importing
    }

    /// Whether an import was finished.
    pub fn is_imported(&self) -> bool {
        self.import == Stage::Finished
    }

    /// The state to export with the log, which ends at the stable offset.
    pub fn positions(&self) -> Positions {
        self.positions_with(|_| None)
    }

    /// Like [`PartitionMachine::positions`]. `filter_of` gives each subscription's present filter. If that has changed,
    /// the export marks the ends of the messages that the earlier filter may have skipped as unknown.
    pub fn positions_with(&self, filter_of: impl Fn(SubscriptionId) -> Option<FilterVersion>) -> Positions {
        let states = self.subscriptions.ids().filter_map(|id| Some((id, self.exported_state(id, filter_of(id))?)));
        // Retention has already freed these removed messages here, but a mirror or a backup may still have them. So
        // they are exported as deleted.
        let freed = Some(Offset::ZERO..self.removed_before().min(self.log_start())).filter(|it| !it.is_empty());
        Positions {
            end: self.stable_offset(),
            released_ms: self.lanes.released_ms(),
            subscriptions: states.collect(),
            deleted: freed
                .into_iter()
                .chain(self.trimmed_deletions())
                .chain(self.rewrites().freed.iter().cloned())
                .chain(self.deleted.ranges())
                .collect(),
            staged: self.outgoing.staged().map(|(number, batch)| (number, batch.clone())).collect(),
            held: self.commits.held().clone(),
            handled: self.jobs().handled.clone().map(Handled::exported),
            schedules: self.schedules().progress.clone(),
            schedule_details: self.schedule_details().clone(),
        }
    }

    /// Rejects commands that would make an importing partition diverge from its source.
    pub(super) fn refusal_while_importing(&self, command: &PartitionCommand) -> Option<Reply> {
        use PartitionCommand as C;
        match command {
            _ if !self.is_importing() => None,
            C::ImportBatch(_)
            | C::ImportStep(_)
            | C::CloseSegment
            | C::TrimTo { .. }
            | C::EndSubscription { .. }
            | C::Cleanup(_) => None,
            C::DeleteTracked { ranges } if ranges.is_empty() => None,
            C::Append { .. }
            | C::AppendScoped { .. }
            | C::AppendMerged(_)
            | C::AppendKafka(_)
            | C::AppendLetters { .. }
            | C::AppendOutboxBatch { .. } => Some(Reply::Partition(Err(AppendRejected::Importing))),
            _ => Some(Reply::Refused(AppendRejected::Importing.to_string())),
        }
    }

    pub(super) fn import_batch(&mut self, index: u64, imported: ImportedBatch) -> Applied {
        let ImportedBatch { time_ms, base_offset, released_ms, batch, .. } = imported;
        let read = self.begin_import(base_offset).and_then(|()| {
            let batch = RecordBatch::trusted(batch).map_err(AppendRejected::Malformed)?;
            Ok((to_index(&batch, self.partition.topic.is_keyed())?, batch))
        });
        match read {
            Ok((records, batch)) if base_offset == self.next_offset => {
                self.lanes.release(released_ms);
                let (appended, mut changes) = self.append_at_end(index, time_ms, &batch, &records);
                self.parts.gaps.follow_end(self.next_offset);
                if placeholder::is_placeholder(&batch) {
                    let offsets = base_offset..self.next_offset;
                    changes.push(Change::Aborted(vec![AbortedRange { offsets, is_placeholder: true }]));
                }
                let effects = vec![Effect::RecordsAvailable { end: self.next_offset }];
                Applied { reply: Reply::Partition(Ok(appended)), changes, effects }
            }
            other => {
                let repeat =
                    other.map(|(_, batch)| Appended { base_offset, count: batch.header().count, duplicate: true });
                Applied { reply: Reply::Partition(repeat), changes: self.skip(index), effects: Vec::new() }
            }
        }
    }

    pub(super) fn import_step(&mut self, index: u64, step: ImportStep) -> Applied {
        let mut changes = if matches!(step, ImportStep::Placeholders { .. }) { Vec::new() } else { self.skip(index) };

        let outcome = match step {
            ImportStep::StartAt(next_offset)
            | ImportStep::SkipTo(next_offset)
            | ImportStep::Gap(Range { end: next_offset, .. })
                if next_offset > OFFSET_MAX =>
            {
                Err(AppendRejected::OffsetsExhausted { next_offset })
            }
            ImportStep::StartAt(offset) => {
                self.begin_import(Offset::ZERO).map(|()| changes.extend(self.start_at(index, offset)))
            }
            ImportStep::Positions(positions) => self.import_positions(positions, JobPositions::default()),
            ImportStep::PositionsWithJobs(positions, jobs) => self.import_positions(positions, *jobs),
            ImportStep::PositionsWithDetails(positions, jobs, schedule_details) => {
                self.import_positions(Positions { schedule_details, ..positions }, *jobs)
            }
            ImportStep::Finish { series, time_ms } => {
                self.finish_import(series, time_ms, 0);
                Ok(())
            }
            ImportStep::FinishAndSkip { series, time_ms, count } => {
                self.finish_import(series, time_ms, count);
                Ok(())
            }
            ImportStep::Gap(gap) => self.begin_import(gap.start).map(|()| {
                if gap.start == self.next_offset && !gap.is_empty() {
                    changes.extend(self.add_gap(index + 1, gap.end));
                }
            }),
            ImportStep::Block { time_ms, block } => {
                self.import_block(index, time_ms, block).map(|more| changes.extend(more))
            }
            ImportStep::Source(marks) => self.begin_import(Offset::ZERO).map(|()| self.parts.rewrites.source = marks),
            ImportStep::SkipTo(offset) => self.begin_import(Offset::ZERO).map(|()| self.skip_to(offset)),
            ImportStep::RemoveBefore(offset) => self.begin_import(Offset::ZERO).map(|()| {
                self.remove_before(&(Offset::ZERO..offset), &[]);
                // The copy's log may start after the removed messages. `remove_before` then does nothing, but the
                // offset must still be recorded.
                self.parts.first_offset = self.parts.first_offset.max(offset.min(self.next_offset));
            }),
            ImportStep::Placeholders { time_ms, base_offset, batch } => {
                return self.import_placeholders(index, time_ms, base_offset, batch);
            }
        };

        let end = outcome.map(|()| Appended { base_offset: self.next_offset, count: 0, duplicate: false });
        Applied { reply: Reply::Partition(end), changes, effects: Vec::new() }
    }

    fn import_block(&mut self, index: u64, time_ms: u64, block: Block) -> Result<Vec<Change>, AppendRejected> {
        let Range { start, end } = block.summary.offsets;
        if end > OFFSET_MAX {
            return Err(AppendRejected::OffsetsExhausted { next_offset: end });
        }
        self.begin_import(start)?;
        if end <= self.next_offset {
            return Ok(Vec::new());
        }
        let appended = if start == self.next_offset { self.append_block(index, time_ms, block) } else { None };
        appended.ok_or(AppendRejected::ImportGap { next_offset: self.next_offset, offset: start })
    }

    fn import_placeholders(&mut self, index: u64, time_ms: u64, base_offset: Offset, batch: Payload) -> Applied {
        let batch = ImportedBatch { time_ms, base_offset, appended_ms: 0, released_ms: 0, batch: batch.0 };
        let before = self.next_offset;
        let applied = self.import_batch(index, batch);
        let appended = before..self.next_offset;
        self.deleted.import(vec![appended.clone()], appended);
        applied
    }

    fn finish_import(&mut self, series: u32, time_ms: u64, skipped: u64) {
        if self.begin_import(Offset::ZERO).is_ok() {
            self.commits.half_messages_mut().values_mut().for_each(|held| held.time_ms = time_ms);
            self.outgoing = TransactionOutbox::imported(series, self.outgoing.staged().map(|(_, batch)| batch.clone()));
            if skipped > 0 {
                self.skip_to(self.append_offset().checked_add(skipped).map_or(OFFSET_MAX, |end| end.min(OFFSET_MAX)));
            }
        }
        self.import = Stage::Finished;
    }

    /// Checks that the partition takes imports, and that its log reaches `offset`.
    fn begin_import(&mut self, offset: Offset) -> Result<(), AppendRejected> {
        if self.import == Stage::NotBegun && self.next_offset == Offset::ZERO {
            self.import = Stage::Importing;
        }
        if !self.is_importing() {
            return Err(AppendRejected::NotImporting);
        }
        if offset > self.next_offset {
            return Err(AppendRejected::ImportGap { next_offset: self.next_offset, offset });
        }
        Ok(())
    }

    /// Empties the log and restarts it at `offset`: a segment boundary and a trim in one entry.
    fn start_at(&mut self, index: u64, offset: Offset) -> Vec<Change> {
        if offset <= self.next_offset {
            return Vec::new();
        }
        self.next_offset = offset;
        self.open_times = None;
        self.parts.gaps.follow_end(offset);
        let end_bytes = self.appended_bytes;
        let released_ms = self.lanes.released_ms();
        self.log_segments.start_after(LogSegment {
            last_index: index,
            end: offset,
            end_bytes,
            newest_ms: 0,
            released_ms,
        });
        let mut changes = self.close_index_block(index + 1);
        changes.extend(self.follow_log_start());
        changes.push(Change::Checkpoint);
        changes
    }

    fn import_positions(&mut self, mut positions: Positions, jobs: JobPositions) -> Result<(), AppendRejected> {
        // The source's log may end in a gap that is still pending here.
        self.begin_import(if positions.end <= self.append_offset() { Offset::ZERO } else { positions.end })?;
        positions.set_jobs(jobs);
        let Positions { released_ms, subscriptions, deleted, staged, held, mut handled, schedules, .. } = positions;
        self.import_schedules(schedules, positions.schedule_details);
        handled.iter_mut().for_each(|handled| handled.clip(&(self.log_start()..self.next_offset)));
        self.parts.jobs.handled = handled;
        self.lanes.release(released_ms);
        self.subscriptions.import(subscriptions, self.log_start());
        self.import_deletions(deleted);
        self.outgoing = TransactionOutbox::imported(0, staged.into_values());
        *self.commits.half_messages_mut() = held;
        Ok(())
    }
}
