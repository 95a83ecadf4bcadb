//! Monitors free disk space. A node with a full disk stops, and needs space to restart: for log recovery, deletions and
//! retention. So messages are refused when only a reserve is left, and accepted again once space is freed.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::{DiskLevel, DiskSpace};
use quorate_storage::Storage;
use tracing::{info, warn};

use crate::platform::background::{Background, Next};
use crate::routing::cluster::Cluster;

/// How often free space is checked.
const POLL: Duration = Duration::from_millis(250);
const POLL_AFTER_FAILURE: Duration = Duration::from_secs(1);

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>, storage: &Storage) {
    tasks.repeat("disk_space", Duration::ZERO, (Arc::clone(cluster), storage.clone()), |(cluster, storage), level| {
        Box::pin(ready(check(cluster, storage, level)))
    });
}

/// Reports to the Raft groups how full the disk is.
fn check(cluster: &Cluster, storage: &Storage, level: &mut DiskLevel) -> Next {
    let Some(mut space) = cluster.env.disk_space(&cluster.config.data_dir) else {
        // Keep the last level until the file system answers again.
        return Next::after(POLL_AFTER_FAILURE);
    };
    // The database's memtables will take disk space when they are flushed, so they count as used.
    space.free = space.free.saturating_sub(storage.memtable_bytes());

    let before = std::mem::replace(level, level.after(space));
    cluster.router.groups().set_disk_level(*level, space.reserve(), room(space, 0));

    let free_mib = space.free >> 20;
    let reserve_mib = space.reserve() >> 20;
    match (before.min(DiskLevel::Low), (*level).min(DiskLevel::Low)) {
        (before, now) if before == now => {}
        (_, DiskLevel::Ample) => info!(free_mib, reserve_mib, "there is room on the disk again"),
        (_, DiskLevel::Short) => {
            warn!(free_mib, reserve_mib, "the disk is short of space: topics with a large backlog take no messages");
        }
        _ => warn!(
            free_mib,
            reserve_mib, "the disk is nearly full: partitions take no messages while too few replicas have room"
        ),
    }
    Next::after(POLL)
}

/// The bytes that can be written until publishing stops.
pub(crate) fn room(space: DiskSpace, memtable_bytes: u64) -> u64 {
    space.free.saturating_sub(memtable_bytes).saturating_sub(DiskLevel::Low.threshold(space))
}
