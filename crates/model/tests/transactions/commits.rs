//! Tests group commits, which the leader plans and the state machine verifies.

mod deduplication;
mod outputs;

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::{prop_assert_eq, proptest};
use quorate_model::limits::{
    DEDUPLICATION_MS, HALF_MESSAGES_MAX, INTERVALS_SHARED, OUTBOX_ENTRIES_MAX, STALLED_MS, TRANSACTIONS_REMEMBERED,
};
use quorate_model::partition::commit::{
    CheckBack, Decision, Deduplication, GroupCommit, HalfMessage, Lookup, MessageLocation, Outcome, Plan, Remembered,
    Request, Verdict, deduplication_key, transaction_key,
};
use quorate_model::partition::subscription::{self, Lane, Position};
use quorate_model::partition::{Acknowledged, Payload, TransactionRejected};
use quorate_model::{
    Change, DeliveryOptions, Machine, Offset, PartitionCommand, PartitionId, PartitionMachine, Record, Reply,
    Retention, SubscriptionId, TopicId, TopicName,
};

use super::{PRIMARY, Partition, SUBSCRIPTION, THERE, hex, seeded, texts};

/// A primary partition with its stored ids, its clock, and the messages that group commits appended.
struct Leader {
    primary: Partition,
    rows: BTreeMap<(u64, u128), Remembered>,
    now_ms: u64,
    log: Vec<String>,
    deduplication: Deduplication,
    deleted_topics: BTreeSet<TopicId>,
}

impl Leader {
    fn new() -> Self {
        let (deduplication, deleted_topics) = Default::default();
        Self {
            primary: Partition::primary(),
            rows: BTreeMap::new(),
            now_ms: 1,
            log: Vec::new(),
            deduplication,
            deleted_topics,
        }
    }

    fn machine(&self) -> &PartitionMachine {
        self.primary.machine.as_partition().unwrap()
    }

    fn plan(&self, requests: &[Request]) -> (Option<GroupCommit>, Vec<Verdict>) {
        let ids = self.machine().commits().ids();
        let wanted = requests.iter().flat_map(Request::ids).collect::<BTreeSet<_>>();
        let keys = ids.periods().into_iter().flatten().flat_map(|period| wanted.iter().map(move |id| (period, *id)));
        let known = keys.filter_map(|key| Some((key.1, *self.rows.get(&key)?))).chain(ids.find(&wanted)).collect();
        let deduplication = self.deduplication;
        let deleted_topics = self.deleted_topics.clone();
        let known = Lookup { ids: known, deduplication, deleted_topics, ..Lookup::default() };
        Plan::new(self.machine(), known, &requests.iter().collect::<Vec<_>>(), self.now_ms).finish(9).unwrap()
    }

    fn apply(&mut self, entry: GroupCommit) -> Result<Offset, TransactionRejected> {
        let command = PartitionCommand::GroupCommit(entry);
        self.primary.index += 1;
        let applied = self.primary.machine.apply(self.primary.index, &command.encode());
        for change in applied.changes {
            let Change::Ids(ids) = change else { continue };
            self.rows.extend(ids.rows.into_iter().map(|(id, row)| ((ids.period, id), row)));
            self.rows = self.rows.split_off(&(ids.keep_from.unwrap_or(0), 0));
        }
        let Reply::GroupCommitted(outcome) = applied.reply else { panic!("{:?}", applied.reply) };
        self.log.extend(command.into_batch().filter(|_| outcome.is_ok()).into_iter().flat_map(texts));
        outcome
    }

    fn commit(&mut self, requests: &[Request]) -> Vec<Verdict> {
        let (entry, verdicts) = self.plan(requests);
        entry.into_iter().for_each(|entry| _ = self.apply(entry).unwrap());
        verdicts
    }

    fn one(&mut self, request: Request) -> Verdict {
        self.commit(&[request]).remove(0)
    }

    fn staged(&self) -> Vec<Vec<String>> {
        self.machine().outgoing().staged().map(|(_, staged)| texts(staged.batch.0.clone())).collect()
    }
}

/// One message per deduplication id, with the id as its data.
fn payload(to: PartitionId, ids: &[u128]) -> Payload {
    Payload::of(to, ids.iter().map(|id| Record::new(0, "", [], id.to_string()))).unwrap()
}

fn publish(ids: &[u128]) -> Request {
    Request::publish(ids.iter().copied().map(Some).collect(), payload(PRIMARY, ids)).unwrap()
}

fn transaction(id: u128, input: Option<u64>, to: &[PartitionId]) -> Request {
    let positions = input.map(|offset| vec![Position::at(Offset::new(offset))]);
    let acknowledged = positions.map(|positions| Acknowledged { subscription: SUBSCRIPTION, generation: 1, positions });
    Request::Commit { id: Some(id), acknowledged, batches: to.iter().map(|to| (*to, payload(*to, &[id]))).collect() }
}

