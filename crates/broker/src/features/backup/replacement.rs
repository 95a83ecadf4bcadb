//! Turns the steps with which a mirror or a restore replaces a log into log entries (docs/design/copies.md).

use bytes::Bytes;
use quorate_model::limits::{DELETED_RANGES_MAX, IMPORT_BLOCKS_MAX};
use quorate_model::partition::block::Block;
use quorate_model::partition::rewrite::{CleanupStep, Replaced, RewriteKindStep, SourceMarks};
use quorate_model::{Offset, PartitionCommand, PartitionId, PartitionMachine, Reason};
use quorate_proto::v1;
use quorate_proto::v1::replacement_step::{Blocks, Finish, Step};

use super::malformed;
use crate::platform::error::ApiError;

/// The most deleted ranges in the step that finishes a replacement. A source sends its present ranges, those that its
/// last rewrite has freed, and those that it has imported itself.
const RANGES_MAX: usize = 4 * DELETED_RANGES_MAX;

/// Describes the running replacement of the log, if there is one.
pub(super) fn status(machine: &PartitionMachine) -> Option<v1::Replacement> {
    let rewrite = machine.rewrites().running.as_ref().filter(|_| machine.is_being_replaced())?;
    Some(v1::Replacement {
        generation: rewrite.generation,
        start_offset: rewrite.start.get(),
        cursor_offset: rewrite.cursor.get(),
        end_offset: rewrite.end.get(),
    })
}

/// Checks a step of a replacement, and returns the commands to propose, in their order.
pub(super) fn commands(
    v1::ReplacementStep { generation, step }: v1::ReplacementStep,
    partition: PartitionId,
    time_ms: u64,
) -> Result<Vec<PartitionCommand>, ApiError> {
    let too_many = |field, count: usize, limit: usize| {
        Err(ApiError::invalid(Reason::InvalidArgument, field, &count, &format!("at most {limit}")))
    };

    let abort = RewriteKindStep::AbortForReplacement { generation };
    let steps = match step.ok_or_else(|| ApiError::missing("replacement.step"))? {
        Step::Begin(_) => vec![abort, RewriteKindStep::BeginReplacement { time_ms }],
        Step::Abort(_) => vec![abort],
        Step::Blocks(Blocks { blocks }) if blocks.len() > IMPORT_BLOCKS_MAX => {
            return too_many("replacement.blocks", blocks.len(), IMPORT_BLOCKS_MAX);
        }
        Step::Blocks(Blocks { blocks }) => {
            let step = |encoded: &Bytes| {
                let block = Block::decode(encoded).map_err(|error| malformed("replacement.blocks", &error))?;
                let checked = block.checked(partition);
                let block = checked.map_err(|why| ApiError::new(Reason::CorruptBatch, format!("block: {why}")))?;
                Ok(RewriteKindStep::Replace { generation, block })
            };
            blocks.iter().map(step).collect::<Result<_, ApiError>>()?
        }
        Step::Finish(Finish { deleted, .. }) if deleted.len() > RANGES_MAX => {
            return too_many("replacement.deleted", deleted.len(), RANGES_MAX);
        }
        Step::Finish(Finish { source, tombstone_floor, deleted }) => {
            let v1::SourceMarks { compacted_offset, freeing_rounds } = source.unwrap_or_default();
            let range = |it: &v1::ExportedRange| Offset::new(it.start_offset)..Offset::new(it.end_offset);
            vec![RewriteKindStep::FinishReplacement(Replaced {
                generation,
                time_ms,
                source: SourceMarks { compacted_offset: Offset::new(compacted_offset), freeing_rounds },
                tombstone_floor: Offset::new(tombstone_floor),
                deleted: deleted.iter().map(range).filter(|it| !it.is_empty()).collect(),
            })]
        }
    };

    Ok(steps.into_iter().map(|step| PartitionCommand::Cleanup(CleanupStep::Kind(step))).collect())
}
