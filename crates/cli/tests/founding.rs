//! A cluster that is closed from its first start, as docs/operating/security.md describes it.

#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Child;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::support::{User, eventually, finish};

/// A standalone node that logs to a file, killed on drop.
struct Server {
    process: Child,
    log: PathBuf,
}

/// Returns settings that make a node listen on free ports.
fn any_port() -> [String; 3] {
    ["client", "peer", "metrics"].map(|name| format!("listen.{name}=127.0.0.1:0"))
}

impl Server {
    /// Starts a node that this machine reaches as 127.0.0.1, on free ports.
    fn start(user: &User, data: &Path, options: &[&str]) -> Server {
        let data_dir = format!("node.data_dir={}", data.display());
        let any_port = any_port();
        let mut line = vec!["server", "--host", "127.0.0.1", "--set", "log.format=json", "--set", &data_dir];
        line.extend(any_port.iter().flat_map(|setting| ["--set", setting]));
        line.extend(options);
        let log = data.with_extension("log");
        let mut command = user.command(&line);
        command.stdout(File::create(&log).unwrap()).stderr(File::options().append(true).open(&log).unwrap());
        Server { process: command.spawn().unwrap(), log }
    }

    /// Waits for the node's startup log line, and returns an address from it.
    fn address(&self, field: &str) -> String {
        eventually("the node logs its addresses", || {
            let log = fs::read_to_string(&self.log).unwrap();
            let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let started = lines.into_iter().find(|line| line.to_string().contains("node started"))?;
            Some(started.get("fields").unwrap_or(&started)[field].as_str()?.to_owned())
        })
    }

    fn stop(mut self) {
        kill(Pid::from_raw(i32::try_from(self.process.id()).unwrap()), Signal::SIGTERM).unwrap();
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both calls may fail if the process has exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn access_control_can_be_enforced_from_a_clusters_first_start() {
    let user = User::new();
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let text = |name: &str| path(name).display().to_string();
    let run = |line: &str| user.run(&line.split(' ').collect::<Vec<_>>());

    let first = Server::start(&user, &path("1"), &["--found"]);
    let address = first.address("client");
    // A request that arrives while the cluster bootstraps waits. It is never served without a key.
    run(&format!("--server {address} --timeout 20s topic ls")).fails(1, &["has no API key"]);
    let key = path("1/admin.key");
    assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
    run(&format!("context set production {address} --ca-file {} --key-file {}", text("1/ca.pem"), text("1/admin.key")))
        .ok();
    run("context use production").ok();
    assert_eq!(run("access mode").ok().text(), "closed\n");
    assert!(run("access whoami").ok().text().contains("key:admin"));
    let secret = fs::read_to_string(&key).unwrap();
    assert!(!fs::read_to_string(&first.log).unwrap().contains(secret.trim()), "the key is in the log");

    let peer = first.address("peer");
    uninvited_node_is_refused(&user, &peer, &text("stranger"));
    let others = ["2", "3"].map(|node| {
        let invitation = format!("{}.invitation", text(node));
        run(&format!("node invite --file {invitation}")).ok();
        let invitation = format!("cluster.invitation_file={invitation}");
        Server::start(&user, &path(node), &["--join", &peer, "--set", &invitation])
    });
    let is_whole = || {
        let nodes = run("node ls -o json");
        (nodes.code == Some(0) && nodes.objects().iter().filter(|node| node["state"] == "up").count() == 3)
            .then_some(())
    };
    eventually("three nodes are up", is_whole);
    run("topic create orders --partitions 3").ok();
    run("pub orders 1").ok();

    // The key file can be moved away, and the first node rejoins as one of three.
    fs::rename(&key, path("admin.key")).unwrap();
    run(&format!(
        "context set production {address},{} --ca-file {} --key-file {}",
        others[0].address("client"),
        text("1/ca.pem"),
        text("admin.key")
    ))
    .ok();
    first.stop();
    let first = Server::start(&user, &path("1"), &["--join", &others[0].address("peer")]);
    eventually("the first node is back", is_whole);
    assert_eq!(run("read orders --exit -o raw").ok().text(), "1\n");
    assert!(!key.exists());
    first.stop();
}

/// Starts a node with the data directory `data` and no invitation, and checks that it can't join through `peer`.
fn uninvited_node_is_refused(user: &User, peer: &str, data: &str) {
    let data_dir = format!("node.data_dir={data}");
    let mut uninvited = vec!["server", "--join", peer, "--set", &data_dir];
    let any_port = any_port();
    uninvited.extend(any_port.iter().flat_map(|setting| ["--set", setting]));
    finish(user.command(&uninvited).spawn().unwrap(), &["server"])
        .fails(1, &["CERTIFICATE_REQUIRED", "quorate node invite"]);
}

#[test]
fn initial_voters_of_an_access_controlled_cluster_need_the_same_key() {
    let user = User::new();
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("admin.key").display().to_string();
    let start = |file: &str| {
        let settings = [
            "node.id=1",
            "cluster.voters=1=127.0.0.1:1,2=127.0.0.1:2",
            "listen.client=127.0.0.1:0",
            "listen.peer=127.0.0.1:0",
            "listen.metrics=",
            format!("node.data_dir={}/data", directory.path().display()).as_str(),
            format!("cluster.admin_key_file={file}").as_str(),
        ]
        .map(|setting| format!("--set={setting}"));
        let line: Vec<&str> = ["server"].into_iter().chain(settings.iter().map(String::as_str)).collect();
        user.run(&line)
    };
    start(&key).fails(1, &["cluster.admin_key_file", &key, "All founding nodes need the same key", "openssl rand"]);
    fs::write(&key, "hunter2\n").unwrap();
    let result = start(&key)
        .fails(1, &["cluster.admin_key_file", "doesn't contain an API key", "32 to 1000 letters and digits"]);
    assert!(!result.err.contains("hunter2"), "{}", result.err);
    user.run(&["server", "--found", "--set", "cluster.voters=1=127.0.0.1:1", "--set", "node.data_dir=x"])
        .fails(1, &["cluster.found", "can't be combined with cluster.voters"]);
}
