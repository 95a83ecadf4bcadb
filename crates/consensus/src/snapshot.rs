//! Log purging. The state machine sets how far the log may be purged, openraft decides when, and the log store enforces
//! the limit.

use std::time::Duration;

use openraft::errors::Fatal;
use openraft::metrics::WaitError;
use openraft::{Config, SnapshotPolicy};
use openraft_rt::WatchReceiver as _;
use parking_lot::Mutex;
use quorate_model::limits::CHECKPOINT_BYTES_MAX;
use quorate_model::{Offset, PartitionCommand, Retention, RetentionInputs};
use tokio::sync::watch;

use crate::group::RaftGroup;
use crate::network::FRAME_BYTES_MAX;
use crate::types::{Raft, Types};

/// After this time, a snapshot and purge that were requested are requested again.
const PURGE_RETRY: Duration = Duration::from_secs(1);

/// Entries between two snapshots of the metadata group.
const META_SNAPSHOT_ENTRIES: u64 = 4096;
/// Entries that the metadata group keeps before its snapshot, so that a briefly absent voter needs no snapshot.
const META_ENTRIES_KEPT: u64 = 1024;

/// Derives the metadata group's configuration. Its state holds everything that its log does, so the log is purged by
/// entry count.
pub(crate) fn metadata_config(partitions: &Config) -> Config {
    Config {
        snapshot_policy: SnapshotPolicy::LogsSinceLast(META_SNAPSHOT_ENTRIES),
        max_in_snapshot_log_to_keep: META_ENTRIES_KEPT,
        ..partitions.clone()
    }
}

// A snapshot is sent as one message.
const _: () = assert!(CHECKPOINT_BYTES_MAX + (1 << 20) <= FRAME_BYTES_MAX);

/// How far the log may be purged (rule R2 of ADR 0002). A purge beyond it is a bug, and would delete records that
/// retention has not trimmed.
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

impl RaftGroup {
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
            // A mirrored or restored partition may keep more.
            Some(PartitionCommand::TrimTo { .. }) => self.look(|machine| machine.retention_due(&in_offsets, now_ms))?,
            due => due,
        };
        let due = due.or_else(|| retained.closing_due(retention, now_ms));
        let has_removed = progress.log_start > progress.stored_start;
        let due = due.or_else(|| retained.due_for_removed(has_removed.then_some(progress.log_start)?));
        // Readers can't have read the records that follow an open Kafka transaction.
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
