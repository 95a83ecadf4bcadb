//! Replaces the dispatcher: after a leader's failure, a transfer of leadership, or a seek.

use std::collections::BTreeSet;

use quorate_model::partition::subscription::SubscriptionRejected;
use quorate_model::partition::subscription::deliver::{Dispatcher, LeaseId, SessionId, WaiterId};
use quorate_model::{Machine, PartitionCommand, Reply};

use super::{SUBSCRIPTION, SessionCredits, World};

/// The time that the dispatcher adds to a transferred lease. The test subtracts it, because its steps are too short to
/// reach a deadline that is a second away.
const GRACE_MS: u64 = 1_000;

impl World {
    pub(crate) fn fail(&mut self, is_carried_out: bool, is_same_term: bool) {
        if let Some(proposed) = self.proposed.take().filter(|_| is_carried_out) {
            self.carry_out(&proposed);
        }
        let checkpoint = self.machine.checkpoint();
        let restored = Machine::restore(self.machine.kind(), &checkpoint).unwrap();
        assert_eq!(restored, self.machine);
        self.term += u64::from(!is_same_term);
        self.credits = SessionCredits::default();
        self.replace_dispatcher();
    }

    /// Moves the leadership to the next term in a planned way.
    pub(super) fn transfer(&mut self) {
        self.commit();
        self.propose(true);
        self.commit();
        assert!(self.requests.is_empty() && !self.dispatcher.has_pending(), "a transfer leaves nothing uncommitted");
        let leases = self.dispatcher.transferred_leases(self.now_ms);
        let kept = self.reference.kept_leases(self.now_ms);

        self.term += 1;
        self.replace_dispatcher();
        if let Some(leases) = leases {
            self.dispatcher.continue_leases(leases.after(GRACE_MS), self.now_ms);
        }
        self.reference.continue_leases(kept);
        self.rejoin();
    }

    pub(super) fn seek(&mut self, percent: u64, is_carried_out_before: bool) {
        let proposed = self.proposed.take();
        if let Some(proposed) = proposed.as_ref().filter(|_| is_carried_out_before) {
            self.carry_out(proposed);
        }
        self.last_seek += 1;
        let subscription = SUBSCRIPTION;
        let request = self.last_seek;
        let to = self.part(percent);
        assert_eq!(self.apply(&PartitionCommand::Seek { subscription, request, to }), Reply::Seeked(to));
        if let Some(proposed) = proposed.filter(|_| !is_carried_out_before) {
            let reply = self.apply(&proposed);
            let moved = |rejected: &SubscriptionRejected| matches!(rejected, SubscriptionRejected::Moved { .. });
            assert!(matches!(&reply, Reply::Subscription(Err(rejected)) if moved(rejected)), "{reply:?}");
        }
        self.reference.reset_for_seek();
        self.letters.clear();
        // Earlier deliveries belong to the previous generation, so the API rejects their ack ids.
        self.delivered.clear();
        self.replace_dispatcher();
        self.rejoin();
    }

    /// Adds the sessions of the previous dispatcher to the new one.
    fn rejoin(&mut self) {
        let sessions: Vec<SessionId> = self.credits.credit.keys().copied().collect();
        sessions.into_iter().for_each(|session| self.join(session));
    }

    fn replace_dispatcher(&mut self) {
        let first_lease = LeaseId(1 + 100_000 * self.dispatchers);
        self.dispatchers += 1;
        let rules = self.program.rules.clone();
        let bounds = self.program.bounds;
        let dispatcher = Dispatcher::new(SUBSCRIPTION, rules, bounds, self.state(), first_lease);
        let unanswered: BTreeSet<WaiterId> = std::mem::replace(&mut self.dispatcher, dispatcher).unanswered().collect();
        let waiting: BTreeSet<WaiterId> = std::mem::take(&mut self.requests).into_keys().collect();
        assert_eq!(unanswered, waiting);
        self.reference.fail_over(self.state().start());
        self.check_state();
    }
}
