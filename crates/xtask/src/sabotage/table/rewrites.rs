//! The rows for the planted bugs of rewrites and queues.

use super::{KAFKA, Row, simulation, test};

/// A test with three simulated nodes.
const fn scenario(bug: &'static str, name: &'static str, caught_by: &'static str) -> Row {
    test(bug, (4, "simulation", name), caught_by, 120)
}

/// In these seeds leaders begin rewrites at random.
const WITH_REWRITES: &[u64] = &[6_000_000_001, 6_000_000_002, 6_000_000_003, 6_000_000_004];

pub(super) const ROWS: &[Row] = &[
    test(
        "rewrite-cursor-unchecked",
        (1, "model", "rewrites::copies_are_accepted_only_at_the_cursor_of_their_generation"),
        "a wrong step is accepted",
        20,
    ),
    scenario(
        "slices-renumbered",
        "compaction::compaction_keeps_the_last_value_of_each_key_at_its_offset",
        "survivors differ",
    ),
    scenario(
        "tombstone-goes-at-once",
        "compaction::compaction_keeps_the_last_value_of_each_key_at_its_offset",
        "survivors differ",
    ),
    scenario(
        "incomplete-replica-serves",
        "compaction::a_replica_that_receives_copies_serves_all_of_them_or_none",
        "lacks copies",
    ),
    scenario("floor-unchecked", "compaction::a_watch_that_missed_a_tombstone_is_reset", "isn't told"),
    scenario("read-end-fixed", "compaction::a_read_to_the_end_that_spans_a_compaction_misses_no_key", "missed a key"),
    scenario(
        "late-deletion-forgotten",
        "erasure::a_message_that_is_deleted_during_a_rewrite_stays_deleted",
        "has returned",
    ),
    scenario("erased-stream-forgotten", "erasure::an_erased_stream_keeps_its_version", "version is forgotten"),
    scenario(
        "queue-ignores-delayed",
        "queues::a_queue_frees_only_what_precedes_the_oldest_needed_message",
        "was freed",
    ),
    test(
        "aborted-record-replaces",
        (
            5,
            "server",
            "kafka::transactions::compaction::an_aborted_record_replaces_nothing_and_a_released_exporter_is_refused",
        ),
        "the compaction is wrong",
        60,
    ),
    simulation("rewrite-ignores-open-transaction", (WITH_REWRITES, KAFKA), "kafka transactions:", 120),
];
