//! Finds coordinators, serves the members of Kafka's classic groups, and lists and deletes groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_model::access::Permission;
use quorate_model::coordinator::rebalance::{
    Answer, Join, Leaving, NAME_BYTES_MAX, PROTOCOLS_MAX, SESSION_TIMEOUTS_MS, SyncRequest, Synced,
};
use quorate_model::coordinator::{
    CONSUMER_PROTOCOL_TYPE, Committer, GROUP_ID_BYTES_MAX, Group, GroupCommand, GroupRejected, Membership, partition_of,
};
use quorate_model::{NodeId, NodeInfo, Reason};

use crate::features::kafka::engine::coordinator::groups::{
    CoordinatorKind, DescribedGroup, GroupError, JoinOutcome, ListedGroup,
};
use crate::features::kafka::engine::coordinator::{GroupKind, LedCoordinator, share_groups};
use crate::platform::error::ApiError;
use crate::routing::router::LEADER_POLL;
use crate::session::{Admission, Session};

/// A member's client id is cut to this many characters.
const CLIENT_ID_CHARS_MAX: usize = 255;

/// The bytes of a group's assignments that don't count towards the caller's limit in the coordinator. So a small group
/// can still rebalance after its caller has reached that limit.
const ASSIGNMENTS_UNCOUNTED_BYTES: usize = 64 << 10;

impl Session {
    /// The node that coordinates a group or a transactional id. Waits briefly for an election.
    ///
    /// # Errors
    /// If the id is too long, the caller may not see it, or its partition has no leader.
    pub async fn find_coordinator(&self, kind: CoordinatorKind, id: &str) -> Result<(NodeId, NodeInfo), ApiError> {
        let permission = match kind {
            CoordinatorKind::Group => Permission::SubscriptionsGet,
            CoordinatorKind::Transaction => Permission::TopicsGet,
        };
        check_at_most("length of the id", id.len(), GROUP_ID_BYTES_MAX)?;
        let admission = Admission { while_draining: true, exempt: true, ..Admission::default() };
        self.fork().enter(admission, &|needs| needs.on(permission, id)).await?;
        let partition = self.broker.kafka.coordinators.partition(id, self.deadline).await?;
        let deadline = self.deadline.for_election();
        loop {
            let leader = self.known_leader(partition.group).filter(|_| self.cluster.has_working_leader(&partition));
            let found = leader.and_then(|(node, _)| Some((node, self.cluster.map.current().nodes.get(&node)?.clone())));
            match found {
                Some(found) => return Ok(found),
                None if deadline.remaining() <= LEADER_POLL => return Err(ApiError::no_leader(&partition.label())),
                None => tokio::time::sleep(LEADER_POLL).await,
            }
        }
    }

    /// Admits a request of a group's member, and returns the group's coordinator if it is on this node. No quota
    /// refuses the request, because a member without heartbeats would lose its partitions.
    pub(super) async fn group_coordinator(&self, group: &str) -> Result<Arc<LedCoordinator>, ApiError> {
        if check_group_id(group).is_err() {
            let expected = format!("1 to {GROUP_ID_BYTES_MAX} bytes");
            return Err(ApiError::invalid(Reason::InvalidArgument, "length of the group id", &group.len(), &expected));
        }
        self.coordinator_for(Permission::SubscriptionsConsume, group).await
    }

    /// Like [`Session::group_coordinator`], but it requires the given permission on the group.
    pub(super) async fn coordinator_with(
        &self,
        permission: Permission,
        group: &str,
    ) -> Result<Arc<LedCoordinator>, GroupError> {
        check_group_id(group)?;
        Ok(self.coordinator_for(permission, group).await?)
    }

    pub(super) async fn coordinator_for(
        &self,
        permission: Permission,
        group: &str,
    ) -> Result<Arc<LedCoordinator>, ApiError> {
        let admission = Admission { exempt: true, ..Admission::default() };
        // A request may name many groups, so each group is admitted in a fork of the session.
        self.fork().enter(admission, &|needs| needs.on(permission, group)).await?;
        self.broker.kafka.coordinators.local(group, self.deadline).await
    }

