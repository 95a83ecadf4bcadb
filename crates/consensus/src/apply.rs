//! openraft's state machine over [`Machine`]: committed entries in, replies and index rows out.
//!
//! State lives in memory. Checkpoints go through the same FIFO writer as the log, so a durable checkpoint covers only
//! durable entries (rule R1 of docs/design/log.md). A restart loads the newest checkpoint and replays the log after it.
//! Applying is deterministic and writes idempotent rows, so the replay is safe.
//!
//! A partition's snapshot is the checkpoint kept at the log start, not the newest one. A follower behind the log start
//! receives that checkpoint and then the log (docs/design/retention.md).

mod published;
mod removals;

use std::sync::Arc;
use std::{io, iter};

use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::MutexGuard;
use quorate_model::level::{OLDEST_LEVEL, command_level};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{
    Applied, Change, IndexBlock, Machine, MachineKind, MetaMachine, Offset, PartitionCommand, PartitionMachine, Reply,
};
use quorate_storage::{Checkpoint, RaftLog, StateStore};
use tokio::sync::watch;

pub(crate) use self::published::Published;
use self::removals::{Absent, Floor, Generations};
use crate::codec;
use crate::log_store::storage_io;
use crate::snapshot::{PurgeLimit, PurgePoint};
use crate::types::{Command, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, Types};

/// Applied entries after which a checkpoint is due.
const CHECKPOINT_ENTRIES: u64 = 1024;
/// Applied command bytes after which a checkpoint is due.
const CHECKPOINT_BYTES: u64 = 8 << 20;
/// A due checkpoint waits until the log has grown by this multiple of the last checkpoint's size. Otherwise a partition
/// with thousands of producers would write more checkpoint bytes than record bytes. These three constants limit the
/// replay after a restart.
const CHECKPOINT_SHARE: u64 = 8;
/// Overhead per entry when log growth is compared with the checkpoint size.
const ENTRY_BYTES: u64 = 64;
/// Entries applied before their replies are sent and progress is published.
const APPLY_CHUNK: usize = 256;

pub(crate) struct StateMachine {
    kind: MachineKind,
    /// The newest feature level whose commands can be applied.
    known_level: u32,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    log: RaftLog,
    store: StateStore,
    published: Arc<Published>,
    /// How far the log may be purged. Shared with the log store.
    purge_limit: Arc<PurgeLimit>,
    /// Log index up to which retention has trimmed. A change triggers a snapshot and a purge.
    trimmed: watch::Sender<Option<u64>>,
    /// Entries and bytes applied since the last checkpoint.
    unsaved_entries: u64,
    unsaved_bytes: u64,
    /// The newest checkpoint: the index of its last entry and its size.
    saved_index: Option<u64>,
    saved_bytes: u64,
    /// The newest snapshot built or installed, which is sent to followers behind the log start. Its data is in the
    /// store.
    snapshot: Option<SnapshotMeta>,
    /// The snapshot from which this replica's log continues.
    floor: Floor,
    /// The rewrites whose index rows are stored.
    generations: Generations,
    /// The counts of the offsets whose records a rewrite has removed.
    absent: Absent,
}

