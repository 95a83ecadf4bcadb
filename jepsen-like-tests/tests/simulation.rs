//! Runs the simulation, one process per seed. It must be deterministic, pass with correct disks, and detect disks that
//! fake syncs.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

#[path = "simulation/ageing.rs"]
mod ageing;
#[path = "simulation/backlogs.rs"]
mod backlogs;
#[path = "simulation/compaction.rs"]
mod compaction;
#[path = "simulation/dead_letters.rs"]
mod dead_letters;
#[path = "simulation/erasure.rs"]
mod erasure;
#[path = "simulation/findings.rs"]
mod findings;
#[path = "simulation/forecasts.rs"]
mod forecasts;
#[path = "simulation/full_disks.rs"]
mod full_disks;
#[path = "simulation/gaps.rs"]
mod gaps;
#[path = "simulation/lags.rs"]
mod lags;
#[path = "simulation/lists.rs"]
mod lists;
#[path = "simulation/outage.rs"]
mod outage;
#[path = "simulation/queues.rs"]
mod queues;
#[path = "simulation/reference.rs"]
mod reference;
#[path = "simulation/retention.rs"]
mod retention;
#[path = "simulation/scenario.rs"]
mod scenario;
#[path = "simulation/schedules.rs"]
mod schedules;
#[path = "simulation/siblings.rs"]
mod siblings;
#[path = "simulation/steps.rs"]
mod steps;
#[path = "simulation/tier.rs"]
mod tier;
#[path = "simulation/tier_faults.rs"]
mod tier_faults;
#[path = "simulation/unhandled.rs"]
mod unhandled;
#[path = "simulation/workers.rs"]
mod workers;
#[path = "simulation/zones.rs"]
mod zones;

use std::process::Command;

/// The result of one process.
struct Run {
    passed: bool,
    output: String,
}

fn simulate(seed: u64, options: &[&str]) -> Run {
    let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
    let output = command.args(["sim", "--seed"]).arg(seed.to_string()).args(options).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Run { passed: output.status.success(), output: text(&output.stdout) + &text(&output.stderr) }
}

impl Run {
    /// The rest of the line that begins with `name`.
    fn line(&self, name: &str) -> &str {
        let lines = self.output.lines();
        let found = lines.filter_map(|line| line.strip_prefix(name)).next();
        found.unwrap_or_else(|| panic!("no {name} in the output:\n{}", self.output))
    }

    fn assert_passed(&self) {
        assert!(self.passed && self.line("verdict: ") == "pass", "{}", self.output);
    }
}

/// Runs several seeds, two at a time.
fn simulate_all(seeds: &[u64], options: &[&str]) -> Vec<Run> {
    let (left, right) = seeds.split_at(seeds.len() / 2);
    let run = |seeds: &[u64]| seeds.iter().map(|seed| simulate(*seed, options)).collect::<Vec<Run>>();
    std::thread::scope(|scope| {
        let left = scope.spawn(|| run(left));
        let right = run(right);
        left.join().unwrap().into_iter().chain(right).collect()
    })
}

#[test]
fn simulation_traces_are_equal_only_for_equal_seeds() {
    let runs = simulate_all(&[11, 11, 12], &["--workload", "log"]);
    runs.iter().for_each(Run::assert_passed);
    let trace = |run: usize| runs[run].line("trace: ");
    assert_eq!(trace(0), trace(1), "two runs of one seed");
    assert_eq!(runs[0].output, runs[1].output);
    assert_ne!(trace(0), trace(2), "runs of two seeds");
}

