//! JoinGroup: admits members, and begins generations.

use super::{Answer, Join, Joined, JoinedMember, MEMBERS_MAX, METADATA_BYTES_MAX, Member, Phase, Rebalancer, Ticket};
use crate::coordinator::{CONSUMER_PROTOCOL_TYPE, ClassicChange, ClassicMember, GroupRejected, subscribed_topics};

/// How long a new member may wait for its first generation. Its client may be gone, and sends no heartbeats yet.
const FIRST_JOIN_MS: u64 = 5 * 60_000;

impl Rebalancer {
    /// Handles JoinGroup. `random` becomes a part of the id of a new member.
    pub fn join(&mut self, now_ms: u64, ticket: Ticket, join: Join, random: u128) {
        if let Err(rejected) = self.admit(now_ms, ticket, join, random) {
            self.answer(ticket, Answer::Rejected(rejected));
        }
        self.complete_if_all_joined(now_ms);
    }

    /// Handles a JoinGroup request, unless it is rejected. The caller then answers with the error.
    fn admit(&mut self, now_ms: u64, ticket: Ticket, join: Join, random: u128) -> Result<(), GroupRejected> {
        let instance_id = join.member.instance_id.as_deref();

        // A request with a member id comes from a member, or from a client that was just given that id.
        if !join.member_id.is_empty() {
            let id = join.member_id.clone();
            let is_offered = self.offered.contains_key(&join.member_id);
            if !is_offered || instance_id.is_some() {
                self.check_member(&id, instance_id)?;
            }
            self.check_fits(&id, &join)?;
            if self.offered.remove(&id).is_some() {
                self.add(now_ms, ticket, &id, join);
            } else {
                self.rejoin(now_ms, ticket, &id, join);
            }
            return Ok(());
        }

        // A request without a member id comes from a restarted static member, or from a new member.
        let id = member_id(instance_id.unwrap_or(&join.member.client_id), random);
        if let Some(old) = instance_id.and_then(|instance_id| self.member_of_instance(instance_id)) {
            self.check_fits(&old, &join)?;
            self.replace(now_ms, ticket, &old, &id, join);
            return Ok(());
        }

        if self.members.len() + self.offered.len() >= MEMBERS_MAX {
            return Err(GroupRejected::TooLarge);
        }
        self.check_fits(&id, &join)?;
        if join.requires_id && instance_id.is_none() {
            self.offered.insert(id.clone(), now_ms + u64::from(join.member.session_timeout_ms));
            self.answer(ticket, Answer::IdRequired(id));
        } else {
            self.add(now_ms, ticket, &id, join);
        }
        Ok(())
    }

    /// Checks that the member with this id has a protocol in common with all other members, and that the group's
    /// metadata stays within its size limit.
    fn check_fits(&self, id: &str, join: &Join) -> Result<(), GroupRejected> {
        let others = || self.members.iter().filter(|(other, _)| *other != id);
        let is_shared = |name: &str| others().all(|(_, other)| other.joined.metadata(name).is_some());
        let is_same_type = self.members.is_empty() || self.protocol_type == join.protocol_type;
        if join.protocol_type.is_empty() || !is_same_type || !join.member.protocols.iter().any(|it| is_shared(&it.name))
        {
            return Err(GroupRejected::OtherProtocol);
        }
        let bytes = join.member.bytes(id) + others().map(|(id, other)| other.joined.bytes(id)).sum::<usize>();
        if bytes > METADATA_BYTES_MAX { Err(GroupRejected::TooLarge) } else { Ok(()) }
    }

    fn add(&mut self, now_ms: u64, ticket: Ticket, id: &str, join: Join) {
        if self.members.is_empty() {
            self.protocol_type = join.protocol_type;
            id.clone_into(&mut self.leader);
        }
        let expires_ms = now_ms + FIRST_JOIN_MS;
        let member = Member { joined: join.member, expires_ms, waiting: None, is_new: true, has_synced: false };
        self.members.insert(id.to_owned(), member);
        if let Phase::Gathering { has_grown, .. } = &mut self.phase {
            *has_grown = true;
        }
        self.begin_rebalance(now_ms, join.initial_delay_ms.into());
        self.wait(id, ticket);
    }

