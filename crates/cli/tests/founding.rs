//! A cluster that is secured from its first start, as docs/operating/security.md describes it.

#![allow(clippy::unwrap_used)]

mod exposure;
mod plaintext;
mod server;
mod tapped;
mod voters;

use std::fs;
use std::os::unix::fs::PermissionsExt;

use self::server::{Server, any_port};
use crate::support::{User, eventually, finish};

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
    start(&key).fails(1, &["cluster.admin_key_file", &key, "need the same key", "openssl rand"]);
    fs::write(&key, "hunter2\n").unwrap();
    let result = start(&key)
        .fails(1, &["cluster.admin_key_file", "doesn't contain an API key", "32 to 1000 letters and digits"]);
    assert!(!result.err.contains("hunter2"), "{}", result.err);
    user.run(&["server", "--found", "--set", "cluster.voters=1=127.0.0.1:1", "--set", "node.data_dir=x"])
        .fails(1, &["cluster.found", "can't be combined with cluster.voters"]);
}
