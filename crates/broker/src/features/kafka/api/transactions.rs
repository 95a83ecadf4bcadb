//! Kafka's transactions (docs/design/kafka-logs.md). Each operation needs `topics.publish` on the transactional id, and
//! a producer id is accepted only together with its transactional id. So a caller can't write into or end another
//! caller's transaction.

mod describe;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_model::PartitionId;
use quorate_model::access::Permission;
use quorate_model::coordinator::transactions::{ID_BYTES_MAX, Outcome, Refusal, TransactionCommand};
use quorate_model::coordinator::{Committer, CoordinatorCommand, OffsetCommit};
use quorate_model::partition::kafka_transactions::{InTransaction, Producer};

use crate::features::kafka::engine::coordinator::LedCoordinator;
use crate::features::kafka::engine::coordinator::groups::{GroupError, TopicOffset};
use crate::features::kafka::engine::coordinator::transactions::{fresh_producer_id, transaction_reply};
use crate::platform::error::ApiError;
use crate::session::{Admission, Session};

pub use self::describe::{ActiveProducer, ListedTransaction};

/// How long a request waits for a decided transaction to reach its partitions.
const ENDING_WAIT: Duration = Duration::from_secs(1);
/// The pause before another node's coordinator is asked again whether a transaction has ended.
const ENDING_POLL: Duration = Duration::from_millis(50);

/// Why an operation on a transaction has failed.
#[derive(Debug, thiserror::Error)]
pub enum TransactionError {
    /// The caller may not use the transactional id, or this node can't act as its coordinator.
    #[error("{}", .0.message())]
    Api(ApiError),
    /// The transaction's coordinator, which may be on another node, hasn't answered.
    #[error("{}", .0.message())]
    Unavailable(ApiError),
    /// The caller may not publish to a topic.
    #[error("{}", .0.message())]
    Topic(ApiError),
    /// The caller may not use the group, or this node can't act as its coordinator.
    #[error(transparent)]
    Group(GroupError),
    /// The coordinator has refused the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The transactional id is empty or too long.
    #[error("the transactional id has {0} bytes; expected 1 to {ID_BYTES_MAX}")]
    InvalidId(usize),
    /// The timeout is out of range.
    #[error("the transaction timeout is {0} ms; expected 1 to {1}, which is kafka.transaction_max_timeout_ms")]
    InvalidTimeout(i32, u32),
}

/// Offsets that a producer commits in its transaction.
pub struct TransactionalOffsets {
    /// The group's id.
    pub group: String,
    /// The group's member that has consumed the records.
    pub by: Committer,
    /// The offsets.
    pub offsets: Vec<TopicOffset>,
    /// Whether this request also adds the group to the transaction (KIP-890). Older clients add it by a request of its
    /// own.
    pub adds: bool,
}

impl Session {
    /// Starts a new instance of a transactional producer. Fences earlier instances, and aborts their transaction. A
    /// running instance that only wants a new epoch passes its present id and epoch as `expected`.
    ///
    /// # Errors
    /// If this node isn't the id's coordinator, or `expected` is fenced.
    pub async fn init_transactional_producer(
        &self,
        id: &str,
        timeout_ms: i32,
        expected: Option<Producer>,
    ) -> Result<Producer, TransactionError> {
        let led = self.transaction_coordinator(id, Permission::TopicsPublish, false).await?;
        let limit_ms = self.cluster.config.kafka_limits.transaction_timeout_ms;
        let valid = u32::try_from(timeout_ms).ok().filter(|ms| (1..=limit_ms).contains(ms));
        let timeout_ms = valid.ok_or(TransactionError::InvalidTimeout(timeout_ms, limit_ms))?;
        led.check_id_limit(&self.caller, id)?;
        let fresh = fresh_producer_id();
        let init = match led.configured_ids_max() {
            Some(ids_max) => {
                TransactionCommand::InitWithLimit { id: id.to_owned(), timeout_ms, expected, fresh, ids_max }
            }
            None => TransactionCommand::Init { id: id.to_owned(), timeout_ms, expected, fresh },
        };
        producer_of(&self.after_ending(&led, id, init).await?)
    }

    /// Adds partitions to the producer's transaction, and begins one if there is none.
    ///
    /// # Errors
    /// If this node isn't the id's coordinator, or the producer is fenced.
    pub async fn add_to_transaction(
        &self,
        id: &str,
        producer: Producer,
        partitions: Vec<PartitionId>,
    ) -> Result<(), TransactionError> {
        let led = self.transaction_coordinator(id, Permission::TopicsPublish, false).await?;
        self.require_topics(&partitions).await?;
        let join = TransactionCommand::Join { id: id.to_owned(), producer, partitions, adds: true };
        self.after_ending(&led, id, join).await.map(drop)
    }

