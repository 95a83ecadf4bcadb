//! Elections, leadership transfers, and this replica's view of the leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use quorate_model::{NodeId, Replica, ReplicaId};
use quorate_proto::internal as wire;
use thiserror::Error;

use super::{Leadership, RaftGroup};
use crate::types::{NO_REPLICA, Raft};
use crate::voters::VoterSets;

/// A term that never has a leader.
const NO_TERM: u64 = 0;

/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// First retry interval of a transfer request, which the target may have missed. It doubles.
const TRANSFER_REPEAT: Duration = Duration::from_millis(150);

/// After this time another voter is asked instead: a transfer can't be cancelled, and the target's node may be shutting
/// down.
const TRANSFER_TARGET_TIME: Duration = Duration::from_millis(1_500);

// The second target needs time to take over.
const _: () = assert!(TRANSFER_TARGET_TIME.as_millis() + TRANSFER_REPEAT.as_millis() < TRANSFER_TIMEOUT.as_millis());

/// Why a leadership transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransferError {
    /// Only the leader can transfer its leadership.
    #[error("this replica does not lead the group")]
    NotLeader,
    /// The group has no other voter, or the one named isn't one.
    #[error("no such other replica to hand the leadership to")]
    NoTarget,
    /// The target's node is unreachable or shutting down.
    #[error("the node of that replica can't be reached, or is shutting down")]
    Unreachable,
    /// The target didn't take over in time. Another voter has, or an election will settle it.
    #[error("the target did not take over within {0:?}")]
    Timeout(Duration),
    /// The group is being closed.
    #[error("the group is stopped")]
    Stopped,
}

/// Passes state that only the leader has to its successor. Every transfer of leadership begins with it.
pub trait BeforeTransfer: Send + Sync {
    /// Sends the leader's state to `successor`, and returns within a few seconds. The result is dropped once the
    /// transfer has ended, and with it the leader's term.
    fn prepare(self: Arc<Self>, group: RaftGroup, successor: NodeId) -> BoxFuture<'static, PreparedTransfer>;
}

/// Called if another node is about to be asked to take over instead of the first successor. Its future completes once
/// the leader's state has been sent to that node.
pub type PreparedTransfer = Box<dyn Fn(NodeId) -> BoxFuture<'static, ()> + Send + Sync>;

impl RaftGroup {
    /// Transfers the leadership and waits until it has moved. Without `to`, picks the voter with the longest log. The
    /// transfer continues if the future is dropped.
    ///
    /// # Errors
    /// See [`TransferError`].
    pub async fn transfer_leader(&self, to: Option<ReplicaId>) -> Result<ReplicaId, TransferError> {
        if !self.leadership().is_self {
            return Err(TransferError::NotLeader);
        }
        if to == Some(self.inner.replica) {
            return Ok(self.inner.replica);
        }
        let target = match to {
            Some(replica) => self.others().contains(&replica).then_some(replica),
            None => self.most_caught_up(None),
        };
        let target = target.ok_or(TransferError::NoTarget)?;
        // A transfer to a node that is down would leave the group without a leader.
        if !self.can_take_over(target) {
            return Err(TransferError::Unreachable);
        }
        let group = self.clone();
        let term = self.leadership().term;
        let transfer = self.inner.peers.tasks().spawn("raft_transfer", async move {
            let prepared = match group.inner.peers.before_transfer().zip(group.node_of(target)) {
                Some((before, successor)) => Some(before.prepare(group.clone(), successor).await),
                None => None,
            };
            group.transfer_to(target, term, prepared.as_ref()).await
        });
        transfer.await.unwrap_or(Err(TransferError::Stopped))
    }

