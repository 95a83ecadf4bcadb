use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_model::level::FIRST_LEVEL;
use quorate_model::{GroupId, ReplicaId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};

use crate::budget::BackgroundBudget;
use crate::damage::{DamageCounts, DamageTracker, DamageTrackingReader, Damaged};
use crate::diverged::Copies;
use crate::encryption::{DecryptingReader, Encryption};
use crate::engine::{Direction, Durability, LogDevice, RowOp, RowReader, ScanLimit, Table};
use crate::error::{OpenError, StorageError};
use crate::identity::NodeIdentity;
use crate::keys;
use crate::log_writer::{BatchReport, Completion, Cork, LogWriter};
use crate::rocks::{self, RocksOptions};
use crate::tail_cache::TailBudget;

/// A node's storage: the writer, the reader and the rows of all replicas. Clones share the storage.
#[derive(Clone)]
pub struct Storage {
    writer: LogWriter,
    reader: Arc<dyn RowReader>,
    /// A reader that doesn't mark a replica as damaged. Log entries are read with it, because they can be repaired.
    untracked_reader: Arc<dyn RowReader>,
    damage: DamageTracker,
    copies: Arc<Copies>,
    control: Arc<dyn EngineControl>,
    tails: Arc<TailBudget>,
    blocks: Arc<crate::records::BlockCache>,
    pub(crate) ids: Arc<crate::ids::IdBuffer>,
    pub(crate) tier: Arc<OnceLock<Arc<dyn crate::TierSource>>>,
    read_permits: Arc<Semaphore>,
    /// Set once [`Storage::admit_level`] has enqueued the layout version for rows above the first feature level.
    newer: Arc<OnceLock<()>>,
    /// The last commit that recovery found.
    pub(crate) opened_at_commit: u64,
    /// `None`: the directory isn't encrypted.
    encryption: Option<Arc<Encryption>>,
}

/// Maximum concurrent disk reads by consumers: one less than the default number of reader threads, so that a replica
/// that is catching up never waits behind lagging consumers.
const CONSUMER_READS_MAX: usize = 3;

/// The operations of a storage engine other than reading and writing rows.
pub(crate) trait EngineControl: Send + Sync + 'static {
    /// Returns the engine's gauges by name.
    fn properties(&self) -> Vec<(&'static str, u64)>;

    fn budget(&self) -> &BackgroundBudget;

    /// Returns the number of the last durable commit. It never decreases, also across restarts.
    fn synced_commit(&self) -> u64;

    /// Returns the log entries that garbage collection failed to read since the last call.
    fn take_unreadable_entries(&self) -> Vec<(ReplicaId, u64)> {
        Vec::new()
    }

    /// Scans forward without using or filling caches, where the engine can. The rows may be out of date. `None` if the
    /// read failed or isn't supported: the caller then uses the [`RowReader`], which meets the same damage.
    fn scan_disk(&self, _: Table, _: Range<Vec<u8>>, _: ScanLimit) -> BoxFuture<'static, Option<Vec<(Bytes, Bytes)>>> {
        Box::pin(std::future::ready(None))
    }

    /// Whether the log row `key` is a pointer into the journal with the checksum and the length of `entry`.
    fn has_checksum_of(&self, _key: Vec<u8>, _entry: Bytes) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Reads the first `len` bytes of the journal entry that the log row `key` points to, without checking them.
    fn unchecked_prefix(&self, _key: Vec<u8>, _len: usize) -> BoxFuture<'static, Option<Vec<u8>>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns true once for each time that the device needs [`LogDevice::tick`].
    fn take_tick_request(&self) -> bool {
        false
    }

    /// See [`Storage::memtable_bytes`].
    fn memtable_bytes(&self) -> u64 {
        0
    }

    /// See [`Storage::set_disk_is_low`].
    fn set_disk_is_low(&self, _is_low: bool) {}

    /// See [`Storage::erase`]. An engine without files has nothing to do.
    fn erase(&self) -> BoxFuture<'static, Result<(), StorageError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Releases the data directory. Called after the writer has stopped.
    fn close(&self) -> BoxFuture<'static, ()>;
}

