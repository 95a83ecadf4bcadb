//! The invariants of a dispatch actor. Development builds, and so the simulation, check them in every iteration.

use quorate_model::invariant::{Violation, require};

use super::DispatchLoop;

/// An actor with more sessions and messages than this isn't checked. Each check visits all of them, so checking in
/// every iteration would take quadratic time.
const CHECKED_ENTRIES_MAX: usize = 128;

impl DispatchLoop {
    pub(super) fn check_invariants(&self) -> Result<(), Violation> {
        let gauges = self.dispatcher.gauges();
        if gauges.sessions + gauges.ready + gauges.in_flight > CHECKED_ENTRIES_MAX {
            return Ok(());
        }
        require("the dispatcher has the actor's sessions", gauges.sessions == self.sessions.values().count())?;
        let mut tracked = self.asked.iter().chain(self.in_flight.keys());
        require("a session that has left leaves no state", tracked.all(|id| self.sessions.get(id).is_some()))?;
        self.dispatcher.check_invariants()
    }
}
