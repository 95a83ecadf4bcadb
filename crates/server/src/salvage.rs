//! Reads the data directories of stopped nodes, to rescue a cluster that has lost its majority
//! (docs/design/recovery.md).
//!
//! Each directory is copied first, because opening a database changes it. No Raft group is started.

mod directory;
mod tier;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use futures::stream::{self, BoxStream, StreamExt};
use quorate_model::level::command_level;
use quorate_model::partition::import::{ImportedBatch, LogPart, Positions};
use quorate_model::partition::rewrite::IMPORTED;
use quorate_model::{
    Change, ClusterMap, FEATURE_LEVEL, GroupId, Machine, MachineKind, Offset, PartitionCommand, PartitionId,
    PartitionMachine, ReplicaId,
};
use quorate_storage::{EntryKind, EntrySource, Fetched, LogEntry, RaftLog, StateStore, Storage, TailCacheLimits};

use self::directory::Directory;
pub use self::tier::SurvivingTier;

/// Bytes of log entries per read.
const READ_BYTES: u64 = 4 << 20;

/// The data directories that remain of a cluster.
pub struct Survivors {
    directories: Vec<Directory>,
    map: ClusterMap,
}

/// The replicas of a Raft group in all directories. A damaged log entry is fetched from them, and is replaced by an
/// entry that is provably the same.
#[derive(Clone)]
struct Replicas(Vec<(Storage, ReplicaId)>);

impl EntrySource for Replicas {
    fn fetch(&self, index: u64) -> BoxStream<'static, Fetched> {
        let read = move |(storage, replica): (Storage, _)| async move { storage.entry_for_peer(replica, index).await };
        stream::iter(self.0.clone()).then(read).boxed()
    }
}

/// Applies a replica's log to its state machine, including the entries that it didn't know to be committed.
pub struct Replay {
    log: RaftLog,
    machine: Machine,
    next_index: u64,
    committed_index: Option<u64>,
    /// The offset at which the replay began.
    first_offset: Offset,
    committed_end: Offset,
    /// The offsets that count as deleted although their batches are yielded: those of aborted Kafka transactions, and
    /// those that rewrites have freed during the replay.
    aborted: Vec<Range<Offset>>,
    /// Set if the log begins with a rewrite (a compaction or an erasure): a second replay that yields the blocks of
    /// surviving messages which the rewrite copied. It runs before this replay yields the appended batches.
    copies: Option<Box<Replay>>,
    /// The generation of a rewrite. In the second replay, that is the rewrite whose blocks it yields. In the main
    /// replay, it is set once those blocks have turned out to be incomplete.
    generation: Option<u64>,
    damage: Option<String>,
    /// The generations of the rewrites that have finished during the replay.
    finished: Vec<u64>,
    tier: Option<tier::Remaining>,
    /// The first offset that is yielded, in a partition with messages in the tier.
    tier_start: Option<Offset>,
    /// An error message for each range of offsets in the tier that can't be read.
    unread: Vec<String>,
}

impl Survivors {
    /// Copies the directories into `scratch`, which must be empty, and opens the copies. An encrypted directory needs
    /// its master key in one of the `key_files`. With `diverged`, the N-th newest diverged copy of each group, counted
    /// from 0, takes the place of its replica.
    ///
    /// # Errors
    /// If a directory is in use, can't be copied or opened, or belongs to another cluster than the others.
    pub async fn open(
        paths: &[impl AsRef<Path>],
        key_files: &[PathBuf],
        scratch: &Path,
        diverged: Option<usize>,
    ) -> Result<Self, String> {
        let mut survivors = Self { directories: Vec::new(), map: ClusterMap::default() };
        let loading = async {
            let about = |path: &Path, why: String| format!("{}: {why}", path.display());
            for (number, path) in paths.iter().map(AsRef::as_ref).enumerate() {
                let added = survivors.add(path, key_files, &scratch.join(number.to_string()), diverged).await;
                added.map_err(|why| about(path, why))?;
            }
            for (number, path) in paths.iter().enumerate() {
                survivors.replay_metadata(number).await.map_err(|why| about(path.as_ref(), why))?;
            }
            Ok(())
        };
        if let Err(why) = loading.await {
            // Close the databases before returning the error, because RocksDB's threads abort a process that exits with
            // a database open.
            survivors.close().await;
            return Err(why);
        }
        Ok(survivors)
    }

