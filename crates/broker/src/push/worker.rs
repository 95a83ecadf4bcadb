//! Posts the messages of one push subscription, for all partitions that this node leads.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::controls::Push;
use quorate_model::limits::ACK_DEADLINE_MS_MAX;
use quorate_model::partition::subscription::deliver::Return;
use quorate_model::partition::subscription::limited_error;
use quorate_model::period::duration_text;
use quorate_model::{AckId, RetryPolicy, SubscriptionInfo};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use url::Url;

use super::request::Outgoing;
use super::{EVERY, Transport, led_partitions};
use crate::broker::Broker;
use crate::consumers::attach::Attachments;
use crate::consumers::settle::settle_at_leaders;
use crate::deadline::Deadline;
use crate::dispatch::{
    AckAction, AckOutcome, ConsumerIdentity, ConsumerKind, Credit, CreditWindow, Delivery, Event, PrefetchProgress,
};
use crate::limits::{CREDIT_BYTES_MAX, SETTLEMENT_TIMEOUT};
use crate::metrics::deliveries::PushRequests;
use crate::routing::router::Routing;

/// How much longer a lease lasts than the timeout of its request. The message must not be redelivered meanwhile.
const LEASE_MARGIN_MS: u64 = 5_000;

/// The backoff of a subscription whose retry policy has none. A failing endpoint would be called in a tight loop.
const BACKOFF: RetryPolicy = RetryPolicy::Exponential { minimum_ms: 100, maximum_ms: 60_000, jitter_percent: 20 };

pub(super) struct Worker {
    broker: Arc<Broker>,
    transport: Arc<dyn Transport>,
    /// The request slots that all subscriptions of the node share.
    requests: Arc<Semaphore>,
    /// One more slot, so that the hanging endpoints of other subscriptions can't stop this one.
    own_request: Semaphore,
    /// The subscription as it was at the start. Each request uses its current settings.
    subscription: Arc<SubscriptionInfo>,
    url: Url,
    push: Push,
    counters: PushRequests,
}

impl Worker {
    pub(super) fn new(
        broker: &Arc<Broker>,
        transport: &Arc<dyn Transport>,
        requests: &Arc<Semaphore>,
        subscription: &Arc<SubscriptionInfo>,
        (url, push): (Url, Push),
    ) -> Arc<Self> {
        Arc::new(Self {
            counters: broker.cluster.metrics.deliveries.push_requests(subscription.name.as_str()),
            broker: Arc::clone(broker),
            transport: Arc::clone(transport),
            requests: Arc::clone(requests),
            own_request: Semaphore::new(1),
            subscription: Arc::clone(subscription),
            url,
            push,
        })
    }

