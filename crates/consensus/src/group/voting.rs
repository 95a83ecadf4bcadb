//! Conditions for votes and campaigns, beyond those of Raft. They can delay an election, but never make it unsafe.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use parking_lot::{Mutex, MutexGuard};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{GroupId, NodeId, Replica, ReplicaId};
use quorate_proto::internal::{self as wire, envelope::Body};
use quorate_storage::EntryId;
use tokio::time::{Instant, timeout};

use super::RaftGroup;
use crate::network::link::LinkError;
use crate::network::{Class, OTHER_REPLICA};
use crate::types::{LogId, NO_REPLICA, Vote};
use crate::{Repeats, codec};

/// The time that a candidate has to take office after it got a vote. It must first store that it has won.
const ELECTION_TIME: Duration = Duration::from_secs(2);
/// The latency of the candidate's disk is added to that time, up to this limit.
const DISK_TIME_MAX: Duration = Duration::from_secs(3);
/// Timeout for a voter to report the end of its log. Below the timeout of the vote that waits for it.
const POLL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// After a restore, the operator may *waive* a voter's node, so that elections don't wait for it. An election that goes
/// ahead without such a voter skips at least this many terms. If that voter returns, its log then never counts as
/// newer.
pub(super) const SKIPPED_TERMS: u64 = 10_000;

/// A start on restored data: each group's first election waits for all voters (docs/design/recovery.md).
pub(crate) struct Restore {
    /// The nodes in `cluster.waived_nodes`, for which the first elections don't wait.
    waived: BTreeSet<NodeId>,
    /// Groups above this id were created after the restore.
    pub(crate) last_group: AtomicU64,
    /// A version of the cluster map from after the restore. A partition holds its election only once its list of
    /// replicas comes from a map of at least this version.
    pub(crate) map_version: AtomicU64,
    /// The version of the cluster map whose placements the open groups have.
    pub(crate) placed_version: AtomicU64,
    /// Limits how often the wait for a node is logged.
    waits: Repeats,
}

impl Restore {
    pub(crate) fn new(waived: BTreeSet<NodeId>) -> Self {
        let [last_group, map_version, placed_version] = [u64::MAX, u64::MAX, 0].map(AtomicU64::new);
        Self { waived, last_group, map_version, placed_version, waits: Repeats::default() }
    }
}

/// The election state of one replica.
pub(super) struct Voting {
    restore: Option<Arc<Restore>>,
    /// After a restore, the term that the replica had stored when it was opened.
    restored_term: AtomicU64,
    /// Whether a leader has committed an entry of its term since the replica was opened.
    pub(super) has_seen_commit: AtomicBool,
    /// The candidate that is about to lead, its term, and until when no other is supported.
    awaited: Mutex<Option<(ReplicaId, u64, Instant)>>,
    /// Held while a leader's request to take over is handled.
    taking_over: tokio::sync::Mutex<()>,
    /// A candidate whose log had only the first entry.
    first_candidate: Mutex<Option<ReplicaId>>,
    /// Whether this replica may write the first entry, although it wasn't opened as new.
    may_initialize: AtomicBool,
}

impl Voting {
    pub(super) fn new(restore: Option<Arc<Restore>>) -> Self {
        let (restored_term, has_seen_commit, awaited, taking_over, first_candidate, may_initialize) =
            Default::default();
        Self { restore, restored_term, has_seen_commit, awaited, taking_over, first_candidate, may_initialize }
    }

    fn awaited(&self) -> MutexGuard<'_, Option<(ReplicaId, u64, Instant)>> {
        self.awaited.lock()
    }

    /// Records that the election of `term` has ended.
    pub(super) fn on_leader(&self, term: u64) {
        self.awaited().take_if(|(_, awaited, _)| *awaited <= term);
    }
}

impl RaftGroup {
    /// Remembers a candidate whose log has only the first entry. `last` is the last entry of the candidate's log.
    pub(crate) fn note_candidate(&self, candidate: ReplicaId, last: Option<EntryId>) {
        if last.is_some_and(|last| last.index == 0) {
            *self.inner.voting.first_candidate.lock() = Some(candidate);
        }
    }

    /// A replica that has created the group and has asked for this one's vote, before any leader had written to it.
    #[must_use]
    pub fn first_candidate(&self) -> Option<ReplicaId> {
        *self.inner.voting.first_candidate.lock()
    }

    /// Whether this replica's log has an entry.
    #[must_use]
    pub fn has_entries(&self) -> bool {
        self.running().log.bounds().last.is_some()
    }