/// Counters since the storage was opened, and gauges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageMetrics {
    /// Commits, synced or not.
    pub commits: u64,
    /// Commits that ended with an fsync.
    pub syncs: u64,
    /// Row operations committed.
    pub ops: u64,
    /// Bytes of keys and values committed.
    pub bytes: u64,
    /// Bytes enqueued and not yet committed.
    pub queued_bytes: u64,
    /// Bytes in the tail caches of all replicas.
    pub tail_cache_bytes: u64,
    /// The engine's gauges under their native names; empty in simulation.
    pub engine: Vec<(&'static str, u64)>,
}

impl Storage {
    /// Opens or creates an unencrypted database in `dir` and starts its writer and reader threads.
    pub fn open_rocks(dir: &Path, options: &RocksOptions) -> Result<Storage, OpenError> {
        Storage::open_with_key_file(dir, options, None)
    }

    /// Opens the database once its keys, if it has any, are known.
    pub(crate) fn open_database(
        dir: &Path,
        options: &RocksOptions,
        encryption: Option<Arc<Encryption>>,
    ) -> Result<Storage, OpenError> {
        let parts = rocks::open(dir, options, encryption.as_ref().map(|it| it.keys_id()))?;
        let reader = parts.control.reader();
        let (writer, run) = LogWriter::new(parts.device);
        thread::Builder::new()
            .name("quorate-log-writer".to_owned())
            .spawn(move || futures::executor::block_on(run))
            .map_err(|error| OpenError::Io { dir: dir.to_owned(), detail: error.to_string() })?;
        Ok(Storage::of(writer, reader, Arc::new(parts.control), encryption))
    }

    /// Builds a storage from a device and a reader of the same rows. The writer runs as a task of the current runtime.
    pub(crate) fn on_this_runtime(
        device: impl LogDevice,
        reader: Arc<dyn RowReader>,
        control: Arc<dyn EngineControl>,
    ) -> Storage {
        let (writer, run) = LogWriter::new(device);
        tokio::spawn(run);
        Storage::of(writer, reader, control, None)
    }

    fn of(
        writer: LogWriter,
        mut reader: Arc<dyn RowReader>,
        control: Arc<dyn EngineControl>,
        encryption: Option<Arc<Encryption>>,
    ) -> Storage {
        if let Some(encryption) = encryption.clone() {
            reader = Arc::new(DecryptingReader { rows: reader, encryption });
        }
        let tails = Arc::new(TailBudget::new());
        let read_permits = Arc::new(Semaphore::new(CONSUMER_READS_MAX));
        let damage = DamageTracker::default();
        let untracked_reader = Arc::clone(&reader);
        let reader = Arc::new(DamageTrackingReader { rows: reader, tracker: damage.clone() });
        let mut storage = Storage {
            writer,
            reader,
            untracked_reader,
            damage,
            copies: Arc::default(),
            blocks: Arc::default(),
            ids: Arc::default(),
            tier: Arc::default(),
            control,
            tails,
            read_permits,
            newer: Arc::default(),
            opened_at_commit: 0,
            encryption,
        };
        storage.opened_at_commit = storage.synced_commit();
        storage
    }

    pub(crate) fn encryption(&self) -> Option<&Encryption> {
        self.encryption.as_deref()
    }

    pub(crate) fn synced_commit(&self) -> u64 {
        self.control.synced_commit() + self.encryption().map_or(0, Encryption::earlier_commits)
    }

    /// Limits the total bytes in the tail caches of all replicas; the default is 64 MiB. Entries that are not durable
    /// yet may exceed the limit.
    pub fn limit_tail_caches(&self, bytes: u64) {
        self.tails.set_bytes_max(bytes);
    }

    /// Sets whether the disk is nearly full. While it is, the space of removed entries is reclaimed even if that takes
    /// much copying.
    pub fn set_disk_is_low(&self, is_low: bool) {
        self.control.budget().set_disk_is_low(is_low);
        self.control.set_disk_is_low(is_low);
    }

    pub(crate) fn control(&self) -> &dyn EngineControl {
        &*self.control
    }

    pub(crate) fn block_cache(&self) -> &crate::records::BlockCache {
        &self.blocks
    }

