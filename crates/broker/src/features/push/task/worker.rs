//! Posts the messages of one push subscription, for all partitions that this node leads.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::Either;
use http::StatusCode;
use quorate_model::controls::Push;
use quorate_model::limits::ACK_DEADLINE_MS_MAX;
use quorate_model::partition::subscription::deliver::Return;
use quorate_model::partition::subscription::limited_error;
use quorate_model::period::duration_text;
use quorate_model::{AckId, RetryPolicy, SubscriptionInfo};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use url::Url;

use super::request::Outgoing;
use super::slots::{Slot, SlotHolder};
use super::{EVERY, PushResponse, Transport, led_partitions};
use crate::delivery::consumers::attach::Attachments;
use crate::delivery::consumers::settle::settle_at_leaders;
use crate::delivery::dispatch::{
    AckAction, AckOutcome, ConsumerIdentity, ConsumerKind, Credit, CreditWindow, Delivery, Event, PrefetchProgress,
};
use crate::platform::deadline::Deadline;
use crate::platform::limits::{CREDIT_BYTES_MAX, SETTLEMENT_TIMEOUT};
use crate::platform::metrics::deliveries::PushRequests;
use crate::routing::router::Routing;
use crate::session::broker::Broker;

/// How much longer a lease lasts than the timeout of its request. The message must not be redelivered meanwhile.
const LEASE_MARGIN_MS: u64 = 5_000;

/// The backoff of a subscription whose retry policy has none. Without it, a failing endpoint would be called in a tight
/// loop.
const BACKOFF: RetryPolicy = RetryPolicy::Exponential { minimum_ms: 100, maximum_ms: 60_000, jitter_percent: 20 };

/// The longest `Retry-After` that is obeyed.
const RETRY_AFTER_MS_MAX: u64 = 600_000;

pub(super) struct Worker {
    broker: Arc<Broker>,
    transport: Arc<dyn Transport>,
    /// The owner's share of the node's request slots.
    requests: Arc<SlotHolder>,
    /// A slot of the worker's own, so that it can still post while hanging endpoints occupy all shared slots.
    own_request: Semaphore,
    /// The subscription as it was at the start. Each request uses its current settings.
    subscription: Arc<SubscriptionInfo>,
    url: Url,
    push: Push,
    counters: PushRequests,
    /// No request starts before this time, which `Retry-After` sets.
    resume_at: watch::Sender<Instant>,
}

impl Worker {
    pub(super) fn new(
        broker: &Arc<Broker>,
        transport: &Arc<dyn Transport>,
        requests: Arc<SlotHolder>,
        subscription: &Arc<SubscriptionInfo>,
        url: Url,
        push: Push,
    ) -> Arc<Self> {
        Arc::new(Self {
            counters: broker.cluster.metrics.deliveries.push_requests(subscription.name.as_str()),
            broker: Arc::clone(broker),
            transport: Arc::clone(transport),
            requests,
            own_request: Semaphore::new(1),
            subscription: Arc::clone(subscription),
            resume_at: watch::Sender::new(Instant::now()),
            url,
            push,
        })
    }