fn hold(id: u128) -> Request {
    let batches = vec![(PRIMARY, payload(PRIMARY, &[id]))];
    let check = Some(CheckBack { topic: TopicId::new(4), after_ms: 30 });
    Request::Hold {
        id,
        held: HalfMessage {
            name: "n".to_owned(),
            topics: topics("a"),
            time_ms: 0,
            expire_after_ms: 60,
            check,
            batches,
        },
    }
}

fn decide(id: u128, decision: Decision) -> Request {
    Request::Decide { id, topics: topics("a"), decision }
}

fn topics(name: &str) -> Vec<TopicName> {
    vec![TopicName::parse(name).unwrap()]
}

#[test]
fn transactions_share_a_log_entry_and_conflicting_ones_are_deferred() {
    let mut leader = Leader::new();
    let requests = [(1, 0), (2, 1), (1, 0), (3, 1)].map(|(id, input)| transaction(id, Some(input), &[THERE, PRIMARY]));
    let placed = |position| {
        Verdict::Accepted(vec![MessageLocation::Staged { nth: 0, position, count: 1 }, MessageLocation::Here(position)])
    };
    assert_eq!(leader.commit(&requests), [placed(0), placed(1), Verdict::Deferred, Verdict::Deferred]);
    let settled = TransactionRejected::Settled { position: Position::at(Offset::new(1)) };
    assert_eq!(leader.plan(&requests[2..]), (None, vec![Verdict::Repeated, Verdict::Refused(settled)]));
    assert_eq!(leader.log, ["1", "2"]);
    assert_eq!(leader.staged(), [["1", "2"]]);
}

#[test]
fn a_group_commit_is_rejected_if_a_message_it_acks_was_settled_after_planning() {
    let mut leader = Leader::new();
    let (entry, _) = leader.plan(&[transaction(1, Some(0), &[PRIMARY]), transaction(2, Some(1), &[THERE])]);
    leader.primary.commit(3, &[1], &[]).unwrap();
    assert!(matches!(leader.apply(entry.unwrap()), Err(TransactionRejected::Settled { .. })));
    assert!(!leader.primary.is_settled(0) && leader.staged().is_empty() && leader.rows.is_empty());
    assert_eq!(leader.machine().next_offset(), Offset::new(10));
}

fn acknowledge(positions: impl IntoIterator<Item = Position>) -> Request {
    let positions = positions.into_iter().collect();
    let acknowledged = Some(Acknowledged { subscription: SUBSCRIPTION, generation: 1, positions });
    Request::Commit { id: None, acknowledged, batches: Vec::new() }
}

#[test]
fn a_transaction_acknowledges_only_positions_that_can_have_been_delivered() {
    let mut leader = Leader::new();
    let records = [(3, 0), (0, 50), (0, 90)].map(|(priority, deliver_at_ms)| Record {
        options: DeliveryOptions { priority, deliver_at_ms, expire_at_ms: 0 },
        ..Record::default()
    });
    leader.primary.append(&Payload::of(PRIMARY, records).unwrap().batch().unwrap()).unwrap();
    leader.primary.apply(&PartitionCommand::Release { time_ms: 60 });
    let at = |priority, delayed, due_ms, offset| {
        let place = subscription::LanePosition { due_ms, offset: Offset::new(offset) };
        Position { lane: Lane { priority, delayed }, place }
    };
    for (position, why) in [
        (at(0, false, 0, 13), "beyond the log"),
        (at(0, false, 50, 2), "a due time in a lane without any"),
        (at(4, false, 0, 10), "an empty lane"),
        (at(4, true, 50, 10), "an empty delayed lane"),
        (at(3, false, 0, 11), "beyond the lane"),
        (at(0, true, 0, 11), "no due time in a delayed lane"),
        (at(0, true, 90, 12), "not due yet"),
    ] {
        let rejected = TransactionRejected::NeverDelivered { position, end: Offset::new(13) };
        assert_eq!(leader.one(acknowledge([position])), Verdict::Refused(rejected), "{why}");
    }
    let delivered = [at(0, false, 0, 9), at(0, true, 50, 11), at(3, false, 0, 10)];
    assert_eq!(leader.one(acknowledge(delivered)), Verdict::Accepted(Vec::new()));
}