    pub(crate) fn tails(&self) -> &Arc<TailBudget> {
        &self.tails
    }

    /// Acquires a permit for one size-limited disk read, in FIFO order. Reads that Raft waits for need no permit.
    pub(crate) async fn read_permit(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed, so this always returns a permit.
        Arc::clone(&self.read_permits).acquire_owned().await.ok()
    }

    /// Loads the identity of the node that owns the storage; `None` if the storage is new.
    pub async fn load_identity(&self) -> Result<Option<NodeIdentity>, StorageError> {
        let row = self.reader.get(Table::Node, keys::identity()).await?;
        row.map(|row| NodeIdentity::from_row(&row)).transpose()
    }

    /// Saves the node's identity durably.
    pub async fn save_identity(&self, identity: &NodeIdentity) -> Result<(), StorageError> {
        self.commit(vec![RowOp::Put { table: Table::Node, key: keys::identity(), value: identity.to_row() }]).await
    }

    /// Loads the encoded cluster map that the node saved last.
    pub async fn load_cluster_map(&self) -> Result<Option<Bytes>, StorageError> {
        self.reader.get(Table::Node, keys::cluster_map()).await
    }

    /// Saves the encoded cluster map durably, for the next start.
    pub async fn save_cluster_map(&self, map: Bytes) -> Result<(), StorageError> {
        self.commit(vec![RowOp::Put { table: Table::Node, key: keys::cluster_map(), value: map }]).await
    }

    /// Loads the node's encoded peer credentials; `None` if none were saved.
    pub async fn load_credentials(&self) -> Result<Option<Bytes>, StorageError> {
        self.reader.get(Table::Node, keys::credentials()).await
    }

    /// Saves the node's peer credentials durably.
    pub async fn save_credentials(&self, credentials: Bytes) -> Result<(), StorageError> {
        self.commit(vec![RowOp::Put { table: Table::Node, key: keys::credentials(), value: credentials }]).await
    }

    /// Records a replica's Raft group, so that its rows can be attributed to the group while the replica isn't running.
    pub fn record_group(&self, replica: ReplicaId, group: GroupId) {
        let value = Bytes::copy_from_slice(&group.get().to_le_bytes());
        self.write_ordered(vec![RowOp::Put { table: Table::Raft, key: keys::group(replica), value }], Completion::None);
    }

    /// Lists the replicas that have rows in the Raft table, each with its group if one was recorded.
    pub async fn replicas_with_groups(&self) -> Result<Vec<(ReplicaId, Option<GroupId>)>, StorageError> {
        let mut found = Vec::new();
        // Scan only the Raft table, which holds the groups. Damage in other tables must not fail the listing.
        for replica in self.replicas_in(Table::Raft).await? {
            let row = self.reader.get(Table::Raft, keys::group(replica)).await?;
            let group = row.and_then(|row| Some(GroupId::new(u64::from_le_bytes(*row.first_chunk()?))));
            found.push((replica, group));
        }
        Ok(found)
    }

    /// Allows rows of a feature level from now on. Builds that know only level 1 skip unknown commands, so their state
    /// would diverge from other replicas. Before any newer row is written, the directory therefore gets a layout
    /// version that those builds reject. With that version, commits go to the journal, unless it is turned off.
    pub fn admit_level(&self, level: u32) {
        // An encrypted directory has a higher layout version from the start.
        if level > FIRST_LEVEL && self.encryption.is_none() {
            self.newer.get_or_init(|| {
                let value = Bytes::from_static(&[keys::LAYOUT_JOURNAL]);
                let layout = RowOp::Put { table: Table::Node, key: keys::layout(), value };
                self.write_ordered(vec![layout], Completion::None);
            });
        }
    }

    /// Enqueues rows. They are committed atomically, after all earlier writes, and are durable when `done` runs.
    pub fn write(&self, ops: Vec<RowOp>, done: Completion) {
        self.writer.write(self.encrypted(ops), Durability::Synced, done);
    }

    /// Enqueues rows that must keep their order but may be lost in a crash. `done` runs when they are readable. They
    /// cause no fsync, and become durable with the next synced write.
    pub fn write_ordered(&self, ops: Vec<RowOp>, done: Completion) {
        self.writer.write(self.encrypted(ops), Durability::Ordered, done);
    }