    /// Posts messages until `stopping` is cancelled, then finishes the requests in flight.
    ///
    /// When this node no longer leads any partition, the worker stops itself, but only once it has no request in
    /// flight. Stopping earlier would delay a partition that comes back: a stopped worker takes no new partition, and
    /// its replacement starts only after those requests have ended.
    pub(super) async fn run(self: Arc<Self>, stopping: CancellationToken) {
        let dispatch = &self.broker.dispatch;
        // Each request spends one message of credit until it has ended, which limits the concurrent requests.
        let window = CreditWindow::new(Credit { messages: self.push.max_concurrency.into(), bytes: CREDIT_BYTES_MAX });
        // The worker never reports prefetch progress, so all its deliveries look prefetched. A delivery then counts as
        // a failed attempt only if the worker nacks it.
        let (mut session, mut events) = dispatch.session(window.clone(), Some(PrefetchProgress::default()));
        session.one_per_key = true;
        session.keeps_leases = true;
        session.identity = ConsumerIdentity::of_broker(ConsumerKind::Push, self.broker.cluster.node);

        let mut attached = Attachments::of(dispatch, &self.subscription, Vec::new(), &session, Routing::Direct);
        let mut posts = JoinSet::new();
        let mut checks = interval(EVERY);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                biased;
                () = stopping.cancelled() => break,
                _ = checks.tick() => {
                    let partitions = led_partitions(&self.broker, &self.subscription);
                    if partitions.is_empty() && posts.is_empty() {
                        stopping.cancel();
                    }
                    for partition in partitions {
                        if !attached.has(partition.id.index) {
                            attached.add(partition);
                        }
                    }
                }
                _ = attached.lost() => {}
                Some(_) = posts.join_next() => window.put(Credit { messages: 1, bytes: CREDIT_BYTES_MAX }),
                Some(event) = events.recv() => if let Event::Delivered(deliveries) = event {
                    for delivery in deliveries {
                        posts.spawn(Arc::clone(&self).deliver(delivery, stopping.clone()));
                    }
                },
            }
        }

        window.empty();
        drop(session);
        // Messages that were delivered but not posted are returned with a nack, which `deliver` sends because the
        // worker is stopping. Detaching isn't enough, because their leases may have moved to another leader.
        for unposted in attached.detach(events).await {
            posts.spawn(Arc::clone(&self).deliver(unposted, stopping.clone()));
        }
        while posts.join_next().await.is_some() {}
    }

    /// Posts a message, and settles it by the response.
    async fn deliver(self: Arc<Self>, delivery: Delivery, stopping: CancellationToken) {
        let Some(permit) = slot(&self.own_request, &self.requests).await else { return };
        let map = self.broker.cluster.map.current();
        let Some(subscription) = map.subscription_by_id(self.subscription.id).cloned() else { return };
        let Some(topic) = map.topic_by_id(subscription.topic).map(|topic| topic.name.clone()) else { return };
        // The subscription may have been paused or changed during the wait for the permit.
        let controls = map.controls(subscription.id);
        let is_wanted = !controls.paused && controls.push.as_ref() == Some(&self.push) && !stopping.is_cancelled();
        drop(map);

        let resume_at = *self.resume_at.borrow();
        if !is_wanted || resume_at > Instant::now() {
            drop(permit);
            self.settle(&AckAction::Nack(Return::Untouched), delivery.ack_id).await;
            // This delivery's credit stays spent during the pause, so the worker gets no other message in its place.
            stopping.run_until_cancelled(sleep_until(resume_at)).await;
            return;
        }

        let timeout_ms = subscription.ack_deadline_ms;
        // The lease is extended to cover the request. That fails if it has ended during the wait for the permit.
        let for_ms = (timeout_ms + LEASE_MARGIN_MS).min(ACK_DEADLINE_MS_MAX);
        if !self.settle(&AckAction::Extend { for_ms }, delivery.ack_id).await {
            // If the extension got no answer, the lease may still exist, so the message is returned.
            drop(permit);
            self.settle(&AckAction::Nack(Return::Untouched), delivery.ack_id).await;
            return;
        }

        let now_ms = self.broker.cluster.env.wall_clock_ms();
        let outgoing = Outgoing { subscription: &subscription, topic: topic.as_str(), delivery: &delivery, now_ms };
        let posting = self.transport.post(outgoing.request(self.url.clone(), &self.push));
        let limit = Duration::from_millis(timeout_ms);
        let abandoning = &self.broker.push.shutdown.abandoning;
        let Some(response) = abandoning.run_until_cancelled(timeout(limit, posting)).await else {
            // The endpoint may still be working on the message, so the lease stays. The next leader takes the lease
            // over. Its expiry costs no attempt, because the endpoint hasn't failed.
            self.counters.unanswered.inc();
            self.broker.push.shutdown.count_abandoned_request();
            return;
        };

        let mut is_throttled = false;
        if let Ok(Ok(response)) = &response
            && let Some(pause) = retry_after(response, self.broker.cluster.env.wall_clock_ms())
        {
            self.resume_at.send_modify(|at| *at = (Instant::now() + pause).max(*at));
            is_throttled = response.status == StatusCode::TOO_MANY_REQUESTS && !pause.is_zero();
        }

        let (counter, error) = match response.map(|response| response.map(|response| response.status)) {
            Ok(Ok(status)) if status.is_success() => (&self.counters.acknowledged, None),
            Ok(Ok(status)) => (&self.counters.refused, Some(format!("push: HTTP {status}"))),
            Ok(Err(why)) => (&self.counters.unanswered, Some(format!("push: {why}"))),
            Err(_) => (&self.counters.unanswered, Some(format!("push: no response within {}", duration_text(limit)))),
        };
        drop(permit);
        counter.inc();

        let action = self.action_after_request(error, is_throttled, &subscription, topic.as_str(), &delivery);
        // If this fails, the message is redelivered.
        self.settle(&action, delivery.ack_id).await;
    }

    /// Chooses how to settle a posted message, and counts a successful post in the topic's metrics. A request that the
    /// endpoint has throttled isn't a failed attempt.
    fn action_after_request(
        &self,
        error: Option<String>,
        is_throttled: bool,
        subscription: &SubscriptionInfo,
        topic: &str,
        delivery: &Delivery,
    ) -> AckAction {
        match error {
            None => {
                let bytes = crate::delivery::dispatch::content_bytes(&delivery.record) as u64;
                self.broker.cluster.metrics.count_out(topic, 1, bytes);
                AckAction::Ack
            }
            Some(_) if is_throttled => AckAction::Nack(Return::Untouched),
            Some(error) => {
                let backoff = || BACKOFF.pause_ms(delivery.attempt, fastrand::u64(..));
                let pause_ms = (subscription.retry == RetryPolicy::Immediate).then(backoff);
                AckAction::Nack(Return::Failed { pause_ms, error: limited_error(error) })
            }
        }
    }

    /// Returns whether the action took effect.
    async fn settle(&self, action: &AckAction, delivery: AckId) -> bool {
        let deadline = Deadline::after(SETTLEMENT_TIMEOUT);
        let results = settle_at_leaders(&self.broker.dispatch, &self.subscription, action, vec![delivery], deadline);
        results.await.iter().any(|result| result.outcome == AckOutcome::Done)
    }
}