    /// Joins a classic group. Waits until the rebalance is complete, whatever the session's deadline.
    ///
    /// # Errors
    /// If the request exceeds a limit, the group rejects it, or this node is not its coordinator.
    pub async fn join_group(&self, group: &str, mut join: Join) -> Result<JoinOutcome, GroupError> {
        let led = self.coordinator_with(Permission::SubscriptionsConsume, group).await?;
        let member = &mut join.member;
        if !SESSION_TIMEOUTS_MS.contains(&member.session_timeout_ms) {
            return Err(GroupError::InvalidSessionTimeout);
        }
        let names = member.protocols.iter().map(|it| &it.name).chain(&member.instance_id).chain([&join.protocol_type]);
        let longest = names.map(String::len).max().unwrap_or(0);
        check_at_most("length of an instance id, protocol type or protocol name", longest, NAME_BYTES_MAX)?;
        check_at_most("number of protocols", member.protocols.len(), PROTOCOLS_MAX)?;
        member.client_id = member.client_id.chars().take(CLIENT_ID_CHARS_MAX).collect();
        led.check_caller_limit(&self.caller, |state| {
            let stored =
                state.groups().get(group).and_then(Group::classic).and_then(|it| it.members.get(&join.member_id));
            member.bytes(&join.member_id).saturating_sub(stored.map_or(0, |it| it.bytes(&join.member_id)))
        })?;
        match led.join_classic(group, join).await? {
            Answer::Joined(joined) => Ok(JoinOutcome::Joined(joined)),
            Answer::IdRequired(id) => Ok(JoinOutcome::IdRequired(id)),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns a member's assignment. Waits until the group's leader has sent it, whatever the session's deadline.
    ///
    /// # Errors
    /// If the group rejects the request, or this node is not its coordinator.
    pub async fn sync_group(&self, group: &str, request: SyncRequest) -> Result<Synced, GroupError> {
        let led = self.coordinator_with(Permission::SubscriptionsConsume, group).await?;
        if !led.classic.has_members(group) {
            return Err(GroupRejected::UnknownMember.into());
        }
        let assigned: usize = request.assignments.iter().map(|(_, assignment)| assignment.len()).sum();
        led.check_caller_limit(&self.caller, |_| assigned.saturating_sub(ASSIGNMENTS_UNCOUNTED_BYTES))?;
        match led.ask_classic(group, |group, now_ms, ticket| group.sync(now_ms, ticket, request)).await? {
            Answer::Synced(synced) => Ok(synced),
            other => Err(unexpected(&other)),
        }
    }

    /// Serves the heartbeat of a classic group's member, which restarts its session timeout.
    ///
    /// # Errors
    /// If the member must join again, or this node is not the group's coordinator.
    pub async fn group_heartbeat(&self, group: &str, by: &Committer) -> Result<(), GroupError> {
        let led = self.coordinator_with(Permission::SubscriptionsConsume, group).await?;
        Ok(led.classic.heartbeat(group, by)?)
    }

    /// Removes members from a consumer group, and returns the outcome for each.
    ///
    /// # Errors
    /// If the caller may not use the group, or this node is not its coordinator.
    pub async fn leave_group(
        &self,
        group: &str,
        members: &[Leaving],
    ) -> Result<Vec<Result<(), GroupRejected>>, GroupError> {
        let led = self.coordinator_with(Permission::SubscriptionsConsume, group).await?;
        check_at_most("number of members", members.len(), quorate_model::coordinator::rebalance::MEMBERS_MAX)?;
        let left = led.ask_classic(group, |group, now_ms, ticket| group.leave(now_ms, ticket, members));
        match self.answered(left).await {
            Ok(Answer::Left(outcomes)) => Ok(outcomes),
            Ok(other) => Err(unexpected(&other)),
            // The group uses the protocol of KIP-848. Kafka's tools remove the members of such a group with this
            // request too.
            Err(GroupError::Rejected(GroupRejected::OtherProtocol)) => {
                self.answered(led.remove_consumers(group, members)).await
            }
            Err(error) => Err(error),
        }
    }

    /// Describes a classic group; `None` if there is none with this id.
    ///
    /// # Errors
    /// If the caller may not see the group, or this node is not its coordinator.
    pub async fn describe_classic_group(&self, group: &str) -> Result<Option<DescribedGroup>, GroupError> {
        let led = self.coordinator_with(Permission::SubscriptionsGet, group).await?;
        let stored = led.read(|coordinator| coordinator.groups().get(group).and_then(Group::classic).cloned()).await?;
        let running = led.classic.look(group, |running| {
            running.has_members().then(|| DescribedGroup { state: running.state_name(), group: running.view() })
        });
        Ok(running
            .flatten()
            .or(stored.map(|stored| DescribedGroup { state: led.classic_state(group, &stored), group: stored })))
    }

    /// Lists the groups of all types that this node coordinates, and that the caller may see.
    ///
    /// # Errors
    /// If the node drains, or loses one of its coordinators during the call.
    pub async fn list_local_groups(&self) -> Result<Vec<ListedGroup>, ApiError> {
        self.require(&|_| {}).await?;
        let coordinators = &self.broker.kafka.coordinators;
        let map = self.cluster.map.current();
        let mut groups = BTreeMap::new();
        let mut add = |id: &str, group_type, protocol_type: &str, state| {
            let listed = ListedGroup { id: id.to_owned(), group_type, protocol_type: protocol_type.to_owned(), state };
            groups.insert(id.to_owned(), listed);
        };
        for partition in coordinators.partitions() {
            if coordinators.led_replica(&partition).is_none() {
                continue;
            }
            let led = coordinators.local_partition(&partition, self.deadline).await?;
            led.read(|coordinator| {
                for (id, group) in coordinator.groups().iter() {
                    match &group.membership {
                        Membership::Classic(group) => add(id, "classic", &group.protocol_type, "Empty"),
                        Membership::Consumer(group) => add(id, "consumer", CONSUMER_PROTOCOL_TYPE, group.state_name()),
                    }
                }
            })
            .await?;
            led.classic.each(|id, group| add(id, "classic", group.protocol_type(), group.state_name()));
            let stored =
                map.share_groups().iter().filter(|(id, it)| it.exists() && partition_of(id) == partition.id.index);
            stored.for_each(|(id, _)| add(id, "share", "share", share_groups::state_name(false)));
            led.share_groups.ids().iter().for_each(|id| add(id, "share", "share", share_groups::state_name(true)));
        }
        Ok(groups.into_values().filter(|group| self.may(Permission::SubscriptionsGet, &group.id)).collect())
    }

    /// Deletes a group that this node coordinates, with its offsets. For a share group, this deletes its subscriptions.
    ///
    /// # Errors
    /// If the group doesn't exist or has members, the caller may not delete it, or this node is not its coordinator.
    pub async fn delete_local_group(&self, group: &str) -> Result<(), GroupError> {
        let led = self.coordinator_with(Permission::SubscriptionsDelete, group).await?;
        // If groups of both kinds have the id, the consumer group goes first, because its deletion loses no job.
        if led.has_group(group, GroupKind::Share) && !led.has_group(group, GroupKind::Consumer) {
            return Box::pin(self.delete_share_group(&led, group)).await;
        }
        let is_empty = led.read(|coordinator| coordinator.groups().get(group).map(Group::is_empty)).await?;
        if is_empty == Some(false) || led.classic.has_members(group) {
            return Err(GroupRejected::NotEmpty.into());
        }
        is_empty.ok_or(GroupRejected::NotFound)?;
        self.audit("group.delete", group, String::new(), self.deadline).await?;
        self.answered(led.change_group(GroupCommand::Delete { group: group.to_owned(), with_offsets: true })).await
    }

    /// Waits for the outcome of a change until the session's deadline.
    pub(super) async fn answered<T>(
        &self,
        outcome: impl Future<Output = Result<T, GroupError>>,
    ) -> Result<T, GroupError> {
        let late = |_| ApiError::unanswered(quorate_model::Executed::Maybe);
        self.deadline.limit(outcome).await.map_err(late)?
    }
}

fn check_group_id(group: &str) -> Result<(), GroupError> {
    if (1..=GROUP_ID_BYTES_MAX).contains(&group.len()) { Ok(()) } else { Err(GroupError::InvalidGroupId) }
}

fn check_at_most(field: &str, value: usize, limit: usize) -> Result<(), ApiError> {
    if value > limit {
        return Err(ApiError::invalid(Reason::InvalidArgument, field, &value, &format!("at most {limit}")));
    }
    Ok(())
}

fn unexpected(answer: &Answer) -> GroupError {
    ApiError::internal(format!("unexpected answer from a group: {answer:?}")).into()
}
