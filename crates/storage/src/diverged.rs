//! Diverged copies: the old rows of a replica whose state differed from that of the other replicas of its Raft group
//! (docs/design/recovery.md).
//!
//! The replica's log and state move to a replica id of their own, where only a salvage reads them. They move in small
//! steps, so the move needs no free space for a second copy, and continues after a restart. Only the operator deletes a
//! copy.

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_model::{GroupId, ReplicaId};
use tracing::warn;

use crate::engine::{Direction, RowOp, ScanLimit, Table};
use crate::entry::EntryId;
use crate::error::StorageError;
use crate::log_writer::Completion;
use crate::storage::Storage;
use crate::{keys, numbers};

/// The first replica id for diverged copies. A cluster never allocates such high ids to real replicas.
const FIRST_COPY: u64 = 1 << 63;
/// The rows that one commit moves.
const STEP: ScanLimit = ScanLimit { rows: 1_024, bytes: 1 << 20 };

/// The old rows of one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DivergedCopy {
    /// The replica id under which the rows are stored.
    pub id: ReplicaId,
    /// The Raft group.
    pub group: GroupId,
    /// The replica that had the rows.
    pub replica: ReplicaId,
    /// When the difference was found, in ms since 1970.
    pub time_ms: u64,
    /// Whether all rows have moved. Until then, the replica must not be opened.
    pub is_complete: bool,
}

/// The list of a storage's diverged copies.
#[derive(Default)]
pub(crate) struct Copies {
    /// `None` until the list is loaded.
    listed: Mutex<Option<Vec<DivergedCopy>>>,
    /// Held while a copy is created, moved by one step, or deleted.
    changing: tokio::sync::Mutex<()>,
}

impl DivergedCopy {
    fn row(&self) -> RowOp {
        let value = numbers::encode([self.group.get(), self.replica.get(), self.time_ms, self.is_complete.into()]);
        RowOp::Put { table: Table::Node, key: keys::diverged_copy(self.id.get()), value }
    }
}

impl Storage {
    /// Lists the diverged copies, the oldest first. Only the first call reads the disk.
    pub async fn load_diverged_copies(&self) -> Result<Vec<DivergedCopy>, StorageError> {
        if let Some(copies) = self.with_copies(|listed| listed.clone()) {
            return Ok(copies);
        }
        let rows = numbers::load(self, keys::diverged_copy(0)..keys::diverged_copy(u64::MAX)).await?;
        let copies = rows.into_iter().map(|(id, [group, replica, time_ms, complete])| {
            let id = ReplicaId::new(id);
            let group = GroupId::new(group);
            let replica = ReplicaId::new(replica);
            DivergedCopy { id, group, replica, time_ms, is_complete: complete != 0 }
        });
        Ok(self.with_copies(|listed| listed.get_or_insert_with(|| copies.collect()).clone()))
    }

    /// The diverged copies; none before [`Storage::load_diverged_copies`].
    pub fn diverged_copies(&self) -> Vec<DivergedCopy> {
        self.with_copies(|listed| listed.clone().unwrap_or_default())
    }

    /// Begins to turn a closed replica's rows into a diverged copy, unless that has begun. An empty replica remains.
    /// `successor` has the vote for that replica, and the log entry that a candidate must have to get its next vote.
    pub async fn begin_diverged_copy(
        &self,
        group: GroupId,
        replica: ReplicaId,
        time_ms: u64,
        successor: Option<(Bytes, EntryId)>,
    ) -> Result<(), StorageError> {
        let _changing = self.copies().changing.lock().await;
        if self.incomplete_copy(replica).await?.is_some() {
            return Ok(());
        }
        self.written().await?;
        let id = ReplicaId::new(self.diverged_copies().last().map_or(FIRST_COPY, |last| last.id.get() + 1));
        let copy = DivergedCopy { id, group, replica, time_ms, is_complete: false };
        let table = Table::Raft;
        let mut ops = vec![copy.row(), RowOp::Delete { table, key: keys::differs(replica) }];
        for key in [keys::purged(replica), keys::committed(replica)] {
            let row = self.reader().get(table, key.clone()).await?;
            ops.extend(row.map(|value| RowOp::Put { table, key: keys::with_replica(&key, id), value }));
            ops.push(RowOp::Delete { table, key });
        }
        if let Some((vote, EntryId { term, index })) = successor {
            ops.push(RowOp::Put { table, key: keys::vote(replica), value: vote });
            ops.push(RowOp::Put { table, key: keys::required_entry(replica), value: numbers::encode([term, index]) });
        }
        self.with_copies(|listed| listed.get_or_insert_default().push(copy));
        self.commit(ops).await
    }

