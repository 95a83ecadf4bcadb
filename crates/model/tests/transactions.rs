//! Tests that a transaction commits atomically and exactly once in its primary partition.

mod commits;
mod imports;
mod streams;

use std::collections::BTreeSet;

use proptest::prelude::{Just, ProptestConfig, prop_assert_eq, prop_oneof, proptest};
use proptest::strategy::Strategy;
use proptest::test_runner::RngSeed;
use quorate_model::limits::{OUTBOX_ENTRIES_MAX, TRANSACTIONS_REMEMBERED};
use quorate_model::partition::subscription::{Position, SubscriptionRejected};
use quorate_model::partition::{Acknowledged, Committed, Payload, Transaction, TransactionRejected};
use quorate_model::{
    AppendRejected, Codec, Machine, MachineKind, Offset, PartitionCommand, PartitionId, Reason, Record, RecordBatch,
    RecordBatchBuilder, Reply, SubscriptionId, TopicId,
};

const PRIMARY: PartitionId = PartitionId::new(TopicId::new(1), 0);
const THERE: PartitionId = PartitionId::new(TopicId::new(2), 3);
const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);

fn batch(to: PartitionId, key: &str, text: &str) -> RecordBatch {
    let mut batch = RecordBatchBuilder::new(to, Codec::None, None);
    batch.push(Record::new(0, key.to_owned(), [], text.to_owned())).unwrap();
    batch.build().unwrap()
}

/// A partition state machine and its next log index.
struct Partition {
    machine: Machine,
    index: u64,
}

impl Partition {
    fn new(partition: PartitionId) -> Self {
        Self { machine: Machine::new(MachineKind::Partition(partition)), index: 0 }
    }

    /// A primary partition with ten messages and one subscription.
    fn primary() -> Self {
        let mut primary = Self::new(PRIMARY);
        for _ in 0..10 {
            primary.append(&batch(PRIMARY, "", "input")).unwrap();
        }
        let subscription = SUBSCRIPTION;
        let start = Offset::ZERO;
        primary.apply(&PartitionCommand::BeginSubscription { subscription, start, counts_removed: true });
        primary
    }

    fn apply(&mut self, command: &PartitionCommand) -> Reply {
        self.index += 1;
        self.machine.apply(self.index, &command.encode()).reply
    }

    fn append(&mut self, batch: &RecordBatch) -> Result<Offset, AppendRejected> {
        match self.apply(&PartitionCommand::Append { time_ms: 0, batch: batch.bytes().clone() }) {
            Reply::Partition(appended) => appended.map(|appended| appended.base_offset),
            other => panic!("{other:?}"),
        }
    }

    fn commit(&mut self, id: u128, inputs: &[u64], texts: &[&str]) -> Result<Committed, TransactionRejected> {
        let positions = inputs.iter().map(|offset| Position::at(Offset::new(*offset))).collect();
        let acknowledged = Acknowledged { subscription: SUBSCRIPTION, generation: 1, positions };
        let batches = texts.iter().map(|text| (THERE, Payload(batch(THERE, "", text).bytes().clone())));
        let acknowledged = (!inputs.is_empty()).then_some(acknowledged);
        let transaction = Transaction { id, time_ms: 5, acknowledged, batches: batches.collect() };
        match self.apply(&PartitionCommand::Transact(transaction)) {
            Reply::Transacted(committed) => committed,
            other => panic!("{other:?}"),
        }
    }

    fn is_settled(&self, offset: u64) -> bool {
        let machine = self.machine.as_partition().unwrap();
        machine.subscriptions().get(SUBSCRIPTION).unwrap().is_settled(Position::at(Offset::new(offset)))
    }
}

