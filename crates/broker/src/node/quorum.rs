//! Monitors the metadata group's quorum, and logs what the node waits for while there is no leader, also during
//! bootstrap.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_model::GroupId;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::control::membership::readiness::Readiness;
use crate::platform::background::{Background, Pauses};
use crate::routing::cluster::Cluster;

/// How often the quorum is checked. Most elections finish within one interval.
const POLL: Duration = Duration::from_secs(1);
/// The interval between the first two log lines. It doubles with each further line.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// The longest interval between log lines.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Consecutive checks without a majority before the node becomes unready. A broken connection often recovers at once.
const FAILED_CHECKS_MAX: u32 = 3;

#[derive(Default)]
struct QuorumWatch {
    /// Consecutive checks that found no majority.
    failed_checks: u32,
    outage: Option<Outage>,
}

/// A time during which the metadata group has no leader.
struct Outage {
    since: Instant,
    log_at: Instant,
    log_pauses: Pauses,
}

pub(super) fn start(tasks: &Background, cluster: &Arc<Cluster>, readiness: &Readiness) {
    tasks.every("quorum_watch", POLL, (Arc::clone(cluster), readiness.clone()), |(cluster, readiness), state| {
        check(cluster, readiness, state);
        Box::pin(ready(Ok(())))
    });
}

/// Checks the metadata group's quorum, updates readiness, and logs while the group has no leader.
fn check(cluster: &Cluster, readiness: &Readiness, state: &mut QuorumWatch) {
    // Check connections too: a leader that lost its followers still believes that it leads.
    let missing = cluster.metadata_quorum().missing();
    cluster.metadata_lacks_quorum.store(missing.is_some(), Ordering::Relaxed);
    state.failed_checks = if missing.is_some() { state.failed_checks.saturating_add(1) } else { 0 };
    readiness.lacks_majority(state.failed_checks >= FAILED_CHECKS_MAX);

    if missing.is_none() && has_leader(cluster, readiness) {
        if let Some(outage) = state.outage.take() {
            info!(after = ?outage.since.elapsed(), "the metadata group has a leader");
        }
        return;
    }

    let now = Instant::now();
    let begin = || Outage { since: now, log_at: now, log_pauses: Pauses::new(PAUSE_MIN..PAUSE_MAX) };
    let outage = state.outage.get_or_insert_with(begin);
    if now < outage.log_at {
        return;
    }
    let why = missing.unwrap_or_else(|| "an election is under way".to_owned());
    if cluster.map.current().version == 0 {
        info!("waiting for the cluster to be founded: {why}");
    } else {
        warn!("the metadata group has no leader, so topics, subscriptions and nodes can't be changed: {why}");
    }
    outage.log_at = now + outage.log_pauses.next_pause();
}

/// Whether the metadata group has a leader. A node without a replica infers that from its own registration.
fn has_leader(cluster: &Cluster, readiness: &Readiness) -> bool {
    match cluster.router.groups().get(GroupId::METADATA) {
        Some(metadata) => metadata.leadership().leader.is_some(),
        None => readiness.is_registered_before(u64::MAX),
    }
}
