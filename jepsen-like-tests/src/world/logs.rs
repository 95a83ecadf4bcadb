//! Reads every replica's log from the disks after a run, and computes the state that a restart would recover.

use std::collections::BTreeMap;

use quorate_model::{ClusterMap, GroupId, Machine, MachineKind, NodeId, Replica, ReplicaId};
use quorate_storage::{EntryKind, LogEntry, RaftLog, StateStore, Storage, StorageError, TailCacheLimits};

use crate::checker::{GroupLogs, LogLine};
use crate::trace::hash;

/// Bytes of a log that are read at a time.
const PIECE_BYTES: u64 = 4 << 20;

/// Reads all logs. `open` opens a machine's storage, which must not be in use.
pub(crate) fn read(machines: &[u64], open: impl Fn(u64) -> Result<Storage, String>) -> Result<Vec<GroupLogs>, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(|error| error.to_string())?;
    runtime.block_on(async {
        let mut storages = BTreeMap::new();
        for machine in machines {
            let storage = open(*machine)?;
            // A machine that lost its disk has a new node id.
            let identity = storage.load_identity().await.map_err(|error| error.to_string())?;
            let identity = identity.ok_or_else(|| format!("nobody's disk in machine {machine}"))?;
            storages.insert(identity.node, storage);
        }
        all(&storages).await
    })
}

async fn all(storages: &BTreeMap<NodeId, Storage>) -> Result<Vec<GroupLogs>, String> {
    let map = cluster_map(storages).await.map_err(|error| error.to_string())?;
    let mut groups = vec![group("metadata", MachineKind::Meta, &map.metadata.replicas, storages).await?];
    for topic in map.topics.values() {
        for (id, state) in topic.partition_ids() {
            let label = format!("{}/{}", topic.name, id.index);
            groups.push(group(&label, MachineKind::Partition(id), &state.replicas, storages).await?);
        }
    }
    Ok(groups)
}

async fn group(
    label: &str,
    kind: MachineKind,
    replicas: &[Replica],
    storages: &BTreeMap<NodeId, Storage>,
) -> Result<GroupLogs, String> {
    let mut group = GroupLogs { group: label.to_owned(), replicas: BTreeMap::new(), states: BTreeMap::new() };
    for replica in replicas {
        let Some(storage) = storages.get(&replica.node) else { continue };
        let broken = |error: String| format!("{label} on node {}: {error}", replica.node);
        let mut machine = restored(storage, replica.id, kind).await.map_err(broken)?;
        let mut lines = BTreeMap::new();
        let mut last_term = None;
        let each = |entry: &LogEntry| {
            // A replica relies on this to find the term of a damaged entry.
            let is_blank = entry.kind == EntryKind::Blank;
            let begins_term = last_term.replace(entry.id.term).map(|term| term != entry.id.term);
            assert!(begins_term.is_none_or(|it| it == is_blank), "{label}: {:?} is {:?}", entry.id, entry.kind);
            machine.advance(entry);
            lines.insert(entry.id.index, line(entry));
        };
        each_entry(storage, replica.id, each).await.map_err(|error| broken(error.to_string()))?;
        group.replicas.insert(replica.node.get(), lines);
        group.states.insert(replica.node.get(), hash(&machine.machine.checkpoint()));
    }
    Ok(group)
}

/// A state machine, and the index of the next entry to apply.
struct Restored {
    machine: Machine,
    next: u64,
}

/// Loads a replica's latest checkpoint.
async fn restored(storage: &Storage, replica: ReplicaId, kind: MachineKind) -> Result<Restored, String> {
    let checkpoint = StateStore::new(storage, replica).load_checkpoint().await.map_err(|error| error.to_string())?;
    let Some(checkpoint) = checkpoint else { return Ok(Restored { machine: Machine::new(kind), next: 0 }) };
    let machine = Machine::restore(kind, &checkpoint.machine).map_err(|error| error.to_string())?;
    Ok(Restored { machine, next: checkpoint.last_applied.map_or(0, |last| last.index + 1) })
}

impl Restored {
    fn advance(&mut self, entry: &LogEntry) {
        let index = entry.id.index;
        if index < self.next {
            return;
        }
        match entry.kind {
            EntryKind::Command => _ = self.machine.apply(index, &entry.body),
            EntryKind::Blank | EntryKind::Membership => _ = self.machine.skip(index),
        }
        if let Some(partition) = self.machine.as_partition() {
            assert_eq!(partition.check_invariants(), Ok(()), "after entry {index} of {}", partition.partition());
        }
    }
}

fn line(entry: &LogEntry) -> LogLine {
    let mut content = vec![entry.kind as u8];
    content.extend_from_slice(&entry.body);
    LogLine { term: entry.id.term, content: hash(&content) }
}

/// Visits a log's entries in chunks, because the log may not fit in memory.
async fn each_entry(
    storage: &Storage,
    replica: ReplicaId,
    mut each: impl FnMut(&LogEntry),
) -> Result<(), StorageError> {
    let log = RaftLog::open(storage, replica, TailCacheLimits::default()).await?;
    let bounds = log.bounds();
    let end = bounds.last.map_or(0, |last| last.index + 1);
    let mut next = 0;
    while next < end {
        let entries = log.read(next..end, PIECE_BYTES).await?;
        let Some(last) = entries.last() else { break };
        next = last.id.index + 1;
        entries.iter().for_each(&mut each);
    }
    Ok(())
}

/// The cluster map, as the longest metadata log gives it.
async fn cluster_map(storages: &BTreeMap<NodeId, Storage>) -> Result<ClusterMap, StorageError> {
    let mut longest = Vec::new();
    for storage in storages.values() {
        for (replica, group) in storage.replicas_with_groups().await? {
            let mut log = Vec::new();
            if group == Some(GroupId::METADATA) {
                each_entry(storage, replica, |entry| log.push(entry.clone())).await?;
            }
            if log.len() > longest.len() {
                longest = log;
            }
        }
    }
    let mut machine = Machine::new(MachineKind::Meta);
    for entry in longest {
        if entry.kind == EntryKind::Command {
            machine.apply(entry.id.index, &entry.body);
        }
    }
    Ok(machine.as_meta().map(|meta| meta.cluster_map()).unwrap_or_default())
}
