//! The work of a node for each partition of `BUS.sagas` that it leads: it reads the new states, and enforces deadlines.
//!
//! A saga with a deadline has a timer: an empty message that is delayed until then. The subscription `BUS.deadlines`
//! delivers the timers to this task.

pub(crate) mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join_all, join3};
use quorate_model::saga::{DEADLINE, SagaEvent, SagaStatus, bus_of, deadlines_subscription, filter};
use quorate_model::{ClusterMap, GroupId, SubscriptionInfo};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::api::millis;
use super::api::poll::postpone;
use super::engine::Watch;
use crate::delivery::dispatch::{AckAction, Delivery};
use crate::platform::background::{Background, Wake, report};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{REQUEST_TIME_MAX, SETTLEMENT_TIMEOUT};
use crate::platform::partition::Partition;
use crate::session::broker::Broker;
use crate::session::{PullOptions, Session};

/// How often a node checks which partitions it leads, while there are buses.
const EVERY: Duration = Duration::from_millis(100);

/// The pause after an error. It is also the shortest pause between two checks whether a running attempt still delays a
/// deadline.
const PAUSE: Duration = Duration::from_secs(1);

/// The most deadlines of one partition that are handled together.
const DEADLINES_AT_ONCE: u32 = 256;

/// The saga partitions of the cluster, and the work for those that this node leads.
#[derive(Default)]
struct SagaPartitions {
    /// The cluster map from which `partitions` was computed. `None` before the first pass.
    map: Option<Arc<ClusterMap>>,
    /// Each partition with its bus.
    partitions: Vec<(String, Partition)>,
    /// Dropping a guard stops the work for its partition.
    running: BTreeMap<GroupId, DropGuard>,
}

pub(crate) fn start(tasks: &Background, broker: &Arc<Broker>) {
    tasks.follow("saga_partitions", broker.cluster.map.watch(), Arc::clone(broker), |broker, state| {
        Box::pin(ready(update_workers(broker, state)))
    });
}

/// Keeps one worker for each saga partition that this node leads.
fn update_workers(broker: &Arc<Broker>, state: &mut SagaPartitions) -> Wake {
    let SagaPartitions { map, partitions, running } = state;
    if map.is_none() {
        // This is the first pass, or the first after a panic. Watches from before a panic have lost their workers, so
        // all watches are dropped.
        broker.sagas.confirm(&BTreeSet::new(), &BTreeSet::new());
    }

    // Most changes of the cluster map concern no topic, so the topics are scanned only if they have changed.
    let newest = broker.cluster.map.current();
    if map.as_ref().is_none_or(|map| newest.topics != map.topics || newest.imports != map.imports) {
        *partitions = saga_partitions(&newest);
        *map = Some(newest);
    }

    let groups: BTreeSet<GroupId> = partitions.iter().map(|(_, partition)| partition.group).collect();
    let buses: BTreeSet<&str> = partitions.iter().map(|(bus, _)| bus.as_str()).collect();
    let watched = broker.sagas.confirm(&groups, &buses);
    running.retain(|group, _| watched.contains(group));

    for (bus, partition) in partitions.iter().filter(|(_, partition)| !watched.contains(&partition.group)) {
        let group = broker.cluster.router.groups().get(partition.group);
        if let Some(group) = group.filter(|group| group.leadership().is_self) {
            let since_ms = broker.cluster.env.wall_clock_ms().saturating_sub(millis(2 * EVERY));
            let watch = broker.sagas.insert(bus, partition.clone(), group, since_ms);
            running.insert(partition.group, start_partition(broker, watch));
        }
    }
    Wake::polling_if(!partitions.is_empty(), EVERY)
}

/// The partitions that hold sagas, each with its bus. Topics that are being imported are left out, because a mirror's
/// sagas run in the source cluster.
fn saga_partitions(map: &ClusterMap) -> Vec<(String, Partition)> {
    let mut all = Vec::new();
    for topic in map.topics.values().filter(|topic| topic.id.is_keyed() && !map.is_importing(topic.id)) {
        if let Some(bus) = bus_of(topic.name.as_str()) {
            all.extend(Partition::all(topic).unwrap_or_default().into_iter().map(|it| (bus.to_owned(), it)));
        }
    }
    all
}

