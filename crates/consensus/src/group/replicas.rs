//! Membership changes. The leader takes one step at a time, starting from whatever state the previous step left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use quorate_model::{NodeId, Replica, ReplicaId};
use thiserror::Error;
use tokio::time::Instant;

use super::{RaftGroup, TransferError};
use crate::types::{Member, Membership};
use crate::voters::VoterSets;

/// Maximum lag, in committed entries, at which a learner may become a voter. Under load, voters lag about as much.
const CAUGHT_UP_ENTRIES: u64 = 128;

/// A learner may also become a voter if it has what was committed this long ago. Under heavy load, more entries than
/// the limit above are in flight at any time.
const CAUGHT_UP_TIME: Duration = Duration::from_secs(1);

/// Timeout for a membership change to commit. It may still commit later, and the next step then sees it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The progress of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The target membership is committed.
    Done,
    /// A joining replica is still catching up.
    CatchingUp {
        /// Entries that it still lacks.
        entries: u64,
    },
    /// A step was taken or is in progress. Call again.
    UnderWay,
}

/// The replica that gains a vote in a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incoming {
    /// A new replica that replaces another. The old replica stays a member until the new one has every entry that was
    /// committed with the old one's vote, because the old one may have the only readable copy of such an entry.
    New(ReplicaId),
    /// The old replica of a cancelled move. It becomes a voter again without catching up, because its node may never
    /// return.
    Returning(ReplicaId),
}

/// Why a membership change made no progress. Safe to retry.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChangeError {
    /// Only the leader can change the membership.
    #[error("this replica does not lead the group")]
    NotLeader,
    /// The leader is being removed, and its leadership transfer failed.
    #[error("the leader leaves, and its leadership stays: {0}")]
    Transfer(#[from] TransferError),
    /// No quorum agreed in time.
    #[error("no quorum agreed within {0:?}")]
    Timeout(Duration),
    /// Too few of the new voters are reachable and caught up. The change would leave the group without a quorum.
    #[error("too few of the replicas that would vote are up and have the log")]
    NoMajority,
    /// Raft refused the change, for example because another is in progress.
    #[error("not accepted: {0}")]
    Refused(String),
}

impl RaftGroup {
    /// Initializes the group with its first members, unless it is initialized. Every replica must pass the same
    /// members, so that the first election settles on one log.
    pub async fn create(&self, members: &[Replica]) {
        if !matches!(self.raft().is_initialized().await, Ok(false)) {
            return;
        }
        if let Err(error) = self.raft().initialize(crate::initialization::members(members)).await {
            tracing::debug!(group = %self.id(), %error, "group was created by another replica");
        }
    }

    /// The voters in placement order, as last known to this replica.
    #[must_use]
    pub fn members(&self) -> Vec<Replica> {
        self.inner.members.borrow().clone()
    }

