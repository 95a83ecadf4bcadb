//! Enforces retention. One task per node checks the partitions led here, and proposes a segment boundary or a trim
//! where one is due. The log start changes only by committed commands, so it is the same on every replica.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use quorate_consensus::{Env, RaftGroup, RaftGroups};
use quorate_model::level::EXCLUSIONS_LEVEL;
use quorate_model::{ClusterMap, PartitionCommand, Reply, Retention};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info, warn};

use super::lost_messages::counted_trim;
use crate::limits::{GROUPS_AT_ONCE, RETENTION_PERIOD, RETENTION_PROPOSAL_TIME};

/// Periods with an uncertain clock before a warning. Nodes that start together need a few seconds to compare clocks.
const PERIODS_UNTIL_WARNING: u32 = 10;

pub(crate) struct RetentionTask {
    pub(crate) groups: RaftGroups,
    pub(crate) map: watch::Receiver<Arc<ClusterMap>>,
    pub(crate) env: Arc<dyn Env>,
}

impl RetentionTask {
    /// Runs for as long as the node does.
    pub(crate) async fn run(self) {
        let mut period = tokio::time::interval(RETENTION_PERIOD);
        period.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut uncertain_periods = 0_u32;
        loop {
            period.tick().await;
            // With a wrong clock, age-based retention could delete data too early.
            let is_time_uncertain = self.env.is_time_uncertain();
            uncertain_periods = if is_time_uncertain { uncertain_periods.saturating_add(1) } else { 0 };
            if uncertain_periods == PERIODS_UNTIL_WARNING {
                warn!("the clocks of nodes differ or aren't heard: nothing is removed by age until most agree");
            }
            let due = self.due(self.env.wall_clock_ms(), is_time_uncertain);
            let level = self.groups.level();
            stream::iter(due)
                .for_each_concurrent(
                    GROUPS_AT_ONCE,
                    |(group, command)| async move { propose(&group, command, level).await },
                )
                .await;
        }
    }

    /// The retention commands that are due in the partitions that this node leads.
    fn due(&self, now_ms: u64, is_time_uncertain: bool) -> Vec<(RaftGroup, PartitionCommand)> {
        let map = Arc::clone(&self.map.borrow());
        let led = self.groups.list().into_iter().filter(|group| group.leadership().is_self);
        led.filter_map(|group| {
            let (partition, _) = map.partition(group.id())?;
            let mut retention = map.topic_by_id(partition.topic)?.retention;
            retention.age_ms = retention.age_ms.filter(|_| !is_time_uncertain);
            if map.cleanup(partition.topic).is_queue {
                // Its limits refuse publishers. `cleanup` frees what is settled.
                retention = Retention::UNLIMITED;
            }
            let command = group.retention_due(&retention, now_ms)?;
            Some((group, command))
        })
        .collect()
    }
}

/// Proposes a retention command. A failure is retried in the next period, by the leader at that time.
async fn propose(group: &RaftGroup, command: PartitionCommand, level: u32) {
    let counted = match command {
        PartitionCommand::TrimTo { offset } if level >= EXCLUSIONS_LEVEL => counted_trim(group, offset).await,
        _ => Ok(None),
    };
    let Ok(counted) = counted else {
        debug!(group = %group.id(), "retention has to wait: the lost messages couldn't be counted in time");
        return;
    };
    let encoded = counted.as_ref().unwrap_or(&command).encode();
    let answer = tokio::time::timeout(RETENTION_PROPOSAL_TIME, group.propose(encoded)).await;
    match (answer, command) {
        (Ok(Ok(Reply::LogStart(offset))), PartitionCommand::TrimTo { .. }) => {
            info!(group = %group.id(), log_start = %offset, "retention moved the log start");
        }
        (Ok(Ok(Reply::LogStart(_))), _) => debug!(group = %group.id(), "marked"),
        (Ok(Ok(other)), _) => warn!(group = %group.id(), ?other, "unexpected answer to a command of retention"),
        (Ok(Err(error)), _) => debug!(group = %group.id(), %error, "retention has to wait"),
        (Err(_), _) => debug!(group = %group.id(), "retention has to wait: no quorum in time"),
    }
}
