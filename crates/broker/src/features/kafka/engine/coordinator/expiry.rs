//! Removes expired offsets, the offsets of deleted topics, groups that have neither members nor offsets, and the
//! expired members of share groups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use quorate_model::coordinator::{GroupCommand, OffsetExpiry};
use tracing::info;

use super::LedCoordinator;
use super::consumer_groups::logs;
use super::groups::GroupError;
use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::limits::PEER_CALL_TIMEOUT;

/// How often the groups are checked. Until then, the offsets of a deleted topic are stored, but no client sees them.
const PERIOD: Duration = Duration::from_secs(60);

/// The most groups that are checked during one lock of the state machine.
const GROUPS_AT_ONCE: usize = 64;

/// Removes expired offsets and groups periodically. Never returns.
pub(super) async fn run(led: &LedCoordinator) {
    loop {
        tokio::time::sleep(PERIOD).await;
        led.share_groups.expire();
        if led.look(|coordinator| coordinator.groups().iter().next().is_some()) {
            expire(led).await;
        }
    }
}

async fn expire(led: &LedCoordinator) {
    // The index is read before the map, so a topic that the map lacks was deleted after its offsets were committed.
    let through_index = led.group.progress().borrow().applied_index.unwrap_or(0);
    let Some(map) = led.cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await else { return };
    let env = &led.cluster.env;
    let mut expiry = OffsetExpiry {
        map: &map,
        through_index,
        now_ms: (!env.is_time_uncertain()).then(|| env.wall_clock_ms()),
        kept_ms: led.cluster.config.kafka_limits.offsets_retention_ms,
        log_starts: BTreeMap::new(),
        evicted_until_ms: led.look(|coordinator| coordinator.evicted_until_ms()),
    };
    let mut asked = BTreeSet::new();
    let mut after = Some(String::new());
    while let Some(start) = after.take() {
        // Each log is asked for once in a pass, however many groups have an idle offset in it.
        let idle = led.look(|coordinator| {
            let groups = coordinator.groups().after(&start).take(GROUPS_AT_ONCE);
            Vec::from_iter(groups.flat_map(|(_, group)| group.idle_offsets(&expiry)))
        });
        let new = idle.into_iter().filter(|(partition, _)| asked.insert(*partition));
        let ranges = logs::ranges(&led.cluster, &map, new.map(|(partition, _)| (partition, None)).collect()).await;
        expiry.log_starts.extend(ranges.into_iter().map(|(partition, log)| (partition, log.start_offset)));

        let mut commands = Vec::new();
        led.look(|coordinator| {
            for (id, group) in coordinator.groups().after(&start).take(GROUPS_AT_ONCE) {
                let is_starting = group.is_empty() && led.classic.look(id, |_| ()).is_some();
                commands.extend(group.expiry(id, &expiry).filter(|_| !is_starting));
                after = Some(id.to_owned());
            }
        });
        for command in &commands {
            if let GroupCommand::RemoveOffsets { group, partitions, .. } = command {
                info!(?group, count = partitions.len(), "removing offsets that expired, or whose topic was deleted");
            }
        }
        let changes: Vec<_> = commands.into_iter().map(|command| led.change_group(command)).collect();
        // A group that has changed meanwhile refuses the command, which is no failure.
        let failure = join_all(changes).await.into_iter().find_map(|result| match result {
            Err(GroupError::Api(error)) => Some(error),
            _ => None,
        });
        report(format_args!("the offsets in {}", led.partition.label()), &failure.map_or(Ok(()), Err));
        tokio::task::yield_now().await;
    }
}