    /// Adds a group to the producer's transaction, so that it may commit the group's offsets.
    ///
    /// # Errors
    /// As [`Session::add_to_transaction`], or if the caller may not use the group.
    pub async fn add_group_to_transaction(
        &self,
        id: &str,
        producer: Producer,
        group: &str,
    ) -> Result<(), TransactionError> {
        let led = self.transaction_coordinator(id, Permission::TopicsPublish, false).await?;
        let allowed = self.require(&|needs| needs.on(Permission::SubscriptionsConsume, group)).await;
        allowed.map_err(|error| TransactionError::Group(GroupError::Api(error)))?;
        let partition =
            self.broker.kafka.coordinators.partition(group, self.deadline).await.map_err(TransactionError::Api)?;
        let join = TransactionCommand::Join { id: id.to_owned(), producer, partitions: vec![partition.id], adds: true };
        self.after_ending(&led, id, join).await.map(drop)
    }

    /// Confirms that batches for these partitions belong to the producer's transaction. With `adds`, adds the
    /// partitions to the transaction. Asks the coordinator, which may be another node, unless the transaction is open
    /// in all of the partitions already.
    ///
    /// # Errors
    /// If the coordinator doesn't answer, the producer is fenced, or a partition wasn't added.
    pub async fn join_transaction(
        &self,
        id: &str,
        producer: Producer,
        partitions: &[PartitionId],
        adds: bool,
    ) -> Result<InTransaction, TransactionError> {
        self.require_transactional_id(id, Permission::TopicsPublish, false).await?;
        if let Some(transaction) = self.open_in_all(id, producer, partitions) {
            return Ok(transaction);
        }
        self.require_topics(partitions).await?;
        self.join_at_coordinator(id, producer, partitions, adds).await
    }

    /// Commits or aborts the producer's transaction, and returns the producer id and epoch to use next. The decision is
    /// durable when this returns. The transaction's partitions have applied it too, unless one of them is slow.
    ///
    /// # Errors
    /// If this node isn't the id's coordinator, the producer is fenced, or the transaction has had another outcome.
    pub async fn end_transaction(
        &self,
        id: &str,
        producer: Producer,
        commit: bool,
        raises_epoch: bool,
    ) -> Result<Producer, TransactionError> {
        let led = self.transaction_coordinator(id, Permission::TopicsPublish, true).await?;
        let fresh = raises_epoch.then(fresh_producer_id);
        let end = TransactionCommand::End { id: id.to_owned(), producer, commit, fresh };
        let next = producer_of(&self.after_ending(&led, id, end).await?)?;
        led.await_ended(id, self.deadline.within(ENDING_WAIT)).await;
        Ok(next)
    }

    /// Stores offsets that take effect once the producer's transaction commits. Returns the result of each offset's own
    /// checks, and the result of storing the offsets that have passed them.
    ///
    /// # Errors
    /// If the caller may not use the id or the group, or this node isn't the group's coordinator.
    pub async fn commit_offsets_in_transaction(
        &self,
        id: &str,
        producer: Producer,
        TransactionalOffsets { group, by, offsets, adds }: TransactionalOffsets,
    ) -> Result<(Vec<Result<(), GroupError>>, Result<(), TransactionError>), TransactionError> {
        self.require_transactional_id(id, Permission::TopicsPublish, true).await?;
        let led = self.group_coordinator(&group).await.map_err(|error| TransactionError::Group(error.into()))?;
        let (offsets, checks) = self.check_offsets(offsets).await;
        if offsets.is_empty() {
            return Ok((checks, Ok(())));
        }
        let stored = async {
            led.check_caller_limit(&self.caller, |state| state.groups().growth(&group, &offsets))
                .map_err(Refusal::Group)?;
            let transaction = match led.look(|it| it.transactions().with_offsets().joined(id, producer).cloned()) {
                Some(transaction) => transaction,
                None => self.join_at_coordinator(id, producer, &[led.partition.id], adds).await?,
            };
            let commit = OffsetCommit { group, by, offsets };
            self.transact(&led, TransactionCommand::CommitOffsets { producer, transaction, commit }).await.map(drop)
        };
        Ok((checks, stored.await))
    }