    /// Moves the remaining rows of a replica into its copy, if it has an incomplete one. Safe to cancel.
    pub async fn complete_diverged_copy(&self, replica: ReplicaId) -> Result<(), StorageError> {
        let rows = keys::replica_rows(replica);
        let mut tables = vec![(Table::Log, rows.start.clone(), STEP), (Table::State, rows.start.clone(), STEP)];
        while self.incomplete_copy(replica).await?.is_some() {
            let _changing = self.copies().changing.lock().await;
            let Some(copy) = self.incomplete_copy(replica).await? else { break };
            let Some((table, from, limit)) = tables.pop() else { return self.finish(copy).await };
            let scan = self.untracked_reader().scan(table, from.clone()..rows.end.clone(), limit, Direction::Forward);
            match scan.await {
                Ok(found) => {
                    let Some(to) = found.last().map(|(key, _)| [&key[..], &[0]].concat()) else { continue };
                    tables.push((table, to.clone(), limit));
                    let put = |(key, value): (Bytes, Bytes)| RowOp::Put {
                        table,
                        key: keys::with_replica(&key, copy.id),
                        value,
                    };
                    self.commit(found.into_iter().map(put).chain([RowOp::DeleteRange { table, from, to }]).collect())
                        .await?;
                }
                Err(error) if !error.is_damage() => return Err(error),
                Err(_) if limit.rows > 1 => tables.push((table, from, ScanLimit { rows: 1, bytes: 1 })),
                // The rows after a damaged one are dropped. A salvage would stop at the first damaged entry anyway.
                Err(error) => warn!(%replica, %error, "the diverged copy ends before a damaged row"),
            }
        }
        Ok(())
    }

    async fn finish(&self, copy: DivergedCopy) -> Result<(), StorageError> {
        let rows = keys::replica_rows(copy.replica);
        let copy = DivergedCopy { is_complete: true, ..copy };
        let delete = |table| RowOp::DeleteRange { table, from: rows.start.clone(), to: rows.end.clone() };
        self.commit(vec![delete(Table::Log), delete(Table::Index), delete(Table::State), copy.row()]).await?;
        self.with_copies(|listed| listed.iter_mut().flatten().filter(|it| it.id == copy.id).for_each(|it| *it = copy));
        Ok(())
    }

    /// Deletes all diverged copies durably, and returns how many there were.
    pub async fn delete_diverged_copies(&self) -> Result<usize, StorageError> {
        let copies = self.load_diverged_copies().await?;
        for DivergedCopy { id, replica, .. } in &copies {
            // The move must end first. Once the copy's row is deleted, nothing would keep a replica with only a part of
            // its rows from being opened.
            self.complete_diverged_copy(*replica).await?;
            let _changing = self.copies().changing.lock().await;
            if self.diverged_copies().iter().any(|copy| copy.id == *id && copy.is_complete) {
                self.destroy_replica(*id).await?;
                self.commit(vec![RowOp::Delete { table: Table::Node, key: keys::diverged_copy(id.get()) }]).await?;
                self.with_copies(|listed| listed.get_or_insert_default().retain(|copy| copy.id != *id));
            }
        }
        Ok(copies.len())
    }

