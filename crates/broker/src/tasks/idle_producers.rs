//! Proposes the expiry of idle producers in the partitions that this node leads.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_model::level::UPKEEP_LEVEL;
use tokio::time::{sleep, timeout};

use crate::limits::{GROUPS_AT_ONCE, RETENTION_PROPOSAL_TIME};
use crate::routing::cluster::Cluster;

const PERIOD: Duration = Duration::from_secs(30);

/// Runs for as long as the node does. A failure is retried in the next period, by the leader at that time.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    loop {
        sleep(PERIOD).await;
        let (groups, now_ms) = (cluster.router.groups(), cluster.env.wall_clock_ms());
        if groups.level() < UPKEEP_LEVEL || cluster.env.is_time_uncertain() {
            continue;
        }
        let led = groups.list().into_iter().filter(|group| group.leadership().is_self);
        let due: Vec<_> =
            led.filter_map(|it| Some((it.look(|machine| machine.producer_expiry_due(now_ms))??, it))).collect();
        stream::iter(due)
            .for_each_concurrent(GROUPS_AT_ONCE, |(command, group)| async move {
                let _ = timeout(RETENTION_PROPOSAL_TIME, group.propose(command.encode())).await;
            })
            .await;
    }
}
