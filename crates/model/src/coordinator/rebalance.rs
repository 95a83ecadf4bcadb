//! [`Rebalancer`]: Kafka's classic group protocol, at the leader of the group's partition.
//!
//! It holds what isn't replicated: timers, waiting requests, and the members that have joined for the next generation.
//! It does no I/O. Its caller supplies the time, proposes the changes, and sends the answers.
//!
//! ```text
//!          first member                 all have joined, or timeout                   the leader's SyncGroup
//! Empty ───────────────▶ PreparingRebalance ───────────────▶ CompletingRebalance ───────────────▶ Stable
//!   ▲    no member is left  │      ▲                                │                               │
//!   └───────────────────────┘      └─── a member joins, changes its metadata, leaves or expires ────┘
//! ```

mod join;
mod sync;
#[cfg(test)]
mod tests;
mod timers;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::classic::check_member;
use super::{ClassicChange, ClassicGroup, ClassicMember, Committer, GroupRejected, ROW_BYTES};

/// The session timeouts that members may ask for.
pub const SESSION_TIMEOUTS_MS: RangeInclusive<u32> = 6_000..=1_800_000;

/// Maximum members of a group, including clients that were given a member id and haven't joined with it yet.
pub const MEMBERS_MAX: usize = 2_000;

/// Maximum protocols of one member.
pub const PROTOCOLS_MAX: usize = 32;

/// Maximum length of an instance id, a protocol type and a protocol's name.
pub const NAME_BYTES_MAX: usize = 1_024;

/// Maximum size of the metadata of all members of a group. Their assignments have the same limit.
pub const METADATA_BYTES_MAX: usize = 8 << 20;

/// Identifies a request until it is answered.
pub type Ticket = u64;

/// A JoinGroup request.
#[derive(Clone, Debug)]
pub struct Join {
    /// Empty for a client that has no member id yet.
    pub member_id: String,
    /// The kind of member, such as `consumer`.
    pub protocol_type: String,
    /// The member. Its assignment is empty.
    pub member: ClassicMember,
    /// Whether a new dynamic member is first given an id, with which it must join again. That keeps a client's retries
    /// from adding one member each.
    pub requires_id: bool,
    /// Whether the client understands [`Joined::skip_assignment`].
    pub can_skip_assignment: bool,
    /// How long the first rebalance of an empty group waits for more members.
    pub initial_delay_ms: u32,
}

/// The answer to JoinGroup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The generation that the member belongs to.
    pub generation: i32,
    /// The kind of members.
    pub protocol_type: String,
    /// The chosen protocol.
    pub protocol: String,
    /// The leader's member id.
    pub leader: String,
    /// The member's own id.
    pub member_id: String,
    /// Whether the leader must keep the present assignment.
    pub skip_assignment: bool,
    /// For the leader, all members; empty for the others.
    pub members: Vec<JoinedMember>,
}

/// A member in the leader's answer to JoinGroup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedMember {
    /// The member's id.
    pub id: String,
    /// The member's instance id, if it is static.
    pub instance_id: Option<String>,
    /// The member's metadata for the chosen protocol.
    pub metadata: Bytes,
}

/// A SyncGroup request.
#[derive(Clone, Debug)]
pub struct SyncRequest {
    /// The member and its generation.
    pub by: Committer,
    /// The protocol type that the member expects, if it names one.
    pub protocol_type: Option<String>,
    /// The protocol that the member expects, if it names one.
    pub protocol: Option<String>,
    /// From the leader: the assignment of each member id.
    pub assignments: Vec<(String, Bytes)>,
}

/// The answer to SyncGroup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Synced {
    /// The kind of members.
    pub protocol_type: String,
    /// The chosen protocol.
    pub protocol: String,
    /// The member's assignment from the group leader.
    pub assignment: Bytes,
}

/// A member that leaves, or that an administrator removes.
#[derive(Clone, Debug)]
pub struct Leaving {
    /// The member's id. It may be empty if `instance_id` is set.
    pub member_id: String,
    /// The instance id of a static member.
    pub instance_id: Option<String>,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The member has joined.
    Joined(Joined),
    /// The client must join again with this member id.
    IdRequired(String),
    /// The member has its assignment.
    Synced(Synced),
    /// The outcome for each member that was to leave.
    Left(Vec<Result<(), GroupRejected>>),
    /// The request is rejected.
    Rejected(GroupRejected),
}

/// An action that the caller of a [`Rebalancer`] must carry out, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Propose a change. If it fails, discard the rebalancer and the answers that weren't sent.
    Store {
        /// The revision that the group must have.
        revision: u64,
        /// The change.
        change: ClassicChange,
    },
    /// Answer a request, once all earlier changes are applied.
    Answer(Ticket, Answer),
}

