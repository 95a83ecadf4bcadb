//! Describes transactional ids, and the transactional producers of a partition.

use quorate_model::access::Permission;
use quorate_model::coordinator::transactions::{Phase, TransactionalId};
use quorate_model::partition::kafka_transactions::Producer;
use quorate_model::{Offset, TopicState};

use super::TransactionError;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::session::Session;

/// A transactional id in a list.
pub struct ListedTransaction {
    /// The id.
    pub id: String,
    /// Its producer id.
    pub producer_id: u64,
    /// The phase of its newest transaction.
    pub phase: Phase,
    /// When its newest transaction began.
    pub started_ms: u64,
}

/// A transactional producer that a partition knows.
pub struct ActiveProducer {
    /// Its id and epoch.
    pub producer: Producer,
    /// The first offset, the last sequence number and the time of the last append of its open transaction.
    pub open: Option<(Offset, i32, u64)>,
}

impl Session {
    /// The state of a transactional id; `None` if it is unknown. Needs `topics.get` on the id.
    ///
    /// # Errors
    /// If this node isn't the id's coordinator.
    pub async fn describe_transaction(&self, id: &str) -> Result<Option<TransactionalId>, TransactionError> {
        let led = self.transaction_coordinator(id, Permission::TopicsGet, false).await?;
        let read = self.deadline.limit(led.read(|it| it.transactions().get(id).cloned())).await;
        read.unwrap_or_else(|_| Err(ApiError::expired())).map_err(TransactionError::Api)
    }

    /// The transactional ids that this node coordinates, and on which the caller has `topics.get`.
    ///
    /// # Errors
    /// If the node drains, or has just lost a leadership.
    pub async fn list_kafka_transactions(&self) -> Result<Vec<ListedTransaction>, ApiError> {
        self.require(&|_| {}).await?;
        let coordinators = &self.broker.kafka.coordinators;
        let mut listed = Vec::new();
        for partition in coordinators.partitions() {
            if !self.cluster.router.groups().get(partition.group).is_some_and(|group| group.leadership().is_self) {
                continue;
            }
            coordinators.local_partition(&partition, self.deadline).await?.look(|coordinator| {
                listed.extend(coordinator.transactions().iter().map(|(id, it)| ListedTransaction {
                    id: id.to_owned(),
                    producer_id: it.producer.id,
                    phase: it.phase,
                    started_ms: it.started_ms,
                }));
            });
        }
        listed.retain(|it| self.may(Permission::TopicsGet, &it.id));
        Ok(listed)
    }

    /// The transactional producers of a partition, as this node's replica knows them. Needs `topics.read`.
    ///
    /// # Errors
    /// If this node has no replica of the partition.
    pub async fn describe_producers(&self, topic: &TopicState, index: u32) -> Result<Vec<ActiveProducer>, ApiError> {
        self.require(&|needs| needs.on(Permission::TopicsRead, topic.name.as_str())).await?;
        let partition = Partition::of(topic, index)?;
        let group = self.cluster.router.groups().get(partition.group);
        let group =
            group.ok_or_else(|| ApiError::no_replica(&partition.label(), self.cluster.node, &partition.replicas))?;
        let producers = group.look(|machine| {
            let all = machine.kafka_transactions();
            let open = all.open().map(|(producer, it)| {
                let open = it.offsets.first().map(|first| (first.start, it.last_sequence, it.appended_ms));
                ActiveProducer { producer, open }
            });
            open.chain(all.idle().map(|producer| ActiveProducer { producer, open: None })).collect::<Vec<_>>()
        });
        producers.ok_or_else(ApiError::unexpected_reply)
    }
}
