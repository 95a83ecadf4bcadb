//! `quorate sub` as a worker: messages that it fetched and didn't print are redelivered without counting an attempt.

#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use crate::support::{Cluster, eventually, finish};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const JOBS: u64 = 300;

/// Creates jobs so large that a pipe holds few, and a subscription with five attempts.
fn prepare() -> Cluster {
    let cluster = Cluster::start(1);
    cluster.run(&["topic", "create", "dead", "--partitions", "1", "--replication-factor", "1"]).ok();
    cluster.run(&["topic", "create", "jobs", "--partitions", "2", "--replication-factor", "1"]).ok();
    cluster
        .run(&[
            "subscription",
            "create",
            "work",
            "--topic",
            "jobs",
            "--from",
            "earliest",
            "--dead-letter-topic",
            "dead",
        ])
        .ok();
    let jobs: String = (0..JOBS).map(|job| format!("{job:04} {:8000}\n", "")).collect();
    cluster.user().run_with_input(&["pub", "jobs"], jobs.as_bytes()).ok();
    cluster
}

fn worker(cluster: &Cluster) -> Child {
    cluster.user().command(&["sub", "work", "-o", "raw"]).stderr(Stdio::null()).spawn().unwrap()
}

fn number(cluster: &Cluster, field: &str) -> u64 {
    cluster.run(&["subscription", "get", "work", "-o", "json"]).ok().object()[field].as_u64().unwrap()
}

/// Reads only the first line that the worker prints.
fn first_line(sub: &mut Child) -> String {
    // A larger buffer would read further jobs from the pipe.
    let mut lines = BufReader::with_capacity(512, sub.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap()
}

#[test]
fn sub_neither_acks_nor_counts_attempts_for_messages_unread_from_its_stdout() {
    let cluster = prepare();
    // Read one line and close the pipe, as `quorate sub work | head -1` does.
    let mut sub = worker(&cluster);
    first_line(&mut sub);
    sub.wait().unwrap();
    assert!(number(&cluster, "acknowledged_total") <= 1, "one job was read");

    // A job that kills its worker doesn't cause other jobs to be dead-lettered.
    for _ in 0..6 {
        let mut sub = worker(&cluster);
        let output = sub.stdout.take().unwrap();
        let mut lines = BufReader::with_capacity(512, output).lines();
        lines.next().unwrap().unwrap();
        sub.kill().unwrap();
        sub.wait().unwrap();
        eventually("its messages are free again", || (number(&cluster, "in_flight_messages") == 0).then_some(()));
    }
    let dead = cluster.run(&["read", "dead", "--exit", "-o", "json"]).ok().objects().len();
    assert!(dead <= 2, "{dead} dead letters, and the workers had two jobs at a time");

    // A worker whose output is blocked stops on SIGTERM, and returns the jobs that it didn't print.
    let acknowledged = number(&cluster, "acknowledged_total");
    let sub = worker(&cluster);
    eventually("it has jobs", || (number(&cluster, "in_flight_messages") > 0).then_some(()));
    kill(Pid::from_raw(i32::try_from(sub.id()).unwrap()), Signal::SIGTERM).unwrap();
    assert_eq!(finish(sub, &["sub", "work"]).code, Some(0));
    assert!(number(&cluster, "acknowledged_total") <= acknowledged + 1);
    assert_eq!(number(&cluster, "in_flight_messages"), 0);

    // --prefetch limits the jobs in flight.
    let mut sub = cluster.user().command(&["sub", "work", "--prefetch", "3", "-o", "raw"]).spawn().unwrap();
    eventually("it has jobs", || (number(&cluster, "in_flight_messages") > 0).then_some(()));
    assert!((1..=3).contains(&number(&cluster, "in_flight_messages")));
    sub.kill().unwrap();
    sub.wait().unwrap();
}

#[test]
fn sub_does_not_nack_messages_unread_from_its_stdout() {
    let cluster = prepare();
    // Read one line and close the pipe, as `quorate sub work --nack "no time" | head -1` does.
    let returning = ["sub", "work", "--nack", "no time", "-o", "raw"];
    let mut sub = cluster.user().command(&returning).stderr(Stdio::null()).spawn().unwrap();
    first_line(&mut sub);
    sub.wait().unwrap();
    eventually("its messages are free again", || (number(&cluster, "in_flight_messages") == 0).then_some(()));
    let taken = cluster.run(&["sub", "work", "--count", &JOBS.to_string(), "-o", "json"]).ok().objects();
    let charged = taken.iter().filter(|job| job["delivery_attempt"].as_u64() > Some(1)).count();
    assert!(charged <= 1, "{charged} jobs were returned, and one was read");
}
