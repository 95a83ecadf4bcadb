//! The commands that are proposed to a Raft group. The first byte of each is its [`Tag`], which determines its layout
//! and feature level. Partition commands have tags below 128, metadata commands have the others.

mod decode;
mod meta;
mod variants;

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

pub use self::meta::MetaCommand;
use crate::batch::RecordBatch;
use crate::codec::{self, CodecError};
use crate::ids::{Offset, PartitionId, SubscriptionId};
use crate::level::Tag;
use crate::partition::commit::GroupCommit;
use crate::partition::import::{ImportStep, ImportedBatch};
use crate::partition::subscription::{Accounting, Settlement, Snapshot};
use crate::partition::trace::Notes;
use crate::partition::{MergedAppend, Payload, RouteTransaction, Transaction};

const TAG_APPEND: u8 = Tag::Append as u8;
const TAG_TRIM_TO: u8 = Tag::TrimTo as u8;
const TAG_CLOSE_SEGMENT: u8 = Tag::CloseSegment as u8;
const TAG_BEGIN_SUBSCRIPTION: u8 = Tag::BeginSubscription as u8;
const TAG_BEGIN_SUBSCRIPTION_COUNTING: u8 = Tag::BeginSubscriptionCounting as u8;
const TAG_END_SUBSCRIPTION: u8 = Tag::EndSubscription as u8;
const TAG_SETTLE: u8 = Tag::Settle as u8;
const TAG_DEAD_LETTERS_SENT: u8 = Tag::DeadLettersSent as u8;
const TAG_SEEK: u8 = Tag::Seek as u8;
const TAG_RELEASE: u8 = Tag::Release as u8;
const TAG_DELETE: u8 = Tag::Delete as u8;
const TAG_RESTORE: u8 = Tag::Restore as u8;
const TAG_TRANSACT: u8 = Tag::Transact as u8;
const TAG_OUTBOX_ENTRIES_SENT: u8 = Tag::OutboxEntriesSent as u8;
const TAG_GROUP_COMMIT: u8 = Tag::GroupCommit as u8;
const TAG_APPEND_OUTBOX_BATCH: u8 = Tag::AppendOutboxBatch as u8;
const TAG_CONDITIONAL_COMMIT: u8 = Tag::ConditionalCommit as u8;
const TAG_SETTLE_NOTED: u8 = Tag::SettleNoted as u8;
const TAG_REDRIVE: u8 = Tag::Redrive as u8;
const TAG_ACCOUNT: u8 = Tag::Account as u8;
const TAG_TRANSACT_ROUTE: u8 = Tag::TransactRoute as u8;
const TAG_IMPORT_BATCH: u8 = Tag::ImportBatch as u8;
const TAG_IMPORT_STEP: u8 = Tag::ImportStep as u8;
const TAG_APPEND_SCOPED: u8 = Tag::AppendScoped as u8;
const TAG_WINDOWED_COMMIT: u8 = Tag::WindowedCommit as u8;
const TAG_COMMIT_WITH_OUTPUTS: u8 = Tag::CommitWithOutputs as u8;
const TAG_APPEND_MERGED: u8 = Tag::AppendMerged as u8;
const TAG_WITH_PUBLISHERS: u8 = Tag::WithPublishers as u8;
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
    /// Needs [`OWNERS_LEVEL`](crate::level::OWNERS_LEVEL).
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
        /// Whether records that retention has already removed from `start` on count as lost. Needs
        /// [`REMOVED_COUNTED_LEVEL`](crate::level::REMOVED_COUNTED_LEVEL).
        counts_removed: bool,
    },
    /// Drop the state of a deleted subscription. Does nothing if there is none.
    EndSubscription {
        /// The subscription.
        subscription: SubscriptionId,
    },
    /// Record a subscription's acks, failed attempts and dead letters.
    Settle(Settlement),
    /// A settlement with delivery times for message traces. The times stay in the log and never enter the state
    /// machine.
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
    /// Commit a transaction of a route. Needs [`TRANSACTIONS_LEVEL`](crate::level::TRANSACTIONS_LEVEL).
    Transact(Transaction),
    /// Commit a route's transaction that has large copies or failed messages.
    TransactRoute(RouteTransaction),
    /// Deliver dead-lettered messages again, to one subscription.
    Redrive(crate::partition::subscription::Redrive),
    /// Count a subscription's filtered, failed or lost messages.
    Account(Accounting),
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
    /// Append a batch of another cluster at the offset that it has there.
    ImportBatch(ImportedBatch),
    /// Any other step of an import.
    ImportStep(ImportStep),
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
    /// Encodes the command for the Raft log.
    pub fn encode(&self) -> Bytes {
        let encoded = self.encode_plain();
        if self.names_publishers() { [&[TAG_WITH_PUBLISHERS], &encoded[..]].concat().into() } else { encoded }
    }

    /// Whether an older replica would misread one of the command's batches, and must stop at the command instead.
    fn names_publishers(&self) -> bool {
        let any =
            |batches: &[(PartitionId, Payload)]| batches.iter().any(|(_, it)| RecordBatch::names_publishers(&it.0));
        match self {
            Self::Append { batch, .. }
            | Self::AppendOutboxBatch { batch, .. }
            | Self::ImportBatch(ImportedBatch { batch, .. }) => RecordBatch::names_publishers(batch),
            Self::Transact(transaction) => any(&transaction.batches),
            Self::GroupCommit(commit) => {
                commit.here.iter().any(|here| RecordBatch::names_publishers(&here.0))
                    || any(&commit.elsewhere)
                    || commit.held.iter().any(|(_, held)| any(&held.batches))
            }
            // The other commands with batches have tags of the same feature level.
            _ => false,
        }
    }

    fn encode_plain(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            PartitionCommand::AppendMerged(merged) => merged.encode(TAG_APPEND_MERGED, &mut out),
            PartitionCommand::Append { time_ms, batch } => {
                out.reserve(APPEND_PREFIX_BYTES + batch.len());
                out.put_u8(TAG_APPEND);
                out.put_u64_le(*time_ms);
                out.put_slice(batch);
            }
            PartitionCommand::AppendScoped { time_ms, scope, batch } => {
                out.reserve(TWO_NUMBERS_BYTES + batch.len());
                out.put_u8(TAG_APPEND_SCOPED);
                out.put_u64_le(*time_ms);
                out.put_u64_le(*scope);
                out.put_slice(batch);
            }
            PartitionCommand::TrimTo { offset } => {
                out.put_u8(TAG_TRIM_TO);
                out.put_u64_le(offset.get());
            }
            PartitionCommand::CloseSegment => out.put_u8(TAG_CLOSE_SEGMENT),
            PartitionCommand::BeginSubscription { subscription, start, counts_removed } => {
                out.put_u8(if *counts_removed { TAG_BEGIN_SUBSCRIPTION_COUNTING } else { TAG_BEGIN_SUBSCRIPTION });
                out.put_u64_le(subscription.get());
                out.put_u64_le(start.get());
            }
            PartitionCommand::EndSubscription { subscription } => {
                out.put_u8(TAG_END_SUBSCRIPTION);
                out.put_u64_le(subscription.get());
            }
            PartitionCommand::Settle(settlement) => return codec::encode(TAG_SETTLE, settlement),
            PartitionCommand::SettleNoted(settlement, notes) => {
                return codec::encode(TAG_SETTLE_NOTED, &(settlement, notes));
            }
            PartitionCommand::DeadLettersSent { subscription, next } => {
                out.put_u8(TAG_DEAD_LETTERS_SENT);
                out.put_u64_le(subscription.get());
                out.put_u64_le(u64::from(*next));
            }
            PartitionCommand::Seek { subscription, request, to } => {
                out.put_u8(TAG_SEEK);
                out.put_u64_le(subscription.get());
                out.put_u64_le(*request);
                out.put_u64_le(to.get());
            }
            PartitionCommand::Release { time_ms } => {
                out.put_u8(TAG_RELEASE);
                out.put_u64_le(*time_ms);
            }
            PartitionCommand::Delete { ranges } => return codec::encode(TAG_DELETE, ranges),
            PartitionCommand::Transact(transaction) => return codec::encode(TAG_TRANSACT, transaction),
            PartitionCommand::TransactRoute(route) => return codec::encode(TAG_TRANSACT_ROUTE, route),
            PartitionCommand::Redrive(redrive) => return codec::encode(TAG_REDRIVE, redrive),
            PartitionCommand::Account(accounting) => return codec::encode(TAG_ACCOUNT, accounting),
            PartitionCommand::GroupCommit(commit) if !commit.outputs.is_empty() => {
                let parts = (commit, &commit.unchanged, commit.window_ms, &commit.outputs);
                return codec::encode(TAG_COMMIT_WITH_OUTPUTS, &parts);
            }
            PartitionCommand::GroupCommit(commit @ GroupCommit { window_ms: Some(window_ms), .. }) => {
                return codec::encode(TAG_WINDOWED_COMMIT, &(commit, &commit.unchanged, window_ms));
            }
            PartitionCommand::GroupCommit(commit @ GroupCommit { unchanged: Some(unchanged), .. }) => {
                return codec::encode(TAG_CONDITIONAL_COMMIT, &(commit, unchanged));
            }
            PartitionCommand::GroupCommit(commit) => return codec::encode(TAG_GROUP_COMMIT, commit),
            PartitionCommand::AppendOutboxBatch { time_ms, first_epoch, batch } => {
                out.reserve(TWO_NUMBERS_BYTES + batch.len());
                out.put_u8(TAG_APPEND_OUTBOX_BATCH);
                out.put_u64_le(*time_ms);
                out.put_u64_le(*first_epoch);
                out.put_slice(batch);
            }
            PartitionCommand::ImportBatch(ImportedBatch { time_ms, base_offset, appended_ms, released_ms, batch }) => {
                out.reserve(FOUR_NUMBERS_BYTES + batch.len());
                out.put_u8(TAG_IMPORT_BATCH);
                [*time_ms, base_offset.get(), *appended_ms, *released_ms].into_iter().for_each(|it| out.put_u64_le(it));
                out.put_slice(batch);
            }
            PartitionCommand::ImportStep(step) => return codec::encode(TAG_IMPORT_STEP, step),
            PartitionCommand::OutboxEntriesSent { numbers } => return codec::encode(TAG_OUTBOX_ENTRIES_SENT, numbers),
            PartitionCommand::Restore { subscription, request, snapshot } => {
                return codec::encode(TAG_RESTORE, &(subscription, request, snapshot));
            }
        }
        out.freeze()
    }

    /// Whether an encoded command adds messages.
    pub fn is_append(encoded: &[u8]) -> bool {
        matches!(
            encoded.first(),
            Some(
                &(TAG_APPEND
                    | TAG_APPEND_SCOPED
                    | TAG_APPEND_MERGED
                    | TAG_WITH_PUBLISHERS
                    | TAG_TRANSACT
                    | TAG_TRANSACT_ROUTE
                    | TAG_GROUP_COMMIT
                    | TAG_CONDITIONAL_COMMIT
                    | TAG_WINDOWED_COMMIT
                    | TAG_COMMIT_WITH_OUTPUTS
                    | TAG_APPEND_OUTBOX_BATCH
                    | TAG_IMPORT_BATCH)
            )
        )
    }

    /// The record batch that the command appends to its own partition, if it has one.
    pub fn into_batch(self) -> Option<Bytes> {
        match self {
            PartitionCommand::Append { batch, .. }
            | PartitionCommand::AppendScoped { batch, .. }
            | PartitionCommand::AppendOutboxBatch { batch, .. } => Some(batch),
            PartitionCommand::AppendMerged(merged) => Some(merged.batch),
            PartitionCommand::GroupCommit(commit) => commit.here.map(|batch| batch.0),
            PartitionCommand::ImportBatch(imported) => Some(imported.batch),
            _ => None,
        }
    }

    /// When the command's batch was first appended, by the clock of that leader.
    pub fn appended_ms(&self) -> Option<u64> {
        match self {
            PartitionCommand::Append { time_ms, .. }
            | PartitionCommand::AppendScoped { time_ms, .. }
            | PartitionCommand::AppendOutboxBatch { time_ms, .. } => Some(*time_ms),
            PartitionCommand::AppendMerged(merged) => Some(merged.time_ms),
            PartitionCommand::GroupCommit(commit) => Some(commit.time_ms),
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
            Ok(PartitionCommand::AppendMerged(merged)) => {
                PartitionCommand::AppendMerged(MergedAppend { time_ms, ..merged }).encode()
            }
            // Other commands aren't restamped. An undecodable one is rejected when it is applied.
            _ => encoded,
        }
    }
}
