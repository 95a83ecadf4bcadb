//! Resident memory of a node's process.

#![allow(clippy::unwrap_used)]

use std::fs;

use crate::support::Cluster;

/// Huge pages would make the reserved buffers of each replica resident: about 1.9 MiB.
#[test]
fn an_idle_replica_takes_well_under_a_mebibyte() {
    const PARTITIONS: u64 = 200;
    let cluster = Cluster::start(1);
    let status = |field: &str| {
        let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid(1).unwrap())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap()
    };
    assert_eq!(status("THP_enabled:"), 0);
    let before = status("VmRSS:");
    cluster.line(&format!("topic create many --partitions {PARTITIONS}")).ok();
    cluster.wait_healthy();
    let each_kib = status("VmRSS:").saturating_sub(before) / PARTITIONS;
    assert!(each_kib < 600, "{each_kib} KiB per replica");
}