    pub(crate) fn allow_initializing(&self) {
        self.inner.voting.may_initialize.store(true, Ordering::Release);
    }

    pub(crate) fn may_initialize(&self) -> bool {
        self.inner.voting.may_initialize.load(Ordering::Acquire)
    }

    /// After a restore, stops following the leader that this replica's stored vote names. That leader's node may have
    /// been restored to a time before it was elected.
    pub(crate) async fn forget_restored_leader(&self) {
        if self.inner.voting.restore.is_some()
            && let Ok(term) = self.raft().with_raft_state(|state| state.vote_ref().leader_id.term).await
        {
            self.inner.voting.restored_term.store(term, Ordering::Relaxed);
            self.inner.doubted_term.store(term, Ordering::Release);
            self.drop_lease().await;
        }
    }

    /// Starts an election, unless this replica leads or must wait. Uses pre-vote, so the term only changes if a
    /// majority would agree.
    pub(crate) async fn campaign(&self) {
        let last = self.running().log.bounds().last;
        if last.is_none() && self.running().is_rebuilding() {
            // An idle leader sends nothing by itself, but answers a poll with a heartbeat.
            join_all(self.other_placed().into_iter().map(|other| self.poll(other))).await;
        }
        if last.is_some() && self.awaited_candidate().is_none() && self.may_elect(last).await {
            // A group that is being stopped or rebuilt reports its leader again.
            let _ = self.raft().trigger().elect(true).await;
        }
    }

    /// Gives the likely winner of `term` time to take office. A new election would depose a slow one every time.
    pub(crate) fn await_candidate(&self, candidate: ReplicaId, term: u64) {
        let disk = self.node_of(candidate).map(|node| self.inner.peers.detector().disk_latency(node.get()));
        let until = Instant::now() + ELECTION_TIME + disk.unwrap_or_default().min(DISK_TIME_MAX);
        let mut awaited = self.inner.voting.awaited();
        let now = self.leadership();
        let is_open = now.term < term || (now.term == term && now.leader.is_none());
        if is_open && !is_planted(Bug::LeadersFlap) {
            *awaited = Some((candidate, term, until));
        }
    }

    /// Handles the request of the leader `from` that `target` take over. Returns why it is refused; empty if it isn't.
    pub(crate) async fn on_transfer(
        &self,
        from: Vote,
        target: ReplicaId,
        last: Option<LogId>,
    ) -> Result<String, String> {
        let _taking_over = self.inner.voting.taking_over.lock().await;
        if target == self.replica() && self.inner.peers.detector().has_announced_leaving() {
            return Ok("the node is shutting down".to_owned());
        }
        let request = TransferLeaderRequest::new(from, target.get(), last);
        let handled = self.raft().handle_transfer_leader(request).await.map_err(|error| error.to_string())?;
        if handled.is_ok() {
            self.await_candidate(target, from.leader_id.term + 1);
        }
        Ok(handled.err().map(|error| error.to_string()).unwrap_or_default())
    }

    /// At a shutdown: waits for the end of an election that a transfer to this replica has begun. Otherwise its term
    /// would have no leader, and what [`BeforeTransfer`](crate::BeforeTransfer) has sent would be lost.
    pub(crate) async fn finish_taking_over(&self) {
        let finishing = async {
            drop(self.inner.voting.taking_over.lock().await);
            let awaited = self.inner.voting.awaited().filter(|(candidate, ..)| *candidate == self.replica());
            if let Some((_, term, _)) = awaited.filter(|(.., until)| Instant::now() < *until) {
                let mut leadership = self.watch_leadership();
                let _ = leadership.wait_for(|now| now.term >= term && now.leader.is_some()).await.map(drop);
            }
        };
        let _ = timeout(ELECTION_TIME, finishing).await;
    }

    /// The candidate that is about to lead, unless its time is over or its node is down.
    pub(crate) fn awaited_candidate(&self) -> Option<ReplicaId> {
        let (candidate, _, until) = (*self.inner.voting.awaited())?;
        (Instant::now() < until && self.is_reachable(candidate)).then_some(candidate)
    }

    /// Whether a candidate whose log ends with `last` may get this replica's vote.
    pub(crate) async fn may_elect(&self, last: Option<EntryId>) -> bool {
        if last < self.running().required_entry {
            return false;
        }
        let restore = self.inner.voting.restore.as_deref().filter(|restore| {
            self.id().get() <= restore.last_group.load(Ordering::Relaxed) && !is_planted(Bug::OlderMajorityElects)
        });
        match restore {
            Some(restore) if !self.has_seen_commit() => Box::pin(self.is_newest(restore, last)).await,
            _ => true,
        }
    }

