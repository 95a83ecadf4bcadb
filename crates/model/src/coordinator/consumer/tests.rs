//! Tests of heartbeats, commits and limits in one group.

use super::*;
use crate::coordinator::{GroupCommand, NewOffset, OffsetCommit};

const AT: At = At { index: 1, time_ms: 1 };

/// A coordinator with the group `g`, and the cluster's topics.
pub(super) struct World {
    pub(super) coordinator: Coordinator,
    pub(super) topics: Topics,
}

impl World {
    /// An empty coordinator, and the topic `t` with the id 1 and this number of partitions.
    pub(super) fn new(partitions: u32) -> Self {
        Self {
            coordinator: Coordinator::default(),
            topics: Topics::from([("t".to_owned(), (TopicId::new(1), partitions))]),
        }
    }

    pub(super) fn group(&self) -> ConsumerGroup {
        self.coordinator.groups().get("g").and_then(Group::consumer).cloned().unwrap_or_default()
    }

    pub(super) fn decide(&self, beat: &Heartbeat) -> Result<(Progress, Option<Change>), HeartbeatRefused> {
        self.group().heartbeat(beat, 1, |name| self.topics.get(name).copied())
    }

    pub(super) fn apply(&mut self, change: Change) -> ConsumerReply {
        let before = self.coordinator.clone();
        let reply = self.coordinator.apply_consumer(AT, ConsumerCommand::Change { group: "g".to_owned(), change });
        assert_eq!(self.coordinator.check_step(&before), Ok(()));
        reply
    }

    pub(super) fn beat(&mut self, beat: &Heartbeat) -> Result<Progress, HeartbeatRefused> {
        let (progress, change) = self.decide(beat)?;
        if let Some(change) = change {
            self.apply(change).expect("it follows the current state");
        }
        Ok(progress)
    }

    /// Sends a heartbeat, and shows the answer as `EPOCH [PARTITIONS]`.
    fn answer(&mut self, beat: &Heartbeat) -> String {
        let Progress { epoch, assigned, .. } = self.beat(beat).expect("the member isn't fenced");
        let indexes = assigned.map(|all| all.iter().map(|it| it.index).collect::<Vec<_>>());
        format!("{epoch}{}", indexes.map(|it| format!(" {it:?}")).unwrap_or_default())
    }

    pub(super) fn commit(&mut self, member: &str, epoch: i32) -> Result<(), GroupRejected> {
        let by = Committer { member_id: member.to_owned(), instance_id: None, generation: epoch };
        let partition = PartitionId::new(TopicId::new(1), 0);
        let offsets = vec![NewOffset { partition, offset: 1, leader_epoch: -1, metadata: String::new() }];
        self.coordinator.apply_group(AT, GroupCommand::Commit(OffsetCommit { group: "g".to_owned(), by, offsets }))
    }
}

pub(super) fn join(member: &str) -> Heartbeat {
    let names = Some(BTreeSet::from(["t".to_owned()]));
    Heartbeat { rebalance_timeout_ms: Some(1_000), names, ..owning(member, JOIN_EPOCH, &[]) }
}

pub(super) fn beat(member: &str, epoch: i32) -> Heartbeat {
    Heartbeat { member_id: member.to_owned(), epoch, ..Heartbeat::default() }
}

fn owning(member: &str, epoch: i32, indexes: &[u32]) -> Heartbeat {
    let owned = indexes.iter().map(|index| PartitionId::new(TopicId::new(1), *index));
    Heartbeat { owned: Some(owned.collect()), ..beat(member, epoch) }
}

fn as_instance(beat: Heartbeat) -> Heartbeat {
    Heartbeat { instance_id: Some("i".to_owned()), ..beat }
}

