//! [`Sessions`]: the subscribers of a dispatch actor.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::partition::subscription::deliver::{LeaseId, SessionId};

use crate::delivery::dispatch::ConsumerSession;

/// The sessions, and indexes of those that the actor checks in every iteration. Checking all of them would make
/// attaching many subscribers take quadratic time.
#[derive(Default)]
pub(super) struct Sessions {
    all: BTreeMap<SessionId, ConsumerSession>,
    /// The sessions that grant credit only on request.
    on_demand: BTreeSet<SessionId>,
    /// The last delivery of each prefetching session, until its application has taken it.
    prefetched: BTreeMap<SessionId, LeaseId>,
}

impl Sessions {
    pub(super) fn insert(&mut self, id: SessionId, session: ConsumerSession) {
        self.on_demand.extend(session.window.is_on_demand().then_some(id));
        self.all.insert(id, session);
    }

    pub(super) fn remove(&mut self, id: &SessionId) {
        self.all.remove(id);
        self.on_demand.remove(id);
        self.prefetched.remove(id);
    }

    pub(super) fn get(&self, id: &SessionId) -> Option<&ConsumerSession> {
        self.all.get(id)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &ConsumerSession> {
        self.all.values()
    }

    pub(super) fn on_demand(&self) -> impl Iterator<Item = (&SessionId, &ConsumerSession)> {
        self.on_demand.iter().filter_map(|id| self.all.get_key_value(id))
    }

    /// Notes the newest delivery to a session.
    pub(super) fn note_delivery(&mut self, id: SessionId, lease: LeaseId) {
        if self.all.get(&id).is_some_and(|session| session.taken.is_some()) {
            self.prefetched.insert(id, lease);
        }
    }

    /// Calls `taken` for each session with prefetched deliveries. `taken` returns the last lease that the session's
    /// application has taken. Once that is the session's newest delivery, the session is no longer visited.
    pub(super) fn follow_prefetched(&mut self, mut taken: impl FnMut(&ConsumerSession) -> Option<LeaseId>) {
        self.prefetched.retain(|id, last| self.all.get(id).is_some_and(|session| taken(session) != Some(*last)));
    }
}