    /// Asks `target` to take over until the leadership of `term` has ended. If the target doesn't in time, asks another
    /// voter.
    async fn transfer_to(
        &self,
        target: ReplicaId,
        term: u64,
        prepared: Option<&PreparedTransfer>,
    ) -> Result<ReplicaId, TransferError> {
        assert_ne!(target, self.inner.replica, "a leader does not transfer to itself");
        let mut leadership = self.watch_leadership();
        let raft = self.raft();
        let begun = tokio::time::Instant::now();
        let mut asked = target;
        let mut pause = TRANSFER_REPEAT;

        let asking = async {
            loop {
                // The group is about to be closed, so it doesn't matter that openraft keeps refusing writes.
                if self.inner.peers.detector().has_announced_leaving() && self.most_caught_up(None).is_none() {
                    return TransferError::Unreachable;
                }
                if asked == target && (begun.elapsed() >= TRANSFER_TARGET_TIME || !self.can_take_over(target)) {
                    asked = self.most_caught_up(Some(target)).unwrap_or(target);
                    if let Some((sent_to, node)) = prepared.zip(self.node_of(asked)) {
                        sent_to(node).await;
                    }
                }
                // A target that has written nothing since its start needs a heartbeat to learn its flushed log
                // position. It can't take over before that.
                let _ = raft.trigger().heartbeat().await;
                // Ignored by openraft once this replica doesn't lead any more.
                if raft.trigger().transfer_leader(asked.get()).await.is_err() {
                    return TransferError::Stopped;
                }
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(TRANSFER_TARGET_TIME.saturating_sub(begun.elapsed())).max(TRANSFER_REPEAT);
            }
        };

        // A target that is shutting down may have passed the leadership back before this task has seen it lead.
        let elsewhere = |now: &Leadership| now.leader.is_some_and(|it| it.id != self.inner.replica || now.term > term);
        let moved = async {
            tokio::select! {
                biased;
                now = leadership.wait_for(elsewhere) => now.map(|now| *now).map_err(|_| TransferError::Stopped),
                error = asking => Err(error),
            }
        };
        let moved = tokio::time::timeout(TRANSFER_TIMEOUT, moved).await;

        match moved {
            Ok(Ok(now)) if asked != target && now.leader.is_some_and(|leader| leader.id != target) => {
                let is_late = begun.elapsed() >= TRANSFER_TARGET_TIME;
                Err(if is_late { TransferError::Timeout(TRANSFER_TARGET_TIME) } else { TransferError::Unreachable })
            }
            Ok(Ok(now)) => Ok(now.leader.map_or(target, |leader| leader.id)),
            Ok(Err(error)) => Err(error),
            Err(_) => {
                self.stop_after_failed_transfer(term, &raft).await;
                Err(TransferError::Timeout(TRANSFER_TIMEOUT))
            }
        }
    }

    /// Stops openraft if this replica still leads in `term`, because after a failed transfer it refuses writes for as
    /// long as it leads. The supervisor then rebuilds it as a follower, and the group elects a leader.
    async fn stop_after_failed_transfer(&self, term: u64, raft: &Raft) {
        let now = self.leadership();
        if now.is_self && now.term == term {
            self.end_leadership();
            // A core that waits for its disk stops only later.
            let _ = tokio::time::timeout(TRANSFER_TIMEOUT, raft.shutdown()).await;
        }
    }

    /// Handles a vote request for `term`. If the candidate is the known leader, it has lost its leadership, so this
    /// replica stops following it. The leader may have restarted too quickly for failure detection, and may lack the
    /// entries to win again.
    pub(crate) async fn on_vote_request(&self, candidate: ReplicaId, term: u64) {
        let now = self.leadership();
        // A voter that was restored from older data uses term 0, to ask where this replica's log ends.
        if now.leader.is_some_and(|leader| leader.id == candidate) && (now.term < term || term == 0) {
            self.doubt_leader(now.term).await;
        }
    }

    /// Stops following the leader of `term`, so that an election begins. Any message from that leader undoes it.
    pub async fn doubt_leader(&self, term: u64) {
        let now = self.leadership();
        if now.term == term && !now.is_self {
            self.inner.doubted_term.store(term, Ordering::Release);
            self.refresh_leadership();
            self.drop_lease().await;
        }
    }

    /// Handles a leader's append, which undoes [`RaftGroup::doubt_leader`]: the leader's vote request may simply have
    /// arrived after its election. A new leader is published at once, because openraft first waits for the disk.
    pub(crate) fn on_leader_append(&self, append: &wire::Append) {
        let Some(wire::RaftVote { term, voted_for, .. }) = append.vote else { return };
        if append.leader_commit.is_some_and(|id| id.term == term) {
            self.inner.voting.has_seen_commit.store(true, Ordering::Relaxed);
        }
        let mut newest = self.inner.newest_leader.lock();
        let is_new = newest.0 < term;
        if is_new {
            *newest = (term, voted_for);
        }
        drop(newest);
        let doubted = &self.inner.doubted_term;
        let was_doubted = doubted.load(Ordering::Acquire) == term
            && doubted.compare_exchange(term, NO_TERM, Ordering::AcqRel, Ordering::Acquire).is_ok();
        if is_new || was_doubted {
            self.refresh_leadership();
        }
    }