#[test]
fn a_partition_moves_only_after_its_owner_has_given_it_up() {
    let mut world = World::new(4);
    assert_eq!(world.answer(&join("a")), "1 [0, 1, 2, 3]");
    assert_eq!(world.answer(&join("b")), "2 []");
    assert_eq!(world.answer(&beat("a", 1)), "1 [0, 1]");
    assert_eq!(world.answer(&owning("a", 1, &[0, 1, 2])), "1");
    assert_eq!(world.answer(&beat("b", 2)), "2");
    assert_eq!(world.group().state_name(), "Reconciling");
    assert_eq!(world.commit("a", 1), Ok(()));

    assert_eq!(world.answer(&owning("a", 1, &[0, 1])), "2");
    assert_eq!(world.commit("a", 1), Err(GroupRejected::StaleMemberEpoch));
    assert_eq!(world.answer(&beat("b", 2)), "2 [2, 3]");
    assert_eq!(world.group().state_name(), "Stable");
    assert_eq!(world.decide(&beat("b", 2)).expect("accepted").1, None, "a stable group writes nothing");

    assert_eq!(world.answer(&beat("a", LEAVE_EPOCH)), "-1");
    assert_eq!(world.commit("a", 2), Err(GroupRejected::UnknownMember));
    assert_eq!(world.answer(&beat("b", 2)), "3 [0, 1, 2, 3]");
    assert_eq!(world.commit("b", 2), Ok(()), "it has given up nothing since");
    assert_eq!(world.commit("b", 4), Err(GroupRejected::StaleMemberEpoch));
    assert_eq!(world.commit("", -1), Err(GroupRejected::UnknownMember));
}

#[test]
fn a_new_topic_that_matches_a_regex_is_divided_at_once_among_the_members_with_that_regex() {
    let matching = |names: &[&str], beat| Heartbeat {
        names: None,
        regex: Some("t.*".to_owned()),
        matched: Some(names.iter().map(|name| (*name).to_owned()).collect()),
        ..beat
    };
    let mut world = World::new(4);
    assert_eq!(["a", "b"].map(|member| world.answer(&matching(&[], join(member)))), ["1 []", "2 []"]);
    let first = Heartbeat { outdated_members: vec!["b".to_owned()], ..matching(&["t"], beat("a", 1)) };
    assert_eq!(world.answer(&first), "3 [0, 2]");
    assert_eq!(world.answer(&matching(&[], beat("b", 2))), "4", "this member may not read the topic");
    assert_eq!(world.answer(&beat("a", 3)), "4 [0, 1, 2, 3]");
}

#[test]
fn a_member_that_missed_a_response_gets_its_assignment_again_and_other_epochs_are_fenced() {
    let mut world = World::new(1);
    assert_eq!(world.answer(&join("a")), "1 [0]");
    for (partitions, expected) in [(2, "2 [0, 1]"), (3, "3 [0, 1, 2]")] {
        world.topics.insert("t".to_owned(), (TopicId::new(1), partitions));
        assert_eq!(world.answer(&owning("a", 1, &[0])), expected);
    }
    for fenced in [beat("a", 4), beat("a", 1), owning("a", 1, &[7])] {
        assert_eq!(world.beat(&fenced), Err(HeartbeatRefused::FencedEpoch { sent: fenced.epoch, current: 3 }));
    }
    assert_eq!(world.beat(&beat("b", 3)), Err(HeartbeatRefused::UnknownMember));
}

#[test]
fn a_static_member_restarts_without_a_rebalance() {
    let mut world = World::new(2);
    assert_eq!(world.answer(&as_instance(join("old"))), "1 [0, 1]");
    assert_eq!(world.beat(&as_instance(join("new"))), Err(HeartbeatRefused::UnreleasedInstance));
    assert_eq!(world.answer(&as_instance(beat("old", RESTART_EPOCH))), "-2");
    assert_eq!(world.commit("old", 1), Err(GroupRejected::StaleMemberEpoch));
    assert_eq!(world.answer(&as_instance(join("new"))), "1 [0, 1]");
    assert_eq!(world.beat(&as_instance(beat("old", 1))), Err(HeartbeatRefused::FencedInstance));
    assert_eq!(world.group().members().map(|(id, _)| id).collect::<Vec<_>>(), ["new"]);
}

