//! The digests of one replica. They cover decrypted entries and the canonical checkpoint, and no derived rows.

use std::ops::Range;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_model::Machine;
use quorate_proto::internal::{LogDigests, StateDigest};
use quorate_storage::{EntryKind, LogEntry};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::group::RaftGroup;

/// The program's version. States are compared only between equal versions, because another may encode them differently.
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The most entries and bytes that are read for one request.
const READ_ENTRIES: u64 = 1_024;
const READ_BYTES: u64 = 2 << 20;
/// How long a replica may take to apply an entry that another has applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The digest of an entry. Nodes of different versions compare it: never change it.
pub(crate) fn digest(entry: &LogEntry) -> u64 {
    xxh3_64_with_seed(&entry.body, entry.id.term << 8 | entry.kind as u64)
}

/// The digests of the first entries of `range` that aren't purged. `None` if they aren't applied, or are unreadable.
pub(super) async fn of_log(group: &RaftGroup, range: Range<u64>) -> Option<LogDigests> {
    let start = range.start.max(group.running().log.bounds().purged.map_or(0, |id| id.index + 1));
    let end = range.end.min(start.saturating_add(READ_ENTRIES));
    let entries = if start < end { read_applied(group, start..end).await? } else { Vec::new() };
    Some(LogDigests {
        first_index: entries.first().map_or(end, |first| first.id.index),
        digests: entries.iter().map(digest).collect(),
        bytes: entries.iter().map(|entry| entry.body.len() as u64).sum(),
    })
}

async fn read_applied(group: &RaftGroup, range: Range<u64>) -> Option<Vec<LogEntry>> {
    let running = group.running();
    wait_until_applied(group, range.end - 1).await?;
    let entries = running.log.read(range, READ_BYTES).await.ok()?;
    running.diverged.get().is_none().then_some(entries)
}

async fn wait_until_applied(group: &RaftGroup, index: u64) -> Option<()> {
    let mut progress = group.progress();
    let applied = progress.wait_for(|now| now.applied_index >= Some(index));
    tokio::time::timeout(APPLY_TIMEOUT, applied).await.ok()?.ok().map(drop)
}

/// A copy of a replica's state.
pub(super) struct StateCopy {
    machine: Machine,
    applied_index: u64,
}

impl StateCopy {
    /// Copies the state once it includes the entry `index`.
    pub(super) async fn after(group: &RaftGroup, index: u64) -> Option<Self> {
        wait_until_applied(group, index).await?;
        let raft = group.raft();
        let group = group.clone();
        // This runs between two applies, so the applied index belongs to the copied state.
        let copying = raft.with_state_machine(move |_| {
            let machine = group.published().machine().clone();
            let applied = group.progress().borrow().applied_index;
            std::future::ready(applied.map(|applied_index| Self { machine, applied_index })).boxed()
        });
        copying.await.ok()?
    }

    pub(super) fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Applies the replica's entries up to `index`. `None` if one is purged or unreadable, or the copy is past it.
    pub(super) async fn advance_to(&mut self, group: &RaftGroup, index: u64) -> Option<()> {
        while self.applied_index < index {
            let next = self.applied_index + 1;
            let entries = read_applied(group, next..index + 1).await?;
            entries.first().filter(|first| first.id.index == next)?;
            for LogEntry { id, kind, body } in entries {
                match kind {
                    EntryKind::Command => _ = self.machine.apply(id.index, &body),
                    EntryKind::Blank | EntryKind::Membership => _ = self.machine.skip(id.index),
                }
                self.applied_index = id.index;
            }
        }
        (self.applied_index == index).then_some(())
    }

    pub(super) fn digest(&self) -> StateDigest {
        let digest = xxh3_64(&self.machine.checkpoint());
        StateDigest { applied_index: self.applied_index, digest, version: VERSION.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::EntryId;

    use super::*;

    #[test]
    fn the_digest_of_an_entry_matches_its_golden_value() {
        let entry = LogEntry { id: EntryId { term: 3, index: 9 }, kind: EntryKind::Command, body: "abc".into() };
        assert_eq!(digest(&entry), 12_616_866_128_293_991_194);
    }
}
