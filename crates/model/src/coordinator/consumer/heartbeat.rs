//! The leader's decisions: what a heartbeat or an expired timer changes in a group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::assignors::Subscriber;
use super::{
    Assignor, Change, ConsumerGroup, GROUP_BYTES_MAX, JOIN_EPOCH, LEAVE_EPOCH, MEMBERS_MAX, Member, Partitions,
    RESTART_EPOCH, Subscription, Topics,
};
use crate::TopicId;
use crate::coordinator::GroupRejected;
use crate::coordinator::rebalance::Leaving;

/// A member's heartbeat. A field that is `None` is unchanged.
#[derive(Clone, Debug, Default)]
pub struct Heartbeat {
    /// The member.
    pub member_id: String,
    /// The member's epoch, [`JOIN_EPOCH`], [`LEAVE_EPOCH`] or [`RESTART_EPOCH`].
    pub epoch: i32,
    /// The id of a static member.
    pub instance_id: Option<String>,
    /// The client's rack.
    pub rack_id: Option<String>,
    /// The name that the client gives itself.
    pub client_id: String,
    /// The client's address.
    pub client_host: String,
    /// The time without a heartbeat after which the member is removed. The node's settings decide it.
    pub session_timeout_ms: u32,
    /// The time that the member has to revoke partitions.
    pub rebalance_timeout_ms: Option<u32>,
    /// The topics that the member subscribes to by name.
    pub names: Option<BTreeSet<String>>,
    /// The regular expression by which the member subscribes to more topics. Empty: none.
    pub regex: Option<String>,
    /// The topics that match that expression. The client doesn't send them: the coordinator's leader fills them in.
    pub matched: Option<BTreeSet<String>>,
    /// The other members whose expressions will be matched against the topics again at their next heartbeats. The
    /// coordinator's leader fills this in. Those with the same expression get this member's new matches at once.
    pub outdated_members: Vec<String>,
    /// The assignor that the member prefers.
    pub assignor: Option<Assignor>,
    /// The partitions that the member consumes now.
    pub owned: Option<Partitions>,
}

/// The answer to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The member's epoch.
    pub epoch: i32,
    /// The partitions that the member may consume. `None`: they haven't changed, and the member already knows them.
    pub assigned: Option<Partitions>,
    /// Whether the member has yet to give up or to receive partitions.
    pub is_reconciling: bool,
}

/// Why a heartbeat is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeartbeatRefused {
    /// The member must join again.
    #[error("the group has no such member; its session or its time to revoke partitions may have expired")]
    UnknownMember,
    /// The member must give up its partitions and join again.
    #[error("the member's epoch is {current}, not {sent}")]
    FencedEpoch {
        /// The epoch in the heartbeat.
        sent: i32,
        /// The member's epoch.
        current: i32,
    },
    /// Another member has replaced this one.
    #[error("another member has this instance id")]
    FencedInstance,
    /// The static member that a new one would replace is still there.
    #[error("another member has this instance id, and has neither left nor timed out")]
    UnreleasedInstance,
    /// The group has [`MEMBERS_MAX`] members.
    #[error("the group has {MEMBERS_MAX} members, which is the limit")]
    TooManyMembers,
    /// The group would exceed [`GROUP_BYTES_MAX`].
    #[error("the group's subscriptions and assignments would take {0} bytes, the limit is {GROUP_BYTES_MAX}")]
    TooLarge(usize),
}

impl Heartbeat {
    /// Whether the heartbeat has all fields. Clients send such a heartbeat after an error or a lost response.
    fn is_complete(&self) -> bool {
        self.rebalance_timeout_ms.is_some() && (self.names.is_some() || self.regex.is_some()) && self.owned.is_some()
    }

    /// Updates a member with those fields that the heartbeat contains.
    fn update(&self, member: &mut Member) {
        fn set<T: Clone>(field: &mut T, value: Option<&T>) {
            if let Some(value) = value {
                field.clone_from(value);
            }
        }
        member.client_id.clone_from(&self.client_id);
        member.client_host.clone_from(&self.client_host);
        member.session_timeout_ms = self.session_timeout_ms;
        member.rack_id = self.rack_id.clone().or(member.rack_id.take());
        set(&mut member.rebalance_timeout_ms, self.rebalance_timeout_ms.as_ref());
        let subscription = &mut member.subscription;
        if self.epoch == JOIN_EPOCH {
            *subscription = Subscription::default();
        }
        set(&mut subscription.names, self.names.as_ref());
        set(&mut subscription.regex, self.regex.as_ref());
        set(&mut subscription.matched, self.matched.as_ref());
        subscription.assignor = self.assignor.or(subscription.assignor);
    }
}

