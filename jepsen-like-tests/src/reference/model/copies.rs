//! The rules for restarts, changes of leader, restores and promotions: what a cluster forgets.

use quorate_model::inventory::{Copied, Method, State as StateKind};

use super::access::initial_grants;
use super::{Answer, Model, Outcome, State, Subscription, unspecified_if};
use crate::reference::operations::{Consumer, CopyMethod, Name, Role, TopicName};

impl Model {
    /// A message that was in flight waits again, and has used no attempt.
    pub(super) fn end_leases(&mut self, loses_leases: impl Fn(&Subscription) -> bool) {
        let entries =
            self.subscriptions.values_mut().filter(|it| loses_leases(it)).flat_map(|it| it.entries.values_mut());
        for entry in entries.filter(|entry| entry.state == State::Held) {
            entry.state = State::Open;
        }
    }

    /// A leader's crash ends all its leases.
    pub(super) fn kill(&mut self) -> Outcome {
        self.end_leases(|_| true);
        self.forget_times_of_ends();
        Ok(Answer::Done)
    }

    /// Leases outlast a rolling restart, if there is another node to take them.
    pub(super) fn restart(&mut self) -> Outcome {
        let is_alone = self.setup.nodes == 1;
        self.check_planned_change(|subscription| subscription.consumer == Consumer::Push && is_alone)?;
        self.end_leases(|_| is_alone);

        let pushes = self.subscriptions.values_mut().filter(|it| it.consumer == Consumer::Push);
        for entry in pushes.flat_map(|it| it.entries.values_mut()) {
            entry.is_post_abandoned = entry.state == State::Held;
        }
        self.forget_times_of_ends();
        Ok(Answer::Done)
    }

    /// Whether a push subscription still holds the lease of a request that a restart has abandoned.
    pub(crate) fn has_abandoned_posts(&self) -> bool {
        let mut entries = self.subscriptions.values().flat_map(|subscription| subscription.entries.values());
        entries.any(|entry| entry.state == State::Held && entry.is_post_abandoned)
    }

    /// Leases outlast a transfer.
    pub(super) fn transfer_leaders(&self, topic: TopicName) -> Outcome {
        unspecified_if(self.setup.nodes == 1 || !self.topics.contains_key(&topic))?;
        self.check_planned_change(|_| false)
    }

    /// A stream or a share group loses its leases with its connection. That costs an attempt only if the node notices
    /// the broken connection before it gives up the leadership.
    pub(super) fn check_planned_change(&self, is_unspecified: impl Fn(&Subscription) -> bool) -> Outcome {
        let mut holders = self.subscriptions.values().filter(|subscription| !subscription.held(None).is_empty());
        unspecified_if(holders.any(|it| !it.consumer.keeps_leases() || is_unspecified(it)))?;
        Ok(Answer::Done)
    }

    /// Continues in a new, open cluster of one node. It has everything but the state that the inventory leaves out.
    pub(super) fn continue_in_copy(&mut self, method: CopyMethod, starts_paused: bool) -> Outcome {
        // The copy of a message that waits for a full queue may be published twice.
        unspecified_if(TopicName::ALL.iter().any(|topic| self.may_receive(*topic)))?;
        unspecified_if(Name::ALL.iter().any(|name| self.has_overdue_occurrence(*name)))?;
        unspecified_if(self.topics.is_empty())?;

        self.pause_what_is_stopped();
        if starts_paused {
            self.pause_senders();
        }
        self.forget_what_copies_cannot_say();
        let method = if method == CopyMethod::Mirror { Method::Mirror } else { Method::Backup };
        for kind in StateKind::ALL.iter().filter(|kind| kind.copied_by(method) != Copied::Yes) {
            self.leave_out(*kind);
        }
        for topic in self.topics.values_mut() {
            topic.is_copy = true;
            topic.partitions.iter_mut().for_each(|partition| partition.has_pending_gap = true);
            // Retention counts a message's age from its arrival in the new cluster.
            topic.messages.values_mut().for_each(|message| message.seen_ms = self.now_ms);
        }
        self.subscriptions.values_mut().for_each(|subscription| subscription.snapshot = None);
        self.kill()
    }

    /// `--paused` pauses the schedules and the push subscriptions, and nothing else.
    fn pause_senders(&mut self) {
        self.schedules.values_mut().for_each(|schedule| schedule.is_paused = true);
        let pushes = self.subscriptions.values_mut().filter(|it| it.consumer == Consumer::Push);
        pushes.for_each(|subscription| subscription.is_paused = true);
    }

    /// A subscription or schedule that a revocation has stopped is copied as paused. An open target keeps only
    /// those owners of a subscription that have lost their permission, so that closing it stops the subscription again.
    fn pause_what_is_stopped(&mut self) {
        let source = self.clone();
        let if_revoked = |owner, topic, role| if source.may_act(owner, topic, role) { None } else { owner };
        for subscription in self.subscriptions.values_mut() {
            subscription.is_paused |= !source.may_send_letters(subscription);
            subscription.owner = if_revoked(subscription.owner, subscription.topic, Role::Reader);
            if let Some(route) = &mut subscription.route {
                route.owner = if_revoked(route.owner, route.to, Role::Publisher);
            }
            if let Some(policy) = &mut subscription.dead_letters {
                policy.owner = if_revoked(policy.owner, policy.topic, Role::Publisher);
            }
        }
        for schedule in self.schedules.values_mut() {
            schedule.is_paused |= !source.may_act(schedule.owner, schedule.topic, Role::Publisher);
            schedule.owner = None;
        }
    }

    /// The format of copies has only one offset for the unknown ends of a subscription.
    fn forget_what_copies_cannot_say(&mut self) {
        for subscription in self.subscriptions.values_mut() {
            let messages = &self.topics[&subscription.topic].messages;
            for (place, entry) in subscription.entries.iter_mut().filter(|(_, entry)| entry.is_settled()) {
                let is_contradicted =
                    entry.state == State::Done && messages.get(place).is_some_and(|it| !it.is_handled);
                entry.is_end_uncertain |= subscription.has_lost_ends || is_contradicted;
            }
        }
    }

    /// Forgets one kind of state. The match has no wildcard, so that a new kind can't stay out of the model.
    fn leave_out(&mut self, kind: StateKind) {
        match kind {
            StateKind::Topics => self.topics.clear(),
            StateKind::Messages => self.topics.values_mut().for_each(|topic| topic.messages.clear()),
            StateKind::Subscriptions | StateKind::Positions => self.subscriptions.clear(),
            StateKind::Schedules => self.schedules.clear(),
            StateKind::PendingTransactions => self.half_messages.clear(),
            StateKind::GroupOffsets => self.consumer_groups.clear(),
            StateKind::Access => {
                self.is_closed = false;
                self.grants = initial_grants();
                self.quotas.clear();
            }
            StateKind::Retries => self.topics.values_mut().for_each(|topic| topic.deduplicates_until_ms = None),
            StateKind::AuditLog => self.has_been_closed = false,
            StateKind::Nodes => self.setup.nodes = 1,
            // A copy without these would show as a mismatch of logs or of stopped subscriptions.
            StateKind::Deletions | StateKind::Gaps | StateKind::Owners => {}
            // The model has no such state.
            StateKind::Statistics
            | StateKind::Catalog
            | StateKind::Blobs
            | StateKind::Authority
            | StateKind::KafkaSessions
            | StateKind::Erasures => {}
        }
    }
}
