//! Decides whether the source has removed messages in a way that makes a copy wrong (docs/design/copies.md).
//!
//! A backup or a mirror first reads a partition's positions and log end, its *cut*, and copies the messages afterwards.
//! Meanwhile queues, retention, compaction and erasure go on removing messages. These functions compare the `cut` with
//! `now`, a later answer of the same partition. `copied` is the offset up to which the messages were copied before that
//! answer. The functions do no I/O.

use quorate_proto::v1::ExportPartitionResponse;

/// Whether the cut is *outrun*: a topic that frees acknowledged messages may have freed some that the copy lacks, and
/// that are still unacknowledged in the cut's positions. The copy then needs another cut.
pub(crate) fn is_outrun(cut: &ExportPartitionResponse, copied: u64, now: &ExportPartitionResponse) -> bool {
    // Only a topic that frees acknowledged messages reports this offset.
    let Some(needed_offset) = cut.needed_offset else { return false };
    if copied >= cut.end_offset {
        return false;
    }

    // Messages that a client has removed with Kafka's `DeleteRecords` aren't needed: the copy removes them too.
    let first_needed = needed_offset.max(copied).max(now.removed_before_offset);
    let was_rewritten = now.generation != cut.generation;
    was_rewritten || now.log_start_offset > first_needed
}

/// Whether the cut is *overtaken*: retention or compaction has removed messages that the copy lacks, and that are
/// unsettled in the cut's positions. A subscription may have moved those messages to another topic after the cut, so
/// that the copy has them in neither topic.
pub(crate) fn is_overtaken(cut: &ExportPartitionResponse, copied: u64, now: &ExportPartitionResponse) -> bool {
    let Some(unsettled_offset) = cut.unsettled_offset else { return false };
    let first_needed = unsettled_offset.max(copied);
    // A topic that frees acknowledged messages is judged by `is_outrun` instead.
    if cut.needed_offset.is_some() || first_needed >= cut.end_offset {
        return false;
    }

    let by_retention = now.log_start_offset > first_needed.max(now.removed_before_offset);
    let by_compaction = now.compacted_offset > first_needed.max(cut.compacted_offset);
    by_retention || by_compaction
}

/// Whether the copy may *revive* a key's old value. If the source has both compacted and deleted messages since the
/// cut, it may have removed an old record that the copy has already, and also the newer record that had replaced it.
/// The copy then has only the old record.
pub(crate) fn may_revive(cut: &ExportPartitionResponse, now: &ExportPartitionResponse) -> bool {
    now.compacted_offset > cut.compacted_offset && now.deletions != cut.deletions
}

/// Whether a copy may lack deletions that the source no longer reports.
///
/// A *freeing round* is a rewrite that removes deleted messages from the source's log. The source reports the offsets
/// of only its last round. So a copy that is one round behind can still catch up, but not one that is two behind.
pub(crate) fn has_missed_deletions(source_rounds: u64, copy_rounds: u64) -> bool {
    source_rounds > copy_rounds + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cut of a queue that ends at offset 100, and whose positions need the messages from offset 40 on.
    fn queue_cut() -> ExportPartitionResponse {
        ExportPartitionResponse { needed_offset: Some(40), ..topic_cut() }
    }

    /// The cut of an ordinary topic that ends at offset 100, and whose messages are unsettled from offset 40 on.
    fn topic_cut() -> ExportPartitionResponse {
        ExportPartitionResponse { end_offset: 100, unsettled_offset: Some(40), ..Default::default() }
    }

    fn starting_at(log_start_offset: u64) -> ExportPartitionResponse {
        ExportPartitionResponse { log_start_offset, ..Default::default() }
    }

    fn compacted_to(compacted_offset: u64) -> ExportPartitionResponse {
        ExportPartitionResponse { compacted_offset, ..Default::default() }
    }

    #[test]
    fn a_queue_outruns_a_cut_when_it_frees_a_needed_message_that_is_not_copied_yet() {
        for (copied, log_start, expected) in
            [(0, 40, false), (0, 41, true), (60, 60, false), (60, 61, true), (99, 200, true), (100, 200, false)]
        {
            assert_eq!(is_outrun(&queue_cut(), copied, &starting_at(log_start)), expected, "{copied}, {log_start}");
        }
    }

    #[test]
    fn a_rewrite_outruns_the_cut_of_a_queue_until_the_copy_is_complete() {
        let rewritten = ExportPartitionResponse { generation: 7, ..Default::default() };
        assert!(is_outrun(&queue_cut(), 99, &rewritten));
        assert!(!is_outrun(&queue_cut(), 100, &rewritten));
    }

    #[test]
    fn retention_overtakes_a_cut_when_it_removes_an_unsettled_message_that_is_not_copied_yet() {
        for (copied, log_start, expected) in
            [(0, 40, false), (0, 41, true), (60, 60, false), (60, 61, true), (99, 200, true), (100, 200, false)]
        {
            assert_eq!(is_overtaken(&topic_cut(), copied, &starting_at(log_start)), expected, "{copied}, {log_start}");
        }
    }

    #[test]
    fn only_a_compaction_after_the_cut_that_covers_unsettled_messages_overtakes_it() {
        assert!(!is_overtaken(&topic_cut(), 0, &compacted_to(40)));
        assert!(is_overtaken(&topic_cut(), 0, &compacted_to(41)));

        let compacted_before = ExportPartitionResponse { compacted_offset: 70, ..topic_cut() };
        assert!(!is_overtaken(&compacted_before, 0, &compacted_to(70)));
        assert!(is_overtaken(&compacted_before, 0, &compacted_to(71)));
    }

    #[test]
    fn a_queue_is_never_overtaken_and_another_topic_is_never_outrun() {
        assert!(!is_overtaken(&queue_cut(), 0, &starting_at(90)));
        assert!(!is_outrun(&topic_cut(), 0, &starting_at(90)));
    }

    #[test]
    fn a_cut_without_unsettled_messages_is_never_overtaken() {
        let settled = ExportPartitionResponse { unsettled_offset: None, ..topic_cut() };
        assert!(!is_overtaken(&settled, 0, &starting_at(90)));
    }

    #[test]
    fn messages_that_a_client_has_removed_neither_outrun_nor_overtake_a_cut() {
        for (log_start, expected) in [(70, false), (71, true)] {
            let now = ExportPartitionResponse { removed_before_offset: 70, ..starting_at(log_start) };
            assert_eq!(is_outrun(&queue_cut(), 0, &now), expected);
            assert_eq!(is_overtaken(&topic_cut(), 0, &now), expected);
        }
    }

    #[test]
    fn a_value_may_be_revived_only_after_both_a_compaction_and_a_deletion() {
        let cut = ExportPartitionResponse { deletions: 3, ..compacted_to(50) };
        for (compacted_offset, deletions, expected) in [(50, 3, false), (51, 3, false), (50, 4, false), (51, 4, true)] {
            let now = ExportPartitionResponse { deletions, ..compacted_to(compacted_offset) };
            assert_eq!(may_revive(&cut, &now), expected, "{compacted_offset}, {deletions}");
        }
    }

    #[test]
    fn a_copy_misses_deletions_once_it_is_two_freeing_rounds_behind() {
        assert_eq!([2, 3, 4, 5].map(|rounds| has_missed_deletions(rounds, 3)), [false, false, false, true]);
    }
}
