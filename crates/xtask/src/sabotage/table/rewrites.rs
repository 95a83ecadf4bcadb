//! The rows for the planted bugs of rewrites, queues, the tier and idle subscriptions.

use super::{Detector, Row, reference, row, saved, test};

/// A test with three simulated nodes.
const fn scenario(bug: &'static str, name: &'static str, caught_by: &'static str) -> Row {
    row(bug, test(4, "simulation", name), caught_by, 120)
}

const ERASURE: Detector =
    test(2, "storage", "disk::sweep::an_erasure_leaves_no_file_with_a_purged_entry_or_a_deleted_row");

pub(super) const ROWS: &[Row] = &[
    row(
        "rewrite-cursor-unchecked",
        test(1, "model", "rewrites::copies_are_accepted_only_at_the_cursor_of_their_generation"),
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
    row(
        "aborted-record-replaces",
        test(
            5,
            "server",
            "kafka::transactions::compaction::an_aborted_record_replaces_no_value_and_old_backups_get_a_placeholder",
        ),
        "the compaction is wrong",
        60,
    ),
    scenario(
        "append-time-replaced",
        "compaction::compaction_keeps_the_last_value_of_each_key_at_its_offset",
        "the copies were wrong",
    ),
    row(
        "plain-copy-counts-as-compacted",
        test(1, "model", "rewrites::a_rewrite_that_does_not_compact_leaves_the_compacted_offset"),
        "counts as compacted",
        20,
    ),
    row(
        "trim-ignores-seek",
        test(1, "model", "rewrites::a_trim_of_settled_messages_is_refused_unless_it_names_the_current_seek_count"),
        "ignores a seek",
        20,
    ),
    scenario(
        "purge-within-deduplication-window",
        "queues::messages_that_stay_for_their_deduplication_ids_do_not_fill_a_queue",
        "the cleanup stays at",
    ),
    scenario(
        "scanner-skips-match",
        "siblings::subscriptions_that_skip_a_message_share_their_log_entries",
        "a message was skipped",
    ),
    reference("skip-counts-as-handled", "FAILED: "),
    reference("default-start-is-latest", "FAILED: the backlog is too low"),
    saved("lane-filters-unevaluated", "excluded-scheduled-jobs-count-as-owed"),
    saved("share-start-is-position", "share-start-passes-open-jobs"),
    saved("letters-not-reopened", "removed-policy-strands-letters"),
    saved("marks-are-consumer", "redrive-marks-count-as-consumer"),
    saved("redrive-ignores-condition", "redriven-job-skipped-by-route-vanishes"),
    saved("finished-job-freed-at-once", "late-job-stays-after-its-end"),
    saved("filter-change-unnoted", "filtered-job-shows-as-done"),
    saved("error-texts-kept", "erasure-leaves-error-text"),
    scenario(
        "settled-counts-towards-limit",
        "unhandled::acknowledged_jobs_behind_a_scheduled_one_neither_count_nor_stay",
        "acknowledged jobs fill the queue",
    ),
    row(
        "rewrite-ignores-seek",
        test(1, "model", "rewrites::jobs::freeing_jobs_is_refused_after_a_seek_or_with_an_unknown_subscription"),
        "ignores a seek",
        20,
    ),
    row(
        "outrun-cut-accepted",
        test(6, "cli", "queue_copies::jobs_that_a_queue_removes_during_a_backup_are_restored_as_acknowledged"),
        "neither handled nor waiting",
        120,
    ),
    row(
        "mirror-drops-copy",
        test(6, "cli", "queue_copies::a_mirrored_queue_keeps_its_jobs_and_their_states_until_a_newer_sync_completes"),
        "synced jobs are dropped",
        120,
    ),
    row(
        "mirror-keeps-own-log",
        test(
            6,
            "cli",
            "replaced_copies::a_mirror_matches_its_source_after_a_message_deletion_whichever_cluster_had_compacted",
        ),
        "the mirror has other values",
        120,
    ),
    row(
        "trim-forgets-deletions",
        test(6, "cli", "replaced_copies::a_mirror_drops_a_deleted_message_but_keeps_those_that_only_retention_removed"),
        "the copy has other messages",
        120,
    ),
    row(
        "erasure-keeps-generation",
        test(6, "cli", "erased_copies::after_a_new_backup_and_a_prune_no_file_of_the_backup_has_an_erased_message"),
        "the backup has an erased message",
        120,
    ),
    row(
        "erasure-skips-staged",
        test(6, "cli", "erased_copies::no_file_holds_a_deleted_message_of_a_transaction_or_a_discarded_half_message"),
        "a staged message stays",
        120,
    ),
    row("erasure-skips-journal", ERASURE, "still has the purged-entry", 60),
    row("erasure-skips-state", ERASURE, "still has the deleted-row", 60),
    row(
        "rewrite-ignores-open-transaction",
        test(5, "server", "kafka::transactions::compaction::a_compaction_waits_for_an_open_transaction"),
        "has replaced a value",
        60,
    ),
    scenario(
        "tier-deletes-after-unknown-outcome",
        "tier_faults::a_manifest_whose_proposal_has_timed_out_is_kept",
        "messages are lost",
    ),
    scenario(
        "tier-deletes-later-versions",
        "tier_faults::a_leader_that_is_cut_off_deletes_nothing_of_its_successor",
        "messages are lost",
    ),
    scenario(
        "tier-keeps-orphans",
        "tier_faults::the_upload_of_a_killed_leader_is_deleted_although_no_other_follows",
        "left behind",
    ),
    scenario(
        "tier-failure-read-as-gap",
        "tier_faults::an_outage_of_ten_minutes_fails_no_publish_and_causes_no_gap",
        "the read doesn't fail",
    ),
    scenario(
        "tier-hash-unchecked",
        "tier_faults::a_missing_or_changed_object_is_reported_until_it_is_back",
        "the read doesn't fail",
    ),
    scenario(
        "tier-erasure-skips-objects",
        "tier::an_erasure_covers_the_bucket_without_a_grace_period",
        "holds an erased message",
    ),
    scenario(
        "tier-snapshot-starts-log",
        "tier::a_replica_that_was_away_gets_only_the_local_part_and_serves_everything",
        "a follower lacks the tier",
    ),
];
