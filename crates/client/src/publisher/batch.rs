//! [`Batch`]: records that are sent together, and the state of the attempts to append them.
//!
//! A batch carries a *stamp*: the producer's epoch and the sequence number of the first record, by which the broker
//! recognises a retry. Each record has a *ticket*, through which its outcome reaches the application.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_types::batch::listed_positions;
use quorate_types::{
    CodecChoice, Executed, PartitionId, ProducerId, ProducerStamp, Reason, Record, RecordBatchBuilder, RetryAdvice,
};
use tokio::time::Instant;

use super::key_gate::key_paused;
use super::lane::{Effect, Outcome, Queued};
use crate::error::{Cause, ClientError};

/// A batch's producer epoch and base sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) epoch: u32,
    /// The sequence number of the batch's first record. Each record takes one number.
    pub(crate) sequence: u64,
}

impl Stamp {
    /// Returns the first stamp of the next epoch, with sequence 0. Once the broker has seen the new epoch, it refuses
    /// batches of earlier epochs.
    pub(crate) fn next_epoch(self) -> Self {
        Self { epoch: self.epoch + 1, sequence: 0 }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum State {
    /// The batch is to be sent, for the first time or again.
    Waiting,
    Outstanding {
        since: Instant,
    },
    /// The batch was appended, and its tickets have got their outcome.
    Done,
    /// The batch won't be retried. Its tickets get their outcome once all earlier batches of the partition have theirs.
    Refused(ClientError),
}

#[derive(Debug)]
pub(crate) struct Batch<T> {
    pub(crate) id: u64,
    pub(crate) stamp: Stamp,
    /// The records are kept until the batch is settled, because a new stamp requires encoding them again.
    pub(crate) records: Vec<Record>,
    pub(crate) tickets: Vec<T>,
    pub(crate) wire: Option<Bytes>,
    pub(crate) deadline: Instant,
    pub(crate) state: State,
    /// Whether the broker may have appended the batch with its present epoch and sequence number, although no response
    /// confirmed that. Cleared when the batch gets a new stamp.
    pub(crate) lost: bool,
    /// The number of records that have failed in or behind the batch. They count as settled when the batch does.
    pub(crate) removed: usize,
    /// Whether every record has a timeout of its own.
    is_timed: bool,
    attempt: u32,
    /// How often the batch was sent with its present epoch and sequence number without a response so far. Each of those
    /// attempts may yet be answered, and may have appended the batch.
    unanswered: u32,
    /// The number of the first attempt that sends the batch with its present epoch and sequence number. Responses to
    /// earlier attempts concern an earlier stamp, and are ignored.
    first_attempt: u32,
}

impl<T> Batch<T> {
    pub(crate) fn new(id: u64, stamp: Stamp, deadline: Instant) -> Self {
        Self {
            id,
            stamp,
            records: Vec::new(),
            tickets: Vec::new(),
            wire: None,
            deadline,
            state: State::Waiting,
            lost: false,
            removed: 0,
            is_timed: true,
            attempt: 0,
            unanswered: 0,
            first_attempt: 1,
        }
    }

    pub(crate) fn reserve(&mut self, records: usize) {
        self.records.reserve(records);
        self.tickets.reserve(records);
    }

    pub(crate) fn push(&mut self, queued: Queued<T>) {
        self.is_timed &= queued.claim.is_some();
        self.records.push(queued.record);
        self.tickets.push(queued.ticket);
    }

    /// Returns the keys whose later records must fail if the whole batch does.
    pub(crate) fn keys(&self) -> BTreeSet<Bytes> {
        let keys = self.records.iter().map(|record| &record.ordering_key);
        keys.filter(|key| !key.is_empty() && !self.is_timed).cloned().collect()
    }

    /// Removes and fails the records of these keys. The batch then needs a new stamp, unless it is empty.
    pub(crate) fn remove_keys(&mut self, keys: &BTreeSet<Bytes>) -> Vec<Effect<T>> {
        let mut failures = Vec::new();
        let entries = std::mem::take(&mut self.records).into_iter().zip(std::mem::take(&mut self.tickets));
        for (record, ticket) in entries {
            if !self.is_timed && keys.contains(&record.ordering_key) {
                let outcome = Outcome::Failed(key_paused(&record.ordering_key));
                failures.push(Effect::Resolve { tickets: vec![ticket], outcome });
            } else {
                self.records.push(record);
                self.tickets.push(ticket);
            }
        }
        self.removed += failures.len();
        if self.records.is_empty() {
            self.state = State::Done;
        }
        failures
    }

    /// Removes and fails the records that have caused this refusal, and the later ones of their ordering keys, which it
    /// adds to `paused`. Returns `None` and changes nothing if the batch may have been appended, or if the error
    /// concerns none or all of its records.
    pub(crate) fn remove_refused(
        &mut self,
        error: &ClientError,
        paused: &mut BTreeSet<Bytes>,
    ) -> Option<Vec<Effect<T>>> {
        let latest_ms = error.metadata().get("latest_ms").and_then(|ms| ms.parse().ok()).unwrap_or(u64::MAX);
        let listed = error.metadata().get("positions").map(|text| listed_positions(text)).unwrap_or_default();
        let is_refused = |(position, record): (usize, &Record)| {
            record.options.deliver_at_ms > latest_ms || listed.iter().any(|range| range.contains(&position))
        };
        let refused = Vec::from_iter(self.records.iter().enumerate().map(is_refused));
        if self.may_be_appended() || !refused.contains(&true) || !refused.contains(&false) {
            return None;
        }

        let mut tickets = Vec::new();
        let mut failures = Vec::new();
        let entries = std::mem::take(&mut self.records).into_iter().zip(std::mem::take(&mut self.tickets));
        for ((record, ticket), is_refused) in entries.zip(refused) {
            if is_refused {
                if !self.is_timed && !record.ordering_key.is_empty() {
                    paused.insert(record.ordering_key);
                }
                tickets.push(ticket);
            } else if paused.contains(&record.ordering_key) {
                let outcome = Outcome::Failed(key_paused(&record.ordering_key));
                failures.push(Effect::Resolve { tickets: vec![ticket], outcome });
            } else {
                self.records.push(record);
                self.tickets.push(ticket);
            }
        }
        self.removed += tickets.len() + failures.len();
        self.restamp(self.stamp);
        failures.insert(0, Effect::Resolve { tickets, outcome: Outcome::Failed(error.clone()) });
        Some(failures)
    }

    /// The stamp of the batch that follows this one.
    pub(crate) fn stamp_after(&self) -> Stamp {
        Stamp { epoch: self.stamp.epoch, sequence: self.stamp.sequence + self.records.len() as u64 }
    }

    pub(crate) fn begin_attempt(&mut self, now: Instant) -> u32 {
        self.attempt += 1;
        self.unanswered += 1;
        self.state = State::Outstanding { since: now };
        self.attempt
    }

    /// Counts a response. Returns false if it belongs to an earlier stamp, or the batch is already settled.
    pub(crate) fn take_answer(&mut self, attempt: u32) -> bool {
        if attempt < self.first_attempt || self.is_settled() {
            return false;
        }
        self.unanswered = self.unanswered.saturating_sub(1);
        true
    }

    /// Whether this attempt is the one being waited for.
    pub(crate) fn is_current(&self, attempt: u32) -> bool {
        attempt == self.attempt && matches!(self.state, State::Outstanding { .. })
    }

    /// Stops expecting responses to the attempts so far. If one was unanswered, the batch may have been appended.
    pub(crate) fn lose_answers(&mut self) {
        self.lost |= self.unanswered > 0;
        self.unanswered = 0;
        if matches!(self.state, State::Outstanding { .. }) {
            self.state = State::Waiting;
        }
    }

    /// Returns false only if the broker has definitely rejected every attempt that sent the batch with its present
    /// epoch and sequence number.
    pub(crate) fn may_be_appended(&self) -> bool {
        self.lost || self.unanswered > 0
    }

    /// Whether the batch needs nothing more from the broker.
    pub(crate) fn is_settled(&self) -> bool {
        matches!(self.state, State::Done | State::Refused(_))
    }

    /// Assigns a new stamp, and returns the stamp of the next batch.
    pub(crate) fn restamp(&mut self, stamp: Stamp) -> Stamp {
        self.stamp = stamp;
        self.wire = None;
        self.lost = false;
        self.unanswered = 0;
        self.first_attempt = self.attempt + 1;
        self.state = State::Waiting;
        self.stamp_after()
    }
}

/// How the lane treats a batch after an error.
pub(super) enum ErrorClass {
    /// The batch can be sent again under the same stamp.
    Repeat,
    /// The broker expected another sequence, or doesn't know this producer.
    OutOfSequence,
    /// The broker has appended this sequence, but no longer remembers its offset.
    AppendedSomewhere,
    /// Another producer has taken over this producer id.
    Fenced,
    /// The broker has refused the batch, and would refuse it again.
    Never,
}

pub(super) fn classify(error: &ClientError) -> ErrorClass {
    match error.cause() {
        Cause::Known(Reason::SequenceGap | Reason::UnknownProducer) => ErrorClass::OutOfSequence,
        Cause::Known(Reason::SequenceTooOld) => ErrorClass::AppendedSomewhere,
        Cause::Known(Reason::ProducerFenced) => ErrorClass::Fenced,
        _ if error.executed() == Executed::Maybe => ErrorClass::Repeat,
        _ if error.advice() == RetryAdvice::Surface => ErrorClass::Never,
        _ => ErrorClass::Repeat,
    }
}

/// Encodes the records of a batch.
pub(super) fn encode(
    partition: PartitionId,
    codec: CodecChoice,
    producer: Option<ProducerId>,
    stamp: Stamp,
    records: &[Record],
) -> Result<Bytes, ClientError> {
    let producer = producer.map(|id| ProducerStamp { id, epoch: stamp.epoch, base_sequence: stamp.sequence });
    let builder = RecordBatchBuilder::new(partition, codec, producer);
    let refused = |error: quorate_types::BatchError| ClientError::known(error.reason(), error.to_string());
    Ok(builder.build_with(records).map_err(refused)?.bytes().clone())
}
