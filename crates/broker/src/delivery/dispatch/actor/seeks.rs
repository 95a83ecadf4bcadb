//! Resets an actor after a seek: it restarts at the new position and keeps its subscribers. Also passes redriven
//! messages to the dispatcher.

use std::sync::Arc;

use quorate_consensus::RaftGroup;
use quorate_model::partition::subscription::SubscriptionState;
use quorate_model::partition::subscription::deliver::{DispatchLimits, Dispatcher, LeaseId};
use quorate_model::{ClusterMap, SubscriptionId, SubscriptionInfo};
use tokio::time::Instant;

use super::clock::Clock;
use super::commands::join;
use super::delays::Delays;
use super::{DispatchLoop, End, rules};
use crate::delivery::dispatch::AckOutcome;

impl DispatchLoop {
    /// Resets the actor if a seek has moved the subscription since the last check. Otherwise, passes the messages that
    /// were redriven since then to the dispatcher.
    pub(super) fn follow_seeks(&mut self) -> Result<(), End> {
        let seeks = self.progress.borrow().seeks;
        if seeks == self.seeks {
            return Ok(());
        }
        self.seeks = seeks;
        let subscription = self.subscription;
        let unmoved = self.group.look(|machine| {
            let all = machine.subscriptions();
            let is_unmoved = all.get(subscription)?.generation() == self.generation;
            is_unmoved.then(|| (all.redriven_since(subscription, self.redrives), all.redrives().count()))
        });
        let Some((redriven, count)) = unmoved.flatten() else { return self.reset() };
        if std::mem::replace(&mut self.redrives, count) == count {
            return Ok(());
        }

        for (position, retry) in redriven.ok_or(End::MissedRedrives)? {
            self.dispatcher.redrive(position, retry);
        }
        self.recheck_retries();
        Ok(())
    }

    /// Rebuilds the dispatcher from the replicated state. Earlier deliveries become invalid, and pending acks fail.
    pub(super) fn reset(&mut self) -> Result<(), End> {
        self.waiting = None;
        let subscription = self.subscription;
        let (state, redrives) = state(&self.group, subscription)?;
        let map = self.map.borrow().clone();
        let info = map.subscription_by_id(subscription).ok_or(End::Deleted)?;
        self.generation = state.generation();
        self.redrives = redrives;
        // A seek to a time keeps retries, whose stored due times are times of day.
        self.clock = Clock::new(Arc::clone(&self.cluster.env));
        self.dispatcher = dispatcher(info, &map, &state, self.clock.now_ms());
        self.delays = Delays::default();
        let time_ms = self.clock.time_of_day_ms();
        self.sessions.values().for_each(|session| join(&mut self.dispatcher, &self.consumer_stats, session, time_ms));
        self.proposed = None;
        // The dropped settlement may have been committed before the seek, with dead letters.
        self.letters_at.get_or_insert_with(Instant::now);
        self.settle_all_at = None;
        self.cancellers.clear();
        self.recheck_retries();
        for (_, pending) in std::mem::take(&mut self.waiters) {
            pending.answer(AckOutcome::Seeked);
        }
        Ok(())
    }
}

/// A subscription's replicated state, and the partition's count of redriven messages at that moment.
pub(super) fn state(group: &RaftGroup, subscription: SubscriptionId) -> Result<(SubscriptionState, u64), End> {
    let state = group.look(|machine| {
        let all = machine.subscriptions();
        Some((all.get(subscription)?.clone(), all.redrives().count()))
    });
    state.flatten().ok_or(End::Deleted)
}

/// Creates a dispatcher with nothing in flight. Its limits are preliminary, because the actor updates them in every
/// iteration. Lease ids start at a random value, to differ from those of an earlier actor in the same term.
pub(super) fn dispatcher(
    info: &SubscriptionInfo,
    map: &ClusterMap,
    state: &SubscriptionState,
    now_ms: u64,
) -> Dispatcher {
    let first_lease = LeaseId(u64::from(fastrand::u32(1..)) << 16);
    let mut dispatcher = Dispatcher::new(info.id, rules(info, map), DispatchLimits::among(1), state, first_lease);
    let controls = map.controls(info.id);
    dispatcher.set_controls(controls.paused, controls.breaker, now_ms);
    dispatcher
}
