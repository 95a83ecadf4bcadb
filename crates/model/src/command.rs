//! The commands that are proposed to a Raft group. The first byte of each is its [`Tag`], which determines its layout
//! and feature level. Partition commands have tags below 128, metadata commands have the others.

mod decode;
mod encode;
mod meta;
mod variants;

use std::ops::Range;

use bytes::Bytes;

pub use self::meta::MetaCommand;
use crate::codec::CodecError;
use crate::ids::{Offset, SubscriptionId};
use crate::level::Tag;
use crate::partition::block::Block;
use crate::partition::commit::GroupCommit;
use crate::partition::import::{ImportStep, ImportedBatch};
use crate::partition::rewrite::{CleanupStep, RewriteKindStep};
use crate::partition::subscription::{Accounting, Settlement, Snapshot, Unmatched};
use crate::partition::trace::Notes;
use crate::partition::{KafkaAppend, MergedAppend, RouteTransaction, Transaction};

const TAG_APPEND: u8 = Tag::Append as u8;
const TAG_TRIM_TO: u8 = Tag::TrimTo as u8;
const TAG_CLOSE_SEGMENT: u8 = Tag::CloseSegment as u8;
const TAG_BEGIN_SUBSCRIPTION: u8 = Tag::BeginSubscription as u8;
const TAG_BEGIN_SUBSCRIPTION_COUNTING: u8 = Tag::BeginSubscriptionCounting as u8;
const TAG_END_SUBSCRIPTION: u8 = Tag::EndSubscription as u8;
const TAG_SETTLE: u8 = Tag::Settle as u8;
const TAG_DEAD_LETTERS_SENT: u8 = Tag::DeadLettersSent as u8;
const TAG_SEEK: u8 = Tag::Seek as u8;
const TAG_REWIND: u8 = Tag::Rewind as u8;
const TAG_RELEASE: u8 = Tag::Release as u8;
const TAG_DELETE: u8 = Tag::Delete as u8;
const TAG_DELETE_TRACKED: u8 = Tag::DeleteTracked as u8;
const TAG_RESTORE: u8 = Tag::Restore as u8;
const TAG_RESTORE_WITH_SKIPS: u8 = Tag::RestoreWithSkips as u8;
const TAG_TRANSACT: u8 = Tag::Transact as u8;
const TAG_OUTBOX_ENTRIES_SENT: u8 = Tag::OutboxEntriesSent as u8;
const TAG_GROUP_COMMIT: u8 = Tag::GroupCommit as u8;
const TAG_APPEND_OUTBOX_BATCH: u8 = Tag::AppendOutboxBatch as u8;
const TAG_APPEND_LETTERS: u8 = Tag::AppendLetters as u8;
const TAG_CONDITIONAL_COMMIT: u8 = Tag::ConditionalCommit as u8;
const TAG_SETTLE_NOTED: u8 = Tag::SettleNoted as u8;
const TAG_COORDINATE: u8 = Tag::Coordinate as u8;
const TAG_COORDINATE_WITH_LIMIT: u8 = Tag::CoordinateWithLimit as u8;
const TAG_REDRIVE: u8 = Tag::Redrive as u8;
const TAG_ACCOUNT: u8 = Tag::Account as u8;
const TAG_TRANSACT_ROUTE: u8 = Tag::TransactRoute as u8;
const TAG_IMPORT_BATCH: u8 = Tag::ImportBatch as u8;
const TAG_IMPORT_STEP: u8 = Tag::ImportStep as u8;
const TAG_IMPORT_GAP_STEP: u8 = Tag::ImportGapStep as u8;
const TAG_CLEANUP: u8 = Tag::Cleanup as u8;
const TAG_JOBS: u8 = Tag::Jobs as u8;
const TAG_REWRITE_KIND: u8 = Tag::RewriteKind as u8;
const TAG_TRACK_STAGED: u8 = Tag::TrackStaged as u8;
const TAG_ENDS: u8 = Tag::Ends as u8;
const TAG_BEGIN_RECORDED: u8 = Tag::BeginRecorded as u8;
const TAG_IMPORT_JOBS: u8 = Tag::ImportJobs as u8;
const TAG_SKIP_UNMATCHED: u8 = Tag::SkipUnmatched as u8;
const TAG_EXPIRE_PRODUCERS: u8 = Tag::ExpireProducers as u8;
const TAG_ACCOUNT_OUTCOMES: u8 = Tag::AccountOutcomes as u8;
const TAG_SCHEDULES: u8 = Tag::Schedules as u8;
const TAG_SCHEDULES_WITH_DETAILS: u8 = Tag::SchedulesWithDetails as u8;
const TAG_IMPORT_SCHEDULE_DETAILS: u8 = Tag::ImportScheduleDetails as u8;
const TAG_APPEND_SCOPED: u8 = Tag::AppendScoped as u8;
const TAG_WINDOWED_COMMIT: u8 = Tag::WindowedCommit as u8;
const TAG_COMMIT_WITH_OUTPUTS: u8 = Tag::CommitWithOutputs as u8;
const TAG_APPEND_MERGED: u8 = Tag::AppendMerged as u8;
const TAG_WITH_PUBLISHERS: u8 = Tag::WithPublishers as u8;
const TAG_APPEND_KAFKA: u8 = Tag::AppendKafka as u8;
const TAG_APPEND_KAFKA_IN_TRANSACTION: u8 = Tag::AppendKafkaInTransaction as u8;
const TAG_END_KAFKA_TRANSACTION: u8 = Tag::EndKafkaTransaction as u8;
/// The lowest tag of a metadata command, in every version.
const TAGS_META: u8 = 128;

