#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use super::{Claim, Effect, Lane, LaneSettings, Outcome, Queued};
use crate::error::{Cause, ClientError};
use bytes::Bytes;
use quorate_types::{Executed, Reason, Record};
use std::time::Duration;
use tokio::time::Instant;

const LINGER: Duration = Duration::from_millis(5);
const PAUSE: Duration = Duration::from_millis(20);
const ATTEMPT: Duration = Duration::from_secs(10);
const DELIVERY: Duration = Duration::from_secs(60);

/// A lane with a manual clock. Tickets are the records' names.
struct Fixture {
    lane: Lane<&'static str>,
    now: Instant,
}

impl Fixture {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(change: impl FnOnce(&mut LaneSettings)) -> Self {
        let mut settings = LaneSettings {
            batch_records: 2,
            batch_bytes: 1000,
            linger: LINGER,
            in_flight: 3,
            attempt: ATTEMPT,
            idempotent: true,
            pauses_keys: false,
        };
        change(&mut settings);
        Self { lane: Lane::new(settings), now: Instant::now() }
    }

    fn push(&mut self, names: &[&'static str]) {
        for name in names {
            self.push_bytes(name, 10);
        }
    }

    fn push_bytes(&mut self, ticket: &'static str, bytes: usize) {
        self.lane.push(Queued { bytes, ..self.queued(ticket) });
    }

    fn queued(&self, ticket: &'static str) -> Queued<&'static str> {
        let record = Record { data: Bytes::from_static(ticket.as_bytes()), ..Record::default() };
        Queued { record, bytes: 10, accepted_at: self.now, deadline: self.now + DELIVERY, claim: None, ticket }
    }

    fn poll(&mut self) -> Vec<Effect<&'static str>> {
        self.lane.poll(self.now, true)
    }

    fn appended(&mut self, batch: u64, attempt: u32, base_offset: u64) -> Vec<Effect<&'static str>> {
        self.lane.answered(self.now, batch, attempt, Ok((base_offset, false)), |_| PAUSE)
    }

    fn refused(&mut self, batch: u64, attempt: u32, reason: Reason) -> Vec<Effect<&'static str>> {
        self.lane.answered(self.now, batch, attempt, Err(error(reason)), |_| PAUSE)
    }

    fn cut_off(&mut self) -> Vec<Effect<&'static str>> {
        self.lane.disconnected(self.now, &ClientError::new(Cause::ConnectionLost, ""), PAUSE)
    }

    /// Returns the epoch, the base sequence and the records' names with which a batch would be encoded.
    fn stamp(&mut self, batch: u64) -> (u32, u64, String) {
        let mut seen = None;
        let _ = self.lane.encoded(batch, |stamp, records| {
            let names: Vec<_> =
                records.iter().map(|record| String::from_utf8_lossy(&record.data).into_owned()).collect();
            seen = Some((stamp.epoch, stamp.sequence, names.join(" ")));
            // A failed encoding isn't cached, so the next call sees the stamp again.
            Err::<Bytes, ()>(())
        });
        seen.unwrap()
    }
}

fn error(reason: Reason) -> ClientError {
    ClientError::known(reason, "")
}

fn send(batch: u64, attempt: u32) -> Effect<&'static str> {
    Effect::Transmit { batch, attempt }
}

