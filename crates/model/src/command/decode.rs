//! Decodes the commands of partitions.

use bytes::Bytes;

use super::{
    APPEND_PREFIX_BYTES, FOUR_NUMBERS_BYTES, PartitionCommand, TAG_ACCOUNT, TAG_APPEND, TAG_APPEND_KAFKA,
    TAG_APPEND_KAFKA_IN_TRANSACTION, TAG_APPEND_LETTERS, TAG_APPEND_MERGED, TAG_APPEND_OUTBOX_BATCH, TAG_APPEND_SCOPED,
    TAG_BEGIN_SUBSCRIPTION, TAG_BEGIN_SUBSCRIPTION_COUNTING, TAG_CLOSE_SEGMENT, TAG_COMMIT_WITH_OUTPUTS,
    TAG_CONDITIONAL_COMMIT, TAG_DEAD_LETTERS_SENT, TAG_DELETE, TAG_END_SUBSCRIPTION, TAG_GROUP_COMMIT,
    TAG_IMPORT_BATCH, TAG_IMPORT_STEP, TAG_OUTBOX_ENTRIES_SENT, TAG_REDRIVE, TAG_RELEASE, TAG_RESTORE, TAG_SEEK,
    TAG_SETTLE, TAG_SETTLE_NOTED, TAG_TRANSACT, TAG_TRANSACT_ROUTE, TAG_TRIM_TO, TAG_WINDOWED_COMMIT,
    TAG_WITH_PUBLISHERS, TWO_NUMBERS_BYTES,
};
use crate::codec::{self, CodecError};
use crate::ids::{Offset, SubscriptionId};
use crate::limits::{DELETION_BYTES_MAX, SETTLEMENT_BYTES_MAX, STORED_BATCH_BYTES_MAX, TRANSACTION_BYTES_MAX};
use crate::partition::block::BLOCK_BYTES_MAX;
use crate::partition::commit::GroupCommit;
use crate::partition::import::{ImportStep, ImportedBatch};
use crate::partition::rewrite::CleanupStep;
use crate::partition::schedules::ScheduleStep;
use crate::partition::{KafkaAppend, MergedAppend};

/// Bytes of an encoded [`PartitionCommand::TrimTo`], [`PartitionCommand::EndSubscription`] or
/// [`PartitionCommand::Release`]: a tag and a number.
const NUMBER_BYTES: usize = 9;
/// Bytes of an encoded [`PartitionCommand::Seek`]: a tag and three numbers.
const THREE_NUMBERS_BYTES: usize = 25;

impl PartitionCommand {
    /// Reads a command. The batch is a slice of `bytes`, not a copy.
    pub fn decode(bytes: &Bytes) -> Result<PartitionCommand, CodecError> {
        match bytes.first() {
            Some(&(TAG_APPEND_KAFKA | TAG_APPEND_KAFKA_IN_TRANSACTION)) => {
                KafkaAppend::decode(bytes).map(Self::AppendKafka)
            }
            Some(&TAG_WITH_PUBLISHERS) => Self::decode_plain(&bytes.slice(1..)),
            _ => Self::decode_plain(bytes),
        }
    }