#[test]
fn transactions_cannot_exceed_a_subscriptions_limit_on_ack_intervals() {
    let mut leader = Leader::new();
    // A thousand subscriptions, so that each has a small share of the partition's intervals.
    for subscription in (100..1_099).map(SubscriptionId::new) {
        let start = Offset::ZERO;
        leader.primary.apply(&PartitionCommand::BeginSubscription { subscription, start, counts_removed: true });
    }

    leader.one(publish(&(0..3_000).collect::<Vec<_>>()));
    // Forty of the subscriptions use all of the partition's intervals, so that the tested one can borrow none.
    for subscription in (100..140).map(SubscriptionId::new) {
        let mut settled = subscription::Settled::default();
        let at = |offset| subscription::LanePosition::at(Offset::new(offset));
        (0..1_500).for_each(|nth| settled.insert(at(2 * nth + 1)..at(2 * nth + 2)));
        let settled = [(Lane::LOG, settled)].into();
        let retries = vec![];
        let dead = vec![];
        let settlement = subscription::Settlement {
            subscription,
            generation: 1,
            settled,
            retries,
            dead,
            acknowledged: 0,
            expired: 0,
        };
        leader.primary.apply(&PartitionCommand::Settle(settlement));
    }

    let at = |offset| Position::at(Offset::new(offset));
    let limit = 2 * INTERVALS_SHARED as u64 / 1_000;
    let accepted = Verdict::Accepted(Vec::new());
    assert_eq!(leader.one(acknowledge((1..limit).map(|nth| at(2 * nth)))), accepted);

    let rejected = Verdict::Refused(TransactionRejected::TooScattered { intervals: limit + 1, limit });
    let last_and_one_more = [acknowledge([at(2_000)]), acknowledge([at(2_500)])];
    assert_eq!(leader.commit(&last_and_one_more), [accepted.clone(), rejected.clone()]);
    assert_eq!(leader.one(acknowledge([at(2_500)])), rejected);
    assert_eq!(leader.one(acknowledge([at(2_001), at(2_002)])), accepted, "an interval may still grow");
}

#[test]
fn an_id_is_deduplicated_for_ten_minutes_and_expired_ids_are_deleted() {
    let mut leader = Leader::new();
    let many = TRANSACTIONS_REMEMBERED as u128;
    for minute in 0..40 {
        leader.one(publish(&(minute * many..(minute + 1) * many).collect::<Vec<_>>()));
        let earlier = minute.saturating_sub(9) * many;
        let first = MessageLocation::Duplicate(Offset::new(10 + u64::try_from(earlier).unwrap()));
        assert_eq!(leader.one(publish(&[earlier])), Verdict::Accepted(vec![first]), "minute {minute}");
        assert!(leader.rows.len() <= 20 * TRANSACTIONS_REMEMBERED);
        leader.now_ms += DEDUPLICATION_MS / 10;
    }
    assert_eq!(
        leader.one(publish(&[30 * many; 2])),
        Verdict::Accepted(vec![MessageLocation::Here(0), MessageLocation::DuplicateHere(0)])
    );
}

#[test]
fn the_first_decision_on_a_half_message_is_final() {
    let all = [Decision::Publish, Decision::Discard, Decision::Expire];
    for (first, second) in all.into_iter().flat_map(|first| all.map(|second| (first, second))) {
        let mut leader = Leader::new();
        assert_eq!(leader.one(decide(1, first)), Verdict::Refused(TransactionRejected::NotHeld));
        assert_eq!([leader.one(hold(1)), leader.one(hold(1))], [Verdict::Accepted(vec![]), Verdict::Repeated]);
        assert_eq!(leader.one(transaction(1, None, &[PRIMARY])), Verdict::Refused(TransactionRejected::HalfMessage));
        let forged = Request::Decide { id: 1, topics: topics("other"), decision: first };
        assert_eq!(leader.one(forged), Verdict::Refused(TransactionRejected::NotHeld));
        assert!(leader.log.is_empty() && leader.staged().is_empty());

        assert_eq!(leader.commit(&[decide(1, first), decide(1, second)])[1], Verdict::Deferred);
        let agree = (first == Decision::Publish) == (second == Decision::Publish);
        let told = if agree { Verdict::Repeated } else { Verdict::Refused(TransactionRejected::Decided(first)) };
        assert_eq!(leader.one(decide(1, second)), told, "the first decision");
        // A late retry of the request that stored the half message doesn't recreate it.
        assert_eq!(leader.one(hold(1)), Verdict::Refused(TransactionRejected::Decided(first)));
        assert!(leader.machine().commits().held().is_empty());
        assert_eq!(leader.staged().len(), usize::from(first == Decision::Publish));
    }
}

#[test]
fn a_half_message_with_a_deleted_destination_is_published_to_no_topic() {
    let mut leader = Leader::new();
    let Request::Hold { mut held, .. } = hold(1) else { unreachable!() };
    held.batches.push((THERE, payload(THERE, &[1])));
    held.topics.extend(topics("b"));
    let decide = |decision| Request::Decide { id: 1, topics: held.topics.clone(), decision };
    leader.one(Request::Hold { id: 1, held: held.clone() });
    leader.deleted_topics.insert(THERE.topic);
    let rejected = TransactionRejected::DestinationDeleted { topic: "b".parse().unwrap() };
    assert_eq!(leader.one(decide(Decision::Publish)), Verdict::Refused(rejected));
    assert_eq!(leader.one(decide(Decision::Discard)), Verdict::Accepted(vec![]));
    assert!(leader.log.is_empty() && leader.staged().is_empty());
}

