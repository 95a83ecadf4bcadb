//! Keeps a replica's indexes in step with retention, rewrites and the tier.
//!
//! A replica that installs a snapshot can usually read all records from there on, and needs no earlier ones. There are
//! two exceptions, in which the replica is *incomplete* for a while, and refuses to read the earlier offsets. If a
//! rewrite has made the snapshot, the earlier records follow it in the log as copies, which must all be applied first.
//! If the earlier records are in the tier, the command that says so also follows the snapshot.

use std::io;

use quorate_model::partition::Deleted;
use quorate_model::partition::rewrite::Generation;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionCommand, PartitionMachine, Reply};

use super::StateMachine;
use crate::log_store::storage_io;

/// The oldest snapshot that a replica has started from.
#[derive(Clone, Copy, Default)]
pub(super) struct Floor {
    /// The log index of the snapshot's last entry.
    pub(super) index: u64,
    /// The partition's end offset at the snapshot's last entry.
    pub(super) offset: Offset,
}

/// The rewrites for which a replica stores index rows. A rewrite's *generation* is the log index at which it began.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Generations {
    finished: Generation,
    /// Whether retention or the tier has removed all records that the rewrite `finished` has copied.
    is_trimmed: bool,
    running: Option<u64>,
}

/// Counts the offsets in the log that are *absent*, because a rewrite has removed their records.
#[derive(Clone, Copy, Default)]
pub(super) struct Absent {
    /// The absent offsets that the state machine still lists as deleted.
    pub(super) deleted: u64,
    /// The other absent offsets.
    pub(super) undeleted: u64,
    /// The inputs from which both counts were computed. They are counted again only when these change.
    counted_at: (u64, u64, Offset, Offset, (u64, u64)),
}

impl Generations {
    fn of(machine: &PartitionMachine) -> Self {
        let finished = machine.rewrites().finished;
        let running = machine.rewrites().running.as_ref();
        let is_trimmed = finished.index > 0 && finished.end <= machine.local_start();
        Self { finished, is_trimmed, running: running.map(|it| it.generation) }
    }

    /// The generations whose index rows are still needed.
    fn indices(self) -> impl Iterator<Item = u64> {
        Some(self.finished.index).filter(|index| *index > 0 && !self.is_trimmed).into_iter().chain(self.running)
    }
}

impl StateMachine {
    /// The lowest offset that the log may hold. Overrides the log start of a machine restored from an older state.
    pub(super) fn floor(&self, machine: &PartitionMachine) -> Offset {
        let has_copies = machine.rewrites().finished.index >= self.floor.index;
        let has_tier = machine.tier().local_start >= self.floor.offset;
        if has_copies || has_tier || self.incomplete_below(machine) > Offset::ZERO {
            Offset::ZERO
        } else {
            self.floor.offset
        }
    }

    /// The offset before which an incomplete replica lacks records; 0 if it is complete.
    pub(super) fn incomplete_below(&self, machine: &PartitionMachine) -> Offset {
        // Only a later entry shows whether the records before the snapshot have expired, or are in the tier.
        let is_undecided = machine.local_start() < self.floor.offset
            && machine.retained().log_segments.trimmed_index() < Some(self.floor.index);
        let may_have_tier =
            || (machine.tier().is_used() || self.store.has_tier()) && !is_planted(Bug::TierSnapshotStartsLog);
        if self.lacks_copies(machine) || (is_undecided && may_have_tier()) { self.floor.offset } else { Offset::ZERO }
    }

    /// Whether the replica has started from the snapshot of a rewrite that it hasn't finished.
    fn lacks_copies(&self, machine: &PartitionMachine) -> bool {
        let running = machine.rewrites().running.as_ref().filter(|_| !is_planted(Bug::IncompleteReplicaServes));
        running.is_some_and(|it| it.generation == self.floor.index && machine.log_start() < it.end)
    }

    /// Reads the index of blocks, after a restart or a snapshot.
    pub(super) async fn load_blocks(&mut self) -> io::Result<()> {
        let has_blocks = |it: &&PartitionMachine| it.rewrites().moved_below > Offset::ZERO || it.tier().is_used();
        let Some(machine) = self.machine().as_partition().filter(has_blocks).cloned() else {
            self.published.blocks.clear();
            return Ok(());
        };
        self.published.blocks.load(&self.store, &machine, self.lacks_copies(&machine)).await.map_err(storage_io)?;
        self.delete_obsolete_rows(Generations::of(&machine));
        self.forget_aborted(machine.tier().local_start);
        Ok(())
    }