impl StateMachine {
    /// Loads the newest checkpoint.
    pub(crate) async fn open(
        kind: MachineKind,
        known_level: u32,
        log: RaftLog,
        store: StateStore,
        purge_limit: Arc<PurgeLimit>,
        published: Arc<Published>,
    ) -> io::Result<Self> {
        assert_eq!(published.map.is_some(), matches!(kind, MachineKind::Meta), "only the metadata group has a map");
        *published.machine() = Machine::new(kind);
        let mut this = Self {
            kind,
            known_level,
            last_applied: None,
            membership: StoredMembership::default(),
            log,
            store,
            published,
            purge_limit,
            trimmed: watch::Sender::new(None),
            unsaved_entries: 0,
            unsaved_bytes: 0,
            saved_index: None,
            saved_bytes: 0,
            snapshot: None,
            floor: Floor::default(),
            generations: Generations::default(),
            absent: Absent::default(),
        };

        if let Some(checkpoint) = this.store.load_checkpoint().await.map_err(storage_io)? {
            let meta = meta_of(&checkpoint)?;
            this.restore(&meta, &checkpoint.machine)?;
            this.saved_index = index_of(&meta);
            this.saved_bytes = checkpoint.machine.len() as u64;
        }
        if let Some(purged) = this.log.bounds().purged {
            this.load_snapshot(purged.index).await?;
        }

        if this.machine().as_partition().is_some_and(|partition| partition.may_have_aborted()) {
            this.published.aborted.load(&this.store).await.map_err(storage_io)?;
        }
        Box::pin(this.load_blocks()).await?;
        this.trim_indexes();

        this.trimmed.send_replace(this.trimmed_index());
        this.publish_log_segments();
        this.publish(true);
        Ok(this)
    }

    /// Loads the checkpoint kept at the purge point. Followers can't catch up from a purged log without it.
    async fn load_snapshot(&mut self, purged: u64) -> io::Result<()> {
        let kept = self.store.oldest_kept_checkpoint().await.map_err(storage_io)?;
        let kept = kept.filter(|kept| kept.last_applied.is_some_and(|id| id.index >= purged));
        let kept =
            kept.ok_or_else(|| io::Error::other(format!("the log was purged to {purged} without a checkpoint")))?;
        let meta = meta_of(&kept)?;
        let machine = Machine::restore(self.kind, &kept.machine).map_err(io::Error::other)?;
        let offset = machine.as_partition().map_or(Offset::ZERO, |partition| partition.next_offset());
        self.floor = Floor { index: index_of(&meta).unwrap_or(0), offset };
        self.adopt_snapshot(meta);
        Ok(())
    }

    /// Makes this the snapshot that followers receive, and allows purging the log up to it.
    fn adopt_snapshot(&mut self, meta: SnapshotMeta) {
        // A purge also deletes the offset index before this offset. Records that a rewrite has copied, or that are in
        // the tier, aren't found through that index, so it is needed only after them.
        let log_start = self.machine().as_partition().map(|it| it.local_start().max(it.rewrites().finished.end));
        let log_start = log_start.map(|log_start| log_start.max(self.floor.offset));
        self.purge_limit.set(index_of(&meta).map(|index| PurgePoint { index, log_start }));
        self.snapshot = Some(meta);
    }

    /// Watches the log index up to which retention has trimmed.
    pub(crate) fn watch_trims(&self) -> watch::Receiver<Option<u64>> {
        self.trimmed.subscribe()
    }

    fn trimmed_index(&self) -> Option<u64> {
        self.machine().as_partition()?.retained().log_segments.trimmed_index()
    }

