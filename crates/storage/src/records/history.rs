//! Reads commands from the log, to trace what happened to a message.

use std::ops::Range;

use quorate_model::{IndexBlock, Offset, PartitionCommand};

use super::{ReadRecordsError, RecordReader, StoredBatch, stored_batch};
use crate::entry::{EntryKind, LogEntry};

/// Maximum number of log entries that one call of [`RecordReader::commands`] examines.
const STEP_ENTRIES: usize = 2_048;
const STEP_BYTES: u64 = 4 << 20;

impl RecordReader {
    /// Finds the log entry that holds a message, and its batch.
    pub async fn entry_of(
        &self,
        offset: Offset,
        open: &IndexBlock,
    ) -> Result<(LogEntry, StoredBatch), ReadRecordsError> {
        let block = self.blocks(offset, open).await?[0];
        let mut base = block.base_offset;
        let indices: Vec<u64> = block.accepted_indices().collect();
        for entry in self.log.read_applied(&indices, u64::MAX).await?.into_iter().map_while(|entry| entry) {
            let stored = stored_batch(&entry, base)?;
            base = stored.end_offset();
            if offset < base {
                return Ok((entry, stored));
            }
        }
        Err(ReadRecordsError::BeforeLogStart { offset })
    }

    /// Reads the next commands from the start of `indices`, and advances that start. `appends` lets it skip the entries
    /// that the offset index lists as appends. It must then hold a message offset at or before the start of `indices`,
    /// and is advanced too.
    pub async fn commands(
        &self,
        indices: &mut Range<u64>,
        appends: &mut Option<Offset>,
        open: &IndexBlock,
    ) -> Result<Vec<PartitionCommand>, ReadRecordsError> {
        let blocks = match *appends {
            Some(offset) => self.blocks(offset, open).await?,
            None => Vec::new(),
        };
        let known = blocks.last().filter(|last| *last != open).map_or(u64::MAX, |last| last.indices().end);
        let end = indices.end.min(indices.start + STEP_ENTRIES as u64).min(known).max(indices.start);
        let is_append = |index: &u64| blocks.iter().any(|block| block.is_accepted(*index));
        let wanted: Vec<u64> = (indices.start..end).filter(|index| !is_append(index)).collect();
        let entries = self.log.read_applied(&wanted, STEP_BYTES).await?;
        indices.start = wanted.get(entries.len()).copied().unwrap_or(end);
        let passed = blocks.iter().rfind(|block| block.indices().end <= indices.start);
        *appends = passed.map(|block| block.end_offset).or(*appends);
        let commands = entries.into_iter().flatten().filter(|entry| entry.kind == EntryKind::Command);
        // A command that can't be decoded is skipped, because the state machine has ignored it too.
        Ok(commands.filter_map(|entry| PartitionCommand::decode(&entry.body).ok()).collect())
    }
}
