//! Signal handling of long-running commands: SIGHUP, and the log line for the signal that stops them.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::{Cluster, Running, User, eventually};

fn send(process: &Running, signal: Signal) {
    kill(Pid::from_raw(i32::try_from(process.0.id()).unwrap()), signal).unwrap();
}

fn wait_for_line(file: &Path, text: &str) {
    eventually(text, || fs::read_to_string(file).is_ok_and(|log| log.contains(text)).then_some(()));
}

/// Waits until a process has installed its handler of SIGHUP.
fn wait_for_handler(process: &Running) {
    eventually("the process handles SIGHUP", || {
        let status = fs::read_to_string(format!("/proc/{}/status", process.0.id())).unwrap();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
        (u64::from_str_radix(mask.trim(), 16).unwrap() & 1 == 1).then_some(())
    });
}

#[test]
fn a_node_and_a_gateway_survive_sighup_and_log_the_signal_that_stops_them() {
    let cluster = Cluster::start(1);
    let path = |name: &str| cluster.user().home().join(name);
    cluster.line("dev kill 1").ok();
    let mut node = cluster.start_server(1, &[&format!("log.file={}", path("node.log").display())]);
    wait_for_line(&path("node.log"), "node started");
    fs::rename(path("node.log"), path("rotated.log")).unwrap();
    send(&node, Signal::SIGHUP);
    wait_for_line(&path("node.log"), "reloading certificates");
    cluster.wait_healthy();

    let mut gateway = cluster.background("gateway --listen 127.0.0.1:0", "gateway.log");
    wait_for_handler(&gateway);
    send(&gateway, Signal::SIGHUP);
    wait_for_line(&path("gateway.log"), "reloaded the certificates");

    for (process, log) in [(&mut gateway, "gateway.log"), (&mut node, "node.log")] {
        send(process, Signal::SIGTERM);
        assert!(process.0.wait().unwrap().success());
        wait_for_line(&path(log), "SIGTERM");
    }
}

#[test]
fn a_foreground_cluster_stops_its_nodes_on_sighup_and_a_subscriber_dies_of_it() {
    let user = User::new();
    // Reset the handling of SIGHUP, because the tests themselves may run under `nohup`, which ignores it.
    let start = |arguments: &[&str], log: &str| {
        let quorate = user.command(arguments);
        let mut command = std::process::Command::new("env");
        command.arg("--default-signal=HUP").arg(quorate.get_program()).args(arguments).env_remove("QUORATE_SERVER");
        command.envs(quorate.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let log = fs::File::create(user.home().join(log)).unwrap();
        Running(command.current_dir(user.home()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    };
    let mut cluster = start(&["dev", "--nodes", "1", "--ephemeral"], "dev.log");
    eventually("the cluster serves", || (user.run(&["topic", "create", "jobs"]).code == Some(0)).then_some(()));
    user.run(&["subscription", "create", "workers", "--topic", "jobs"]).ok();
    let mut subscriber = start(&["sub", "workers"], "sub.log");
    wait_for_handler(&subscriber);
    send(&subscriber, Signal::SIGHUP);
    assert_eq!(subscriber.0.wait().unwrap().signal(), Some(Signal::SIGHUP as i32));
    wait_for_line(&user.home().join("sub.log"), "stopping on SIGHUP");

    send(&cluster, Signal::SIGHUP);
    assert!(cluster.0.wait().unwrap().success());
    user.run(&["dev", "status"]).fails(1, &["no development cluster"]);
}
