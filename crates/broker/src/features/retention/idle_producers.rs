//! Proposes the expiry of idle producers in the partitions that this node leads.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::PartitionCommand;

use crate::log::led_partition::{LedPartition, PartitionTask, for_led_partitions};
use crate::platform::background::Background;
use crate::platform::limits::RETENTION_PROPOSAL_TIME;
use crate::routing::cluster::Cluster;

const PERIOD: Duration = Duration::from_secs(30);

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>) {
    let task = PartitionTask {
        name: "producer_expiry",
        period: PERIOD,
        due: |partition| Vec::from_iter(due(partition)),
        run: |partition, command| {
            Box::pin(async move { partition.commit(&command, RETENTION_PROPOSAL_TIME).await.map(drop) })
        },
    };
    for_led_partitions(tasks, cluster, task);
}

fn due(partition: &LedPartition<'_>) -> Option<PartitionCommand> {
    let now_ms = partition.now_ms()?;
    partition.look(|machine| machine.producer_expiry_due(now_ms))
}
