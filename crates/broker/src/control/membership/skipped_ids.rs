//! Makes the cluster skip ids and map versions if the end of its metadata log may have been lost. The lost entries may
//! have used those numbers, which must not be given out again (docs/design/recovery.md).

use std::time::Duration;

use quorate_model::{GroupId, MetaCommand};

use super::readiness::Readiness;
use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::limits::{REQUEST_TIME_MAX, RETRY_PAUSE};
use crate::routing::cluster::Cluster;
use crate::routing::map::jittered;

/// How often the node checks whether its metadata replica has diverged.
const POLL: Duration = Duration::from_secs(1);

/// Reports the node as registered as of the map `version`. A node that `is_restored` from older data skips ids first.
/// Afterwards, this skips ids whenever the node's metadata replica has diverged: the node would otherwise keep its lost
/// map, because that has a higher version than the cluster's.
pub(crate) async fn run(cluster: &Cluster, readiness: &Readiness, version: u64, is_restored: bool) {
    let groups = cluster.router.groups();
    if is_restored {
        drop(cluster.map.watch().wait_for(|map| map.version >= version).await);
        skip(cluster).await;
        let last = cluster.map.current().groups().map(|state| state.group).max();
        groups.set_restored_map(version, last.unwrap_or(GroupId::METADATA));
    }
    readiness.registered(version);
    let mut handled = None;
    loop {
        let copies = groups.storage().diverged_copies();
        let newest = copies.iter().rfind(|copy| copy.group == GroupId::METADATA).map(|copy| copy.time_ms);
        if newest.is_some() && newest != handled {
            skip(cluster).await;
            handled = newest;
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn skip(cluster: &Cluster) {
    cluster.gate.opened().await;
    loop {
        let result = cluster.change(&MetaCommand::SkipIds, Deadline::after(REQUEST_TIME_MAX)).await;
        report("skipping ids", &result);
        if result.is_ok() {
            return;
        }
        tokio::time::sleep(jittered(RETRY_PAUSE.end)).await;
    }
}
