//! The test that catches each planted bug, with its expected output and its time limit.

mod rewrites;

use std::fmt;
use std::time::Duration;

/// A bug and what catches it. A bug may have several rows: each must catch it.
pub(crate) struct Row {
    pub(crate) bug: &'static str,
    pub(crate) detector: Detector,
    /// Text that the output must contain: the violated property or the failed assertion. Other failures do not count.
    pub(crate) caught_by: &'static str,
    seconds: u64,
}

/// The test or simulation that must catch a bug.
pub(crate) enum Detector {
    /// One test of the workspace.
    Test {
        /// The test's tier in docs/internals/testing.md.
        tier: u8,
        /// The test program: an integration test target, or a crate.
        target: &'static str,
        /// The test's path within the program.
        test: &'static str,
    },
    /// The simulation, with one seed after another until one fails.
    Simulation { seeds: &'static [u64], options: &'static [&'static str] },
    /// The reference model, with the drawn sequences of one seed after another until one fails.
    Reference { seeds: &'static [u64] },
    /// The reference model, with the saved sequence of this name.
    Saved { sequence: &'static str },
}

impl Row {
    /// The time limit: several times the duration on an idle machine with two cores.
    pub(crate) fn limit(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

impl Detector {
    /// The integration test target to build, if any.
    pub(crate) fn integration_test(&self) -> Option<&'static str> {
        match self {
            Detector::Test { target, .. } if !target.starts_with("quorate_") => Some(target),
            _ => None,
        }
    }
}

impl fmt::Display for Detector {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Detector::Test { tier, target, test } => write!(out, "{tier}, {target}: `{test}`"),
            Detector::Simulation { options, .. } => write!(out, "4, simulation `{}`", options.join(" ")),
            Detector::Reference { .. } => write!(out, "4, reference model"),
            Detector::Saved { sequence } => write!(out, "4, reference model: `{sequence}`"),
        }
    }
}

const fn test(
    bug: &'static str,
    (tier, target, test): (u8, &'static str, &'static str),
    caught_by: &'static str,
    seconds: u64,
) -> Row {
    Row { bug, detector: Detector::Test { tier, target, test }, caught_by, seconds }
}

const fn simulation(
    bug: &'static str,
    (seeds, options): (&'static [u64], &'static [&'static str]),
    caught_by: &'static str,
    seconds: u64,
) -> Row {
    Row { bug, detector: Detector::Simulation { seeds, options }, caught_by, seconds }
}

const fn reference(bug: &'static str, mismatch: &'static str) -> Row {
    Row { bug, detector: Detector::Reference { seeds: SEEDS }, caught_by: mismatch, seconds: 240 }
}

/// A bug that undoes the mend of a fault, and the sequence that was saved for that fault.
const fn saved(bug: &'static str, sequence: &'static str) -> Row {
    Row { bug, detector: Detector::Saved { sequence }, caught_by: "mismatch: ", seconds: 60 }
}

/// In these seeds retention removes the head of the log, so that nodes come back through snapshots.
const WITH_RETENTION: &[u64] = &[3, 6, 9, 12, 15];
/// In these seeds nodes begin with an older version.
const OLDER: &[u64] = &[3_000_001, 3_000_002, 3_000_004];
/// In these seeds the cluster is closed.
const CLOSED: &[u64] =
    &[5_000_001, 5_000_003, 5_000_004, 5_000_006, 5_000_007, 5_000_009, 5_000_010, 5_000_012, 5_000_013];
const SEEDS: &[u64] = &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12];

/// These seeds end with a restore from snapshots. The options leave little but the closing checks.
const CLOSING: (&[u64], &[&str]) = (
    &[5_000_000_001, 5_000_000_003, 5_000_000_020, 5_000_000_036, 5_000_000_044, 5_000_000_054],
    &["--workload", "log", "--faults", "none", "--seconds", "5", "--tick", "5"],
);

const KAFKA: &[&str] = &["--workload", "kafka", "--faults", "slow-disk", "--seconds", "15", "--tick", "5"];

const CRASH: (u8, &str, &str) = (2, "storage", "crash::a_simulated_disk_crashed_at_any_step_recovers_a_prefix");
const SCENARIOS: (u8, &str, &str) = (1, "model", "scenarios::every_scenario_file_produces_its_expected_output");
const TORN_WRITES: (u8, &str, &str) =
    (2, "quorate_storage", "rocks::journal::sync::tests::torn_writes_lose_no_synced_commit_and_are_never_read");
const REPAIR_PROOFS: (u8, &str, &str) =
    (2, "quorate_storage", "raft_log::repair::tests::repair_accepts_a_peers_entry_only_if_it_is_provably_identical");
const PREFIX: &str = "the recovered state is after none of the writes";

/// Every row.
pub(crate) fn rows() -> impl Iterator<Item = &'static Row> {
    ROWS.iter().chain(rewrites::ROWS)
}

const ROWS: &[Row] = &[
    test("ack-before-fsync", CRASH, PREFIX, 60),
    test(
        "ack-before-fsync",
        (2, "storage", "disk::mounted::acknowledged_writes_survive_a_power_cut_with_a_journal_from_the_start"),
        "was acknowledged",
        120,
    ),
    test("vote-not-synced", CRASH, PREFIX, 60),
    test(
        "fsync-error-ignored",
        (2, "quorate_storage", "log_writer::tests::after_a_write_error_later_writes_fail_and_are_not_written"),
        "the loop ends",
        20,
    ),
    test("truncated-entries-cached", CRASH, "assertion `left == right` failed", 60),
    test("checkpoint-in-two-steps", CRASH, "assertion `left == right` failed", 60),
    test(
        "flip-taken-for-torn-tail",
        (2, "storage", "disk::damage::wal_damage_is_detected_by_a_later_sync_marker"),
        "was acknowledged",
        120,
    ),
    test(
        "flip-taken-for-torn-tail",
        (2, "storage", "disk::damage::journal_damage_is_detected_by_a_later_commit_or_file"),
        "was acknowledged",
        120,
    ),
    test("repair-takes-other-term", REPAIR_PROOFS, "term: 2, index: 3", 20),
    test(
        "repair-undoes-removal",
        (
            2,
            "quorate_storage",
            "raft_log::repair::tests::an_entry_that_is_removed_during_its_fetch_is_not_written_back",
        ),
        "right: None",
        20,
    ),
    test("repair-asks-one-peer", REPAIR_PROOFS, "left: None", 20),
    test(
        "repair-not-stored",
        (2, "quorate_storage", "raft_log::repair::tests::a_repair_is_durable"),
        "injected checksum mismatch",
        20,
    ),
    simulation(
        "repair-not-stored",
        (SEEDS, &["--workload", "log", "--faults", "damaged-entries", "--seconds", "15", "--tick", "5"]),
        "stuck:",
        120,
    ),
    test(
        "entry-checksum-skipped",
        (2, "storage", "disk::damage::damage_to_a_directory_with_a_journal_is_reported_or_harmless"),
        "holds an entry that nobody wrote",
        120,
    ),
    test("torn-frame-replayed", TORN_WRITES, "a torn entry is in the log", 120),
    test("journal-directory-not-synced", TORN_WRITES, "a crash looks like damage", 120),
    test(
        "older-copy-votes",
        (
            3,
            "quorate_consensus",
            "older_copy_tests::a_node_restored_from_an_old_disk_copy_forms_no_majority_with_a_lagging_follower",
        ),
        "an older copy accepts a peer",
        90,
    ),
    test(
        "fork-confirmed",
        (
            3,
            "quorate_consensus",
            "fork_tests::a_follower_does_not_continue_after_an_entry_with_the_same_id_and_other_content",
        ),
        "node 3 is rebuilt",
        90,
    ),
    simulation("older-majority-elects", CLOSING, "replicas are not equal", 180),
    simulation("slow-disk-leads", CLOSING, "it keeps leading", 180),
    simulation("leaders-flap", CLOSING, "terms keep rising", 180),
    test(
        "record-skipped-at-border",
        (2, "storage", "records::every_offset_is_readable_with_every_byte_limit"),
        "assertion `left == right` failed",
        60,
    ),
    test(
        "purge-takes-checkpoint",
        (3, "quorate_consensus", "retention_tests::a_follower_behind_the_log_start_catches_up_to_the_same_state"),
        "replica did not catch up",
        120,
    ),
    test(
        "snapshot-lacks-last-entry",
        (3, "quorate_consensus", "retention_tests::a_follower_behind_the_log_start_catches_up_to_the_same_state"),
        "assertion `left == right` failed",
        120,
    ),
    simulation(
        "snapshot-lacks-last-entry",
        (WITH_RETENTION, &["--workload", "log", "--faults", "crash,power,partition", "--seconds", "40"]),
        "StateMachineSafety",
        60,
    ),
    simulation(
        "followers-do-not-sync",
        (SEEDS, &["--workload", "log", "--faults", "blackout", "--seconds", "40"]),
        "CommittedOnQuorum",
        60,
    ),
    simulation(
        "sent-counted-as-stored",
        (SEEDS, &["--workload", "log", "--faults", "blackout", "--seconds", "40"]),
        "CommittedOnQuorum",
        60,
    ),
    test(
        "received-taken-for-committed",
        (3, "quorate_consensus", "flow_tests::a_follower_does_not_expose_uncommitted_records"),
        "a follower shows what one of three disks has",
        90,
    ),
    simulation(
        "received-taken-for-committed",
        (SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "CommittedOnQuorum",
        60,
    ),
    simulation(
        "stale-leader-reads",
        (SEEDS, &["--workload", "log", "--faults", "partition", "--seconds", "40"]),
        "stale read:",
        60,
    ),
    test(
        "answer-before-commit",
        (3, "quorate_consensus", "flow_tests::a_forwarded_command_releases_its_permit_at_the_senders_timeout"),
        "`Result::unwrap_err()` on an `Ok` value",
        90,
    ),
    simulation(
        "answer-before-commit",
        (SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "lost write:",
        60,
    ),
    test(
        "wiped-disk-welcome",
        (3, "quorate_consensus", "cluster_tests::a_node_whose_disk_was_replaced_is_refused"),
        "groups.reachable(NodeId::new(",
        90,
    ),
    test(
        "unbounded-disk-queue",
        (3, "quorate_consensus", "flow_tests::a_leader_with_a_stalled_disk_refuses_commands_at_its_queue_limit"),
        "limits.queued_bytes",
        90,
    ),
    test(
        "unmentioned-data-deleted",
        (5, "server", "three_nodes::acknowledged_messages_survive_rolling_and_full_restarts"),
        "assertion `left == right` failed",
        180,
    ),
    test(
        "dedup-missing-in-checkpoint",
        (1, "model", "partition_reference::the_machine_agrees_with_the_reference"),
        "Test failed: assertion failed: `(left == right)`",
        120,
    ),
    simulation(
        "dedup-missing-in-checkpoint",
        (WITH_RETENTION, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "duplicate:",
        60,
    ),
    simulation(
        "dedup-lost-at-failover",
        (SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "duplicate:",
        60,
    ),
    simulation(
        "repeat-under-new-epoch",
        (SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "duplicate:",
        60,
    ),
    simulation(
        "unknown-reported-as-failed",
        (SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "aborted read:",
        60,
    ),
    test(
        "retention-trims-too-much",
        (1, "quorate_model", "partition::log_segments::tests::retention_never_trims_the_log_below_a_configured_limit"),
        "assertion `left == right` failed",
        20,
    ),
    simulation(
        "retention-trims-too-much",
        (WITH_RETENTION, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "trimmed too much:",
        60,
    ),
    simulation(
        "ack-lost-at-failover",
        (SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "redelivered:",
        60,
    ),
    simulation(
        "ack-before-commit",
        (SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "redelivered:",
        60,
    ),
    simulation(
        "order-broken-by-nack",
        (SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "key order:",
        60,
    ),
    simulation("early-delivery", (SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]), "early:", 60),
    simulation(
        "dead-letter-twice",
        (SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "dead letter twice:",
        180,
    ),
    test(
        "expired-delivered",
        (1, "model", "delivery_reference::deliveries_and_settlements_match_the_reference_model"),
        "not at",
        120,
    ),
    simulation(
        "expired-delivered",
        (SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "expired:",
        60,
    ),
    simulation(
        "filter-lost-at-failover",
        (SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "unwanted:",
        60,
    ),
    test(
        "replica-id-reused",
        (1, "model", "placement::rebalancing_converges_after_any_sequence_of_node_changes"),
        "a replica id is never used again",
        120,
    ),
    simulation(
        "purge-before-checkpoint",
        (WITH_RETENTION, &["--workload", "log", "--faults", "crash,power", "--seconds", "40"]),
        "replicas:",
        60,
    ),
    simulation(
        "level-not-asked",
        (OLDER, &["--workload", "log", "--faults", "restart", "--seconds", "20"]),
        // Older nodes are refused at once, which leaves no majority.
        "unending:",
        60,
    ),
    test(
        "founded-unasked",
        (5, "server", "identity::replaced_initial_voters_do_not_bootstrap_a_second_cluster"),
        "accepted by a second cluster",
        180,
    ),
    test(
        "lost-majority-ignored",
        (5, "founding", "a_cluster_without_a_majority_names_the_nodes_that_it_lacks"),
        "isn't in the log",
        180,
    ),
    test(
        "responses-unbounded",
        (5, "quorate_broker", "log::convert::packing::tests::responses_are_limited_by_their_encoded_size"),
        "assertion `left == right` failed",
        20,
    ),
    test("removed-stays-in-hand", SCENARIOS, "delivery_removed", 20),
    test("stored-counts-as-tried", SCENARIOS, "delivery_in_store", 20),
    test(
        "nack-overtaken-in-client",
        (
            5,
            "quorate_client",
            "subscriber::batch::tests::a_nack_revokes_later_deliveries_of_the_key_until_a_new_batch_starts",
        ),
        "assertion failed",
        20,
    ),
    test(
        "quota-per-node",
        (5, "quorate_broker", "access::quotas::tests::a_rate_quota_limits_the_combined_traffic_of_all_nodes"),
        "B/s",
        20,
    ),
    test("call-unguarded", (5, "server", "access::every_rpc_requires_a_key_and_permission"), "\"PurgeMessages\"", 60),
    test(
        "revoked-key-stays",
        (5, "server", "access::keys_and_grants_apply_at_every_node_and_revocation_ends_streams"),
        "Elapsed",
        60,
    ),
    simulation(
        "revoked-key-stays",
        (CLOSED, &["--workload", "log", "--faults", "restart", "--seconds", "20"]),
        "audit:",
        60,
    ),
    simulation(
        "inputs-twice",
        (SEEDS, &["--workload", "transactions", "--faults", "crash", "--seconds", "30"]),
        "torn:",
        60,
    ),
    simulation(
        "staged-twice",
        (SEEDS, &["--workload", "transactions", "--faults", "crash", "--seconds", "30"]),
        "torn:",
        60,
    ),
    test(
        "merged-overlap",
        (1, "model", "transactions::an_outbox_entry_is_appended_to_its_destination_exactly_once"),
        "once and in order",
        20,
    ),
    test(
        "stale-lookup-accepted",
        (1, "model", "transactions::commits::a_message_id_is_appended_once_despite_late_proposals"),
        "each id once",
        20,
    ),
    test(
        "decided-twice",
        (1, "model", "transactions::commits::the_first_decision_on_a_half_message_is_final"),
        "the first decision",
        20,
    ),
    simulation(
        "version-checked-by-leader-only",
        (SEEDS, &["--workload", "streams", "--faults", "crash", "--seconds", "20"]),
        "streams:",
        60,
    ),
    simulation(
        "compensation-overtakes-action",
        (SEEDS, &["--workload", "sagas", "--faults", "crash", "--seconds", "20"]),
        "sagas:",
        60,
    ),
    simulation(
        "out-of-range-without-barrier",
        (SEEDS, &["--workload", "kafka", "--faults", "partition", "--seconds", "20", "--tick", "5"]),
        "OFFSET_OUT_OF_RANGE",
        240,
    ),
    simulation("commit-fenced-outside-apply", (SEEDS, KAFKA), "kafka offsets:", 120),
    simulation("batch-after-end", (SEEDS, KAFKA), "kafka transactions:", 120),
    simulation("audited-twice", (CLOSED, &["--workload", "log", "--faults", "crash", "--seconds", "40"]), "audit:", 60),
];
