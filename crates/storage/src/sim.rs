mod damage;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use quorate_model::ReplicaId;

use self::damage::{intact, original};
use crate::budget::BackgroundBudget;
use crate::engine::{Direction, Durability, LogDevice, RowOp, RowReader, ScanLimit, Table, get_many};
use crate::entry::{EntryId, LogEntry};
use crate::error::{OpenError, StorageError};
use crate::keys;
use crate::storage::{EngineControl, Storage};

/// An in-memory disk that simulates power loss. It outlives the node that uses it. Clones share the disk.
///
/// ```text
///   commits:  ─────── synced ───────┤──── not synced yet ────┤
///   crash:    all of them stay      │ a prefix, chosen at random, stays
/// ```
///
/// A commit is never torn, as in production, where the log has checksums. The random choice comes from `fastrand`,
/// which the simulation seeds.
#[derive(Clone)]
pub struct SimDisk {
    disk: Arc<Mutex<Disk>>,
    latency: Arc<dyn Fn() -> Duration + Send + Sync>,
    reads: Arc<AtomicU64>,
}

type Rows = BTreeMap<(Table, Bytes), Bytes>;

#[derive(Default)]
struct Disk {
    /// The rows that survive any power loss.
    synced: Rows,
    /// The rows that readers see: the synced rows with all later commits applied.
    visible: Rows,
    /// The commits that a power loss may drop, oldest first.
    unsynced: Vec<Vec<RowOp>>,
    /// Total number of synced commits.
    synced_commits: u64,
    /// The delay between acknowledging a sync and performing it; `None` for a correct disk.
    sync_delay: Option<Duration>,
    /// Counts opens and crashes. Handles of an earlier generation fail with `Closed`.
    generation: u64,
    in_use: bool,
    is_hung: bool,
    commits_to_failure: Option<u64>,
}

impl SimDisk {
    /// Creates an empty disk. `latency` gives the duration of each synced commit.
    pub fn new(latency: impl Fn() -> Duration + Send + Sync + 'static) -> SimDisk {
        SimDisk { disk: Arc::default(), latency: Arc::new(latency), reads: Arc::default() }
    }

    /// Opens the disk, with its writer as a task of the current runtime. `dir` is used only in error messages.
    ///
    /// Opening makes all recovered rows durable, as RocksDB's recovery does: a node must be able to rely on the vote
    /// that it has just read.
    pub fn open(&self, dir: &Path) -> Result<Storage, OpenError> {
        let generation = {
            let mut disk = self.lock();
            if disk.in_use {
                return Err(OpenError::InUse { dir: dir.to_owned() });
            }
            disk.in_use = true;
            let recovered = disk.commits();
            disk.sync(recovered);
            disk.generation += 1;
            disk.generation
        };
        let handle = SimHandle { sim: self.clone(), generation, budget: BackgroundBudget::default() };
        Ok(Storage::on_this_runtime(handle.clone(), Arc::new(handle.clone()), Arc::new(handle)))
    }

    /// Simulates a power loss: keeps the synced commits and a random prefix of the others, and invalidates every open
    /// storage. Returns the number of lost commits.
    pub fn crash(&self) -> usize {
        let mut disk = self.lock();
        disk.detach();
        let unsynced = disk.unsynced.len();
        let kept = if disk.sync_delay.is_some() { 0 } else { fastrand::usize(..=unsynced) };
        let upto = disk.synced_commits + kept as u64;
        disk.sync(upto);
        disk.unsynced.clear();
        disk.visible = disk.synced.clone();
        unsynced - kept
    }

    /// Returns an independent disk with the commits that are durable now, like a snapshot of a volume.
    #[must_use]
    pub fn snapshot(&self) -> SimDisk {
        let disk = self.lock();
        let synced = disk.synced.clone();
        let synced_commits = disk.synced_commits;
        let copy = Disk { visible: synced.clone(), synced, synced_commits, ..Disk::default() };
        SimDisk { disk: Arc::new(Mutex::new(copy)), latency: Arc::clone(&self.latency), reads: Arc::default() }
    }

    /// Simulates a process kill: the page cache keeps every commit, and every open storage is invalidated.
    pub fn kill(&self) {
        self.lock().detach();
    }

