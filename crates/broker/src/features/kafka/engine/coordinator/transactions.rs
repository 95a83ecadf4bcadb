//! The work of a transaction coordinator's leader: it sends decisions to partitions, and aborts transactions that have
//! timed out (docs/design/kafka-logs.md). All its state is replicated, so a new leader continues where the last leader
//! stopped.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, FuturesUnordered, StreamExt};
use quorate_model::coordinator::transactions::{EXPIRY_MS, Phase, TransactionCommand, TransactionReply};
use quorate_model::coordinator::{Coordinator, CoordinatorCommand, CoordinatorReply};
use quorate_model::partition::kafka_transactions::TransactionEnd;
use quorate_model::{PartitionCommand, PartitionId, Reason};
use tokio::time::sleep;
use tracing::info;

use super::LedCoordinator;
use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::router::Routing;

/// How often timeouts are checked.
const TIMEOUT_PERIOD: Duration = Duration::from_millis(500);
/// The timeout of one command for another partition.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a transaction's commit or abort is sent again to the partitions that have failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The most partitions to which one transaction's commit or abort is being sent at once.
const ENDS_AT_ONCE: usize = 64;

/// Finishes decided transactions, and enforces timeouts, for as long as the leader's term lasts.
pub(super) async fn run(led: &Arc<LedCoordinator>) {
    tokio::join!(finish_decided(led), enforce_timeouts(led));
}

/// A random producer id.
pub(crate) fn fresh_producer_id() -> u64 {
    fastrand::u64(1..1 << 62)
}

/// Extracts the reply to a [`TransactionCommand`].
pub(crate) fn transaction_reply(reply: CoordinatorReply) -> Result<TransactionReply, ApiError> {
    match reply {
        CoordinatorReply::Transaction(reply) => Ok(reply),
        _ => Err(ApiError::unexpected_reply()),
    }
}

impl LedCoordinator {
    /// Commits a command in this partition.
    pub(crate) async fn transact(&self, command: TransactionCommand) -> Result<TransactionReply, ApiError> {
        transaction_reply(self.propose(CoordinatorCommand::Transaction(command)).await?)
    }

    /// Waits until an id has no transaction that is ending, or until the deadline.
    pub(crate) async fn await_ended(&self, id: &str, deadline: Deadline) {
        let is_ending =
            |it: &Coordinator| it.transactions().get(id).is_some_and(|it| matches!(it.phase, Phase::Ending(_)));
        let mut progress = self.group.progress();
        while self.look(is_ending) && matches!(deadline.limit(progress.changed()).await, Ok(Ok(()))) {}
    }
}

/// Starts [`finish`] for each transaction whose commit or abort has been decided.
async fn finish_decided(led: &LedCoordinator) {
    let mut progress = led.group.progress();
    let mut serials = BTreeSet::new();
    let mut finishing = FuturesUnordered::new();
    loop {
        let decided: Vec<_> = led.look(|coordinator| {
            let new = coordinator.transactions().ending().filter(|(_, it)| !serials.contains(&it.serial));
            new.filter_map(|(id, it)| match it.phase {
                Phase::Ending(decision) => Some((id.to_owned(), decision.end, Vec::from_iter(it.partitions.clone()))),
                _ => None,
            })
            .collect()
        });
        for (id, end, partitions) in decided {
            serials.insert(end.serial);
            finishing.push(finish(led, id, end, partitions));
        }
        tokio::select! {
            biased;
            Some(serial) = finishing.next() => {
                serials.remove(&serial);
            }
            Ok(()) = progress.changed() => {}
            else => std::future::pending().await,
        }
    }
}

/// Sends a transaction's commit or abort to its partitions until each has applied it. Then records that the transaction
/// is finished, and returns its serial number.
async fn finish(led: &LedCoordinator, id: String, end: TransactionEnd, mut partitions: Vec<PartitionId>) -> u64 {
    loop {
        let sent = stream::iter(partitions).map(|partition| async move {
            let is_coordinator = partition.topic == led.partition.id.topic;
            let result = send_end(&led.cluster, partition, is_coordinator, end).await;
            report(format_args!("the transactions of {partition}"), &result);
            result.is_err().then_some(partition)
        });
        let failed: Vec<Option<PartitionId>> = sent.buffer_unordered(ENDS_AT_ONCE).collect().await;
        partitions = failed.into_iter().flatten().collect();
        let finished = TransactionCommand::Finished { id: id.clone(), serial: end.serial };
        if partitions.is_empty() && led.transact(finished).await.is_ok() {
            return end.serial;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Commits the end of a transaction in a partition. Succeeds if the topic was deleted.
pub(crate) async fn send_end(
    cluster: &Cluster,
    partition: PartitionId,
    is_coordinator: bool,
    end: TransactionEnd,
) -> Result<(), ApiError> {
    let partition = match cluster.partition(partition.topic, partition.index).await {
        Err(error) if matches!(error.reason(), Reason::TopicNotFound | Reason::PartitionNotFound) => return Ok(()),
        found => found?,
    };
    if is_coordinator {
        return send(cluster, &partition, TransactionCommand::EndOffsets(end)).await.map(drop);
    }
    let command = PartitionCommand::EndKafkaTransaction(end).encode();
    let deadline = Deadline::after(SEND_TIMEOUT);
    let executed = cluster.router.execute(partition.target(), command, Routing::Forward, deadline).await;
    // Only a partition that is being imported refuses the command, and no transaction is open there.
    executed.map(drop).map_err(|error| cluster.route_error(error, &partition, Routing::Forward))
}

/// Commits a command in a partition of the groups topic, wherever that is led.
pub(crate) async fn send(
    cluster: &Cluster,
    partition: &Partition,
    command: TransactionCommand,
) -> Result<TransactionReply, ApiError> {
    let command = CoordinatorCommand::Transaction(command);
    let deadline = Deadline::after(SEND_TIMEOUT);
    transaction_reply(super::propose_at(cluster, partition, command, deadline).await?)
}

/// Aborts transactions that have timed out, and forgets idle ids. A failure is retried in the next period.
async fn enforce_timeouts(led: &LedCoordinator) {
    loop {
        sleep(TIMEOUT_PERIOD).await;
        let now_ms = led.cluster.env.wall_clock_ms();
        let (timed_out, has_expired) = led.look(|coordinator| {
            let ids = coordinator.transactions();
            let timed_out = ids.iter().filter(|(_, it)| it.has_timed_out(now_ms));
            let timed_out: Vec<_> = timed_out.map(|(id, it)| (id.to_owned(), it.serial)).collect();
            (timed_out, ids.iter().any(|(_, it)| it.is_idle_for(EXPIRY_MS, now_ms)))
        });
        let mut commands = Vec::new();
        for (id, serial) in timed_out {
            info!(transactional_id = ?id, "aborting a Kafka transaction that has timed out");
            commands.push(TransactionCommand::TimeOut { id, serial, fresh: fresh_producer_id() });
        }
        // Only the expiry needs a certain clock. An early abort loses nothing that was committed, but an early expiry
        // would stop idle producers.
        if has_expired && !led.cluster.env.is_time_uncertain() {
            commands.push(TransactionCommand::Expire);
        }
        join_all(commands.into_iter().map(|command| led.transact(command))).await;
    }
}
