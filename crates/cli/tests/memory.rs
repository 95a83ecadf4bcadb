//! Resident memory of a node's process.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use crate::support::{Cluster, eventually};

fn resident_kib(cluster: &Cluster) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid(1).unwrap())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap()
}

/// The limit leaves a margin for the allocator, which takes memory in huge pages of 2 MiB.
#[test]
fn an_idle_replica_takes_less_than_70_kib() {
    const PARTITIONS: u64 = 1000;
    let cluster = Cluster::start(1);
    let before = resident_kib(&cluster);
    cluster.line(&format!("topic create many --partitions {PARTITIONS} --timeout 60s")).ok();
    cluster.wait_healthy();
    let each_kib = resident_kib(&cluster).saturating_sub(before) / PARTITIONS;
    assert!(each_kib < 70, "{each_kib} KiB per replica");
}

/// Each reader fills its socket and stops. If readers didn't reserve memory from the budget, their messages would take
/// about 200 MiB of one node.
#[test]
fn paused_readers_of_large_messages_take_little_more_memory_than_the_read_ahead_budget() {
    const READERS: usize = 150;
    const GROWTH_MIB_MAX: u64 = 110;
    let cluster = Cluster::start(1);
    cluster.reconfigure(1, &[("limits", "read_ahead_bytes", Some("8MiB"))]);
    cluster.wait_healthy();
    cluster.line("topic create large").ok();
    let line = String::from_iter(std::iter::repeat_with(fastrand::alphanumeric).take(675_000)) + "\n";
    cluster.user().run_with_input(&["pub", "large"], line.repeat(12).as_bytes()).ok();
    let before = resident_kib(&cluster);
    let paused = [(); READERS].map(|()| {
        let mut socket = TcpStream::connect(&cluster.node(1).client).unwrap();
        socket.write_all(b"GET /v1/topics/large:read?start.earliest HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
        socket
    });
    // Some readers have data, and the others wait for their memory.
    for socket in &paused {
        let mut status = [0; 12];
        socket.peek(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }
    let mut last = 0;
    let settled = eventually("the memory stops growing", || {
        // The interval between two samples.
        std::thread::sleep(Duration::from_secs(1));
        let now = resident_kib(&cluster);
        (now <= std::mem::replace(&mut last, now)).then_some(now)
    });
    let growth_mib = settled.saturating_sub(before) >> 10;
    assert!(growth_mib < GROWTH_MIB_MAX, "{growth_mib} MiB");
}
