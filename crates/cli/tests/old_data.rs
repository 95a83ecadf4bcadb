//! The data directories and backups of every release open with all their content. `old-data/write.py` wrote them, and
//! describes what they hold.

mod expected;
mod nodes;

use expected::Source;
use nodes::{FOUNDERS, Nodes};
use quorate_model::FEATURE_LEVEL;
use serde_json::json;

/// Defines tests that call the functions of the same names for one release.
macro_rules! tests {
    ($release:literal: $($test:ident),*) => {
        $(#[test]
        fn $test() {
            super::$test($release);
        })*
    };
}

/// Defines a module for each release, with the tests that all must pass, and those in the brackets.
macro_rules! releases {
    ($($module:ident = $release:literal [$($further:ident),*];)*) => {
        $(mod $module {
            tests!($release: all_nodes_start, two_nodes_serve_until_the_third_returns $(, $further)*);
        })*

        #[test]
        fn every_fixture_is_tested() {
            let files = std::fs::read_dir(nodes::FIXTURES).expect("the fixtures");
            let names = files.map(|file| file.expect("a file").file_name().into_string().expect("a name"));
            let mut stored = Vec::from_iter(names.filter_map(|name| name.strip_suffix(".tar.xz").map(str::to_owned)));
            let mut tested = [$($release),*];
            stored.sort();
            tested.sort_unstable();
            assert_eq!(stored, tested);
        }
    };
}

releases! {
    v0_1_level_1 = "0.1.0-level-1" [a_hold_is_refused, a_lost_node_is_replaced];
    v0_1_level_2 = "0.1.0-level-2" [the_backup_is_restored];
    v0_2 = "0.2.0" [the_backup_is_restored];
    v0_3 = "0.3.0" [the_backup_is_restored];
    v0_4 = "0.4.0" [the_backup_is_restored, a_hold_is_refused, a_lost_node_is_replaced];
    v0_5 = "0.5.0" [the_backup_is_restored, topics_gain_the_kept_time_and_no_job_goes];
}

fn all_nodes_start(release: &'static str) {
    let mut nodes = Nodes::unpack(release);
    nodes.start(&FOUNDERS);
    nodes.wait_healthy();

    expected::compare(&nodes, Source::Directories);
    accepts_writes(&nodes);
    is_upgraded(&nodes);
}

/// Node 3 stopped first, so node 2 alone has the newest data.
fn two_nodes_serve_until_the_third_returns(release: &'static str) {
    let mut nodes = Nodes::unpack(release);
    nodes.start(&[2, 3]);
    nodes.wait_for_leaders();

    expected::compare(&nodes, Source::Directories);
    accepts_writes(&nodes);

    nodes.start(&[1]);
    is_upgraded(&nodes);
}

fn a_lost_node_is_replaced(release: &'static str) {
    let mut nodes = Nodes::unpack(release);
    nodes.start(&[1, 2]);
    nodes.wait_for_leaders();

    nodes.join_as_node_4();
    nodes.line("node replace 3 4").ok();

    is_upgraded(&nodes);
    expected::compare(&nodes, Source::Directories);
}

fn a_hold_is_refused(release: &'static str) {
    let mut nodes = Nodes::unpack(release);

    // The second round would start if the first had raised the level.
    for _ in 0..2 {
        for output in nodes.run_to_their_end(&FOUNDERS, "cluster.hold_upgrade=true") {
            output.fails(1, &["cluster.hold_upgrade", "finish-upgrade"]);
        }
    }

    nodes.start(&FOUNDERS);
    is_upgraded(&nodes);
}

