//! Starts a replica's Raft instance, when the replica is opened and whenever its supervisor rebuilds it.

use std::sync::Arc;

use openraft::Config;
use quorate_model::MachineKind;
use quorate_storage::{RaftLog, RecordReader, StateStore, StorageError};

use super::{GroupSpec, OpenGroupError, RaftGroups};
use crate::apply::{Published, StateMachine};
use crate::group::Running;
use crate::log_store::LogStore;
use crate::network::client::NetworkFactory;
use crate::repair::OtherReplicas;
use crate::snapshot::{self, PurgeLimit};
use crate::types::Raft;
use crate::watchdog::CoreTasks;

/// Minimum number of other replicas needed to rebuild a damaged one.
const OTHERS_TO_REBUILD: usize = 2;

impl RaftGroups {
    /// Starts a replica's Raft instance from its state on disk.
    pub(crate) async fn start(&self, spec: &GroupSpec, published: &Arc<Published>) -> Result<Running, OpenGroupError> {
        assert_eq!(Arc::strong_count(published), 1, "the previous state machine of group {} still runs", spec.group);
        let storage = &self.inner.storage;
        let failed = |source| OpenGroupError::Storage { group: spec.group, source };
        let invalid = |reason: String| OpenGroupError::State { group: spec.group, reason };

        if spec.placement.iter().filter(|other| other.id != spec.replica).count() >= OTHERS_TO_REBUILD {
            storage.check_not_abandoned(spec.replica).await.map_err(failed)?;
        }
        storage.complete_diverged_copy(spec.replica).await.map_err(failed)?;
        let required_entry = storage.required_entry(spec.replica).await.map_err(failed)?;
        let differs = storage.differs(spec.replica).await.map_err(failed)?.into();

        let source = Box::new(OtherReplicas { groups: Arc::downgrade(&self.inner), spec: spec.clone() });
        let log = RaftLog::open_with_source(storage, spec.replica, self.inner.config.tail_cache, Some(source));
        let log = log.await.map_err(failed)?;
        let store = StateStore::new(storage, spec.replica);
        let records = RecordReader::new(log.clone(), store.clone()).with_blocks(Arc::clone(&published.blocks));
        let purge_limit = Arc::new(PurgeLimit::default());
        let machine = self.open_state_machine(spec, &log, &store, &purge_limit, published).await?;
        let trimmed = machine.watch_trims();
        storage.record_group(spec.replica, spec.group);

        let log_store = LogStore::new(log.clone(), store.clone(), purge_limit, self.tasks().clone());
        let network =
            NetworkFactory::new(spec.group.get(), self.inner.peers.clone(), log_store.watch_appends(), log.clone());
        let failed_read = log_store.failed_read();
        let starting = Raft::new(spec.replica.get(), self.openraft_config(spec.kind), network, log_store, machine);
        let (raft, tasks) = CoreTasks::started_by(starting).await;
        let raft = raft.map_err(|fatal| {
            match failed_read.get().or(storage.damaged().borrow().get(&spec.replica)) {
                // openraft erases the error's type, so look up whether storage recorded damage.
                Some(damage) => failed(damage.clone()),
                None => invalid(fatal.to_string()),
            }
        })?;

        self.tasks().spawn_essential("raft_purge", snapshot::purge_when_trimmed(raft.clone(), trimmed));
        let (verification, diverged, checked_term) = Default::default();
        Ok(Running {
            raft,
            records,
            store,
            tasks,
            log,
            failed_read,
            verification,
            required_entry,
            diverged,
            differs,
            checked_term,
        })
    }

    async fn open_state_machine(
        &self,
        spec: &GroupSpec,
        log: &RaftLog,
        store: &StateStore,
        purge_limit: &Arc<PurgeLimit>,
        published: &Arc<Published>,
    ) -> Result<StateMachine, OpenGroupError> {
        let level = self.inner.peers.known_level();
        let purge_limit = Arc::clone(purge_limit);
        let opening =
            StateMachine::open(spec.kind, level, log.clone(), store.clone(), purge_limit, Arc::clone(published));
        opening.await.map_err(|error| match error.downcast::<StorageError>() {
            Ok(source) => OpenGroupError::Storage { group: spec.group, source },
            Err(error) => OpenGroupError::State { group: spec.group, reason: error.to_string() },
        })
    }

    fn openraft_config(&self, kind: MachineKind) -> Arc<Config> {
        match kind {
            MachineKind::Partition(_) => Arc::clone(&self.inner.openraft),
            MachineKind::Meta => Arc::clone(&self.inner.openraft_meta),
        }
    }
}