    /// Whether no voter has a later entry than `last`. All voters must answer, except waived ones. Also returns true if
    /// any voter has seen a commit since the restore, because the first election is then over.
    async fn is_newest(&self, restore: &Restore, last: Option<EntryId>) -> bool {
        // An older map may lack the replica with the newest data.
        let is_placed = self.id() == GroupId::METADATA
            || restore.placed_version.load(Ordering::Acquire) >= restore.map_version.load(Ordering::Acquire);
        let others = self.other_placed();
        let replies = join_all(others.iter().map(|other| self.poll(*other))).await;
        if replies.iter().flatten().any(|reply| reply.has_seen_commit) {
            return true;
        }
        let silent = others.iter().zip(&replies).filter(|(_, reply)| reply.is_none()).map(|(other, _)| other.node);
        let (waived, missing): (Vec<NodeId>, Vec<NodeId>) = silent.partition(|node| restore.waived.contains(node));
        for node in missing.iter().filter(|node| restore.waits.note(node.get(), "").is_some()) {
            tracing::warn!(
                %node,
                "the first election after a restore waits for this node, whose data may be the newest. Start it; if \
                 it is lost, name it in cluster.waived_nodes on the other nodes"
            );
        }
        let ends = replies.iter().flatten().filter_map(|reply| reply.last_log_id);
        let is_newest = missing.is_empty() && ends.map(|id| EntryId { term: id.term, index: id.index }).max() <= last;
        is_placed && is_newest && (waived.is_empty() || self.skip_terms().await)
    }

    fn other_placed(&self) -> Vec<Replica> {
        self.placement().into_iter().filter(|other| other.id != self.replica()).collect()
    }

    /// Asks a voter where its log ends, with a pre-vote in term 0, which is never granted.
    async fn poll(&self, voter: Replica) -> Option<wire::VoteReply> {
        let vote = Some(codec::vote_to_wire(&Vote::new(0, self.replica().get())));
        let request = Body::PreVote(wire::Vote { vote, ..wire::Vote::default() });
        let link = self.inner.peers.link(voter.node.get(), Class::Control);
        match timeout(POLL_TIMEOUT, link.call(self.id().get(), voter.id.get(), request)).await.ok()? {
            Ok(Body::VoteReply(reply)) => Some(reply),
            Err(LinkError::Refused { reason, .. }) => {
                let id = ReplicaId::new(reason.strip_prefix(OTHER_REPLICA)?.split(',').next()?.trim().parse().ok()?);
                // The node holds another replica of the group. One with a higher id has replaced the voter, and may
                // have the newest log. One with a lower id was replaced by the voter, and can't win.
                if id > voter.id {
                    Box::pin(self.poll(Replica { id, ..voter })).await
                } else {
                    Some(Default::default())
                }
            }
            _ => None,
        }
    }

    /// Raises the term above all that a waived voter may have. Returns whether it is that high.
    async fn skip_terms(&self) -> bool {
        let term = (self.inner.voting.restored_term.load(Ordering::Relaxed) / SKIPPED_TERMS + 2) * SKIPPED_TERMS;
        // The term is raised with a vote request for no real replica. The request claims a log that is newer than any
        // other, so openraft refuses it only if it has a higher term already.
        let longest = codec::entry_id_to_log_id(EntryId { term, index: 0 });
        let raft = self.raft();
        let request = VoteRequest::new(Vote::new(term, NO_REPLICA), Some(longest));
        if raft.metrics().borrow_watched().current_term >= term {
            return true;
        }
        self.drop_lease().await;
        raft.vote(request).await.is_ok_and(|response| response.vote.leader_id.term >= term)
    }

    fn has_seen_commit(&self) -> bool {
        let seen = &self.inner.voting.has_seen_commit;
        let marks = self.marks();
        let has_committed = marks.leads && marks.committed.is_some_and(|id| id.term == marks.term);
        seen.fetch_or(has_committed, Ordering::Relaxed) || has_committed
    }

    /// Builds the refusal for a vote request that this crate rejects without passing it to openraft.
    pub(crate) fn vote_refusal(&self) -> wire::VoteReply {
        let running = self.running();
        let vote = running.raft.metrics().borrow_watched().vote;
        wire::VoteReply {
            vote: Some(codec::vote_to_wire(&vote)),
            granted: false,
            last_log_id: running.log.bounds().last.map(|EntryId { term, index }| wire::LogId { term, index }),
            has_seen_commit: self.has_seen_commit(),
        }
    }
}
