//! Groups of Kafka's consumer protocol (KIP-848), in which the coordinator assigns the partitions.
//!
//! The leader turns a heartbeat into a [`Change`] and proposes that. Replicas check only that the change follows the
//! state that it was computed from, and that no partition gets two owners. So assignors may differ between releases.
//!
//! | module | what it does |
//! |---|---|
//! | `heartbeat` | joins, fences and removes members, and updates the target assignment |
//! | `member` | one member, and its steps towards its target |
//! | `assignors` | `uniform` and `range` |

mod assignors;
mod heartbeat;
mod member;
#[cfg(test)]
mod ownership_tests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::assignors::Assignor;
pub use self::heartbeat::{Heartbeat, HeartbeatRefused, Progress};
pub use self::member::{Member, Subscription};
use super::{At, Committer, Coordinator, Group, GroupRejected};
use crate::{PartitionId, TopicId};

/// The epoch with which a member joins.
pub const JOIN_EPOCH: i32 = 0;
/// The epoch with which a member leaves.
pub const LEAVE_EPOCH: i32 = -1;
/// The epoch with which a static member leaves for a restart. Its target partitions are kept for it until its session
/// expires.
pub const RESTART_EPOCH: i32 = -2;

/// The most members of one group.
pub const MEMBERS_MAX: usize = 1_000;
/// The most bytes of one group's members, subscriptions and assignments.
pub const GROUP_BYTES_MAX: usize = 4 << 20;

/// The size that is counted for a partition, and for a topic besides its name.
const PARTITION_BYTES: usize = 12;

/// A set of partitions.
pub type Partitions = BTreeSet<PartitionId>;

/// The id and the number of partitions of topics, by name.
pub type Topics = BTreeMap<String, (TopicId, u32)>;

/// The members of a group and their assignments. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerGroup {
    /// The number of changes so far.
    revision: u64,
    /// The group's epoch. It rises whenever the members' target assignments are computed.
    epoch: i32,
    /// The newest cluster map that a change was based on.
    map_version: u64,
    /// The subscribed topics that exist.
    topics: Arc<Topics>,
    members: Arc<BTreeMap<String, Arc<Member>>>,
}

/// The difference between two states of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The revision that the change was computed from.
    revision: u64,
    epoch: i32,
    map_version: u64,
    /// The subscribed topics that exist; `None`: they are unchanged.
    topics: Option<Arc<Topics>>,
    /// The ids of the members that are removed.
    removed: Vec<String>,
    /// New and changed members.
    members: Vec<(String, Arc<Member>)>,
}

/// A replicated command about a group of this protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsumerCommand {
    /// Changes a group. The group is created if it doesn't exist, or converted if it is a classic group without
    /// members.
    Change {
        /// The group's id.
        group: String,
        /// The change.
        change: Change,
    },
}

/// The reply to a [`ConsumerCommand`]. `Outdated`: the group isn't in the state that the change was computed from.
pub type ConsumerReply = Result<(), GroupRejected>;

impl ConsumerCommand {
    /// An estimate of the encoded size.
    pub fn bytes(&self) -> usize {
        let Self::Change { group, change } = self;
        let members =
            change.members.iter().map(|(id, it)| id.len() + it.bytes() + PARTITION_BYTES * it.partition_count());
        let removed = change.removed.iter().map(|id| id.len() + 4);
        32 + group.len() + change.topics.as_deref().map_or(0, topics_bytes) + members.chain(removed).sum::<usize>()
    }
}

fn topics_bytes(topics: &Topics) -> usize {
    topics.keys().map(|name| name.len() + PARTITION_BYTES).sum()
}

impl ConsumerGroup {
    /// Whether the group has no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// The epoch of the group and of its target assignment.
    pub fn epoch(&self) -> i32 {
        self.epoch
    }

    /// The oldest version of the cluster map with which a leader may handle this group's heartbeats. With an older map
    /// it would take new topics for deleted ones.
    pub fn map_version(&self) -> u64 {
        self.map_version
    }

    /// The subscribed topics that existed at the last change.
    pub fn topics(&self) -> &Topics {
        &self.topics
    }

    /// Looks a member up.
    pub fn member(&self, id: &str) -> Option<&Member> {
        self.members.get(id).map(Arc::as_ref)
    }

    /// All members, by id.
    pub fn members(&self) -> impl Iterator<Item = (&str, &Member)> {
        self.members.iter().map(|(id, member)| (id.as_str(), member.as_ref()))
    }

