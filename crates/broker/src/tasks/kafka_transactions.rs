//! Asks coordinators about Kafka transactions that are open beyond their timeout in the partitions that this node
//! leads, and aborts those that their coordinator will never end.
//!
//! That is the case for a late batch of a producer that the partition has forgotten, and if a coordinator's state is
//! lost. Either would otherwise stop the partition's readers for ever.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_model::coordinator::transactions::{Outcome, TransactionCommand};
use quorate_model::coordinator::{GROUPS_TOPIC, partition_of};
use quorate_model::partition::kafka_transactions::{InTransaction, Producer, TransactionEnd};
use quorate_model::{PartitionId, PartitionMachine};
use tracing::{debug, warn};

use crate::coordinator::transactions::{send, send_end};
use crate::error::ApiError;
use crate::limits::GROUPS_AT_ONCE;
use crate::partition::Partition;
use crate::routing::cluster::Cluster;

/// How often open transactions are checked. It is also the time that a coordinator gets to end one by itself.
const PERIOD: Duration = Duration::from_secs(5);

struct Overdue {
    partition: PartitionId,
    /// Whether the partition is one of the groups topic, so that the transaction has offsets there.
    is_coordinator: bool,
    producer: Producer,
    transaction: InTransaction,
}

/// Runs for as long as the node does.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let cluster = &*cluster;
    loop {
        tokio::time::sleep(PERIOD).await;
        let resolve = |overdue: Overdue| async move {
            if let Err(error) = overdue.resolve(cluster).await {
                debug!(partition = %overdue.partition, why = error.message(), "an overdue transaction has to wait");
            }
        };
        stream::iter(overdue(cluster)).for_each_concurrent(GROUPS_AT_ONCE, resolve).await;
    }
}

fn overdue(cluster: &Cluster) -> Vec<Overdue> {
    let (map, now_ms, mut found) = (cluster.map.current(), cluster.env.wall_clock_ms(), Vec::new());
    let groups_topic = map.topic(GROUPS_TOPIC).map(|topic| topic.id);
    let mut collect = |machine: &PartitionMachine| {
        let (partition, is_coordinator) = (machine.partition(), Some(machine.partition().topic) == groups_topic);
        let all = if is_coordinator {
            machine.coordinator().transactions().with_offsets()
        } else {
            machine.kafka_transactions()
        };
        for (producer, open) in all.open() {
            let timeout = Duration::from_millis(open.transaction.timeout_ms.into());
            if Duration::from_millis(open.age_ms(now_ms)) > timeout + PERIOD {
                found.push(Overdue { partition, is_coordinator, producer, transaction: open.transaction.clone() });
            }
        }
    };
    for group in cluster.router.groups().list().into_iter().filter(|group| group.leadership().is_self) {
        let _ = group.look(&mut collect);
    }
    found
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
        // If the transaction has ended meanwhile, its end is in the log already, and this one changes nothing.
        send_end(cluster, partition, is_coordinator, TransactionEnd { producer, serial, commit: false }).await?;
        warn!(transactional_id = ?id, %partition, "aborted a Kafka transaction that its coordinator doesn't know");
        Ok(())
    }
}
