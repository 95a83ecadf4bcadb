//! The test that catches each planted bug, with its expected output and its time limit.

mod rewrites;
mod storage;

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

const fn row(bug: &'static str, detector: Detector, caught_by: &'static str, seconds: u64) -> Row {
    Row { bug, detector, caught_by, seconds }
}

const fn test(tier: u8, target: &'static str, test: &'static str) -> Detector {
    Detector::Test { tier, target, test }
}

const fn simulation(seeds: &'static [u64], options: &'static [&'static str]) -> Detector {
    Detector::Simulation { seeds, options }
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
/// In these seeds the cluster is closed.
const CLOSED: &[u64] =
    &[5_000_001, 5_000_003, 5_000_004, 5_000_006, 5_000_007, 5_000_009, 5_000_010, 5_000_012, 5_000_013];
const SEEDS: &[u64] = &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12];

/// These seeds end with a restore from snapshots. The options leave little but the closing checks.
const CLOSING: Detector = simulation(
    &[5_000_000_001, 5_000_000_003, 5_000_000_020, 5_000_000_036, 5_000_000_044, 5_000_000_054],
    &["--workload", "log", "--faults", "none", "--seconds", "5", "--tick", "5"],
);

const KAFKA: &[&str] = &["--workload", "kafka", "--faults", "slow-disk", "--seconds", "15", "--tick", "5"];

const SCENARIOS: Detector = test(1, "model", "scenarios::every_scenario_file_produces_its_expected_output");

/// Every row.
pub(crate) fn rows() -> impl Iterator<Item = &'static Row> {
    storage::ROWS.iter().chain(ROWS).chain(rewrites::ROWS)
}