fn done(tickets: &[&'static str], base_offset: u64) -> Effect<&'static str> {
    Effect::Resolve { tickets: tickets.to_vec(), outcome: Outcome::Appended { base_offset, duplicate: false } }
}

fn failed(tickets: &[&'static str], reason: Reason) -> Effect<&'static str> {
    Effect::Resolve { tickets: tickets.to_vec(), outcome: Outcome::Failed(error(reason).with_executed(Executed::No)) }
}

fn unknown(tickets: &[&'static str], cause: Cause) -> Effect<&'static str> {
    let error = ClientError::new(cause, "").with_executed(Executed::Maybe);
    Effect::Resolve { tickets: tickets.to_vec(), outcome: Outcome::Unknown(error) }
}

#[test]
fn batches_end_at_the_record_limit_and_an_idle_partition_sends_at_once() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c"]);
    // The first batch is full; c lingers behind it.
    assert_eq!(fixture.poll(), [send(0, 1)]);
    assert_eq!(fixture.stamp(0), (0, 0, "a b".to_owned()));
    assert_eq!(fixture.appended(0, 1, 40), [done(&["a", "b"], 40)]);
    // No batch is in flight any more, so the next one doesn't linger.
    assert_eq!(fixture.poll(), [send(1, 1)]);
    assert_eq!(fixture.stamp(1), (0, 2, "c".to_owned()));
}

#[test]
fn a_message_waits_at_most_the_linger_time_while_a_batch_is_in_flight() {
    let mut fixture = Fixture::new();
    fixture.push(&["a"]);
    assert_eq!(fixture.poll(), [send(0, 1)]);
    fixture.push(&["b"]);
    assert_eq!(fixture.poll(), []);
    assert_eq!(fixture.lane.wakeup(true), Some(fixture.now + LINGER));
    fixture.now += LINGER;
    assert_eq!(fixture.poll(), [send(1, 1)]);
}

#[test]
fn batches_end_at_the_byte_limit_and_a_larger_message_is_sent_alone() {
    let mut fixture = Fixture::with(|settings| settings.batch_records = 100);
    fixture.push_bytes("a", 600);
    fixture.push_bytes("b", 400);
    fixture.push_bytes("c", 1);
    fixture.push_bytes("d", 5000);
    fixture.lane.flush();
    assert_eq!(fixture.poll(), [send(0, 1), send(1, 1), send(2, 1)]);
    assert_eq!(fixture.stamp(0).2, "a b");
    assert_eq!(fixture.stamp(1).2, "c");
    assert_eq!(fixture.stamp(2).2, "d");
}

#[test]
fn a_flush_skips_the_linger_only_for_messages_already_queued() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c"]);
    fixture.lane.flush();
    assert_eq!(fixture.poll(), [send(0, 1), send(1, 1)]);
    fixture.push(&["d"]);
    assert_eq!(fixture.poll(), []);
    assert_eq!(fixture.lane.settled(), 0);
    fixture.appended(1, 1, 2);
    // Record c is stored, but doesn't count as settled while a and b before it have no outcome.
    assert_eq!(fixture.lane.settled(), 0);
    fixture.appended(0, 1, 0);
    assert_eq!(fixture.lane.settled(), 3);
}

#[test]
fn no_more_batches_are_in_flight_than_the_window_allows() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c", "d", "e", "f", "g", "h"]);
    assert_eq!(fixture.poll(), [send(0, 1), send(1, 1), send(2, 1)]);
    assert!(fixture.lane.is_stalled());
    assert_eq!(fixture.lane.wakeup(true), Some(fixture.now + ATTEMPT));
    fixture.appended(0, 1, 0);
    assert_eq!(fixture.poll(), [send(3, 1)]);
    assert_eq!(fixture.stamp(3), (0, 6, "g h".to_owned()));
}

#[test]
fn after_a_rejection_the_first_batch_is_retried_alone_before_its_successors() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c", "d", "e", "f"]);
    fixture.poll();
    assert_eq!(fixture.refused(0, 1, Reason::NoLeader), []);
    // The later batches are refused for the same reason, or because the first batch is missing. Neither refusal has a
    // further effect.
    assert_eq!(fixture.refused(1, 1, Reason::NoLeader), []);
    assert_eq!(fixture.refused(2, 1, Reason::SequenceGap), []);
    assert_eq!(fixture.poll(), []);
    assert_eq!(fixture.lane.wakeup(true), Some(fixture.now + PAUSE));
    fixture.now += PAUSE;
    assert_eq!(fixture.poll(), [send(0, 2)]);
    assert_eq!(fixture.appended(0, 2, 0), [done(&["a", "b"], 0)]);
    assert_eq!(fixture.poll(), [send(1, 2), send(2, 2)]);
    assert_eq!(fixture.stamp(1), (0, 2, "c d".to_owned()));
}

#[test]
fn a_rejected_batch_is_not_retried_while_its_predecessor_is_in_flight() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c", "d", "e", "f"]);
    fixture.poll();
    fixture.refused(1, 1, Reason::Overloaded);
    fixture.now += PAUSE;
    // Nothing overtakes the first batch, whose answer is still to come.
    assert_eq!(fixture.poll(), []);
    fixture.appended(0, 1, 0);
    assert_eq!(fixture.poll(), [send(1, 2), send(2, 2)]);
}

#[test]
fn resuming_a_partition_queue_retries_without_waiting_for_the_backoff() {
    let mut fixture = Fixture::new();
    fixture.push(&["a"]);
    fixture.poll();
    fixture.refused(0, 1, Reason::NoLeader);
    assert_eq!(fixture.poll(), []);
    fixture.lane.resume();
    assert_eq!(fixture.poll(), [send(0, 2)]);
}

#[test]
fn retries_after_a_lost_connection_keep_their_sequences_and_accept_a_late_response() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c", "d"]);
    fixture.poll();
    assert_eq!(fixture.cut_off(), []);
    fixture.now += PAUSE;
    assert_eq!(fixture.poll(), [send(0, 2)]);
    assert_eq!(fixture.stamp(0), (0, 0, "a b".to_owned()));
    let duplicate = fixture.lane.answered(fixture.now, 0, 2, Ok((7, true)), |_| PAUSE);
    let outcome = Outcome::Appended { base_offset: 7, duplicate: true };
    assert_eq!(duplicate, [Effect::Resolve { tickets: vec!["a", "b"], outcome }]);
    assert_eq!(fixture.poll(), [send(1, 2)]);
    assert_eq!(fixture.appended(1, 1, 9), [done(&["c", "d"], 9)]);
    assert_eq!(fixture.appended(1, 2, 9), []);
    assert!(fixture.lane.is_empty());
}

