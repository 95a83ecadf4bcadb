//! Keeps messages in flight when a partition's leadership is transferred (docs/design/delivery.md).
//!
//! ```text
//!  old leader:  actors commit and end ─► leases go to the successor ─► transfer ─► queued acks are forwarded
//!  successor:   stores the leases ─► leads in the next term ─► each subscription's first actor continues them
//! ```

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use quorate_consensus::{Leadership, RaftGroup};
use quorate_model::partition::subscription::deliver::TransferredLeases;
use quorate_model::{AckId, GroupId, SubscriptionId, SubscriptionInfo};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tracing::debug;

use super::{AckAction, AckResult, Dispatch, DispatchCommand, Handle, PendingAck};
use crate::platform::background::spawn_scoped_on;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{ACK_IDS_MAX, LEASE_TRANSFER_TIMEOUT, SETTLEMENT_TIMEOUT};

/// How long received leases are kept after the last of them has expired. Their actor must still find them if it starts
/// late, because it charges the failed attempts.
const EXPIRED_LEASES_KEPT: Duration = Duration::from_secs(30);

/// The command queue of an actor that has ended, or wasn't started, because of a transfer.
pub(super) type Queue = mpsc::Receiver<DispatchCommand>;

/// The function that sends an ack, a nack or an extension to the current leaders of its deliveries. It is passed in,
/// because it belongs to `delivery::consumers`, which this module must not import.
pub(crate) type SettleAtLeaders = for<'a> fn(
    &'a Dispatch,
    &'a SubscriptionInfo,
    &'a AckAction,
    Vec<AckId>,
    Deadline,
) -> BoxFuture<'a, Vec<AckResult>>;

/// The leases that no running actor holds, by Raft group and term. Actors have left them when they ended, or the
/// previous leader has sent them. Clones share the leases.
#[derive(Clone, Default)]
pub(super) struct StoredLeases(Arc<Mutex<BTreeMap<(GroupId, u64), BySubscription>>>);

type BySubscription = BTreeMap<SubscriptionId, WaitingLeases>;

/// One subscription's leases, and the time at which they were stored.
struct WaitingLeases {
    leases: TransferredLeases,
    since: Instant,
}

/// A transfer in progress. The partition delivers nothing until the last reference is dropped.
pub(crate) struct Transfer {
    dispatch: Arc<Dispatch>,
    group: GroupId,
    pub(crate) term: u64,
    settle: SettleAtLeaders,
    queues: Mutex<Vec<(SubscriptionId, Queue)>>,
}

/// The transfers in progress.
pub(super) type Transfers = Mutex<BTreeMap<GroupId, Weak<Transfer>>>;

impl StoredLeases {
    /// Stores leases for the leader of `term`.
    pub(super) fn put(&self, group: GroupId, term: u64, subscription: SubscriptionId, leases: TransferredLeases) {
        self.0
            .lock()
            .entry((group, term))
            .or_default()
            .insert(subscription, WaitingLeases { leases, since: Instant::now() });
    }

    pub(super) fn take(&self, group: GroupId, term: u64, subscription: SubscriptionId) -> Option<TransferredLeases> {
        self.0.lock().get_mut(&(group, term))?.remove(&subscription).map(WaitingLeases::aged)
    }

    pub(super) fn has(&self, group: GroupId, term: u64, subscription: SubscriptionId) -> bool {
        self.0.lock().get(&(group, term)).is_some_and(|all| all.contains_key(&subscription))
    }

    /// The subscriptions whose leases wait for an actor of the leader of `term`.
    pub(super) fn subscriptions(&self, group: GroupId, term: u64) -> Vec<SubscriptionId> {
        self.0.lock().get(&(group, term)).map(|all| all.keys().copied().collect()).unwrap_or_default()
    }

    fn take_all(&self, group: GroupId, term: u64) -> BySubscription {
        self.0.lock().remove(&(group, term)).unwrap_or_default()
    }
}

impl WaitingLeases {
    /// Returns the leases, shortened by the time for which they were stored.
    fn aged(self) -> TransferredLeases {
        self.leases.after(u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX))
    }
}

impl Dispatch {
    /// Returns the group's transfer, and whether this call has begun it.
    pub(crate) fn begin_transfer(
        self: &Arc<Self>,
        group: &RaftGroup,
        settle: SettleAtLeaders,
    ) -> (Arc<Transfer>, bool) {
        let mut transfers = self.transfers.lock();
        if let Some(transfer) = transfers.get(&group.id()).and_then(Weak::upgrade) {
            return (transfer, false);
        }
        transfers.retain(|_, transfer| transfer.strong_count() > 0);
        let dispatch = Arc::clone(self);
        let term = group.leadership().term;
        let queues = Mutex::default();
        let transfer = Arc::new(Transfer { dispatch, group: group.id(), term, settle, queues });
        transfers.insert(group.id(), Arc::downgrade(&transfer));
        (transfer, true)
    }

    pub(super) fn transfer_of(&self, group: GroupId) -> Option<Arc<Transfer>> {
        self.transfers.lock().get(&group)?.upgrade()
    }

