//! Commands of the first release must have the same effect in every later version. During a rolling upgrade, replicas
//! of both versions apply them and must reach the same state.

use std::collections::BTreeMap;

use quorate_model::partition::subscription::deliver::LeaseId;
use quorate_model::partition::subscription::{
    DeadLetter, DeliveryCounters, KeyHash, Lane, LanePosition, Position, Retry, Settled, Settlement,
    SubscriptionSnapshot,
};
use quorate_model::{
    AckId, Codec, Machine, MachineKind, Offset, PartitionCommand, PartitionId, Record, RecordBatchBuilder,
    SubscriptionId, TopicId,
};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);

/// The counters of a subscription that starts at offset 0 after retention has removed the log's only two messages.
fn tally_after_retention(counts_removed: bool) -> DeliveryCounters {
    let mut batch = RecordBatchBuilder::new(PARTITION, Codec::None, None);
    for _ in 0..2 {
        batch.push(Record::new(0, "", [], "data")).unwrap();
    }
    let subscription = SubscriptionId::new(7);
    let commands = [
        PartitionCommand::Append { time_ms: 0, batch: batch.build().unwrap().bytes().clone() },
        PartitionCommand::CloseSegment,
        PartitionCommand::TrimTo { offset: Offset::new(2) },
        PartitionCommand::BeginSubscription { subscription, start: Offset::ZERO, counts_removed },
    ];
    let mut machine = Machine::new(MachineKind::Partition(PARTITION));
    for (index, command) in (0..).zip(&commands) {
        machine.apply(index, &command.encode());
    }
    let partition = machine.as_partition().unwrap();
    assert_eq!(partition.log_start(), Offset::new(2));
    let state = partition.subscriptions().get(subscription).unwrap();
    assert_eq!(state.start(), Offset::new(2));
    state.tally()
}

#[test]
fn a_first_release_subscription_does_not_count_already_trimmed_messages_as_lost() {
    assert_eq!(tally_after_retention(false), DeliveryCounters::default());
}

#[test]
fn a_new_subscription_counts_already_trimmed_messages_as_lost() {
    assert_eq!(tally_after_retention(true), DeliveryCounters { lost: 2, ..DeliveryCounters::default() });
}

fn position(offset: u64) -> Position {
    Position::at(Offset::new(offset))
}

/// A settlement with acks, a retry, a dead letter and an expired message.
fn settlement() -> PartitionCommand {
    let mut settled = Settled::default();
    settled.insert(LanePosition::at(Offset::new(2))..LanePosition::at(Offset::new(300)));
    let retry = Retry {
        attempts: 2,
        due_ms: 1_700_000_000_000,
        first_delivered_ms: 1_600_000_000_000,
        bytes: 5,
        expires_ms: 0,
        key: Some(KeyHash(7)),
        error: "timeout".to_owned(),
    };
    let letter = DeadLetter {
        offset: Offset::new(9),
        attempts: 5,
        first_delivered_ms: 1_600_000_000_000,
        returned_ms: 1_700_000_000_000,
        error: String::new(),
    };

    PartitionCommand::Settle(Settlement {
        subscription: SubscriptionId::new(7),
        generation: 0,
        settled: BTreeMap::from([(Lane::LOG, settled)]),
        retries: vec![(position(8), retry)],
        dead: vec![(position(9), letter)],
        acknowledged: 298,
        expired: 1,
    })
}

/// Clients keep ack ids and snapshots across an upgrade, and settlements stay in Raft logs.
#[test]
fn settlements_snapshots_and_ack_ids_keep_the_encoding_of_the_first_release() {
    let settlement = settlement();
    let mut machine = Machine::new(MachineKind::Partition(PARTITION));
    let subscription = SubscriptionId::new(7);
    let start = Offset::ZERO;
    let begin = PartitionCommand::BeginSubscription { subscription, start, counts_removed: false };
    for (index, command) in (0..).zip([begin, settlement.clone()]) {
        machine.apply(index, &command.encode());
    }

    let state = machine.as_partition().unwrap().subscriptions().get(subscription).unwrap();
    let partitions = BTreeMap::from([(4, state.snapshot())]);
    let snapshot = SubscriptionSnapshot { topic: TopicId::new(1), partitions };
    let ack_id = AckId {
        partition: PartitionId::new(TopicId::new(300), 2),
        subscription,
        generation: 3,
        term: 4,
        lease: LeaseId(5),
        position: position(600),
    };

    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    insta::assert_snapshot!([hex(&settlement.encode()), hex(&snapshot.encode()), ack_id.to_string()].join("\n"), @r"
    06070001000001000200fb2c01010000000802fd0068e5cf8b010000fd00806e8774010000050001070774696d656f757401000000090905fd00806e8774010000fd0068e5cf8b01000000fb2a0101
    010101040001000000cb725401
    ng1041r30g2g006r0je0
    ");
    assert_eq!(PartitionCommand::decode(&settlement.encode()), Ok(settlement));
}