    /// Like [`Storage::write_ordered`], but the rows wait for the next write or [`Storage::flush_deferred`]. Use it for
    /// rows that a restart can rebuild from the log. A checkpoint is a write too, so it never overtakes them.
    pub(crate) fn write_deferred(&self, ops: Vec<RowOp>, done: Completion) {
        self.writer.defer(self.encrypted(ops), done);
    }

    /// Encrypts on the caller's thread, because all replicas share the one writer thread.
    fn encrypted(&self, mut ops: Vec<RowOp>) -> Vec<RowOp> {
        if let Some(encryption) = &self.encryption {
            encryption.encrypt(&mut ops);
        }
        ops
    }

    /// Starts holding writes back; `None` if another [`Cork`] is active.
    pub(crate) fn cork(&self) -> Option<Cork> {
        self.writer.cork()
    }

    /// Enqueues the deferred rows, such as commit indices, updates the durable floor, and starts a sweep if one is due.
    /// Call it regularly: an idle node has no next write that would do so.
    pub fn flush_deferred(&self) {
        self.writer.flush_deferred();
        if self.control.take_tick_request() {
            self.writer.tick();
        }
    }

    /// Like [`Storage::write`], but waits until the rows are durable. Dropping the future doesn't cancel the write.
    pub async fn commit(&self, ops: Vec<RowOp>) -> Result<(), StorageError> {
        let (done, committed) = oneshot::channel();
        // The send fails only if the caller has stopped waiting.
        self.write(ops, Completion::call(move |result| drop(done.send(result))));
        committed.await.unwrap_or(Err(StorageError::Closed))
    }

    /// Returns the reader of committed rows.
    pub fn reader(&self) -> &Arc<dyn RowReader> {
        &self.reader
    }

    pub(crate) fn untracked_reader(&self) -> &Arc<dyn RowReader> {
        &self.untracked_reader
    }

    /// Waits until all writes enqueued so far are readable.
    pub(crate) async fn written(&self) -> Result<(), StorageError> {
        let (done, written) = oneshot::channel();
        // The send fails only if the caller has stopped waiting.
        self.write_ordered(Vec::new(), Completion::call(move |result| drop(done.send(result))));
        written.await.unwrap_or(Err(StorageError::Closed))
    }

    /// Returns the bytes enqueued and not yet committed. The queue is unbounded, so that tasks that answer heartbeats
    /// never wait for the disk. Code that admits payloads uses this value for backpressure.
    pub fn queued_bytes(&self) -> u64 {
        self.writer.queued_bytes()
    }

    /// Returns the size of the rows that are in memory and will need disk space. Cheap, unlike [`Storage::metrics`].
    pub fn memtable_bytes(&self) -> u64 {
        self.control.memtable_bytes()
    }

    /// Returns the storage's counters and gauges. Some of them take time in proportion to the number of files.
    pub fn metrics(&self) -> StorageMetrics {
        let totals = self.writer.totals();
        StorageMetrics {
            commits: totals.commits,
            syncs: totals.syncs,
            ops: totals.ops,
            bytes: totals.bytes,
            queued_bytes: self.queued_bytes(),
            tail_cache_bytes: self.tails.used(),
            engine: self.control.properties(),
        }
    }

    /// Registers `observer` to run on the writer after every commit; it must be short. Returns false if an observer is
    /// already registered.
    pub fn on_commit(&self, observer: impl Fn(BatchReport) + Send + Sync + 'static) -> bool {
        self.writer.observe(Box::new(observer))
    }

    /// Resolves with the first write error, after which every write fails: the process should stop.
    /// Never resolves otherwise.
    pub async fn failed(&self) -> StorageError {
        self.writer.failed().await
    }

    /// Returns the indices of the log entries that wait for [`RaftLog::repair`](crate::RaftLog::repair).
    pub fn unreadable_entries(&self) -> BTreeMap<ReplicaId, BTreeSet<u64>> {
        for (replica, index) in self.control.take_unreadable_entries() {
            self.damage.record_unreadable(replica, index);
        }
        self.damage.unreadable()
    }

