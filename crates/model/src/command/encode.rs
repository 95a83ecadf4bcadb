//! Encodes the commands of partitions.

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    APPEND_PREFIX_BYTES, FOUR_NUMBERS_BYTES, PartitionCommand, TAG_APPEND, TAG_APPEND_LETTERS, TAG_APPEND_MERGED,
    TAG_APPEND_OUTBOX_BATCH, TAG_APPEND_SCOPED, TAG_BEGIN_SUBSCRIPTION, TAG_BEGIN_SUBSCRIPTION_COUNTING,
    TAG_CLOSE_SEGMENT, TAG_COMMIT_WITH_OUTPUTS, TAG_CONDITIONAL_COMMIT, TAG_DEAD_LETTERS_SENT, TAG_DELETE,
    TAG_END_SUBSCRIPTION, TAG_GROUP_COMMIT, TAG_IMPORT_BATCH, TAG_OUTBOX_ENTRIES_SENT, TAG_REDRIVE, TAG_RELEASE,
    TAG_RESTORE, TAG_SEEK, TAG_SETTLE, TAG_SETTLE_NOTED, TAG_TRANSACT, TAG_TRANSACT_ROUTE, TAG_TRIM_TO,
    TAG_WINDOWED_COMMIT, TAG_WITH_PUBLISHERS, TWO_NUMBERS_BYTES,
};
use crate::batch::RecordBatch;
use crate::codec;
use crate::ids::PartitionId;
use crate::partition::Payload;
use crate::partition::commit::GroupCommit;
use crate::partition::import::ImportedBatch;

impl PartitionCommand {
    /// Encodes the command for the Raft log.
    pub fn encode(&self) -> Bytes {
        let encoded = self.encode_plain();
        if self.has_newer_batch() { [&[TAG_WITH_PUBLISHERS], &encoded[..]].concat().into() } else { encoded }
    }

    /// Whether one of the command's batches needs feature level 3. An older replica would misread that batch, so the
    /// command is wrapped in a tag that the replica doesn't know, and at which it stops.
    fn has_newer_batch(&self) -> bool {
        let any = |batches: &[(PartitionId, Payload)]| batches.iter().any(|(_, it)| RecordBatch::needs_level_3(&it.0));
        match self {
            Self::Append { batch, .. }
            | Self::AppendOutboxBatch { batch, .. }
            | Self::ImportBatch(ImportedBatch { batch, .. }) => RecordBatch::needs_level_3(batch),
            Self::Transact(transaction) => any(&transaction.batches),
            Self::GroupCommit(commit) => {
                commit.here.iter().any(|here| RecordBatch::needs_level_3(&here.0))
                    || any(&commit.elsewhere)
                    || commit.held.iter().any(|(_, held)| any(&held.batches))
            }
            // All other commands that contain a batch need feature level 3 or higher by their own tags.
            _ => false,
        }
    }

    /// Encodes the command without the wrapping tag `WithPublishers`.
    #[expect(clippy::too_many_lines, reason = "a flat table of commands")]
    fn encode_plain(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            PartitionCommand::AppendMerged(merged) => merged.encode(TAG_APPEND_MERGED, &mut out),
            PartitionCommand::AppendKafka(append) => append.encode(&mut out),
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
            PartitionCommand::DeleteTracked { ranges } => return codec::encode(super::TAG_DELETE_TRACKED, ranges),
            PartitionCommand::Transact(transaction) => return codec::encode(TAG_TRANSACT, transaction),
            PartitionCommand::TransactRoute(route) => return codec::encode(TAG_TRANSACT_ROUTE, route),
            PartitionCommand::EndKafkaTransaction(end) => return codec::encode(super::TAG_END_KAFKA_TRANSACTION, end),
            PartitionCommand::Coordinate(entry) => return codec::encode(entry.tag() as u8, entry),
            PartitionCommand::Cleanup(step) => return codec::encode(step.tag() as u8, step),
            PartitionCommand::BeginRecorded(begin) => return codec::encode(super::TAG_BEGIN_RECORDED, begin),
            PartitionCommand::SkipUnmatched(unmatched) => return codec::encode(super::TAG_SKIP_UNMATCHED, unmatched),
            PartitionCommand::ExpireProducers { time_ms, idle_ms } => {
                return codec::encode(super::TAG_EXPIRE_PRODUCERS, &(time_ms, idle_ms));
            }
            PartitionCommand::Rewind(rewind) => return codec::encode(super::TAG_REWIND, rewind),
            PartitionCommand::Redrive(redrive) => return codec::encode(TAG_REDRIVE, redrive),
            PartitionCommand::Account(accounting) => return codec::encode(accounting.tag() as u8, accounting),
            PartitionCommand::Schedules(step) if !step.details.is_empty() => {
                return codec::encode(super::TAG_SCHEDULES_WITH_DETAILS, &(step, &step.details));
            }
            PartitionCommand::Schedules(step) => return codec::encode(super::TAG_SCHEDULES, step),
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
            PartitionCommand::AppendOutboxBatch { time_ms, first_epoch, batch }
            | PartitionCommand::AppendLetters { time_ms, first_epoch, batch } => {
                let are_letters = matches!(self, Self::AppendLetters { .. });
                out.reserve(TWO_NUMBERS_BYTES + batch.len());
                out.put_u8(if are_letters { TAG_APPEND_LETTERS } else { TAG_APPEND_OUTBOX_BATCH });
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
            PartitionCommand::ImportStep(step) => return codec::encode(step.tag() as u8, step),
            PartitionCommand::OutboxEntriesSent { numbers } => return codec::encode(TAG_OUTBOX_ENTRIES_SENT, numbers),
            PartitionCommand::Restore { subscription, request, snapshot } => {
                return match &snapshot.skipped {
                    Some(it) => codec::encode(super::TAG_RESTORE_WITH_SKIPS, &(subscription, request, snapshot, it)),
                    None => codec::encode(TAG_RESTORE, &(subscription, request, snapshot)),
                };
            }
        }
        out.freeze()
    }
}
