//! Tests appends with an expected stream version, which the leader plans and the state machine verifies.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::{prop_assert, prop_assert_eq, proptest};
use quorate_model::limits::RECENT_KEYS;
use quorate_model::partition::commit::{GroupCommit, Lookup, MessageLocation, Plan, Request, Verdict, append_key};
use quorate_model::partition::streams::{Expected, StreamKey};
use quorate_model::partition::{Payload, TransactionRejected};
use quorate_model::{Change, Offset, PartitionCommand, PartitionId, PartitionMachine, Record, Reply, TopicId};

use super::{hex, seeded};

const KEYED: PartitionId = PartitionId::new(TopicId::new(1).keyed(), 0);

/// A partition of a keyed topic, with its stream index.
struct Leader {
    machine: PartitionMachine,
    /// The stream index rows: first offset of the index period, key hash, and message offset.
    rows: BTreeSet<(Offset, StreamKey, Offset)>,
}

impl Leader {
    fn new() -> Self {
        Self { machine: PartitionMachine::new(KEYED), rows: BTreeSet::new() }
    }

    fn apply(&mut self, command: &PartitionCommand) -> Reply {
        let index = self.machine.last_index().unwrap_or(0) + 1;
        let applied = self.machine.apply(index, PartitionCommand::decode(&command.encode()).unwrap());
        for change in applied.changes {
            match change {
                Change::Streams(new) => {
                    self.rows.extend(new.rows.iter().map(|(key, row)| (new.period, *key, row.offset)))
                }
                Change::StreamsTrimmed(kept) => self.rows.retain(|(period, ..)| *period >= kept),
                _ => {}
            }
        }
        applied.reply
    }

    fn publish(&mut self, key: &str, count: usize) {
        self.apply(&PartitionCommand::Append { time_ms: 1, batch: events(key, count).0 });
    }

    fn commit(&mut self, entry: Option<GroupCommit>) -> bool {
        matches!(self.apply(&PartitionCommand::GroupCommit(entry.unwrap())), Reply::GroupCommitted(Ok(_)))
    }

    fn version(&self, key: StreamKey) -> Option<Offset> {
        let scope = self.machine.index_scope();
        let rows = self.rows.iter().filter(|row| scope.periods.contains(&row.0) && row.1 == key);
        rows.map(|row| row.2).filter(|offset| scope.offsets.contains(offset)).max()
    }

    fn plan(&self, requests: &[Request]) -> (Option<GroupCommit>, Vec<Verdict>) {
        let known = Lookup {
            ids: self.machine.commits().ids().find(&requests.iter().flat_map(Request::ids).collect()),
            versions: requests.iter().filter_map(|it| Some((it.stream()?, self.version(it.stream()?)?))).collect(),
            end: self.machine.next_offset(),
            ..Lookup::default()
        };
        Plan::new(&self.machine, known, &requests.iter().collect::<Vec<_>>(), 1).finish(9).unwrap()
    }
}

fn events(key: &str, count: usize) -> Payload {
    Payload::of(KEYED, vec![Record::new(0, key.to_owned(), [], "e"); count]).unwrap()
}

/// An append of two events.
fn append(id: u128, key: &str, expected: Option<Offset>) -> Request {
    let expected = Expected::Version(expected);
    let batch = events(key, 2);
    Request::Append { id: Some(id), key: StreamKey::of(key.as_bytes()), expected, batch }
}

#[test]
fn of_two_conditional_appends_one_succeeds_and_one_gets_the_current_version() {
    let mut leader = Leader::new();
    let requests = [append(1, "a", None), append(2, "a", None), append(3, "b", None)];
    let (entry, verdicts) = leader.plan(&requests);
    let at = |place| Verdict::Accepted(vec![place]);
    assert_eq!(verdicts, [at(MessageLocation::Here(1)), Verdict::Deferred, at(MessageLocation::Here(3))]);
    assert!(leader.commit(entry));
    let version = Offset::new(1);
    let lost = TransactionRejected::VersionMismatch { partition: KEYED, expected: None, current: Some(version) };
    assert_eq!(
        leader.plan(&requests[..2]),
        (None, vec![at(MessageLocation::Duplicate(version)), Verdict::Refused(lost)])
    );
}

