#![allow(clippy::unwrap_used)]

use super::TransactionCommand as C;
use super::*;
use crate::coordinator::{Committer, NewOffset};
use crate::ids::TopicId;

const ONE: PartitionId = PartitionId::new(TopicId::new(1), 0);
const TWO: PartitionId = PartitionId::new(TopicId::new(1), 1);
const FIRST: Producer = Producer { id: 7, epoch: 0 };
const FRESH: u64 = 99;

/// A coordinator with the id `t`, whose producer is [`FIRST`].
struct Driver {
    state: Coordinator,
    at: At,
}

fn epoch(epoch: i16) -> Producer {
    Producer { epoch, ..FIRST }
}

fn producer(reply: TransactionReply) -> Result<Producer, Refusal> {
    reply.map(|outcome| if let Outcome::Producer(it) = outcome { it } else { panic!("{outcome:?}") })
}

impl Driver {
    fn new() -> Self {
        let mut driver = Self { state: Coordinator::default(), at: At { index: 0, time_ms: 0 } };
        assert_eq!(driver.create("t"), Ok(FIRST));
        driver
    }

    fn apply(&mut self, command: C) -> TransactionReply {
        self.at.index += 1;
        self.state.apply_transaction(self.at, command)
    }

    fn create(&mut self, id: &str) -> Result<Producer, Refusal> {
        producer(self.apply(C::Init { id: id.to_owned(), timeout_ms: 1_000, expected: None, fresh: FIRST.id }))
    }

    fn init(&mut self, expected: Option<Producer>) -> Result<Producer, Refusal> {
        producer(self.apply(C::Init { id: "t".to_owned(), timeout_ms: 1_000, expected, fresh: FRESH }))
    }

    fn join(&mut self, producer: Producer, partition: PartitionId, adds: bool) -> Result<u64, Refusal> {
        let joined = self.apply(C::Join { id: "t".to_owned(), producer, partitions: vec![partition], adds });
        joined.map(|outcome| if let Outcome::Joined(it) = outcome { it.serial } else { panic!("{outcome:?}") })
    }

    fn end(&mut self, by: Producer, commit: bool, raises_epoch: bool) -> Result<Producer, Refusal> {
        let fresh = raises_epoch.then_some(FRESH);
        producer(self.apply(C::End { id: "t".to_owned(), producer: by, commit, fresh }))
    }

    /// Records that all partitions have received the transaction's end, and returns that end.
    fn finish(&mut self) -> TransactionEnd {
        let Phase::Ending(Decision { end, .. }) = self.id().phase else { panic!("{:?}", self.id()) };
        assert_eq!(self.state.transactions.ending().count(), 1);
        self.apply(C::Finished { id: "t".to_owned(), serial: end.serial }).unwrap();
        assert_eq!(self.state.transactions.ending().count(), 0);
        end
    }

    fn will_end(&mut self, serial: u64, partition: PartitionId) -> bool {
        self.apply(C::WillEnd { id: "t".to_owned(), producer: FIRST.id, serial, partition })
            == Ok(Outcome::WillEnd(true))
    }

    fn id(&self) -> &TransactionalId {
        self.state.transactions.get("t").unwrap()
    }
}

#[test]
fn a_producer_without_kip_890_keeps_its_epoch_and_writes_only_to_partitions_that_it_has_added() {
    let mut it = Driver::new();
    let bytes = Driver::new().state.bytes();
    assert_eq!(it.end(FIRST, false, false), Err(Refusal::InvalidState));
    assert_eq!(it.join(FIRST, ONE, false), Err(Refusal::InvalidState));
    assert_eq!([it.join(FIRST, ONE, true), it.join(FIRST, ONE, false)], [Ok(1), Ok(1)]);
    assert_eq!(it.join(FIRST, TWO, false), Err(Refusal::InvalidState));
    assert_eq!(it.join(Producer { id: 8, epoch: 0 }, ONE, true), Err(Refusal::UnknownProducer));

    assert_eq!([it.end(FIRST, true, false), it.end(FIRST, true, false)], [Ok(FIRST), Ok(FIRST)]);
    assert_eq!(it.id().phase.name(), "PrepareCommit");
    assert_eq!(it.end(FIRST, false, false), Err(Refusal::InvalidState));
    assert_eq!(
        [it.join(FIRST, ONE, true), it.join(FIRST, ONE, false)],
        [Err(Refusal::Concurrent), Err(Refusal::InvalidState)]
    );
    assert_eq!([it.will_end(1, ONE), it.will_end(1, TWO), it.will_end(2, ONE)], [true, false, false]);

    assert_eq!(it.finish(), TransactionEnd { producer: FIRST, serial: 1, commit: true });
    assert_eq!((it.id().phase.name(), it.state.bytes()), ("CompleteCommit", bytes));
    assert_eq!(it.end(FIRST, true, false), Ok(FIRST));
    assert_eq!(it.join(FIRST, ONE, true), Ok(2));
    assert!(!it.will_end(1, ONE));
}