    fn machine(&self) -> MutexGuard<'_, Machine> {
        self.published.machine()
    }

    #[cfg(test)]
    pub(crate) fn applied_since_checkpoint(&self) -> u64 {
        self.unsaved_entries
    }

    #[cfg(test)]
    pub(crate) fn machine_bytes(&self) -> Bytes {
        self.machine().checkpoint()
    }

    /// Enqueues a checkpoint of the current state, ordered after all earlier writes.
    fn save_checkpoint(&mut self) -> Checkpoint {
        let checkpoint = self.checkpoint();
        let index = checkpoint.last_applied.map(|id| id.index);
        assert!(index >= self.saved_index, "checkpoint {index:?} would replace the newer {:?}", self.saved_index);
        self.store.save_checkpoint(&checkpoint);
        self.unsaved_entries = 0;
        self.unsaved_bytes = 0;
        self.saved_index = index;
        self.saved_bytes = checkpoint.machine.len() as u64;
        checkpoint
    }

    /// Saves a checkpoint that only shortens the next start. The metadata of an older version gets none before its
    /// feature level is raised, because that version couldn't read the checkpoint.
    pub(crate) fn save_optional_checkpoint(&mut self) {
        if !self.machine().as_meta().is_some_and(MetaMachine::needs_raise) {
            self.save_checkpoint();
        }
    }

    fn checkpoint_is_due(&self) -> bool {
        let enough = self.unsaved_entries >= CHECKPOINT_ENTRIES || self.unsaved_bytes >= CHECKPOINT_BYTES;
        let grown = self.unsaved_bytes + self.unsaved_entries * ENTRY_BYTES;
        enough && grown >= self.saved_bytes * CHECKPOINT_SHARE
    }

    fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            last_applied: self.last_applied.as_ref().map(codec::log_id_to_entry_id),
            membership: codec::stored_membership_to_bytes(&self.membership),
            machine: self.machine().checkpoint(),
        }
    }

    fn restore(&mut self, meta: &SnapshotMeta, machine: &Bytes) -> io::Result<()> {
        *self.machine() = Machine::restore(self.kind, machine).map_err(io::Error::other)?;
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    /// Applies one entry, and returns its reply if it is a command. Adds the index blocks that it closes to `segments`.
    fn apply_entry(&mut self, entry: Entry, segments: &mut Vec<IndexBlock>) -> io::Result<Option<Reply>> {
        let index = entry.log_id.index;
        if let EntryPayload::Normal(Command(command)) = &entry.payload {
            self.check_known(index, command)?;
        }
        // Applying an entry twice would make this replica diverge permanently.
        let last = self.last_applied.as_ref().map(|last| last.index);
        assert!(last.is_none_or(|last| last < index), "entry {index} after {last:?}");
        self.last_applied = Some(entry.log_id);
        self.unsaved_entries += 1;

        let before = is_planted(Bug::SnapshotLacksLastEntry).then(|| self.machine().checkpoint());
        let (reply, changes) = match entry.payload {
            EntryPayload::Blank => (None, self.machine().skip(index)),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(self.last_applied, membership);
                (None, self.machine().skip(index))
            }
            EntryPayload::Normal(Command(bytes)) => {
                self.unsaved_bytes += bytes.len() as u64;
                let deleted_before = self.deleted_before(&bytes);
                let mut machine = self.machine();
                let Applied { reply, changes, .. } = machine.apply(index, &bytes);
                // Write the index rows under the lock. A *lane* is the queue of the messages with one priority that are
                // all delayed or all immediate. A reader who sees a lane's new end in the state must also find all rows
                // before it.
                self.write_rows(&machine, &changes);
                drop(machine);
                (Some(self.without_absent(reply, deleted_before.as_ref())), changes)
            }
        };

        self.collect_blocks_and_keep_checkpoints(changes, segments, before.as_ref());
        if reply == Some(Reply::CleanedUp(true)) {
            // The next steps may save a checkpoint, and the offset index must be stored up to this entry before that.
            self.store.put_index_blocks(std::mem::take(segments));
            self.follow_tier();
            self.follow_rewrite();
            self.count_absent();
        }
        Ok(reply)
    }

    /// Handles the changes that [`Self::write_rows`] leaves out. `planted_state` is set only by a planted bug, and then
    /// replaces the state in a checkpoint.
    fn collect_blocks_and_keep_checkpoints(
        &self,
        changes: Vec<Change>,
        segments: &mut Vec<IndexBlock>,
        planted_state: Option<&Bytes>,
    ) {
        for change in changes {
            match change {
                Change::IndexBlock(segment) => segments.push(segment),
                Change::Lanes(_)
                | Change::LanesTrimmed(_)
                | Change::Ids(_)
                | Change::Aborted(_)
                | Change::Block(_)
                | Change::Rewritten
                | Change::Streams(_)
                | Change::StreamsTrimmed(_) => {}
                Change::Checkpoint => {
                    let mut checkpoint = self.checkpoint();
                    if let Some(before) = planted_state {
                        checkpoint.machine = before.clone();
                    }
                    self.store.keep_checkpoint(&checkpoint);
                    self.publish_log_segments();
                }
            }
        }
    }

    /// Whether the entry may finish a rewrite of a keyed topic. Lookups by key then search the database for the rows of
    /// the copied records, so those rows must be written before the entry is applied.
    fn needs_written_rows(&self, entry: &Entry) -> bool {
        let is_copied = |it: &PartitionMachine| it.rewrites().running.as_ref().is_some_and(|it| it.cursor == it.end);
        matches!(&entry.payload, EntryPayload::Normal(Command(bytes)) if PartitionCommand::is_cleanup(bytes))
            && self.machine().as_partition().is_some_and(|it| it.partition().topic.is_keyed() && is_copied(it))
    }

    /// Fails for a command of a newer version. Skipping it would make this replica diverge permanently.
    fn check_known(&self, index: u64, command: &[u8]) -> io::Result<()> {
        if command_level(command) <= self.known_level {
            return Ok(());
        }
        let kind = command.first().copied().unwrap_or_default();
        Err(io::Error::other(format!(
            "log entry {index} is a command of a newer version (kind {kind}): \
             start this node with the version that wrote it, or a later one"
        )))
    }

    /// Enqueues the index rows that an entry has changed.
    fn write_rows(&self, machine: &Machine, changes: &[Change]) {
        for change in changes {
            match change {
                Change::Lanes(rows) => self.store.put_lane_rows(rows),
                Change::LanesTrimmed(trimmed) => self.store.trim_lanes(trimmed),
                Change::Ids(rows) => self.store.put_ids(rows),
                Change::Aborted(ranges) => self.published.aborted.add(&self.store, ranges),
                Change::Streams(rows) => self.store.put_events(rows),
                Change::StreamsTrimmed(kept) => self.store.trim_streams(*kept),
                Change::Block(rows) => self.published.blocks.add(&self.store, rows),
                Change::Rewritten => machine.as_partition().into_iter().for_each(|it| self.published.blocks.finish(it)),
                Change::IndexBlock(_) | Change::Checkpoint => {}
            }
        }
    }

    /// Requests a purge if retention moved the log start. Saves a checkpoint first if a restart would need the purged
    /// entries.
    fn follow_log_start(&mut self) {
        let trimmed = self.trimmed_index();
        if *self.trimmed.borrow() == trimmed {
            return;
        }
        if self.saved_index < trimmed && !is_planted(Bug::PurgeBeforeCheckpoint) {
            self.save_checkpoint();
        }
        self.publish_log_segments();
        self.trimmed.send_replace(trimmed);
    }
}

