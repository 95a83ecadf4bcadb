//! The leader's side of groups that use the protocol of KIP-848. It proposes the changes that heartbeats cause, and
//! removes members whose timers expire. A new leader restarts all timers, so a failover causes no rebalance.

mod timers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quorate_model::coordinator::consumer::{
    Change, ConsumerCommand, ConsumerGroup, Heartbeat, HeartbeatRefused, JOIN_EPOCH, Progress,
};
use quorate_model::coordinator::rebalance::Leaving;
use quorate_model::coordinator::{Coordinator, CoordinatorCommand, CoordinatorReply, Group, GroupRejected};
use quorate_model::{AUDIT_TOPIC, ClusterMap, Reason};
use tokio::time::{Instant, sleep};
use tracing::info;

use self::timers::Timers;
use super::LedCoordinator;
use super::groups::GroupError;
use crate::platform::background::report;
use crate::platform::error::ApiError;

/// How often the timers are checked.
const TICK: Duration = Duration::from_millis(250);

/// The ticks between two searches for groups that have members, but no timers. Those are the groups that an earlier
/// leader has stored, and the groups whose first heartbeat was cancelled.
const TICKS_PER_SEARCH: u32 = 40;

/// The most attempts to serve one heartbeat. An attempt is repeated only if the group has changed under it, which
/// happens when the command of a cancelled heartbeat is applied late.
const ATTEMPTS: usize = 3;