#[test]
fn a_delayed_end_cannot_end_the_next_transaction_if_ends_raise_the_epoch() {
    let mut it = Driver::new();
    it.join(FIRST, ONE, true).unwrap();
    assert_eq!(it.end(FIRST, true, true), Ok(epoch(1)));
    assert_eq!(it.end(epoch(1), false, true), Err(Refusal::Concurrent));
    assert_eq!(it.finish().producer, epoch(1));
    assert_eq!([it.end(FIRST, true, true), it.end(FIRST, false, true)], [Ok(epoch(1)), Err(Refusal::InvalidState)]);
    assert_eq!(it.join(FIRST, ONE, true), Err(Refusal::Fenced));

    it.join(epoch(1), ONE, true).unwrap();
    assert_eq!(it.end(FIRST, true, true), Err(Refusal::Fenced));
    assert_eq!(it.id().phase, Phase::Ongoing);
}

#[test]
fn an_abort_without_a_transaction_raises_the_epoch_and_a_commit_fails() {
    let mut it = Driver::new();
    assert_eq!(it.end(FIRST, true, true), Err(Refusal::InvalidState));
    assert_eq!([it.end(FIRST, false, true), it.end(FIRST, false, true)], [Ok(epoch(1)), Ok(epoch(1))]);
    assert_eq!(it.id().phase.name(), "CompleteAbort");
}

#[test]
fn the_last_epoch_is_followed_by_a_new_producer_id() {
    let mut it = Driver::new();
    (1..=EPOCH_MAX).for_each(|next| assert_eq!(it.init(None), Ok(epoch(next))));
    let last = epoch(EPOCH_MAX);
    let renewed = Producer { id: FRESH, epoch: 0 };
    it.join(last, ONE, true).unwrap();
    assert_eq!([it.end(last, true, true), it.end(last, true, true)], [Ok(renewed), Ok(renewed)]);
    assert!(it.will_end(1, ONE));
    assert_eq!(it.finish().producer, epoch(i16::MAX), "the partitions know the old id");
    assert_eq!([it.join(last, ONE, true), it.join(renewed, ONE, true)], [Err(Refusal::Fenced), Ok(2)]);
}

#[test]
fn a_new_instance_aborts_the_transaction_of_the_old_one_and_fences_it() {
    let mut it = Driver::new();
    it.join(FIRST, ONE, true).unwrap();
    assert_eq!([it.init(None), it.init(None)], [Err(Refusal::Concurrent), Err(Refusal::Concurrent)]);
    assert_eq!(it.finish(), TransactionEnd { producer: epoch(1), serial: 1, commit: false });
    assert_eq!(it.init(Some(FIRST)), Err(Refusal::Fenced));
    assert_eq!(it.init(None), Ok(epoch(2)));
    for raises_epoch in [false, true] {
        assert_eq!(it.end(FIRST, true, raises_epoch), Err(Refusal::Fenced));
    }
    assert_eq!([it.init(Some(epoch(2))), it.init(Some(epoch(2)))], [Ok(epoch(3)), Ok(epoch(3))]);
}