#[test]
fn a_conditional_append_is_deferred_if_a_publish_precedes_it_in_the_same_group_commit() {
    let publish = Request::publish(vec![Some(7)], events("a", 1)).unwrap();
    assert_eq!(Leader::new().plan(&[publish, append(1, "a", None)]).1[1], Verdict::Deferred);
}

#[test]
fn a_planned_append_survives_writes_to_other_keys_up_to_the_recent_keys_limit() {
    for (more, is_accepted) in [(0, true), (1, false)] {
        let mut leader = Leader::new();
        let (entry, _) = leader.plan(&[append(1, "a", None)]);
        (0..more).for_each(|_| leader.publish("a", 1));
        (0..RECENT_KEYS / 512).for_each(|_| leader.publish("b", 512));
        assert_eq!(leader.commit(entry), is_accepted);
    }
}

#[test]
fn trimming_the_log_deletes_rows_of_the_stream_index() {
    let mut leader = Leader::new();
    for end in 1..200_u64 {
        leader.publish(&end.to_string(), 1);
        leader.apply(&PartitionCommand::CloseSegment);
        leader.apply(&PartitionCommand::TrimTo { offset: Offset::new(end.saturating_sub(10)) });
        assert!(leader.rows.len() <= 22, "{} rows for 10 messages", leader.rows.len());
    }
    leader.apply(&PartitionCommand::TrimTo { offset: leader.machine.next_offset() });
    assert!(leader.rows.is_empty());
}

#[test]
fn erasure_needs_a_rewrite_while_the_stream_index_has_rows_before_the_log_start() {
    let mut leader = Leader::new();
    for end in 1..50_u64 {
        leader.publish(&end.to_string(), 1);
        leader.apply(&PartitionCommand::CloseSegment);
        leader.apply(&PartitionCommand::TrimTo { offset: Offset::new(end.saturating_sub(10)) });

        let has_removed_rows = leader.rows.iter().any(|(.., offset)| *offset < leader.machine.log_start());
        assert_eq!(leader.machine.may_store_deleted(), has_removed_rows, "after {end} messages");
    }
    assert!(leader.machine.may_store_deleted());

    leader.apply(&PartitionCommand::TrimTo { offset: leader.machine.next_offset() });
    assert!(!leader.machine.may_store_deleted());
}

#[test]
fn formats_of_streams_never_change() {
    let mut leader = Leader::new();
    leader.publish("a", 1);
    let request = append(append_key(StreamKey::of(b"a"), "id"), "a", Some(Offset::ZERO));
    let encoded = request.encode();
    let command = PartitionCommand::GroupCommit(leader.plan(&[request]).0.unwrap());
    leader.apply(&command);
    let checkpoint = leader.machine.checkpoint();
    assert_eq!(PartitionMachine::restore(KEYED, &checkpoint).unwrap(), leader.machine);
    insta::assert_snapshot!([encoded, command.encode(), checkpoint].map(|bytes| hex(&bytes)).join("\n"));
}

proptest! {
    #![proptest_config(seeded())]

    /// Planned appends reach the log late, among plain publishes and retention. The reference is a list of all keys.
    #[test]
    fn a_conditional_append_succeeds_only_at_its_expected_version(steps in vec((0_usize..6, 0_usize..3), 1..80)) {
        let mut leader = Leader::new();
        let mut log = Vec::new();
        let mut delayed = Vec::new();
        let last = |log: &[&str], key| log.iter().rposition(|it| *it == key).map(|at| Offset::new(at as u64));
        for (id, (step, pick)) in (0..).zip(steps) {
            let key = ["a", "b", "c"][pick];
            let version = last(&log, key).filter(|offset| *offset >= leader.machine.log_start());
            prop_assert_eq!(leader.version(StreamKey::of(key.as_bytes())), version);
            match step {
                0 => {
                    leader.publish(key, 1);
                    log.push(key);
                }
                1 => _ = leader.apply(&PartitionCommand::CloseSegment),
                2 => _ = leader.apply(&PartitionCommand::TrimTo { offset: Offset::new(log.len().saturating_sub(pick) as u64) }),
                3 => delayed.push((key, last(&log, key), leader.plan(&[append(id, key, version)]).0)),
                _ => if let Some((key, seen, entry)) = delayed.pop() && leader.commit(entry) {
                    prop_assert!(last(&log, key) == seen, "an append was overtaken");
                    log.extend([key; 2]);
                },
            }
        }
    }
}
