//! [`SharedBlocks`]: keeps a replica's [`BlockIndex`] and its rows in step with the state machine.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use quorate_model::partition::block::BlockSummary;
use quorate_model::partition::rewrite::{BlockRows, IMPORTED};
use quorate_model::partition::tier::manifest::{Manifest, ObjectName};
use quorate_model::{Offset, PartitionMachine};

use super::{BlockIndex, Blocks};
use crate::engine::{Direction, RowOp, ScanLimit, Table};
use crate::error::StorageError;
use crate::keys;
use crate::log_writer::Completion;
use crate::state_store::StateStore;

/// Rows per read.
const SCAN_ROWS: usize = 256;

/// The [`BlockIndex`] that all readers of a replica share. To avoid deadlocks, never lock the state machine while this
/// index is locked. The opposite order is allowed.
#[derive(Default)]
pub struct SharedBlocks {
    index: RwLock<BlockIndex>,
    /// Set once the index has been written. Until then, readers skip the lock.
    is_used: AtomicBool,
}

impl SharedBlocks {
    /// Locks the index; `None` if the partition never had a block.
    pub fn get(&self) -> Option<RwLockReadGuard<'_, BlockIndex>> {
        self.is_used.load(Ordering::Acquire).then(|| self.index.read())
    }

    /// As [`BlockIndex::generation`].
    pub fn generation(&self) -> u64 {
        self.get().map_or(0, |index| index.generation())
    }

    fn write(&self) -> RwLockWriteGuard<'_, BlockIndex> {
        self.is_used.store(true, Ordering::Release);
        self.index.write()
    }

    /// Forgets all blocks, for a replica that is emptied.
    pub fn clear(&self) {
        *self.index.write() = BlockIndex::default();
    }

    /// Loads the index from the rows of the entries that `machine` has applied, and deletes the rows of older rewrites.
    /// `is_incomplete` means that the replica lacks the log before the running rewrite, and so the blocks in that part.
    pub async fn load(
        &self,
        store: &StateStore,
        machine: &PartitionMachine,
        is_incomplete: bool,
    ) -> Result<(), StorageError> {
        let rewrites = machine.rewrites();
        let mut index = BlockIndex::default();
        if rewrites.moved_below == Offset::ZERO && !machine.tier().is_used() {
            self.clear();
            return Ok(());
        }
        store.written().await?;
        let finished = rewrites.finished;
        let applied = machine.last_index().unwrap_or(0);
        store.delete_generations(0..finished.index);
        if !is_incomplete {
            store.read_blocks(finished.index, Offset::ZERO, applied, &mut index).await?;
            index.finish(finished);
        }
        let imported_from = rewrites.running.as_ref().filter(|_| is_incomplete).map_or(finished.end, |it| it.end);
        store.read_blocks(IMPORTED, imported_from.max(machine.local_start()), applied, &mut index).await?;
        if let Some(running) = &rewrites.running {
            store.read_blocks(running.generation, Offset::ZERO, applied, &mut index).await?;
        }
        let mut present = self.write();
        index.tiered = std::mem::take(&mut present.tiered);
        index.tiered.set_state(machine.tier(), machine.log_start());
        *present = index;
        Ok(())
    }

    /// Adds a block, and stores its rows.
    pub fn add(&self, store: &StateStore, BlockRows { generation, index, summary, streams }: &BlockRows) {
        let key = keys::block(store.replica(), *generation, summary.offsets.end);
        let mut rows = vec![RowOp::Put { table: Table::State, key, value: summary.encode_row(*index) }];
        rows.extend(streams.iter().flat_map(|rows| store.copied_event_rows(rows)));
        store.storage().write_ordered(rows, Completion::None);
        self.write().add(*generation, *index, summary);
    }

    /// Switches readers to the copies of a rewrite.
    pub fn finish(&self, machine: &PartitionMachine) {
        let mut index = self.write();
        index.finish(machine.rewrites().finished);
        index.tiered.set_state(machine.tier(), machine.log_start());
        // The offsets that the rewrite has freed in the tier are marked as absent, because readers may still hold
        // batches of the objects that it has replaced.
        index
            .tiered
            .add_absent(machine.rewrites().freed.iter().filter(|it| it.start < machine.tier().local_start).cloned());
    }

    /// Updates the index after the tier has changed. `absent` has offsets whose records must no longer be read,
    /// although readers may still hold their batches.
    pub fn follow_tier(&self, machine: &PartitionMachine, absent: Vec<Range<Offset>>) {
        let mut index = self.write();
        index.tiered.set_state(machine.tier(), machine.log_start());
        index.tiered.add_absent(absent);
    }

    pub(crate) fn set_manifest(&self, name: ObjectName, manifest: Arc<Manifest>) {
        let tiered = &mut self.write().tiered;
        tiered.add_absent(manifest.absent.iter().cloned());
        tiered.manifest = Some((name, manifest));
    }

    /// Returns a value that changes whenever a rewrite or the tier moves records. A reader compares it before and after
    /// a read.
    pub fn epoch(&self) -> (u64, u64) {
        self.get().map_or((0, 0), |index| (index.generation(), index.tiered.state.version))
    }

    /// Forgets the blocks of a rewrite that was aborted.
    pub fn abort(&self) {
        self.write().running = Blocks::default();
    }

    /// Drops the blocks that end at or before the log start. Returns whether there were any, so that their rows can be
    /// deleted.
    pub fn trim_to(&self, log_start: Offset) -> bool {
        let has_passed = |index: &BlockIndex| index.blocks.0.first().is_some_and(|it| it.offsets.end <= log_start);
        self.get().is_some_and(|index| has_passed(&index)) && self.write().trim_to(log_start)
    }
}

impl StateStore {
    /// Deletes the rows of these rewrites, in order with the log.
    pub fn delete_generations(&self, generations: Range<u64>) {
        let delete = |keys: Range<Vec<u8>>| RowOp::DeleteRange { table: Table::State, from: keys.start, to: keys.end };
        if !generations.is_empty() {
            let rows = keys::of_generations(self.replica(), generations).map(delete);
            self.storage().write_ordered(rows.into(), Completion::None);
        }
    }

    /// Deletes the rows of the imported blocks that end at or before `offset`, in order with the log.
    pub fn trim_imported_blocks(&self, offset: Offset) {
        let [from, to] = [Offset::ZERO, offset.next()].map(|end| keys::block(self.replica(), IMPORTED, end));
        self.storage().write_ordered(self.trim(from..to).into_iter().collect(), Completion::None);
    }

    /// Adds the stored blocks of a generation that end after `from` to the index, if their log entry is at most
    /// `applied`. Later blocks are added when their entries are applied again.
    async fn read_blocks(
        &self,
        generation: u64,
        mut from: Offset,
        applied: u64,
        into: &mut BlockIndex,
    ) -> Result<(), StorageError> {
        loop {
            let [start, end] =
                [from.next(), Offset::new(u64::MAX)].map(|end| keys::block(self.replica(), generation, end));
            let limit = ScanLimit { rows: SCAN_ROWS, bytes: u64::MAX };
            let rows = self.reader().scan(Table::State, start..end, limit, Direction::Forward).await?;
            if rows.is_empty() {
                return Ok(());
            }
            for (_, row) in rows {
                let decoded = BlockSummary::decode_row(&row);
                let (index, summary) =
                    decoded.map_err(|error| StorageError::malformed(Table::State, error.to_string()))?;
                if index <= applied {
                    into.add(generation, index, &summary);
                }
                from = summary.offsets.end;
            }
        }
    }
}