/// Why a heartbeat failed.
#[derive(Debug, thiserror::Error)]
pub enum HeartbeatError {
    /// The node doesn't coordinate the group, the caller may not use it, or a field is invalid.
    #[error("{}", .0.message())]
    Api(ApiError),
    /// The member is fenced, or the group is too large.
    #[error(transparent)]
    Refused(#[from] HeartbeatRefused),
    /// The group has classic members, or its coordinator is full.
    #[error(transparent)]
    Rejected(#[from] GroupRejected),
    /// The caller may not see this topic.
    #[error("the caller has no permission on topic {0}")]
    TopicDenied(String),
    /// The regular expression is invalid or too large.
    #[error("{0}")]
    InvalidRegex(String),
}

impl From<ApiError> for HeartbeatError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

/// The state of these groups that is only in the leader's memory, by group id.
#[derive(Default)]
pub(crate) struct SoftState(Mutex<BTreeMap<String, Arc<SoftGroup>>>);

#[derive(Default)]
struct SoftGroup {
    /// Locked from the decision about a change until that change is applied, so that each decision sees the previous
    /// change.
    turn: tokio::sync::Mutex<()>,
    timers: Mutex<Timers>,
}

impl SoftState {
    fn group(&self, id: &str) -> Arc<SoftGroup> {
        Arc::clone(self.0.lock().entry(id.to_owned()).or_default())
    }

    /// The version of the cluster map with which a member's last heartbeat was served.
    pub(crate) fn map_version_of(&self, group: &str, member: &str) -> Option<u64> {
        let soft = self.0.lock().get(group).cloned()?;
        soft.timers.lock().map_version_of(member)
    }
}

/// Returns a copy of a group that uses this protocol, or an empty group if there is none with the id.
pub(crate) fn group_in(coordinator: &Coordinator, id: &str) -> ConsumerGroup {
    coordinator.groups().get(id).and_then(Group::consumer).cloned().unwrap_or_default()
}

impl LedCoordinator {
    /// Serves a heartbeat. The caller must have passed a read barrier, and must have matched the member's regular
    /// expression against the topics of the map `matched_in`.
    pub(crate) async fn consumer_heartbeat(
        &self,
        id: &str,
        beat: &Heartbeat,
        matched_in: &ClusterMap,
    ) -> Result<Progress, HeartbeatError> {
        let soft = self.consumer.group(id);
        let _turn = soft.turn.lock().await;
        for _ in 0..ATTEMPTS {
            let group = self.look(|it| group_in(it, id));
            let map = self.cluster.map.current();
            let find = |name: &str| {
                let topic = map.topic(name).filter(|it| !it.name.is_of_system() || name == AUDIT_TOPIC)?;
                Some((topic.id, topic.partition_count()))
            };
            let (mut progress, change) = group.heartbeat(beat, map.version, find)?;
            if let Some(change) = change {
                match self.change_consumers(id, change).await? {
                    Err(GroupRejected::Outdated) => continue,
                    applied => applied?,
                }
            }
            if beat.epoch >= JOIN_EPOCH {
                let group = self.look(|it| group_in(it, id));
                let mut timers = soft.timers.lock();
                timers.heard(&beat.member_id, matched_in.version, Instant::now());
                // A response may be lost, so the assignment is sent until the member reports that it owns it.
                let member =
                    group.member(&beat.member_id).filter(|it| !timers.owns(beat, &it.assigned, Instant::now()));
                progress.assigned = progress.assigned.or_else(|| Some(member?.assigned.clone()));
            }
            return Ok(progress);
        }
        Err(ApiError::new(Reason::Overloaded, format!("group {id:?} keeps changing")).into())
    }

    /// Removes the members that a LeaveGroup request names, and returns the outcome for each.
    pub(crate) async fn remove_consumers(
        &self,
        id: &str,
        leaving: &[Leaving],
    ) -> Result<Vec<Result<(), GroupRejected>>, GroupError> {
        let soft = self.consumer.group(id);
        let _turn = soft.turn.lock().await;
        let group = self.read(|it| group_in(it, id)).await?;

        let found = Vec::from_iter(leaving.iter().map(|member| group.find_leaving(member)));
        let change = group.remove(found.iter().flatten().copied());
        if let Some(change) = change {
            self.change_consumers(id, change).await??;
            info!(group = ?id, count = found.iter().flatten().count(), "a client removed members of a consumer group");
        }

        Ok(found.into_iter().map(|member| member.map(|_| ())).collect())
    }

    async fn change_consumers(&self, id: &str, change: Change) -> Result<Result<(), GroupRejected>, ApiError> {
        let command = ConsumerCommand::Change { group: id.to_owned(), change };
        match self.propose(CoordinatorCommand::Consumer(command)).await? {
            CoordinatorReply::Consumer(reply) => Ok(reply),
            _ => Err(ApiError::unexpected_reply()),
        }
    }
}

/// Removes the members whose timers expire.
pub(super) async fn run(led: &Arc<LedCoordinator>) {
    loop {
        led.look(|coordinator| {
            let active = coordinator.groups().iter().filter(|(_, it)| it.consumer().is_some_and(|it| !it.is_empty()));
            active.for_each(|(id, _)| _ = led.consumer.group(id));
        });
        for _ in 0..TICKS_PER_SEARCH {
            let groups = led.consumer.0.lock().clone();
            join_all(groups.iter().map(|(id, soft)| expire(led, id, soft))).await;
            drop(groups);
            led.consumer.0.lock().retain(|_, soft| Arc::strong_count(soft) > 1 || !soft.timers.lock().is_empty());
            sleep(TICK).await;
        }
    }
}

async fn expire(led: &LedCoordinator, id: &str, soft: &SoftGroup) {
    let find_expired = || {
        let group = led.look(|it| group_in(it, id));
        (soft.timers.lock().expired(&group, Instant::now()), group)
    };
    if find_expired().0.is_empty() {
        return;
    }
    let _turn = soft.turn.lock().await;
    let (expired, group) = find_expired();
    let Some(change) = group.remove(expired.iter().map(|(member, _)| member.as_str())) else { return };
    let result = led.change_consumers(id, change).await;
    report(format_args!("the members in {}", led.partition.label()), &result);
    if let Ok(Ok(())) = result {
        for (member, timeout) in &expired {
            info!(group = id, member, timeout, "removed a member of a consumer group");
        }
    }
}
