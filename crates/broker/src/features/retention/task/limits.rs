//! Enforces a topic's limits on age and size, whatever is owed. The log start changes only by committed commands, so it
//! is the same on every replica.
//!
//! This has a loop of its own. A trim may have to count lost messages or load the manifest of a slow tier, which must
//! not delay the queues, whose publishers wait for space.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_model::{PartitionCommand, PartitionMachine, Reply, Retention};
use tracing::info;

use crate::delivery::dispatch::Dispatch;
use crate::features::tier::task::closing_for_size;
use crate::log::led_partition::LedPartition;
use crate::platform::background::{Background, attempt};
use crate::platform::error::ApiError;
use crate::platform::limits::{GROUPS_AT_ONCE, RETENTION_PERIOD, RETENTION_PROPOSAL_TIME};

/// Timeout of the work for one partition in a period.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn start(tasks: &Background, dispatch: &Arc<Dispatch>) {
    tasks.every("retention_limits", RETENTION_PERIOD, Arc::clone(dispatch), |dispatch, (): &mut ()| {
        Box::pin(async move {
            let groups = dispatch.cluster.router.groups().list();
            let led = groups.iter().filter(|group| group.leadership().is_self);
            let led = Vec::from_iter(led.filter_map(|group| LedPartition::of(&dispatch.cluster, group)));
            let attempts =
                led.iter().map(|led| attempt(led, PARTITION_TIMEOUT, Box::pin(led.enforce_limits(dispatch))));
            stream::iter(Vec::from_iter(attempts)).buffer_unordered(GROUPS_AT_ONCE).count().await;
            Ok(())
        })
    });
}

impl LedPartition<'_> {
    /// Proposes the segment boundary or the trim that the limits call for.
    async fn enforce_limits(&self, dispatch: &Dispatch) -> Result<(), ApiError> {
        // An erasure must know of deleted messages even after a trim, so the partition first starts to track its
        // deletions. Gaps, DeleteRecords and earlier versions delete without that.
        if self.look(PartitionMachine::has_untracked_deletions) {
            Box::pin(propose(self, dispatch, PartitionCommand::DeleteTracked { ranges: Vec::new() })).await?;
        }
        // The tier's closing of a segment comes first, so that a trim that keeps failing doesn't stop it.
        if let Some(closing) = closing_for_size(self) {
            Box::pin(propose(self, dispatch, closing)).await?;
        }
        match due(self) {
            Some(command) => Box::pin(propose(self, dispatch, command)).await,
            None => Ok(()),
        }
    }
}

fn due(partition: &LedPartition<'_>) -> Option<PartitionCommand> {
    let env = &partition.cluster.env;
    let mut retention = partition.topic.retention;
    // With a wrong clock, age-based retention could delete data too early.
    retention.age_ms = retention.age_ms.filter(|_| !env.is_time_uncertain());
    if partition.map.cleanup(partition.id.topic).is_queue {
        // A queue's limits refuse publishers instead of removing messages.
        retention = Retention::UNLIMITED;
    }
    partition.group.retention_due(&retention, env.wall_clock_ms())
}

async fn propose(partition: &LedPartition<'_>, dispatch: &Dispatch, command: PartitionCommand) -> Result<(), ApiError> {
    if let PartitionCommand::TrimTo { offset } = command
        && partition.topic.retention.messages.is_some()
        && partition.map.cleanup(partition.id.topic).compacts
    {
        // A compacted log has gaps, and only the manifest says how many messages the tier has. So the trim is checked
        // again once the manifest is loaded.
        let manifest = partition.group.records().manifest().await;
        manifest.map_err(|error| ApiError::from_read(error.into(), &partition.label()))?;
        if !matches!(due(partition), Some(PartitionCommand::TrimTo { offset: due }) if due >= offset) {
            return Ok(());
        }
    }
    let reply = match command {
        PartitionCommand::TrimTo { offset } => dispatch.scans.trim_and_count(partition, offset).await?,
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
