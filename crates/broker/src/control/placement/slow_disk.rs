//! While this node's disk hangs or is slow, the node isn't ready, and gives up its leaderships (ADR 0082).

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use tracing::debug;

use super::preferred_leaders::successor;
use crate::control::membership::readiness::Readiness;
use crate::routing::cluster::Cluster;

/// How often the failure detector's verdict is read.
const POLL: Duration = Duration::from_millis(250);
/// Concurrent leadership transfers.
const TRANSFERS_AT_ONCE: usize = 16;

/// Runs for as long as the node does.
pub(crate) async fn run(cluster: Arc<Cluster>, readiness: Readiness) {
    let groups = cluster.router.groups();
    let cluster = &*cluster;
    loop {
        tokio::time::sleep(POLL).await;
        let is_slow = groups.has_slow_disk(cluster.node);
        readiness.has_slow_disk(is_slow);
        if !is_slow {
            continue;
        }
        let transfers = stream::iter(groups.list()).for_each_concurrent(TRANSFERS_AT_ONCE, |group| async move {
            if let Some(next) = successor(cluster, &cluster.map.current(), &group, |node| groups.reachable(node))
                && let Err(error) = group.transfer_leader(Some(next.id)).await
            {
                debug!(group = %group.id(), to = %next.node, %error, "leadership stays for now");
            }
        });
        transfers.await;
    }
}
