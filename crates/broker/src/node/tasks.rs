//! Starts the background tasks that need nothing but the broker.

use std::sync::Arc;
use std::time::Duration;

use super::{Runtimes, quorum};
use crate::access::audit;
use crate::access::quotas::exchange;
use crate::control::membership::join::lost_disk;
use crate::control::membership::readiness::Readiness;
use crate::control::placement::balance::Balancer;
use crate::control::placement::{
    disk_space, follow_leaders, preferred_leaders, replica_moves, replica_repair, slow_disk,
};
use crate::delivery::dispatch::resuming;
use crate::features::kafka::engine::coordinator::Coordinators;
use crate::features::retention::{self, idle_producers};
use crate::features::transactions::engine::outbox;
use crate::features::{diagnostics, erasure, kafka, rewrites, sagas, schedules, tier, transactions};
use crate::platform::failure::FailureSignal;
use crate::platform::settings::Settings;
use crate::routing::map;
use crate::session::broker::Broker;

pub(super) fn start(
    broker: &Arc<Broker>,
    config: &Settings,
    runtimes: &Runtimes,
    readiness: &Readiness,
    alarm: &FailureSignal,
) {
    let cluster = &broker.cluster;

    // These tasks bootstrap a new cluster and raise an old one, so they can't wait for the gate.
    let tasks = cluster.background.on(&runtimes.consensus);
    quorum::start(&tasks, cluster, readiness);
    tasks.spawn("remote_map", Arc::clone(cluster), map::follow_others);
    tasks.spawn("node_watches", (Arc::clone(cluster), alarm.clone()), |(cluster, alarm)| {
        follow_leaders::listen(cluster, alarm)
    });
    let heal_after = Duration::from_millis(config.cluster.heal_after_ms);
    Balancer { cluster: Arc::clone(cluster), heal_after }.start(&tasks);

    let tasks = tasks.behind(&cluster.gate);
    let context = (Arc::clone(cluster), broker.storage.clone(), readiness.clone());
    tasks.spawn("replica_repair", context, |(cluster, storage, readiness)| {
        replica_repair::run(cluster, storage, readiness)
    });
    replica_moves::start(&tasks, cluster, readiness);
    preferred_leaders::start(&tasks, cluster);
    slow_disk::start(&tasks, cluster, readiness);
    disk_space::start(&tasks, cluster, &broker.storage);
    tasks.spawn("scrubber", broker.scrubber.clone(), quorate_consensus::Scrubber::run);
    tasks.spawn("audit_log", Arc::clone(cluster), audit::run);
    audit::start_counts(&tasks, cluster, &broker.access);
    exchange::start(&tasks, cluster, &broker.access);
    tasks.spawn("half_messages", Arc::clone(broker), transactions::task::run);
    if config.cluster.replace_lost_disk {
        lost_disk::start_taking_over(&tasks, cluster);
    }
    retention::task::limits::start(&tasks, &broker.dispatch);
    idle_producers::start(&tasks, cluster);
    kafka::task::start(&tasks, cluster);
    erasure::task::start(&tasks, cluster);
    outbox::resume(&tasks, &broker.transactions);
    resuming::start(&tasks, &broker.dispatch);

    let tasks = tasks.on(&runtimes.cleanup);
    let rewriter = rewrites::task::start(&tasks, &broker.dispatch, config.limits.rewrite_bytes_per_second);
    retention::task::start(&tasks, &broker.dispatch, rewriter);
    tier::task::start(&tasks, cluster);

    // These tasks evaluate expressions or read logs, which must not delay heartbeats.
    let tasks = tasks.on(&runtimes.requests);
    diagnostics::task::start(&tasks, broker);
    diagnostics::task::start_for_groups(&tasks, broker);
    sagas::task::start(&tasks, broker);
    tasks.spawn("coordinators", Arc::clone(&broker.kafka.coordinators), Coordinators::run);
    diagnostics::destinations::start(&tasks, broker);
    schedules::task::start(&tasks, broker);
    crate::features::routes::task::start(&tasks, broker);
}