impl ConsumerGroup {
    /// Decides on a heartbeat. The answer is valid once the change, if there is one, is applied. `find` returns the id
    /// and the number of partitions of a topic in the cluster map of version `map_version`.
    ///
    /// # Errors
    /// If the member is fenced, or the group would be too large.
    pub fn heartbeat(
        &self,
        beat: &Heartbeat,
        map_version: u64,
        find: impl Fn(&str) -> Option<(TopicId, u32)>,
    ) -> Result<(Progress, Option<Change>), HeartbeatRefused> {
        let known = self.identify(beat)?;
        if beat.epoch < JOIN_EPOCH {
            let left = Progress { epoch: beat.epoch, assigned: None, is_reconciling: false };
            return Ok((left, self.leave(beat)));
        }

        // Updates the member, and finds out whether the group needs new target assignments.
        let before = known.map(|(_, member)| member);
        let mut member = before.cloned().unwrap_or_default();
        if before.is_none() {
            member.instance_id.clone_from(&beat.instance_id);
        }
        beat.update(&mut member);
        let is_outdated = before.is_none_or(|it| it.subscription != member.subscription)
            || self.topics.iter().any(|(name, topic)| find(name) != Some(*topic))
            || member.subscription.topics().any(|name| !self.topics.contains_key(name) && find(name).is_some());

        let mut next = Self { map_version, ..self.clone() };
        if let Some((replaced, _)) = known.filter(|(id, _)| *id != beat.member_id) {
            Arc::make_mut(&mut next.members).remove(replaced);
        }
        next.put(&beat.member_id, &member);
        if let Some(before) = before.filter(|it| it.subscription.regex == member.subscription.regex) {
            next.share_new_matches(&before.subscription, &member.subscription, &beat.outdated_members);
        }
        if is_outdated {
            next.assign(find);
            member.target = next.member(&beat.member_id).map(|it| it.target.clone()).unwrap_or_default();
        }

        // Moves the member towards its target, without the partitions that other members still own.
        if !member.is_reconciled(next.epoch) {
            let others = next.members().filter(|(id, _)| *id != beat.member_id);
            let taken =
                others.flat_map(|(_, it)| it.owned()).filter(|it| member.target.contains(it)).copied().collect();
            member.reconcile(next.epoch, beat.epoch, beat.owned.as_ref(), &taken);
            next.put(&beat.member_id, &member);
        }

        let change = self.change_to(&next);
        if is_outdated && next.bytes() > GROUP_BYTES_MAX.max(self.bytes()) {
            return Err(HeartbeatRefused::TooLarge(next.bytes()));
        }
        let is_known = before.is_some_and(|it| it.epoch == beat.epoch && it.assigned == member.assigned);
        let is_reconciling = !member.is_reconciled(next.epoch);
        let assigned = (!is_known || beat.is_complete()).then_some(member.assigned);
        Ok((Progress { epoch: member.epoch, assigned, is_reconciling }, change))
    }