/// Bytes in front of the batch in an encoded [`PartitionCommand::Append`].
pub const APPEND_PREFIX_BYTES: usize = 9;
/// Bytes of an encoded [`PartitionCommand::BeginSubscription`] or [`PartitionCommand::DeadLettersSent`]: a tag and two
/// numbers.
const TWO_NUMBERS_BYTES: usize = 17;
/// Bytes in front of the batch in an encoded [`PartitionCommand::ImportBatch`].
const FOUR_NUMBERS_BYTES: usize = 33;

/// Any command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// For a partition's group.
    Partition(PartitionCommand),
    /// For the metadata group.
    Meta(MetaCommand),
}

/// A command for a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartitionCommand {
    /// Append a record batch.
    Append {
        /// The leader's wall clock when it proposed the command.
        time_ms: u64,
        /// The batch, already validated by the node that received it.
        batch: Bytes,
    },
    /// Append a client's batch that has a producer id. The id is tracked per scope, apart from the broker's own ids.
    AppendScoped {
        /// The leader's wall clock when it proposed the command.
        time_ms: u64,
        /// A hash of the caller's name; 0 for an anonymous caller.
        scope: u64,
        /// The batch, already validated by the node that received it.
        batch: Bytes,
    },
    /// Append the small batches of several producers as one, if each is next in its producer's sequence.
    AppendMerged(MergedAppend),
    /// Append the batch of a Kafka producer, under Kafka's rules for sequences.
    AppendKafka(KafkaAppend),
    /// Commit or abort a Kafka transaction's records in this partition, and refuse its later batches.
    EndKafkaTransaction(crate::partition::kafka_transactions::TransactionEnd),
    /// Remove the log segments that end at or before `offset`. On every replica, the log start moves to the end of the
    /// last one removed. Does nothing if there is no such segment.
    TrimTo {
        /// Records from here on are kept.
        offset: Offset,
    },
    /// Close the open log segment. Every replica keeps a checkpoint at this boundary, so that the log can be trimmed
    /// here later. Does nothing if the open segment is empty.
    CloseSegment,
    /// Start a subscription in this partition. Does nothing if it has already started.
    BeginSubscription {
        /// The subscription.
        subscription: SubscriptionId,
        /// Records from here on are delivered.
        start: Offset,
        /// Whether records that retention has already removed from `start` on count as lost.
        counts_removed: bool,
    },
    /// Like [`PartitionCommand::BeginSubscription`], in a queue or in a queue's dead-letter topic.
    BeginRecorded(crate::partition::jobs::BeginRecorded),
    /// Drop the state of a deleted subscription. Does nothing if there is none.
    EndSubscription {
        /// The subscription.
        subscription: SubscriptionId,
    },
    /// Record a subscription's acks, failed attempts and dead letters.
    Settle(Settlement),
    /// A settlement with delivery times for message traces. The times stay in the log. The state machine reads only
    /// which messages were handled.
    SettleNoted(Settlement, Notes),
    /// Drop a subscription's pending dead letters that are committed to the dead-letter topic.
    DeadLettersSent {
        /// The subscription.
        subscription: SubscriptionId,
        /// Number of the first unpublished dead letter.
        next: u32,
    },
    /// Seek a subscription and start a new generation. Messages before `to` become settled, all others unsettled. Does
    /// nothing if the subscription's last seek had the same request id.
    Seek {
        /// The subscription.
        subscription: SubscriptionId,
        /// Request id, to deduplicate retries.
        request: u64,
        /// Records from here on are delivered.
        to: Offset,
    },
    /// Like [`PartitionCommand::Seek`], but the older messages that the subscription owes stay unsettled.
    Rewind(crate::partition::subscription::Rewind),
    /// Release the delayed messages that are due at `time_ms`. Delayed messages appended later become due after that
    /// time.
    Release {
        /// The leader's wall-clock time.
        time_ms: u64,
    },
    /// Seek a subscription to a snapshot, as far as the log is retained. Otherwise like [`PartitionCommand::Seek`].
    Restore {
        /// The subscription.
        subscription: SubscriptionId,
        /// Request id, to deduplicate retries.
        request: u64,
        /// A snapshot of this subscription, or of another one on the same topic.
        snapshot: Snapshot,
    },
    /// Delete messages, which hides them from all readers. Offsets outside the log are ignored.
    Delete {
        /// The offsets to delete.
        ranges: Vec<Range<Offset>>,
    },
    /// Like [`PartitionCommand::Delete`]. From then on, the partition remembers which messages were deleted even after
    /// retention has trimmed their offsets.
    DeleteTracked {
        /// The offsets to delete. A partition that is being imported accepts the command only if this is empty.
        ranges: Vec<Range<Offset>>,
    },
    /// Commit a transaction of a route.
    Transact(Transaction),
    /// Commit a route's transaction that has large copies or failed messages.
    TransactRoute(RouteTransaction),
    /// Deliver dead-lettered messages again, to one subscription.
    Redrive(crate::partition::subscription::Redrive),
    /// Count a subscription's filtered, failed or lost messages.
    Account(Accounting),
    /// Change consumer groups or transactional ids, in a partition of their system topic.
    Coordinate(crate::coordinator::CoordinatorEntry),
    /// Drop outbox entries that were committed at their destination, or whose destination is deleted.
    OutboxEntriesSent {
        /// The numbers of the outbox entries.
        numbers: Vec<u64>,
    },
    /// Commit several client requests in one log entry: transactions, half messages and their decisions, appends to
    /// streams, and messages with a deduplication id.
    GroupCommit(GroupCommit),
    /// Append outbox entries of another partition, merged into one batch. Rejected as fenced if any of them was
    /// appended before.
    AppendOutboxBatch {
        /// The leader's wall clock when it proposed the command.
        time_ms: u64,
        /// The producer epoch of the first outbox entry. The merged batch carries that of the last.
        first_epoch: u64,
        /// The merged batch.
        batch: Bytes,
    },
    /// Append consecutive dead letters. It has the effect of `AppendOutboxBatch`, but may use the disk's reserve.
    AppendLetters {
        /// The leader's wall clock when it proposed the command.
        time_ms: u64,
        /// The number of the first letter. The batch carries that of the last as its producer epoch.
        first_epoch: u64,
        /// The letters.
        batch: Bytes,
    },
    /// Append a batch of another cluster at the offset that it has there.
    ImportBatch(ImportedBatch),
    /// A step of an import other than appending a batch.
    ImportStep(ImportStep),
    /// A step of a rewrite, or a trim of settled messages.
    Cleanup(CleanupStep),
    /// Settle messages that the filters of several subscriptions don't match.
    SkipUnmatched(Unmatched),
    /// Forget the producers of clients that haven't appended since an earlier command of this kind, if that command is
    /// at least `idle_ms` old.
    ExpireProducers {
        /// The leader's wall-clock time.
        time_ms: u64,
        /// The least time for which a forgotten producer has been idle.
        idle_ms: u64,
    },
    /// Append occurrences of schedules, and change their progress.
    Schedules(crate::partition::schedules::ScheduleStep),
}

