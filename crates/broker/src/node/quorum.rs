//! Monitors the metadata group's quorum, and logs what the node waits for while there is no leader, also during
//! bootstrap.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_model::GroupId;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::control::membership::readiness::Readiness;
use crate::routing::cluster::Cluster;

/// How often the quorum is checked. Most elections finish within one interval.
const POLL: Duration = Duration::from_secs(1);
/// The interval between the first two log lines. It doubles with each further line.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// The longest interval between log lines.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Consecutive checks without a majority before the node becomes unready. A broken connection often recovers at once.
const FAILED_CHECKS_MAX: u32 = 3;

/// Checks the metadata group's quorum, updates readiness, and logs while the group has no leader.
pub(super) async fn watch(cluster: Arc<Cluster>, readiness: Readiness) {
    let mut pause = PAUSE_MIN;
    let mut waiting: Option<(Instant, Instant)> = None;
    let mut failed_checks = 0_u32;
    loop {
        tokio::time::sleep(POLL).await;
        let now = Instant::now();
        // Check connections too: a leader that lost its followers still believes that it leads.
        let missing = cluster.metadata_quorum().missing();
        cluster.metadata_lacks_quorum.store(missing.is_some(), Ordering::Relaxed);
        failed_checks = if missing.is_some() { failed_checks.saturating_add(1) } else { 0 };
        readiness.lacks_majority(failed_checks >= FAILED_CHECKS_MAX);
        if missing.is_none() && has_leader(&cluster, &readiness) {
            if let Some((since, _)) = waiting.take() {
                info!(after = ?since.elapsed(), "the metadata group has a leader");
            }
            pause = PAUSE_MIN;
            continue;
        }
        let (since, log_at) = *waiting.get_or_insert((now, now));
        if now < log_at {
            continue;
        }
        let why = missing.unwrap_or_else(|| "an election is under way".to_owned());
        if cluster.map.current().version == 0 {
            info!("waiting for the cluster to be founded: {why}");
        } else {
            warn!("the metadata group has no leader, so topics, subscriptions and nodes can't be changed: {why}");
        }
        waiting = Some((since, now + pause));
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Whether the metadata group has a leader. A node without a replica infers that from its own registration.
fn has_leader(cluster: &Cluster, readiness: &Readiness) -> bool {
    match cluster.router.groups().get(GroupId::METADATA) {
        Some(metadata) => metadata.leadership().leader.is_some(),
        None => readiness.is_registered_before(u64::MAX),
    }
}
