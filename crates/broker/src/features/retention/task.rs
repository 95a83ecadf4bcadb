//! Enforces retention. One task per node checks the partitions led here, and proposes a segment boundary or a trim
//! where one is due. The log start changes only by committed commands, so it is the same on every replica.

use std::sync::Arc;

use quorate_model::{PartitionCommand, PartitionMachine, Reply, Retention};
use tracing::{info, warn};

use crate::features::tier::task::closing_for_size;
use crate::log::led_partition::{LedPartition, PartitionTask, for_led_partitions};
use crate::platform::background::Background;
use crate::platform::error::ApiError;
use crate::platform::limits::{RETENTION_PERIOD, RETENTION_PROPOSAL_TIME};
use crate::routing::cluster::Cluster;

/// Periods with an uncertain clock before a warning. Nodes that start together need a few seconds to compare clocks.
const PERIODS_UNTIL_WARNING: u32 = 10;

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>) {
    let task = PartitionTask {
        name: "retention",
        period: RETENTION_PERIOD,
        due: |partition| {
            // An erasure must know of deleted messages even after a trim, so the partition first starts to track its
            // deletions. Gaps, DeleteRecords and earlier versions delete without that. The trim follows in the next
            // period.
            if partition.look(PartitionMachine::has_untracked_deletions) {
                return vec![PartitionCommand::DeleteTracked { ranges: Vec::new() }];
            }
            // The tier's closing of a segment is a command of its own, so that a trim that keeps failing doesn't stop
            // it.
            let mut commands = Vec::from_iter(closing_for_size(partition).into_iter().chain(due(partition)));
            commands.dedup();
            commands
        },
        run: |partition, command| Box::pin(propose(partition, command)),
    };
    for_led_partitions(tasks, cluster, task);
    tasks.every("clock_check", RETENTION_PERIOD, Arc::clone(cluster), |cluster, uncertain_periods: &mut u32| {
        *uncertain_periods = if cluster.env.is_time_uncertain() { uncertain_periods.saturating_add(1) } else { 0 };
        if *uncertain_periods == PERIODS_UNTIL_WARNING {
            warn!("the clocks of nodes differ or aren't heard: nothing is removed by age until most agree");
        }
        Box::pin(async { Ok(()) })
    });
}

fn due(partition: &LedPartition<'_>) -> Option<PartitionCommand> {
    let env = &partition.cluster.env;
    let mut retention = partition.topic.retention;
    // With a wrong clock, age-based retention could delete data too early.
    retention.age_ms = retention.age_ms.filter(|_| !env.is_time_uncertain());
    if partition.map.cleanup(partition.id.topic).is_queue {
        // A queue's limits refuse publishers instead of removing messages. The cleanup task frees its settled messages.
        retention = Retention::UNLIMITED;
    }
    partition.group.retention_due(&retention, env.wall_clock_ms())
}

async fn propose(partition: &LedPartition<'_>, command: PartitionCommand) -> Result<(), ApiError> {
    if let PartitionCommand::TrimTo { offset } = command {
        if partition.topic.retention.messages.is_some() && partition.map.cleanup(partition.id.topic).compacts {
            // A compacted log has gaps, and only the manifest says how many messages the tier has. So the trim is
            // checked again once the manifest is loaded.
            let manifest = partition.group.records().manifest().await;
            manifest.map_err(|error| ApiError::from_read(error.into(), &partition.label()))?;
            if !matches!(due(partition), Some(PartitionCommand::TrimTo { offset: due }) if due >= offset) {
                return Ok(());
            }
        }
        partition.announce_removal(offset).await?;
    }
    let reply = match command {
        PartitionCommand::TrimTo { offset } => partition.trim_and_count(offset).await?,
        _ => partition.commit(&command, RETENTION_PROPOSAL_TIME).await?,
    };
    match reply {
        Reply::LogStart(offset) if matches!(command, PartitionCommand::TrimTo { .. }) => {
            info!(group = %partition.group.id(), log_start = %offset, "retention moved the log start");
            // Under a high load, a trim is due in every period, and takes precedence over the closing. The open segment
            // would then grow to the whole limit.
            if let Some(closing @ PartitionCommand::CloseSegment) = due(partition) {
                partition.commit(&closing, RETENTION_PROPOSAL_TIME).await?;
            }
        }
        Reply::LogStart(_) | Reply::Deleted(Ok(_)) => {}
        other => return Err(ApiError::internal(format!("unexpected answer to a command of retention: {other:?}"))),
    }
    Ok(())
}
