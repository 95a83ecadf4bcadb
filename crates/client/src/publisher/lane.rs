//! [`Lane`]: a publisher's queue and in-flight batches for one partition. Its methods take events and return
//! [`Effect`]s for the worker to perform. A lane does no IO and reads no clock.
//!
//! ```text
//!   push ─▶ queue ──cut──▶ window (at most `in_flight` batches) ──settled──▶ outcomes, in order
//!                          │ head │ … │ … │
//!                             └── every batch is waiting, outstanding, done or refused
//! ```
//!
//! A record gets its sequence number when its batch is cut. A batch keeps its stamp (epoch and base sequence) through
//! every attempt, so that the broker recognises a retry. The stamp may change only when it is certain that no attempt
//! under it was or will be appended. Otherwise the outcome is *unknown*, and the lane continues in the next epoch,
//! which fences any batch still in flight from the old one.

mod gaps;
mod sending;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_types::sabotage::{Bug, is_planted};
use quorate_types::{Executed, Record};
use tokio::time::Instant;

use self::gaps::Gaps;
use super::batch::{Batch, ErrorClass, Stamp, State, classify};
use super::timed::Claim;
use crate::error::ClientError;

/// The most by which the deadlines of messages that fail together may differ.
pub(super) const DEADLINE_SPREAD: Duration = Duration::from_secs(1);

/// The limits and timeouts of a lane.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LaneSettings {
    pub(crate) batch_records: usize,
    pub(crate) batch_bytes: usize,
    pub(crate) linger: Duration,
    pub(crate) in_flight: usize,
    /// The timeout of an attempt. An attempt without a response for this long is given up.
    pub(crate) attempt: Duration,
    /// Whether batches carry a producer id. Without one, a batch that may have been appended must not be sent again.
    pub(crate) idempotent: bool,
    /// Whether a failed key stays paused until it is resumed; see `key_gate`.
    pub(crate) pauses_keys: bool,
}

/// A record that waits to be batched. `T` is the ticket that receives its outcome.
#[derive(Debug)]
pub(crate) struct Queued<T> {
    pub(crate) record: Record,
    pub(crate) bytes: usize,
    pub(crate) accepted_at: Instant,
    pub(crate) deadline: Instant,
    /// A record with a timeout of its own has one, with which its caller can withdraw it.
    pub(crate) claim: Option<Claim>,
    pub(crate) ticket: T,
}

impl<T> Queued<T> {
    /// Takes the record to send it. Returns false if it was withdrawn.
    pub(super) fn take(&self) -> bool {
        self.claim.as_ref().is_none_or(Claim::take)
    }

    pub(super) fn has_deadline_near(&self, deadline: Instant) -> bool {
        self.deadline <= deadline + DEADLINE_SPREAD && deadline <= self.deadline + DEADLINE_SPREAD
    }
}

/// An action that the lane asks its owner to perform.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect<T> {
    /// Send this batch, and pass the response to [`Lane::answered`] with the same `batch` and `attempt`.
    Transmit { batch: u64, attempt: u32 },
    /// Report the outcome to these tickets, which are in record order.
    Resolve { tickets: Vec<T>, outcome: Outcome },
    /// An attempt timed out: abandon it and look for another route.
    AttemptTimedOut,
}

/// How a batch ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The batch is on disk on a majority of the replicas. Its records have consecutive offsets from `base_offset`.
    Appended { base_offset: u64, duplicate: bool },
    /// Certainly not appended, now or later.
    Failed(ClientError),
    /// The records may or may not have been appended.
    Unknown(ClientError),
}

#[derive(Debug)]
pub(crate) struct Lane<T> {
    settings: LaneSettings,
    queue: VecDeque<Queued<T>>,
    queue_bytes: usize,
    gaps: Gaps,
    /// The number of records at the front of the queue that were flushed and must not linger.
    urgent: usize,
    window: VecDeque<Batch<T>>,
    next_batch: u64,
    next_stamp: Stamp,
    /// True after a failure: only the first batch is sent until it is settled. Then pipelining resumes.
    probing: bool,
    /// The end of the backoff. Nothing is sent before this time.
    resume_at: Option<Instant>,
    /// The error with which the broker reported that another producer has taken over this producer id. Nothing can be
    /// published afterwards.
    fenced: Option<ClientError>,
    /// Why the last attempt failed; `None` once one succeeds.
    failure: Option<ClientError>,
    settled: u64,
    /// Whether the lane's stream has so many batches in flight that keyed records wait longer for a batch.
    pub(crate) is_congested: bool,
}

