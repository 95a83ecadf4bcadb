//! Handles the commands that an actor receives: sessions that join or leave, and their acks, nacks and extensions.

use quorate_model::AckId;
use quorate_model::partition::subscription::deliver::{
    Answer, CancelMode, Dispatcher, Inspection, LeaseId, Outcome, Return, SessionId, WaiterId,
};
use quorate_model::partition::subscription::{KeyHash, Position};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::DispatchLoop;
use crate::delivery::dispatch::{
    AckAction, AckOutcome, ConsumerKind, ConsumerSession, ConsumerStats, DispatchCommand, LeaveMode, PendingAck,
};

impl DispatchLoop {
    pub(super) fn handle_command(&mut self, command: DispatchCommand) {
        match command {
            DispatchCommand::Join(session) => {
                join(&mut self.dispatcher, &self.consumer_stats, &session, self.clock.time_of_day_ms());
                self.in_flight.extend(session.follows_leases.then_some((session.id, 0)));
                self.sessions.insert(session.id, session);
            }
            DispatchCommand::Granted => {}
            DispatchCommand::Expire => self.dispatcher.set_expiring(true),
            DispatchCommand::Barrier(reached) => drop(reached),
            DispatchCommand::Transfer(ended) => self.transfer = Some(ended),
            DispatchCommand::Inspect(positions, answer) => {
                self.apply_prefetch_progress();
                _ = answer.send(positions.into_iter().map(|position| self.inspect(position)).collect());
            }
            DispatchCommand::Cancel { position, key, mode, answer } => self.handle_cancel(position, key, mode, answer),
            DispatchCommand::Leave { session, how } => self.handle_leave(session, how),
            DispatchCommand::Settled(positions) => self.handle_settled_by_transaction(&positions),
            DispatchCommand::Settle { ack_action, pending_acks } => self.handle_acks(&ack_action, pending_acks),
        }
    }

    /// The dispatcher's view of a message, with the time of its delivery as a time of day.
    fn inspect(&self, position: Position) -> Inspection {
        let mut inspection = self.dispatcher.inspect(position);
        if let Some((_, delivered_ms)) = &mut inspection.in_flight {
            *delivered_ms = delivered_ms.saturating_add_signed(self.clock.step_ms());
        }
        inspection
    }

    fn handle_cancel(
        &mut self,
        position: Position,
        key: Option<KeyHash>,
        mode: CancelMode,
        answer: oneshot::Sender<bool>,
    ) {
        self.apply_prefetch_progress();
        let waiter = self.next_waiter();
        if self.dispatcher.cancel_or_recall(position, key, mode, self.clock.now_ms(), waiter) {
            self.cancellers.insert(waiter, answer);
        } else {
            _ = answer.send(false);
        }
    }

    fn handle_leave(&mut self, session: SessionId, how: LeaveMode) {
        self.apply_prefetch_progress();
        if let Some(consumer) = self.consumer_stats.left(session) {
            self.dispatcher.forget_consumer(consumer);
        }
        self.sessions.remove(&session);
        self.asked.remove(&session);
        self.in_flight.remove(&session);

        if how == LeaveMode::Keeps {
            self.dispatcher.detach(session);
        } else {
            let attempts = self.dispatcher.leave(session, how == LeaveMode::CutOff, self.clock.now_ms());
            self.metrics.leases_lost(self.filtering.subscription(), "disconnected", attempts);
        }
    }

    fn handle_settled_by_transaction(&mut self, positions: &[Position]) {
        let now_ms = self.clock.now_ms();
        let latencies = positions.iter().filter_map(|position| self.dispatcher.latency_at(*position, now_ms));
        latencies.for_each(|latency| self.latencies.observe(latency));
        self.latencies.flush();

        self.dispatcher.settled_by_transaction(positions);
        // A route's transaction may have produced a dead letter.
        self.letters_at.get_or_insert_with(Instant::now);
    }

    /// Applies one ack, nack or extension to several deliveries.
    fn handle_acks(&mut self, ack_action: &AckAction, pending_acks: Vec<PendingAck>) {
        let now_ms = self.clock.now_ms();
        if let AckAction::Nack(
            Return::Failed { error, .. }
            | Return::Unanswered { error, .. }
            | Return::DeadLetter { error }
            | Return::Postponed { error, .. },
        )
        | AckAction::JudgeStep { error, .. } = ack_action
        {
            self.consumer_stats.failed(error);
        }

        pending_acks.into_iter().for_each(|pending| self.handle_ack(ack_action, pending, now_ms));
        self.latencies.flush();
    }

    /// A new id, under which the dispatcher reports the result of an ack or a cancel.
    fn next_waiter(&mut self) -> WaiterId {
        self.last_waiter += 1;
        WaiterId(self.last_waiter)
    }