fn start_partition(broker: &Arc<Broker>, watch: Arc<Watch>) -> DropGuard {
    let stopping: CancellationToken = broker.cluster.draining.child_token();
    let tasks = broker.cluster.background.until(stopping.clone());
    tasks.spawn("saga_partition", (Arc::clone(broker), watch), async |(broker, watch)| {
        let steps = steps::record(&broker.cluster, &watch.partition).boxed();
        join3(broker.sagas.follow(&broker.cluster, &watch), enforce_deadlines(&broker, &watch), steps).await;
    });
    stopping.drop_guard()
}

async fn enforce_deadlines(broker: &Arc<Broker>, watch: &Watch) {
    let name = deadlines_subscription(&watch.bus);
    let expected = filter(DEADLINE);
    let partitions = [watch.partition.id.index];
    let mut maps = broker.cluster.map.watch();
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        // A subscription with another topic or filter isn't the bus's, and its messages aren't timers.
        let is_own = |it: &&Arc<SubscriptionInfo>| it.topic == watch.partition.id.topic && it.filter == expected;
        let found = map.subscription(&name).filter(is_own).cloned();
        drop(map);
        let Some(subscription) = found else {
            if maps.changed().await.is_err() {
                return;
            }
            continue;
        };
        let session = Session::system(broker, Deadline::after(REQUEST_TIME_MAX));
        let options = PullOptions { partitions: &partitions, ..PullOptions::new(DEADLINES_AT_ONCE, REQUEST_TIME_MAX) };
        let pulled = session.pull(&name, options).await;
        report(&name, &pulled);
        match pulled {
            Ok(pulled) => {
                let take = |timer| session.take_deadline(&pulled.topic, &subscription, timer);
                join_all(pulled.deliveries.iter().map(take)).await;
            }
            Err(_) => sleep(PAUSE).await,
        }
    }
}

impl Session {
    async fn take_deadline(&self, topic: &str, subscription: &SubscriptionInfo, timer: &Delivery) {
        let id = String::from_utf8_lossy(&timer.record.ordering_key);
        let action = self.expire_saga(topic, &id, Deadline::after(SETTLEMENT_TIMEOUT)).await;
        report(format_args!("the deadlines in {topic}"), &action);
        let action = action.unwrap_or_else(|error| postpone(PAUSE, error.message()));
        self.settle_saga_delivery(subscription, timer.ack_id, &action, Deadline::after(SETTLEMENT_TIMEOUT)).await;
    }

    /// Begins to compensate a saga whose deadline has passed, if it is still running. Returns how to settle its timer.
    async fn expire_saga(&self, topic: &str, id: &str, deadline: Deadline) -> Result<AckAction, ApiError> {
        if id.is_empty() {
            return Ok(AckAction::Ack);
        }
        while let Some(stored) = self.find_saga(topic, id, deadline).await? {
            let state = &stored.state;
            let Some(deadline_ms) = state.deadline_ms.filter(|_| state.status == SagaStatus::Running) else { break };
            let early = Duration::from_millis(deadline_ms.saturating_sub(self.now_ms()));
            if self.is_time_uncertain() || !early.is_zero() {
                let pause = if self.is_time_uncertain() { PAUSE } else { early };
                return Ok(postpone(pause, "the deadline may not have passed yet"));
            }
            if let Some(left) = self.claim_time(&stored, deadline).await? {
                return Ok(postpone(left.min(PAUSE.max(state.timeout() / 8)), "an attempt may be running"));
            }
            let event = if state.claimed { SagaEvent::Abandoned } else { SagaEvent::DeadlinePassed };
            self.advance_saga(stored, event, deadline).await?;
        }
        Ok(AckAction::Ack)
    }
}