#[test]
fn at_the_deadline_a_rejected_batch_fails_and_later_ones_move_to_the_next_epoch() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b"]);
    fixture.poll();
    fixture.now += Duration::from_secs(1);
    fixture.push(&["c", "d"]);
    fixture.poll();
    fixture.refused(0, 1, Reason::NoLeader);
    fixture.refused(1, 1, Reason::SequenceGap);
    fixture.now += DELIVERY - Duration::from_secs(1);
    let failed = Outcome::Failed(ClientError::deadline("", Executed::No));
    // Nothing behind the failed batch can have been appended: it is restamped and sent.
    assert_eq!(fixture.poll(), [Effect::Resolve { tickets: vec!["a", "b"], outcome: failed }, send(1, 2)]);
    assert_eq!(fixture.stamp(1), (1, 0, "c d".to_owned()));
}

#[test]
fn at_the_deadline_an_unanswered_batch_is_unknown_and_the_next_epoch_starts_at_zero() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c", "d"]);
    fixture.poll();
    fixture.cut_off();
    fixture.now += DELIVERY;
    let effects = fixture.poll();
    assert_eq!(effects, [unknown(&["a", "b"], Cause::Deadline), unknown(&["c", "d"], Cause::Deadline)]);
    fixture.push(&["e"]);
    assert_eq!(fixture.poll(), [send(2, 1)]);
    let (epoch, sequence, names) = fixture.stamp(2);
    assert!(epoch > 0);
    assert_eq!((sequence, names.as_str()), (0, "e"));
}

#[test]
fn an_unsent_batch_gets_a_new_sequence_after_an_unknown_outcome() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b"]);
    fixture.poll();
    fixture.now += Duration::from_secs(1);
    fixture.cut_off();
    fixture.push(&["c", "d"]);
    fixture.now += DELIVERY - Duration::from_secs(1);
    assert_eq!(fixture.poll(), [unknown(&["a", "b"], Cause::Deadline), send(1, 1)]);
    assert_eq!(fixture.stamp(1), (1, 0, "c d".to_owned()));
}

#[test]
fn a_response_from_an_earlier_epoch_is_ignored() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c", "d"]);
    fixture.poll();
    let effects = fixture.refused(0, 1, Reason::MessageTooLarge);
    assert_eq!(effects, [failed(&["a", "b"], Reason::MessageTooLarge)]);
    assert_eq!(fixture.poll(), [send(1, 2)]);
    assert_eq!(fixture.stamp(1), (1, 0, "c d".to_owned()));
    assert_eq!(fixture.refused(1, 1, Reason::SequenceGap), []);
    assert_eq!(fixture.poll(), []);
    assert_eq!(fixture.appended(1, 2, 0), [done(&["c", "d"], 0)]);
}