    fn rejoin(&mut self, now_ms: u64, ticket: Ticket, id: &str, join: Join) {
        let Some(member) = self.members.get_mut(id) else { return };
        member.keep_alive(now_ms);
        // The leader of a stable group joins to cause a rebalance, for example when a topic has new partitions.
        let is_repeat = matches!(self.phase, Phase::Running { .. })
            && member.joined.protocols == join.member.protocols
            && !(self.stored.assigned && self.stored.leader == id);
        if is_repeat {
            let joined = self.joined(id);
            return self.answer(ticket, Answer::Joined(joined));
        }
        member.joined = ClassicMember { instance_id: member.joined.instance_id.take(), ..join.member };
        self.begin_rebalance(now_ms, 0);
        self.wait(id, ticket);
    }

    /// Gives a static member's place to its new instance. A stable group doesn't rebalance for that, unless the member
    /// changes the group's protocol or its own topics.
    fn replace(&mut self, now_ms: u64, ticket: Ticket, old: &str, id: &str, join: Join) {
        let Some(mut member) = self.members.remove(old) else { return };
        if let Some(ticket) = member.waiting.take() {
            self.answer(ticket, Answer::Rejected(GroupRejected::FencedInstance));
        }

        let has_same_topics = self.topics_of(&member.joined) == self.topics_of(&join.member);
        member.joined = join.member.clone();
        member.keep_alive(now_ms);
        self.members.insert(id.to_owned(), member);
        if self.leader == old {
            id.clone_into(&mut self.leader);
        }

        let is_stable = matches!(self.phase, Phase::Running { .. }) && self.stored.assigned;
        let continues = is_stable && has_same_topics && self.choose_protocol() == self.stored.protocol;
        let previous_leader = self.stored.leader.clone();
        if let Some(before) = self.stored.members.get(old) {
            let old = old.to_owned();
            let new = id.to_owned();
            // If the group must rebalance, the old protocols stay stored. After a failover, the new coordinator then
            // also sees the instance's next JoinGroup as a change, and rebalances.
            let protocols = if continues { join.member.protocols } else { before.protocols.clone() };
            self.store(ClassicChange::Replace { old, new, member: ClassicMember { protocols, ..join.member } });
        }

        if !continues {
            self.begin_rebalance(now_ms, 0);
            return self.wait(id, ticket);
        }
        let mut joined = self.joined(id);
        if joined.leader == id && join.can_skip_assignment {
            joined.skip_assignment = true;
        } else if joined.leader == id {
            // An older client that learns that it leads would compute an assignment, which nobody would receive. So the
            // answer names its former member id as the leader.
            joined.leader = previous_leader;
            joined.members = Vec::new();
        }
        self.answer(ticket, Answer::Joined(joined));
    }

    fn topics_of(&self, member: &ClassicMember) -> Option<std::collections::BTreeSet<String>> {
        let metadata = member.metadata(&self.stored.protocol).filter(|_| self.protocol_type == CONSUMER_PROTOCOL_TYPE);
        subscribed_topics(metadata?)
    }

    /// Begins a rebalance, in which all members must join again, unless one is already in progress. A group that was
    /// empty first waits `delay_ms` for more members.
    pub(super) fn begin_rebalance(&mut self, now_ms: u64, delay_ms: u64) {
        let limit_ms = now_ms + self.rebalance_timeout_ms();
        self.phase = match self.phase {
            Phase::Empty if delay_ms > 0 => {
                Phase::Gathering { until_ms: now_ms + delay_ms, limit_ms, delay_ms, has_grown: false }
            }
            Phase::Empty | Phase::Running { .. } => {
                for (_, ticket) in self.take_waiting(now_ms) {
                    self.answer(ticket, Answer::Rejected(GroupRejected::Rebalancing));
                }
                Phase::Joining { until_ms: limit_ms }
            }
            rebalancing @ (Phase::Gathering { .. } | Phase::Joining { .. }) => rebalancing,
        };
    }