    async fn add(
        &mut self,
        path: &Path,
        key_files: &[PathBuf],
        scratch: &Path,
        diverged: Option<usize>,
    ) -> Result<(), String> {
        let mut directory = Directory::open(path, key_files, scratch)?;
        let saved = directory.load(diverged).await;
        self.directories.push(directory);
        self.keep_newer(saved?)
    }

    fn keep_newer(&mut self, found: ClusterMap) -> Result<(), String> {
        if self.map.id.zip(found.id).is_some_and(|(one, other)| one != other) {
            return Err("it belongs to another cluster than the directories before it".to_owned());
        }
        if found.version > self.map.version {
            self.map = found;
        }
        Ok(())
    }

    /// Replays a directory's replica of the metadata group, because it may yield a newer cluster map than the one that
    /// its node saved.
    async fn replay_metadata(&mut self, directory: usize) -> Result<(), String> {
        for replica in self.directories[directory].replicas_of(GroupId::METADATA, &self.map) {
            // Skip a replica that was removed: the rows of a damaged replica stay on the disk while it is rebuilt.
            if self.map.is_replica_removed(GroupId::METADATA, replica) {
                continue;
            }
            let storage = &self.directories[directory].storage;
            let all = self.replicas(GroupId::METADATA);
            let mut replay = Replay::open(storage, replica, MachineKind::Meta, &all).await?;
            while replay.next_batches().await.is_some() {}
            if let Some(damage) = replay.damage {
                return Err(format!("its log of the metadata group is damaged: {damage}"));
            }
            replay.machine.as_meta().map_or(Ok(()), |it| self.keep_newer(it.cluster_map()))?;
        }
        Ok(())
    }

    fn replicas(&self, group: GroupId) -> Replicas {
        let all = self.directories.iter().flat_map(|directory| {
            directory.replicas_of(group, &self.map).into_iter().map(|replica| (directory.storage.clone(), replica))
        });
        Replicas(all.collect())
    }

    /// The newest cluster map of any directory.
    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// Counts the Raft groups that have a replica in a directory but are newer than [`Survivors::map`], so that their
    /// topics are unknown.
    pub fn unknown_groups(&self) -> usize {
        let groups = self.directories.iter().flat_map(|it| it.replicas.values().flatten().chain(it.copies.keys()));
        let unknown = groups.filter(|group| self.map.group(**group).is_none() && !self.map.tombstones.contains(group));
        unknown.collect::<BTreeSet<_>>().len()
    }

    /// Opens a replay of the partition's replica whose log has the highest term and index. If that log has a damaged
    /// entry of which no directory has a good copy, opens the replica that yields the most messages.
    ///
    /// # Errors
    /// If no directory has a replica of the partition that can be opened.
    pub async fn replay(&self, partition: PartitionId, group: GroupId) -> Result<Replay, String> {
        let kind = MachineKind::Partition(partition);
        let mut why = "no directory has a replica of it".to_owned();
        let all = self.replicas(group);
        let mut candidates = Vec::new();
        for (storage, replica) in &all.0 {
            match Replay::open(storage, *replica, kind, &all).await {
                Ok(replay) => candidates.push((replay, storage)),
                Err(error) => why = error,
            }
        }
        if candidates.len() < 2 {
            return candidates.pop().map(|(replay, _)| replay).ok_or(why);
        }
        candidates.sort_by_key(|(replay, _)| std::cmp::Reverse(replay.log.bounds().last));
        let mut best: Option<(Offset, &Storage, ReplicaId)> = None;
        for (mut replay, storage) in candidates {
            while replay.next_batches().await.is_some() {}
            if best.is_none_or(|(end, ..)| replay.intact_end() > end) {
                best = Some((replay.intact_end(), storage, replay.log.replica()));
            }
            if replay.damage.is_none() {
                break;
            }
        }
        let (_, storage, replica) = best.ok_or(why)?;
        Replay::open(storage, replica, kind, &all).await
    }

