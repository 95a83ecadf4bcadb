//! openraft's own conformance suite over our log store and state machine, on both engines.

#![allow(clippy::unwrap_used)]

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, StorageError};
use quorate_model::{FEATURE_LEVEL, MachineKind, ReplicaId};
use quorate_storage::{RaftLog, RocksOptions, SimDisk, StateStore, Storage, TailCacheLimits};

use crate::apply::{Builder, Published, StateMachine};
use crate::log_store::LogStore;
use crate::snapshot::{PurgeLimit, PurgePoint};
use crate::tasks::Tasks;
use crate::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, Types};

/// The state machine, for a suite that purges the log past the current snapshot. That deletes its checkpoint, which
/// the purge limit prevents in a node. Such a snapshot is reported as absent, so that openraft builds another.
struct SuiteMachine(StateMachine, RaftLog);

impl RaftStateMachine<Types> for SuiteMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        RaftStateMachine::apply(&mut self.0, entries).await
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.0.get_snapshot_builder().await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        self.0.try_create_snapshot_builder(force).await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Bytes) -> io::Result<()> {
        self.0.install_snapshot(meta, data).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        match self.0.get_current_snapshot().await {
            Err(error) if self.1.bounds().purged.is_some() && error.to_string().ends_with("is gone") => Ok(None),
            found => found,
        }
    }
}

async fn stores(storage: &Storage) -> (LogStore, SuiteMachine) {
    let replica = ReplicaId::new(1);
    let log = RaftLog::open(storage, replica, TailCacheLimits::default()).await.unwrap();
    let store = StateStore::new(storage, replica);
    let published = Arc::new(Published::new(MachineKind::Meta));

    let opening =
        StateMachine::open(MachineKind::Meta, FEATURE_LEVEL, log.clone(), store.clone(), Arc::default(), published);
    let machine = opening.await.unwrap();
    // The suite purges entries that no snapshot covers, so the log store gets a limit that no snapshot lowers.
    let purge_limit = Arc::new(PurgeLimit::default());
    purge_limit.set(Some(PurgePoint { index: u64::MAX, log_start: None }));
    let tasks = Tasks::new(tokio::runtime::Handle::current());
    (LogStore::new(log.clone(), store, purge_limit, tasks), SuiteMachine(machine, log))
}

/// Keeps the databases, so that the test can close them. A database that is only dropped may still be closing when the
/// process exits, which aborts the process.
#[derive(Clone, Default)]
struct OnRocks(Arc<tokio::sync::Mutex<Vec<(Storage, tempfile::TempDir)>>>);

impl StoreBuilder<Types, LogStore, SuiteMachine, ()> for OnRocks {
    async fn build(&self) -> Result<((), LogStore, SuiteMachine), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open_rocks(dir.path(), &RocksOptions::default()).unwrap();
        let (log, machine) = stores(&storage).await;
        // A case uses at most two databases at once.
        self.close_all_but(1).await;
        self.0.lock().await.push((storage, dir));
        Ok(((), log, machine))
    }
}

impl OnRocks {
    async fn close_all_but(&self, newest: usize) {
        let mut open = self.0.lock().await;
        while open.len() > newest {
            let (storage, _directory) = open.remove(0);
            storage.close().await;
        }
    }
}

struct OnSimulatedDisk;

impl StoreBuilder<Types, LogStore, SuiteMachine, SimDisk> for OnSimulatedDisk {
    async fn build(&self) -> Result<(SimDisk, LogStore, SuiteMachine), StorageError<Types>> {
        let disk = SimDisk::new(|| Duration::ZERO);
        let (log, machine) = stores(&disk.open(Path::new("simulated")).unwrap()).await;
        Ok((disk, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_openraft_storage_suite_passes_on_rocksdb() {
    let databases = OnRocks::default();
    Suite::test_all(databases.clone()).await.unwrap();
    databases.close_all_but(0).await;
}

#[tokio::test]
async fn the_openraft_storage_suite_passes_on_the_simulated_disk() {
    Suite::test_all(OnSimulatedDisk).await.unwrap();
}