    /// Returns whether a log entry, or a purge point that covers it, would survive a power loss now. Returns `None` if
    /// not even the replica's vote would survive. A damaged entry counts as stored. The disk may be in use.
    pub fn would_survive_crash(&self, replica: ReplicaId, id: EntryId) -> Option<bool> {
        let disk = self.lock();
        let row = |table, key: Vec<u8>| disk.synced.get(&(table, Bytes::from(key)));
        row(Table::Raft, keys::vote(replica))?;
        let purged = row(Table::Raft, keys::purged(replica)).and_then(|row| EntryId::from_bytes(row));
        let entry = row(Table::Log, keys::entry(replica, id.index));
        let entry = entry.and_then(|row| LogEntry::from_row(id.index, &original(row)).ok());
        Some(purged.is_some_and(|purged| purged.index >= id.index) || entry.is_some_and(|entry| entry.id == id))
    }

    /// Lets `commits` more commits succeed and fails the next one. The failed commit may or may not survive a crash.
    pub fn fail_after(&self, commits: u64) {
        self.lock().commits_to_failure = Some(commits);
    }

    /// Makes the disk acknowledge each sync `sync_delay` before performing it, to show that tests detect such a disk. A
    /// power loss then drops all unsynced commits, so disks with the same delay that lose power together roll back to
    /// the same moment.
    pub fn acknowledge_early(&self, sync_delay: Duration) {
        self.lock().sync_delay = Some(sync_delay);
    }

    /// Sets whether syncs hang, as on a detached network volume.
    pub fn set_hung(&self, is_hung: bool) {
        self.lock().is_hung = is_hung;
    }

    /// The size of all keys and values.
    pub fn bytes(&self) -> usize {
        self.lock().visible.iter().map(|((_, key), value)| key.len() + value.len()).sum()
    }

    /// Whether a key or a value contains these bytes, also in a row that only a power loss would bring back.
    pub fn contains(&self, needle: &[u8]) -> bool {
        let has_needle = |bytes: &[u8]| bytes.windows(needle.len().max(1)).any(|window| window == needle);
        let disk = self.lock();
        disk.visible.iter().chain(&disk.synced).any(|((_, key), value)| has_needle(key) || has_needle(value))
    }

    /// Number of reads so far. On a real machine, each one waits for the disk and for a processor.
    pub fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock()
    }
}

impl Disk {
    fn detach(&mut self) {
        self.generation += 1;
        self.in_use = false;
        self.commits_to_failure = None;
    }

    /// Returns the total number of commits, excluding those lost in a crash.
    fn commits(&self) -> u64 {
        self.synced_commits + self.unsynced.len() as u64
    }

    /// Makes the first `commits` commits durable, counted from the disk's creation.
    fn sync(&mut self, commits: u64) {
        while self.synced_commits < commits && !self.unsynced.is_empty() {
            apply(&mut self.synced, &self.unsynced.remove(0));
            self.synced_commits += 1;
        }
    }
}

fn apply(rows: &mut Rows, ops: &[RowOp]) {
    for op in ops {
        match op {
            RowOp::Put { table, key, value } => {
                rows.insert((*table, Bytes::copy_from_slice(key)), value.clone());
            }
            RowOp::Delete { table, key } => {
                rows.remove(&(*table, Bytes::copy_from_slice(key)));
            }
            RowOp::DeleteRange { table, from, to } => {
                let range = bounds(*table, from, to);
                let gone: Vec<_> = rows.range(range).map(|(key, _)| key.clone()).collect();
                for key in gone {
                    rows.remove(&key);
                }
            }
        }
    }
}

/// Builds a key range. An inverted range becomes empty, because `BTreeMap::range` would panic on it.
fn bounds(table: Table, from: &[u8], to: &[u8]) -> Range<(Table, Bytes)> {
    let key = |bytes: &[u8]| (table, Bytes::copy_from_slice(bytes));
    key(from)..key(to.max(from))
}

/// A handle to the disk that is valid until the next crash, kill or close.
#[derive(Clone)]
struct SimHandle {
    sim: SimDisk,
    generation: u64,
    budget: BackgroundBudget,
}

