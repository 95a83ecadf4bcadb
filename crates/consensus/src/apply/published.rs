//! The state that a state machine publishes to the rest of the node.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::{Mutex, MutexGuard};
use quorate_model::{ClusterMap, LogSegments, Machine, MachineKind};
use quorate_storage::SharedBlocks;
use tokio::sync::watch;

use super::StateMachine;
use crate::aborted::AbortedIndex;
use crate::group::{Progress, QueueLimits};

/// The state and progress that a state machine shares with the rest of the node. Survives a rebuild of the group, so
/// watchers stay subscribed.
pub(crate) struct Published {
    /// The replicated state. Hold the lock only briefly.
    machine: Mutex<Machine>,
    pub(crate) progress: watch::Sender<Progress>,
    pub(crate) aborted: AbortedIndex,
    pub(crate) blocks: Arc<SharedBlocks>,
    /// The limits at which publishers are refused. `has_limits` lets other partitions skip the lock.
    pub(crate) queue_limits: Mutex<QueueLimits>,
    pub(crate) has_limits: AtomicBool,
    /// The partition's log segments, at whose boundaries the log can be trimmed.
    pub(crate) log_segments: watch::Sender<Arc<LogSegments>>,
    /// The cluster map. `None` for a partition.
    pub(crate) map: Option<watch::Sender<Arc<ClusterMap>>>,
}

impl Published {
    pub(crate) fn new(kind: MachineKind) -> Self {
        Self {
            machine: Mutex::new(Machine::new(kind)),
            progress: watch::Sender::new(Progress::default()),
            aborted: AbortedIndex::default(),
            blocks: Arc::default(),
            queue_limits: Mutex::default(),
            has_limits: AtomicBool::new(false),
            log_segments: watch::Sender::new(Arc::default()),
            map: matches!(kind, MachineKind::Meta).then(|| watch::Sender::new(Arc::new(ClusterMap::default()))),
        }
    }

    pub(crate) fn machine(&self) -> MutexGuard<'_, Machine> {
        self.machine.lock()
    }
}

impl StateMachine {
    pub(super) fn publish_log_segments(&self) {
        if let Machine::Partition(partition) = &*self.machine() {
            self.published.log_segments.send_replace(Arc::new(partition.retained().log_segments.clone()));
        }
    }

    /// Publishes the progress to its watchers. The metadata group also publishes its cluster map, if `map_changed`.
    pub(super) fn publish(&self, map_changed: bool) {
        let applied_index = self.last_applied.as_ref().map(|id| id.index);
        match &*self.machine() {
            Machine::Partition(partition) => {
                let retained = partition.retained();
                let rewrites = partition.rewrites();
                let floor = self.floor(partition);
                let aborted = self.published.aborted.get().map_or(0, |aborted| aborted.count());
                let removed = partition.first_offset().get() - partition.log_start().get();

                self.published.progress.send_replace(Progress {
                    applied_index,
                    log_start: partition.first_offset().max(floor),
                    stored_start: partition.log_start().max(floor),
                    stable: partition.stable_offset().max(partition.first_offset()).max(floor),
                    end: partition.next_offset(),
                    append_offset: partition.append_offset(),
                    removed_before: partition.removed_before(),
                    bytes: partition.bytes(),
                    local_bytes: partition.local_bytes(),
                    seeks: partition.subscriptions().seeks(),
                    deletions: partition.deleted().deletions() + rewrites.count,
                    incomplete_below: self.incomplete_below(partition),
                    moved_below: rewrites.moved_below,
                    compacted_offset: rewrites.compacted_offset(),
                    tombstone_floor: rewrites.tombstone_floor(),
                    deleted: (partition.deleted().count() + aborted + self.absent.undeleted).saturating_sub(removed),
                    deleted_and_stored: partition.deleted().count().saturating_sub(self.absent.deleted),
                    open_index_block: Some(*partition.open_index_block()),
                    appended_bytes: retained.appended_bytes,
                    open_since_ms: retained.open_since_ms,
                });
            }
            Machine::Meta(meta) => {
                self.published.progress.send_replace(Progress { applied_index, ..Progress::default() });
                if let (true, Some(map)) = (map_changed, &self.published.map) {
                    let previous = Arc::clone(&map.borrow());
                    map.send_replace(Arc::new(meta.cluster_map_after(Some(&previous))));
                }
            }
        }
    }
}
