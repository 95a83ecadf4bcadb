//! The members of share groups. Each member gets all partitions of its topics, so no assignment needs to be replicated.
//! A new coordinator learns the members from their heartbeats (docs/design/kafka-groups.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::TopicId;
use tokio::time::Instant;

use crate::platform::error::ApiError;
use crate::platform::limits::{SHARE_HEARTBEAT, SHARE_MEMBER_TIMEOUT, SHARE_MEMBERS_MAX, SHARE_SESSIONS_MAX};
use crate::routing::retained::Retained;

/// The memory of a member, and of each of its topics, apart from their texts.
const MEMBER_BYTES: usize = 512;
const TOPIC_BYTES: usize = 96;

/// How long a new coordinator takes to hear from all members.
const DISCOVERY: Duration = SHARE_HEARTBEAT.saturating_mul(2);

/// Why a request for a share group, or one partition of it, has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ShareError {
    /// The caller lacks a permission, a field is invalid, or this node can't serve the request now.
    #[error("{}", .0.message())]
    Api(ApiError),
    /// The caller may not see a topic.
    #[error("the caller has no role on topic {0}, or on one of its subscriptions")]
    TopicDenied(String),
    /// The id is that of a consumer group.
    #[error("the group is a consumer group; a share group needs an id of its own")]
    OtherProtocol,
    /// No share group has the id.
    #[error("the share group does not exist")]
    NotFound,
    /// The request needs a group without members.
    #[error("the share group has members; stop them first")]
    NotEmpty,
    /// The request needs a group whose subscriptions nobody uses. The text describes the subscription that is in use.
    #[error("{0} has native consumers; stop them first, and wait a minute after their last pull")]
    InUse(String),
    /// The coordinator doesn't know the member, which must join again.
    #[error("the share group has no such member")]
    UnknownMember,
    /// The group is full.
    #[error("a share group has at most {SHARE_MEMBERS_MAX} members")]
    TooManyMembers,
    /// The member has no share session at this node, and must open one.
    #[error("the member has no share session at this node")]
    SessionNotFound,
    /// The request's epoch isn't the next epoch of its session.
    #[error("the share session's epoch is {expected}, and the request has {given}")]
    WrongEpoch {
        /// The session's epoch.
        expected: i32,
        /// The request's epoch.
        given: i32,
    },
    /// The node has no room for another session.
    #[error("no share session can be opened now, of at most {SHARE_SESSIONS_MAX}: {}", .0.message())]
    TooManySessions(ApiError),
    /// A record isn't in flight to the member.
    #[error("the member does not hold every acknowledged record: a lock has expired, or the group was moved")]
    NotHeld,
}

impl From<ApiError> for ShareError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

/// A member of a share group.
#[derive(Clone, Debug, Default)]
pub struct ShareMember {
    /// The group's epoch at the last change of the assignment.
    pub epoch: i32,
    /// The client's `client.rack`.
    pub rack_id: Option<String>,
    /// The name that the client gives itself.
    pub client_id: String,
    /// The client's address.
    pub client_host: String,
    /// The names of the topics that the member subscribes to.
    pub topics: Arc<BTreeSet<String>>,
    /// The topics that the member may fetch, each with its number of partitions.
    pub assigned: BTreeMap<TopicId, u32>,
}

/// A share group's epoch, and its members by id.
#[derive(Clone, Debug, Default)]
pub struct ShareMembers {
    /// The group's epoch, which increases with each new assignment of a member.
    pub epoch: i32,
    /// The members.
    pub members: BTreeMap<String, ShareMember>,
}

impl ShareMembers {
    /// The name of the group's state, as Kafka's tools show it.
    #[must_use]
    pub fn state_name(&self) -> &'static str {
        state_name(!self.members.is_empty())
    }
}

pub(crate) fn state_name(has_members: bool) -> &'static str {
    if has_members { "Stable" } else { "Empty" }
}

/// The share groups of one coordinator that have members.
pub(crate) struct SoftState {
    groups: Mutex<BTreeMap<String, Group>>,
    /// The groups for which a heartbeat is creating subscriptions.
    linking: Mutex<BTreeSet<String>>,
    started: Instant,
    /// The wall-clock time at `started`.
    pub(crate) started_ms: u64,
}

#[derive(Default)]
struct Group {
    epoch: i32,
    members: BTreeMap<String, Entry>,
}

struct Entry {
    member: ShareMember,
    heard: Instant,
    memory: Retained,
}

/// The right to create a group's subscriptions. It ends on drop.
pub(crate) struct Linking<'a> {
    state: &'a SoftState,
    group: &'a str,
}

impl Drop for Linking<'_> {
    fn drop(&mut self) {
        self.state.linking.lock().remove(self.group);
    }
}

impl ShareMember {
    fn bytes(&self) -> usize {
        let texts = self.rack_id.iter().chain([&self.client_id, &self.client_host]).chain(self.topics.iter());
        MEMBER_BYTES + TOPIC_BYTES * self.topics.len() + texts.map(String::len).sum::<usize>()
    }
}

impl Group {
    /// Removes the members that have sent no heartbeat in time. Returns whether any is left.
    fn expire(&mut self) -> bool {
        let now = Instant::now();
        self.members.retain(|_, entry| now < entry.heard + SHARE_MEMBER_TIMEOUT);
        !self.members.is_empty()
    }
}

impl SoftState {
    pub(super) fn new(started_ms: u64) -> Self {
        Self { groups: Mutex::default(), linking: Mutex::default(), started: Instant::now(), started_ms }
    }

