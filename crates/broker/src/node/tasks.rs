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
use crate::features::cleanup::{self, erasure};
use crate::features::kafka::engine::coordinator::Coordinators;
use crate::features::retention::{self, idle_producers, subscription_cleanup};
use crate::features::transactions::engine::outbox;
use crate::features::{diagnostics, kafka, sagas, schedules, tier, transactions};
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
    let with_readiness = || (Arc::clone(cluster), readiness.clone());
    let with_access = || (Arc::clone(cluster), Arc::clone(&broker.access));

    let tasks = cluster.background.on(&runtimes.consensus);
    tasks.spawn("quorum_watch", with_readiness(), |(cluster, readiness)| quorum::watch(cluster, readiness));
    tasks.spawn("remote_map", Arc::clone(cluster), map::follow_others);
    tasks.spawn("node_watches", (Arc::clone(cluster), alarm.clone()), |(cluster, alarm)| {
        follow_leaders::listen(cluster, alarm)
    });
    tasks.spawn("replica_repair", (with_readiness(), broker.storage.clone()), |((cluster, readiness), storage)| {
        replica_repair::run(cluster, storage, readiness)
    });
    tasks.spawn("replica_moves", with_readiness(), |(cluster, readiness)| replica_moves::run(cluster, readiness));
    tasks.spawn("preferred_leaders", Arc::clone(cluster), preferred_leaders::run);
    tasks.spawn("slow_disk", with_readiness(), |(cluster, readiness)| slow_disk::run(cluster, readiness));
    let heal_after = Duration::from_millis(config.cluster.heal_after_ms);
    tasks.spawn("balancer", Balancer { cluster: Arc::clone(cluster), heal_after }, Balancer::run);
    tasks.spawn("disk_space", (Arc::clone(cluster), broker.storage.clone()), |(cluster, storage)| {
        disk_space::watch(
            Arc::clone(&cluster.env),
            cluster.config.data_dir.clone(),
            storage,
            cluster.router.groups().clone(),
        )
    });
    tasks.spawn("scrubber", broker.scrubber.clone(), quorate_consensus::Scrubber::run);
    tasks.spawn("audit_log", Arc::clone(cluster), audit::run);
    tasks.spawn("audit_counts", with_access(), |(cluster, access)| audit::report_attempts(cluster, access));
    tasks.spawn("quota_shares", with_access(), |(cluster, access)| exchange::run(cluster, access));
    tasks.spawn("half_messages", Arc::clone(broker), transactions::task::run);
    if config.cluster.replace_lost_disk {
        tasks.spawn("lost_disk", Arc::clone(cluster), lost_disk::take_over);
    }
    retention::task::start(&tasks, cluster);
    subscription_cleanup::start(&tasks, cluster);
    idle_producers::start(&tasks, cluster);
    kafka::task::start(&tasks, cluster);
    erasure::start(&tasks, cluster);
    outbox::resume(&tasks, &broker.transactions);
    resuming::start(&tasks, &broker.dispatch);

    let tasks = cluster.background.on(&runtimes.cleanup);
    cleanup::task::start(&tasks, &broker.dispatch, config.limits.rewrite_bytes_per_second);
    tier::task::start(&tasks, cluster);

    // These tasks evaluate expressions or read logs, which must not delay heartbeats.
    let tasks = cluster.background.on(&runtimes.requests);
    tasks.spawn("sampling", Arc::clone(broker), diagnostics::task::run);
    diagnostics::task::start_for_groups(&tasks, broker);
    tasks.spawn("saga_partitions", Arc::clone(broker), sagas::task::run);
    tasks.spawn("coordinators", Arc::clone(&broker.kafka.coordinators), Coordinators::run);
    tasks.spawn("route_destinations", Arc::clone(broker), diagnostics::destinations::run);
    schedules::task::start(&tasks, broker);
    tasks.spawn("routes", Arc::clone(broker), crate::features::routes::task::run);
}
