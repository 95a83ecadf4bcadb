//! Push subscriptions: a node posts the messages of the partitions that it leads to the subscription's URL.
//!
//! The broker builds the requests and settles the messages. The server supplies the HTTP client, as a [`Transport`].

mod request;
mod slots;
mod worker;

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, StatusCode};
use quorate_consensus::Repeats;
use quorate_model::controls::Push;
use quorate_model::{ClusterMap, SubscriptionId, SubscriptionInfo};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;
use url::Url;

use self::slots::{Holder, Slots};
use self::worker::Worker;
use crate::platform::background::{Background, Wake};
use crate::platform::limits::PUSH_REQUESTS_MAX;
use crate::platform::partition::Partition;
use crate::session::broker::Broker;

/// How often a node checks which partitions it leads, while there are push subscriptions.
const EVERY: Duration = Duration::from_millis(250);

/// A POST request.
#[derive(Debug)]
pub struct PushRequest {
    /// The URL, which the node's policy allows.
    pub url: Url,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

/// The parts of a response that the broker uses.
#[derive(Debug)]
pub struct PushResponse {
    /// The status.
    pub status: StatusCode,
    /// The header `Retry-After`.
    pub retry_after: Option<HeaderValue>,
}

/// An HTTP client. It must follow no redirect, and connect only to the addresses that
/// [`PushPolicy::allows_address`](crate::platform::settings::push_policy::PushPolicy::allows_address) accepts.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request. Returns the response, or why there is none. A timeout drops the future.
    fn post(&self, request: PushRequest) -> BoxFuture<'_, Result<PushResponse, String>>;
}

/// A running worker, and the destination with which it was started.
struct RunningWorker {
    push: Push,
    stopping: CancellationToken,
    _stop_on_drop: DropGuard,
    task: JoinHandle<()>,
}

/// The push workers of one node.
struct PushWorkers {
    workers: BTreeMap<SubscriptionId, RunningWorker>,
    /// The limit on requests in flight, which the workers share.
    requests: Slots,
    /// Rate-limits the warnings about URLs that the node's policy refuses.
    refusals: Repeats,
}

impl Default for PushWorkers {
    fn default() -> Self {
        Self { workers: BTreeMap::new(), requests: Slots::new(PUSH_REQUESTS_MAX), refusals: Repeats::default() }
    }
}

/// Starts the task that runs the workers of push subscriptions.
pub fn start(tasks: &Background, broker: &Arc<Broker>, transport: Arc<dyn Transport>) {
    tasks.follow(
        "pushes",
        broker.cluster.map.watch(),
        (Arc::clone(broker), transport),
        |(broker, transport), state| Box::pin(ready(update_workers(broker, transport, state))),
    );
}

/// Keeps one worker for each push subscription that has a partition led by this node.
fn update_workers(broker: &Arc<Broker>, transport: &Arc<dyn Transport>, state: &mut PushWorkers) -> Wake {
    let PushWorkers { workers, requests, refusals } = state;
    let map = broker.cluster.map.current();
    let mut wanted = pushing(&map);
    let is_idle = wanted.is_empty();
    if broker.push.shutdown.finishing.is_cancelled() {
        return Wake::Never;
    }

    workers.retain(|id, running| {
        // A replacement starts only after the old worker has ended. Otherwise the two workers together could exceed the
        // subscription's limit on concurrent requests.
        if wanted.remove(id).is_none_or(|(_, push)| *push != running.push) {
            running.stopping.cancel();
        }
        !running.task.is_finished()
    });

    wanted.retain(|_, (subscription, _)| !led_partitions(broker, subscription).is_empty());
    for (id, (subscription, push)) in wanted {
        match broker.push.policy.check_url(&push.url) {
            Ok(url) => {
                let holder = requests.holder(Holder::of(&map, subscription));
                let worker = Worker::new(broker, transport, holder, subscription, url, push.clone());
                let stopping = broker.push.shutdown.finishing.child_token();
                let running = Box::pin(broker.push.shutdown.workers.track_future(worker.run(stopping.clone())));
                let task = broker.cluster.until_draining().spawn_worker("push", running);
                let _stop_on_drop = stopping.clone().drop_guard();
                workers.insert(id, RunningWorker { push: push.clone(), stopping, _stop_on_drop, task });
            }
            Err(refusal) => {
                let subscription = subscription.name.as_str();
                if let Some(times) = refusals.note(0, subscription) {
                    warn!(subscription, times, "a push subscription is stopped: its URL {refusal}");
                }
            }
        }
    }
    Wake::polling_if(!is_idle || !workers.is_empty(), EVERY)
}

/// The push subscriptions, except those of topics that are being imported.
fn pushing(map: &ClusterMap) -> BTreeMap<SubscriptionId, (&Arc<SubscriptionInfo>, &Push)> {
    let all = map.details.controls.iter().filter_map(|(id, controls)| {
        let push = controls.push.as_ref()?;
        let subscription = map.subscription_by_id(*id).filter(|it| !map.is_importing(it.topic))?;
        Some((*id, (subscription, push)))
    });
    all.collect()
}

/// The partitions of a subscription's topic that this node leads.
fn led_partitions(broker: &Broker, subscription: &SubscriptionInfo) -> Vec<Partition> {
    let map = broker.cluster.map.current();
    let Some(topic) = map.topic_by_id(subscription.topic) else { return Vec::new() };
    let leads = |group| broker.cluster.router.groups().get(group).is_some_and(|group| group.leadership().is_self);
    let led = topic.partition_ids().filter(|(_, state)| leads(state.group));
    led.filter_map(|(id, _)| Partition::of(topic, id.index).ok()).collect()
}