impl Command {
    /// Encodes the command for the Raft log.
    pub fn encode(&self) -> Bytes {
        match self {
            Command::Partition(command) => command.encode(),
            Command::Meta(command) => command.encode(),
        }
    }

    /// Reads a command of either kind, by its tag.
    pub fn decode(bytes: &Bytes) -> Result<Command, CodecError> {
        match bytes.first() {
            Some(&tag) if tag >= TAGS_META => MetaCommand::decode(bytes).map(Command::Meta),
            _ => PartitionCommand::decode(bytes).map(Command::Partition),
        }
    }
}

impl PartitionCommand {
    /// Whether an encoded command adds messages.
    pub fn is_append(encoded: &[u8]) -> bool {
        matches!(
            encoded.first(),
            Some(
                &(TAG_APPEND
                    | TAG_APPEND_SCOPED
                    | TAG_APPEND_MERGED
                    | TAG_APPEND_KAFKA
                    | TAG_APPEND_KAFKA_IN_TRANSACTION
                    | TAG_WITH_PUBLISHERS
                    | TAG_TRANSACT
                    | TAG_TRANSACT_ROUTE
                    | TAG_GROUP_COMMIT
                    | TAG_CONDITIONAL_COMMIT
                    | TAG_WINDOWED_COMMIT
                    | TAG_COMMIT_WITH_OUTPUTS
                    | TAG_APPEND_OUTBOX_BATCH
                    | TAG_APPEND_LETTERS
                    | TAG_SCHEDULES
                    | TAG_SCHEDULES_WITH_DETAILS
                    | TAG_IMPORT_BATCH)
            )
        )
    }