    /// Closes the databases, so that `scratch` can be deleted.
    pub async fn close(self) {
        for directory in self.directories {
            directory.storage.close().await;
        }
    }
}

impl Replay {
    fn new(log: RaftLog, machine: Machine, next_index: u64) -> Self {
        let first_offset = machine.as_partition().map_or(Offset::ZERO, PartitionMachine::next_offset);
        Self {
            committed_index: log.committed().map(|id| id.index),
            log,
            machine,
            next_index,
            first_offset,
            committed_end: first_offset,
            aborted: Vec::new(),
            copies: None,
            generation: None,
            damage: None,
            finished: Vec::new(),
            tier: None,
            tier_start: None,
            unread: Vec::new(),
        }
    }

    async fn open(storage: &Storage, replica: ReplicaId, kind: MachineKind, all: &Replicas) -> Result<Self, String> {
        let log = RaftLog::open_with_source(storage, replica, TailCacheLimits::default(), Some(Box::new(all.clone())));
        let log = log.await.map_err(text)?;
        let store = StateStore::new(storage, replica);
        // A partition needs every batch, so it starts at the log start and not at its newest checkpoint.
        let checkpoint = match (kind, log.bounds().purged) {
            (MachineKind::Meta, _) => store.load_checkpoint().await.map_err(text)?,
            (_, None) => None,
            (_, Some(_)) => store.oldest_kept_checkpoint().await.map_err(text)?,
        };
        let applied = checkpoint.as_ref().and_then(|it| it.last_applied).map(|id| id.index);
        let machine = match checkpoint {
            Some(checkpoint) => Machine::restore(kind, &checkpoint.machine).map_err(text)?,
            None => Machine::new(kind),
        };
        let replay = |log, machine, generation| Self {
            generation,
            ..Self::new(log, machine, applied.map_or(0, |index| index + 1))
        };
        let running = machine.as_partition().and_then(|it| Some(it.rewrites().running.as_ref()?.generation));
        let copies = running
            .filter(|it| Some(*it) == applied)
            .map(|it| Box::new(replay(log.clone(), machine.clone(), Some(it))));
        Ok(Self { copies, ..replay(log, machine, None) })
    }

    /// Yields the next blocks of messages that the rewrite at the start of the log has copied. `None` after the last
    /// block.
    async fn next_copies(&mut self) -> Option<Vec<LogPart>> {
        let copies = self.copies.as_mut()?;
        let finished = copies.partition().rewrites().finished.index;
        let log_start = copies.partition().log_start();
        if Some(finished) >= copies.generation {
            self.first_offset = Offset::ZERO;
        } else if let Some(parts) = Box::pin(copies.next_batches()).await {
            // The copied blocks hold messages from before `first_offset`, so it no longer limits where the log starts.
            self.first_offset = Offset::ZERO;
            return Some(parts);
        } else if log_start < copies.first_offset {
            let why = copies.damage.take().unwrap_or_else(|| "the replica was still receiving them".to_owned());
            self.damage =
                Some(format!("the copies of the messages before offset {} are incomplete: {why}", copies.first_offset));
            self.generation = copies.generation;
        }
        self.copies = None;
        None
    }

    /// The offset up to which the replay has yielded every message.
    fn intact_end(&self) -> Offset {
        if self.generation.is_some() { Offset::ZERO } else { self.end() }
    }

