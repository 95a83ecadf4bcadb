//! Tests of offsets, of the limit on the state's size, and of expiry.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::ids::{NodeId, PartitionId, TopicId};
use crate::meta::{ClusterMap, MetaMachine, NewTopic, NodeCommand, NodeInfo, Retention};
use crate::partition::Payload;
use crate::{MetaCommand, TopicName};

const OFFSETS_KEPT_MS: u64 = 7 * 86_400_000;

/// A map with the topics `t` and `u`, whose ids are 1 and 2.
fn map() -> ClusterMap {
    let mut meta = MetaMachine::new();
    let client_address = "a:1".to_owned();
    let peer_address = "a:2".to_owned();
    let info = NodeInfo { client_address, peer_address, store_id: 1, zone: String::new(), level: 3 };
    meta.apply(MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info }));
    for name in ["t", "u"] {
        meta.apply(MetaCommand::CreateTopic(NewTopic {
            time_ms: 0,
            request_id: String::new(),
            name: TopicName::parse(name).expect("a valid name"),
            partitions: 1,
            replication_factor: None,
            retention: Retention::default(),
            max_message_bytes: 1,
            labels: BTreeMap::new(),
        }));
    }
    let map = meta.cluster_map();
    assert_eq!(map.topic("u").map(|topic| topic.id), Some(TopicId::new(2)));
    map
}

fn of_topic(topic: u64) -> PartitionId {
    PartitionId::new(TopicId::new(topic), 0)
}

fn commit(offsets: &[(u64, i64)]) -> OffsetCommit {
    let offset = |&(topic, offset): &(u64, i64)| NewOffset {
        partition: of_topic(topic),
        offset,
        leader_epoch: -1,
        metadata: String::new(),
    };
    OffsetCommit { group: "g".to_owned(), by: Committer::outsider(), offsets: offsets.iter().map(offset).collect() }
}

/// The log entry with this index. Its time in ms equals its index.
fn at(index: u64) -> At {
    At { index, time_ms: index }
}

fn offsets(state: &Coordinator) -> Vec<(u64, i64)> {
    let offsets = state.groups().get("g").into_iter().flat_map(|group| &group.offsets);
    offsets.map(|(partition, stored)| (partition.topic.get(), stored.offset)).collect()
}

