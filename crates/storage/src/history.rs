//! Recognises a data directory that was restored from an older copy, such as a volume snapshot
//! (docs/design/membership.md).
//!
//! Every start of the node begins a *run* with a random id. The node reports its run and its last synced commit to its
//! peers, which store them and send them back when they connect. The node's own history must contain that position.
//!
//! ```text
//!   original   ── run 1 ──┬── run 1 ──── run 2 (id a) ──▶   a peer stored a position on this line
//!   copy                  └── run 2 (id b) ──▶
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

use crate::engine::{RowOp, Table};
use crate::error::StorageError;
use crate::log_writer::Completion;
use crate::storage::Storage;
use crate::{keys, numbers};

/// Number of runs that a directory remembers. A position in an earlier run is accepted unchecked.
const RUNS_MAX: u64 = 1_024;

/// A point in the history of a data directory. Everything up to it was durable when it was reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StorePosition {
    /// The id of the data directory.
    pub store_id: u64,
    /// The number of the run, counted from 1.
    pub run: u64,
    /// The random id of the run.
    pub run_id: u64,
    /// The number of the last synced commit.
    pub commit: u64,
}

/// The runs of this node's data directory, and the last known positions of its peers. Clones share them.
#[derive(Clone)]
pub struct StoreHistory {
    shared: Arc<Shared>,
}

struct Shared {
    storage: Storage,
    store_id: u64,
    accepts_older: bool,
    acceptance_logged: std::sync::Once,
    /// The peers that haven't reported to this node since an operator last accepted older data. They may still have
    /// stored a position from before the restore, which is then accepted too.
    unmet: BTreeSet<u64>,
    /// By the number of each run, its random id and the last commit before it.
    runs: BTreeMap<u64, [u64; 2]>,
    current_run: u64,
    current_run_id: u64,
    peers: Mutex<BTreeMap<u64, StorePosition>>,
    /// Why this directory is an older copy.
    older_copy: OnceLock<String>,
    /// Gets the text of `older_copy` once that is on disk.
    recorded: watch::Sender<Option<String>>,
}

impl StoreHistory {
    /// Begins a new run, durably. With `accepts_older`, finding that the directory is an older copy is only logged, and
    /// the record of an earlier such finding is deleted.
    pub async fn begin(storage: &Storage, store_id: u64, accepts_older: bool) -> Result<StoreHistory, StorageError> {
        let mut runs = numbers::load(storage, keys::run(0)..keys::run(u64::MAX)).await?;
        let peers = numbers::load(storage, keys::peer_position(0)..keys::peer_position(u64::MAX)).await?;
        let unmet = numbers::load::<0>(storage, keys::unmet_peer(0)..keys::unmet_peer(u64::MAX)).await?;
        let unmet: BTreeSet<u64> = unmet.keys().chain(peers.keys().filter(|_| accepts_older)).copied().collect();
        let peers = peers
            .into_iter()
            .map(|(node, [store_id, run, run_id, commit])| (node, StorePosition { store_id, run, run_id, commit }));

        let current_run = runs.keys().next_back().map_or(1, |last| last + 1);
        let current_run_id = fastrand::u64(..);
        let run = [current_run_id, storage.opened_at_commit];
        runs.insert(current_run, run);
        let table = Table::Node;
        let mut ops = vec![RowOp::Put { table, key: keys::run(current_run), value: numbers::encode(run) }];
        ops.extend(current_run.checked_sub(RUNS_MAX).map(|oldest| RowOp::Delete { table, key: keys::run(oldest) }));
        ops.extend(accepts_older.then(|| RowOp::Delete { table, key: keys::older_copy() }));
        ops.extend(unmet.iter().map(|node| RowOp::Put {
            table,
            key: keys::unmet_peer(*node),
            value: numbers::encode([]),
        }));
        storage.commit(ops).await?;

        let shared = Shared {
            acceptance_logged: std::sync::Once::new(),
            storage: storage.clone(),
            store_id,
            accepts_older,
            unmet,
            runs,
            current_run,
            current_run_id,
            peers: Mutex::new(peers.collect()),
            older_copy: OnceLock::new(),
            recorded: watch::Sender::new(None),
        };
        Ok(StoreHistory { shared: Arc::new(shared) })
    }