    /// Reads a command that isn't wrapped in the tag `WithPublishers`.
    #[expect(clippy::too_many_lines, reason = "a flat table of tags")]
    fn decode_plain(bytes: &Bytes) -> Result<PartitionCommand, CodecError> {
        const WHAT: &str = "partition command";
        let limit = bytes_max(bytes.first().copied());
        if bytes.len() > limit {
            return Err(CodecError::TooLarge { what: WHAT, bytes: bytes.len(), limit });
        }

        // Only the commands of a fixed length reach the end, which checks that length. The others return at once.
        let (command, length) = match bytes.first() {
            None => return Err(CodecError::Empty { what: WHAT }),
            Some(&TAG_APPEND) => {
                let time_ms = number_at(WHAT, bytes, 1)?;
                return Ok(PartitionCommand::Append { time_ms, batch: bytes.slice(APPEND_PREFIX_BYTES..) });
            }
            Some(&TAG_APPEND_SCOPED) => {
                let time_ms = number_at(WHAT, bytes, 1)?;
                let scope = number_at(WHAT, bytes, NUMBER_BYTES)?;
                return Ok(PartitionCommand::AppendScoped { time_ms, scope, batch: bytes.slice(TWO_NUMBERS_BYTES..) });
            }
            Some(&TAG_APPEND_MERGED) => return MergedAppend::decode(bytes).map(Self::AppendMerged),
            Some(&TAG_TRIM_TO) => {
                let offset = Offset::new(number_at(WHAT, bytes, 1)?);
                (PartitionCommand::TrimTo { offset }, NUMBER_BYTES)
            }
            Some(&TAG_CLOSE_SEGMENT) => (PartitionCommand::CloseSegment, 1),
            Some(&tag @ (TAG_BEGIN_SUBSCRIPTION | TAG_BEGIN_SUBSCRIPTION_COUNTING)) => {
                let subscription = SubscriptionId::new(number_at(WHAT, bytes, 1)?);
                let start = Offset::new(number_at(WHAT, bytes, NUMBER_BYTES)?);
                let counts_removed = tag == TAG_BEGIN_SUBSCRIPTION_COUNTING;
                (PartitionCommand::BeginSubscription { subscription, start, counts_removed }, TWO_NUMBERS_BYTES)
            }
            Some(&TAG_END_SUBSCRIPTION) => {
                let subscription = SubscriptionId::new(number_at(WHAT, bytes, 1)?);
                (PartitionCommand::EndSubscription { subscription }, NUMBER_BYTES)
            }
            Some(&TAG_RELEASE) => (PartitionCommand::Release { time_ms: number_at(WHAT, bytes, 1)? }, NUMBER_BYTES),
            Some(&TAG_DEAD_LETTERS_SENT) => {
                let subscription = SubscriptionId::new(number_at(WHAT, bytes, 1)?);
                let next = number_at(WHAT, bytes, NUMBER_BYTES)?;
                let too_large =
                    |_| CodecError::Malformed { what: WHAT, detail: format!("no letter has number {next}") };
                let next = u32::try_from(next).map_err(too_large)?;
                (PartitionCommand::DeadLettersSent { subscription, next }, TWO_NUMBERS_BYTES)
            }
            Some(&TAG_SEEK) => {
                let subscription = SubscriptionId::new(number_at(WHAT, bytes, 1)?);
                let request = number_at(WHAT, bytes, NUMBER_BYTES)?;
                let to = Offset::new(number_at(WHAT, bytes, TWO_NUMBERS_BYTES)?);
                (PartitionCommand::Seek { subscription, request, to }, THREE_NUMBERS_BYTES)
            }
            Some(&TAG_SETTLE) => {
                let settlement = codec::decode("settlement", TAG_SETTLE, SETTLEMENT_BYTES_MAX, bytes)?;
                return Ok(PartitionCommand::Settle(settlement));
            }
            Some(&TAG_SETTLE_NOTED) => {
                let (settlement, notes) = codec::decode("settlement", TAG_SETTLE_NOTED, limit, bytes)?;
                return Ok(PartitionCommand::SettleNoted(settlement, notes));
            }
            Some(&TAG_DELETE) => {
                let ranges = codec::decode("deletion", TAG_DELETE, DELETION_BYTES_MAX, bytes)?;
                return Ok(PartitionCommand::Delete { ranges });
            }
            Some(&tag @ super::TAG_DELETE_TRACKED) => {
                return Ok(Self::DeleteTracked { ranges: codec::decode("deletion", tag, DELETION_BYTES_MAX, bytes)? });
            }
            Some(&tag @ super::TAG_END_KAFKA_TRANSACTION) => {
                return codec::decode("end of a transaction", tag, limit, bytes).map(Self::EndKafkaTransaction);
            }
            Some(&tag @ (super::TAG_COORDINATE | super::TAG_COORDINATE_WITH_LIMIT)) => {
                const WHAT: &str = "coordinator entry";
                let entry: crate::coordinator::CoordinatorEntry = codec::decode(WHAT, tag, limit, bytes)?;
                if entry.tag() as u8 != tag {
                    let detail = format!("its tag is {tag}, which belongs to other commands");
                    return Err(CodecError::Malformed { what: WHAT, detail });
                }
                return Ok(Self::Coordinate(entry));
            }
            Some(
                &tag @ (super::TAG_CLEANUP
                | super::TAG_JOBS
                | super::TAG_REWRITE_KIND
                | super::TAG_TRACK_STAGED
                | super::TAG_ENDS),
            ) => {
                let step: CleanupStep = codec::decode("cleanup", tag, limit, bytes)?;
                if step.tag() as u8 != tag {
                    let detail = format!("its tag is {tag}, which belongs to other steps");
                    return Err(CodecError::Malformed { what: "cleanup", detail });
                }
                return Ok(Self::Cleanup(step));
            }
            Some(&tag @ super::TAG_BEGIN_RECORDED) => {
                return codec::decode("start of a subscription", tag, limit, bytes).map(Self::BeginRecorded);
            }
            Some(&tag @ super::TAG_SKIP_UNMATCHED) => {
                return codec::decode("unmatched messages", tag, limit, bytes).map(Self::SkipUnmatched);
            }
            Some(&tag @ super::TAG_EXPIRE_PRODUCERS) => {
                let (time_ms, idle_ms) = codec::decode("expiry of producers", tag, limit, bytes)?;
                return Ok(Self::ExpireProducers { time_ms, idle_ms });
            }
            Some(&tag @ super::TAG_REWIND) => return codec::decode("rewind", tag, limit, bytes).map(Self::Rewind),
            Some(&TAG_REDRIVE) => return codec::decode("redrive", TAG_REDRIVE, limit, bytes).map(Self::Redrive),
            Some(&tag @ (TAG_ACCOUNT | super::TAG_ACCOUNT_OUTCOMES)) => {
                let accounting: super::Accounting = codec::decode("accounting", tag, limit, bytes)?;
                if accounting.tag() as u8 != tag {
                    let detail = format!("its tag is {tag}, which belongs to other commands");
                    return Err(CodecError::Malformed { what: "accounting", detail });
                }
                return Ok(Self::Account(accounting));
            }
            Some(&tag @ super::TAG_SCHEDULES) => {
                return codec::decode("step of schedules", tag, limit, bytes).map(Self::Schedules);
            }
            Some(&tag @ super::TAG_SCHEDULES_WITH_DETAILS) => {
                let (step, details): (ScheduleStep, _) = codec::decode("step of schedules", tag, limit, bytes)?;
                return Ok(Self::Schedules(ScheduleStep { details, ..step }));
            }
            Some(&TAG_TRANSACT_ROUTE) => {
                return codec::decode("transaction", TAG_TRANSACT_ROUTE, limit, bytes).map(Self::TransactRoute);
            }
            Some(&TAG_TRANSACT) => {
                let transaction = codec::decode("transaction", TAG_TRANSACT, TRANSACTION_BYTES_MAX, bytes)?;
                return Ok(PartitionCommand::Transact(transaction));
            }
            Some(&TAG_GROUP_COMMIT) => {
                return codec::decode("group commit", TAG_GROUP_COMMIT, limit, bytes)
                    .map(PartitionCommand::GroupCommit);
            }
            Some(&TAG_CONDITIONAL_COMMIT) => {
                let (commit, unchanged) = codec::decode("group commit", TAG_CONDITIONAL_COMMIT, limit, bytes)?;
                return Ok(PartitionCommand::GroupCommit(GroupCommit { unchanged: Some(unchanged), ..commit }));
            }
            Some(&tag @ TAG_COMMIT_WITH_OUTPUTS) => {
                let (commit, unchanged, window_ms, outputs) = codec::decode("group commit", tag, limit, bytes)?;
                return Ok(PartitionCommand::GroupCommit(GroupCommit { unchanged, window_ms, outputs, ..commit }));
            }
            Some(&TAG_WINDOWED_COMMIT) => {
                let (commit, unchanged, ms) = codec::decode("group commit", TAG_WINDOWED_COMMIT, limit, bytes)?;
                return Ok(PartitionCommand::GroupCommit(GroupCommit { unchanged, window_ms: Some(ms), ..commit }));
            }
            Some(&tag @ (TAG_APPEND_OUTBOX_BATCH | TAG_APPEND_LETTERS)) => {
                let time_ms = number_at(WHAT, bytes, 1)?;
                let first_epoch = number_at(WHAT, bytes, NUMBER_BYTES)?;
                let batch = bytes.slice(TWO_NUMBERS_BYTES..);
                return Ok(match tag {
                    TAG_APPEND_LETTERS => PartitionCommand::AppendLetters { time_ms, first_epoch, batch },
                    _ => PartitionCommand::AppendOutboxBatch { time_ms, first_epoch, batch },
                });
            }
            Some(&TAG_IMPORT_BATCH) => {
                return Ok(PartitionCommand::ImportBatch(ImportedBatch {
                    time_ms: number_at(WHAT, bytes, 1)?,
                    base_offset: Offset::new(number_at(WHAT, bytes, NUMBER_BYTES)?),
                    appended_ms: number_at(WHAT, bytes, TWO_NUMBERS_BYTES)?,
                    released_ms: number_at(WHAT, bytes, THREE_NUMBERS_BYTES)?,
                    batch: bytes.slice(FOUR_NUMBERS_BYTES..),
                }));
            }
            Some(
                &tag @ (TAG_IMPORT_STEP
                | super::TAG_IMPORT_GAP_STEP
                | super::TAG_IMPORT_JOBS
                | super::TAG_IMPORT_SCHEDULE_DETAILS),
            ) => {
                let step: ImportStep = codec::decode("import", tag, limit, bytes)?;
                if step.tag() as u8 != tag {
                    let detail = format!("its tag is {tag}, which belongs to other steps");
                    return Err(CodecError::Malformed { what: "import", detail });
                }
                return Ok(PartitionCommand::ImportStep(step));
            }
            Some(&TAG_OUTBOX_ENTRIES_SENT) => {
                let numbers =
                    codec::decode("numbers of batches", TAG_OUTBOX_ENTRIES_SENT, TRANSACTION_BYTES_MAX, bytes)?;
                return Ok(PartitionCommand::OutboxEntriesSent { numbers });
            }
            Some(&TAG_RESTORE) => {
                let (subscription, request, snapshot) =
                    codec::decode("restore", TAG_RESTORE, SETTLEMENT_BYTES_MAX, bytes)?;
                return Ok(PartitionCommand::Restore { subscription, request, snapshot });
            }
            Some(&tag @ super::TAG_RESTORE_WITH_SKIPS) => {
                let (subscription, request, snapshot, skipped) =
                    codec::decode("restore", tag, SETTLEMENT_BYTES_MAX, bytes)?;
                let snapshot = super::Snapshot::with_skipped(snapshot, skipped);
                return Ok(PartitionCommand::Restore { subscription, request, snapshot });
            }
            Some(&actual) => return Err(CodecError::Tag { what: WHAT, actual }),
        };

        match bytes.len() - length {
            0 => Ok(command),
            extra => Err(CodecError::Trailing { what: WHAT, extra }),
        }
    }
}

/// The size limit of an encoded command with this tag. Some kinds of commands check a lower limit too.
fn bytes_max(tag: Option<u8>) -> usize {
    let prefix = match tag {
        Some(TAG_IMPORT_BATCH) => FOUR_NUMBERS_BYTES,
        Some(TAG_APPEND_SCOPED) => TWO_NUMBERS_BYTES,
        Some(super::TAG_CLEANUP | super::TAG_IMPORT_GAP_STEP) => {
            FOUR_NUMBERS_BYTES + BLOCK_BYTES_MAX - STORED_BATCH_BYTES_MAX
        }
        _ => APPEND_PREFIX_BYTES,
    };
    prefix + STORED_BATCH_BYTES_MAX
}

/// Reads the little-endian `u64` at byte `at`.
fn number_at(what: &'static str, bytes: &Bytes, at: usize) -> Result<u64, CodecError> {
    let number = bytes.get(at..).and_then(|rest| rest.first_chunk());
    let truncated = CodecError::Truncated { what, need: at + size_of::<u64>(), have: bytes.len() };
    number.map(|number| u64::from_le_bytes(*number)).ok_or(truncated)
}
