//! Resident memory of a node's process.

#![allow(clippy::unwrap_used)]

use std::fs;

use crate::support::Cluster;

/// The limit leaves a margin for the allocator, which takes memory in huge pages of 2 MiB.
#[test]
fn an_idle_replica_takes_less_than_70_kib() {
    const PARTITIONS: u64 = 1000;
    let cluster = Cluster::start(1);
    let resident_kib = || {
        let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid(1).unwrap())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap()
    };
    let before = resident_kib();
    cluster.line(&format!("topic create many --partitions {PARTITIONS} --timeout 60s")).ok();
    cluster.wait_healthy();
    let each_kib = resident_kib().saturating_sub(before) / PARTITIONS;
    assert!(each_kib < 70, "{each_kib} KiB per replica");
}