/// Mixed workloads and faults on clusters of three and five. Some seeds run twice. `cargo xtask sim` runs more.
#[test]
fn thirty_mixed_seeds_pass() {
    let mut sweep = Command::new(env!("CARGO_BIN_EXE_harness"));
    let output = sweep
        .args(["sweep", "--seeds", "30", "--seed", "1", "--no-shrinking", "--seconds", "15", "--tick", "2"])
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

/// Runs with periods of low load, as in long sweeps, still reach their coverage.
#[test]
fn simulations_with_idle_periods_pass() {
    for job in ["log", "queue", "metadata"] {
        let options = ["--workload", job, "--seconds", "30", "--tick", "5"];
        simulate_all(&[1_000_001, 1_000_002], &options).iter().for_each(Run::assert_passed);
    }
}

/// A machine that lost its disk is refused with its old configuration, and joins as a new node. In the first seed a
/// leader's vote request arrives after its election, and a follower must still accept that leader. In the last one a
/// machine loses its disk twice, so its configuration has no node id.
#[test]
fn a_machine_that_lost_its_disk_cannot_rejoin_under_its_old_id() {
    let options = ["--faults", "replace", "--seconds", "20"];
    simulate_all(&[4_000_000, 4_000_002], &options).iter().for_each(Run::assert_passed);
    simulate(71_320_002, &["--seconds", "40"]).assert_passed();
}

#[test]
fn nodes_outlast_hung_disks_during_partitions() {
    let options = ["--workload", "routes", "--faults", "partition,hung-disk", "--seconds", "15", "--tick", "5"];
    simulate(9_101_000_008, &options).assert_passed();
}

/// Clusters that begin with an older version, whose nodes are upgraded one by one when they restart.
#[test]
fn clusters_of_mixed_versions_lose_nothing() {
    simulate_all(&[3_000_001, 3_000_002], &["--faults", "restart", "--seconds", "20", "--tick", "2"])
        .iter()
        .for_each(Run::assert_passed);
}

/// Every message is delivered and settled in all subscriptions, and is not redelivered afterwards.
#[test]
fn all_messages_are_settled_and_none_is_redelivered() {
    for run in
        simulate_all(&[2, 3, 4, 5, 6, 7], &["--workload", "queue", "--faults", "all", "--seconds", "20", "--tick", "2"])
    {
        run.assert_passed();
    }
}

/// A leader whose clock is wrong by hours or days follows the other nodes' clocks. It neither removes messages early,
/// nor holds back delayed ones.
#[test]
fn simulations_with_clock_faults_pass() {
    // `queue` needs longer to cover everything.
    for (job, seconds) in [("queue", "40"), ("transactions", "20")] {
        let options = ["--workload", job, "--faults", "clock,crash", "--seconds", seconds, "--tick", "2"];
        simulate_all(&[7_000_001, 7_000_002], &options).iter().for_each(Run::assert_passed);
    }
}

#[test]
fn streams_are_linearizable_and_sagas_finish() {
    for job in ["streams", "sagas"] {
        let options = ["--workload", job, "--faults", "crash,partition", "--seconds", "15", "--tick", "5"];
        simulate_all(&[1, 2], &options).iter().for_each(Run::assert_passed);
    }
}

#[test]
fn a_store_stays_linearizable_while_it_is_compacted() {
    let options = ["--workload", "store", "--faults", "crash,partition", "--seconds", "20", "--tick", "5"];
    simulate_all(&[1, 6_000_000_002], &options).iter().for_each(Run::assert_passed);
}

#[test]
fn occurrences_are_published_once_and_cancellations_hold_through_crashes_and_wrong_clocks() {
    let options = ["--workload", "schedules", "--faults", "crash,clock,partition", "--seconds", "20", "--tick", "5"];
    simulate_all(&[1, 20_000_000_002], &options).iter().for_each(Run::assert_passed);
}

/// These seeds have rewrites at random.
#[test]
fn rewrites_change_no_result_of_other_workloads() {
    for job in ["queue", "kafka", "streams"] {
        let options = ["--workload", job, "--faults", "crash", "--seconds", "15", "--tick", "5"];
        simulate_all(&[6_000_000_004, 6_000_000_006], &options).iter().for_each(Run::assert_passed);
    }
}

/// In the second seed the cluster is closed, so the clients authenticate.
#[test]
fn kafka_clients_lose_nothing_and_see_only_committed_transactions() {
    let options = ["--workload", "kafka", "--faults", "crash,partition", "--seconds", "12", "--tick", "5"];
    simulate_all(&[1, 5_000_001], &options).iter().for_each(Run::assert_passed);
}

#[test]
fn share_groups_and_subscribers_settle_every_message_of_their_subscriptions() {
    let options = ["--workload", "shares", "--faults", "crash,partition", "--seconds", "12", "--tick", "5"];
    simulate_all(&[10_000_000_001], &options).iter().for_each(Run::assert_passed);
}

#[test]
fn routes_forward_each_message_once_and_in_order() {
    let options = ["--workload", "routes", "--faults", "crash,partition", "--seconds", "20", "--tick", "2"];
    simulate_all(&[8_000_001, 8_000_002], &options).iter().for_each(Run::assert_passed);
}

/// Moves replicas and drains five nodes during partitions, where RethinkDB 2.1.5 lost writes. Also kills partitioned
/// nodes, as in the test of NATS 2.12.1 (Jepsen's analyses of 2016 and 2025).
#[test]
fn replicas_move_while_the_network_is_cut_and_nodes_are_killed() {
    for (seeds, faults) in [([7, 13], "partition,one-way,flapping"), ([11, 18], "partition,crash")] {
        for run in simulate_all(&seeds, &["--workload", "log", "--seconds", "40", "--tick", "2", "--faults", faults]) {
            run.assert_passed();
            assert!(run.line("operations: ").contains("operation on nodes and replicas ok"), "{}", run.output);
        }
    }
}

/// Machines lose their disks and come back as other nodes, alone and while the network is cut and nodes lose their
/// power.
#[test]
fn disks_are_lost_and_their_nodes_replaced() {
    for (seeds, faults) in [([1, 6], "replace"), ([2_000_003, 2_000_006], "replace,crash,power,partition,one-way")] {
        for run in simulate_all(&seeds, &["--seconds", "30", "--tick", "5", "--faults", faults]) {
            run.assert_passed();
            assert!(run.line("operations: ").contains("operation on nodes and replicas ok"), "{}", run.output);
        }
    }
}

/// Entries are damaged on all nodes at once, alone and among other faults. A run fails if a node stops, or if a copy
/// doesn't get its original bytes back.
#[test]
fn entries_that_are_damaged_on_all_nodes_are_repaired_from_their_last_good_copy() {
    let directory = tempfile::tempdir().unwrap();
    let history = directory.path().join("history.jsonl");
    let options = ["--workload", "log", "--seconds", "15", "--tick", "5", "--faults"];
    simulate(2, &[&options[..], &["damaged-entries", "--history", history.to_str().unwrap()]].concat()).assert_passed();
    let history = std::fs::read_to_string(history).unwrap();
    for detail in [" copies damaged on 3 nodes: ", " copies damaged on 3 nodes, and all nodes restarted: "] {
        let repaired = history.split(detail).skip(1).filter_map(|rest| rest.split_once(" repaired")?.0.parse().ok());
        assert!(repaired.max() >= Some(3_u32), "no fault with{detail}");
    }
    let options = [&options[..], &["damaged-entries,power"]].concat();
    simulate_all(&[3_000_000_001, 3_000_000_003], &options).iter().for_each(Run::assert_passed);
    // The metadata group shrinks from five replicas to three just after the damage.
    simulate(4_000_122_910, &["--seconds", "15", "--tick", "5"]).assert_passed();
    // The leader purges the last good copy of an entry, and its followers restart before they do so too.
    simulate(8_761_231_043, &["--seconds", "20"]).assert_passed();
}

/// In the first seed the cluster is open, and in the second one it is closed.
#[test]
fn a_misbehaving_client_breaks_no_guarantee_of_other_clients() {
    let requests = "pull,extreme ack,extreme nack,extreme transaction,foreign ack,foreign nack,foreign transaction,\
        extreme position,oversized request,empty request,malformed request,reserved producer id,abandoned stream";
    for job in ["queue", "transactions"] {
        let options = ["--workload", job, "--faults", "crash,partition", "--seconds", "20", "--tick", "2"];
        for run in simulate_all(&[2_000_000_002, 2_000_000_006], &options) {
            run.assert_passed();
            for request in requests.split(',') {
                assert!(run.line("operations: ").contains(&format!("{request} ok ")), "{request}: {}", run.output);
            }
        }
    }
}

/// Odd seeds end with a restore of all nodes from snapshots of different ages.
#[test]
fn clusters_with_hung_disks_and_starved_nodes_lose_nothing() {
    let options = ["--workload", "log", "--faults", "hung-disk,starved", "--seconds", "20", "--tick", "5"];
    simulate_all(&[5_000_000_001, 5_000_000_003], &options).iter().for_each(Run::assert_passed);
}

/// Seeds that have found bugs, with the options that they need.
#[test]
fn regression_seeds_pass() {
    // A retried create must not run again after other clients have deleted the topic.
    let found = ["--workload", "metadata", "--seconds", "40", "--faults", "all"];
    for run in simulate_all(&[100, 107, 108], &found) {
        run.assert_passed();
    }
    // A subscriber that closes while it looks for a leader must not spin. In the other run, retention removes
    // unacknowledged messages, and the run must not wait for them.
    for run in simulate_all(&[33, 21], &["--workload", "queue", "--seconds", "40", "--faults", "all"]) {
        run.assert_passed();
    }
    // A node learns of a commit after the others have removed the group. That must not count as a commit without a
    // majority.
    simulate(20113, &["--seconds", "180"]).assert_passed();
    // The run must not destroy a disk while a replica is being rebuilt, which would leave one voter of three.
    simulate(20_270_105_414, &[]).assert_passed();
}

/// Proves that the checkers work: they must detect a disk that acknowledges before it syncs.
#[test]
fn disks_that_acknowledge_before_syncing_are_detected() {
    for run in
        simulate_all(&[1, 2], &["--workload", "log", "--seconds", "15", "--faults", "blackout", "--disk", "lies"])
    {
        assert!(!run.passed && run.line("verdict: ") == "fail", "{}", run.output);
        run.line("  lost write: ");
    }
}

#[test]
fn correct_disks_survive_a_blackout() {
    simulate(1, &["--workload", "log", "--seconds", "15", "--faults", "blackout"]).assert_passed();
}

#[test]
fn a_run_without_enough_coverage_does_not_pass() {
    let run = simulate(1, &["--workload", "log", "--seconds", "0", "--faults", "crash"]);
    assert!(!run.passed && run.line("verdict: ") == "unknown", "{}", run.output);
    assert!(run.output.contains("fault crash never happened"), "{}", run.output);
}
