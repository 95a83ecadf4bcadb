//! Checks a request of `ImportPartition`, and turns it into log entries.

use std::ops::Range;

use quorate_model::level::{
    GAPS_LEVEL, JOBS_LEVEL, KAFKA_LEVEL, PUBLISHERS_LEVEL, SCHEDULE_DETAILS_LEVEL, TRIMMED_DELETIONS_LEVEL,
};
use quorate_model::limits::{IMPORT_BATCHES_MAX, IMPORT_BLOCKS_MAX, MESSAGE_BYTES_CAP};
use quorate_model::partition::block::Block;
use quorate_model::partition::import::{ImportStep, ImportedBatch, Positions};
use quorate_model::partition::rewrite::SourceMarks;
use quorate_model::partition::{Payload, gaps, kafka_transactions};
use quorate_model::{ClusterMap, Offset, PartitionCommand, PartitionId, Reason, RecordBatch};
use quorate_proto::v1;

use super::malformed;
use crate::platform::error::ApiError;

/// Checks a request, and returns the commands to propose, in their order.
pub(super) fn of(
    mut request: v1::ImportPartitionRequest,
    partition: PartitionId,
    time_ms: u64,
    map: &ClusterMap,
) -> Result<Vec<PartitionCommand>, ApiError> {
    if let Some(step) = request.replacement.take() {
        if request != (v1::ImportPartitionRequest { group_id: request.group_id, ..Default::default() }) {
            let expected = "it in a request of its own";
            return Err(ApiError::invalid(Reason::InvalidArgument, "replacement", &step.generation, expected));
        }
        return super::replacement::commands(step, partition, time_ms, map);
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
    let has_gaps = append_offset.is_some()
        || skipped_offsets > 0
        || batches.iter().any(|it| it.gap_offsets > 0 || !it.block.is_empty());
    if has_gaps || source.is_some() || removed_before_offset.is_some() {
        require_level(GAPS_LEVEL, map)?;
    }

    let step = PartitionCommand::ImportStep;
    let mut commands = Vec::from_iter(start_offset.map(|offset| step(ImportStep::StartAt(Offset::new(offset)))));
    for batch in batches {
        commands.push(of_batch(batch, partition, time_ms, map)?);
    }
    commands.extend(append_offset.map(|offset| step(ImportStep::SkipTo(Offset::new(offset)))));
    commands.extend(removed_before_offset.map(|offset| step(ImportStep::RemoveBefore(Offset::new(offset)))));
    add_positions(&mut commands, &positions, map)?;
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
fn add_positions(commands: &mut Vec<PartitionCommand>, encoded: &[u8], map: &ClusterMap) -> Result<(), ApiError> {
    if encoded.is_empty() {
        return Ok(());
    }
    let mut positions = checked_positions(encoded, map)?;
    if !positions.deleted.is_empty() && map.writable_level() >= TRIMMED_DELETIONS_LEVEL {
        commands.push(PartitionCommand::DeleteTracked { ranges: Vec::new() });
    }

    let details = std::mem::take(&mut positions.schedule_details);
    let step = match positions.take_jobs() {
        Some(jobs) if !details.is_empty() => {
            require_level(SCHEDULE_DETAILS_LEVEL, map)?;
            ImportStep::PositionsWithDetails(positions, jobs.into(), details)
        }
        Some(jobs) => {
            require_level(JOBS_LEVEL, map)?;
            ImportStep::PositionsWithJobs(positions, jobs.into())
        }
        None => ImportStep::Positions(positions),
    };
    commands.push(PartitionCommand::ImportStep(step));
    Ok(())
}

/// Checks an exported batch, block or gap, and returns the command that imports it. While a node has a version that
/// doesn't know publishers, the batch is stored without them.
fn of_batch(
    exported: v1::ExportedBatch,
    partition: PartitionId,
    time_ms: u64,
    map: &ClusterMap,
) -> Result<PartitionCommand, ApiError> {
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

    let publishers = if map.writable_level() >= PUBLISHERS_LEVEL { &publishers[..] } else { &[] };
    let batch = RecordBatch::decode(batch, partition)?.with_publishers(publishers)?;
    // The records are checked against the highest limit of any topic, because the topic's own limit may have been
    // higher when the batch was published.
    batch.check_records(MESSAGE_BYTES_CAP)?;
    // An older replica would show the placeholders of aborted records as empty messages.
    if map.writable_level() < KAFKA_LEVEL
        && (batch.header().is_kafka || kafka_transactions::placeholder::is_placeholder(&batch))
    {
        return Err(ApiError::not_yet_supported(KAFKA_LEVEL, map));
    }

    if map.writable_level() >= GAPS_LEVEL && gaps::placeholder::gap_name(&batch, appended_ms).is_some() {
        let batch = Payload(batch.bytes().clone());
        return Ok(PartitionCommand::ImportStep(ImportStep::Placeholders { time_ms, base_offset, batch }));
    }
    let batch = batch.bytes().clone();
    Ok(PartitionCommand::ImportBatch(ImportedBatch { time_ms, base_offset, appended_ms, released_ms, batch }))
}

fn checked_positions(encoded: &[u8], map: &ClusterMap) -> Result<Positions, ApiError> {
    let positions = Positions::decode(encoded).map_err(|error| malformed("positions", &error))?;
    // An older replica would accept the command, and later fail to read these batches.
    if positions.batches().any(|batch| RecordBatch::names_publishers(&batch.0)) {
        require_level(PUBLISHERS_LEVEL, map)?;
    }
    Ok(positions)
}

pub(super) fn require_level(level: u32, map: &ClusterMap) -> Result<(), ApiError> {
    if map.writable_level() < level { Err(ApiError::not_yet_supported(level, map)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use quorate_model::level::{IMPORT_LEVEL, command_level};
    use quorate_model::meta::MetaMachine;
    use quorate_model::partition::OutboxEntry;
    use quorate_model::{Record, TopicId};

    use super::*;

    #[test]
    fn import_strips_or_refuses_publishers_while_a_node_is_too_old_for_them() {
        let machine = MetaMachine::new();
        let to = PartitionId::new(TopicId::new(1), 0);
        let import = |request| of(request, to, 1, &machine.cluster_map());
        let record = Record { publisher: Some("key:a".into()), ..Record::new(1, "", [], "data") };
        let stored = Payload::of(to, [record]).expect("a valid record");

        let (batch, publishers) = RecordBatch::split_stored(stored.0.clone());
        let batches = vec![v1::ExportedBatch { batch, publishers, ..Default::default() }];
        let imported = import(v1::ImportPartitionRequest { batches, ..Default::default() }).expect("a valid batch");
        assert_eq!(command_level(&imported[0].encode()), IMPORT_LEVEL);

        let entry = OutboxEntry { transaction: 1, nth: 0, time_ms: 1, to, batch: stored };
        let positions = Positions { staged: [(1, entry)].into(), ..Positions::default() }.encode();
        let refused = import(v1::ImportPartitionRequest { positions, ..Default::default() }).expect_err("publishers");
        assert!(refused.message().contains("older version"), "{refused:?}");
    }

    #[test]
    fn import_with_a_gap_is_refused_while_a_node_is_too_old_for_gaps() {
        let map = MetaMachine::new().cluster_map();
        let to = PartitionId::new(TopicId::new(1), 0);
        let gap = v1::ExportedBatch { gap_offsets: 5, ..Default::default() };
        for request in [
            v1::ImportPartitionRequest { batches: vec![gap], ..Default::default() },
            v1::ImportPartitionRequest { append_offset: Some(5), ..Default::default() },
            v1::ImportPartitionRequest { removed_before_offset: Some(5), ..Default::default() },
            v1::ImportPartitionRequest { finish: true, skipped_offsets: 5, ..Default::default() },
        ] {
            assert_eq!(of(request, to, 1, &map).expect_err("level 4").reason(), Reason::NotYetSupported);
        }
    }
}