    /// Applies the next entries, and returns their batches. `None`: the log has ended, or is damaged from here on.
    pub async fn next_batches(&mut self) -> Option<Vec<LogPart>> {
        if let Some(block) = self.next_from_tier().await {
            return Some(vec![LogPart::Block(block)]);
        }
        if let Some(parts) = self.next_copies().await {
            return Some(parts);
        }
        let end = self.log.bounds().last.map_or(0, |last| last.index + 1);
        if self.next_index >= end || self.damage.is_some() {
            return None;
        }
        let mut entries = self.log.read(self.next_index..end, READ_BYTES).await;
        if entries.is_err() {
            // Read only the next entry, because the entries before the damaged one are still good.
            entries = self.log.read(self.next_index..self.next_index + 1, 1).await;
        }
        let mut batches = Vec::new();
        let applied = entries.map_err(text).and_then(|entries| {
            if entries.first().is_none_or(|first| first.id.index != self.next_index) {
                return Err(format!("log entry {} is missing", self.next_index));
            }
            entries.iter().try_for_each(|entry| self.apply(entry).map(|batch| batches.extend(batch)))
        });
        self.damage = applied.err();
        Some(batches)
    }

    fn apply(&mut self, LogEntry { id, kind, body }: &LogEntry) -> Result<Option<LogPart>, String> {
        let before = self.end();
        let mut block_of = None;
        if *kind != EntryKind::Command {
            self.machine.skip(id.index);
        } else if command_level(body) > FEATURE_LEVEL {
            return Err(format!("log entry {} is a command of a newer version; use that version", id.index));
        } else {
            for change in self.machine.apply(id.index, body).changes {
                match change {
                    Change::Aborted(ranges) => self.aborted.extend(ranges.into_iter().map(|range| range.offsets)),
                    Change::Block(rows) => block_of = Some(rows.generation),
                    // The offsets that the rewrite has freed must count as deleted, because the replay has yielded
                    // their original batches.
                    Change::Rewritten => {
                        self.aborted.extend(self.partition().rewrites().freed.clone());
                        self.finished.push(self.partition().rewrites().finished.index);
                    }
                    _ => {}
                }
            }
        }

        self.next_index = id.index + 1;
        if Some(id.index) <= self.committed_index {
            self.committed_end = self.end();
        }

        if block_of.is_some() || self.generation.is_some() {
            let is_wanted = block_of == self.generation.or(Some(IMPORTED));
            let command = is_wanted.then(|| PartitionCommand::decode(body)).transpose().map_err(text)?;
            return Ok(command.and_then(PartitionCommand::into_block).map(LogPart::Block));
        }

        // A rejected or duplicate append leaves the end unchanged.
        let Some(partition) = self.machine.as_partition().filter(|it| it.next_offset() > before) else {
            return Ok(None);
        };
        let command = PartitionCommand::decode(body).map_err(text)?;
        let appended_ms = command.appended_ms().unwrap_or_default();
        let released_ms = partition.lanes().released_ms();
        // The batch may follow a gap in the offsets, and then begins at the end of that gap.
        let base_offset = partition.next_gap(before).map_or(before, |gap| gap.end);
        let imported = |batch| ImportedBatch { time_ms: 0, base_offset, appended_ms, released_ms, batch };
        Ok(command.into_batch().map(imported).map(LogPart::Batch))
    }

    fn end(&self) -> Offset {
        self.machine.as_partition().map_or(Offset::ZERO, PartitionMachine::next_offset)
    }

    /// The partition's state after the entries that were applied.
    pub fn partition(&self) -> &PartitionMachine {
        self.machine.as_partition().expect("only replays of partitions leave this module")
    }

    /// The state to save with the whole log. The records of aborted and of open Kafka transactions count as deleted.
    pub fn positions(&self) -> Positions {
        let mut positions = Positions { end: self.end(), ..self.partition().positions() };
        let open = self.partition().kafka_transactions().open().flat_map(|(_, open)| &open.offsets);
        positions.deleted.extend(self.aborted.iter().chain(open).cloned());
        positions
    }

    /// The oldest offset that the log holds and retention has kept.
    pub fn log_start(&self) -> Offset {
        self.partition().log_start().max(self.tier_start.unwrap_or(self.first_offset))
    }

    /// The end of the messages that the replica knew to be committed.
    pub fn committed_end(&self) -> Offset {
        self.committed_end
    }

    /// The error that ended the replay before the end of the log, and the parts of the tier that it lacks.
    pub fn damage(&self) -> Option<String> {
        self.unread.iter().chain(&self.damage).cloned().reduce(|all, next| all + "; " + &next)
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