    /// The assignor that most members ask for. `uniform` wins a tie.
    pub fn assignor(&self) -> Assignor {
        let votes = |assignor| self.members.values().filter(|it| it.subscription.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    /// The state, as Kafka names it.
    pub fn state_name(&self) -> &'static str {
        if self.is_empty() {
            "Empty"
        } else if self.members.values().all(|it| it.epoch == RESTART_EPOCH || it.is_reconciled(self.epoch)) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    /// Whether a member subscribes to a topic, by name or by regular expression.
    pub fn subscribes_to(&self, topic: &str) -> bool {
        self.members.values().any(|it| it.subscription.names.contains(topic) || it.subscription.matched.contains(topic))
    }

    /// An estimate of the encoded size. It already includes the partitions that members have yet to receive, so that a
    /// coordinator that reaches its size limit doesn't stop a rebalance halfway.
    pub fn bytes(&self) -> usize {
        let members: usize = self.members.iter().map(|(id, member)| id.len() + member.bytes()).sum();
        let targets: usize = self.members.values().map(|it| it.target.len()).sum();
        let owned: usize = self.members.values().map(|it| it.assigned.len() + it.revoking.len()).sum();
        members + topics_bytes(&self.topics) + PARTITION_BYTES * (targets + owned.max(targets))
    }

    /// Checks that a commit comes from a current member.
    ///
    /// An earlier epoch is accepted if the member has given up no partition since: it still owns all that it owned
    /// then. So a commit that is overtaken by a heartbeat fails only if it may overwrite the offset of another owner.
    ///
    /// # Errors
    /// If the member is unknown, or its epoch is stale.
    pub fn check_commit(&self, by: &Committer, transactional: bool) -> Result<(), GroupRejected> {
        // Producers that send only the group's id are fenced by their transactional id.
        if transactional && by.is_outsider() {
            return Ok(());
        }
        let member = self.member(&by.member_id).ok_or(GroupRejected::UnknownMember)?;
        if (member.oldest_epoch..=member.epoch).contains(&by.generation) {
            return Ok(());
        }
        // TxnOffsetCommit has no code for a stale epoch.
        Err(if transactional { GroupRejected::IllegalGeneration } else { GroupRejected::StaleMemberEpoch })
    }

    /// Checks a request for the committed offsets. Administrative tools name no member, and are always accepted.
    ///
    /// # Errors
    /// If the member is unknown, or its epoch is stale.
    pub fn check_fetch(&self, member_id: &str, epoch: i32) -> Result<(), GroupRejected> {
        if member_id.is_empty() && epoch < 0 {
            return Ok(());
        }
        self.check_commit(&Committer { member_id: member_id.to_owned(), instance_id: None, generation: epoch }, false)
    }

    /// The change that leads to `next`; `None` if both are the same.
    fn change_to(&self, next: &Self) -> Option<Change> {
        let removed: Vec<_> = self.members.keys().filter(|id| !next.members.contains_key(*id)).cloned().collect();
        let changed = next.members.iter().filter(|(id, member)| self.members.get(*id) != Some(*member));
        let members: Vec<_> = changed.map(|(id, member)| (id.clone(), Arc::clone(member))).collect();
        let topics = (self.topics != next.topics).then(|| Arc::clone(&next.topics));
        let is_same = removed.is_empty() && members.is_empty() && topics.is_none() && self.epoch == next.epoch;
        let revision = self.revision;
        let epoch = next.epoch;
        let map_version = next.map_version;
        (!is_same).then_some(Change { revision, epoch, map_version, topics, removed, members })
    }

    /// The group after a change. `None` if the change was computed from another state, or would give a partition two
    /// owners.
    fn changed(&self, change: Change) -> Option<Self> {
        if change.revision != self.revision || change.epoch < self.epoch {
            return None;
        }
        let mut members = (*self.members).clone();
        change.removed.iter().for_each(|id| _ = members.remove(id));
        members.extend(change.members);
        let mut owned = BTreeSet::new();
        if !members.values().flat_map(|it| it.owned()).all(|partition| owned.insert(*partition)) {
            return None;
        }
        Some(Self {
            revision: self.revision.wrapping_add(1),
            epoch: change.epoch,
            map_version: self.map_version.max(change.map_version),
            topics: change.topics.unwrap_or_else(|| Arc::clone(&self.topics)),
            members: Arc::new(members),
        })
    }
}

impl Coordinator {
    pub(super) fn apply_consumer(&mut self, at: At, command: ConsumerCommand) -> ConsumerReply {
        let ConsumerCommand::Change { group: id, change } = command;
        let existing = self.groups().get(&id).and_then(Group::consumer);
        let now = existing.cloned().unwrap_or_default();
        let next = now.changed(change).ok_or(GroupRejected::Outdated)?;
        self.check_space(self.groups.creation_bytes(&id) + next.bytes().saturating_sub(now.bytes()))?;
        self.change_consumer_group(at, &id, |group| {
            *group = next;
            Ok(())
        })
    }
}
