//! Applies a cancellation or an expiry to a message that is in flight (docs/design/delivery.md).
//!
//! A client's reports of what its application has taken lag behind its handlers. So only the client knows whether a
//! delivery has started. The dispatcher asks for the delivery back, and ends the message once the lease has ended.

use super::leases::Lease;
use super::pending::Outcome;
use super::{Dispatcher, KeyHash, LeaseId, MessageMeta, Position, SessionId, WaiterId};

/// How long a cancellation waits for the subscriber to return a recalled delivery. After that, it fails as too late.
const RECALL_TIMEOUT_MS: u64 = 1_000;

/// The time between searches for deliveries whose messages have expired.
const EXPIRY_CHECK_MS: u64 = 1_000;

/// Which of the messages in flight a cancellation may end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CancelMode {
    /// Only a message that its subscriber returns.
    Unstarted,
    /// Any message. Its subscriber loses the lease.
    EvenIfRunning,
}

/// A notification about a delivery, which the broker sends to a session without a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The session that got the delivery. It may have left since.
    pub session: SessionId,
    /// The lease that identifies the delivery.
    pub lease: LeaseId,
    /// The message's position.
    pub position: Position,
    /// The kind of notification.
    pub kind: NoticeKind,
}

/// The content of a [`Notice`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeKind {
    /// The subscriber is to return the delivery, unless it has started.
    Recall,
    /// The message was cancelled, and the lease has ended.
    LeaseLost,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Recalls {
    /// The cancellations that wait for a recalled delivery, oldest first. Each belongs to a client's request that
    /// hasn't been answered yet.
    cancels: Vec<WaitingCancel>,
    /// The time of the next search for expired deliveries. `None` while no recallable delivery can expire.
    expiry_check_ms: Option<u64>,
    notices: Vec<Notice>,
}

#[derive(Clone, Copy, Debug)]
struct WaitingCancel {
    position: Position,
    key: Option<KeyHash>,
    waiter: WaiterId,
    deadline_ms: u64,
}

impl Recalls {
    /// The time at which [`Dispatcher::follow_recalls`] has work, even if no subscriber acts.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.cancels.first().map(|cancel| cancel.deadline_ms).into_iter().chain(self.expiry_check_ms).min()
    }
}

impl Dispatcher {
    /// Notes that the client of a prefetching session answers [`NoticeKind::Recall`].
    pub fn allow_recalls(&mut self, session: SessionId) {
        self.sessions.allow_recalls(session);
    }

    /// Like [`Dispatcher::cancel`], but also reaches a message in flight, as far as `mode` allows. The limit on gaps
    /// doesn't apply to such a message, because an ack could settle it too.
    pub fn cancel_or_recall(
        &mut self,
        position: Position,
        key: Option<KeyHash>,
        mode: CancelMode,
        now_ms: u64,
        waiter: WaiterId,
    ) -> bool {
        let in_flight = self.leases.at(position).and_then(|lease| Some((lease, self.leases.get(lease)?)));
        let Some((lease, held)) = in_flight else { return self.cancel(position, key, waiter) };
        let session = held.session;

        match mode {
            CancelMode::EvenIfRunning => {
                self.recalls.notices.push(Notice { session, lease, position, kind: NoticeKind::LeaseLost });
                // The later leases of the same ordering key aren't revoked. A worker that misses the notice goes on to
                // run their messages, so no other worker may get them.
                self.end_lease(lease);
                self.settle_deleted(position, key);
                self.end_as_cancelled(position, key, waiter);
            }
            CancelMode::Unstarted if self.may_be_returned(lease, held) => {
                let deadline_ms = now_ms.saturating_add(RECALL_TIMEOUT_MS);
                self.recalls.notices.push(Notice { session, lease, position, kind: NoticeKind::Recall });
                self.recalls.cancels.push(WaitingCancel { position, key, waiter, deadline_ms });
            }
            CancelMode::Unstarted => self.answer_after_commit(waiter, Outcome::AlreadySettled),
        }
        true
    }

    /// Completes the cancels whose leases have ended or whose time is up, and recalls expired deliveries. Call it
    /// before each [`Dispatcher::take`], which would otherwise deliver a returned message again.
    pub fn follow_recalls(&mut self, now_ms: u64, time_of_day_ms: u64) {
        for cancel in std::mem::take(&mut self.recalls.cancels) {
            let WaitingCancel { position, key, waiter, deadline_ms } = cancel;
            let is_in_flight = self.leases.at(position).is_some();
            if is_in_flight && now_ms < deadline_ms {
                self.recalls.cancels.push(cancel);
            } else if is_in_flight || self.is_settled(position) || self.is_skipped(position.place) {
                self.answer_after_commit(waiter, Outcome::AlreadySettled);
            } else {
                self.end_as_cancelled(position, key, waiter);
            }
        }

        if self.recalls.expiry_check_ms.is_some_and(|check_ms| check_ms <= now_ms) {
            self.recall_expired_leases(now_ms, time_of_day_ms);
        }
    }

    /// Takes the notices that are ready to be sent.
    pub fn notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.recalls.notices)
    }

    /// Starts the periodic search for expired deliveries, if this new delivery can expire and can be recalled.
    pub(super) fn watch_expiry(&mut self, session: SessionId, meta: MessageMeta, now_ms: u64) {
        if meta.expires_ms > 0 && self.sessions.answers_recalls(session) {
            self.recalls.expiry_check_ms.get_or_insert(now_ms.saturating_add(EXPIRY_CHECK_MS));
        }
    }

    /// Whether a message is in flight to a client that answers recalls, and that hasn't started it. The client either
    /// hasn't reported the message as taken, or still has an earlier message of the same ordering key.
    pub(super) fn is_recallable_and_unstarted(&self, position: Position) -> bool {
        let Some(lease) = self.leases.at(position) else { return false };
        let Some(held) = self.leases.get(lease) else { return false };
        let waits_for_key = || self.leases_of_key(lease).first().is_some_and(|first| *first < lease);
        self.sessions.answers_recalls(held.session)
            && (!self.sessions.has_begun(held.session, lease) || waits_for_key())
    }

    /// Whether a recall can succeed. An SDK reports a delivery as taken while it still waits behind its ordering key.
    fn may_be_returned(&self, lease: LeaseId, held: &Lease) -> bool {
        let may_wait_for_key = self.rules.ordered && held.key.is_some();
        self.sessions.answers_recalls(held.session)
            && (may_wait_for_key || !self.sessions.has_begun(held.session, lease))
    }

    /// Asks the subscribers to return the unstarted deliveries whose messages have expired. A returned message isn't
    /// delivered again, because [`Dispatcher::take`] settles it as expired.
    fn recall_expired_leases(&mut self, now_ms: u64, time_of_day_ms: u64) {
        let mut can_any_expire = false;
        for (lease, held) in self.leases.iter() {
            if held.meta.expires_ms == 0 || !self.may_be_returned(lease, held) {
                continue;
            }
            can_any_expire = true;
            if held.meta.has_expired(time_of_day_ms) {
                let notice = Notice { session: held.session, lease, position: held.position, kind: NoticeKind::Recall };
                self.recalls.notices.push(notice);
            }
        }

        self.recalls.expiry_check_ms = can_any_expire.then(|| now_ms.saturating_add(EXPIRY_CHECK_MS));
    }
}

#[cfg(test)]
mod tests;
