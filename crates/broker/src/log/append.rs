//! The single append path, for clients and for the broker itself.

pub(crate) mod merged;
mod pipelined;

use std::time::Duration;

use bytes::Bytes;
use quorate_model::partition::kafka_transactions::InTransaction;
use quorate_model::partition::{KafkaAppend, MergedAppend, MergedPart, OutboxBatch};
use quorate_model::{
    AppendRejected, Appended, BatchError, BatchHeader, PartitionCommand, PartitionId, Reason, RecordBatch, Reply,
};
use tokio::time::Instant;

use crate::log::rules::checked::Checked;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::metrics::spans::Spans;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::router::{RouteError, Routing};

/// A batch to append to a partition. It holds the bytes only once, in the encoded command.
///
/// Each constructor takes messages that have passed the topic's rules, so a write path can't leave those out.
pub(crate) struct Append {
    command: Bytes,
    header: BatchHeader,
    /// Set for a client's batch, and `None` if the broker itself publishes the batch.
    client: Option<ClientAppend>,
}

/// Data for the metrics and traces of a client's batch.
struct ClientAppend {
    bytes: usize,
    arrived: Instant,
    spans: Spans,
}

/// What an append does when it finds no leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnElection {
    /// The append waits for the election to end, unless its caller has asked for direct routing. Later appends can
    /// overtake it meanwhile.
    Wait,
    /// The append fails. In return, appends enter the log in the order in which they are first polled.
    Fail,
}

impl Append {
    /// A batch that a client publishes. With a `scope`, which stands for the caller, the batch's producer id is tracked
    /// separately from equal ids of the broker and of other callers.
    pub(crate) fn of_client(
        partition: &Partition,
        batch: &Checked<RecordBatch>,
        scope: Option<u64>,
        time_ms: u64,
        arrived: Instant,
    ) -> Self {
        let bytes = batch.bytes().clone();
        let command = match scope.filter(|_| batch.header().producer.is_some()) {
            Some(scope) => PartitionCommand::AppendScoped { time_ms, scope, batch: bytes },
            None => PartitionCommand::Append { time_ms, batch: bytes },
        };
        Self::measured(partition, batch, &command, arrived)
    }

    /// The batch of a Kafka producer. Equal producer ids with different values of `scope` are tracked separately.
    pub(crate) fn of_kafka(
        partition: &Partition,
        batch: &Checked<RecordBatch>,
        scope: u64,
        transaction: Option<InTransaction>,
        time_ms: u64,
        arrived: Instant,
    ) -> Self {
        let append = KafkaAppend { time_ms, scope, transaction, batch: batch.bytes().clone() };
        Self::measured(partition, batch, &PartitionCommand::AppendKafka(append), arrived)
    }

    /// One batch that was merged from those of several producers. `parts` says which records belong to which producer.
    fn of_producers(
        partition: &Partition,
        batch: &Checked<RecordBatch>,
        parts: Vec<MergedPart>,
        time_ms: u64,
        arrived: Instant,
    ) -> Self {
        let merged = MergedAppend { time_ms, parts, batch: batch.bytes().clone() };
        Self::measured(partition, batch, &PartitionCommand::AppendMerged(merged), arrived)
    }

    fn measured(partition: &Partition, batch: &RecordBatch, command: &PartitionCommand, arrived: Instant) -> Self {
        let spans = Spans::store(&partition.topic, partition.id, batch);
        let client = Some(ClientAppend { bytes: batch.len_bytes(), arrived, spans });
        Self { client, ..Self::of_command(command, *batch.header()) }
    }

    /// A batch that the broker publishes: a dead letter, an audit event, or the question about an undecided half
    /// message.
    pub(crate) fn of_broker(batch: &Checked<RecordBatch>, time_ms: u64) -> Self {
        Self::of_command(&PartitionCommand::Append { time_ms, batch: batch.bytes().clone() }, *batch.header())
    }

