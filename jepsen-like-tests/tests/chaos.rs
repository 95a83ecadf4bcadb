//! Short runs of real clusters: processes are killed and frozen, and as root the network is partitioned.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::Command;

use quorate_jepsen::history::{Action, Event, History, Phase};

fn chaos(arguments: &[&str]) -> (bool, String) {
    run("chaos", &[arguments, &["--verbose"]].concat())
}

fn run(subcommand: &str, arguments: &[&str]) -> (bool, String) {
    let program = env!("CARGO_BIN_EXE_harness");
    let quorate = Path::new(program).with_file_name("quorate");
    assert!(quorate.exists(), "build the broker first: cargo build --workspace --bins");
    let output = Command::new(program).arg(subcommand).args(arguments).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.success(), text(&output.stdout) + &text(&output.stderr))
}

#[test]
fn real_nodes_lose_no_message_under_kills_and_network_partitions() {
    let (_, printed) = chaos(&["--list"]);
    let skipped: Vec<&str> = printed.lines().filter(|line| line.contains(" skipped: ")).collect();
    println!("{}", skipped.join("\n"));
    // `.ci/run` sets this variable as root, where every fault must be available.
    assert!(skipped.is_empty() || std::env::var_os("QUORATE_SKIP_NOTHING").is_none(), "{skipped:#?}");
    let faults = if skipped.is_empty() { "kill-leader,power,partition" } else { "kill-leader,pause" };
    let (passed, printed) =
        chaos(&["--faults", faults, "--duration", "25s", "--load", "light", "--large-bytes", "32000"]);
    assert!(passed && printed.contains("\nverdict: pass\n"), "{printed}");
}

#[test]
fn real_subscriptions_are_drained_while_leaders_are_killed_and_nodes_paused() {
    let faults = ["--workload", "queue", "--faults", "kill-leader,pause", "--duration", "20s", "--load", "light"];
    let (passed, printed) = chaos(&faults);
    assert!(passed && printed.contains("\nverdict: pass\n"), "{printed}");
}

/// The seed decides whether the first `replace` destroys the disk or the database.
fn assert_replaced(seed: &str, lost: &str) {
    let (passed, printed) =
        chaos(&["--faults", "replace,kill", "--duration", "10s", "--load", "light", "--seed", seed]);
    assert!(passed && printed.contains("\nverdict: pass\n") && printed.contains(lost), "{printed}");
}

#[test]
fn machines_that_lose_their_disks_rejoin_under_new_node_ids() {
    assert_replaced("2", "lost its disk");
}

#[test]
fn a_machine_whose_database_is_damaged_replaces_its_node_by_itself() {
    assert_replaced("1", "lost its database");
}

#[test]
fn a_killed_leader_is_replaced_before_it_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let histories = directory.path().to_str().unwrap();
    let (passed, printed) = run("failover", &["--kills", "1", "--only", "kill", "--histories", histories]);
    let row = printed.lines().find(|line| line.starts_with("| kill-leader")).unwrap_or_default();
    let cells: Vec<&str> = row.split('|').map(str::trim).collect();
    let [_, _, "1", p50, p99, max, "pass", _] = cells[..] else { panic!("{printed}") };
    assert!(passed && max.parse::<u64>().unwrap() > 0 && p50 == max && p99 == max, "{printed}");

    // The fault's first event follows the kill, and its last event is the restart.
    let text = std::fs::read_to_string(directory.path().join("kill-leader.jsonl")).unwrap();
    let events = History::parse(&text).unwrap().events;
    let is_restart = |event: &Event| event.phase == Phase::Ok && matches!(event.action, Action::Fault { .. });
    let restart = events.iter().position(is_restart).unwrap();
    let kill = events[restart].op;
    let is_acknowledged = |event: &Event| event.phase == Phase::Ok && matches!(event.action, Action::Publish { .. });
    assert!(
        events[..restart].iter().any(|event| event.op > kill && is_acknowledged(event)),
        "no message was published and acknowledged between the kill and the restart: {printed}"
    );
}

#[test]
fn a_repeated_option_uses_its_last_value() {
    let (_, printed) = chaos(&["--faults", "none", "--faults", "earthquake"]);
    assert!(printed.contains("there is no fault \"earthquake\""), "{printed}");
}

#[test]
fn an_unknown_fault_name_is_rejected() {
    let (passed, printed) = chaos(&["--faults", "kill,earthquake"]);
    assert!(!passed && printed.contains("there is no fault \"earthquake\""), "{printed}");
}