#[test]
fn a_transaction_writes_its_outbox_entries_and_acks_atomically() {
    let mut primary = Partition::primary();
    assert_eq!(primary.commit(1, &[2, 3], &["a", "b"]), Ok(Committed { batches: 0..2, duplicate: false }));
    assert!(primary.is_settled(2) && primary.is_settled(3) && !primary.is_settled(4));
    // A retry of the request, then another worker's transaction that acks one of the same messages.
    assert_eq!(primary.commit(1, &[2, 3], &["a", "b"]), Ok(Committed { batches: 0..2, duplicate: true }));
    let position = Position::at(Offset::new(3));
    let refused = primary.commit(2, &[4, 3], &["c"]).unwrap_err();
    assert_eq!((&refused, refused.reason()), (&TransactionRejected::Settled { position }, Reason::DeliveryLost));
    assert!(!primary.is_settled(4), "nothing of it happened");
    assert_eq!(primary.machine.as_partition().unwrap().outgoing().len(), 2);
    let tally = primary.machine.as_partition().unwrap().subscriptions().get(SUBSCRIPTION).unwrap().tally();
    assert_eq!(tally.acknowledged, 2);

    primary.apply(&PartitionCommand::Seek { subscription: SUBSCRIPTION, request: 1, to: Offset::ZERO });
    let moved = primary.commit(3, &[4], &[]).unwrap_err();
    assert!(matches!(moved, TransactionRejected::Subscription(SubscriptionRejected::Moved { .. })), "{moved}");
}

/// Releases 46d3ce5 and 3daef79 let such an entry into the log, where every restart applies it again.
#[test]
fn a_committed_ack_of_the_highest_offset_is_applied_and_settles_nothing() {
    let mut primary = Partition::primary();
    primary.commit(1, &[u64::MAX], &["a"]).unwrap();
    assert!((0..10).all(|offset| !primary.is_settled(offset)));
    assert!(primary.commit(2, &[3], &["b"]).is_ok());
}

#[test]
fn a_full_outbox_rejects_transactions_until_an_entry_is_sent() {
    let mut primary = Partition::primary();
    for id in 0..OUTBOX_ENTRIES_MAX as u128 {
        primary.commit(id, &[], &["x"]).unwrap();
    }
    assert_eq!(primary.commit(u128::MAX, &[1], &["x"]).unwrap_err().reason(), Reason::Overloaded);
    assert!(!primary.is_settled(1));
    primary.apply(&PartitionCommand::OutboxEntriesSent { numbers: vec![0] });
    assert!(primary.commit(u128::MAX, &[1], &["x"]).is_ok());
    // The oldest transaction id has been evicted, so its retry isn't detected as a duplicate.
    let forgotten = (OUTBOX_ENTRIES_MAX - TRANSACTIONS_REMEMBERED) as u128;
    assert!(primary.commit(forgotten + 1, &[], &[]).unwrap().duplicate);
    assert!(!primary.commit(forgotten, &[], &[]).unwrap().duplicate);
}

