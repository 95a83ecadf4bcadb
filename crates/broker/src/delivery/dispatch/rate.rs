//! The rate limit of a subscription. Each delivery needs a permit. One node spaces out the subscription's permits over
//! time, and each partition's leader asks that node for a few at a time. So partitions without ready messages use none
//! of the limit (docs/design/failing-consumers.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_model::SubscriptionId;
use tokio::time::{Instant, sleep, timeout};

use crate::routing::cluster::Cluster;
use crate::routing::permits::PermitRequest;

/// One request asks for at most a second's permits divided by this number.
const REQUESTS_PER_SECOND: u64 = 10;
/// A permit may be used this long before its scheduled time, so that the time between two requests doesn't lower the
/// rate.
const BURST: Duration = Duration::from_millis(100);
/// How long a permit is valid. Without an expiry, the partitions would save permits while their consumers are busy, and
/// then deliver in a burst.
const LIFETIME: Duration = Duration::from_secs(1);
/// Timeout of a request to the scheduling node.
const TIMEOUT: Duration = Duration::from_millis(500);

/// For each subscription id, its limit per second, and the time up to which its permits have been given out.
#[derive(Clone, Default)]
pub(crate) struct Schedules(Arc<Mutex<BTreeMap<u64, (u64, Instant)>>>);

impl Schedules {
    /// Reserves permits, and returns the time until they may be used.
    pub(crate) fn reserve(&self, PermitRequest { subscription_id, per_second, count }: PermitRequest) -> Duration {
        let mut all = self.0.lock();
        let now = Instant::now();
        if !all.contains_key(&subscription_id) {
            all.retain(|_, (_, until)| *until > now);
        }
        let earlier = all.get(&subscription_id).filter(|(limit, _)| *limit == per_second);
        let from = earlier.map_or(now, |(_, until)| now.max(*until));
        let time = Duration::from_nanos(u64::from(count) * 1_000_000_000 / per_second.max(1));
        all.insert(subscription_id, (per_second, from + time));
        from.saturating_duration_since(now + BURST)
    }
}

/// The permits of one dispatch actor.
pub(super) struct Permits {
    cluster: Arc<Cluster>,
    schedules: Schedules,
    subscription: SubscriptionId,
    per_second: Option<u64>,
    left: usize,
    expiry: Instant,
    requested: Option<BoxFuture<'static, u32>>,
}

impl Permits {
    pub(super) fn new(cluster: Arc<Cluster>, schedules: Schedules, subscription: SubscriptionId) -> Self {
        Self { cluster, schedules, subscription, per_second: None, left: 0, expiry: Instant::now(), requested: None }
    }

    pub(super) fn set_limit(&mut self, per_second: Option<u64>) {
        if per_second != self.per_second {
            self.per_second = per_second;
            self.left = 0;
            self.requested = None;
        }
    }

    /// How many messages may be delivered now. If that is 0, this requests permits for the `ready` messages.
    pub(super) fn available(&mut self, ready: usize) -> usize {
        let Some(per_second) = self.per_second else { return usize::MAX };
        if self.left > 0 && Instant::now() < self.expiry {
            return self.left;
        }
        if self.requested.is_none() {
            // If the last permits have expired unused, the consumers are busy. Ask for only one, so that permits that
            // may expire again aren't taken from the other partitions.
            let wanted = if self.left > 0 { 1 } else { (ready as u64).min(per_second / REQUESTS_PER_SECOND).max(1) };
            let count = u32::try_from(wanted).unwrap_or(u32::MAX);
            let request = PermitRequest { subscription_id: self.subscription.get(), per_second, count };
            self.requested = Some(obtain(Arc::clone(&self.cluster), self.schedules.clone(), request).boxed());
        }
        0
    }

    pub(super) fn spend(&mut self, deliveries: usize) {
        self.left = self.left.saturating_sub(deliveries);
    }

    /// Waits for the requested permits. Never returns if none are requested. Cancel-safe.
    pub(super) async fn granted(&mut self) {
        let Some(requested) = &mut self.requested else { return std::future::pending().await };
        let count = requested.await;
        self.left = count as usize;
        self.expiry = Instant::now() + LIFETIME;
        self.requested = None;
    }
}

/// Waits for permits, and returns their number. They come from the first node that is up in the list of all nodes,
/// which is rotated by the subscription's id to spread the subscriptions over the nodes.
async fn obtain(cluster: Arc<Cluster>, schedules: Schedules, request: PermitRequest) -> u32 {
    let mut nodes: Vec<_> = cluster.map.current().nodes.keys().copied().collect();
    let count = u32::try_from(nodes.len()).unwrap_or(u32::MAX).max(1);
    nodes.rotate_left(usize::try_from(request.subscription_id % u64::from(count)).unwrap_or_default());
    let wait = match nodes.into_iter().find(|node| cluster.is_up(*node)).filter(|node| *node != cluster.node) {
        None => schedules.reserve(request),
        Some(node) => {
            match timeout(TIMEOUT, cluster.take_permits(node, request)).await.ok().flatten() {
                Some(wait) => wait,
                // Without an answer, this node schedules the permits itself, at the limit divided by the number of
                // nodes.
                None => schedules.reserve(PermitRequest { count: request.count.saturating_mul(count), ..request }),
            }
        }
    };
    if !wait.is_zero() {
        sleep(wait).await;
    }
    request.count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn permits_of_a_rate_limit_are_evenly_spaced_and_do_not_accumulate_while_idle() {
        let schedules = Schedules::default();
        let wait_ms =
            |per_second| schedules.reserve(PermitRequest { subscription_id: 1, per_second, count: 1 }).as_millis();
        assert_eq!([2, 2, 2].map(wait_ms), [0, 400, 900]);
        sleep(Duration::from_secs(60)).await;
        assert_eq!([2, 2].map(wait_ms), [0, 400]);
        assert_eq!(wait_ms(1_000), 0, "a new limit applies at once");
    }
}
