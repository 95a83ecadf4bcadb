//! Starts the background tasks that need nothing but the broker.

use std::sync::Arc;
use std::time::Duration;

use super::{Runtimes, quorum};
use crate::broker::Broker;
use crate::coordinator::Coordinators;
use crate::failure::FailureSignal;
use crate::membership::join::lost_disk;
use crate::membership::readiness::Readiness;
use crate::routing::map;
use crate::session::{diagnostics, sagas};
use crate::settings::Settings;
use crate::tasks::balance::Balancer;
use crate::tasks::{
    audit, cleanup, disk_space, erasure, follow_leaders, half_messages, idle_producers, kafka_transactions,
    preferred_leaders, quotas, replica_moves, replica_repair, retention, sampling, schedules, slow_disk,
    subscription_cleanup, tiering,
};
use crate::transactions::outbox;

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
        disk_space::watch(Arc::clone(&cluster.env), cluster.data_dir.clone(), storage, cluster.router.groups().clone())
    });
    tasks.spawn("scrubber", broker.scrubber.clone(), quorate_consensus::Scrubber::run);
    tasks.spawn("audit_log", Arc::clone(cluster), audit::run);
    tasks.spawn("audit_counts", with_access(), |(cluster, access)| audit::report_attempts(cluster, access));
    tasks.spawn("quota_shares", with_access(), |(cluster, access)| quotas::run(cluster, access));
    tasks.spawn("half_messages", Arc::clone(broker), half_messages::run);
    if config.cluster.replace_lost_disk {
        tasks.spawn("lost_disk", Arc::clone(cluster), lost_disk::take_over);
    }
    retention::start(&tasks, cluster);
    subscription_cleanup::start(&tasks, cluster);
    idle_producers::start(&tasks, cluster);
    kafka_transactions::start(&tasks, cluster);
    erasure::start(&tasks, cluster);
    outbox::resume(&tasks, &broker.transactions);

    let tasks = cluster.background.on(&runtimes.cleanup);
    cleanup::start(&tasks, &broker.dispatch, config.limits.rewrite_bytes_per_second);
    tiering::start(&tasks, cluster);

    // These tasks evaluate expressions or read logs, which must not delay heartbeats.
    let tasks = cluster.background.on(&runtimes.requests);
    tasks.spawn("sampling", Arc::clone(broker), sampling::run);
    sampling::start_for_groups(&tasks, broker);
    tasks.spawn("saga_partitions", Arc::clone(broker), sagas::leader::run);
    tasks.spawn("coordinators", Arc::clone(&broker.coordinators), Coordinators::run);
    tasks.spawn("route_destinations", Arc::clone(broker), diagnostics::destinations::run);
    schedules::start(&tasks, broker);
    tasks.spawn("routes", Arc::clone(broker), crate::routes::run);
}