    /// Returns why an earlier run found that the directory is an older copy, if one did.
    pub async fn recorded_older_copy(storage: &Storage) -> Result<Option<String>, StorageError> {
        let row = storage.reader().get(Table::Node, keys::older_copy()).await?;
        Ok(row.map(|why| String::from_utf8_lossy(&why).into_owned()))
    }

    /// Returns this directory's current position.
    pub fn position(&self) -> StorePosition {
        let Shared { store_id, current_run: run, current_run_id: run_id, .. } = *self.shared;
        StorePosition { store_id, run, run_id, commit: self.shared.storage.synced_commit() }
    }

    /// Returns the last position that a peer reported.
    pub fn peer_position(&self, node: u64) -> Option<StorePosition> {
        self.shared.peers.lock().get(&node).copied()
    }

    /// Stores a position that a peer reported. The write isn't synced, because keeping an earlier position after a
    /// crash only weakens the check.
    pub fn record_peer_position(&self, node: u64, position: StorePosition) {
        let mut peers = self.shared.peers.lock();
        if peers.insert(node, position) != Some(position) {
            let StorePosition { store_id, run, run_id, commit } = position;
            let key = keys::peer_position(node);
            let value = numbers::encode([store_id, run, run_id, commit]);
            let table = Table::Node;
            let mut ops = vec![RowOp::Put { table, key, value }];
            ops.extend(self.shared.unmet.contains(&node).then(|| RowOp::Delete { table, key: keys::unmet_peer(node) }));
            self.shared.storage.write_deferred(ops, Completion::None);
        }
    }

    /// Checks the position of this directory that the node `witness` has stored. If the history lacks it, the directory
    /// counts as an older copy from now on, also after a restart.
    pub fn check(&self, witness: u64, seen: StorePosition) {
        let Some(lack) = self.lacks(seen) else { return };
        let why =
            format!("the data directory is an older copy, such as a restored snapshot: node {witness} saw {lack}");
        if self.shared.accepts_older || self.shared.unmet.contains(&witness) {
            let log = || warn!(why, "accepting an older data directory; acknowledged messages may be lost");
            return self.shared.acceptance_logged.call_once(log);
        }
        if self.shared.older_copy.set(why.clone()).is_ok() {
            let op = RowOp::Put { table: Table::Node, key: keys::older_copy(), value: Bytes::from(why.clone()) };
            let recorded = self.shared.recorded.clone();
            self.shared.storage.write(vec![op], Completion::call(move |_| drop(recorded.send_replace(Some(why)))));
        }
    }

    /// Checks a position that a peer has `seen`. Returns a description of the run or commit that this directory lacks,
    /// if any.
    fn lacks(&self, seen: StorePosition) -> Option<String> {
        let now = self.position();
        let runs = &self.shared.runs;
        if seen.store_id != now.store_id {
            return None;
        }
        let unknown_run = || Some(format!("run {} of this node, which the directory doesn't contain", seen.run));
        if seen.run > now.run {
            return unknown_run();
        }
        let [id, _] = *runs.get(&seen.run)?;
        if id != seen.run_id {
            return unknown_run();
        }
        let end = runs.get(&(seen.run + 1)).map_or(now.commit, |[_, commit]| *commit);
        (seen.commit > end).then(|| format!("commit {} in run {}, which ends at {end} here", seen.commit, seen.run))
    }

    /// Returns why the directory is an older copy, once a peer has shown that. The node must not vote any more.
    pub fn older_copy(&self) -> Option<&str> {
        self.shared.older_copy.get().map(String::as_str)
    }