#[test]
fn a_producer_cannot_commit_after_its_timeout_but_can_continue_with_a_new_epoch() {
    let mut it = Driver::new();
    it.join(FIRST, ONE, true).unwrap();
    assert_eq!([999, 1_000].map(|now_ms| it.id().has_timed_out(now_ms)), [false, true]);
    for (serial, phase) in [(0, "Ongoing"), (1, "PrepareAbort")] {
        it.apply(C::TimeOut { id: "t".to_owned(), serial, fresh: FRESH }).unwrap();
        assert_eq!(it.id().phase.name(), phase);
    }
    assert!(!it.finish().commit);
    assert_eq!([it.end(FIRST, true, false), it.end(FIRST, true, true)], [Err(Refusal::Fenced), Err(Refusal::Fenced)]);
    assert_eq!([it.end(FIRST, false, true), it.init(Some(FIRST))], [Ok(epoch(1)), Ok(epoch(1))]);
}

#[test]
fn only_idle_ids_expire_or_make_way_for_new_ones() {
    let mut it = Driver::new();
    it.join(FIRST, ONE, true).unwrap();
    (1..IDS_MAX).for_each(|number| assert!(it.create(&number.to_string()).is_ok()));
    assert_eq!(it.create("new"), Err(Refusal::Full));
    it.at.time_ms = IDLE_EVICTION_MS;
    assert_eq!((it.create("new"), it.state.transactions.iter().count()), (Ok(FIRST), IDS_MAX));
    it.at.time_ms = EXPIRY_MS;
    it.apply(C::Expire).unwrap();
    assert_eq!(it.state.transactions.iter().map(|(id, _)| id).collect::<Vec<_>>(), ["new", "t"]);
    assert!(it.state.bytes() < 200, "{} bytes", it.state.bytes());
}

#[test]
fn a_raised_limit_admits_more_transactional_ids_and_a_lowered_limit_removes_none() {
    let mut it = Driver::new();
    let init =
        |id: u32| C::InitWithLimit { id: id.to_string(), timeout_ms: 1, expected: None, fresh: 1, ids_max: 12_000 };
    assert_eq!((1..13_000).find(|id| it.apply(init(*id)).is_err()), Some(12_000));
    assert_eq!((it.create("new"), it.state.transactions.iter().count()), (Err(Refusal::Full), 12_000));
}

#[test]
fn pending_offsets_are_committed_only_if_their_own_transaction_commits() {
    let mut it = Driver::new();
    let pending = |serial, offset| {
        let offsets = vec![NewOffset { partition: ONE, offset, leader_epoch: -1, metadata: String::new() }];
        let commit = OffsetCommit { group: "g".to_owned(), by: Committer::outsider(), offsets };
        let transaction = InTransaction { id: "t".to_owned(), serial, timeout_ms: 1 };
        C::CommitOffsets { producer: FIRST, transaction, commit }
    };
    let end = |serial, commit| C::EndOffsets(TransactionEnd { producer: FIRST, serial, commit });
    let ended = Err(Refusal::Partition(AppendRejected::TransactionEnded { producer: crate::ProducerId::new(7) }));
    let steps = [
        (pending(1, 10), Ok(Outcome::Done), (None, true)),
        (end(1, true), Ok(Outcome::Done), (Some(10), false)),
        (pending(1, 11), ended, (Some(10), false)),
        (pending(2, 20), Ok(Outcome::Done), (Some(10), true)),
        (end(1, true), Ok(Outcome::Done), (Some(10), true)),
        (end(2, false), Ok(Outcome::Done), (Some(10), false)),
    ];
    for (command, reply, state) in steps {
        assert_eq!(it.apply(command.clone()), reply, "{command:?}");
        let group = it.state.groups().get("g").unwrap();
        assert_eq!((group.offsets.get(&ONE).map(|it| it.offset), group.is_pending(ONE)), state, "{command:?}");
    }
}

#[test]
fn a_falling_producer_epoch_violates_an_invariant() {
    let mut it = Driver::new();
    let first = it.state.clone();
    it.init(None).unwrap();
    assert_eq!(it.state.check_step(&first), Ok(()));
    assert_eq!(first.check_step(&it.state).unwrap_err().0, "a producer's epoch never falls");
}
