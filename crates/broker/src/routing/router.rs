//! Sends a command to its Raft group's leader. If another node leads, the command is forwarded there, and no further.

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::{BacklogLimit, Overload, PendingReply, ProposeError, RaftGroup, RaftGroups};
use quorate_model::level::command_level;
use quorate_model::partition::jobs::BeginRecorded;
use quorate_model::{ClusterMap, GroupId, NodeId, Offset, PartitionCommand, Replica, Reply, SubscriptionId};
use tonic::metadata::MetadataMap;

use super::leaders::{KnownLeader, LeaderCache, known};
use super::map::MapView;
use crate::platform::deadline::Deadline;
use crate::platform::partition::Partition;

/// How long a forwardable request waits for an election. Retrying is safe, as nothing was executed yet, and most
/// elections are short. It is below the clients' timeout per attempt (5 s), so that they receive the reason.
pub(crate) const LEADER_WAIT: Duration = Duration::from_secs(4);

/// The wait for an election ends early by a fifth of the request's remaining time, but by no more than this, so that
/// the caller learns in time that there is no leader.
const REFUSAL_MARGIN_MAX: Duration = Duration::from_millis(500);

impl Deadline {
    /// The time at which a request with this deadline stops waiting for an election. It is early enough that even a
    /// distant or busy caller gets the reason before its own timeout.
    pub(crate) fn for_election(self) -> Self {
        let remaining = self.remaining();
        self.within(LEADER_WAIT.min(remaining - (remaining / 5).min(REFUSAL_MARGIN_MAX)))
    }
}

/// Pause between checks for a leader.
pub(crate) const LEADER_POLL: Duration = Duration::from_millis(25);

/// How a request is handled if another node leads its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Routing {
    /// Forward the request, at most once.
    Forward,
    /// Return the leader's address; the caller connects to it directly.
    Direct,
}

impl Routing {
    /// From the metadata `quorate-routing: direct`; anything else means forwarding.
    pub(crate) fn of(metadata: &MetadataMap) -> Self {
        match metadata.get("quorate-routing").map(tonic::metadata::MetadataValue::as_bytes) {
            Some(b"direct") => Self::Direct,
            _ => Self::Forward,
        }
    }
}

/// A group and where its replicas are, as the cluster map has it.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) group: GroupId,
    pub(crate) replicas: &'a [Replica],
}

/// Why a command got no reply.
#[derive(Clone, Debug)]
pub(crate) enum RouteError {
    /// Not executed: another replica leads, or none is known to.
    NotLeader(Option<KnownLeader>),
    /// Not executed: the leader's node has reached a limit on requests in flight.
    Overloaded(Overload),
    /// Not executed: some nodes of the cluster don't know the command, which came with feature level `level`.
    NotYetSupported { level: u32 },
    /// Not executed: the disk of this node, which holds a replica, is nearly full. With `backlog`, only
    /// partitions with such a backlog are refused.
    DiskFull { node: NodeId, backlog: Option<BacklogLimit> },
    /// Not executed: the partition is a queue, and has reached this limit.
    QueueFull(Overload),
    /// It may or may not have been executed.
    Unknown(String),
}

/// Where to send a request for a group's leader.
pub(crate) enum NextHop {
    /// This node leads.
    Local(RaftGroup),
    /// Another node leads, or is the likeliest to know who does.
    Remote(KnownLeader),
}

/// Finds leaders, from this node's replicas and from the reports of other nodes.
#[derive(Clone)]
pub(crate) struct Router {
    node: NodeId,
    groups: RaftGroups,
    leaders: LeaderCache,
    map: MapView,
}

impl Router {
    pub(crate) fn new(node: NodeId, groups: RaftGroups, leaders: LeaderCache, map: MapView) -> Self {
        Self { node, groups, leaders, map }
    }

    pub(crate) fn groups(&self) -> &RaftGroups {
        &self.groups
    }

    /// Builds the command that starts a subscription in a partition, in a form that all nodes support.
    pub(crate) fn begin_subscription(
        &self,
        map: &ClusterMap,
        subscription: SubscriptionId,
        start: Offset,
    ) -> PartitionCommand {
        let info = map.subscription_by_id(subscription);
        if let Some(info) = info.filter(|info| map.cleanup(info.topic).is_queue) {
            let takes_unhandled = map.takes_unhandled(info).then(Vec::new);
            return PartitionCommand::BeginRecorded(BeginRecorded { subscription, start, takes_unhandled });
        }
        PartitionCommand::BeginSubscription { subscription, start, counts_removed: true }
    }

    pub(crate) fn leaders(&self) -> &LeaderCache {
        &self.leaders
    }

    /// The leader of a group as far as it is known; never a guess.
    pub(crate) fn leader(&self, group: GroupId) -> Option<KnownLeader> {
        match self.groups.get(group) {
            Some(local) => known(&local.leadership()),
            None => self.leaders.of(group),
        }
    }