/// Golden bytes of the primary partition's log entries and checkpoint.
#[test]
fn transaction_encodings_are_stable() {
    let acknowledged =
        Acknowledged { subscription: SUBSCRIPTION, generation: 1, positions: vec![Position::at(Offset::new(300))] };
    let batches = vec![(THERE, Payload(bytes::Bytes::from_static(b"batch")))];
    let transaction = Transaction { id: 0x0102, time_ms: 5, acknowledged: Some(acknowledged), batches };
    let commands =
        [PartitionCommand::Transact(transaction), PartitionCommand::OutboxEntriesSent { numbers: vec![1, 300] }];
    for command in &commands {
        assert_eq!(PartitionCommand::decode(&command.encode()).as_ref(), Ok(command));
    }
    let commands = commands.map(|command| hex(&command.encode()));
    insta::assert_snapshot!(commands.join("\n"), @r"
        0dfb02010501070101000000fb2c01010203056261746368
        0e0201fb2c01
        ");

    let mut primary = Partition::new(PRIMARY);
    primary.commit(0x0102, &[], &["x"]).unwrap();
    let checkpoint = primary.machine.checkpoint();
    assert_eq!(Machine::restore(primary.machine.kind(), &checkpoint).as_ref(), Ok(&primary.machine));
    insta::assert_snapshot!(hex(&checkpoint), @"0d01000101000000000002000000000000000000000000000000000100fb0201000502033e3e0000000100000068ceef590100000000000000000000000000000000000000000000000000000000000000000000000000000006000000000000000178013e01fb020100010000000000000000000000000000000000080000000000000000");
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A step in sending outbox entries to their destination. Steps are generated in any order.
#[derive(Clone, Debug)]
enum Step {
    /// Commits a transaction with one outbox entry.
    Commit,
    /// A current or former leader sends up to `most` unconfirmed outbox entries. The response may be lost.
    Send { leader: usize, most: usize, hears: bool },
    /// A delayed duplicate of an earlier send arrives.
    Again(usize),
    /// A leader reports to the primary partition which outbox entries have arrived.
    Confirm(usize),
    /// A new leader starts, with only the primary partition's committed state.
    Elect(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        Just(Step::Commit),
        (0_usize..3, 1_usize..5, proptest::bool::ANY).prop_map(|(leader, most, hears)| Step::Send {
            leader,
            most,
            hears
        }),
        (0_usize..50).prop_map(Step::Again),
        (0_usize..3).prop_map(Step::Confirm),
        (0_usize..3).prop_map(Step::Elect),
    ]
}

fn seeded() -> ProptestConfig {
    ProptestConfig { rng_seed: RngSeed::Fixed(22), failure_persistence: None, ..ProptestConfig::default() }
}

fn texts(batch: bytes::Bytes) -> Vec<String> {
    let records = RecordBatch::trusted(batch).unwrap().records().unwrap();
    records.iter().map(|record| String::from_utf8(record.data.to_vec()).unwrap()).collect()
}

proptest! {
    #![proptest_config(seeded())]

    /// Each outbox entry is appended once and in order, however often it is sent and however it is merged.
    #[test]
    fn an_outbox_entry_is_appended_to_its_destination_exactly_once(steps in proptest::collection::vec(step(), 1..120)) {
        let mut primary = Partition::primary();
        let mut there = Partition::new(THERE);
        let mut committed = Vec::new();
        let mut arrived = Vec::new();
        let mut sent = Vec::new();
        let mut leaders: [BTreeSet<u64>; 3] = Default::default();
        let mut deliver = |command: &PartitionCommand| {
            let Reply::Partition(answer) = there.apply(command) else { panic!("no append") };
            if answer.as_ref().is_ok_and(|appended| !appended.duplicate) {
                arrived.extend(texts(command.clone().into_batch().unwrap()));
            }
            answer
        };
        // The last leader needs one attempt to learn which entries have arrived, and one to send the rest.
        let all = Step::Send { leader: 0, most: usize::MAX, hears: true };
        for (number, step) in steps.into_iter().chain([Step::Elect(0), all.clone(), all]).enumerate() {
            match step {
                Step::Commit => {
                    primary.commit(number as u128, &[], &[&number.to_string()]).unwrap();
                    committed.push(number.to_string());
                }
                Step::Send { leader, most, hears } => {
                    let outgoing = primary.machine.as_partition().unwrap().outgoing();
                    let unsent = outgoing.staged().map(|(number, _)| number).filter(|number| !leaders[leader].contains(number));
                    let Some(outbox_batch) = outgoing.outbox_batch(unsent.take(most)) else { continue };
                    let (command, _) = outbox_batch.command(PRIMARY, 0).unwrap();
                    let there = &outbox_batch.batches()[..outbox_batch.arrived(&deliver(&command))];
                    leaders[leader].extend(there.iter().map(|(number, _)| number).filter(|_| hears));
                    sent.push(command);
                }
                Step::Again(nth) => drop(sent.get(nth).map(&mut deliver)),
                Step::Confirm(leader) => {
                    let numbers = leaders[leader].iter().copied().collect();
                    primary.apply(&PartitionCommand::OutboxEntriesSent { numbers });
                }
                Step::Elect(leader) => leaders[leader].clear(),
            }
        }
        prop_assert_eq!(arrived, committed, "once and in order");
    }
}