#[test]
fn a_failed_batch_is_reported_after_its_predecessors() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c", "d"]);
    fixture.poll();
    assert_eq!(fixture.refused(1, 1, Reason::MessageTooLarge), []);
    let effects = fixture.appended(0, 1, 0);
    assert_eq!(effects, [done(&["a", "b"], 0), failed(&["c", "d"], Reason::MessageTooLarge)]);
}

#[test]
fn unknown_producer_starts_a_new_epoch_unless_the_batch_may_have_been_appended() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b"]);
    fixture.poll();
    fixture.appended(0, 1, 0);
    fixture.push(&["c"]);
    fixture.poll();
    assert_eq!(fixture.refused(1, 1, Reason::UnknownProducer), []);
    fixture.now += PAUSE;
    assert_eq!(fixture.poll(), [send(1, 2)]);
    assert_eq!(fixture.stamp(1), (1, 0, "c".to_owned()));

    // The broker forgets the producer again, but now after a lost attempt. That attempt may have been appended, so the
    // outcome is unknown.
    fixture.cut_off();
    fixture.now += PAUSE;
    assert_eq!(fixture.poll(), [send(1, 3)]);
    let effects = fixture.refused(1, 3, Reason::UnknownProducer);
    assert_eq!(effects, [unknown(&["c"], Cause::Known(Reason::UnknownProducer))]);
}

#[test]
fn a_duplicate_whose_offset_the_broker_forgot_has_an_unknown_outcome() {
    let mut fixture = Fixture::new();
    fixture.push(&["a"]);
    fixture.poll();
    let effects = fixture.refused(0, 1, Reason::SequenceTooOld);
    assert_eq!(effects, [unknown(&["a"], Cause::Known(Reason::SequenceTooOld))]);
}

#[test]
fn commit_unknown_is_retried_only_by_an_idempotent_producer() {
    let mut fixture = Fixture::new();
    fixture.push(&["a"]);
    fixture.poll();
    assert_eq!(fixture.refused(0, 1, Reason::CommitUnknown), []);
    fixture.now += PAUSE;
    assert_eq!(fixture.poll(), [send(0, 2)]);

    let mut fixture = Fixture::with(|settings| settings.idempotent = false);
    fixture.push(&["a", "b", "c", "d"]);
    fixture.poll();
    assert_eq!(
        fixture.refused(0, 1, Reason::CommitUnknown),
        [unknown(&["a", "b"], Cause::Known(Reason::CommitUnknown))]
    );
    assert_eq!(fixture.cut_off(), [unknown(&["c", "d"], Cause::ConnectionLost)]);
}

#[test]
fn a_fenced_producer_publishes_nothing() {
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b", "c"]);
    fixture.poll();
    let effects = fixture.refused(0, 1, Reason::ProducerFenced);
    assert_eq!(effects, [failed(&["a", "b"], Reason::ProducerFenced), failed(&["c"], Reason::ProducerFenced)]);
    fixture.push(&["d"]);
    assert_eq!(fixture.poll(), [failed(&["d"], Reason::ProducerFenced)]);
}

#[test]
fn an_attempt_timeout_is_reported_so_that_another_route_is_tried() {
    let mut fixture = Fixture::new();
    fixture.push(&["a"]);
    fixture.poll();
    fixture.now += ATTEMPT;
    assert_eq!(fixture.poll(), [Effect::AttemptTimedOut]);
}

#[test]
fn without_a_route_nothing_is_sent_and_the_deadline_still_applies() {
    let mut fixture = Fixture::new();
    fixture.push(&["a"]);
    assert_eq!(fixture.lane.poll(fixture.now, false), []);
    assert_eq!(fixture.lane.wakeup(false), Some(fixture.now + DELIVERY));
    fixture.now += DELIVERY;
    let failed = Outcome::Failed(ClientError::deadline("", Executed::No));
    assert_eq!(fixture.lane.poll(fixture.now, false), [Effect::Resolve { tickets: vec!["a"], outcome: failed }]);
    assert_eq!(fixture.lane.wakeup(false), None);
}

