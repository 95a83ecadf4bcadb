//! Handles the commands that an actor receives: sessions that join or leave, and their acks, nacks and extensions.

use quorate_model::AckId;
use quorate_model::partition::subscription::deliver::{Answer, Dispatcher, LeaseId, Outcome, Return, WaiterId};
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
                _ = answer.send(positions.into_iter().map(|position| self.dispatcher.inspect(position)).collect());
            }
            DispatchCommand::Cancel { position, key, mode, answer } => {
                self.apply_prefetch_progress();
                self.last_waiter += 1;
                let waiter = WaiterId(self.last_waiter);
                if self.dispatcher.cancel_or_recall(position, key, mode, self.clock.now_ms(), waiter) {
                    self.cancellers.insert(waiter, answer);
                } else {
                    _ = answer.send(false);
                }
            }
            DispatchCommand::Leave { session, how } => {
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
            DispatchCommand::Settled(positions) => {
                let now_ms = self.clock.now_ms();
                let latencies = positions.iter().filter_map(|position| self.dispatcher.latency_at(*position, now_ms));
                latencies.for_each(|latency| self.latencies.observe(latency));
                self.latencies.flush();
                self.dispatcher.settled_by_transaction(&positions);
                // A route's transaction may have produced a dead letter.
                self.letters_at.get_or_insert_with(Instant::now);
            }
            DispatchCommand::Settle { ack_action, pending_acks } => {
                let now_ms = self.clock.now_ms();
                if let AckAction::Nack(
                    Return::Failed { error, .. } | Return::DeadLetter { error } | Return::Postponed { error, .. },
                )
                | AckAction::JudgeStep { error, .. } = &ack_action
                {
                    self.consumer_stats.failed(error);
                }
                pending_acks.into_iter().for_each(|pending| self.handle_ack(&ack_action, pending, now_ms));
                self.latencies.flush();
            }
        }
    }

    fn handle_ack(&mut self, ack_action: &AckAction, pending: PendingAck, now_ms: u64) {
        let delivery = pending.delivery;
        let AckId { position, generation, term, .. } = delivery;
        // A newer leader made this delivery, and this node doesn't know of it yet.
        if term > self.term || generation > self.generation {
            return pending.answer(AckOutcome::Unknown);
        }
        if generation != self.generation {
            return pending.answer(AckOutcome::Seeked);
        }
        // A position beyond the log was never delivered, so the ack id is forged.
        if !position.is_possible(self.progress.borrow().end) {
            return pending.answer(AckOutcome::Invalid);
        }
        self.last_waiter += 1;
        let waiter = WaiterId(self.last_waiter);
        self.waiters.insert(waiter, pending);
        let lease: Option<LeaseId> =
            Some(delivery.lease).filter(|it| term == self.term || self.dispatcher.is_transferred(*it));
        if let (AckAction::Ack | AckAction::AckInOrder, Some(lease)) = (ack_action, lease)
            && let Some(latency) = self.dispatcher.time_ack(lease, now_ms)
        {
            self.latencies.observe(latency);
        }
        match ack_action {
            AckAction::Ack => self.dispatcher.acknowledge(lease, position, waiter),
            AckAction::AckInOrder => {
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
        let is_stream = session.identity.kind == ConsumerKind::Stream;
        dispatcher.keep_leases(session.id, is_stream && session.taken.is_some() && !session.follows_leases);
    }
    if let Some(consumer) = consumer_stats.joined(session.id, &session.identity, time_of_day_ms) {
        // The broker's own workers take each message at once, like a pull.
        dispatcher.identify(session.id, consumer, session.identity.kind != ConsumerKind::Stream);
    }
}