#[test]
fn retention_trims_a_log_of_discarded_half_messages() {
    let mut leader = Leader::new();
    let retention = Retention { age_ms: None, bytes: Some(1_000), messages: None };
    for id in 0..100 {
        leader.one(hold(id));
        leader.one(decide(id, Decision::Discard));
        while let Some(due) = leader.machine().retained().due(&retention, 1) {
            leader.primary.apply(&due);
        }
    }
    assert!(leader.machine().retained().log_segments.trimmed_index() > Some(leader.primary.index / 2));
}

#[test]
fn half_messages_beyond_the_limit_are_rejected() {
    let mut leader = Leader::new();
    let verdicts = leader.commit(&(0..=HALF_MESSAGES_MAX as u128).map(hold).collect::<Vec<_>>());
    assert!(matches!(verdicts[HALF_MESSAGES_MAX], Verdict::Refused(TransactionRejected::TooManyHeld { .. })));
    assert_eq!(leader.machine().commits().held().len(), HALF_MESSAGES_MAX);
}

#[test]
fn an_unavailable_destination_cannot_fill_the_whole_outbox() {
    let mut leader = Leader::new();
    leader.primary.commit(0, &[], &["x"; OUTBOX_ENTRIES_MAX / 2]).unwrap();
    leader.now_ms += 2 * STALLED_MS;
    assert_eq!(leader.one(transaction(1, None, &[THERE])), Verdict::Refused(TransactionRejected::Stalled));
    assert!(matches!(leader.one(transaction(2, None, &[PartitionId::new(THERE.topic, 0)])), Verdict::Accepted(_)));
}

/// Golden bytes of log entries, checkpoints, id rows with their hashed keys, and requests between nodes.
#[test]
fn group_commit_encodings_are_stable() {
    let mut leader = Leader::new();
    leader.one(hold(4));
    let requests = [publish(&[1]), transaction(2, Some(3), &[THERE]), hold(5), decide(4, Decision::Expire)];
    // Outputs and ids with ordering keys have golden bytes of their own.
    let entry = GroupCommit { outputs: Vec::new(), messages: vec![(1, 0)], ..leader.plan(&requests).0.unwrap() };
    leader.apply(entry.clone()).unwrap();
    let (staged, _) = leader.machine().outgoing().outbox_batch([0]).unwrap().command(PRIMARY, 6).unwrap();
    let commands = [PartitionCommand::GroupCommit(entry), staged];
    commands.iter().for_each(|command| assert_eq!(PartitionCommand::decode(&command.encode()).as_ref(), Ok(command)));
    requests.iter().for_each(|request| assert_eq!(Request::decode(&request.encode()).as_ref(), Ok(request)));
    let checkpoint = leader.primary.machine.checkpoint();
    assert_eq!(Machine::restore(leader.primary.machine.kind(), &checkpoint).as_ref(), Ok(&leader.primary.machine));
    let row = Remembered { time_ms: 300, outcome: Outcome::Appended(Offset::new(7)) }.encode();
    let all = commands
        .iter()
        .map(PartitionCommand::encode)
        .chain(requests.iter().map(Request::encode))
        .chain([checkpoint, row]);
    let keys = [transaction_key("a"), deduplication_key("a")].map(|key| format!("{key:032x}"));
    insta::assert_snapshot!(all.map(|bytes| hex(&bytes)).chain(keys).collect::<Vec<_>>().join("\n"));
}

proptest! {
    #![proptest_config(seeded())]

    /// Planned log entries are applied late, out of order or never, as after leader changes.
    #[test]
    fn a_message_id_is_appended_once_despite_late_proposals(steps in vec((vec(0_u128..30, 1..5), 0_usize..4), 1..40)) {
        let mut leader = Leader::new();
        let mut delayed = Vec::new();
        for (ids, arriving) in &steps {
            delayed.extend(leader.plan(&[publish(ids)]).0);
            if *arriving < delayed.len() {
                let _ = leader.apply(delayed.swap_remove(*arriving));
            }
        }
        leader.commit(&steps.iter().map(|(ids, _)| publish(ids)).collect::<Vec<_>>());
        let sent: BTreeSet<String> = steps.iter().flat_map(|(ids, _)| ids).map(u128::to_string).collect();
        leader.log.sort();
        prop_assert_eq!(leader.log, Vec::from_iter(sent), "each id once");
    }
}
