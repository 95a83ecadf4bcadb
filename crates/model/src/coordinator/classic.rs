//! The replicated state of a group that uses JoinGroup and SyncGroup: its generation, members and assignment.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::member_metadata::{CONSUMER_PROTOCOL_TYPE, subscribed_topics};
use super::{Committer, GroupRejected, ROW_BYTES};
use crate::partition::Payload;

/// The last generation of a classic group. Members that wait for the next one aren't replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassicGroup {
    /// The number of changes so far. A proposed change names it, and is rejected if the group has changed in between.
    pub revision: u64,
    /// The number of the generation, which increases with every rebalance.
    pub generation: i32,
    /// The kind of members, such as `consumer`. Empty if the group never had members.
    pub protocol_type: String,
    /// The protocol that the members agreed on; for consumers, an assignor. Empty without members.
    pub protocol: String,
    /// The id of the member that computes the assignment.
    pub leader: String,
    /// The members, by id.
    pub members: BTreeMap<String, ClassicMember>,
    /// Whether the leader has sent the assignment of this generation.
    pub assigned: bool,
    /// Whether a member of this generation was removed, so that the group must rebalance.
    pub needs_rebalance: bool,
}

/// A member of a classic group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassicMember {
    /// The id that a static member keeps across restarts.
    pub instance_id: Option<String>,
    /// The name that the client gave itself.
    pub client_id: String,
    /// The client's address.
    pub client_host: String,
    /// The member is removed after this time without a heartbeat.
    pub session_timeout_ms: u32,
    /// How long a rebalance waits for the member.
    pub rebalance_timeout_ms: u32,
    /// The protocols that the member supports, the preferred one first.
    pub protocols: Vec<Protocol>,
    /// The member's assignment from the group leader. Opaque.
    pub assignment: Payload,
}

/// A protocol that a member supports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protocol {
    /// The protocol's name.
    pub name: String,
    /// The member's metadata, which the group leader gets if this protocol is chosen. Opaque.
    pub metadata: Payload,
}

/// A change of a [`ClassicGroup`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClassicChange {
    /// Begin the next generation, without an assignment.
    Generation {
        /// The kind of members.
        protocol_type: String,
        /// The chosen protocol.
        protocol: String,
        /// The leader's member id.
        leader: String,
        /// All members, by id.
        members: BTreeMap<String, ClassicMember>,
    },
    /// Store the leader's assignment, by member id.
    Assign(BTreeMap<String, Payload>),
    /// Replace a static member with its restarted instance, which keeps the assignment.
    Replace {
        /// The member id of the previous instance.
        old: String,
        /// The member id of the new instance.
        new: String,
        /// The new instance.
        member: ClassicMember,
    },
    /// Remove the members with these ids.
    Remove(Vec<String>),
}

impl ClassicMember {
    /// The member's metadata for a protocol; `None` if it doesn't support it.
    pub fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|it| it.name == protocol).map(|it| &it.metadata.0)
    }

    /// The bytes that the member counts against the size limits, including its `id`.
    pub fn bytes(&self, id: &str) -> usize {
        let names = id.len() + self.instance_id.as_ref().map_or(0, String::len) + self.client_id.len();
        let protocols: usize = self.protocols.iter().map(|it| ROW_BYTES + it.name.len() + it.metadata.0.len()).sum();
        ROW_BYTES + names + self.client_host.len() + protocols + self.assignment.0.len()
    }
}

impl ClassicChange {
    /// An estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Generation { protocol_type, protocol, leader, members } => {
                protocol_type.len() + protocol.len() + leader.len() + members_bytes(members)
            }
            Self::Assign(assignments) => assignments.iter().map(|(id, it)| ROW_BYTES + id.len() + it.0.len()).sum(),
            Self::Replace { old, new, member } => old.len() + member.bytes(new),
            Self::Remove(ids) => ids.iter().map(|id| ROW_BYTES + id.len()).sum(),
        }
    }
}

fn members_bytes(members: &BTreeMap<String, ClassicMember>) -> usize {
    members.iter().map(|(id, member)| member.bytes(id)).sum()
}

impl ClassicGroup {
    pub(super) fn bytes(&self) -> usize {
        self.protocol_type.len() + self.protocol.len() + self.leader.len() + members_bytes(&self.members)
    }

    /// The topics that the members subscribe to; `None` if they are no consumers, or their metadata is malformed.
    pub fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        let mut topics = BTreeSet::new();
        for member in self.members.values() {
            let metadata = member.metadata(&self.protocol).filter(|_| self.protocol_type == CONSUMER_PROTOCOL_TYPE);
            topics.extend(subscribed_topics(metadata?)?);
        }
        Some(topics)
    }

    /// Checks that a commit comes from a member of this generation. Members may commit until the next generation
    /// begins, and again once that has its assignment. A transactional commit need not name a member, because old
    /// clients can't.
    pub(super) fn check_commit(&self, by: &Committer, transactional: bool) -> Result<(), GroupRejected> {
        if by.is_outsider() {
            return if transactional { Ok(()) } else { Err(GroupRejected::UnknownMember) };
        }
        check_member(self.members.get(&by.member_id), by.instance_id.as_deref(), self.members.values())?;
        if by.generation != self.generation {
            return Err(GroupRejected::IllegalGeneration);
        }
        if self.assigned || transactional { Ok(()) } else { Err(GroupRejected::Rebalancing) }
    }

    pub(super) fn apply(&mut self, change: ClassicChange) {
        self.revision = self.revision.wrapping_add(1);

        match change {
            ClassicChange::Generation { protocol_type, protocol, leader, members } => {
                // The number wraps to 1, because clients send a negative generation to say that they are no member.
                let generation = self.generation.checked_add(1).unwrap_or(1);
                let revision = self.revision;
                let assigned = false;
                let needs_rebalance = false;
                *self =
                    Self { revision, generation, protocol_type, protocol, leader, members, assigned, needs_rebalance };
            }
            ClassicChange::Assign(mut assignments) => {
                for (id, member) in &mut self.members {
                    member.assignment = assignments.remove(id).unwrap_or(Payload(Bytes::new()));
                }
                self.assigned = true;
            }
            ClassicChange::Replace { old, new, member } => {
                let Some(ClassicMember { assignment, .. }) = self.members.remove(&old) else { return };
                if self.leader == old {
                    self.leader.clone_from(&new);
                }
                self.members.insert(new, ClassicMember { assignment, ..member });
            }
            ClassicChange::Remove(ids) => {
                for id in &ids {
                    self.members.remove(id);
                }
                self.needs_rebalance = !self.members.is_empty();
            }
        }
    }
}

/// Checks that a request comes from one of `members`. `named` is the member that has the request's member id, if any. A
/// request whose instance id belongs to another member is fenced.
pub(super) fn check_member<'a>(
    named: Option<&ClassicMember>,
    instance_id: Option<&str>,
    mut members: impl Iterator<Item = &'a ClassicMember>,
) -> Result<(), GroupRejected> {
    if named.is_some_and(|named| instance_id.is_none() || named.instance_id.as_deref() == instance_id) {
        Ok(())
    } else if instance_id.is_some() && members.any(|member| member.instance_id.as_deref() == instance_id) {
        Err(GroupRejected::FencedInstance)
    } else {
        Err(GroupRejected::UnknownMember)
    }
}