const ROWS: &[Row] = &[
    row(
        "older-copy-votes",
        test(
            3,
            "quorate_consensus",
            "older_copy_tests::a_node_restored_from_an_old_disk_copy_forms_no_majority_with_a_lagging_follower",
        ),
        "an older copy accepts a peer",
        90,
    ),
    row(
        "fork-confirmed",
        test(
            3,
            "quorate_consensus",
            "fork_tests::a_follower_does_not_continue_after_an_entry_with_the_same_id_and_other_content",
        ),
        "node 3 is rebuilt",
        90,
    ),
    row("older-majority-elects", CLOSING, "replicas are not equal", 180),
    row("slow-disk-leads", CLOSING, "it keeps leading", 180),
    row("leaders-flap", CLOSING, "terms keep rising", 180),
    row(
        "record-skipped-at-border",
        test(2, "storage", "records::every_offset_is_readable_with_every_byte_limit"),
        "assertion `left == right` failed",
        60,
    ),
    row(
        "purge-takes-checkpoint",
        test(3, "quorate_consensus", "retention_tests::a_follower_behind_the_log_start_catches_up_to_the_same_state"),
        "replica did not catch up",
        120,
    ),
    row(
        "snapshot-lacks-last-entry",
        test(3, "quorate_consensus", "retention_tests::a_follower_behind_the_log_start_catches_up_to_the_same_state"),
        "assertion `left == right` failed",
        120,
    ),
    row(
        "snapshot-lacks-last-entry",
        simulation(WITH_RETENTION, &["--workload", "log", "--faults", "crash,power,partition", "--seconds", "40"]),
        "StateMachineSafety",
        60,
    ),
    row(
        "followers-do-not-sync",
        simulation(SEEDS, &["--workload", "log", "--faults", "blackout", "--seconds", "40"]),
        "CommittedOnQuorum",
        60,
    ),
    row(
        "sent-counted-as-stored",
        simulation(SEEDS, &["--workload", "log", "--faults", "blackout", "--seconds", "40"]),
        "CommittedOnQuorum",
        60,
    ),
    row(
        "received-taken-for-committed",
        test(3, "quorate_consensus", "flow_tests::a_follower_does_not_expose_uncommitted_records"),
        "a follower shows what one of three disks has",
        90,
    ),
    row(
        "received-taken-for-committed",
        simulation(SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "CommittedOnQuorum",
        60,
    ),
    row(
        "stale-leader-reads",
        simulation(SEEDS, &["--workload", "log", "--faults", "partition", "--seconds", "40"]),
        "stale read:",
        60,
    ),
    row(
        "answer-before-commit",
        test(3, "quorate_consensus", "flow_tests::a_forwarded_command_releases_its_permit_at_the_senders_timeout"),
        "`Result::unwrap_err()` on an `Ok` value",
        90,
    ),
    row(
        "answer-before-commit",
        simulation(SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "lost write:",
        60,
    ),
    row(
        "wiped-disk-welcome",
        test(3, "quorate_consensus", "cluster_tests::a_node_whose_disk_was_replaced_is_refused"),
        "groups.reachable(NodeId::new(",
        90,
    ),
    row(
        "unbounded-disk-queue",
        test(3, "quorate_consensus", "flow_tests::a_leader_with_a_stalled_disk_refuses_commands_at_its_queue_limit"),
        "limits.queued_bytes",
        90,
    ),
    row(
        "unmentioned-data-deleted",
        test(5, "server", "three_nodes::acknowledged_messages_survive_rolling_and_full_restarts"),
        "assertion `left == right` failed",
        180,
    ),
    row(
        "dedup-missing-in-checkpoint",
        test(1, "model", "partition_reference::the_machine_agrees_with_the_reference"),
        "Test failed: assertion failed: `(left == right)`",
        120,
    ),
    row(
        "dedup-missing-in-checkpoint",
        simulation(WITH_RETENTION, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "duplicate:",
        60,
    ),
    row(
        "dedup-lost-at-failover",
        simulation(SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "duplicate:",
        60,
    ),
    row(
        "repeat-under-new-epoch",
        simulation(SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "duplicate:",
        60,
    ),
    row(
        "unknown-reported-as-failed",
        simulation(SEEDS, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "aborted read:",
        60,
    ),
    row(
        "retention-trims-too-much",
        test(
            1,
            "quorate_model",
            "partition::log_segments::tests::retention_never_trims_the_log_below_a_configured_limit",
        ),
        "assertion `left == right` failed",
        20,
    ),
    row(
        "retention-trims-too-much",
        simulation(WITH_RETENTION, &["--workload", "log", "--faults", "all", "--seconds", "20"]),
        "trimmed too much:",
        60,
    ),
    row(
        "ack-lost-at-failover",
        simulation(SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "redelivered:",
        60,
    ),
    row(
        "ack-before-commit",
        simulation(SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "redelivered:",
        60,
    ),
    row(
        "order-broken-by-nack",
        simulation(SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "key order:",
        60,
    ),
    row(
        "early-delivery",
        simulation(SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "early:",
        60,
    ),
    row(
        "dead-letter-twice",
        simulation(SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "dead letter twice:",
        180,
    ),
    row(
        "expired-delivered",
        test(1, "model", "delivery_reference::deliveries_and_settlements_match_the_reference_model"),
        "not at",
        120,
    ),
    row(
        "expired-delivered",
        simulation(SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "expired:",
        60,
    ),
    row(
        "filter-lost-at-failover",
        simulation(SEEDS, &["--workload", "queue", "--faults", "all", "--seconds", "20"]),
        "unwanted:",
        60,
    ),
    row(
        "replica-id-reused",
        test(1, "model", "placement::rebalancing_converges_after_any_sequence_of_node_changes"),
        "a replica id is never used again",
        120,
    ),
    row(
        "level-not-asked",
        test(5, "server", "upgrade::a_seek_that_must_keep_older_messages_waits_for_the_upgrade"),
        "the hold refuses the command of level 7",
        180,
    ),
    row(
        "purge-before-checkpoint",
        simulation(WITH_RETENTION, &["--workload", "log", "--faults", "crash,power", "--seconds", "40"]),
        "replicas:",
        60,
    ),
    row(
        "founded-unasked",
        test(5, "server", "identity::replaced_initial_voters_do_not_bootstrap_a_second_cluster"),
        "accepted by a second cluster",
        180,
    ),
    row(
        "lost-majority-ignored",
        test(5, "founding", "a_cluster_without_a_majority_names_the_nodes_that_it_lacks"),
        "isn't in the log",
        180,
    ),
    row(
        "responses-unbounded",
        test(5, "quorate_broker", "log::convert::packing::tests::responses_are_limited_by_their_encoded_size"),
        "assertion `left == right` failed",
        20,
    ),
    row("removed-stays-in-hand", SCENARIOS, "delivery_removed", 20),
    row("stored-counts-as-tried", SCENARIOS, "delivery_in_store", 20),
    row(
        "nack-overtaken-in-client",
        test(
            5,
            "quorate_client",
            "subscriber::batch::tests::a_nack_revokes_later_deliveries_of_the_key_until_a_new_batch_starts",
        ),
        "assertion failed",
        20,
    ),
    row(
        "quota-per-node",
        test(5, "quorate_broker", "access::quotas::tests::a_rate_quota_limits_the_combined_traffic_of_all_nodes"),
        "B/s",
        20,
    ),
    row(
        "call-unguarded",
        test(5, "server", "access::every_rpc_requires_a_key_and_permission"),
        "\"PurgeMessages\"",
        60,
    ),
    row(
        "revoked-key-stays",
        test(5, "server", "access::keys_and_grants_apply_at_every_node_and_revocation_ends_streams"),
        "Elapsed",
        60,
    ),
    row(
        "revoked-key-stays",
        simulation(CLOSED, &["--workload", "log", "--faults", "restart", "--seconds", "20"]),
        "audit:",
        60,
    ),
    row(
        "inputs-twice",
        simulation(SEEDS, &["--workload", "transactions", "--faults", "crash", "--seconds", "30"]),
        "torn:",
        60,
    ),
    row(
        "staged-twice",
        simulation(SEEDS, &["--workload", "transactions", "--faults", "crash", "--seconds", "30"]),
        "torn:",
        60,
    ),
    row(
        "merged-overlap",
        test(1, "model", "transactions::an_outbox_entry_is_appended_to_its_destination_exactly_once"),
        "once and in order",
        20,
    ),
    row(
        "stale-lookup-accepted",
        test(1, "model", "transactions::commits::a_message_id_is_appended_once_despite_late_proposals"),
        "each id once",
        20,
    ),
    row(
        "decided-twice",
        test(1, "model", "transactions::commits::the_first_decision_on_a_half_message_is_final"),
        "the first decision",
        20,
    ),
    row(
        "version-checked-by-leader-only",
        simulation(SEEDS, &["--workload", "streams", "--faults", "crash", "--seconds", "20"]),
        "streams:",
        60,
    ),
    row(
        "compensation-overtakes-action",
        simulation(SEEDS, &["--workload", "sagas", "--faults", "crash", "--seconds", "20"]),
        "sagas:",
        60,
    ),
    row(
        "out-of-range-without-barrier",
        simulation(SEEDS, &["--workload", "kafka", "--faults", "partition", "--seconds", "20", "--tick", "5"]),
        "OFFSET_OUT_OF_RANGE",
        240,
    ),
    row("commit-fenced-outside-apply", simulation(SEEDS, KAFKA), "kafka offsets:", 120),
    row("batch-after-end", simulation(SEEDS, KAFKA), "kafka transactions:", 120),
    row(
        "audited-twice",
        simulation(CLOSED, &["--workload", "log", "--faults", "crash", "--seconds", "40"]),
        "audit:",
        60,
    ),
];
