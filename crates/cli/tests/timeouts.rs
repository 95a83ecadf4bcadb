//! `--timeout` ends a reader and a subscriber whose partition has no leader. A command says so if it has to shorten the
//! timeout to a limit.

#![allow(clippy::unwrap_used)]

use crate::support::{Cluster, eventually};

#[test]
fn a_reader_and_a_subscriber_fail_when_their_leader_has_lost_its_quorum() {
    let cluster = Cluster::start(3);
    for line in ["topic create orders", "subscription create billing --topic orders", "pub orders first"] {
        cluster.line(line).ok();
    }
    let printed = |name: &str| std::fs::read_to_string(cluster.user().home().join(name)).unwrap_or_default();
    let mut running = [("read orders --from earliest", "read.log"), ("sub billing", "sub.log")].map(|(line, log)| {
        let file = std::fs::File::create(cluster.user().home().join(log)).unwrap();
        let arguments: Vec<&str> = line.split(' ').chain(["--timeout", "5s", "-o", "raw"]).collect();
        let mut command = cluster.user().command(&arguments);
        (crate::support::Running(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap()), log)
    });
    eventually("both have begun", || running.iter().all(|(_, log)| printed(log).contains("first")).then_some(()));
    let leader = cluster.leader("orders", 0);
    for follower in (1..=3).filter(|node| *node != leader) {
        cluster.line(&format!("dev kill {follower}")).ok();
    }
    for (process, log) in &mut running {
        let status = eventually(log, || process.0.try_wait().unwrap());
        assert!(!status.success() && printed(log).contains("NO_LEADER"), "{}", printed(log));
    }
}

#[test]
fn a_request_reports_that_its_timeout_is_shortened() {
    let cluster = Cluster::start(1);
    cluster.line("request nobody x --timeout 31s").fails(1, &["--timeout is shortened to 30s"]);
    assert!(!cluster.line("request nobody x --timeout 30s").fails(1, &["NO_REPLIER"]).err.contains("shortened"));
}
