//! Finds that this replica's log contradicts its leader's (docs/design/recovery.md).
//!
//! Raft rules that out, unless a majority has lost entries, as after a restore from snapshots. openraft relies on it,
//! and confirms any entry below its commit index without comparing it. So requests are checked before it gets them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use openraft::RaftState;
use openraft::raft::AppendEntriesRequest;
use quorate_model::Replica;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_proto::internal::{ComparisonResult, DigestLog, envelope::Body};
use quorate_storage::{EntryId, EntryKind, RaftLog};
use tokio::time::timeout;

use super::voting::SKIPPED_TERMS;
use super::{RaftGroup, Running};
use crate::codec;
use crate::comparison::digest;
use crate::network::Class;
use crate::types::{LogId, Types, Vote};

/// The refusal of a replica that is being stopped or emptied.
const STOPPED: &str = "the replica has stopped, or has diverged and is being rebuilt";
/// Timeout for another voter's digest of a contradicted entry.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(3);

impl RaftGroup {
    /// Whether this replica is known to differ from the others, and hasn't been rebuilt yet.
    #[must_use]
    pub fn differs(&self) -> bool {
        let running = self.running();
        running.differs.load(Ordering::Relaxed) || running.is_rebuilding()
    }

    /// Stops a replica that has diverged. The supervisor then empties it, and it copies the leader's log. From then on
    /// it votes only for candidates with the entry `required`, which covers all that it has confirmed. `None` stands
    /// for its last entry.
    pub(crate) async fn stop_diverged(&self, running: &Running, required: Option<EntryId>, why: &str) {
        if running.diverged.set(required).is_ok() {
            tracing::error!(group = %self.id(), why, "the replica has diverged: keeping a copy, and rebuilding it");
            // The shutdown runs in a task of its own, because the caller may be cancelled.
            let raft = running.raft.clone();
            let _ = self.inner.peers.tasks().spawn("raft_divergence", async move { raft.shutdown().await }).await;
        }
    }

    /// Checks a leader's request against this replica's log. If they contradict each other, fails and begins the
    /// rebuild of whichever replica is wrong. Otherwise returns the index after the log's end: later requests of the
    /// session that begin there need no check.
    pub(crate) async fn check_append(
        &self,
        running: &Running,
        request: &AppendEntriesRequest<Types>,
        prev_digest: Option<u64>,
    ) -> Result<u64, &'static str> {
        if is_planted(Bug::ForkConfirmed) {
            return Ok(0);
        }

        // First compare the ids of the entries.
        let AppendEntriesRequest { vote, prev_log_id, leader_commit, .. } = *request;
        let ids = prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        let ids: Vec<LogId> = ids.chain(leader_commit).collect();
        let check = move |state: &RaftState<Types>| {
            // The leader of an earlier term may lack committed entries. openraft refuses it.
            let is_current = vote.leader_id.term >= state.vote_ref().leader_id.term;
            is_current.then(|| (contradiction(state, vote, &ids), state.log_ids.last().map_or(0, |id| id.index + 1)))
        };
        let Some((mut why, end)) = running.raft.with_raft_state(check).await.map_err(|_| STOPPED)? else {
            return Ok(u64::MAX);
        };

        // Entries with equal ids may still have different content.
        if why.is_none() {
            let known = request.entries.iter().take_while(|entry| entry.log_id.index < end);
            let known = known.map(|entry| (entry.log_id, digest(&codec::entry_to_stored(entry.clone()))));
            let digests: Vec<_> = prev_log_id.zip(prev_digest).into_iter().chain(known).collect();
            why = other_content(&running.log, &digests).await;
        }

        if let Some((index, why)) = why {
            let required = EntryId { term: vote.leader_id.term, index: leader_commit.map_or(0, |id| id.index) };
            let group = self.clone();
            let current = self.running();
            if std::ptr::eq(running, &raw const *current) {
                // The decision runs in a task of its own, because the leader may give up on its request first.
                let deciding = async move {
                    if !group.outvotes(&current.log, vote.leader_id.voted_for, index).await {
                        group.stop_diverged(&current, Some(required), &why).await;
                    }
                };
                let _ = self.inner.peers.tasks().spawn("raft_divergence", deciding).await;
            }
            return Err(STOPPED);
        }