    /// Consecutive dead letters, of which the first has the number `first`.
    pub(crate) fn of_letters(batch: &Checked<RecordBatch>, first: u32, time_ms: u64) -> Self {
        let letters =
            PartitionCommand::AppendLetters { time_ms, first_epoch: first.into(), batch: batch.bytes().clone() };
        Self::of_command(&letters, *batch.header())
    }

    /// Entries of the outbox of the partition `primary`. Their messages passed the rules before their transaction
    /// committed, and can't be refused any more.
    pub(crate) fn of_outbox(entries: &OutboxBatch, primary: PartitionId, time_ms: u64) -> Result<Self, BatchError> {
        let (command, header) = entries.command(primary, time_ms)?;
        Ok(Self::of_command(&command, header))
    }

    fn of_command(command: &PartitionCommand, header: BatchHeader) -> Self {
        Self { command: command.encode(), header, client: None }
    }
}

impl Cluster {
    /// Appends a batch, and returns the partition's answer once it is on disk on a quorum.
    pub(crate) async fn append(
        &self,
        partition: &Partition,
        Append { command, header, client }: Append,
        routing: Routing,
        on_election: OnElection,
        deadline: Deadline,
    ) -> Result<Result<Appended, AppendRejected>, ApiError> {
        let reply = match on_election {
            OnElection::Wait => self.router.execute(partition.target(), command, routing, deadline).await,
            OnElection::Fail => {
                let committed = async {
                    let pending = self.router.submit(partition.target(), command, routing, deadline).await?;
                    self.router.outcome(partition.group, pending).await
                };
                // Boxed, because this future is twice as large as that of the other branch, and would enlarge every
                // append. The allocation is cheap, because this branch runs only once for many merged publishes.
                Box::pin(deadline.limit(committed)).await.map_err(|_| commit_unknown(partition))?
            }
        };
        self.finish_append(partition, reply, header, client, routing)
    }

    /// Converts the partition's reply to an append into its result, and counts a stored batch in the metrics.
    fn finish_append(
        &self,
        partition: &Partition,
        reply: Result<Reply, RouteError>,
        header: BatchHeader,
        client: Option<ClientAppend>,
        routing: Routing,
    ) -> Result<Result<Appended, AppendRejected>, ApiError> {
        let answer = append_reply(reply.map_err(|error| self.route_error(error, partition, routing))?)?;
        if let Ok(appended) = answer {
            if let Some(ClientAppend { bytes, arrived, spans }) = client {
                spans.stored();
                self.metrics.appended(bytes, arrived.elapsed());
            }
            // A duplicate was counted by the attempt that appended it.
            if !appended.duplicate {
                self.metrics.topic_in(partition.topic.as_str(), &header);
            }
        }
        Ok(answer)
    }

    /// Appends a batch that the broker itself publishes. It is forwarded if another node leads the partition.
    pub(crate) async fn append_own(
        &self,
        partition: &Partition,
        append: Append,
        timeout: Duration,
    ) -> Result<Result<Appended, AppendRejected>, ApiError> {
        self.append(partition, append, Routing::Forward, OnElection::Wait, Deadline::after(timeout)).await
    }
}

/// The error of an append whose deadline has passed.
fn commit_unknown(partition: &Partition) -> ApiError {
    ApiError::new(Reason::CommitUnknown, format!("{}: no quorum answered in time", partition.label()))
}

/// Extracts the partition's answer to an append from its reply.
pub(crate) fn append_reply(reply: Reply) -> Result<Result<Appended, AppendRejected>, ApiError> {
    match reply {
        Reply::Partition(answer) => Ok(answer),
        Reply::Meta(_)
        | Reply::LogStart(_)
        | Reply::Subscription(_)
        | Reply::Released(_)
        | Reply::Deleted(_)
        | Reply::Transacted(_)
        | Reply::GroupCommitted(_)
        | Reply::CleanedUp(_)
        | Reply::Coordinated(_)
        | Reply::Seeked(_) => Err(ApiError::internal("unexpected reply from the partition; this is a bug")),
        Reply::Refused(why) => Err(ApiError::internal(format!("the partition can't read the command: {why}"))),
    }
}