#[test]
fn keyed_records_linger_longer_while_their_stream_has_too_many_batches_in_flight() {
    let congested = |key: &'static str| {
        let mut fixture = Fixture::new();
        let record = Record { ordering_key: key.into(), ..Record::default() };
        let now = fixture.now;
        fixture.lane.push(Queued {
            record,
            bytes: 10,
            accepted_at: now,
            deadline: now + DELIVERY,
            claim: None,
            ticket: "a",
        });
        fixture.lane.is_congested = true;
        fixture
    };
    let sent = [Effect::Transmit { batch: 0, attempt: 1 }];
    assert_eq!(congested("").poll(), sent, "a record without a key doesn't wait");
    let releases: [fn(&mut Fixture); 4] = [
        |fixture| fixture.lane.is_congested = false,
        |fixture| fixture.now += 200 * LINGER,
        |fixture| fixture.lane.flush(),
        |fixture| fixture.push(&["fills the batch"]),
    ];
    for release in releases {
        let mut fixture = congested("k");
        assert_eq!(fixture.poll(), []);
        assert_eq!(fixture.lane.wakeup(true), Some(fixture.now + 200 * LINGER));
        release(&mut fixture);
        assert_eq!(fixture.poll(), sent);
    }
}

#[test]
fn a_withdrawn_record_is_not_sent_and_counts_as_settled_only_after_its_predecessors() {
    let mut fixture = Fixture::with(|settings| settings.batch_records = 3);
    let claim = Claim::default();
    fixture.push(&["a"]);
    fixture.lane.push(Queued { claim: Some(claim.clone()), ..fixture.queued("b") });
    fixture.push(&["c"]);
    fixture.lane.flush();
    assert!(claim.take());
    let unsent =
        Effect::Resolve { tickets: vec!["b"], outcome: Outcome::Failed(ClientError::deadline("", Executed::No)) };
    assert_eq!(fixture.poll(), [send(0, 1), unsent, send(1, 1)]);
    assert_eq!((fixture.stamp(1), fixture.lane.settled()), ((0, 1, "c".to_owned()), 0));
    fixture.appended(0, 1, 0);
    assert_eq!(fixture.lane.settled(), 2);
}

#[test]
fn a_record_with_a_short_timeout_does_not_share_a_batch_with_a_patient_one() {
    let mut fixture = Fixture::new();
    let claim = Claim::default();
    fixture.lane.push(Queued { claim: Some(claim.clone()), deadline: fixture.now + PAUSE, ..fixture.queued("a") });
    fixture.push(&["b"]);
    assert_eq!(fixture.poll(), [send(0, 1)]);
    assert_eq!(fixture.stamp(0), (0, 0, "a".to_owned()));
    assert!(!claim.take(), "a record in flight can't be withdrawn");
}

#[test]
fn a_record_with_a_short_timeout_stays_queued_behind_a_patient_batch() {
    let mut fixture = Fixture::new();
    fixture.push(&["a"]);
    assert_eq!(fixture.poll(), [send(0, 1)]);
    fixture.lane.push(Queued { claim: Some(Claim::default()), deadline: fixture.now + PAUSE, ..fixture.queued("b") });
    fixture.now += LINGER;
    assert_eq!(fixture.poll(), []);
    assert!(fixture.lane.wakeup(true) > Some(fixture.now));
    fixture.appended(0, 1, 0);
    assert_eq!(fixture.poll(), [send(1, 1)]);
}

#[test]
fn a_refused_record_fails_its_whole_batch_only_if_that_may_have_been_appended() {
    let refusal = error(Reason::SchemaViolation).with_fact("positions", "0");
    let mut fixture = Fixture::new();
    fixture.push(&["a", "b"]);
    fixture.poll();
    let effects = fixture.lane.answered(fixture.now, 0, 1, Err(refusal.clone()), |_| PAUSE);
    assert_eq!(effects, [Effect::Resolve { tickets: vec!["a"], outcome: Outcome::Failed(refusal.clone()) }]);
    assert_eq!(fixture.stamp(0), (1, 0, "b".to_owned()));

    let mut fixture = Fixture::new();
    fixture.push(&["a", "b"]);
    fixture.poll();
    fixture.cut_off();
    fixture.now += PAUSE;
    assert_eq!(fixture.poll(), [send(0, 2)]);
    let effects = fixture.lane.answered(fixture.now, 0, 2, Err(refusal.clone()), |_| PAUSE);
    let outcome = Outcome::Unknown(refusal.with_executed(Executed::Maybe));
    assert_eq!(effects, [Effect::Resolve { tickets: vec!["a", "b"], outcome }]);
}