    /// The outcome for an ack id that the dispatcher can't act on; `None` if it can.
    fn refusal_of(&self, delivery: AckId) -> Option<AckOutcome> {
        if delivery.term > self.term || delivery.generation > self.generation {
            // A newer leader made this delivery, and this node doesn't know of it yet.
            Some(AckOutcome::Unknown)
        } else if delivery.generation != self.generation {
            Some(AckOutcome::Seeked)
        } else if !delivery.position.is_possible(self.progress.borrow().end) {
            // A position beyond the log was never delivered, so the ack id is forged.
            Some(AckOutcome::Invalid)
        } else {
            None
        }
    }

    fn handle_ack(&mut self, ack_action: &AckAction, pending: PendingAck, now_ms: u64) {
        let delivery = pending.delivery;
        if let Some(outcome) = self.refusal_of(delivery) {
            return pending.answer(outcome);
        }

        let AckId { position, term, .. } = delivery;
        let lease: Option<LeaseId> =
            Some(delivery.lease).filter(|it| term == self.term || self.dispatcher.is_transferred(*it));
        // Forwarded and unary acks travel in separate calls, so the ack of a key's earlier message may yet be lost.
        let may_overtake =
            !pending.is_from_local_stream() && lease.is_some_and(|lease| self.dispatcher.holds(lease, position));
        let waiter = self.next_waiter();
        self.waiters.insert(waiter, pending);
        if let (AckAction::Ack | AckAction::AckInOrder, Some(lease)) = (ack_action, lease)
            && let Some(latency) = self.dispatcher.time_ack(lease, now_ms)
        {
            self.latencies.observe(latency);
        }

        match ack_action {
            AckAction::Ack if !may_overtake => self.dispatcher.acknowledge(lease, position, waiter),
            AckAction::Ack | AckAction::AckInOrder => {
                if !self.dispatcher.acknowledge_in_order(lease, position, waiter)
                    && let Some(pending) = self.waiters.remove(&waiter)
                {
                    pending.answer(AckOutcome::Deferred);
                }
            }
            AckAction::Expire => self.dispatcher.expire_delivery(lease, position, waiter),
            AckAction::Dismiss => self.dispatcher.dismiss(lease, position, waiter),
            AckAction::JudgeStep { attempt, .. } => {
                let outcome =
                    match lease.and_then(|lease| self.dispatcher.judge_step(lease, position, *attempt, now_ms)) {
                        Some(true) => AckOutcome::Done,
                        Some(false) => AckOutcome::Deferred,
                        None => AckOutcome::LeaseLost,
                    };
                if let Some(pending) = self.waiters.remove(&waiter) {
                    pending.answer(outcome);
                }
            }
            AckAction::Nack(returned) => {
                self.dispatcher.nack(lease, position, returned.clone(), now_ms, fastrand::u64(..), waiter);
            }
            AckAction::Extend { for_ms } => {
                self.dispatcher.extend(lease, position, now_ms.saturating_add(*for_ms), waiter);
            }
        }
    }

    /// Sends the results that the dispatcher has ready to the callers of acks, nacks, extensions and cancels.
    pub(super) fn answer(&mut self) {
        for Answer { waiter, outcome } in self.dispatcher.answers() {
            let Some(pending) = self.waiters.remove(&waiter) else {
                self.cancellers.remove(&waiter).map(|answer| answer.send(true));
                continue;
            };
            let outcome = match outcome {
                Outcome::Done => AckOutcome::Done,
                Outcome::AlreadySettled => AckOutcome::AlreadySettled,
                Outcome::LeaseLost => AckOutcome::LeaseLost,
            };
            pending.answer(outcome);
        }
    }
}

/// Adds a session to the dispatcher, and to the consumers that the subscription's status lists.
pub(super) fn join(
    dispatcher: &mut Dispatcher,
    consumer_stats: &ConsumerStats,
    session: &ConsumerSession,
    time_of_day_ms: u64,
) {
    match &session.taken {
        Some(_) if session.one_per_key => dispatcher.join_pulling(session.id),
        Some(_) if session.follows_leases => dispatcher.join_estimated(session.id),
        Some(_) => dispatcher.join_prefetching(session.id),
        None => dispatcher.join(session.id),
    }
    if session.answers_recalls {
        dispatcher.allow_recalls(session.id);
    }
    if session.keeps_leases {
        // A push worker reports no delivery as taken, and nacks each request that fails. So the lease of a request that
        // a stopping node abandons expires without a failed attempt.
        let can_report = matches!(session.identity.kind, ConsumerKind::Stream | ConsumerKind::Push);
        dispatcher.keep_leases(session.id, can_report && session.taken.is_some() && !session.follows_leases);
    }
    if let Some(consumer) = consumer_stats.joined(session.id, &session.identity, time_of_day_ms) {
        // The broker's own workers take each message at once, like a pull.
        dispatcher.identify(session.id, consumer, session.identity.kind != ConsumerKind::Stream);
    }
}