    /// Updates the indexes after a command of the tier. If records have moved there, notes which of their offsets can't
    /// be read, and forgets their aborted ranges.
    pub(super) fn follow_tier(&mut self) {
        let blocks = &self.published.blocks;
        let guard = self.machine();
        let Some(machine) = guard.as_partition().filter(|it| it.tier().version != blocks.epoch().1) else { return };
        let end = machine.tier().local_start;
        let start = blocks.get().map_or(Offset::ZERO, |it| it.local_start()).max(machine.log_start()).min(end);
        // The blocks of an incomplete replica don't show which offsets are absent.
        let is_complete = self.published.progress.borrow().incomplete_below == Offset::ZERO;
        let mut readable =
            blocks.get().filter(|_| is_complete).map_or_else(|| vec![start..end], |it| it.present(start..end));
        if let Some(aborted) = self.published.aborted.get() {
            readable = readable.into_iter().flat_map(|range| aborted.kept(range, false)).collect();
        }
        let starts = [start].into_iter().chain(readable.iter().map(|it| it.end));
        let ends = readable.iter().map(|it| it.start).chain([end]);
        blocks.follow_tier(machine, starts.zip(ends).map(|(start, end)| start..end).collect());
        drop(guard);
        if start < end {
            // A restart from an earlier checkpoint would need the rows that are deleted next.
            self.save_checkpoint();
            self.forget_aborted(end);
            self.publish_log_segments();
        }
    }

    /// Forgets the aborted ranges before `end`. Neither a rewrite nor the tier copies aborted records, so they are
    /// gone.
    fn forget_aborted(&self, end: Offset) {
        if self.published.aborted.forget_before(end) {
            self.store.trim_aborted(end);
        }
    }

    /// Updates the indexes after a command of a rewrite, and deletes the rows of rewrites that were replaced or
    /// aborted.
    pub(super) fn follow_rewrite(&mut self) {
        let Some(now) = self.machine().as_partition().map(Generations::of).filter(|now| *now != self.generations)
        else {
            return;
        };
        if now.running.is_none() {
            self.published.blocks.abort();
        }
        if self.generations.indices().any(|index| !now.indices().any(|kept| kept == index))
            || now.finished != self.generations.finished
        {
            // Save a checkpoint first, because a restart from an earlier one would need the rows that are deleted next.
            self.save_checkpoint();
            self.delete_obsolete_rows(now);
        }
        self.generations = now;
    }

    fn delete_obsolete_rows(&mut self, now: Generations) {
        let before = std::mem::replace(&mut self.generations, now);
        for index in before.indices().filter(|index| !now.indices().any(|kept| kept == *index)) {
            self.store.delete_generations(index..index + 1);
        }
        if now.finished != before.finished {
            self.store.trim_imported_blocks(now.finished.end);
            self.forget_aborted(now.finished.end);
        }
    }

    /// Drops the aborted ranges and blocks before the log start. A checkpoint goes first, or a restart could show
    /// aborted records.
    pub(super) fn trim_indexes(&mut self) {
        let log_start = self.machine().as_partition().map(|it| it.log_start().max(self.floor(it)));
        let Some(log_start) = log_start else { return };
        if self.published.aborted.trim_to(log_start) {
            self.save_checkpoint();
            self.store.trim_aborted(log_start);
        }
        let local_start = self.published.blocks.get().map_or(log_start, |it| it.local_start().max(log_start));
        if self.published.blocks.trim_to(local_start) {
            self.save_checkpoint();
            self.store.trim_imported_blocks(local_start);
        }
        if self.published.blocks.get().is_some() {
            self.follow_rewrite();
            self.count_absent();
        }
    }

    /// Updates the counts of absent offsets, if they may have changed.
    pub(super) fn count_absent(&mut self) {
        let machine = self.published.machine();
        let (Some(machine), Some(blocks)) = (machine.as_partition(), self.published.blocks.get()) else { return };
        let log_start = machine.log_start();
        let moved_below = machine.rewrites().moved_below;
        let counted_at =
            (machine.deleted().deletions(), blocks.generation(), log_start, moved_below, blocks.tier_counters());
        if counted_at != self.absent.counted_at {
            let ranges = machine.deleted().ranges().take_while(|range| range.start < moved_below);
            let deleted: u64 = ranges.map(|range| blocks.count_absent(range)).sum();
            let undeleted = blocks.count_absent(log_start..moved_below).saturating_sub(deleted);
            self.absent = Absent { deleted, undeleted, counted_at };
        }
    }

    /// The offsets that are deleted before `command` is applied. `None` unless the command is a deletion, and the
    /// partition may have offsets without records.
    pub(super) fn deleted_before(&self, command: &[u8]) -> Option<Deleted> {
        if !PartitionCommand::is_deletion(command) || self.published.blocks.get().is_none() {
            return None;
        }
        self.machine().as_partition().map(|machine| machine.deleted().clone())
    }

    /// Subtracts the absent offsets from the number of messages that a deletion reports. The state machine counts them
    /// too, because it doesn't know which records a rewrite has removed.
    ///
    /// Only the newly deleted offsets are looked up. The change of [`Absent::deleted`] would be wrong, because that
    /// total also grows whenever a reader loads the tier's manifest.
    pub(super) fn without_absent(&self, reply: Reply, deleted_before: Option<&Deleted>) -> Reply {
        let Reply::Deleted(Ok(count)) = reply else { return reply };
        let Some(deleted_before) = deleted_before else { return reply };
        let guard = self.machine();
        let Some(machine) = guard.as_partition() else { return reply };
        let Some(blocks) = self.published.blocks.get() else { return reply };

        let newly_deleted = machine.deleted().ranges().flat_map(|range| deleted_before.kept(range));
        let absent: u64 = newly_deleted.map(|range| blocks.count_absent(range)).sum();
        Reply::Deleted(Ok(count.saturating_sub(absent)))
    }
}