fn the_backup_is_restored(release: &'static str) {
    let mut nodes = Nodes::unpack(release);
    let mut lost = vec!["node-1", "node-2", "node-3", "tier"];
    let mut restore = "restore backup --skip-offsets 0 --accept-exposure -o json".to_owned();
    match release {
        // Its backups have no keys, so the new cluster stays open.
        "0.1.0-level-2" => std::fs::remove_file(nodes.path("admin.key")).expect("a key"),
        // Its backups have no blobs, so the new cluster needs the old store.
        "0.2.0" => restore += " --with-access",
        _ => {
            restore += " --with-access";
            lost.push("blobs");
        }
    }
    for directory in lost {
        nodes.empty(directory);
    }
    // The new cluster has another certificate authority.
    std::fs::remove_file(nodes.path("ca.pem")).expect("a certificate");
    nodes.start(&FOUNDERS);
    nodes.wait_healthy();

    let restored = nodes.line(&restore).ok().object();
    for sender in restored["senders"].as_array().into_iter().flatten().filter(|sender| sender["state"] == "paused") {
        let command = if sender["kind"] == "schedule" { "schedule resume --catch-up" } else { "subscription resume" };
        nodes.line(&format!("{command} {}", sender["name"].as_str().expect("a name"))).ok();
    }

    nodes.wait_healthy();
    expected::compare(&nodes, Source::Backup);
    accepts_writes(&nodes);
}

/// The fixture's topics keep everything, so this creates those with the former default while the upgrade is held.
fn topics_gain_the_kept_time_and_no_job_goes(release: &'static str) {
    let mut nodes = Nodes::unpack(release);
    nodes.start_holding_upgrade();
    nodes.wait_healthy();
    let times = |topic: &str| {
        let topic = nodes.line(&format!("topic get {topic} -o json")).ok().object();
        json!([topic["retention"], topic["acknowledged_retention"]])
    };
    for line in ["create plain", "create compacted", "update compacted --compact", "create chosen --retention 7d"] {
        nodes.line(&format!("topic {line}")).ok();
    }
    let week = json!([{ "age": "7d" }, null]);
    assert_eq!(times("plain"), week);
    nodes.line("backup create held").ok();
    let grant_viewer = || nodes.line("access grant key:screen viewer --on a.*");
    grant_viewer().fails(1, &["NOT_YET_SUPPORTED"]);
    let notices = nodes.line("diagnose --watch 1s").err;
    assert!(notices.contains("topic plain keeps messages beyond 7 days"), "{notices}");
    assert!(!notices.contains("topic chosen keeps"), "{notices}");

    nodes.line("cluster finish-upgrade").ok();
    is_upgraded(&nodes);
    grant_viewer().ok();
    nodes.line("restore held --topic plain --as restored").ok();
    assert_eq!(["plain", "restored"].map(times), [json!([{}, "7d"]), json!([{}, "7d"])]);
    assert_eq!(["chosen", "compacted", "a.orders"].map(times), [week, json!([{}, null]), json!([{}, null])]);

    // 0.5.0 had announced the removal of two jobs in each queue. One was abandoned, and no filter took the other.
    for queue in ["a.reported", "b.reported", "a.kept", "b.kept"] {
        crate::support::eventually("both jobs count as unhandled", || {
            let topic = nodes.line(&format!("topic get {queue} -o json")).ok().object();
            (topic["partition_status"][0]["cleanup"]["unhandled"]["messages"] == 2).then_some(())
        });
        let stored = nodes.line(&format!("read {queue} --from earliest --exit -o raw")).ok().text();
        assert_eq!(stored, "handled\nabandoned\nother\n", "{queue}");
    }
}

/// Uses an old subscription, and a new queue, which most releases didn't have.
fn accepts_writes(nodes: &Nodes) {
    nodes.line("pub a.orders --key anna new").ok();
    assert_eq!(nodes.line("sub a.billing --count 1 -o json").ok().object()["data"], "new");

    nodes.line("topic create new-jobs --queue").ok();
    nodes.line("subscription create new-workers --topic new-jobs").ok();
    nodes.line("pub new-jobs job").ok();
    assert_eq!(nodes.line("sub new-workers --count 1 -o json").ok().object()["data"], "job");
}

/// Checks that the cluster is complete at today's level, and that replicas which replayed their logs equal those which
/// loaded a checkpoint.
fn is_upgraded(nodes: &Nodes) {
    nodes.wait_healthy();
    crate::support::eventually("the level has risen", || {
        (nodes.line("cluster health -o json").object()["feature_level"] == FEATURE_LEVEL).then_some(())
    });
    nodes.line("cluster verify").ok();
}