    /// Sends a heartbeat if this replica leads. A voter that asks for votes doesn't know the leader, and an idle leader
    /// sends nothing by itself.
    pub(crate) async fn assert_leadership(&self) {
        if self.leadership().is_self {
            let _ = self.raft().trigger().heartbeat().await;
        }
    }

    /// Stops following the leader if `is_gone` says that its replica is permanently gone. Its node may be healthy, so
    /// failure detection would not notice.
    pub async fn abandon_leader_if(&self, is_gone: impl Fn(ReplicaId) -> bool) {
        let now = self.leadership();
        if now.leader.is_some_and(|leader| is_gone(leader.id)) && !now.is_self {
            // Permanent for this term, because the leader's earlier messages may still arrive.
            self.inner.abandoned_term.store(now.term, Ordering::Release);
            self.refresh_leadership();
            self.drop_lease().await;
        }
    }

    /// Ends the leader's lease on this replica, so that it can vote at once.
    pub(crate) async fn drop_lease(&self) {
        let raft = self.raft();
        let vote = raft.server_metrics().borrow_watched().vote;
        // A transfer to no replica is openraft's only way to end a lease. It has no effect if the vote has changed.
        let nobody = TransferLeaderRequest::new(vote, NO_REPLICA, None);
        let _ = raft.handle_transfer_leader(nobody).await;
    }

    /// Resets the back-off towards the replicas on `node`, and sends them their missing entries and the commit index.
    pub(crate) async fn resume_replication_to(&self, node: u64) {
        let raft = self.raft();
        let there: Vec<u64> = {
            let server = raft.server_metrics();
            let membership = Arc::clone(&server.borrow_watched().membership_config);
            membership.nodes().filter(|(_, member)| member.node == node).map(|(id, _)| *id).collect()
        };
        if there.is_empty() {
            return;
        }
        let _ = raft.trigger().reset_backoff(there).await;
        let _ = raft.trigger().heartbeat().await;
    }

    /// Whether the group has a leader that can commit: this node reaches it and a majority of the voters.
    /// [`RaftGroup::leadership`] still reports a leader that has lost its majority.
    #[must_use]
    pub fn has_working_leader(&self) -> bool {
        let leadership = self.leadership();
        let Some(leader) = leadership.leader else { return false };
        let hears = |node: NodeId| self.inner.peers.is_reachable(node);
        // A learner may not know the current voters yet.
        let is_learner = !leadership.is_self && self.members().iter().all(|voter| voter.id != self.inner.replica);
        hears(leader.node) && (is_learner || self.voter_sets().has_majority(|node| hears(NodeId::new(node))))
    }

    /// The nodes of all voters, in the order of placement.
    pub(crate) fn voter_nodes(&self) -> Vec<u64> {
        self.inner.members.borrow().iter().map(|member| member.node.get()).collect()
    }

    /// Whether the disk of any voter's node is nearly full.
    #[must_use]
    pub fn has_voter_with_low_disk(&self) -> bool {
        self.voter_nodes().into_iter().any(|node| self.inner.peers.detector().has_low_disk(node))
    }

    /// Whether less than twice the reserve is free at any voter's node that is up.
    #[must_use]
    pub fn has_voter_with_short_disk(&self) -> bool {
        self.voter_with_short_disk().is_some()
    }

    /// Among the voters' nodes that are up and have a short disk, the one with the smallest reserve, and that reserve.
    #[must_use]
    pub fn voter_with_short_disk(&self) -> Option<(NodeId, u64)> {
        let peers = &self.inner.peers;
        let reserve_of = |node| Some((NodeId::new(node), peers.detector().short_disk_reserve(node)?));
        let short = self.voter_nodes().into_iter().filter_map(reserve_of);
        short.filter(|(node, _)| peers.is_reachable(*node)).min_by_key(|(_, reserve)| *reserve)
    }

    pub(crate) fn voter_sets(&self) -> VoterSets {
        self.inner.voter_sets.read().clone()
    }