    /// Removes members, and gives their partitions to the others. `None` if none of them is in the group.
    pub fn remove<'a>(&self, members: impl IntoIterator<Item = &'a str>) -> Option<Change> {
        let mut next = self.clone();
        members.into_iter().for_each(|id| _ = Arc::make_mut(&mut next.members).remove(id));
        if next.members.len() < self.members.len() {
            next.assign(|name| self.topics.get(name).copied());
        }
        self.change_to(&next)
    }

    /// Returns the id of the member that a LeaveGroup request names. Kafka's tools name a static member only by its
    /// instance id.
    ///
    /// # Errors
    /// If there is no such member, or another member has the instance id.
    pub fn find_leaving(&self, leaving: &Leaving) -> Result<&str, GroupRejected> {
        let found = match &leaving.instance_id {
            Some(_) => self.members().find(|(_, member)| member.instance_id == leaving.instance_id),
            None => self.members().find(|(id, _)| *id == leaving.member_id),
        };

        let (id, _) = found.ok_or(GroupRejected::UnknownMember)?;
        if leaving.member_id.is_empty() || leaving.member_id == id {
            Ok(id)
        } else {
            Err(GroupRejected::FencedInstance)
        }
    }

    /// Finds the member that sent a heartbeat, or the restarted static member that the sender replaces. `None`: the
    /// sender is a new member.
    fn identify(&self, beat: &Heartbeat) -> Result<Option<(&str, &Member)>, HeartbeatRefused> {
        let by_id = self.members.get_key_value(&beat.member_id).map(|(id, member)| (id.as_str(), member.as_ref()));
        let found = match &beat.instance_id {
            Some(_) if by_id.is_none_or(|(_, it)| it.instance_id != beat.instance_id) => {
                let holder = self.members().find(|(_, it)| it.instance_id == beat.instance_id);
                match holder {
                    _ if by_id.is_some() => return Err(HeartbeatRefused::FencedInstance),
                    Some(_) if beat.epoch != JOIN_EPOCH => return Err(HeartbeatRefused::FencedInstance),
                    Some((_, it)) if it.epoch != RESTART_EPOCH => return Err(HeartbeatRefused::UnreleasedInstance),
                    holder => holder,
                }
            }
            _ => by_id,
        };
        match found {
            None if beat.epoch != JOIN_EPOCH => Err(HeartbeatRefused::UnknownMember),
            None if self.members.len() >= MEMBERS_MAX => Err(HeartbeatRefused::TooManyMembers),
            Some((_, it)) if beat.epoch > JOIN_EPOCH && !it.accepts(beat.epoch, beat.owned.as_ref()) => {
                Err(HeartbeatRefused::FencedEpoch { sent: beat.epoch, current: it.epoch })
            }
            found => Ok(found),
        }
    }

    fn leave(&self, beat: &Heartbeat) -> Option<Change> {
        let mut member = self.member(&beat.member_id)?.clone();
        if beat.epoch == LEAVE_EPOCH || member.instance_id.is_none() {
            return self.remove([beat.member_id.as_str()]);
        }
        // A member that has stopped has nothing to revoke, so the others need not wait for its return.
        member.epoch = RESTART_EPOCH;
        member.assigned = Partitions::new();
        member.revoking = Partitions::new();
        let mut next = self.clone();
        next.put(&beat.member_id, &member);
        self.change_to(&next)
    }

    /// When one member's expression matches new topics, also subscribes those of `others` to them that have the same
    /// expression. Otherwise that member would get all partitions of those topics, and would have to give up most of
    /// them moments later.
    fn share_new_matches(&mut self, before: &Subscription, after: &Subscription, others: &[String]) {
        let new = Vec::from_iter(after.matched.difference(&before.matched));
        for id in others.iter().filter(|_| !new.is_empty()) {
            if let Some(mut other) = self.member(id).filter(|it| it.subscription.regex == after.regex).cloned() {
                other.subscription.matched.extend(new.iter().map(|name| (*name).clone()));
                self.put(id, &other);
            }
        }
    }

    /// Adds or replaces a member. Copies nothing if it is unchanged.
    fn put(&mut self, id: &str, member: &Member) {
        if self.member(id) != Some(member) {
            Arc::make_mut(&mut self.members).insert(id.to_owned(), Arc::new(member.clone()));
        }
    }

    /// Begins a new epoch of the group, and computes a new target assignment for each member.
    fn assign(&mut self, find: impl Fn(&str) -> Option<(TopicId, u32)>) {
        let names: BTreeSet<&String> = self.members.values().flat_map(|it| it.subscription.topics()).collect();
        let topics: Topics = names.into_iter().filter_map(|name| Some((name.clone(), find(name)?))).collect();
        let counts: BTreeMap<TopicId, u32> = topics.values().copied().collect();
        // Static members keep their place in this order across restarts, and with that their ranges.
        let mut members: Vec<(&str, &Member)> = self.members().collect();
        members.sort_by_key(|&(id, member)| member.instance_id.as_deref().unwrap_or(id));
        let subscribers: Vec<Subscriber<'_>> = (members.iter())
            .map(|(_, member)| Subscriber {
                topics: member.subscription.topics().filter_map(|name| Some(topics.get(name)?.0)).collect(),
                previous: &member.target,
            })
            .collect();
        let targets = self.assignor().assign(&counts, &subscribers);
        let changed: Vec<(String, Arc<Member>)> = (members.into_iter().zip(targets))
            .filter(|((_, member), target)| member.target != *target)
            .map(|((id, member), target)| (id.to_owned(), Arc::new(Member { target, ..member.clone() })))
            .collect();
        Arc::make_mut(&mut self.members).extend(changed);
        self.epoch = self.epoch.saturating_add(1);
        self.topics = Arc::new(topics);
    }
}
