//! While this node's disk hangs or is slow, the node isn't ready, and gives up its leaderships
//! (docs/design/failures.md).

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use tracing::debug;

use super::preferred_leaders::successor;
use crate::control::membership::readiness::Readiness;
use crate::platform::background::{Background, Next};
use crate::routing::cluster::Cluster;

/// How often the failure detector's verdict is read.
const POLL: Duration = Duration::from_millis(250);
/// Concurrent leadership transfers.
const TRANSFERS_AT_ONCE: usize = 16;

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>, readiness: &Readiness) {
    tasks.repeat("slow_disk", POLL, (Arc::clone(cluster), readiness.clone()), |(cluster, readiness), (): &mut ()| {
        Box::pin(check(cluster, readiness))
    });
}

async fn check(cluster: &Cluster, readiness: &Readiness) -> Next {
    let groups = cluster.router.groups();
    let is_slow = groups.has_slow_disk(cluster.node);
    readiness.has_slow_disk(is_slow);

    if is_slow {
        let transfers = stream::iter(groups.list()).for_each_concurrent(TRANSFERS_AT_ONCE, |group| async move {
            if let Some(next) = successor(cluster, &cluster.map.current(), &group, |node| groups.reachable(node))
                && let Err(error) = group.transfer_leader(Some(next.id)).await
            {
                debug!(group = %group.id(), to = %next.node, %error, "leadership stays for now");
            }
        });
        transfers.await;
    }
    Next::after(POLL)
}
