//! Sessions whose clients prefetch, but don't report which messages their application has taken. The protocol's front
//! end in the broker estimates that instead.
//!
//! While such a session lasts, every nack and every expired lease is a failed attempt. The estimate is used only when
//! the session is detached: it decides which of the deliveries in flight cost no attempt (docs/design/front-ends.md).

use super::{Dispatcher, LeaseId, Return, SessionId};

impl Dispatcher {
    /// Adds a prefetching session for which [`Dispatcher::begin`] is an estimate.
    pub fn join_estimated(&mut self, session: SessionId) {
        self.join_prefetching(session);
        self.sessions.set_estimated(session);
    }

    /// Marks the deliveries of a leaving session that its application has probably not taken.
    pub(super) fn mark_untaken(&mut self, session: SessionId) {
        self.sessions.estimated_untaken(session).for_each(|lease| self.leases.mark_untaken(lease));
    }

    /// Whether the lease was marked by [`Dispatcher::mark_untaken`]. Its end then costs no attempt.
    pub(super) fn is_untaken(&self, lease: LeaseId) -> bool {
        self.leases.get(lease).is_some_and(|held| held.is_untaken)
    }

    /// The way in which a nacked message is returned: without an attempt if its application has probably not taken it,
    /// and otherwise as the nack says.
    pub(super) fn nacked_as(&self, lease: LeaseId, returned: Return) -> Return {
        if self.is_untaken(lease) { Return::Untouched } else { returned }
    }
}