    /// Posts messages until `stopping` is cancelled, then finishes the requests in flight.
    pub(super) async fn run(self: Arc<Self>, stopping: CancellationToken) {
        let dispatch = &self.broker.dispatch;
        // The credit is the limit on concurrent requests.
        let window = CreditWindow::new(Credit { messages: self.push.max_concurrency.into(), bytes: CREDIT_BYTES_MAX });
        // The worker never reports prefetch progress, so only its nacks count as attempts.
        let (mut session, mut events) = dispatch.session(window.clone(), Some(PrefetchProgress::default()));
        session.one_per_key = true;
        session.identity = ConsumerIdentity::of_broker(ConsumerKind::Push, self.broker.cluster.node);
        let mut attached = Attachments::of(dispatch, &self.subscription, Vec::new(), &session, Routing::Direct);
        let (mut posts, mut checks) = (JoinSet::new(), interval(EVERY));
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = stopping.cancelled() => break,
                _ = checks.tick() => for partition in led_partitions(&self.broker, &self.subscription) {
                    if !attached.has(partition.id.index) {
                        attached.add(partition);
                    }
                },
                _ = attached.lost() => {}
                Some(_) = posts.join_next() => window.put(Credit { messages: 1, bytes: CREDIT_BYTES_MAX }),
                Some(event) = events.recv() => if let Event::Delivered(deliveries) = event {
                    deliveries.into_iter().for_each(|delivery| _ = posts.spawn(Arc::clone(&self).deliver(delivery)));
                },
            }
        }
        // Detaching now would redeliver the messages that are being posted. Later deliveries are returned unposted.
        window.empty();
        while posts.join_next().await.is_some() {}
    }

    /// Posts a message, and settles it by the response.
    async fn deliver(self: Arc<Self>, delivery: Delivery) {
        let Some(permit) = slot(&self.own_request, &self.requests).await else { return };
        let map = self.broker.cluster.map.current();
        let Some(subscription) = map.subscription_by_id(self.subscription.id).cloned() else { return };
        let Some(topic) = map.topic_by_id(subscription.topic).map(|topic| topic.name.clone()) else { return };
        // The subscription may have been paused or changed during the wait for the permit.
        let controls = map.controls(subscription.id);
        let is_wanted = !controls.paused && controls.push.as_ref() == Some(&self.push);
        drop(map);
        if !is_wanted {
            drop(permit);
            self.settle(&AckAction::Nack(Return::Untouched), delivery.ack_id).await;
            return;
        }
        let timeout_ms = subscription.ack_deadline_ms;
        // The lease may have ended during the wait for the permit.
        let for_ms = (timeout_ms + LEASE_MARGIN_MS).min(ACK_DEADLINE_MS_MAX);
        if !self.settle(&AckAction::Extend { for_ms }, delivery.ack_id).await {
            return;
        }
        let now_ms = self.broker.cluster.env.wall_clock_ms();
        let outgoing = Outgoing { subscription: &subscription, topic: topic.as_str(), delivery: &delivery, now_ms };
        let posting = self.transport.post(outgoing.request(self.url.clone(), &self.push));
        let limit = Duration::from_millis(timeout_ms);
        let (counter, error) = match timeout(limit, posting).await {
            Ok(Ok(status)) if status.is_success() => (&self.counters.acknowledged, None),
            Ok(Ok(status)) => (&self.counters.refused, Some(format!("push: HTTP {status}"))),
            Ok(Err(why)) => (&self.counters.unanswered, Some(format!("push: {why}"))),
            Err(_) => (&self.counters.unanswered, Some(format!("push: no response within {}", duration_text(limit)))),
        };
        drop(permit);
        counter.inc();
        let action = match error {
            None => {
                let bytes = crate::dispatch::content_bytes(&delivery.record) as u64;
                self.broker.cluster.metrics.count_out(topic.as_str(), 1, bytes);
                AckAction::Ack
            }
            Some(error) => {
                let backoff = || BACKOFF.pause_ms(delivery.attempt, fastrand::u64(..));
                let pause_ms = (subscription.retry == RetryPolicy::Immediate).then(backoff);
                AckAction::Nack(Return::Failed { pause_ms, error: limited_error(error) })
            }
        };
        // If this fails, the message is redelivered.
        self.settle(&action, delivery.ack_id).await;
    }

    /// Returns whether the action took effect.
    async fn settle(&self, action: &AckAction, delivery: AckId) -> bool {
        let deadline = Deadline::after(SETTLEMENT_TIMEOUT);
        let results = settle_at_leaders(&self.broker.dispatch, &self.subscription, action, vec![delivery], deadline);
        results.await.iter().any(|result| result.outcome == AckOutcome::Done)
    }
}

/// Waits for a request slot. Prefers the worker's own to a shared one.
async fn slot<'a>(own: &'a Semaphore, shared: &'a Semaphore) -> Option<SemaphorePermit<'a>> {
    tokio::select! {
        biased;
        permit = own.acquire() => permit.ok(),
        permit = shared.acquire() => permit.ok(),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_worker_has_a_slot_while_another_holds_all_shared_ones() {
        let (shared, hanging, healthy) = (Semaphore::new(2), Semaphore::new(1), Semaphore::new(1));
        let held: Vec<_> = std::iter::from_fn(|| slot(&hanging, &shared).now_or_never().flatten()).collect();
        assert_eq!(held.len(), 3);
        let first = slot(&healthy, &shared).now_or_never().flatten();
        assert!(first.is_some());
        let mut second = Box::pin(slot(&healthy, &shared));
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        assert!(second.now_or_never().flatten().is_some());
    }
}