/// A generation with one member, which subscribes to `t`, or without members.
fn generation(revision: u64, protocol_type: &str, has_member: bool) -> GroupCommand {
    let metadata = Payload(Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t"));
    let member = ClassicMember {
        instance_id: None,
        client_id: "c".to_owned(),
        client_host: String::new(),
        session_timeout_ms: 6_000,
        rebalance_timeout_ms: 6_000,
        protocols: vec![Protocol { name: "range".to_owned(), metadata }],
        assignment: Payload(Bytes::new()),
    };
    let change = ClassicChange::Generation {
        protocol_type: protocol_type.to_owned(),
        protocol: "range".to_owned(),
        leader: "m".to_owned(),
        members: has_member.then(|| ("m".to_owned(), member)).into_iter().collect(),
    };
    GroupCommand::Classic { group: "g".to_owned(), revision, change }
}

fn delete(with_offsets: bool) -> GroupCommand {
    GroupCommand::Delete { group: "g".to_owned(), with_offsets }
}

#[test]
fn a_transaction_commits_its_pending_offsets_unless_a_later_commit_has_replaced_them() {
    let mut state = Coordinator::default();
    assert_eq!(state.commit_pending(at(1), 7, commit(&[(1, 10), (2, 20)])), Ok(()));
    assert_eq!(state.commit_pending(at(2), 8, commit(&[(1, 11)])), Ok(()));
    assert_eq!(state.commit(at(3), commit(&[(2, 5)])), Ok(()));
    assert_eq!(offsets(&state), [(2, 5)]);
    state.end_pending(at(4), 8, false);
    assert!(state.groups().get("g").is_some_and(|group| group.is_pending(of_topic(1))));
    state.end_pending(at(5), 7, true);
    assert_eq!(offsets(&state), [(1, 10), (2, 5)]);
    assert!(state.groups().get("g").is_some_and(|group| !group.is_pending(of_topic(1))));

    assert_eq!(state.commit_pending(at(6), 7, commit(&[(1, 12)])), Ok(()));
    assert_eq!(state.apply_group(at(7), delete(true)), Ok(()));
    state.end_pending(at(8), 7, true);
    assert_eq!(state, Coordinator::default(), "a deleted group leaves nothing, and doesn't return");
}

#[test]
fn a_command_that_was_built_from_another_state_changes_nothing() {
    let mut state = Coordinator::default();
    let of_member = |generation| OffsetCommit {
        by: Committer { member_id: "m".to_owned(), instance_id: None, generation },
        ..commit(&[(1, 1)])
    };
    assert_eq!(state.commit(at(1), of_member(1)), Err(GroupRejected::NotFound));
    assert_eq!(state.apply_group(at(2), generation(1, "consumer", true)), Err(GroupRejected::Outdated));
    assert_eq!(state, Coordinator::default());
    assert_eq!(state.apply_group(at(3), generation(0, "consumer", true)), Ok(()));
    let before = state.clone();
    assert_eq!(state.apply_group(at(4), generation(0, "consumer", false)), Err(GroupRejected::Outdated));
    assert_eq!(state.commit(at(5), of_member(0)), Err(GroupRejected::IllegalGeneration));
    assert_eq!(state.commit_pending(at(6), 7, of_member(0)), Err(GroupRejected::IllegalGeneration));
    assert_eq!(state.apply_group(at(7), delete(true)), Err(GroupRejected::NotEmpty));
    assert_eq!(state, before);
    assert_eq!(state.commit_pending(at(8), 7, commit(&[(1, 1)])), Ok(()), "old producers name no member");
}

#[test]
fn a_coordinator_at_its_size_limit_still_accepts_changes_that_do_not_grow_its_state() {
    let mut state = Coordinator::default();
    assert_eq!(state.commit(at(1), commit(&[(1, 1)])), Ok(()));
    let mut large = OffsetCommit { group: "large".to_owned(), ..commit(&[(1, 1)]) };
    large.offsets[0].metadata = "x".repeat(STATE_BYTES_MAX - state.bytes() - 2 * ROW_BYTES - large.group.len());
    assert_eq!((state.commit(at(2), large), state.bytes()), (Ok(()), STATE_BYTES_MAX));
    assert_eq!(state.commit(at(3), commit(&[(1, 2), (2, 2)])), Err(GroupRejected::Full));
    assert_eq!(state.commit_pending(at(4), 7, commit(&[(1, 2)])), Err(GroupRejected::Full));
    assert_eq!(state.apply_group(at(5), generation(0, "consumer", true)), Err(GroupRejected::Full));
    assert_eq!((state.commit(at(6), commit(&[(1, 3)])), offsets(&state)), (Ok(()), vec![(1, 3)]));
    assert_eq!(
        state.apply_group(at(7), GroupCommand::Delete { group: "large".to_owned(), with_offsets: true }),
        Ok(())
    );
    assert_eq!(state.commit(at(8), commit(&[(2, 2)])), Ok(()));
}

#[test]
fn imported_offsets_ignore_members_and_a_group_left_without_offsets_or_members_is_deleted() {
    let mut state = Coordinator::default();
    let import = |offsets: &[(u64, i64)], removed| GroupCommand::Import {
        group: "g".to_owned(),
        offsets: commit(offsets).offsets,
        removed,
    };
    assert_eq!(state.apply_group(at(1), generation(0, "consumer", true)), Ok(()));
    assert_eq!((state.apply_group(at(2), import(&[(1, 4)], vec![])), offsets(&state)), (Ok(()), vec![(1, 4)]));
    assert_eq!(state.apply_group(at(3), generation(1, "consumer", false)), Ok(()));
    assert_eq!(state.apply_group(at(4), import(&[], vec![of_topic(1)])), Ok(()));
    assert_eq!(state, Coordinator::default());
}

/// The facts for an expiry at `now_ms`, when the logs of both topics start at offset 10.
fn facts(map: &ClusterMap, through_index: u64, now_ms: Option<u64>) -> OffsetExpiry<'_> {
    let log_starts = [(of_topic(1), 10), (of_topic(2), 10)].into();
    OffsetExpiry { map, through_index, now_ms, kept_ms: OFFSETS_KEPT_MS, log_starts, evicted_until_ms: None }
}

/// Applies what has expired at `now_ms`, and returns the offsets that are left.
fn expire(state: &mut Coordinator, through_index: u64, now_ms: Option<u64>) -> Vec<(u64, i64)> {
    let group = state.groups().get("g").expect("the group exists");
    if let Some(command) = group.expiry("g", &facts(&map(), through_index, now_ms)) {
        assert_eq!(state.apply_group(at(1_000), command), Ok(()));
    }
    offsets(state)
}