    /// Returns true if the replica is damaged or has an unreadable entry.
    pub fn has_damage(&self, replica: ReplicaId) -> bool {
        self.damage.has_damage(replica)
    }

    /// Returns how much damage was found, and how much of it remains.
    pub fn damage_counts(&self) -> DamageCounts {
        self.damage.counts()
    }

    pub(crate) fn copies(&self) -> &Copies {
        &self.copies
    }

    pub(crate) fn damage(&self) -> &DamageTracker {
        &self.damage
    }

    /// Watches the set of replicas that can't be repaired entry by entry. They must be rebuilt from the other replicas
    /// of their groups.
    pub fn damaged(&self) -> watch::Receiver<Damaged> {
        self.damage.watch()
    }

    /// Durably marks a damaged replica as abandoned: reopening it would hit the same damage.
    pub async fn give_up(&self, replica: ReplicaId, damage: &StorageError) -> Result<(), StorageError> {
        let value = Bytes::from(damage.to_string());
        self.commit(vec![RowOp::Put { table: Table::Raft, key: keys::damage(replica), value }]).await
    }

    /// Fails if the replica was abandoned with [`Storage::give_up`], in this run or an earlier one.
    pub async fn check_not_abandoned(&self, replica: ReplicaId) -> Result<(), StorageError> {
        let Some(damage) = self.reader.get(Table::Raft, keys::damage(replica)).await? else { return Ok(()) };
        let detail = format!("replica {replica} was given up: {}", String::from_utf8_lossy(&damage));
        Err(self.record_damage(replica, StorageError::Corruption { detail }))
    }

    /// Marks the replica as damaged if `error` means corruption. Returns `error` unchanged.
    pub(crate) fn record_damage(&self, replica: ReplicaId, error: StorageError) -> StorageError {
        self.damage.record(replica, error)
    }

    /// Lists every replica that has rows in any table.
    pub async fn list_replicas(&self) -> Result<Vec<ReplicaId>, StorageError> {
        let mut found = Vec::new();
        for table in REPLICA_TABLES {
            found.extend(self.replicas_in(table).await?);
        }
        found.sort_unstable();
        found.dedup();
        Ok(found)
    }

    async fn replicas_in(&self, table: Table) -> Result<Vec<ReplicaId>, StorageError> {
        let mut found = Vec::new();
        let mut next = Some(ReplicaId::new(0));
        while let Some(from) = next {
            // Read one row per replica, then seek past the rest of its rows.
            let range = keys::replica_rows(from).start..keys::replica_rows(ReplicaId::new(u64::MAX)).end;
            let rows = self.reader.scan(table, range, ScanLimit { rows: 1, bytes: 1 }, Direction::Forward).await?;
            let replica = rows.first().and_then(|(key, _)| keys::replica_of(key));
            found.extend(replica);
            next = replica.and_then(|replica| replica.get().checked_add(1)).map(ReplicaId::new);
        }
        Ok(found)
    }

    /// Stops tracking the damage of a closed replica that won't be opened again. Its rows stay, and other replicas can
    /// still fetch entries from them.
    pub fn retire_replica(&self, replica: ReplicaId) {
        self.damage.retire(replica);
    }

    /// Deletes every row of a replica, durably. The replica must be closed; its id is never used again.
    pub async fn destroy_replica(&self, replica: ReplicaId) -> Result<(), StorageError> {
        self.write_buffered_ids();
        let rows = keys::replica_rows(replica);
        let delete = |table| RowOp::DeleteRange { table, from: rows.start.clone(), to: rows.end.clone() };
        self.commit(REPLICA_TABLES.into_iter().map(delete).collect()).await?;
        self.damage.retire(replica);
        Ok(())
    }

    /// Commits and syncs the queued writes, and closes the database. Other handles then fail with
    /// [`StorageError::Closed`].
    pub async fn close(self) {
        if let Some(encryption) = &self.encryption {
            encryption.stop_rotation();
        }
        self.write_buffered_ids();
        self.writer.close().await;
        self.control.close().await;
    }
}

/// The tables whose keys begin with a replica id.
const REPLICA_TABLES: [Table; 4] = [Table::Raft, Table::Log, Table::Index, Table::State];
