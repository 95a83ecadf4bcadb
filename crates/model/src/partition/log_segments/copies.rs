//! Retention in mirrored and restored partitions. Their gaps, and the placeholders that stand for gaps
//! (docs/design/copies.md), don't count towards a limit on bytes or messages. Otherwise they would make retention
//! remove real messages.

use super::LogSegment;
use crate::command::PartitionCommand;
use crate::ids::Offset;
use crate::limits::BATCH_RECORDS_MAX;
use crate::meta::Retention;
use crate::partition::PartitionMachine;

/// An upper limit for the stored size of one placeholder.
const PLACEHOLDER_BYTES_MAX: u64 = 3;

/// An import marks placeholders as deleted after it has appended them. Imported batches therefore count towards a limit
/// on size only from this age on.
const MARKING_TIME_MS: u64 = 15_000;

impl PartitionMachine {
    /// Like [`RetentionInputs::due`](super::RetentionInputs::due). In a copy, the limits on messages and bytes don't
    /// count gaps and placeholders.
    pub fn retention_due(&self, retention: &Retention, now_ms: u64) -> Option<PartitionCommand> {
        let retained = self.retained();
        if !self.is_importing() && !self.is_imported() {
            return retained.due(retention, now_ms);
        }
        let (end, end_bytes) = self.counted_end(now_ms);
        let first_kept = self.deleted.first_kept(self.log_start());
        // A mirror's promotion that was interrupted can leave one batch of placeholders that isn't marked as deleted.
        let unmarked = if self.is_importing() { BATCH_RECORDS_MAX as u64 } else { 0 };
        let is_excess = |segment: &&LogSegment| {
            let after = segment.end..end.max(segment.end);
            let stored = after.end.get() - after.start.get() - self.parts.gaps.count_in(&after);
            let messages: u64 = self.deleted.kept(after).map(|kept| kept.end.get() - kept.start.get()).sum();
            let messages = messages.saturating_sub(unmarked);
            let placeholder_bytes = stored.saturating_sub(messages).saturating_mul(PLACEHOLDER_BYTES_MAX);
            let bytes = end_bytes.saturating_sub(segment.end_bytes).saturating_sub(placeholder_bytes);
            segment.end <= first_kept
                || retention.messages.is_some_and(|limit| messages >= limit)
                || retention.bytes.is_some_and(|limit| bytes >= limit)
        };
        let by_any_limit = retained.removable(retention, now_ms);
        let candidates = self.log_segments.kept.iter().take_while(|segment| Some(segment.end) <= by_any_limit);
        let by_size = candidates.take_while(is_excess).last().map(|segment| segment.end);
        let by_age = retained.removable(&Retention { bytes: None, messages: None, ..*retention }, now_ms);
        match by_size.max(by_age) {
            Some(offset) => Some(PartitionCommand::TrimTo { offset }),
            None => retained.segment_is_full(retention, now_ms).then_some(PartitionCommand::CloseSegment),
        }
    }

    /// The end of the batches that count towards a limit on size, as an offset and as cumulative bytes.
    fn counted_end(&self, now_ms: u64) -> (Offset, u64) {
        let is_marked = |newest_ms: u64| now_ms.abs_diff(newest_ms) >= MARKING_TIME_MS;
        if !self.is_importing() || self.open_times.is_some_and(|times| is_marked(times.newest_ms)) {
            return (self.next_offset, self.appended_bytes);
        }
        let last = self.log_segments.kept.iter().take_while(|segment| is_marked(segment.newest_ms)).last();
        last.map_or((Offset::ZERO, 0), |segment| (segment.end, segment.end_bytes))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::partition::import::{ImportStep, ImportedBatch, Positions};
    use crate::{Codec, PartitionId, Record, RecordBatchBuilder, TopicId};

    const PARTITION: PartitionId = PartitionId { topic: TopicId::new(1), index: 0 };
    const NONE: Retention = Retention { age_ms: None, bytes: None, messages: None };
    const LATER_MS: u64 = MARKING_TIME_MS;

    /// Imports a segment of `count` records at time 0.
    fn import(machine: &mut PartitionMachine, index: &mut u64, count: u64, data: &'static [u8]) {
        let mut builder = RecordBatchBuilder::new(PARTITION, Codec::Zstd, None);
        (0..count).for_each(|_| builder.push(Record { data: data.into(), ..Record::default() }).unwrap());
        let base_offset = machine.next_offset();
        let batch = builder.build().unwrap().bytes().clone();
        let batch = ImportedBatch { time_ms: 0, base_offset, appended_ms: 0, released_ms: 0, batch };
        apply(machine, index, PartitionCommand::ImportBatch(batch));
        apply(machine, index, PartitionCommand::CloseSegment);
    }

    fn apply(machine: &mut PartitionMachine, index: &mut u64, command: PartitionCommand) {
        *index += 1;
        machine.apply(*index, command);
    }

    fn trim_to(offset: u64) -> Option<PartitionCommand> {
        Some(PartitionCommand::TrimTo { offset: Offset::new(offset) })
    }

    #[test]
    fn imported_messages_count_towards_retention_once_placeholders_would_be_marked_as_deleted() {
        let mut machine = PartitionMachine::new(PARTITION);
        let mut index = 0;
        let limit = Retention { messages: Some(500), ..NONE };
        for count in [10, 10_000, 500] {
            import(&mut machine, &mut index, count, b"real");
        }
        assert_eq!(machine.retention_due(&limit, LATER_MS - 1), None);
        assert_eq!(machine.retention_due(&limit, LATER_MS), trim_to(10));
    }

    #[test]
    fn placeholders_do_not_count_towards_retention_limits_on_messages_and_bytes() {
        let mut machine = PartitionMachine::new(PARTITION);
        let mut index = 0;
        let limits = [Retention { messages: Some(500), ..NONE }, Retention { bytes: Some(5_000), ..NONE }];
        import(&mut machine, &mut index, 10, b"real");
        import(&mut machine, &mut index, 10_000, b"");
        for limit in &limits {
            assert_eq!(machine.retained().due(limit, 0), trim_to(10), "an ordinary partition");
            assert_eq!(
                machine.retention_due(limit, LATER_MS),
                None,
                "a promotion was interrupted before it marked them"
            );
        }

        let deleted = vec![std::ops::Range { start: Offset::new(10), end: Offset::new(10_010) }];
        let marking = ImportStep::Positions(Positions { deleted, ..Positions::default() });
        apply(&mut machine, &mut index, PartitionCommand::ImportStep(marking));
        import(&mut machine, &mut index, 499, b"real");
        for limit in &limits {
            assert_eq!(machine.retention_due(limit, LATER_MS), None);
        }
        assert_eq!(machine.retention_due(&Retention { age_ms: Some(1), ..limits[0] }, 1), trim_to(10_509));

        import(&mut machine, &mut index, 1, b"real");
        apply(&mut machine, &mut index, PartitionCommand::ImportStep(ImportStep::Finish { series: 0, time_ms: 0 }));
        assert_eq!(machine.retention_due(&limits[0], 0), trim_to(10_010), "500 messages follow the gap");
    }
}