    /// Whether an encoded command must be refused if its topic is a queue that has reached its size limit. That is so
    /// if the command adds messages to its own partition, acknowledges none, and isn't an import.
    pub fn fills_queue(encoded: &Bytes) -> bool {
        Self::is_append(encoded)
            && match Self::decode(encoded) {
                Ok(Self::GroupCommit(commit)) => commit.here.is_some() && commit.acknowledged.is_empty(),
                Ok(Self::ImportBatch(_)) | Err(_) => false,
                Ok(command) => command.into_batch().is_some(),
            }
    }

    /// Whether an encoded command may be a step of a rewrite.
    pub fn is_cleanup(encoded: &[u8]) -> bool {
        matches!(encoded.first(), Some(&(TAG_CLEANUP | TAG_REWRITE_KIND)))
    }

    /// Whether an encoded command deletes individual messages.
    pub fn is_deletion(encoded: &[u8]) -> bool {
        matches!(encoded.first(), Some(&(TAG_DELETE | TAG_DELETE_TRACKED)))
    }

    /// The block of rewritten records that the command holds, if it has one.
    pub fn into_block(self) -> Option<Block> {
        match self {
            Self::Cleanup(
                CleanupStep::Copy { block, .. } | CleanupStep::Kind(RewriteKindStep::Replace { block, .. }),
            )
            | Self::ImportStep(ImportStep::Block { block, .. }) => Some(block),
            _ => None,
        }
    }

    /// The record batch that the command appends to its own partition, if it has one.
    pub fn into_batch(self) -> Option<Bytes> {
        match self {
            PartitionCommand::Append { batch, .. }
            | PartitionCommand::AppendScoped { batch, .. }
            | PartitionCommand::AppendLetters { batch, .. }
            | PartitionCommand::AppendOutboxBatch { batch, .. } => Some(batch),
            PartitionCommand::AppendMerged(merged) => Some(merged.batch),
            PartitionCommand::AppendKafka(append) => Some(append.batch),
            PartitionCommand::GroupCommit(commit) => commit.here.map(|batch| batch.0),
            PartitionCommand::Schedules(step) => step.batch.map(|batch| batch.0),
            PartitionCommand::ImportBatch(imported) => Some(imported.batch),
            PartitionCommand::ImportStep(ImportStep::Placeholders { batch, .. }) => Some(batch.0),
            _ => None,
        }
    }

    /// When the command's batch was first appended, by the clock of that leader.
    pub fn appended_ms(&self) -> Option<u64> {
        match self {
            PartitionCommand::Append { time_ms, .. }
            | PartitionCommand::AppendScoped { time_ms, .. }
            | PartitionCommand::AppendLetters { time_ms, .. }
            | PartitionCommand::AppendOutboxBatch { time_ms, .. } => Some(*time_ms),
            PartitionCommand::AppendMerged(merged) => Some(merged.time_ms),
            PartitionCommand::AppendKafka(append) => Some(append.time_ms),
            PartitionCommand::GroupCommit(commit) => Some(commit.time_ms),
            PartitionCommand::Schedules(step) => Some(step.time_ms),
            PartitionCommand::ImportBatch(imported) => Some(imported.appended_ms),
            _ => None,
        }
    }

    /// Replaces the timestamp of an encoded append, which copies it. The leader's clock is authoritative, but another
    /// node may have encoded the command.
    #[must_use]
    pub fn proposed_at(encoded: Bytes, time_ms: u64) -> Bytes {
        match PartitionCommand::decode(&encoded) {
            Ok(PartitionCommand::Append { batch, .. }) => PartitionCommand::Append { time_ms, batch }.encode(),
            Ok(PartitionCommand::AppendScoped { scope, batch, .. }) => {
                PartitionCommand::AppendScoped { time_ms, scope, batch }.encode()
            }
            Ok(PartitionCommand::AppendOutboxBatch { first_epoch, batch, .. }) => {
                PartitionCommand::AppendOutboxBatch { time_ms, first_epoch, batch }.encode()
            }
            Ok(PartitionCommand::AppendLetters { first_epoch, batch, .. }) => {
                PartitionCommand::AppendLetters { time_ms, first_epoch, batch }.encode()
            }
            Ok(PartitionCommand::AppendMerged(merged)) => {
                PartitionCommand::AppendMerged(MergedAppend { time_ms, ..merged }).encode()
            }
            Ok(PartitionCommand::AppendKafka(append)) => {
                PartitionCommand::AppendKafka(KafkaAppend { time_ms, ..append }).encode()
            }
            // Other commands aren't restamped. An undecodable one is rejected when it is applied.
            _ => encoded,
        }
    }
}