    /// Resolves with [`StoreHistory::older_copy`] once that is on disk. Never resolves otherwise.
    pub async fn found_older_copy(&self) -> String {
        let mut recorded = self.shared.recorded.subscribe();
        // Can't fail: `self` keeps the sender alive.
        recorded.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;
    use std::time::Duration;

    use super::*;
    use crate::{RocksOptions, SimDisk};

    async fn start(disk: &SimDisk, accepts_older: bool) -> (Storage, StoreHistory) {
        disk.crash();
        let storage = disk.open(Path::new("simulated")).unwrap();
        let history = StoreHistory::begin(&storage, 7, accepts_older).await.unwrap();
        (storage, history)
    }

    async fn write(storage: &Storage, commits: usize) {
        for _ in 0..commits {
            storage.save_credentials(Bytes::new()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_restored_disk_copy_is_detected_as_outdated_despite_later_writes_and_restarts() {
        let disk = SimDisk::new(|| Duration::ZERO);
        let (storage, history) = start(&disk, false).await;
        let copy = disk.snapshot();
        let before_copy = history.position();
        write(&storage, 1).await;
        let same_run = history.position();
        let next_run = start(&disk, false).await.1.position();
        let (_, original) = start(&disk, false).await;
        let later = [same_run, next_run, original.position()];
        assert_eq!(later.map(|seen| original.lacks(seen)), [None, None, None]);

        for _ in 0..5 {
            let (storage, restored) = start(&copy, false).await;
            write(&storage, 10).await;
            assert!(later.iter().all(|seen| restored.lacks(*seen).is_some()));
            assert_eq!(restored.lacks(before_copy), None);
            assert_eq!(restored.lacks(StorePosition { store_id: 8, ..next_run }), None, "another directory");
        }
    }

    #[tokio::test]
    async fn the_outdated_copy_marker_survives_restarts_until_the_copy_is_accepted() {
        let disk = SimDisk::new(|| Duration::ZERO);
        let (_, history) = start(&disk, false).await;
        let ahead = StorePosition { commit: 99, ..history.position() };
        history.check(2, ahead);
        let why = history.found_older_copy().await;
        assert!(why.contains("node 2 saw commit 99"), "{why}");
        let (storage, _) = start(&disk, false).await;
        assert_eq!(StoreHistory::recorded_older_copy(&storage).await.unwrap(), Some(why));

        let (storage, history) = start(&disk, true).await;
        history.check(2, ahead);
        assert_eq!(history.older_copy(), None);
        assert_eq!(StoreHistory::recorded_older_copy(&storage).await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_peer_that_was_down_while_older_data_was_accepted_does_not_stop_the_node_later() {
        let disk = SimDisk::new(|| Duration::ZERO);
        let (storage, history) = start(&disk, false).await;
        let ahead = StorePosition { commit: 99, ..history.position() };
        [2, 3].into_iter().for_each(|node| history.record_peer_position(node, ahead));
        write(&storage, 1).await;
        let (storage, history) = start(&disk, true).await;
        history.record_peer_position(2, history.position());
        write(&storage, 1).await;

        let (_storage, history) = start(&disk, false).await;
        history.check(3, ahead);
        assert_eq!(history.older_copy(), None);
        history.check(2, ahead);
        assert!(history.older_copy().is_some(), "node 2 was met after the restore");
    }

    #[tokio::test]
    async fn store_positions_stay_valid_across_restarts_and_the_switch_to_the_journal() {
        let dir = tempfile::tempdir().unwrap();
        let mut seen = Vec::new();
        for level in [1, 1, 2, 2, 2] {
            let storage = Storage::open_rocks(dir.path(), &RocksOptions::default()).unwrap();
            let history = StoreHistory::begin(&storage, 7, false).await.unwrap();
            assert_eq!(history.peer_position(2), seen.last().copied());
            seen.push(history.position());
            storage.admit_level(level);
            write(&storage, 2).await;
            seen.push(history.position());
            history.record_peer_position(2, history.position());
            assert!(seen.iter().all(|seen| history.lacks(*seen).is_none()), "{seen:?}");
            storage.close().await;
        }
        assert!(seen.is_sorted_by(|earlier, later| earlier.commit < later.commit), "{seen:?}");
    }
}