    /// The time at which this coordinator knows all members, because each member of its predecessor has had the time to
    /// send a heartbeat.
    pub(crate) fn complete_at(&self) -> Instant {
        self.started + DISCOVERY
    }

    /// Takes the right to create the group's subscriptions. Returns `None` while another request has that right.
    pub(crate) fn try_link<'a>(&'a self, group: &'a str) -> Option<Linking<'a>> {
        let is_free = self.linking.lock().insert(group.to_owned());
        is_free.then(|| Linking { state: self, group })
    }

    /// The topics of a member.
    pub(crate) fn topics_of(&self, group: &str, member: &str) -> Option<Arc<BTreeSet<String>>> {
        self.change(group, |group| group.members.get(member).map(|entry| Arc::clone(&entry.member.topics)))
    }

    /// Adds or updates a member, and returns its epoch. `member.epoch` is the epoch that the client has sent, which is
    /// 0 when it joins. `memory` accounts for the member's memory if the member is new, and is dropped otherwise.
    pub(crate) fn heartbeat(
        &self,
        group_id: &str,
        id: &str,
        mut member: ShareMember,
        memory: Retained,
    ) -> Result<i32, ShareError> {
        let bytes = group_id.len() + id.len() + member.bytes();
        let heard = Instant::now();
        self.change(group_id, |group| {
            if group.members.len() >= SHARE_MEMBERS_MAX && !group.members.contains_key(id) {
                return Err(ShareError::TooManyMembers);
            }
            let mut new = Entry { member: ShareMember::default(), heard, memory };
            let entry = group.members.get_mut(id).unwrap_or(&mut new);
            entry.memory.resize(bytes)?;
            let is_current =
                (1..=entry.member.epoch).contains(&member.epoch) && entry.member.assigned == member.assigned;
            if is_current {
                member.epoch = entry.member.epoch;
            } else {
                // After the highest epoch, the count starts again.
                group.epoch = group.epoch.max(member.epoch).checked_add(1).unwrap_or(1);
                member.epoch = group.epoch;
            }
            // Clients send their rack only when it changes.
            member.rack_id = member.rack_id.or(entry.member.rack_id.take());
            let epoch = member.epoch;
            entry.member = member;
            entry.heard = heard;
            group.members.entry(id.to_owned()).or_insert(new);
            Ok(epoch)
        })
    }

    pub(crate) fn leave(&self, group: &str, member: &str) {
        self.change(group, |group| group.members.remove(member));
    }

    pub(crate) fn has_members(&self, group: &str) -> bool {
        self.change(group, |group| !group.members.is_empty())
    }

    pub(crate) fn members(&self, group: &str) -> ShareMembers {
        self.change(group, |group| {
            let members = group.members.iter().map(|(id, entry)| (id.clone(), entry.member.clone()));
            ShareMembers { epoch: group.epoch, members: members.collect() }
        })
    }

    /// The ids of the groups that have members.
    pub(crate) fn ids(&self) -> Vec<String> {
        self.expire();
        self.groups.lock().keys().cloned().collect()
    }

    /// Removes the expired members of all groups.
    pub(super) fn expire(&self) {
        self.groups.lock().retain(|_, group| group.expire());
    }

    /// Calls `change` with a group without its expired members. A group is kept only while it has members.
    fn change<T>(&self, id: &str, change: impl FnOnce(&mut Group) -> T) -> T {
        let mut groups = self.groups.lock();
        let (id, mut group) = groups.remove_entry(id).unwrap_or_else(|| (id.to_owned(), Group::default()));
        group.expire();
        let result = change(&mut group);
        if !group.members.is_empty() {
            groups.insert(id, group);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::caller_limits::CallerLimit;
    use crate::routing::read_budget::Reads;

    fn beat(state: &SoftState, reads: &Reads, id: &str, epoch: i32, partitions: u32) -> Result<i32, ShareError> {
        let member = ShareMember { epoch, assigned: [(TopicId::new(1), partitions)].into(), ..ShareMember::default() };
        state.heartbeat("g", id, member, Retained::new(reads, &CallerLimit::default()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_share_group_member_gets_a_new_epoch_only_for_a_new_assignment_or_coordinator() {
        let state = SoftState::new(0);
        let reads = Reads::new(1, 1 << 20);
        let epochs =
            [(0, 1), (1, 1), (1, 2), (1, 2), (0, 2)].map(|(epoch, count)| beat(&state, &reads, "a", epoch, count).ok());
        assert_eq!(epochs, [1, 1, 2, 2, 3].map(Some));
        assert_eq!(beat(&state, &reads, "adopted", 70, 1).ok(), Some(71));
        assert_eq!(beat(&state, &reads, "last", i32::MAX, 1).ok(), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn members_are_limited_in_number_and_memory_and_release_both_when_they_expire() {
        let state = SoftState::new(0);
        let reads = Reads::new(1, 1 << 20);
        (0..SHARE_MEMBERS_MAX).for_each(|number| assert!(beat(&state, &reads, &number.to_string(), 0, 1).is_ok()));
        assert!(matches!(beat(&state, &reads, "one more", 0, 1), Err(ShareError::TooManyMembers)));
        tokio::time::sleep(SHARE_MEMBER_TIMEOUT).await;
        assert_eq!((state.ids().len(), reads.retained.used()), (0, 0));
        let refused = beat(&state, &Reads::new(1, MEMBER_BYTES), "a", 0, 1);
        assert!(matches!(refused, Err(ShareError::Api(_))) && !state.has_members("g"));
    }
}