    /// Whether the voters are being changed, as far as this replica knows.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        let raft = self.raft();
        let server = raft.server_metrics();
        let server = server.borrow_watched();
        let is_joint = server.membership_config.membership().get_joint_config().len() > 1;
        is_joint || server.membership_config != server.committed_membership_config
    }

    /// Sets the order of leader preference. Doesn't change the membership.
    pub fn set_placement(&self, placement: &[Replica]) {
        let mut known = self.inner.placement.write();
        if *known != placement {
            placement.clone_into(&mut known);
            drop(known);
            // An unfinished change under an earlier leadership may have left these replicas throttled.
            self.inner.peers.throttle().remove(&placement.iter().map(|placed| placed.id.get()).collect());
            self.refresh_leadership();
        }
    }

    /// Takes the next step towards the `target` membership. New replicas join as learners and catch up. Then one
    /// joint-consensus change swaps the voters. A leader that is being removed transfers its leadership first. Safe to
    /// repeat, also on the next leader.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn change_replicas(&self, target: &[Replica], incoming: Option<Incoming>) -> Result<Change, ChangeError> {
        let wanted: BTreeSet<u64> = target.iter().map(|replica| replica.id.get()).collect();
        let MembershipStatus { membership, committed, lag, has_older_entries } = self.membership_status()?;
        let members: BTreeMap<u64, Member> = membership.nodes().map(|(id, member)| (*id, *member)).collect();
        let voters = membership.get_joint_config();
        if voters.len() == 1 && voters[0] == wanted && members.len() == wanted.len() {
            self.inner.peers.throttle().remove(&wanted);
            return Ok(if committed { Change::Done } else { Change::UnderWay });
        }

        // New replicas join as learners.
        let missing: BTreeMap<u64, Member> = target
            .iter()
            .filter(|replica| !members.contains_key(&replica.id.get()))
            .map(|replica| (replica.id.get(), Member { node: replica.node.get() }))
            .collect();
        if !missing.is_empty() {
            return self.change_membership(ChangeMembers::AddNodes(missing), true).await;
        }

        // The learners catch up at a limited rate.
        let votes = |id: &u64| voters.iter().any(|config| config.contains(id));
        let is_returning = |id: &u64| incoming == Some(Incoming::Returning(ReplicaId::new(*id)));
        let joining: BTreeSet<u64> = wanted.iter().copied().filter(|id| !votes(id) && !is_returning(id)).collect();
        let entries = joining.iter().map(|id| lag.get(id).copied().unwrap_or(u64::MAX)).max().unwrap_or_default();
        // A learner that is stuck before an unreadable entry has a small lag in a quiet group, but must not vote.
        if entries > CAUGHT_UP_ENTRIES || !joining.is_subset(&has_older_entries) {
            self.inner.peers.throttle().add(&joining, self.status().last_log_index);
            return Ok(Change::CatchingUp { entries });
        }

        // The new voters must be able to form a majority at once.
        if !self.can_form_majority(&wanted, &joining, &lag) {
            return Err(ChangeError::NoMajority);
        }
        self.inner.peers.throttle().remove(&wanted);

        if !wanted.contains(&self.inner.replica.get()) {
            return self.leave_as_leader(target, &membership, &lag).await;
        }
        if voters.len() > 1 || voters[0] != wanted {
            // A replaced voter stays as a learner, so that its node still hears from the leader during the next step.
            let retain = matches!(incoming, Some(Incoming::New(_)));
            return self.change_membership(ChangeMembers::ReplaceAllVoters(wanted), retain).await;
        }
        if matches!(incoming, Some(Incoming::New(new)) if !has_older_entries.contains(&new.get())) {
            return Ok(Change::UnderWay);
        }
        let left_over = members.into_keys().filter(|id| !wanted.contains(id)).collect();
        self.change_membership(ChangeMembers::RemoveNodes(left_over), false).await
    }

    /// Passes on the leadership of a replica that isn't in `target`. Its successor continues the change.
    async fn leave_as_leader(
        &self,
        target: &[Replica],
        membership: &Membership,
        lag: &BTreeMap<u64, u64>,
    ) -> Result<Change, ChangeError> {
        let votes = |replica: &Replica| membership.voter_ids().any(|id| id == replica.id.get());
        let successors = target.iter().filter(|replica| votes(replica) && self.can_take_over(replica.id));
        let successor = successors.min_by_key(|replica| lag.get(&replica.id.get()).copied().unwrap_or(u64::MAX));
        if let Some(successor) = successor {
            self.transfer_leader(Some(successor.id)).await?;
            return Ok(Change::UnderWay);
        }

        // No target replica can take over yet. Make them voters first, and transfer in a later step.
        let both = target.iter().map(|replica| replica.id.get()).chain([self.inner.replica.get()]).collect();
        self.change_membership(ChangeMembers::ReplaceAllVoters(both), false).await
    }

    /// Whether a majority of the `wanted` voters, and all `joining` ones, are reachable and have caught up. `lag` has
    /// the number of committed entries that each member lacks.
    fn can_form_majority(&self, wanted: &BTreeSet<u64>, joining: &BTreeSet<u64>, lag: &BTreeMap<u64, u64>) -> bool {
        let me = self.inner.replica.get();
        let is_ready = |id: &u64| {
            let has_log = lag.get(id).is_some_and(|entries| *entries <= CAUGHT_UP_ENTRIES);
            *id == me || (has_log && self.is_reachable(ReplicaId::new(*id)))
        };
        let ready = wanted.iter().filter(|id| is_ready(id)).count();
        ready * 2 > wanted.len() && joining.iter().all(is_ready)
    }

    async fn change_membership(&self, change: ChangeMembers<u64, Member>, retain: bool) -> Result<Change, ChangeError> {
        {
            // Renew the lease as for any write, because idle groups send no heartbeats.
            let mut refused_until = self.inner.submit_lock.lock().await;
            self.renew_lease(&mut refused_until).await;
        }
        match tokio::time::timeout(CHANGE_TIMEOUT, self.raft().change_membership(change, retain)).await {
            Ok(Ok(_)) => Ok(Change::UnderWay),
            Ok(Err(error)) => Err(ChangeError::Refused(error.to_string())),
            Err(_) => Err(ChangeError::Timeout(CHANGE_TIMEOUT)),
        }
    }

    /// The leader's current view of the membership and of each member's lag.
    fn membership_status(&self) -> Result<MembershipStatus, ChangeError> {
        let raft = self.raft();
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref().ok_or(ChangeError::NotLeader)?;
        let end = self.recent_end(metrics.cluster_committed.as_ref().map_or(0, |id| id.index + 1));
        // A member that never responded has no entry, because its lag is unknown.
        let lag =
            replication.iter().filter_map(|(id, matched)| Some((*id, end.saturating_sub(matched.as_ref()?.index + 1))));

        let changed_at = metrics.membership_config.log_id().as_ref().map(|id| id.index);
        let has_older_entries =
            replication.iter().filter(|(_, matched)| matched.as_ref().map(|id| id.index) >= changed_at);
        Ok(MembershipStatus {
            membership: metrics.membership_config.membership().clone(),
            committed: metrics.membership_config == metrics.committed_membership_config,
            lag: lag.collect(),
            has_older_entries: has_older_entries.map(|(id, _)| *id).collect(),
        })
    }

    /// The end of the committed log as it was at most [`CAUGHT_UP_TIME`] ago. `end` is the current one.
    fn recent_end(&self, end: u64) -> u64 {
        let mut earlier = self.inner.earlier_end.lock();
        earlier.take_if(|(at, _)| at.elapsed() > CAUGHT_UP_TIME);
        earlier.get_or_insert((Instant::now(), end)).1
    }

    /// The node of a replica, whether it votes or not.
    pub(super) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        let raft = self.raft();
        let server = raft.server_metrics();
        let member = server.borrow_watched().membership_config.membership().get_node(&replica.get()).copied();
        let placed = || self.placement().into_iter().find(|placed| placed.id == replica).map(|placed| placed.node);
        member.map(|member| NodeId::new(member.node)).or_else(placed)
    }

    /// The voters of a membership in placement order. Before initialization, the placement itself.
    pub(super) fn in_order(&self, membership: &Membership) -> Vec<Replica> {
        let placement = self.placement();
        let node = |id: u64| membership.get_node(&id).map(|member| NodeId::new(member.node));
        let voters = membership.voter_ids().filter_map(|id| Some(Replica { id: ReplicaId::new(id), node: node(id)? }));
        let mut voters: Vec<Replica> = voters.collect();
        if voters.is_empty() {
            return placement;
        }
        voters.sort_by_key(|voter| placement.iter().position(|placed| placed == voter).unwrap_or(usize::MAX));
        voters
    }

    /// The nodes of a membership's voters. Before initialization, the nodes of the placement.
    pub(super) fn voter_sets_of(&self, membership: &Membership) -> VoterSets {
        if membership.voter_ids().next().is_none() {
            return VoterSets(vec![self.placement().iter().map(|placed| placed.node.get()).collect()]);
        }
        let nodes = |ids: &BTreeSet<u64>| ids.iter().filter_map(|id| Some(membership.get_node(id)?.node)).collect();
        VoterSets(membership.get_joint_config().iter().map(nodes).collect())
    }

    pub(crate) fn placement(&self) -> Vec<Replica> {
        self.inner.placement.read().clone()
    }
}

struct MembershipStatus {
    /// The newest membership, committed or not.
    membership: Membership,
    committed: bool,
    /// Committed entries that each member lacks, apart from the most recent.
    lag: BTreeMap<u64, u64>,
    /// The members that have the whole log up to the entry of the newest membership.
    has_older_entries: BTreeSet<u64>,
}
