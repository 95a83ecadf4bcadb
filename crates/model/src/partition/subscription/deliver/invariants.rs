//! The invariants of a dispatcher. In development builds, the broker checks a small dispatcher each time it has handled
//! a command or another event.
//!
//! A type with private fields checks those itself. This module calls all these checks.

use super::Dispatcher;
use crate::invariant::{Violation, require};

impl Dispatcher {
    /// Checks the invariants. The cost grows with the sessions, and with the messages that are ready or in flight.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        self.leases.check_invariants()?;
        self.sessions.check_invariants(&self.leases)?;
        self.ready.check_invariants()?;
        self.key_queues.check_invariants()?;

        require("only unsettled messages avoid a consumer", self.failed_at.keys().all(|it| !self.is_settled(*it)))?;
        require("only retries are suspects", self.suspects.iter().all(|position| self.has_retry(*position)))?;
        require("no ready message is in flight", self.ready.positions().all(|it| self.leases.at(it).is_none()))?;

        let on_commit = &self.pending.on_commit;
        require("every dead letter counts towards the limit", on_commit.dead_letters == self.pending.dead.len())?;
        require(
            "every retry is scheduled once it is committed",
            on_commit.scheduled.len() == self.pending.retries.len(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Offset, SubscriptionId};
    use crate::partition::subscription::deliver::{
        Credits, DeliverySettings, DispatchLimits, LeaseId, MessageMeta, SessionId,
    };
    use crate::partition::subscription::{Position, SubscriptionState};
    use crate::policy::RetryPolicy;

    struct UnlimitedCredit;

    impl Credits for UnlimitedCredit {
        fn spend(&mut self, _: SessionId, _: u32) -> bool {
            true
        }
    }

    #[test]
    fn a_message_that_is_both_in_flight_and_ready_violates_an_invariant() {
        let retry = RetryPolicy::Immediate;
        let settings = DeliverySettings { ack_deadline_ms: 1_000, retry, ordered: false, max_attempts: None };
        let state = SubscriptionState::new(Offset::ZERO);
        let limits = DispatchLimits::among(1);
        let mut dispatcher = Dispatcher::new(SubscriptionId::new(1), settings, limits, &state, LeaseId(1));
        dispatcher.join(SessionId(1));

        let position = Position::at(Offset::ZERO);
        dispatcher.make_ready(position, MessageMeta::default(), None);
        assert_eq!(dispatcher.take(0, &mut UnlimitedCredit, |_| false).len(), 1);
        assert_eq!(dispatcher.check_invariants(), Ok(()));

        dispatcher.make_ready(position, MessageMeta::default(), None);
        assert_eq!(dispatcher.check_invariants(), Err(Violation("no ready message is in flight")));
    }
}