impl SimHandle {
    fn lock(&self) -> Result<MutexGuard<'_, Disk>, StorageError> {
        let disk = self.sim.lock();
        if disk.generation == self.generation { Ok(disk) } else { Err(StorageError::Closed) }
    }

    fn read(&self) -> Result<MutexGuard<'_, Disk>, StorageError> {
        self.sim.reads.fetch_add(1, Ordering::Relaxed);
        self.lock()
    }
}

impl SimHandle {
    async fn sync_later(self, commits: u64, sync_delay: Duration) {
        tokio::time::sleep(sync_delay).await;
        // Skip the sync if the disk has crashed in the meantime.
        if let Ok(mut disk) = self.lock() {
            disk.sync(commits);
        }
    }
}

impl LogDevice for SimHandle {
    async fn commit(&mut self, ops: Vec<RowOp>, durability: Durability) -> Result<(), StorageError> {
        // A sync covers only the commits that exist when it starts.
        let (captured, sync_delay) = {
            let mut disk = self.lock()?;
            apply(&mut disk.visible, &ops);
            disk.unsynced.push(ops);
            match disk.commits_to_failure.as_mut() {
                Some(0) => return Err(StorageError::Io { detail: "injected failure".to_owned() }),
                Some(left) => *left -= 1,
                None => {}
            }
            (disk.commits(), disk.sync_delay)
        };
        if durability == Durability::Synced {
            tokio::time::sleep((self.sim.latency)()).await;
            while self.lock()?.is_hung {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            match sync_delay {
                None => self.lock()?.sync(captured),
                Some(sync_delay) => drop(tokio::spawn(self.clone().sync_later(captured, sync_delay))),
            }
        }
        Ok(())
    }
}

impl RowReader for SimHandle {
    fn get(&self, table: Table, key: Vec<u8>) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        let row = self.read().and_then(|disk| disk.visible.get(&(table, Bytes::from(key))).map(intact).transpose());
        async move { row }.boxed()
    }

    fn get_many(
        &self,
        table: Table,
        keys: Vec<Vec<u8>>,
        bytes_max: u64,
    ) -> BoxFuture<'static, Result<Vec<Option<Bytes>>, StorageError>> {
        let rows = self.read().and_then(|disk| {
            get_many(keys.into_iter(), bytes_max, |key| {
                disk.visible.get(&(table, Bytes::from(key))).map(intact).transpose()
            })
        });
        async move { rows }.boxed()
    }

    fn scan(
        &self,
        table: Table,
        range: Range<Vec<u8>>,
        limit: ScanLimit,
        direction: Direction,
    ) -> BoxFuture<'static, Result<Vec<(Bytes, Bytes)>, StorageError>> {
        let rows = self.read().and_then(|disk| {
            let all = disk.visible.range(bounds(table, &range.start, &range.end));
            match direction {
                Direction::Forward => take(all, limit),
                Direction::Backward => take(all.rev(), limit),
                Direction::LastOfEachPrefix(length) => {
                    let last_before = |end: &[u8]| disk.visible.range(bounds(table, &range.start, end)).next_back();
                    let rows = std::iter::successors(last_before(&range.end), |((_, key), _)| {
                        last_before(&key[..length.min(key.len())])
                    });
                    take(rows, limit)
                }
            }
        });
        async move { rows }.boxed()
    }
}

fn take<'a>(
    rows: impl Iterator<Item = (&'a (Table, Bytes), &'a Bytes)>,
    limit: ScanLimit,
) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
    let mut taken = Vec::new();
    let mut bytes = 0;
    for ((_, key), value) in rows.take(limit.rows.max(1)) {
        bytes += value.len() as u64;
        taken.push((key.clone(), intact(value)?));
        if bytes >= limit.bytes {
            break;
        }
    }
    Ok(taken)
}

impl EngineControl for SimHandle {
    fn properties(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    fn budget(&self) -> &BackgroundBudget {
        &self.budget
    }

    fn synced_commit(&self) -> u64 {
        self.lock().map_or(0, |disk| disk.synced_commits)
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        if let Ok(mut disk) = self.lock() {
            disk.detach();
        }
        async {}.boxed()
    }
}

#[cfg(test)]
#[path = "sim_tests.rs"]
mod tests;