impl<T> Lane<T> {
    pub(crate) fn new(settings: LaneSettings) -> Self {
        Self {
            settings,
            queue: VecDeque::new(),
            queue_bytes: 0,
            gaps: Gaps::default(),
            urgent: 0,
            window: VecDeque::new(),
            next_batch: 0,
            next_stamp: Stamp { epoch: 0, sequence: 0 },
            probing: false,
            resume_at: None,
            fenced: None,
            failure: None,
            settled: 0,
            is_congested: false,
        }
    }

    pub(crate) fn push(&mut self, queued: Queued<T>) {
        self.queue_bytes += queued.bytes;
        self.queue.push_back(queued);
    }

    /// Makes the queued records skip the linger time.
    pub(crate) fn flush(&mut self) {
        self.urgent = self.queue.len();
    }

    /// The number of records, counted from the first that was ever pushed, that all have their outcome.
    pub(crate) fn settled(&self) -> u64 {
        self.settled
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.window.is_empty()
    }

    /// Whether a batch is in flight. If so, the route to the partition should not change: a batch must not overtake its
    /// predecessor.
    pub(crate) fn awaits_answers(&self) -> bool {
        self.window.iter().any(|batch| matches!(batch.state, State::Outstanding { .. }))
    }

    /// Whether new records would wait: behind a failure, or behind a full window.
    pub(crate) fn is_stalled(&self) -> bool {
        self.probing || self.resume_at.is_some() || self.window.len() >= self.settings.in_flight
    }

    /// Whether the lane waits before it sends again.
    pub(crate) fn is_pausing(&self, now: Instant) -> bool {
        self.resume_at.is_some_and(|at| at > now)
    }

    /// Ends the backoff early, because a better route is available.
    pub(crate) fn resume(&mut self) {
        self.resume_at = None;
    }

    /// Returns the bytes of a batch; `None` if it is no longer in the window. They are cached, so `encode` runs only
    /// once for each stamp.
    pub(crate) fn encoded<E>(
        &mut self,
        batch: u64,
        encode: impl FnOnce(Stamp, &[Record]) -> Result<Bytes, E>,
    ) -> Option<Result<Bytes, E>> {
        let batch = self.window.iter_mut().find(|candidate| candidate.id == batch)?;
        if let Some(wire) = &batch.wire {
            return Some(Ok(wire.clone()));
        }
        let encoded = encode(batch.stamp, &batch.records);
        batch.wire = encoded.as_ref().ok().cloned();
        Some(encoded)
    }

    /// Handles the response to an attempt. `pause` computes the backoff, and is called only if a retry is needed.
    pub(crate) fn answered(
        &mut self,
        now: Instant,
        batch: u64,
        attempt: u32,
        answer: Result<(u64, bool), ClientError>,
        pause: impl FnOnce(&ClientError) -> Duration,
    ) -> Vec<Effect<T>> {
        let mut effects = Vec::new();
        let Some(index) = self.window.iter().position(|candidate| candidate.id == batch) else { return effects };
        if !self.window[index].take_answer(attempt) {
            return effects;
        }
        match answer {
            Ok((base_offset, duplicate)) => self.appended(index, base_offset, duplicate, &mut effects),
            Err(error) => self.refused(now, index, attempt, error, pause),
        }
        self.settle(&mut effects);
        effects
    }

    /// Abandons the outstanding attempts, because the stream ended or timed out.
    pub(crate) fn disconnected(&mut self, now: Instant, error: &ClientError, pause: Duration) -> Vec<Effect<T>> {
        let mut effects = Vec::new();
        if self.awaits_answers() {
            self.pause(now, pause);
            self.failure = Some(error.clone());
        }
        for batch in &mut self.window {
            batch.lose_answers();
        }
        if is_planted(Bug::RepeatUnderNewEpoch) {
            self.next_epoch(0, None);
        }
        if !self.settings.idempotent {
            for batch in self.window.iter_mut().filter(|batch| batch.may_be_appended() && !batch.is_settled()) {
                batch.state = State::Refused(error.clone());
            }
        }
        self.settle(&mut effects);
        effects
    }

    /// Expires records and sends the batches that are due. `may_send` is true if there is a route to the partition.
    pub(crate) fn poll(&mut self, now: Instant, may_send: bool) -> Vec<Effect<T>> {
        let mut effects = Vec::new();
        self.expire(now, &mut effects);
        if let Some(error) = self.fenced.clone() {
            self.fail_queue(&error, &mut effects);
        }
        if self.resume_at.is_some_and(|at| at <= now) {
            self.resume_at = None;
        }
        if self.first_unanswered_since().is_some_and(|since| now >= since + self.settings.attempt) {
            effects.push(Effect::AttemptTimedOut);
            return effects;
        }
        if may_send && self.resume_at.is_none() {
            self.transmit(now, &mut effects);
        }
        effects
    }

