//! Log purging. The state machine sets how far the log may be purged, openraft decides when, and the log store enforces
//! the limit.

use std::time::Duration;

use openraft::errors::Fatal;
use openraft::metrics::WaitError;
use openraft::{Config, SnapshotPolicy};
use openraft_rt::WatchReceiver as _;
use parking_lot::Mutex;
use quorate_model::limits::CHECKPOINT_BYTES_MAX;
use quorate_model::{Offset, PartitionCommand, PartitionMachine, Retention, RetentionInputs};
use quorate_storage::ReadRecordsError;
use tokio::sync::watch;

use crate::group::{RaftGroup, ReadError};
use crate::network::FRAME_BYTES_MAX;
use crate::types::{Raft, Types};

/// After this time, a snapshot and purge that were requested are requested again.
const PURGE_RETRY: Duration = Duration::from_secs(1);

/// Entries between two snapshots of the metadata group.
const META_SNAPSHOT_ENTRIES: u64 = 4096;
/// Entries that the metadata group keeps before its snapshot, so that a briefly absent voter needs no snapshot.
const META_ENTRIES_KEPT: u64 = 1024;

/// Derives the metadata group's configuration. Its state holds everything that its log does, so the log is purged by
/// entry count, and for an erasure.
pub(crate) fn metadata_config(partitions: &Config) -> Config {
    Config {
        snapshot_policy: SnapshotPolicy::LogsSinceLast(META_SNAPSHOT_ENTRIES),
        max_in_snapshot_log_to_keep: META_ENTRIES_KEPT,
        ..partitions.clone()
    }
}

// A snapshot is sent as one message.
const _: () = assert!(CHECKPOINT_BYTES_MAX + (1 << 20) <= FRAME_BYTES_MAX);

/// How far the log may be purged (rule R2 of docs/design/log.md). A purge beyond it is a bug, and would delete records
/// that retention has not trimmed.
#[derive(Default)]
pub(crate) struct PurgeLimit {
    point: Mutex<Option<PurgePoint>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PurgePoint {
    /// Index of the last entry that may be purged.
    pub(crate) index: u64,
    /// The partition's log start after that entry is purged. `None` for the metadata group.
    pub(crate) log_start: Option<Offset>,
}

impl PurgeLimit {
    pub(crate) fn set(&self, point: Option<PurgePoint>) {
        *self.point.lock() = point;
    }

    pub(crate) fn get(&self) -> Option<PurgePoint> {
        *self.point.lock()
    }
}

/// Triggers a snapshot, and with it a purge, whenever retention moves the log start. Also catches up on a trim from
/// before a restart. Ends when the state machine is dropped.
pub(crate) async fn purge_when_trimmed(raft: Raft, mut trimmed: watch::Receiver<Option<u64>>) {
    loop {
        let target = *trimmed.borrow_and_update();
        // Boxed, so that an idle replica doesn't hold the memory of that future.
        let is_purged = if target.is_some() { Box::pin(purge_up_to(&raft, target)).await } else { Ok(true) };
        match is_purged {
            Ok(true) if trimmed.changed().await.is_ok() => {}
            Ok(false) if trimmed.has_changed().is_ok() => {}
            _ => return,
        }
    }
}

/// Triggers a snapshot, and returns whether the log was purged soon. Fails if Raft has stopped.
async fn purge_up_to(raft: &Raft, target: Option<u64>) -> Result<bool, Fatal<Types>> {
    if raft.metrics().borrow_watched().snapshot.map(|id| id.index) < target {
        raft.trigger().snapshot().await?;
    } else {
        // A leader postpones the purge while it sends those entries, and doesn't resume it after it has stepped down.
        // openraft ignores an index that it has scheduled already, and lowers a higher one to the snapshot's.
        raft.trigger().purge_log(u64::MAX).await?;
    }
    let reached = move |metrics: &openraft::RaftMetrics<Types>| metrics.purged.map(|id| id.index) >= target;
    match raft.wait(Some(PURGE_RETRY)).metrics(reached, "purge to the log start").await {
        Err(WaitError::ShuttingDown) => Err(Fatal::Stopped),
        waited => Ok(waited.is_ok()),
    }
}

/// Like [`purge_up_to`], for the metadata group. Its snapshots leave [`META_ENTRIES_KEPT`] entries in the log, so the
/// purge needs a request of its own once the snapshot exists.
async fn snapshot_and_purge(raft: &Raft, target: Option<u64>) -> Result<bool, Fatal<Types>> {
    if raft.metrics().borrow_watched().snapshot.map(|id| id.index) < target {
        raft.trigger().snapshot().await?;
    }
    let exists = move |metrics: &openraft::RaftMetrics<Types>| metrics.snapshot.map(|id| id.index) >= target;
    if raft.wait(Some(PURGE_RETRY)).metrics(exists, "snapshot for an erasure").await.is_err() {
        return Ok(false);
    }
    purge_up_to(raft, target).await
}

impl RaftGroup {
    /// Deletes the log entries of a metadata replica up to the applied entry `index`, and its earlier checkpoints.
    /// Returns whether they are gone. If not, call it again: a leader keeps the entries that it is sending.
    ///
    /// It does nothing in a partition, whose log holds the messages.
    pub async fn purge_metadata_log(&self, index: u64) -> bool {
        let is_purged = || self.running().log.bounds().purged.is_some_and(|id| id.index >= index);
        if self.published().map.is_some() && !is_purged() {
            // If Raft has stopped, the supervisor starts it again before a later call.
            let raft = self.raft();
            let _ = Box::pin(snapshot_and_purge(&raft, Some(index))).await;
        }
        is_purged()
    }

