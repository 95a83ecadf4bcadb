//! Extends the leases of in-flight messages, automatically and on the application's request, and supervises
//! handlers that outlast them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::Request;
use tokio::time::Instant;
use tracing::warn;

use super::{Worker, WorkerSettings};
use crate::routing::StreamId;
use crate::subscriber::Settled;
use crate::subscriber::answers::settled_from_wire;
use crate::subscriber::in_flight::{Answer, DeliveryNumber, Extension};
use crate::subscriber::run::cancelled;
use crate::subscriber::running::HandlerRun;
use crate::subscriber::stream::ACK_IDS_MAX;
use crate::wire::wire_duration;

/// Leases are extended three times per ack deadline, so that one lost extension does no harm.
const EXTENSIONS_PER_DEADLINE: u32 = 3;

/// The time between checks of the leases, and the age at which a lease is first extended. The first extension comes so
/// early because a delivery doesn't say how long its lease is, and the ack deadline may just have been lowered to its
/// minimum of 1 s.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The longest time between checks while nothing is in flight, and no handler runs.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl WorkerSettings {
    fn time_between_extensions(&self) -> Duration {
        self.ack_deadline / EXTENSIONS_PER_DEADLINE
    }

    /// The time after which the application is assumed to hang; `None` if it manages its leases itself.
    fn hang_timeout(&self) -> Option<Duration> {
        (!self.extend_for.is_zero()).then(|| self.extend_for + self.ack_deadline)
    }
}

/// The state of the last check of the leases.
pub(super) struct LeaseCheck {
    pub(super) at: Instant,
    /// The application had taken the deliveries before this number.
    taken: DeliveryNumber,
    /// When the application last took a delivery, or had a handler within its time limit.
    progress_at: Instant,
}

impl LeaseCheck {
    pub(super) fn new(now: Instant) -> Self {
        Self { at: now, taken: DeliveryNumber::default(), progress_at: now }
    }
}

impl Worker {
    pub(super) fn next_lease_check(&self) -> Instant {
        let is_idle = self.in_flight.is_empty() && !self.is_stalled && self.running.slots_in_use() == 0;
        // A gap of a whole ack deadline would look like a freeze.
        let idle_interval = IDLE_CHECK_INTERVAL.min(self.settings.ack_deadline / 2);
        self.lease_check.at + if is_idle { idle_interval } else { CHECK_INTERVAL }
    }

    pub(super) fn check_leases(&mut self) {
        let now = Instant::now();
        if now < self.next_lease_check() {
            return;
        }
        let taken = self.control.prefetch.done_upto();
        let progress_at = if taken == self.lease_check.taken { self.lease_check.progress_at } else { now };
        self.note_freeze(now);
        self.lease_check = LeaseCheck { at: now, taken, progress_at };
        self.return_run_out(now, taken);
        self.return_surplus(now, taken);
        self.supervise_handlers(now);
        self.mark_expired(now);
        self.extend(now);
    }

    fn supervise_handlers(&mut self, now: Instant) {
        let runs = self.running.all();
        for run in &runs {
            self.supervise_handler(run, now);
        }
        self.stall_if_all_hung(runs.iter().filter(|run| run.slot.is_hung() && run.holds_slot()).count());
    }

    /// Logs the lost lease of a running handler, and enforces its time limit.
    fn supervise_handler(&mut self, run: &HandlerRun, now: Instant) {
        let Some((task, start)) = run.task.get() else { return };
        if task.is_finished() && run.slot.note_abandoned(now) {
            self.supervise_hung(run);
        }
        if run.settled().is_some() {
            // The run is settled but hasn't ended: a handler that blocks a thread survives its cancellation. A
            // redelivery must not wait for that handler forever.
            if self.settings.hang_timeout().is_some_and(|limit| now >= *start + limit) {
                let waited = |number| self.in_flight.get(&number).map(|entry| now - entry.since);
                run.fail_redelivery(|number| waited(number) >= Some(self.settings.ack_deadline));
            }
            return;
        }

        let Some(first) = self.in_flight.get_mut(&run.number) else { return };
        let newest = run.newest();
        let keep_until = first.keep_until;
        first.is_lost |= newest != run.number;
        if first.is_lost && !std::mem::replace(&mut first.is_loss_logged, true) {
            let subscription = &self.settings.subscription;
            let message_id = run.attempt.message_id;
            warn!(subscription, %message_id, "a handler has lost its lease; another worker may get its message");
        }

        let (Some(limit), Some(entry)) = (self.settings.hang_timeout(), self.in_flight.get_mut(&newest)) else {
            return;
        };
        // A redelivery that waits for an overdue handler gets as much time as a new handler would, counted from its
        // arrival.
        let is_overdue = !run.holds_slot() || run.slot.is_hung() || (run.is_ordered() && entry.since >= *start + limit);
        let since = if is_overdue && newest != run.number { entry.since } else { *start };
        let since = if run.slot.is_finishing() { now } else { since };
        entry.extend_until = Some(since + limit).max(keep_until).max(entry.keep_until);

        if entry.extend_until > Some(now) {
            self.lease_check.progress_at = now;
        } else if self.settings.cancels_handlers {
            run.fail(cancelled(limit));
            task.abort();
        } else {
            self.supervise_overdue(run, newest, limit);
        }
    }