/// The pause for which a response with status 429 or 503 asks, in seconds or as a date.
fn retry_after(response: &PushResponse, now_ms: u64) -> Option<Duration> {
    let is_overloaded = matches!(response.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    let text = response.retry_after.as_ref().filter(|_| is_overloaded)?.to_str().ok()?.trim();
    let pause = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            httpdate::parse_http_date(text).ok()?.duration_since(UNIX_EPOCH + Duration::from_millis(now_ms)).ok()?
        }
    };
    Some(pause.min(Duration::from_millis(RETRY_AFTER_MS_MAX)))
}

/// Waits for a request slot. Prefers the worker's own to a shared one.
async fn slot<'a>(own: &'a Semaphore, shared: &'a SlotHolder) -> Option<Either<SemaphorePermit<'a>, Slot<'a>>> {
    tokio::select! {
        biased;
        permit = own.acquire() => permit.ok().map(Either::Left),
        slot = shared.take() => Some(Either::Right(slot)),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::features::push::task::slots::{Holder, Slots};

    #[test]
    fn retry_after_is_read_as_seconds_or_as_a_date_and_is_limited() {
        let seconds = |status, text| {
            let response = PushResponse { status, retry_after: Some(http::HeaderValue::from_static(text)) };
            retry_after(&response, 60_000).map(|pause| pause.as_secs())
        };
        let texts =
            ["7", "99999999999", "Thu, 01 Jan 1970 00:01:30 GMT", "Thu, 01 Jan 1970 00:00:30 GMT", "-1", "soon"];
        let pauses = texts.map(|text| seconds(StatusCode::TOO_MANY_REQUESTS, text));
        assert_eq!(pauses, [Some(7), Some(600), Some(30), None, None, None]);
        assert_eq!(seconds(StatusCode::OK, "7"), None);
    }

    #[tokio::test]
    async fn a_worker_gets_its_own_slot_while_another_worker_holds_all_shared_slots() {
        let shared = Slots::new(3).holder(Holder::Subscription(quorate_model::SubscriptionId::new(1)));
        let hanging = Semaphore::new(1);
        let healthy = Semaphore::new(1);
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