    /// The voter with the longest log among those that can take over. Those with a slow disk come last.
    fn most_caught_up(&self, except: Option<ReplicaId>) -> Option<ReplicaId> {
        let mut others = self.others();
        others.retain(|replica| Some(*replica) != except && self.can_take_over(*replica));
        let is_slow = |node: NodeId| self.inner.peers.detector().has_slow_disk(node.get());
        let others: Vec<_> = others.into_iter().map(|id| (!self.node_of(id).is_some_and(is_slow), id)).collect();
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let matched =
            |replica: ReplicaId| metrics.replication.as_ref()?.get(&replica.get())?.as_ref().map(|id| id.index);
        others.into_iter().max_by_key(|(is_fast, replica)| (*is_fast, matched(*replica))).map(|(_, replica)| replica)
    }

    /// Whether the node of a replica is reachable.
    pub(super) fn is_reachable(&self, replica: ReplicaId) -> bool {
        self.node_of(replica).is_some_and(|node| self.inner.peers.is_reachable(node))
    }

    /// Whether this replica follows a leader whose node is up.
    pub(crate) fn has_reachable_leader(&self) -> bool {
        self.leadership().leader.is_some_and(|leader| self.inner.peers.is_reachable(leader.node))
    }

    /// Whether the node of a voter is reachable and isn't shutting down.
    pub(super) fn can_take_over(&self, replica: ReplicaId) -> bool {
        let is_leaving = |node: NodeId| self.inner.peers.detector().is_leaving(node.get());
        self.is_reachable(replica) && !self.node_of(replica).is_some_and(is_leaving)
    }

    /// The voters other than this replica.
    fn others(&self) -> Vec<ReplicaId> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.voter_ids().map(ReplicaId::new);
        voters.filter(|replica| *replica != self.inner.replica).collect()
    }

    /// Publishes that this replica knows no leader. Needed because the metrics of a panicked core still show it as
    /// leader.
    pub(crate) fn end_leadership(&self) {
        self.inner.leadership.send_modify(|now| *now = Leadership { leader: None, is_self: false, ..*now });
    }

    /// Publishes the leader and the voters from openraft's current metrics.
    pub(crate) fn refresh_leadership(&self) {
        let newest = self.inner.newest_leader.lock();
        let raft = self.raft();
        let (leader, term, state, membership) = {
            let server = raft.server_metrics();
            let server = server.borrow_watched();
            (server.current_leader, server.vote.leader_id.term, server.state, Arc::clone(&server.membership_config))
        };

        // openraft shows a new leader only after a write to the disk, so the sender of the newest append may be more
        // recent.
        let is_behind = term < newest.0 || (term == newest.0 && term != NO_TERM && leader.is_none());
        let (leader, term) = if is_behind { (Some(newest.1), newest.0) } else { (leader, term) };

        let voters = self.in_order(membership.membership());
        let sets = self.voter_sets_of(membership.membership());
        let old_sets = {
            let mut known = self.inner.voter_sets.write();
            std::mem::replace(&mut *known, sets.clone())
        };
        let others = self.inner.members.send_if_modified(|old| std::mem::replace(old, voters.clone()) != voters);
        let voters_changed = others || old_sets != sets;

        let leader = leader.and_then(|replica| {
            let id = ReplicaId::new(replica);
            Some(Replica { id, node: self.node_of(id)? })
        });
        // The server metrics don't show that the core has stopped.
        let is_leader = state == openraft::ServerState::Leader && self.stop_reason().is_none();
        let is_self = is_leader && leader.is_some_and(|it| it.id == self.inner.replica);
        // openraft may still name this replica as leader after it has stepped down. Report no leader then.
        let leader = leader.filter(|it| is_self || it.id != self.inner.replica);
        let is_lost =
            [&self.inner.abandoned_term, &self.inner.doubted_term].map(|lost| lost.load(Ordering::Acquire) == term);
        let leader = leader.filter(|_| is_self || !is_lost.contains(&true));

        let now = Leadership { leader, term, is_self };
        assert_eq!(is_self, leader.is_some_and(|it| it.id == self.inner.replica), "inconsistent {now:?}");
        if self.inner.leadership.send_if_modified(|old| std::mem::replace(old, now) != now) || voters_changed {
            self.inner.peers.detector().group_changed(self.inner.id);
        }
        if leader.is_some() {
            self.inner.voting.on_leader(term);
        }
    }
}
