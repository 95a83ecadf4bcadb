//! Tests the stored bytes of Kafka's coordinator, and the trimming of its log. If golden bytes change, stored data can
//! no longer be read.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::coordinator::transactions::TransactionCommand;
use quorate_model::coordinator::{
    ClassicChange, ClassicMember, Committer, CoordinatorCommand, CoordinatorEntry, CoordinatorReply, GroupCommand,
    GroupRejected, NewOffset, OffsetCommit, Protocol, partition_of,
};
use quorate_model::level::command_level;
use quorate_model::partition::Payload;
use quorate_model::{
    Change, Codec, Machine, MachineKind, PartitionCommand, PartitionId, Record, RecordBatchBuilder, Reply, TopicId,
};

const HERE: PartitionId = PartitionId::new(TopicId::new(9), 3);
const CONSUMED: PartitionId = PartitionId::new(TopicId::new(1), 2);

fn hex(bytes: &[u8]) -> String {
    let line = |line: &[u8]| line.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    bytes.chunks(48).map(line).collect::<Vec<_>>().join("\n")
}

fn entry(cut: bool, commands: Vec<GroupCommand>) -> Bytes {
    let commands = commands.into_iter().map(CoordinatorCommand::Group).collect();
    PartitionCommand::Coordinate(CoordinatorEntry { time_ms: 1_700_000_000_000, cut, commands }).encode()
}

/// One command of each kind. The last one is rejected.
fn commands() -> Vec<GroupCommand> {
    let group = || "g".to_owned();
    let payload = |bytes| Payload(Bytes::from_static(bytes));
    let member = |instance_id: Option<&str>| ClassicMember {
        instance_id: instance_id.map(str::to_owned),
        client_id: "c".to_owned(),
        client_host: "/h".to_owned(),
        session_timeout_ms: 45_000,
        rebalance_timeout_ms: 300_000,
        protocols: vec![Protocol { name: "range".to_owned(), metadata: payload(b"meta") }],
        assignment: payload(b""),
    };

    let changes = [
        ClassicChange::Generation {
            protocol_type: "consumer".to_owned(),
            protocol: "range".to_owned(),
            leader: "a".to_owned(),
            members: BTreeMap::from([("a".to_owned(), member(Some("i"))), ("b".to_owned(), member(None))]),
        },
        ClassicChange::Assign(BTreeMap::from([("a".to_owned(), payload(b"mine"))])),
        ClassicChange::Replace { old: "a".to_owned(), new: "z".to_owned(), member: member(Some("i")) },
        ClassicChange::Remove(vec!["b".to_owned()]),
    ];

    let offsets = || vec![NewOffset { partition: CONSUMED, offset: 300, leader_epoch: -1, metadata: "m".to_owned() }];
    let by = Committer { member_id: "z".to_owned(), instance_id: Some("i".to_owned()), generation: 1 };
    let classic =
        (0..).zip(changes).map(|(revision, change)| GroupCommand::Classic { group: group(), revision, change });
    let others = [
        GroupCommand::Commit(OffsetCommit { group: group(), by, offsets: offsets() }),
        GroupCommand::Import { group: "h".to_owned(), offsets: offsets(), removed: vec![HERE] },
        GroupCommand::RemoveOffsets { group: "h".to_owned(), partitions: vec![CONSUMED], through_index: 7 },
        GroupCommand::Delete { group: group(), with_offsets: true },
    ];
    classic.chain(others).collect()
}

#[test]
fn entries_replies_and_checkpoints_keep_their_bytes() {
    let kind = MachineKind::Partition(HERE);
    let encoded = entry(true, commands());
    assert_eq!(command_level(&encoded), 3);
    let mut machine = Machine::new(kind);
    let reply = machine.apply(1, &encoded).reply;
    let mut replies = vec![CoordinatorReply::Group(Ok(())); 7];
    replies.push(CoordinatorReply::Group(Err(GroupRejected::NotEmpty)));
    assert_eq!(reply, Reply::Coordinated(replies));
    assert_eq!(Machine::restore(kind, &machine.checkpoint()).as_ref(), Ok(&machine));
    let all = [encoded, reply.encode(), machine.checkpoint()].map(|bytes| hex(&bytes));
    insta::assert_snapshot!(all.join("\n\n"), @r"
    31fd0068e5cf8b010000010800010167000008636f6e73756d65720572616e676501610201610101690163022f68fbc8
    affce0930400010572616e6765046d657461000162000163022f68fbc8affce0930400010572616e6765046d65746100
    000101670101010161046d696e650001016702020161017a0101690163022f68fbc8affce0930400010572616e676504
    6d6574610000010167030301016200000167017a01016902010102fb580201016d00020168010102fb580201016d0109
    0300030168010102070004016701

    020a080000000000000000000000000000000106

    0d0903010100000200000000000000000001010000fd0068e5cf8b010000000000000000000000000000000000000000
    000000000000000000017d0102016700040208636f6e73756d65720572616e6765017a01017a0101690163022f68fbc8
    affce0930400010572616e6765046d657461046d696e650101010102fb580201016dfd0068e5cf8b010000010000a041
    01680000000000000000000001fd0068e5cf8b01000000000000fb630100000000000000000000010000000800000000
    00000000
    ");
}

#[test]
fn the_coordinator_partition_of_a_group_id_never_changes() {
    insta::assert_snapshot!(format!("{:?}", ["", "billing", "app-1", "größe"].map(partition_of)), @"[2, 2, 0, 12]");
}

#[test]
fn a_coordinator_entry_with_the_cut_flag_keeps_a_checkpoint_and_trims_up_to_the_previous_such_entry() {
    let mut machine = Machine::new(MachineKind::Partition(HERE));
    let mut apply = |index, cut| {
        let changes = machine.apply(index, &entry(cut, Vec::new())).changes;
        (changes, machine.as_partition().unwrap().retained().log_segments.trimmed_index())
    };
    assert_eq!(apply(1, false), (vec![], None));
    assert_eq!(apply(100, true), (vec![Change::Checkpoint], None));
    assert_eq!(apply(101, false), (vec![], None));
    assert_eq!(apply(200, true), (vec![Change::Checkpoint], Some(100)));
    assert_eq!(apply(300, true), (vec![Change::Checkpoint], Some(200)));
}

#[test]
fn a_partition_with_records_refuses_coordinator_entries() {
    let mut machine = Machine::new(MachineKind::Partition(HERE));
    let mut batch = RecordBatchBuilder::new(HERE, Codec::None, None);
    batch.push(Record::new(1, "", [], "kept")).unwrap();
    machine.apply(1, &PartitionCommand::Append { time_ms: 1, batch: batch.build().unwrap().bytes().clone() }.encode());
    let applied = machine.apply(2, &entry(true, commands()));
    assert!(matches!(applied.reply, Reply::Refused(_)) && applied.changes.is_empty(), "{applied:?}");
}

#[test]
fn the_init_command_with_a_limit_of_transactional_ids_keeps_its_bytes_and_needs_level_4() {
    let init = TransactionCommand::InitWithLimit {
        id: "t".to_owned(),
        timeout_ms: 9,
        expected: None,
        fresh: 7,
        ids_max: 20_000,
    };
    let commands = vec![CoordinatorCommand::Transaction(init)];
    let command = PartitionCommand::Coordinate(CoordinatorEntry { time_ms: 1, cut: false, commands });
    let encoded = command.encode();
    assert_eq!((command_level(&encoded), PartitionCommand::decode(&encoded)), (4, Ok(command)));
    insta::assert_snapshot!(hex(&encoded), @"3c01000102090174090007fb204e");
}