    /// Stores the leases that a group's leader has sent. They are dropped when the transfer has failed, when this node
    /// no longer leads, or some time after the last of them has expired.
    pub(crate) fn receive_leases(
        &self,
        id: GroupId,
        leaders_term: u64,
        leases: impl IntoIterator<Item = (u64, Bytes)>,
    ) -> Result<(), ApiError> {
        let term = leaders_term.saturating_add(1);
        // Refuse leases that arrive after their term has begun, because a dispatcher may already have delivered their
        // messages again.
        let group = self.cluster.router.groups().get(id).filter(|group| group.leadership().term < term);
        let group = group.ok_or_else(|| ApiError::no_leader(&format!("group {id}")))?;
        let decode = |(subscription, bytes): (u64, Bytes)| {
            let leases = TransferredLeases::decode(&bytes).map_err(|error| ApiError::internal(error.to_string()))?;
            Ok((SubscriptionId::new(subscription), leases))
        };
        let all = leases.into_iter().map(decode).collect::<Result<Vec<_>, ApiError>>()?;
        let longest = Duration::from_millis(all.iter().map(|(_, leases)| leases.longest_ms()).max().unwrap_or(0));
        all.into_iter().for_each(|(subscription, leases)| self.leases.put(id, term, subscription, leases));
        let stored = self.leases.clone();
        let mut leadership = group.watch_leadership();
        let expiry = async move {
            let leads = |now: &Leadership| now.is_self && now.term == term;
            if timeout(SETTLEMENT_TIMEOUT, leadership.wait_for(leads)).await.is_ok_and(|it| it.is_ok()) {
                let kept = longest.saturating_add(EXPIRED_LEASES_KEPT);
                let _ = timeout(kept, leadership.wait_for(|now| !leads(now))).await.map(drop);
            }
            stored.take_all(id, term);
        };
        self.cluster.background.on(&self.runtime).spawn_worker("transferred_leases", Box::pin(expiry));
        Ok(())
    }

    /// Sends the acks, nacks and extensions that have waited in a queue to the new leader, in their order.
    async fn forward(&self, subscription: SubscriptionId, mut queue: Queue, settle: SettleAtLeaders) {
        queue.close();
        let Some(subscription) = self.cluster.map.current().subscription_by_id(subscription).cloned() else { return };
        let mut actions: Vec<(AckAction, Vec<PendingAck>)> = Vec::new();
        while let Some(command) = queue.recv().await {
            let DispatchCommand::Settle { ack_action, pending_acks } = command else { continue };
            match (actions.last_mut(), &ack_action) {
                (Some((AckAction::Ack, earlier)), AckAction::Ack)
                    if earlier.len() + pending_acks.len() <= ACK_IDS_MAX =>
                {
                    earlier.extend(pending_acks);
                }
                _ => actions.push((ack_action, pending_acks)),
            }
        }
        let deadline = Deadline::after(SETTLEMENT_TIMEOUT);
        for (action, pending) in actions {
            let deliveries = pending.iter().map(|it| it.delivery).collect();
            let results = settle(self, &subscription, &action, deliveries, deadline).await;
            // If one delivery was acked twice, only the first ack gets an outcome. The second is dropped, which reports
            // it as unknown, so that its client repeats it.
            let mut outcomes = HashMap::<_, _>::from_iter(results.iter().rev().map(|it| (it.delivery, it.outcome)));
            for pending in pending {
                if let Some(outcome) = outcomes.remove(&pending.delivery) {
                    pending.answer(outcome);
                }
            }
        }
    }
}

impl Transfer {
    /// Keeps an actor's commands until the partition has its new leader.
    pub(super) fn keep_queue(&self, subscription: SubscriptionId, queue: Queue) {
        self.queues.lock().push((subscription, queue));
    }

    /// Tells the partition's actors to commit their pending settlements, store their leases and end, and waits for
    /// that.
    pub(crate) async fn end_actors(&self) {
        let all = (self.group, SubscriptionId::new(0))..=(self.group, SubscriptionId::new(u64::MAX));
        let actors = Vec::from_iter(self.dispatch.actors.lock().range(all).map(|(key, it)| (key.1, it.clone())));
        let end = async |(subscription, handle): (SubscriptionId, Handle)| {
            // If the transfer has this queue already, its actor was never started, and nothing would answer the
            // command.
            if !self.queues.lock().iter().any(|(kept, _)| *kept == subscription) {
                let (ended, queue) = oneshot::channel();
                handle.send(DispatchCommand::Transfer(ended)).await;
                if let Ok(queue) = queue.await {
                    self.keep_queue(subscription, queue);
                }
            }
            // At a shutdown, an actor closes its queue before it stores its leases. Only the release of its lock shows
            // that they are stored.
            handle.actor_lock.released().await;
        };
        if timeout(LEASE_TRANSFER_TIMEOUT, join_all(actors.into_iter().map(end))).await.is_err() {
            debug!(group = %self.group, "a subscription hasn't committed its acks in time, so its leases end");
        }
    }

    /// Removes the leases that the ended actors have stored, and returns them encoded, each with its subscription's id.
    pub(crate) fn take_leases(&self) -> impl Iterator<Item = (u64, Bytes)> {
        let stored = self.dispatch.leases.take_all(self.group, self.term).into_iter();
        stored.map(|(subscription, it)| (subscription.get(), it.aged().encode()))
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        // An actor that ended after the leases were sent has stored its own too late. Nothing else would remove them.
        self.dispatch.leases.take_all(self.group, self.term);
        for (subscription, queue) in std::mem::take(self.queues.get_mut()) {
            let dispatch = Arc::clone(&self.dispatch);
            let settle = self.settle;
            spawn_scoped_on(&self.dispatch.runtime, async move { dispatch.forward(subscription, queue, settle).await });
        }
    }
}
