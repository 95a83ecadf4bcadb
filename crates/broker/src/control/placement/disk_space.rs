//! Monitors free disk space. A node with a full disk stops, and needs space to restart: for log recovery, deletions and
//! retention. So messages are refused when only a reserve is left, and accepted again once space is freed.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::DiskSpace;
use quorate_storage::Storage;
use tracing::{info, warn};

use crate::platform::background::{Background, Next};
use crate::routing::cluster::Cluster;

/// How often free space is checked.
const POLL: Duration = Duration::from_millis(250);
const POLL_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// The result of the last check.
#[derive(Default)]
struct DiskState {
    is_low: bool,
    is_full: bool,
}

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>, storage: &Storage) {
    tasks.repeat("disk_space", Duration::ZERO, (Arc::clone(cluster), storage.clone()), |(cluster, storage), state| {
        Box::pin(ready(check(cluster, storage, state)))
    });
}

/// Reports to the Raft groups whether the disk is nearly full.
fn check(cluster: &Cluster, storage: &Storage, state: &mut DiskState) -> Next {
    let Some(mut space) = cluster.env.disk_space(&cluster.config.data_dir) else {
        // Keep the last state until the file system answers again.
        return Next::after(POLL_AFTER_FAILURE);
    };
    // The database's memtables will take disk space when they are flushed, so they count as used.
    space.free = space.free.saturating_sub(storage.memtable_bytes());

    let groups = cluster.router.groups();
    state.is_full = has_reached(space, 0, state.is_full);
    groups.set_disk_is_full(state.is_full);

    let is_low = has_reached(space, MARGIN, state.is_low);
    if is_low != state.is_low {
        let free_mib = space.free >> 20;
        let reserve_mib = space.reserve() >> 20;
        if is_low {
            warn!(
                free_mib,
                reserve_mib, "the disk is nearly full: partitions take no messages while too few replicas have room"
            );
        } else {
            info!(free_mib, reserve_mib, "there is room on the disk again");
        }
        groups.set_disk_is_low(is_low);
        state.is_low = is_low;
    }
    Next::after(POLL)
}

/// Leaders stop accepting messages this many quarters of the reserve earlier than followers, which must still accept
/// those in flight.
const MARGIN: u64 = 1;

/// The bytes that can be written until publishing stops.
pub(crate) fn room(space: DiskSpace, memtable_bytes: u64) -> u64 {
    space.free.saturating_sub(memtable_bytes).saturating_sub(threshold(space, MARGIN))
}

fn threshold(space: DiskSpace, quarters: u64) -> u64 {
    space.reserve() + space.reserve() / 4 * quarters
}

/// Whether free space is below the reserve plus `quarters` quarters of it. If it `had` been below at the last check,
/// one more quarter must be free, so that the result doesn't change with every flush.
fn has_reached(space: DiskSpace, quarters: u64, had: bool) -> bool {
    space.free < threshold(space, quarters + u64::from(had))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_counts_as_full_at_the_reserve_with_hysteresis() {
        let space = |free: u64| DiskSpace { total: 100 << 30, free: free << 20 };
        assert!(!has_reached(space(2_048), 0, false));
        assert!(has_reached(space(2_047), 0, false));
        assert!(has_reached(space(2_500), 0, true));
        assert!(!has_reached(space(2_560), 0, true));
        assert!(has_reached(space(2_500), MARGIN, false), "leaders stop before followers do");
        assert_eq!(room(space(2_600), 30 << 20), 10 << 20);
        assert_eq!(DiskSpace { total: 300 << 20, free: 0 }.reserve(), 100 << 20);
    }
}