    pub(super) fn complete_if_all_joined(&mut self, now_ms: u64) {
        let is_complete = match self.phase {
            Phase::Gathering { .. } => self.members.is_empty(),
            Phase::Joining { .. } => {
                self.members.is_empty()
                    || (self.offered.is_empty() && self.members.values().all(|member| member.waiting.is_some()))
            }
            Phase::Empty | Phase::Running { .. } => false,
        };
        if is_complete {
            self.complete_join(now_ms);
        }
    }

    /// Begins the next generation. Dynamic members that haven't joined are left out. Static ones stay until their
    /// sessions end.
    pub(super) fn complete_join(&mut self, now_ms: u64) {
        self.members.retain(|_, member| member.waiting.is_some() || member.joined.instance_id.is_some());
        let joined = |id: &&String| self.members.get(*id).is_some_and(|member| member.waiting.is_some());
        let leader = [&self.leader].into_iter().chain(self.members.keys()).find(joined).cloned();
        if leader.is_none() && !self.members.is_empty() {
            let absent = self.stored.members.keys().filter(|id| !self.members.contains_key(*id));
            let absent: Vec<String> = absent.cloned().collect();
            if !absent.is_empty() {
                self.store(ClassicChange::Remove(absent));
            }
            // Only static members are left, and none has joined, so the group waits again. It waits at least a second,
            // because a rebalance timeout of 0 would otherwise cause a busy loop.
            self.phase = Phase::Joining { until_ms: now_ms + self.rebalance_timeout_ms().max(1_000) };
            return;
        }
        self.leader = leader.unwrap_or_default();
        self.store(ClassicChange::Generation {
            protocol_type: self.protocol_type.clone(),
            protocol: self.choose_protocol(),
            leader: self.leader.clone(),
            members: self.members.iter().map(|(id, member)| (id.clone(), member.joined.clone())).collect(),
        });
        let sync_by_ms = Some(now_ms + self.rebalance_timeout_ms());
        self.phase = if self.members.is_empty() { Phase::Empty } else { Phase::Running { sync_by_ms } };
        self.members.values_mut().for_each(|member| member.has_synced = false);
        for (id, ticket) in self.take_waiting(now_ms) {
            let joined = self.joined(&id);
            self.answer(ticket, Answer::Joined(joined));
        }
    }

    /// Each member votes for the first of its protocols that all support. The leader's order decides a tie.
    fn choose_protocol(&self) -> String {
        let members = || self.members.values().map(|member| &member.joined);
        let Some(leader) = self.members.get(&self.leader) else { return String::new() };
        let names = leader.joined.protocols.iter().map(|protocol| protocol.name.as_str());
        let shared: Vec<&str> = names.filter(|name| members().all(|member| member.metadata(name).is_some())).collect();
        let votes: Vec<&str> = members()
            .filter_map(|member| member.protocols.iter().map(|it| it.name.as_str()).find(|name| shared.contains(name)))
            .collect();
        let chosen = shared.iter().rev().max_by_key(|name| votes.iter().filter(|vote| vote == name).count());
        chosen.map_or_else(String::new, |name| (*name).to_owned())
    }

    /// The answer to JoinGroup for a member of the present generation.
    fn joined(&self, id: &str) -> Joined {
        let group = &self.stored;
        let member = |(id, member): (&String, &ClassicMember)| JoinedMember {
            id: id.clone(),
            instance_id: member.instance_id.clone(),
            metadata: member.metadata(&group.protocol).cloned().unwrap_or_default(),
        };
        Joined {
            generation: group.generation,
            protocol_type: group.protocol_type.clone(),
            protocol: group.protocol.clone(),
            leader: group.leader.clone(),
            member_id: id.to_owned(),
            skip_assignment: false,
            members: if group.leader == id { group.members.iter().map(member).collect() } else { Vec::new() },
        }
    }
}

/// A new member id: the name of the client or instance, followed by a UUID, as in Kafka.
fn member_id(name: &str, random: u128) -> String {
    let hex = format!("{random:032x}");
    format!("{name}-{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}
