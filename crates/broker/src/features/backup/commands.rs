//! Checks a request of `ImportPartition`, and turns it into log entries.

use std::ops::Range;

use quorate_model::limits::{IMPORT_BATCHES_MAX, IMPORT_BLOCKS_MAX, MESSAGE_BYTES_CAP};
use quorate_model::partition::block::Block;
use quorate_model::partition::import::{ImportStep, ImportedBatch, Positions};
use quorate_model::partition::rewrite::SourceMarks;
use quorate_model::{Offset, PartitionCommand, PartitionId, Reason, RecordBatch};
use quorate_proto::v1;

use super::malformed;
use crate::platform::error::ApiError;

/// Checks a request, and returns the commands to propose, in their order.
pub(super) fn of(
    mut request: v1::ImportPartitionRequest,
    partition: PartitionId,
    time_ms: u64,
) -> Result<Vec<PartitionCommand>, ApiError> {
    if let Some(step) = request.replacement.take() {
        if request != (v1::ImportPartitionRequest { group_id: request.group_id, ..Default::default() }) {
            let expected = "it in a request of its own";
            return Err(ApiError::invalid(Reason::InvalidArgument, "replacement", &step.generation, expected));
        }
        return super::replacement::commands(step, partition, time_ms);
    }

    let v1::ImportPartitionRequest {
        group_id: _,
        start_offset,
        batches,
        append_offset,
        removed_before_offset,
        positions,
        source,
        finish,
        skipped_offsets,
        replacement: _,
    } = request;
    let invalid = |field, value: &dyn std::fmt::Display, expected: &str| {
        Err(ApiError::invalid(Reason::InvalidArgument, field, &value, expected))
    };

    check_counts(&batches)?;

    let step = PartitionCommand::ImportStep;
    let mut commands = Vec::from_iter(start_offset.map(|offset| step(ImportStep::StartAt(Offset::new(offset)))));
    for batch in batches {
        commands.push(of_batch(batch, partition, time_ms)?);
    }
    commands.extend(append_offset.map(|offset| step(ImportStep::SkipTo(Offset::new(offset)))));
    commands.extend(removed_before_offset.map(|offset| step(ImportStep::RemoveBefore(Offset::new(offset)))));
    add_positions(&mut commands, &positions)?;
    commands.extend(source.map(|v1::SourceMarks { compacted_offset, freeing_rounds }| {
        step(ImportStep::Source(SourceMarks { compacted_offset: Offset::new(compacted_offset), freeing_rounds }))
    }));

    let series = fastrand::u32(..);
    match (finish, skipped_offsets) {
        (false, 0) => Ok(commands),
        (false, _) => invalid("skipped_offsets", &skipped_offsets, "0 without `finish`"),
        (true, _) if !commands.is_empty() => invalid("finish", &finish, "it in a request of its own"),
        (true, 0) => Ok(vec![step(ImportStep::Finish { series, time_ms })]),
        (true, count) => Ok(vec![step(ImportStep::FinishAndSkip { series, time_ms, count })]),
    }
}

/// Refuses a request with too many batches or blocks.
fn check_counts(batches: &[v1::ExportedBatch]) -> Result<(), ApiError> {
    if batches.len() > IMPORT_BATCHES_MAX {
        let expected = format!("at most {IMPORT_BATCHES_MAX}");
        return Err(ApiError::invalid_length(Reason::InvalidArgument, "batches", batches.len(), &expected));
    }

    // Blocks have a limit of their own, because each may decompress to many times its size.
    let blocks = batches.iter().filter(|it| !it.block.is_empty()).count();
    if blocks > IMPORT_BLOCKS_MAX {
        let expected = format!("at most {IMPORT_BLOCKS_MAX}");
        return Err(ApiError::invalid(Reason::InvalidArgument, "batches", &format!("{blocks} blocks"), &expected));
    }
    Ok(())
}

/// Adds the commands that import a request's encoded positions, if it has any.
fn add_positions(commands: &mut Vec<PartitionCommand>, encoded: &[u8]) -> Result<(), ApiError> {
    if encoded.is_empty() {
        return Ok(());
    }
    let mut positions = Positions::decode(encoded).map_err(|error| malformed("positions", &error))?;
    if !positions.deleted.is_empty() {
        commands.push(PartitionCommand::DeleteTracked { ranges: Vec::new() });
    }

    let details = std::mem::take(&mut positions.schedule_details);
    let step = match positions.take_jobs() {
        Some(jobs) if !details.is_empty() => ImportStep::PositionsWithDetails(positions, jobs.into(), details),
        Some(jobs) => ImportStep::PositionsWithJobs(positions, jobs.into()),
        None => ImportStep::Positions(positions),
    };
    commands.push(PartitionCommand::ImportStep(step));
    Ok(())
}

/// Checks an exported batch, block or gap, and returns the command that imports it.
fn of_batch(exported: v1::ExportedBatch, partition: PartitionId, time_ms: u64) -> Result<PartitionCommand, ApiError> {
    let v1::ExportedBatch {
        base_offset,
        appended_ms,
        released_ms,
        batch,
        publishers,
        gap_offsets,
        block,
        block_offsets,
    } = exported;

    if !block.is_empty() {
        let block = Block::decode(&block).map_err(|error| malformed("block", &error))?;
        let Range { start, end } = block.summary.offsets;
        if (start.get(), end.checked_since(start)) != (base_offset, Some(block_offsets))
            || !batch.is_empty()
            || gap_offsets > 0
        {
            let expected = format!("the offsets {start} to {end} of `block`, without `batch` and `gap_offsets`");
            return Err(ApiError::invalid(Reason::InvalidArgument, "block_offsets", &block_offsets, &expected));
        }
        let block =
            block.checked(partition).map_err(|why| ApiError::new(Reason::CorruptBatch, format!("block: {why}")))?;
        return Ok(PartitionCommand::ImportStep(ImportStep::Block { time_ms, block }));
    }

    let end = Offset::new(base_offset.saturating_add(gap_offsets));
    let base_offset = Offset::new(base_offset);
    if gap_offsets > 0 {
        if !batch.is_empty() {
            return Err(ApiError::invalid(Reason::InvalidArgument, "gap_offsets", &gap_offsets, "0 with `batch`"));
        }
        return Ok(PartitionCommand::ImportStep(ImportStep::Gap(base_offset..end)));
    }

    let batch = RecordBatch::decode(batch, partition)?.with_publishers(&publishers)?;
    // The records are checked against the highest limit of any topic, because the topic's own limit may have been
    // higher when the batch was published.
    batch.check_records(MESSAGE_BYTES_CAP)?;

    let batch = batch.bytes().clone();
    Ok(PartitionCommand::ImportBatch(ImportedBatch { time_ms, base_offset, appended_ms, released_ms, batch }))
}