    /// Marks the leases that have run out after their last automatic extension, because the node sends no notice. The
    /// lease of a handler of `run` is left to `supervise_handler`.
    fn mark_expired(&mut self, now: Instant) {
        if self.settings.extend_for.is_zero() || self.running.has_handlers.load(Ordering::Relaxed) {
            return;
        }
        for (number, entry) in self.in_flight.iter_mut().filter(|(_, it)| it.sent_action.is_none() && !it.is_lost) {
            let expiry = entry.extend_until.map(|until| until + self.settings.ack_deadline);
            if expiry.is_some() && expiry.max(entry.keep_until) <= Some(now) {
                entry.revoke(*number, &self.control.prefetch);
            }
        }
    }

    /// Extends the leases of the in-flight messages that have no ack or nack yet.
    fn extend(&mut self, now: Instant) {
        let settings = &self.settings;
        let check = &self.lease_check;
        let extended = now + settings.ack_deadline;
        let interval = settings.time_between_extensions();
        let has_handlers = self.running.has_handlers.load(Ordering::Relaxed);

        let mut due = Vec::new();
        for (number, entry) in self.in_flight.iter_mut().filter(|(_, it)| it.sent_action.is_none() && !it.is_lost) {
            if settings.extend_for.is_zero() {
                entry.extend_until = Some(entry.since);
            } else if *number < check.taken && !has_handlers {
                entry.extend_until.get_or_insert(now + settings.extend_for);
            }

            // An extension replaces the deadline, so don't shorten one that the application set.
            if entry.keep_until.is_some_and(|until| until > extended) {
                continue;
            }

            let is_hung = |timeout| now >= check.progress_at.max(entry.since) + timeout;
            match entry.extend_until {
                // The lease will expire soon without notice from the node. Revoke the rest of the batch locally.
                Some(until) if now >= until + interval => entry.batch.iter().for_each(|batch| batch.end_at(*number)),
                Some(until) if now >= until => {}
                // The application seems to hang, and hasn't started this message. Let the lease expire, which costs no
                // attempt. A nack would free the credit, and the node would send the message here again.
                None if settings.hang_timeout().is_some_and(is_hung) => entry.revoke(*number, &self.control.prefetch),
                _ if now
                    >= entry.extended_at.map_or(entry.since + CHECK_INTERVAL, |at| at + interval - CHECK_INTERVAL) =>
                {
                    due.push((number, entry));
                }
                _ => {}
            }
        }

        // The extensions are sent in the order of delivery, so that the node can answer with ranges.
        due.sort_unstable_by_key(|(number, _)| **number);
        let mut by_stream: BTreeMap<StreamId, Vec<String>> = BTreeMap::new();
        for (_, entry) in due {
            entry.extended_at = Some(now);
            entry.extensions.push_back(Extension { lease_end: extended, answer: None });
            by_stream.entry(entry.stream).or_default().push(entry.ack_id.to_string());
        }

        for (stream, ack_ids) in by_stream {
            for ack_ids in ack_ids.chunks(ACK_IDS_MAX) {
                self.request_extension(stream, ack_ids.to_vec(), self.settings.ack_deadline);
            }
        }
    }

    /// Sends the acks and the count of taken deliveries, and then an extension. A node handles requests in order, so
    /// its response confirms all of them.
    pub(super) fn announce(&mut self, number: DeliveryNumber, answer: Answer) {
        self.flush_streams();
        self.extend_one(number, self.settings.ack_deadline, answer);
    }

    /// Extends one lease to `time` from now, on the application's request.
    pub(super) fn extend_one(&mut self, number: DeliveryNumber, time: Duration, answer: Answer) {
        let leased =
            self.in_flight.get_mut(&number).filter(|entry| entry.is_kept || self.assignment.is_open(entry.stream));
        let Some(entry) = leased else {
            // The caller may have stopped waiting.
            let _ = answer.send(Ok(Settled::LeaseLost));
            return;
        };
        let lease_end = Instant::now() + time;
        entry.keep_until = Some(lease_end);
        entry.extensions.push_back(Extension { lease_end, answer: Some(answer) });
        let stream = entry.stream;
        let ack_id = entry.ack_id.to_string();
        self.request_extension(stream, vec![ack_id], time);
    }

    /// Resolves a delivery's oldest pending extension. A node answers extensions in order.
    pub(super) fn extended(&mut self, number: DeliveryNumber, outcome: pb::Outcome) {
        let Some(entry) = self.in_flight.get_mut(&number) else { return };
        let Some(extension) = entry.extensions.pop_front() else { return };
        if outcome == pb::Outcome::Done {
            entry.lease_end = extension.lease_end;
        }
        if let Some(answer) = extension.answer {
            let _ = answer.send(settled_from_wire(outcome));
        }
    }

    pub(super) fn request_extension(&mut self, stream: StreamId, ack_ids: Vec<String>, time: Duration) {
        self.send_for(stream, Request::Extend(pb::Extend { ack_ids, ack_deadline: Some(wire_duration(time)) }));
    }
}