    /// Returns the next time at which [`poll`](Self::poll) has work to do.
    pub(crate) fn wakeup(&self, may_send: bool) -> Option<Instant> {
        let deadline = self.window.iter().find(|batch| !batch.is_settled()).map(|batch| batch.deadline);
        let deadline = deadline.or_else(|| self.queue.front().map(|queued| queued.deadline));
        let answer = self.first_unanswered_since().map(|since| since + self.settings.attempt);
        let resume = self.resume_at.filter(|_| may_send && !self.is_empty());
        let linger = self.queue.front().map(|queued| queued.accepted_at + self.linger());
        let linger = linger.filter(|_| may_send && !self.is_stalled() && !self.is_behind_later_deadline());
        [deadline, answer, resume, linger].into_iter().flatten().min()
    }

    fn appended(&mut self, index: usize, base_offset: u64, duplicate: bool, effects: &mut Vec<Effect<T>>) {
        self.failure = None;
        let batch = &mut self.window[index];
        batch.state = State::Done;
        let tickets = std::mem::take(&mut batch.tickets);
        effects.push(Effect::Resolve { tickets, outcome: Outcome::Appended { base_offset, duplicate } });
    }

    fn refused(
        &mut self,
        now: Instant,
        index: usize,
        attempt: u32,
        error: ClientError,
        pause: impl FnOnce(&ClientError) -> Duration,
    ) {
        let is_head = !self.window.iter().take(index).any(|batch| !batch.is_settled());
        let batch = &mut self.window[index];
        batch.lost |= error.executed() == Executed::Maybe;
        if !batch.is_current(attempt) {
            return;
        }

        let may_be_appended = batch.may_be_appended();
        self.failure = Some(error.clone());
        match classify(&error) {
            ErrorClass::Repeat if !self.settings.idempotent && may_be_appended => batch.state = State::Refused(error),
            ErrorClass::Repeat => self.rewind(now, index, pause(&error)),
            // A gap is expected after a predecessor that wasn't appended. Retry after the predecessor.
            ErrorClass::OutOfSequence if !is_head => self.rewind(now, index, Duration::ZERO),
            // The broker has lost the producer's state. A batch that certainly wasn't appended can move to a new epoch.
            ErrorClass::OutOfSequence if !may_be_appended => {
                self.rewind(now, index, pause(&error));
                self.next_epoch(index, None);
            }
            ErrorClass::OutOfSequence => batch.state = State::Refused(error),
            ErrorClass::AppendedSomewhere => {
                batch.lost = true;
                batch.state = State::Refused(error);
            }
            ErrorClass::Fenced => {
                self.fenced = Some(error.clone());
                batch.state = State::Refused(error);
            }
            // The error names single records, which are removed once the batch is the head of the window. Until then
            // the batch keeps its place among the sequence numbers.
            ErrorClass::Never
                if !is_head
                    && self.settings.idempotent
                    && ["latest_ms", "positions"].iter().any(|it| error.metadata().contains_key(*it)) =>
            {
                self.rewind(now, index, Duration::ZERO);
            }
            ErrorClass::Never => batch.state = State::Refused(error),
        }
    }

    /// Schedules the unfinished batches from `index` on to be resent in order, the first one alone.
    fn rewind(&mut self, now: Instant, index: usize, pause: Duration) {
        for batch in self.window.iter_mut().skip(index).filter(|batch| !batch.is_settled()) {
            batch.state = State::Waiting;
        }
        self.pause(now, pause);
    }

    fn pause(&mut self, now: Instant, pause: Duration) {
        self.probing = true;
        if !pause.is_zero() {
            let at = now + pause;
            self.resume_at = Some(self.resume_at.map_or(at, |earlier| earlier.max(at)));
        }
    }

    /// Removes finished batches from the head of the window, in order.
    fn settle(&mut self, effects: &mut Vec<Effect<T>>) {
        while let Some(head) = self.window.front_mut() {
            match std::mem::replace(&mut head.state, State::Waiting) {
                State::Done => {
                    self.pop_settled();
                    self.probing = false;
                }
                State::Refused(error) => self.give_up_head(&error, effects),
                undecided => {
                    head.state = undecided;
                    break;
                }
            }
        }
        if self.window.is_empty() {
            self.probing = false;
        }
        if let Some(error) = self.fenced.clone() {
            self.fail_queue(&error, effects);
        }
    }