    /// Reads a partition's state from the checkpoint that is retained after the entry `index`. Returns `None` if there
    /// is no such checkpoint, or if it can't be decoded.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn retained_state(&self, index: u64) -> Result<Option<PartitionMachine>, ReadError> {
        let Some(partition) = self.look(PartitionMachine::partition) else { return Ok(None) };
        let store = self.running().store.clone();
        let checkpoint = store.kept_checkpoint(index).await.map_err(ReadRecordsError::from)?;
        Ok(checkpoint.and_then(|checkpoint| PartitionMachine::restore(partition, &checkpoint.machine).ok()))
    }

    /// Whether the replica has purged all entries that retention and rewrites have made obsolete.
    #[must_use]
    pub fn is_purged(&self) -> bool {
        let trimmed = self.look(|machine| machine.retained().log_segments.trimmed_index()).flatten();
        self.running().log.bounds().purged.map(|id| id.index) >= trimmed
    }

    /// The retention command that the leader should propose now, if any. Reads only memory.
    #[must_use]
    pub fn retention_due(&self, retention: &Retention, now_ms: u64) -> Option<PartitionCommand> {
        // Read the log segments first: if they are older than the progress, retention only keeps more.
        let log_segments = self.published().log_segments.borrow().clone();
        let progress = *self.published().progress.borrow();
        let retained = RetentionInputs {
            log_segments: &log_segments,
            end: progress.end,
            appended_bytes: progress.appended_bytes,
            open_since_ms: progress.open_since_ms,
        };

        let in_offsets = self.in_offsets(retention);
        let due = match retained.due(&in_offsets, now_ms) {
            // Ask the state machine before a trim. In a mirrored or restored partition, gaps don't count towards the
            // limits, so it may keep more.
            Some(PartitionCommand::TrimTo { .. }) => self.look(|machine| machine.retention_due(&in_offsets, now_ms))?,
            due => due,
        };
        let due = due.or_else(|| retained.closing_due(retention, now_ms));

        // A client may have removed messages whose log segments are still stored.
        let has_removed = progress.log_start > progress.stored_start;
        let due = due.or_else(|| retained.due_for_removed(has_removed.then_some(progress.log_start)?));

        // A trim must not pass an open Kafka transaction, because readers can't have read the records after it yet.
        let due = match due {
            Some(PartitionCommand::TrimTo { offset }) if offset > progress.stable => {
                retained.due_for_deleted(progress.stable).or_else(|| retained.closing_due(retention, now_ms))
            }
            due => due,
        };

        due.or_else(|| {
            // Deleted messages normally stay until retention removes them, so that their offsets remain valid.
            if progress.deleted == 0 || !self.has_voter_with_low_disk() {
                return None;
            }
            self.look(|machine| machine.retained().due_for_deleted(machine.deleted().first_kept(machine.log_start())))?
        })
    }
}