#[test]
fn an_idle_offset_stays_while_a_consumer_could_continue_from_it() {
    let mut state = Coordinator::default();
    assert_eq!(state.commit(at(1), commit(&[(1, 9), (2, 10)])), Ok(()));

    let map = map();
    let unanswered = OffsetExpiry { log_starts: BTreeMap::new(), ..facts(&map, 9, Some(u64::MAX)) };
    assert_eq!(state.groups().get("g").and_then(|group| group.expiry("g", &unanswered)), None);
    assert_eq!(expire(&mut state, 9, Some(u64::MAX)), [(2, 10)]);
}

#[test]
fn a_crowded_coordinator_evicts_the_longest_unused_groups_once_they_are_idle() {
    let mut state = Coordinator::default();
    for (time_ms, name) in [(1, "newest"), (2, "oldest"), (3, "newer"), (4, "newest")] {
        let mut large = OffsetCommit { group: name.to_owned(), ..commit(&[(1, 10)]) };
        large.offsets[0].metadata = "x".repeat(expiry::CROWDED_BYTES * 2 / 5);
        assert_eq!(state.evicted_until_ms().is_some(), time_ms == 4);
        assert_eq!(state.commit(at(time_ms), large), Ok(()));
    }

    let map = map();
    let evicted = |now_ms| {
        let expiry = OffsetExpiry { evicted_until_ms: state.evicted_until_ms(), ..facts(&map, 9, Some(now_ms)) };
        Vec::from_iter(state.groups().iter().filter_map(|(id, group)| group.expiry(id, &expiry).map(|_| id)))
    };
    assert!(evicted(OFFSETS_KEPT_MS).is_empty());
    assert_eq!(evicted(u64::MAX), ["oldest"]);
}

#[test]
fn offsets_before_their_logs_expire_a_week_after_their_topic_was_last_consumed() {
    let mut state = Coordinator::default();
    assert_eq!(state.commit(at(1), commit(&[(1, 1), (2, 2), (3, 3)])), Ok(()));
    assert_eq!(state.apply_group(at(2), generation(0, "connect", true)), Ok(()));
    assert_eq!(expire(&mut state, 0, None).len(), 3, "the map may be older than the commit");
    assert_eq!(expire(&mut state, 9, None), [(1, 1), (2, 2)], "topic 3 is deleted");
    assert_eq!(expire(&mut state, 9, Some(u64::MAX)).len(), 2, "the members' topics are unknown");
    assert_eq!(state.apply_group(at(3), generation(1, "consumer", true)), Ok(()));
    assert_eq!(expire(&mut state, 9, Some(OFFSETS_KEPT_MS)).len(), 2);
    assert_eq!(expire(&mut state, 9, Some(OFFSETS_KEPT_MS + 1)), [(1, 1)], "nobody subscribes to `u`");

    assert_eq!(state.apply_group(at(50), generation(2, "consumer", false)), Ok(()));
    assert_eq!(expire(&mut state, 99, Some(OFFSETS_KEPT_MS + 49)), [(1, 1)]);
    assert_eq!(expire(&mut state, 99, None), [(1, 1)], "the time is uncertain");
    assert_eq!(expire(&mut state, 99, Some(OFFSETS_KEPT_MS + 50)), []);
    expire(&mut state, 99, Some(EMPTY_GROUP_KEPT_MS + 49));
    expire(&mut state, 99, Some(EMPTY_GROUP_KEPT_MS + 50));
    assert_eq!(state, Coordinator::default());
}

#[test]
fn an_offset_committed_after_its_expiry_was_decided_is_kept() {
    let mut state = Coordinator::default();
    assert_eq!(state.commit(at(1), commit(&[(1, 1), (2, 2)])), Ok(()));
    let expiry = state.groups().get("g").and_then(|group| group.expiry("g", &facts(&map(), 1, Some(u64::MAX))));
    assert_eq!(state.commit(at(2), commit(&[(2, 3)])), Ok(()));
    assert_eq!(state.apply_group(at(3), expiry.expect("both have expired")), Ok(()));
    assert_eq!(state.apply_group(at(4), delete(false)), Err(GroupRejected::Outdated));
    assert_eq!(offsets(&state), [(2, 3)]);
}