    /// The producer's transaction, if it is open in this node's replicas of all these partitions. The answer may be
    /// outdated, but that is safe: a partition refuses the batches of a transaction that has just ended.
    fn open_in_all(&self, id: &str, producer: Producer, partitions: &[PartitionId]) -> Option<InTransaction> {
        let map = self.cluster.map.current();
        let mut all = partitions.iter().map(|partition| {
            let state = map.topic_by_id(partition.topic)?.partition(partition.index)?;
            let group = self.cluster.router.groups().get(state.group)?;
            group.look(|machine| machine.kafka_transactions().joined(id, producer).cloned())?
        });
        let first = all.next()??;
        all.all(|other| other.as_ref() == Some(&first)).then_some(first)
    }

    async fn join_at_coordinator(
        &self,
        id: &str,
        producer: Producer,
        partitions: &[PartitionId],
        adds: bool,
    ) -> Result<InTransaction, TransactionError> {
        let coordinators = &self.broker.kafka.coordinators;
        let until = self.deadline.within(ENDING_WAIT);
        let coordinator = coordinators.partition(id, self.deadline).await.map_err(TransactionError::Unavailable)?;
        loop {
            let join = TransactionCommand::Join { id: id.to_owned(), producer, partitions: partitions.to_vec(), adds };
            let reply =
                coordinators.propose_at(&coordinator, CoordinatorCommand::Transaction(join), self.deadline).await;
            match reply.and_then(transaction_reply).map_err(TransactionError::Unavailable)? {
                Ok(Outcome::Joined(transaction)) => return Ok(transaction),
                Ok(_) => return Err(TransactionError::Api(ApiError::unexpected_reply())),
                Err(Refusal::Concurrent) if !until.expired() => tokio::time::sleep(ENDING_POLL).await,
                Err(refusal) => return Err(refusal.into()),
            }
        }
    }

    /// Commits a command. If the id's last transaction is still ending, waits for that and tries once more.
    async fn after_ending(
        &self,
        led: &LedCoordinator,
        id: &str,
        command: TransactionCommand,
    ) -> Result<Outcome, TransactionError> {
        match self.transact(led, command.clone()).await {
            Err(TransactionError::Refused(Refusal::Concurrent)) => {}
            other => return other,
        }
        led.await_ended(id, self.deadline.within(ENDING_WAIT)).await;
        self.transact(led, command).await
    }

    async fn transact(&self, led: &LedCoordinator, command: TransactionCommand) -> Result<Outcome, TransactionError> {
        let reply = self.deadline.limit(led.transact(command)).await.unwrap_or_else(|_| Err(ApiError::expired()));
        Ok(reply.map_err(TransactionError::Api)??)
    }

    async fn transaction_coordinator(
        &self,
        id: &str,
        permission: Permission,
        exempt: bool,
    ) -> Result<Arc<LedCoordinator>, TransactionError> {
        self.require_transactional_id(id, permission, exempt).await?;
        self.broker.kafka.coordinators.local(id, self.deadline).await.map_err(TransactionError::Api)
    }

    /// Checks the length of a transactional id, and the caller's permission on it. An `exempt` request is served even
    /// when a quota is used up, because readers wait for the end of the transaction.
    async fn require_transactional_id(
        &self,
        id: &str,
        permission: Permission,
        exempt: bool,
    ) -> Result<(), TransactionError> {
        if !(1..=ID_BYTES_MAX).contains(&id.len()) {
            return Err(TransactionError::InvalidId(id.len()));
        }
        let entered = self.enter(Admission { exempt, ..Admission::default() }, &|needs| needs.on(permission, id)).await;
        entered.map(drop).map_err(TransactionError::Api)
    }

    async fn require_topics(&self, partitions: &[PartitionId]) -> Result<(), TransactionError> {
        let map = self.cluster.map.current();
        let topics = partitions.iter().filter_map(|partition| map.topic_by_id(partition.topic));
        let names: BTreeSet<&str> = topics.map(|topic| topic.name.as_str()).collect();
        let allowed = self.require(&|needs| names.iter().for_each(|it| needs.on(Permission::TopicsPublish, it))).await;
        allowed.map_err(TransactionError::Topic)
    }
}

fn producer_of(outcome: &Outcome) -> Result<Producer, TransactionError> {
    match outcome {
        Outcome::Producer(producer) => Ok(*producer),
        _ => Err(TransactionError::Api(ApiError::unexpected_reply())),
    }
}