/// One classic group at its coordinator. Times are milliseconds on a monotonic clock.
#[derive(Debug)]
pub struct Rebalancer {
    /// The replicated state, including the changes that were only proposed so far.
    stored: ClassicGroup,
    phase: Phase,
    protocol_type: String,
    /// The member that should lead the next generation.
    leader: String,
    members: BTreeMap<String, Member>,
    /// The ids that were given to clients which haven't joined with them yet, and when they expire.
    offered: BTreeMap<String, u64>,
    steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Empty,
    /// The first members of an empty group wait for others, until `until_ms`. If another member has arrived by then
    /// (`has_grown`), they wait another `delay_ms`, but never beyond `limit_ms`.
    Gathering {
        until_ms: u64,
        limit_ms: u64,
        delay_ms: u64,
        has_grown: bool,
    },
    /// The members join for the next generation.
    Joining {
        until_ms: u64,
    },
    /// A generation has begun. Members that haven't sent SyncGroup by `sync_by_ms` are removed.
    Running {
        sync_by_ms: Option<u64>,
    },
}

#[derive(Debug)]
struct Member {
    /// The member as its last JoinGroup request described it. Its assignment is in [`Rebalancer::stored`].
    joined: ClassicMember,
    /// When the member's session ends. An existing member doesn't expire while it waits for an answer.
    expires_ms: u64,
    /// The member's unanswered request: JoinGroup during a rebalance, and SyncGroup once the generation has begun.
    waiting: Option<Ticket>,
    /// Whether the member waits for its first generation.
    is_new: bool,
    /// Whether the member has sent SyncGroup in this generation.
    has_synced: bool,
}

impl Member {
    fn keep_alive(&mut self, now_ms: u64) {
        if !self.is_new {
            self.expires_ms = now_ms + u64::from(self.joined.session_timeout_ms);
        }
    }
}

impl Rebalancer {
    /// Continues from the replicated state. Every member gets a full session, so a new leader causes no rebalance.
    pub fn new(stored: ClassicGroup, now_ms: u64) -> Self {
        let member = |(id, member): (&String, &ClassicMember)| {
            let joined = ClassicMember { assignment: crate::partition::Payload(Bytes::new()), ..member.clone() };
            let expires_ms = now_ms + u64::from(member.session_timeout_ms);
            (id.clone(), Member { joined, expires_ms, waiting: None, is_new: false, has_synced: stored.assigned })
        };
        let mut this = Self {
            phase: Phase::Empty,
            protocol_type: stored.protocol_type.clone(),
            leader: stored.leader.clone(),
            members: stored.members.iter().map(member).collect(),
            offered: BTreeMap::new(),
            steps: Vec::new(),
            stored,
        };
        if !this.members.is_empty() {
            let until_ms = now_ms + this.rebalance_timeout_ms();
            let sync_by_ms = (!this.stored.assigned).then_some(until_ms);
            this.phase =
                if this.stored.needs_rebalance { Phase::Joining { until_ms } } else { Phase::Running { sync_by_ms } };
        }
        this
    }

    /// Takes the steps that the calls so far have caused.
    pub fn take_steps(&mut self) -> Vec<Step> {
        std::mem::take(&mut self.steps)
    }