#[test]
fn a_group_revokes_the_partitions_of_a_deleted_topic_and_assigns_those_of_a_new_one_with_its_name() {
    let mut world = World::new(1);
    assert_eq!(world.answer(&join("a")), "1 [0]");
    world.topics.clear();
    assert_eq!(world.answer(&beat("a", 1)), "1 []");
    assert_eq!(world.answer(&owning("a", 1, &[])), "2");
    world.topics.insert("t".to_owned(), (TopicId::new(2), 2));
    assert_eq!(world.answer(&beat("a", 2)), "3 [0, 1]");
}

#[test]
fn replicas_refuse_an_outdated_change_and_a_second_owner() {
    let mut world = World::new(1);
    let [first, second] = ["a", "b"].map(|id| world.decide(&join(id)).expect("accepted").1.expect("it adds one"));
    assert_eq!(world.apply(first), Ok(()));
    assert_eq!(world.apply(second.clone()), Err(GroupRejected::Outdated));
    assert_eq!(world.apply(Change { revision: 1, ..second }), Err(GroupRejected::Outdated));
    assert_eq!(world.group().members().count(), 1);
}

#[test]
fn a_group_is_limited_in_members_and_in_size() {
    let members = (1..MEMBERS_MAX).map(|id| (id.to_string(), Arc::default())).collect();
    let mut world = World::new(1);
    let change = Change { revision: 0, epoch: 1, map_version: 1, topics: None, removed: Vec::new(), members };
    assert_eq!(world.apply(change), Ok(()));
    let names = Some((0..GROUP_BYTES_MAX / 200).map(|number| format!("{number:0200}")).collect());
    assert!(matches!(world.beat(&Heartbeat { names, ..join("a") }), Err(HeartbeatRefused::TooLarge(_))));
    assert_eq!(world.answer(&join("a")), "2 [0]");
    assert_eq!(world.beat(&join("b")), Err(HeartbeatRefused::TooManyMembers));
}

#[test]
fn the_encodings_of_a_change_and_of_a_group_never_change() {
    fn hex(value: &impl Serialize) -> String {
        crate::codec::encode(0, value)[1..].iter().map(|byte| format!("{byte:02x}")).collect()
    }
    let mut world = World::new(2);
    let first = Heartbeat {
        rack_id: Some("r".to_owned()),
        client_id: "c".to_owned(),
        client_host: "h".to_owned(),
        session_timeout_ms: 45,
        regex: Some("m.*".to_owned()),
        matched: Some(BTreeSet::from(["m".to_owned()])),
        assignor: Some(Assignor::Range),
        ..as_instance(join("a"))
    };
    let change = world.decide(&first).expect("accepted").1.expect("it adds a member");
    let expected = [
        "00 0167 00 02 01 01 01 0174 01 02 00 01",
        "0161 010169 010172 0163 0168 2d fbe803 010174 036d2e2a 01016d 0101 02 00 02 0201000101 00 0201000101",
    ];
    assert_eq!(hex(&ConsumerCommand::Change { group: "g".to_owned(), change }), expected.concat().replace(' ', ""));
    for beat in [first, Heartbeat { assignor: Some(Assignor::Uniform), ..join("b") }, beat("a", 1)] {
        world.answer(&beat);
    }
    let expected = [
        "03 04 01 01 0174 01 02 02",
        "0161 010169 010172 00 00 00 fbe803 010174 036d2e2a 01016d 0101 02 00 02 010100 010101 010100",
        "0162 00 00 00 00 00 fbe803 010174 00 00 0100 04 00 04 00 00 010101",
    ];
    assert_eq!(hex(&world.group()), expected.concat().replace(' ', ""));
}
