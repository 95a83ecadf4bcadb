//! The rows for the planted bugs in how a node writes, recovers and repairs the data on its disk.

use super::{Detector, Row, SEEDS, row, simulation, test};

const CRASH: Detector = test(2, "storage", "crash::a_simulated_disk_crashed_at_any_step_recovers_a_prefix");
const TORN_WRITES: Detector =
    test(2, "quorate_storage", "rocks::journal::sync::tests::torn_writes_lose_no_synced_commit_and_are_never_read");
const REPAIR_PROOFS: Detector = test(
    2,
    "quorate_storage",
    "raft_log::repair::tests::repair_accepts_a_peers_entry_only_if_it_is_provably_identical",
);
const PREFIX: &str = "the recovered state is after none of the writes";

pub(super) const ROWS: &[Row] = &[
    row("ack-before-fsync", CRASH, PREFIX, 60),
    row(
        "ack-before-fsync",
        test(2, "storage", "disk::mounted::acknowledged_writes_survive_a_power_cut_with_a_journal_from_the_start"),
        "was acknowledged",
        120,
    ),
    row("vote-not-synced", CRASH, PREFIX, 60),
    row(
        "fsync-error-ignored",
        test(2, "quorate_storage", "log_writer::tests::after_a_write_error_later_writes_fail_and_are_not_written"),
        "the loop ends",
        20,
    ),
    row("truncated-entries-cached", CRASH, "assertion `left == right` failed", 60),
    row("checkpoint-in-two-steps", CRASH, "assertion `left == right` failed", 60),
    row(
        "flip-taken-for-torn-tail",
        test(2, "storage", "disk::damage::wal_damage_is_detected_by_a_later_sync_marker"),
        "was acknowledged",
        120,
    ),
    row(
        "flip-taken-for-torn-tail",
        test(2, "storage", "disk::damage::journal_damage_is_detected_by_a_later_commit_or_file"),
        "was acknowledged",
        120,
    ),
    row("repair-takes-other-term", REPAIR_PROOFS, "term: 2, index: 3", 20),
    row(
        "repair-undoes-removal",
        test(
            2,
            "quorate_storage",
            "raft_log::repair::tests::an_entry_that_is_removed_during_its_fetch_is_not_written_back",
        ),
        "right: None",
        20,
    ),
    row("repair-asks-one-peer", REPAIR_PROOFS, "left: None", 20),
    row(
        "repair-not-stored",
        test(2, "quorate_storage", "raft_log::repair::tests::a_repair_is_durable"),
        "injected checksum mismatch",
        20,
    ),
    row(
        "repair-not-stored",
        simulation(SEEDS, &["--workload", "log", "--faults", "damaged-entries", "--seconds", "15", "--tick", "5"]),
        "stuck:",
        120,
    ),
    row(
        "entry-checksum-skipped",
        test(2, "storage", "disk::damage::damage_to_a_directory_with_a_journal_is_reported_or_harmless"),
        "holds an entry that nobody wrote",
        120,
    ),
    row("torn-frame-replayed", TORN_WRITES, "a torn entry is in the log", 120),
    row("journal-directory-not-synced", TORN_WRITES, "a crash looks like damage", 120),
];