    /// The name of the group's state, as Kafka's tools show it.
    pub fn state_name(&self) -> &'static str {
        match self.phase {
            Phase::Empty => "Empty",
            Phase::Gathering { .. } | Phase::Joining { .. } => "PreparingRebalance",
            Phase::Running { .. } if self.stored.assigned => "Stable",
            Phase::Running { .. } => "CompletingRebalance",
        }
    }

    /// The kind of members.
    pub fn protocol_type(&self) -> &str {
        &self.protocol_type
    }

    /// Whether the group has members, including those that wait for their first generation.
    pub fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// Whether the rebalancer holds nothing but the replicated state of an empty group.
    pub fn is_idle(&self) -> bool {
        self.phase == Phase::Empty && self.offered.is_empty()
    }

    /// The group with its present members. Only a stable group has a protocol and assignments.
    pub fn view(&self) -> ClassicGroup {
        if matches!(self.phase, Phase::Running { .. }) && self.stored.assigned {
            return self.stored.clone();
        }
        let members = self.members.iter().map(|(id, member)| (id.clone(), member.joined.clone())).collect();
        ClassicGroup { protocol_type: self.protocol_type.clone(), members, ..ClassicGroup::default() }
    }

    /// The size of the members, and of the ids that were given to clients which haven't joined with them yet.
    pub fn bytes(&self) -> usize {
        let members: usize = self.members.iter().map(|(id, member)| member.joined.bytes(id)).sum();
        members + self.offered.keys().map(|id| ROW_BYTES + id.len()).sum::<usize>()
    }

    /// Handles a heartbeat. This adds no [`Step`] and moves no timer forward, so the caller has nothing to do
    /// afterwards.
    pub fn heartbeat(&mut self, now_ms: u64, by: &Committer) -> Result<(), GroupRejected> {
        self.check_generation(by)?;
        self.members.get_mut(&by.member_id).ok_or(GroupRejected::UnknownMember)?.keep_alive(now_ms);
        if matches!(self.phase, Phase::Running { .. }) { Ok(()) } else { Err(GroupRejected::Rebalancing) }
    }

    /// Removes members, and begins a rebalance.
    pub fn leave(&mut self, now_ms: u64, ticket: Ticket, leaving: &[Leaving]) {
        let mut removed = Vec::new();
        let mut leave = |Leaving { member_id, instance_id }: &Leaving| {
            if self.offered.remove(member_id).is_some() {
                return Ok(());
            }
            let id = match instance_id.as_deref().filter(|_| member_id.is_empty()) {
                Some(instance_id) => self.member_of_instance(instance_id).ok_or(GroupRejected::UnknownMember)?,
                None => self.check_member(member_id, instance_id.as_deref()).map(|()| member_id.clone())?,
            };
            self.drop_member(&id);
            removed.push(id);
            Ok(())
        };
        let outcomes = leaving.iter().map(&mut leave).collect();
        self.rebalance_without(now_ms, removed);
        self.answer(ticket, Answer::Left(outcomes));
    }

    /// Forgets a member, and rejects its waiting request.
    fn drop_member(&mut self, id: &str) {
        if let Some(ticket) = self.members.remove(id).and_then(|member| member.waiting) {
            self.answer(ticket, Answer::Rejected(GroupRejected::UnknownMember));
        }
    }

    /// Stores the removal of members, so that their commits are refused, and begins a rebalance without them.
    fn rebalance_without(&mut self, now_ms: u64, mut removed: Vec<String>) {
        if !removed.is_empty() {
            self.begin_rebalance(now_ms, 0);
        }
        removed.retain(|id| self.stored.members.contains_key(id));
        if !removed.is_empty() {
            self.store(ClassicChange::Remove(removed));
        }
        self.complete_if_all_joined(now_ms);
    }

    fn check_member(&self, id: &str, instance_id: Option<&str>) -> Result<(), GroupRejected> {
        let members = self.members.values().map(|member| &member.joined);
        check_member(self.members.get(id).map(|member| &member.joined), instance_id, members)
    }

    fn check_generation(&self, by: &Committer) -> Result<(), GroupRejected> {
        self.check_member(&by.member_id, by.instance_id.as_deref())?;
        if by.generation == self.stored.generation { Ok(()) } else { Err(GroupRejected::IllegalGeneration) }
    }

    fn member_of_instance(&self, instance_id: &str) -> Option<String> {
        let found = self.members.iter().find(|(_, it)| it.joined.instance_id.as_deref() == Some(instance_id));
        found.map(|(id, _)| id.clone())
    }

    /// The longest rebalance timeout of any member.
    fn rebalance_timeout_ms(&self) -> u64 {
        self.members.values().map(|member| u64::from(member.joined.rebalance_timeout_ms)).max().unwrap_or(0)
    }

    fn store(&mut self, change: ClassicChange) {
        self.steps.push(Step::Store { revision: self.stored.revision, change: change.clone() });
        self.stored.apply(change);
    }

    fn answer(&mut self, ticket: Ticket, answer: Answer) {
        self.steps.push(Step::Answer(ticket, answer));
    }

    /// Keeps a member's request until it can be answered. If the member already has an unanswered request, the client
    /// has given up on that one, and it is rejected.
    fn wait(&mut self, id: &str, ticket: Ticket) {
        if let Some(earlier) = self.members.get_mut(id).and_then(|member| member.waiting.replace(ticket)) {
            self.answer(earlier, Answer::Rejected(GroupRejected::Rebalancing));
        }
    }

    /// Takes all waiting requests, and restarts the sessions of their members.
    fn take_waiting(&mut self, now_ms: u64) -> Vec<(String, Ticket)> {
        let take = |(id, member): (&String, &mut Member)| {
            let ticket = member.waiting.take()?;
            member.is_new = false;
            member.keep_alive(now_ms);
            Some((id.clone(), ticket))
        };
        self.members.iter_mut().filter_map(take).collect()
    }
}