    /// The entry that a candidate must have to get the replica's vote, if the replica was ever emptied.
    pub async fn required_entry(&self, replica: ReplicaId) -> Result<Option<EntryId>, StorageError> {
        let Some(row) = self.reader().get(Table::Raft, keys::required_entry(replica)).await? else { return Ok(None) };
        let [term, index] =
            numbers::decode(&row).ok_or_else(|| StorageError::malformed(Table::Raft, "not an entry id"))?;
        Ok(Some(EntryId { term, index }))
    }

    /// Whether the last comparison of replicas found that this one differs from the others of its Raft group.
    pub async fn differs(&self, replica: ReplicaId) -> Result<bool, StorageError> {
        Ok(self.reader().get(Table::Raft, keys::differs(replica)).await?.is_some())
    }

    /// Stores whether the replica differs from the others of its Raft group.
    pub fn set_differs(&self, replica: ReplicaId, differs: bool) {
        let table = Table::Raft;
        let key = keys::differs(replica);
        let value = numbers::encode([]);
        let op = if differs { RowOp::Put { table, key, value } } else { RowOp::Delete { table, key } };
        self.write(vec![op], Completion::None);
    }

    async fn incomplete_copy(&self, replica: ReplicaId) -> Result<Option<DivergedCopy>, StorageError> {
        Ok(self.load_diverged_copies().await?.into_iter().find(|copy| copy.replica == replica && !copy.is_complete))
    }

    fn with_copies<T>(&self, access: impl FnOnce(&mut Option<Vec<DivergedCopy>>) -> T) -> T {
        access(&mut self.copies().listed.lock())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;
    use std::time::Duration;

    use super::*;
    use crate::{EntryKind, LogEntry, RaftLog, SimDisk, TailCacheLimits};

    const REPLICA: ReplicaId = ReplicaId::new(7);

    async fn log(storage: &Storage, replica: ReplicaId) -> RaftLog {
        RaftLog::open(storage, replica, TailCacheLimits::default()).await.unwrap()
    }

    #[tokio::test]
    async fn a_diverged_copy_gets_the_whole_log_wherever_a_crash_interrupts_the_move() {
        let entry = |index| LogEntry { id: EntryId { term: 1, index }, kind: EntryKind::Command, body: "entry".into() };
        let entries = Vec::from_iter((0..2_500).map(entry));
        let required = EntryId { term: 2, index: 9 };
        for commits in 0..4 {
            let disk = SimDisk::new(|| Duration::ZERO);
            let storage = disk.open(Path::new("simulated")).unwrap();
            log(&storage, REPLICA).await.append(entries.clone(), Completion::None);
            storage.begin_diverged_copy(GroupId::new(3), REPLICA, 5, Some(("vote".into(), required))).await.unwrap();
            disk.fail_after(commits);
            assert!(storage.complete_diverged_copy(REPLICA).await.is_err());
            disk.crash();

            let storage = disk.open(Path::new("simulated")).unwrap();
            storage.complete_diverged_copy(REPLICA).await.unwrap();
            let [copy] = storage.diverged_copies()[..] else { panic!("not one copy") };
            let row = storage.reader().get(Table::Node, keys::diverged_copy(1 << 63)).await.unwrap();
            assert_eq!(row, Some(numbers::encode([3, 7, 5, 1])), "golden row");
            assert_eq!(log(&storage, copy.id).await.read(0..u64::MAX, u64::MAX).await.unwrap(), entries);
            let emptied = log(&storage, REPLICA).await;
            assert_eq!((emptied.bounds().last, emptied.vote()), (None, Some("vote".into())));
            assert_eq!(storage.required_entry(REPLICA).await, Ok(Some(required)));

            assert_eq!(storage.delete_diverged_copies().await, Ok(1));
            assert_eq!((storage.diverged_copies(), storage.list_replicas().await), (vec![], Ok(vec![REPLICA])));
        }
    }
}