    /// Returns the next hop to the leader. If none is known, guesses a replica, a different one for each `attempt`.
    /// `None` while the local replica knows no leader.
    pub(crate) fn route(&self, target: Target<'_>, attempt: usize) -> Option<NextHop> {
        if let Some(local) = self.groups.get(target.group) {
            let leadership = local.leadership();
            if leadership.is_self {
                return Some(NextHop::Local(local));
            }
            return known(&leadership).filter(|leader| leader.node != self.node).map(NextHop::Remote);
        }
        if let Some(leader) = self.leaders.of(target.group).filter(|leader| leader.node != self.node) {
            return Some(NextHop::Remote(leader));
        }
        let others: Vec<&Replica> = target.replicas.iter().filter(|replica| replica.node != self.node).collect();
        let guess = others.get(attempt.checked_rem(others.len())?)?;
        Some(NextHop::Remote(KnownLeader { replica: guess.id, node: guess.node, term: 0 }))
    }

    /// Enqueues a command at the leader, in call order. The returned future resolves once the command is committed and
    /// applied.
    pub(crate) async fn submit(
        &self,
        target: Target<'_>,
        command: Bytes,
        routing: Routing,
        deadline: Deadline,
    ) -> Result<PendingReply, RouteError> {
        self.submit_attempt(target, command, routing, 0, deadline).await
    }

    /// Waits for the reply to a submitted command.
    pub(crate) async fn outcome(&self, group: GroupId, pending: PendingReply) -> Result<Reply, RouteError> {
        pending.await.map_err(|error| self.refused(group, error))
    }

    /// Submits and awaits the reply. If forwarding is allowed, waits for an election to end.
    pub(crate) async fn execute(
        &self,
        target: Target<'_>,
        command: Bytes,
        routing: Routing,
        deadline: Deadline,
    ) -> Result<Reply, RouteError> {
        let leader_by = deadline.for_election();
        let mut attempt = 0;
        loop {
            let submitted = self.submit_attempt(target, command.clone(), routing, attempt, deadline).await;
            let refused = match submitted {
                Ok(pending) => match deadline.limit(self.outcome(target.group, pending)).await {
                    Ok(Ok(reply)) => return Ok(reply),
                    Ok(Err(refused)) => refused,
                    Err(_) => return Err(RouteError::Unknown("no reply before the deadline".to_owned())),
                },
                Err(refused) => refused,
            };
            match refused {
                RouteError::NotLeader(_) if routing == Routing::Forward && leader_by.remaining() > LEADER_POLL => {}
                _ => return Err(refused),
            }
            attempt += 1;
            tokio::time::sleep(LEADER_POLL).await;
        }
    }

    async fn submit_attempt(
        &self,
        target: Target<'_>,
        command: Bytes,
        routing: Routing,
        attempt: usize,
        deadline: Deadline,
    ) -> Result<PendingReply, RouteError> {
        // The caller may have chosen the command by a cluster map whose feature level the Raft groups haven't been told
        // yet.
        if command_level(&command) > self.groups.level() {
            self.groups.raise_level(self.map.current().writable_level());
        }
        let submitted = match self.route(target, attempt) {
            None => return Err(RouteError::NotLeader(None)),
            Some(NextHop::Local(group)) => match self.check_write_queue(target.group) {
                Ok(()) => group.submit(command).await,
                Err(overload) => Err(ProposeError::Overloaded(overload)),
            },
            Some(NextHop::Remote(leader)) if routing == Routing::Direct => {
                return Err(RouteError::NotLeader(Some(leader)));
            }
            Some(NextHop::Remote(leader)) => {
                // Boxed, so that the futures of local writes stay small.
                Box::pin(self.groups.propose_at(leader.as_replica(), target.group, command, deadline.remaining())).await
            }
        };
        submitted.map_err(|error| self.refused(target.group, error))
    }

    /// Refuses appends while the disk's write queue is full. The metadata group is exempt: it is small, and needed to
    /// recover.
    fn check_write_queue(&self, group: GroupId) -> Result<(), Overload> {
        if group == GroupId::METADATA { Ok(()) } else { self.groups.admission().check_write_queue() }
    }

    /// Converts a refusal and updates the leader cache. A refusal that names no leader marks the cached one as stale.
    fn refused(&self, group: GroupId, error: ProposeError) -> RouteError {
        match error {
            ProposeError::NotLeader { leader: Some(Replica { id, node }), term } => {
                let leader = KnownLeader { replica: id, node, term };
                self.leaders.heard(group, leader);
                RouteError::NotLeader(Some(leader))
            }
            ProposeError::NotLeader { leader: None, .. } | ProposeError::Stopped => {
                if self.groups.get(group).is_none() {
                    self.leaders.forget(group);
                }
                RouteError::NotLeader(None)
            }
            ProposeError::Overloaded(overload) => RouteError::Overloaded(overload),
            ProposeError::NotYetSupported { level, .. } => RouteError::NotYetSupported { level },
            ProposeError::DiskFull { node, backlog } => RouteError::DiskFull { node, backlog },
            ProposeError::QueueFull(limit) => RouteError::QueueFull(limit),
            ProposeError::Unknown { why } => RouteError::Unknown(why),
        }
    }
}

impl Partition {
    /// The partition as a target of commands.
    pub(crate) fn target(&self) -> Target<'_> {
        Target { group: self.group, replicas: &self.replicas }
    }
}

#[cfg(test)]
pub(crate) mod tests;
