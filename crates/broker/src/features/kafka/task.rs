//! Asks coordinators about Kafka transactions that are open beyond their timeout in the partitions that this node
//! leads, and aborts those that their coordinator will never end.
//!
//! A transaction stays open without its coordinator after a late batch of a producer that the partition has forgotten,
//! or if a coordinator's state is lost. It would otherwise stop the partition's readers for ever.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::PartitionId;
use quorate_model::coordinator::transactions::{Outcome, TransactionCommand};
use quorate_model::coordinator::{GROUPS_TOPIC, partition_of};
use quorate_model::partition::kafka_transactions::{InTransaction, Producer, TransactionEnd};
use tracing::warn;

use super::engine::coordinator::transactions::{send, send_end};
use crate::log::led_partition::{LedPartition, PartitionTask, for_led_partitions};
use crate::platform::background::Background;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// How often open transactions are checked. It is also the time that a coordinator gets to end one by itself.
const PERIOD: Duration = Duration::from_secs(5);

/// A transaction that is open in a partition beyond its timeout.
struct Overdue {
    partition: PartitionId,
    /// Whether the partition is one of the groups topic, so that the transaction has offsets there.
    is_coordinator: bool,
    producer: Producer,
    transaction: InTransaction,
}

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>) {
    let task = PartitionTask {
        name: "kafka_transaction_timeouts",
        period: PERIOD,
        due: overdue,
        run: |partition, overdue| Box::pin(async move { overdue.resolve(partition.cluster).await }),
    };
    for_led_partitions(tasks, cluster, task);
}

fn overdue(led: &LedPartition<'_>) -> Vec<Overdue> {
    let now_ms = led.cluster.env.wall_clock_ms();
    let is_coordinator = led.topic.name.as_str() == GROUPS_TOPIC;
    led.look(|machine| {
        let all = if is_coordinator {
            machine.coordinator().transactions().with_offsets()
        } else {
            machine.kafka_transactions()
        };
        let mut found = Vec::new();
        for (producer, open) in all.open() {
            let timeout = Duration::from_millis(open.transaction.timeout_ms.into());
            if Duration::from_millis(open.age_ms(now_ms)) > timeout + PERIOD {
                let transaction = open.transaction.clone();
                found.push(Overdue { partition: led.id, is_coordinator, producer, transaction });
            }
        }
        found
    })
}

impl Overdue {
    async fn resolve(&self, cluster: &Cluster) -> Result<(), ApiError> {
        let Self { partition, is_coordinator, producer, transaction: InTransaction { ref id, serial, .. } } = *self;
        if let Some(topic) = cluster.find(|map| map.topic(GROUPS_TOPIC).cloned()).await? {
            let question = TransactionCommand::WillEnd { id: id.clone(), producer: producer.id, serial, partition };
            if send(cluster, &Partition::of(&topic, partition_of(id))?, question).await? != Ok(Outcome::WillEnd(false))
            {
                return Ok(());
            }
        }
        // If the transaction has ended meanwhile, its real end is in the log already, and this abort changes nothing.
        send_end(cluster, partition, is_coordinator, TransactionEnd { producer, serial, commit: false }).await?;
        warn!(transactional_id = ?id, %partition, "aborted a Kafka transaction that its coordinator doesn't know");
        Ok(())
    }
}
