//! Transcripts of classic groups. Each line is a request or a point in time, followed by what it caused.

use std::fmt::Write;

use super::*;
use crate::coordinator::{At, Coordinator, GroupCommand, Protocol};
use crate::partition::Payload;

const SESSION_MS: u32 = 10_000;
const REBALANCE_MS: u32 = 30_000;

/// A rebalancer, the replicated state that gets its changes, and its clients. A client's name is one letter.
struct World {
    group: Rebalancer,
    replicated: Coordinator,
    now_ms: u64,
    /// The client of each ticket.
    tickets: Vec<char>,
    /// Each client's view of its membership.
    clients: BTreeMap<char, Committer>,
    transcript: String,
}

fn dynamic(protocols: &[(&str, &'static [u8])]) -> Join {
    let protocol = |(name, metadata): &(&str, &'static [u8])| Protocol {
        name: (*name).to_owned(),
        metadata: Payload(Bytes::from_static(metadata)),
    };
    let member = ClassicMember {
        instance_id: None,
        client_id: String::new(),
        client_host: String::new(),
        session_timeout_ms: SESSION_MS,
        rebalance_timeout_ms: REBALANCE_MS,
        protocols: protocols.iter().map(protocol).collect(),
        assignment: Payload(Bytes::new()),
    };
    let member_id = String::new();
    let protocol_type = "consumer".to_owned();
    Join { member_id, protocol_type, member, requires_id: false, can_skip_assignment: true, initial_delay_ms: 0 }
}

fn plain() -> Join {
    dynamic(&[("range", b"\0\0\0\0\0\x01\0\x01t")])
}

fn fixed(instance_id: &str, mut join: Join) -> Join {
    join.member.instance_id = Some(instance_id.to_owned());
    join
}

impl World {
    fn new() -> Self {
        Self {
            group: Rebalancer::new(ClassicGroup::default(), 0),
            replicated: Coordinator::default(),
            now_ms: 0,
            tickets: Vec::new(),
            clients: BTreeMap::new(),
            transcript: String::new(),
        }
    }

    /// A stable group of `a` and `b` in generation 2, which `a` leads.
    fn stable(a: &Join, b: &Join) -> Self {
        let mut world = Self::new();
        world.join('a', a.clone()).join('b', b.clone()).join('a', a.clone()).sync('b').sync('a');
        assert_eq!((world.group.state_name(), world.stored().generation), ("Stable", 2));
        world.transcript.clear();
        world
    }

    fn stored(&self) -> ClassicGroup {
        self.replicated.groups().get("g").and_then(|row| row.classic()).cloned().unwrap_or_default()
    }

    fn by(&self, client: char) -> Committer {
        self.clients.get(&client).cloned().unwrap_or_else(Committer::outsider)
    }

    /// The letter of the client that was given this member id. The id ends with that letter's code in hex.
    fn name(id: &str) -> char {
        id.get(id.len().saturating_sub(2)..).and_then(|it| u8::from_str_radix(it, 16).ok()).map_or('-', char::from)
    }

    fn ticket(&mut self, client: char) -> Ticket {
        self.tickets.push(client);
        self.tickets.len() as Ticket - 1
    }

    fn join(&mut self, client: char, join: Join) -> &mut Self {
        let ticket = self.ticket(client);
        let by = self.by(client);
        self.clients.insert(client, Committer { instance_id: join.member.instance_id.clone(), ..by.clone() });
        let random = u128::from(ticket) << 8 | u128::from(client);
        self.group.join(self.now_ms, ticket, Join { member_id: by.member_id, ..join }, random);
        self.follow(&format!("{client} joins"))
    }

    /// Sends SyncGroup. If the client leads the group, it assigns each member that member's letter.
    fn sync(&mut self, client: char) -> &mut Self {
        let assignment = |id: &String| (id.clone(), Bytes::from(Self::name(id).to_string()));
        let assignments = self.stored().members.keys().map(assignment).collect();
        let request = SyncRequest { by: self.by(client), protocol_type: None, protocol: None, assignments };
        let ticket = self.ticket(client);
        self.group.sync(self.now_ms, ticket, request);
        self.follow(&format!("{client} syncs"))
    }

    fn beat(&mut self, client: char) -> &mut Self {
        let by = self.by(client);
        let outcome = self.group.heartbeat(self.now_ms, &by);
        self.follow(&format!("{client} beats {outcome:?}"))
    }

    fn commit(&mut self, client: char) -> &mut Self {
        let outcome = self.replicated.groups().check_commit("g", &self.by(client), false);
        self.follow(&format!("{client} commits {outcome:?}"))
    }

    fn leave(&mut self, client: char) -> &mut Self {
        let ticket = self.ticket(client);
        let Committer { member_id, instance_id, .. } = self.by(client);
        self.group.leave(self.now_ms, ticket, &[Leaving { member_id, instance_id }]);
        self.follow(&format!("{client} leaves"))
    }

    /// Lets time pass, and ticks whenever the rebalancer is due.
    fn until(&mut self, end_ms: u64) -> &mut Self {
        while let Some(due_ms) = self.group.due_ms().filter(|due_ms| *due_ms <= end_ms) {
            self.now_ms = self.now_ms.max(due_ms);
            self.group.tick(self.now_ms);
            assert!(self.group.due_ms().is_none_or(|due_ms| due_ms >= self.now_ms), "{:?}", self.group);
            self.follow(&format!("at {}", self.now_ms));
        }
        self.now_ms = end_ms;
        self
    }

    fn fail_over(&mut self) -> &mut Self {
        self.group = Rebalancer::new(self.stored(), self.now_ms);
        self.follow("new coordinator")
    }

    /// Carries out the rebalancer's steps, and adds the event and the resulting answers to the transcript.
    fn follow(&mut self, event: &str) -> &mut Self {
        let mut caused = Vec::new();
        for step in self.group.take_steps() {
            match step {
                Step::Store { revision, change } => {
                    let command = GroupCommand::Classic { group: "g".to_owned(), revision, change };
                    assert_eq!(self.replicated.apply_group(At { index: 1, time_ms: 1 }, command), Ok(()));
                }
                Step::Answer(ticket, answer) => {
                    let client = self.tickets[usize::try_from(ticket).expect("few tickets")];
                    caused.push(format!("{client} {}", self.receive(client, answer)));
                }
            }
        }
        assert_eq!(self.group.stored, self.stored());
        let caused = if caused.is_empty() { String::new() } else { format!(": {}", caused.join(", ")) };
        writeln!(self.transcript, "{event}{caused} [{}]", self.group.state_name()).expect("a string takes any text");
        self
    }

    fn receive(&mut self, client: char, answer: Answer) -> String {
        let known = self.clients.entry(client).or_insert_with(Committer::outsider);
        match answer {
            Answer::Joined(Joined { generation, protocol, leader, member_id, skip_assignment, members, .. }) => {
                known.member_id = member_id;
                known.generation = generation;
                let mut members: Vec<char> = members.iter().map(|member| Self::name(&member.id)).collect();
                members.sort_unstable();
                let members = String::from_iter(members);
                let skip = if skip_assignment { " skip" } else { "" };
                format!("is in {generation} {protocol} of {}({members}){skip}", Self::name(&leader))
            }
            Answer::IdRequired(id) => {
                known.member_id = id;
                "gets an id".to_owned()
            }
            Answer::Synced(synced) => format!("owns {}", String::from_utf8_lossy(&synced.assignment)),
            Answer::Left(outcomes) => format!("left {:?}", outcomes[0]),
            Answer::Rejected(rejected) => format!("{rejected:?}"),
        }
    }
}

#[test]
fn a_new_member_causes_a_rebalance_during_which_the_old_generation_may_commit() {
    let mut world = World::new();
    let join = || Join { requires_id: true, ..plain() };
    world.join('a', join()).join('a', join()).commit('a').sync('a').commit('a');
    world.join('b', join()).beat('a').join('b', join()).beat('a').commit('a').sync('a');
    let before = world.by('a');
    world.join('a', join()).sync('b').beat('b').sync('a').commit('z');
    insta::assert_snapshot!(world.transcript, @r"
    a joins: a gets an id [Empty]
    a joins: a is in 1 range of a(a) [CompletingRebalance]
    a commits Err(Rebalancing) [CompletingRebalance]
    a syncs: a owns a [Stable]
    a commits Ok(()) [Stable]
    b joins: b gets an id [Stable]
    a beats Ok(()) [Stable]
    b joins [PreparingRebalance]
    a beats Err(Rebalancing) [PreparingRebalance]
    a commits Ok(()) [PreparingRebalance]
    a syncs: a Rebalancing [PreparingRebalance]
    a joins: a is in 2 range of a(ab), b is in 2 range of a() [CompletingRebalance]
    b syncs [CompletingRebalance]
    b beats Ok(()) [CompletingRebalance]
    a syncs: a owns a, b owns b [Stable]
    z commits Err(UnknownMember) [Stable]
    ");
    assert_eq!(world.replicated.groups().check_commit("g", &before, false), Err(GroupRejected::IllegalGeneration));
}

#[test]
fn the_first_rebalance_waits_while_members_arrive() {
    let mut world = World::new();
    let join = || Join { initial_delay_ms: 3_000, ..plain() };
    world.join('a', join()).until(2_000).join('b', join()).until(7_000);
    insta::assert_snapshot!(world.transcript, @r"
    a joins [PreparingRebalance]
    b joins [PreparingRebalance]
    at 3000 [PreparingRebalance]
    at 6000: a is in 1 range of a(ab), b is in 1 range of a() [CompletingRebalance]
    ");
}

#[test]
fn a_rejoin_causes_a_rebalance_only_with_new_metadata_or_from_the_leader_of_a_stable_group() {
    let mut world = World::stable(&plain(), &plain());
    // A cooperative consumer joins again with the partitions that it still owns.
    let revoked = || dynamic(&[("range", b"fewer")]);
    world.join('b', plain()).join('b', revoked()).join('b', revoked()).join('a', plain());
    world.join('a', plain()).sync('a').join('a', plain());
    insta::assert_snapshot!(world.transcript, @r"
    b joins: b is in 2 range of a() [Stable]
    b joins [PreparingRebalance]
    b joins: b Rebalancing [PreparingRebalance]
    a joins: a is in 3 range of a(ab), b is in 3 range of a() [CompletingRebalance]
    a joins: a is in 3 range of a(ab) [CompletingRebalance]
    a syncs: a owns a [Stable]
    a joins [PreparingRebalance]
    ");
}

#[test]
fn the_members_vote_among_the_protocols_that_all_support() {
    let mut world = World::new();
    let offers = |names: &[&str]| Join {
        initial_delay_ms: 1,
        ..dynamic(&names.iter().map(|name| (*name, &b""[..])).collect::<Vec<_>>())
    };
    world.join('a', offers(&["x", "y", "z"])).join('b', offers(&["w", "z", "y"])).join('c', offers(&["z", "x", "y"]));
    world.join('d', offers(&["x", "w"])).join('e', offers(&[]));
    world.join('f', Join { protocol_type: "connect".to_owned(), ..offers(&["z"]) }).until(2);
    insta::assert_snapshot!(world.transcript, @r"
    a joins [PreparingRebalance]
    b joins [PreparingRebalance]
    c joins [PreparingRebalance]
    d joins: d OtherProtocol [PreparingRebalance]
    e joins: e OtherProtocol [PreparingRebalance]
    f joins: f OtherProtocol [PreparingRebalance]
    at 1 [PreparingRebalance]
    at 2: a is in 1 z of a(abc), b is in 1 z of a(), c is in 1 z of a() [CompletingRebalance]
    ");
}

#[test]
fn a_member_that_leaves_or_expires_is_fenced_and_a_waiting_rebalance_continues() {
    let mut world = World::stable(&plain(), &plain());
    world.join('c', plain()).join('b', plain()).leave('a').commit('a').leave('a').sync('c').sync('b');
    world.until(9_000).beat('c').until(10_000).commit('b').beat('b').leave('c').commit('z');
    insta::assert_snapshot!(world.transcript, @r"
    c joins [PreparingRebalance]
    b joins [PreparingRebalance]
    a leaves: b is in 3 range of b(bc), c is in 3 range of b(), a left Ok(()) [CompletingRebalance]
    a commits Err(UnknownMember) [CompletingRebalance]
    a leaves: a left Err(UnknownMember) [CompletingRebalance]
    c syncs [CompletingRebalance]
    b syncs: b owns b, c owns c [Stable]
    c beats Ok(()) [Stable]
    at 10000 [PreparingRebalance]
    b commits Err(UnknownMember) [PreparingRebalance]
    b beats Err(UnknownMember) [PreparingRebalance]
    c leaves: c left Ok(()) [Empty]
    z commits Ok(()) [Empty]
    ");
    assert!(world.group.is_idle());
}

#[test]
fn live_members_that_never_join_or_sync_are_removed_at_the_rebalance_timeout() {
    let slow = || Join { member: ClassicMember { session_timeout_ms: 100_000, ..plain().member }, ..plain() };
    let mut world = World::stable(&slow(), &slow());
    world.join('c', slow()).join('a', slow()).until(30_000).sync('c').until(60_000).join('c', slow());
    insta::assert_snapshot!(world.transcript, @r"
    c joins [PreparingRebalance]
    a joins [PreparingRebalance]
    at 30000: a is in 3 range of a(ac), c is in 3 range of a() [CompletingRebalance]
    c syncs [CompletingRebalance]
    at 60000: c Rebalancing [PreparingRebalance]
    c joins: c is in 4 range of c(c) [CompletingRebalance]
    ");
}

#[test]
fn a_rebalance_waits_for_a_client_that_was_given_a_member_id_only_until_that_id_expires() {
    let mut world = World::new();
    world.join('a', Join { requires_id: true, ..plain() }).join('b', plain()).until(10_000).join('a', plain());
    insta::assert_snapshot!(world.transcript, @r"
    a joins: a gets an id [Empty]
    b joins [PreparingRebalance]
    at 10000: b is in 1 range of b(b) [CompletingRebalance]
    a joins: a UnknownMember [CompletingRebalance]
    ");
}

#[test]
fn a_new_coordinator_gives_full_sessions_and_continues_where_the_last_one_stopped() {
    let mut world = World::stable(&plain(), &plain());
    world.until(9_999).fail_over().until(19_998).beat('a').beat('b').join('b', plain()).sync('b').commit('b');
    world.leave('b').fail_over().beat('a').join('a', plain()).fail_over().join('a', plain()).sync('a');
    insta::assert_snapshot!(world.transcript, @r"
    new coordinator [Stable]
    a beats Ok(()) [Stable]
    b beats Ok(()) [Stable]
    b joins: b is in 2 range of a() [Stable]
    b syncs: b owns b [Stable]
    b commits Ok(()) [Stable]
    b leaves: b left Ok(()) [PreparingRebalance]
    new coordinator [PreparingRebalance]
    a beats Err(Rebalancing) [PreparingRebalance]
    a joins: a is in 3 range of a(a) [CompletingRebalance]
    new coordinator [CompletingRebalance]
    a joins: a is in 3 range of a(a) [CompletingRebalance]
    a syncs: a owns a [Stable]
    ");
}

#[test]
fn a_restarted_static_member_keeps_its_assignment_and_fences_its_predecessor() {
    let one = fixed("one", plain());
    let two = fixed("two", plain());
    let mut world = World::stable(&one, &two);
    world.join('c', two.clone()).sync('c').fail_over().beat('b').commit('b').commit('c').join('b', two);
    world.join('d', one.clone()).sync('d').join('e', Join { can_skip_assignment: false, ..one }).sync('e');
    insta::assert_snapshot!(world.transcript, @r"
    c joins: c is in 2 range of a() [Stable]
    c syncs: c owns b [Stable]
    new coordinator [Stable]
    b beats Err(FencedInstance) [Stable]
    b commits Err(FencedInstance) [Stable]
    c commits Ok(()) [Stable]
    b joins: b FencedInstance [Stable]
    d joins: d is in 2 range of d(cd) skip [Stable]
    d syncs: d owns a [Stable]
    e joins: e is in 2 range of d() [Stable]
    e syncs: e owns a [Stable]
    ");
}

#[test]
fn a_static_member_that_restarts_with_other_topics_or_before_the_assignment_causes_a_rebalance() {
    let one = fixed("one", plain());
    let two = fixed("two", dynamic(&[("range", b"\0\0\0\0\0\x01\0\x01u")]));
    let mut world = World::stable(&one, &fixed("two", plain()));
    world.join('c', two.clone()).fail_over().join('d', two.clone()).join('a', one).sync('d').join('e', two);
    insta::assert_snapshot!(world.transcript, @r"
    c joins [PreparingRebalance]
    new coordinator [Stable]
    d joins [PreparingRebalance]
    a joins: a is in 3 range of a(ad), d is in 3 range of a() [CompletingRebalance]
    d syncs [CompletingRebalance]
    e joins: d FencedInstance [PreparingRebalance]
    ");
}

#[test]
fn a_static_member_outlasts_the_rebalance_timeout_but_does_not_lead() {
    let one = fixed("one", Join { member: ClassicMember { session_timeout_ms: 50_000, ..plain().member }, ..plain() });
    let mut world = World::stable(&one, &plain());
    world.join('b', dynamic(&[("range", b"changed")])).until(30_000).sync('b');
    let ticket = world.ticket('z');
    world.group.leave(30_000, ticket, &[Leaving { member_id: String::new(), instance_id: Some("one".to_owned()) }]);
    world.follow("z removes one");
    insta::assert_snapshot!(world.transcript, @r"
    b joins [PreparingRebalance]
    at 30000: b is in 3 range of b(ab) [CompletingRebalance]
    b syncs: b owns b [Stable]
    z removes one: z left Ok(()) [PreparingRebalance]
    ");
}

#[test]
fn a_group_refuses_members_and_metadata_beyond_its_limits() {
    let mut world = World::new();
    let mut large = plain();
    large.member.protocols[0].metadata = Payload(vec![0; METADATA_BYTES_MAX / 2].into());
    world.join('a', large.clone()).join('b', large);
    assert!(world.transcript.ends_with("b joins: b TooLarge [CompletingRebalance]\n"), "{}", world.transcript);
    for random in 0..MEMBERS_MAX {
        world.group.join(0, 0, Join { requires_id: true, ..plain() }, random as u128);
    }
    let steps = world.group.take_steps();
    assert!(matches!(steps[MEMBERS_MAX - 2], Step::Answer(_, Answer::IdRequired(_))));
    assert_eq!(steps[MEMBERS_MAX - 1], Step::Answer(0, Answer::Rejected(GroupRejected::TooLarge)));
}

#[test]
fn every_request_is_answered_once_and_an_abandoned_group_becomes_empty() {
    for seed in 0..200_u64 {
        let mut world = World::new();
        let mut answered = 0;
        for step in 0..60_u64 {
            let random = xxhash_rust::xxh3::xxh3_64_with_seed(&step.to_le_bytes(), seed).to_le_bytes();
            let client = char::from(b'a' + random[0] % 4);
            let join = if random[1] < 50 { dynamic(&[("range", b"other")]) } else { plain() };
            let join =
                Join { requires_id: random[2] < 128, initial_delay_ms: u32::from(random[3] % 2) * 3_000, ..join };
            match random[4] % 12 {
                0..=3 => world.join(client, if client < 'c' { join } else { fixed("one", join) }),
                4..=6 => world.sync(client),
                7 => world.leave(client),
                8 => world.until(world.now_ms + u64::from(random[5]) * 100),
                9 if world.group.members.values().all(|member| member.waiting.is_none()) => world.fail_over(),
                _ => {
                    world.clients.remove(&client);
                    continue;
                }
            };
        }
        world.until(world.now_ms + 3_600_000);
        for line in world.transcript.lines() {
            answered += line.split_once(": ").map_or(0, |(_, answers)| answers.split(", ").count());
        }
        assert_eq!(answered, world.tickets.len(), "seed {seed}\n{}", world.transcript);
        assert!(world.group.is_idle() && world.stored().members.is_empty(), "seed {seed}\n{}", world.transcript);
    }
}