// Waits for the disk are boxed, because every replica holds the memory of the largest of these futures.
impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut entries = entries.fuse();
        while let Some(first) = entries.next().await {
            let mut segments = Vec::new();
            let mut replies = Vec::new();
            // Add the entries that are ready now; the `await` above polls a pending read again. `ready_chunks` would
            // allocate a whole chunk, and most chunks are one entry.
            let ready = iter::from_fn(|| entries.next().now_or_never().flatten());
            for item in iter::once(first).chain(ready).take(APPLY_CHUNK) {
                let (entry, responder) = item?;
                if self.needs_written_rows(&entry) {
                    Box::pin(self.store.synced()).await.map_err(storage_io)?;
                }
                let reply = self.apply_entry(entry, &mut segments)?;
                if let (None, Machine::Partition(partition)) = (&responder, &mut *self.machine()) {
                    partition.sabotage_followers();
                }
                replies.extend(responder.map(|responder| (responder, reply)));
            }

            if !segments.is_empty() {
                self.store.put_index_blocks(segments);
            }
            self.follow_log_start();
            self.trim_indexes();

            // Publish progress before replying, so that an acknowledged record is already readable here.
            self.publish(true);
            for (responder, reply) in replies {
                responder.send(reply);
            }
            if self.checkpoint_is_due() {
                self.save_optional_checkpoint();
            }
        }
        Ok(())
    }

    /// Snapshots the current state. Must not be used for a partition with records to keep, because the log is purged up
    /// to the snapshot.
    async fn get_snapshot_builder(&mut self) -> Builder {
        let checkpoint = self.save_checkpoint();
        let meta = SnapshotMeta { last_log_id: self.last_applied, last_membership: self.membership.clone() };
        if meta.last_log_id.is_some() {
            self.store.keep_checkpoint(&checkpoint);
            self.adopt_snapshot(meta.clone());
        }
        Builder { meta, data: checkpoint.machine }
    }

    /// Snapshots the current state of the metadata group, or a partition's checkpoint at the trim point. Returns `None`
    /// if that snapshot exists already or can't be read. A builder error would stop the group, whereas `None` only
    /// delays the purge.
    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Builder> {
        if self.machine().as_meta().is_some() {
            return Some(self.get_snapshot_builder().await);
        }
        let trimmed = self.trimmed_index().filter(|index| self.snapshot.as_ref().and_then(index_of) < Some(*index))?;
        // This is asserted only in debug builds, because after a snapshot was installed, both numbers come from a peer.
        debug_assert!(
            self.saved_index >= Some(trimmed) || is_planted(Bug::PurgeBeforeCheckpoint),
            "a purge to {trimmed} would pass the checkpoint at {:?}",
            self.saved_index
        );
        let kept = Box::pin(self.store.kept_checkpoint(trimmed)).await.map_err(storage_io);
        let found = kept.and_then(|kept| kept.ok_or_else(|| io::Error::other("there is none")));
        match found.and_then(|checkpoint| Ok((meta_of(&checkpoint)?, checkpoint.machine))) {
            Ok((meta, data)) => {
                self.adopt_snapshot(meta.clone());
                Some(Builder { meta, data })
            }
            Err(error) => {
                tracing::error!(%error, trimmed, "the checkpoint at the log start can't be read; the log is not cut");
                None
            }
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Bytes) -> io::Result<()> {
        self.restore(meta, &data)?;
        self.log.admit_level(OLDEST_LEVEL);
        let end = self.machine().as_partition().map_or(Offset::ZERO, |partition| partition.next_offset());
        self.floor = Floor { index: index_of(meta).unwrap_or(0), offset: end };
        // Checkpoint and purge are one atomic write: a checkpoint ahead of its log would look like a log that lost its
        // tail.
        Box::pin(self.store.install_checkpoint(&self.log, &self.checkpoint())).await.map_err(storage_io)?;
        self.unsaved_entries = 0;
        self.unsaved_bytes = 0;
        self.saved_index = index_of(meta);
        self.saved_bytes = data.len() as u64;
        self.adopt_snapshot(meta.clone());
        self.publish(true);
        Box::pin(self.load_blocks()).await?;
        self.trim_indexes();
        self.trimmed.send_replace(self.trimmed_index());
        self.publish_log_segments();
        self.publish(true);
        let replica = self.store.replica();
        let index = self.saved_index;
        let log_start = end;
        tracing::info!(%replica, index, %log_start, "left behind by the log, went on from the leader's snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(meta) = self.snapshot.clone() else { return Ok(None) };
        let Some(index) = index_of(&meta) else { return Ok(None) };
        let kept = Box::pin(self.store.kept_checkpoint(index)).await.map_err(storage_io)?;
        let kept = kept.ok_or_else(|| io::Error::other(format!("the checkpoint kept at {index} is gone")))?;
        Ok(Some(Snapshot { meta, snapshot: kept.machine }))
    }
}

fn meta_of(checkpoint: &Checkpoint) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: checkpoint.last_applied.map(codec::entry_id_to_log_id),
        last_membership: codec::stored_membership_from_bytes(&checkpoint.membership)?,
    })
}

fn index_of(meta: &SnapshotMeta) -> Option<u64> {
    meta.last_log_id.as_ref().map(|id| id.index)
}

/// Holds a finished snapshot. The checkpoint is read when the builder is created.
pub(crate) struct Builder {
    meta: SnapshotMeta,
    data: Bytes,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(Snapshot { meta: self.meta.clone(), snapshot: self.data.clone() })
    }
}