        if running.diverged.get().is_some() {
            return Err(STOPPED);
        }
        running.checked_term.store(vote.leader_id.term, Ordering::Relaxed);
        Ok(end)
    }

    /// Like [`RaftGroup::check_append`], for a leader's snapshot that ends with the entry `last`.
    ///
    /// A snapshot from beyond this replica's log has no entry to compare, and would replace a forked log unnoticed. A
    /// fork is likely if the group has skipped terms since this log's end, because it does that when it goes on without
    /// a voter after a restore. The replica then counts as diverged, so that its log is kept.
    pub(crate) async fn check_snapshot(
        &self,
        running: &Running,
        vote: Vote,
        last: Option<LogId>,
    ) -> Result<(), &'static str> {
        let committed = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: last };
        self.check_append(running, &committed, None).await?;

        // A replica that is being rebuilt has only entries that it has copied from the leader since it diverged.
        let Some(last) = last.filter(|_| !running.is_rebuilding()) else { return Ok(()) };
        let has_missed_restore = move |state: &RaftState<Types>| {
            let missed_terms =
                state.log_ids.last().map_or(0, |id| last.leader_id.term.saturating_sub(id.leader_id.term));
            state.local_committed().is_some() && missed_terms >= SKIPPED_TERMS
        };
        if !running.raft.with_raft_state(has_missed_restore).await.map_err(|_| STOPPED)? {
            return Ok(());
        }

        let required = EntryId { term: vote.leader_id.term, index: last.index };
        let why = "the group was restored without this replica, and has purged the entries to compare it with";
        self.stop_diverged(running, Some(required), why).await;
        Err(STOPPED)
    }

    /// Whether a majority of the voters has the same entry `index` as this replica, while the leader has another. If
    /// so, the leader is told to rebuild itself.
    async fn outvotes(&self, log: &RaftLog, leader: u64, index: u64) -> bool {
        let stored = log.read(index..index + 1, 1).await.unwrap_or_default();
        let Some(own) = stored.first().map(digest) else { return false };
        let call = |voter: Replica, request| async move {
            let link = self.inner.peers.link(voter.node.get(), Class::Control);
            timeout(DIGEST_TIMEOUT, link.call(self.id().get(), voter.id.get(), request)).await.ok()?.ok()
        };
        let voters = self.members();
        let others = voters.iter().copied().filter(|voter| voter.id != self.replica()).map(|voter| async move {
            let request = Body::DigestLog(DigestLog { start_index: index, end_index: index + 1 });
            let Body::LogDigests(reply) = call(voter, request).await? else { return None };
            Some((voter, *reply.digests.first()? == own))
        });
        let replies: Vec<(Replica, bool)> = join_all(others).await.into_iter().flatten().collect();
        let is_majority = (1 + replies.iter().filter(|(_, agrees)| *agrees).count()) * 2 > voters.len();
        let outvoted = replies.iter().find(|(voter, agrees)| is_majority && voter.id.get() == leader && !agrees);
        let Some((leader, _)) = outvoted else { return false };
        call(*leader, Body::ComparisonResult(ComparisonResult { differs: true, majority_digest: Some(own), index }))
            .await;
        true
    }
}

impl Running {
    /// Whether the replica has diverged, and hasn't copied the leader's log yet.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.diverged.get().is_some() || self.required_entry.is_some_and(|entry| self.log.bounds().last < Some(entry))
    }
}

/// Says at which index, and why, a leader with these entries can't have the log that this replica has committed.
fn contradiction(state: &RaftState<Types>, leader: Vote, ids: &[LogId]) -> Option<(u64, String)> {
    let own = state.vote_ref();
    if own.committed && own.leader_id.term == leader.leader_id.term && own.leader_id != leader.leader_id {
        let index = state.local_committed().map_or(0, |id| id.index);
        return Some((index, format!("term {} had another leader here", own.leader_id.term)));
    }
    let committed = *state.local_committed()?;
    let contradicts = |id: &&LogId| {
        if id.index > committed.index {
            return **id < committed;
        }
        state.log_ids.get(id.index).map_or(**id > committed, |own| own != **id)
    };
    let id = ids.iter().find(contradicts)?;
    Some((id.index.min(committed.index), format!("the leader's entry {id} contradicts the log up to {committed}")))
}

/// Finds a command in this replica's log that has the same term and index as the leader's entry, but other content.
/// That can happen if a majority was restored from older data, and has used a term a second time. `digests` are the
/// leader's ids and digests of consecutive entries.
async fn other_content(log: &RaftLog, digests: &[(LogId, u64)]) -> Option<(u64, String)> {
    let first = digests.first()?.0.index;
    let last = digests.last()?.0.index;
    // An unreadable entry is repaired from the other replicas.
    let stored = log.read(first..last + 1, 4 << 20).await.ok()?;
    let mut commands = stored.iter().filter(|entry| entry.kind == EntryKind::Command);
    commands.find_map(|entry| {
        let (id, expected) = digests.get(usize::try_from(entry.id.index - first).ok()?)?;
        let differs = codec::log_id_to_entry_id(id) == entry.id && digest(entry) != *expected;
        differs.then(|| (id.index, format!("the leader's entry {id} has other content")))
    })
}