    /// Resolves the head as failed or unknown. The broker can no longer accept the sequences of later batches, so they
    /// move to the next epoch, or become unknown too.
    fn give_up_head(&mut self, error: &ClientError, effects: &mut Vec<Effect<T>>) {
        let mut keys = BTreeSet::new();
        // The remaining records may be sent again only by an idempotent producer, because only sequence numbers keep
        // later batches from overtaking them.
        if self.settings.idempotent
            && self.fenced.is_none()
            && let Some(head) = self.window.front_mut()
            && let Some(failures) = head.remove_refused(error, &mut keys)
        {
            effects.extend(failures);
            let stays = !head.records.is_empty();
            if !stays {
                self.pop_settled();
            }
            self.next_epoch(0, None);
            return self.fail_behind_gaps(keys, stays.into(), effects);
        }
        let Some(head) = self.pop_settled() else { return };
        let keys = head.keys();
        let unknown = head.may_be_appended() && !is_planted(Bug::UnknownReportedAsFailed);
        let error = error.clone().with_executed(if unknown { Executed::Maybe } else { Executed::No });
        let outcome = if unknown { Outcome::Unknown(error.clone()) } else { Outcome::Failed(error.clone()) };
        effects.push(Effect::Resolve { tickets: head.tickets, outcome });
        if !self.settings.idempotent {
            return self.fail_behind_gaps(keys, 0, effects);
        }
        if self.fenced.is_some() {
            for batch in self.window.iter_mut().filter(|batch| !batch.is_settled()) {
                batch.state = State::Refused(error.clone());
            }
            return;
        }
        // If the head was certainly not appended, no later batch of its epoch was or can be.
        self.next_epoch(0, unknown.then_some(&error));
        self.fail_behind_gaps(keys, 0, effects);
    }

    /// Gives the batches from `index` on new stamps in the next epoch. If `doubt` has an error, the batches that may
    /// have been appended end with that error and an unknown outcome instead.
    fn next_epoch(&mut self, index: usize, doubt: Option<&ClientError>) {
        self.next_stamp = self.next_stamp.next_epoch();
        for batch in self.window.iter_mut().skip(index).filter(|batch| !batch.is_settled()) {
            match doubt {
                Some(error) if batch.may_be_appended() => batch.state = State::Refused(error.clone()),
                _ => self.next_stamp = batch.restamp(self.next_stamp),
            }
        }
        self.probing = !self.window.is_empty();
    }

    fn expire(&mut self, now: Instant, effects: &mut Vec<Effect<T>>) {
        let expired = |deadline: Instant| deadline <= now;
        let last = self.last_failure();
        while let Some(head) = self.window.front_mut().filter(|head| expired(head.deadline)) {
            let why = if head.may_be_appended() { "no answer" } else { "not accepted by the partition's leader" };
            head.state = State::Refused(ClientError::deadline(
                format!("{why} before the delivery deadline{last}"),
                Executed::No,
            ));
            self.settle(effects);
        }
        let is_withdrawn = |queued: &Queued<T>| queued.claim.as_ref().is_some_and(Claim::is_taken);
        while self.queue.front().is_some_and(|queued| expired(queued.deadline) || is_withdrawn(queued)) {
            self.expire_front(effects);
        }
    }

    fn expire_front(&mut self, effects: &mut Vec<Effect<T>>) {
        if let Some(front) = self.queue.front().filter(|front| front.claim.is_none()) {
            self.note_gap(front.record.ordering_key.clone());
        }
        let text = format!("not sent before the delivery deadline{}", self.last_failure());
        self.fail_front(ClientError::deadline(text, Executed::No), effects);
    }

    fn last_failure(&self) -> String {
        self.failure.as_ref().map_or_else(String::new, |error| format!("; the last attempt failed: {error}"))
    }

    fn pop_queue(&mut self) -> Option<Queued<T>> {
        let queued = self.queue.pop_front()?;
        self.queue_bytes -= queued.bytes;
        self.gaps.advance();
        self.urgent = self.urgent.saturating_sub(1);
        Some(queued)
    }

    fn pop_settled(&mut self) -> Option<Batch<T>> {
        let batch = self.window.pop_front()?;
        self.settled += (batch.records.len() + batch.removed) as u64;
        Some(batch)
    }

    fn fail_queue(&mut self, error: &ClientError, effects: &mut Vec<Effect<T>>) {
        while !self.queue.is_empty() {
            self.fail_front(error.clone().with_executed(Executed::No), effects);
        }
    }

    fn fail_front(&mut self, error: ClientError, effects: &mut Vec<Effect<T>>) {
        if let Some(queued) = self.pop_queue() {
            // A flush must not take the record for an earlier one that is still in flight.
            match self.window.back_mut() {
                Some(batch) => batch.removed += 1,
                None => self.settled += 1,
            }
            effects.push(Effect::Resolve { tickets: vec![queued.ticket], outcome: Outcome::Failed(error) });
        }
    }

    fn first_unanswered_since(&self) -> Option<Instant> {
        self.window.iter().find_map(|batch| match batch.state {
            State::Outstanding { since } => Some(since),
            _ => None,
        })
    }
}

#[cfg(test)]
#[path = "lane_tests.rs"]
mod tests;
