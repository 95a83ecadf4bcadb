//! A node that other machines can reach runs only in a secured cluster, unless it has `cluster.insecure`.

use std::fs;
use std::path::Path;

use super::server::Server;
use crate::support::{CommandOutput, HOST, User, eventually, in_own_network};

const ALONE: [&str; 2] = ["--set=node.id=1", "--set=cluster.voters=1=127.0.0.1:50052"];
const INSECURE: &str = "--set=cluster.insecure=true";

/// Starts the only initial voter, on the default ports.
fn start_alone(user: &User, options: &[&str]) -> Server {
    Server::start_with_only(user, &user.home().join("data"), &[&ALONE, options].concat())
}

/// Runs a command, in which `~` stands for the home directory.
fn run(user: &User, line: &str) -> CommandOutput {
    user.run(&Vec::from_iter(line.replace('~', user.home().to_str().unwrap()).split(' ')))
}

fn wait_healthy(user: &User, options: &str) {
    run(user, &format!("{options} cluster health --wait")).ok();
}

#[test]
fn a_single_node_with_a_host_secures_its_cluster() {
    in_own_network(|| {
        let user = User::new();
        let node = start_alone(&user, &["--host", HOST]);
        node.logs(&format!("the administrator's key is in {}", user.home().join("data/admin.key").display()));
        let anybody = format!("--server {HOST}:50051 --ca-file ~/data/ca.pem");
        run(&user, &format!("{anybody} topic create orders")).fails(1, &["has no API key"]);
        let administrator = format!("{anybody} --key-file ~/data/admin.key");
        run(&user, &format!("{administrator} topic create orders")).ok();

        for mode in ["open", "observed"] {
            run(&user, &format!("{administrator} access mode {mode}")).fails(1, &["nodes: 1", "cluster.insecure"]);
        }
        node.stop();

        // The setting only permits the change of the mode.
        let node = start_alone(&user, &["--host", HOST, INSECURE]);
        node.address("client");
        assert_eq!(run(&user, &format!("{administrator} access mode")).ok().text(), "closed\n");
        run(&user, &format!("{administrator} access mode observed")).ok();
        node.stop();
        start_alone(&user, &["--host", HOST]).fails(&["the cluster is observed", "cluster.insecure=true"]);
    });
}

#[test]
fn an_open_cluster_listens_beyond_loopback_only_while_it_is_insecure_or_once_it_is_secured() {
    in_own_network(|| {
        let user = User::new();
        let node = start_alone(&user, &[]);
        wait_healthy(&user, "--server 127.0.0.1:50051");
        node.stop();

        // Even an empty cluster isn't secured unasked, because its clients have no keys.
        for listener in ["client", "peer", "kafka", "metrics"] {
            let exposed = format!("--set=listen.{listener}={HOST}:9999");
            let named = format!("other machines can reach listen.{listener} ({HOST}:9999), and the cluster is open");
            start_alone(&user, &[&exposed]).fails(&[&named, "cluster.insecure=true"]);
        }
        assert!(!user.home().join("data/admin.key").exists());
        run(&user, &format!("server check --host {HOST} --set=node.data_dir=~/data {}", ALONE.join(" ")))
            .fails(1, &["the cluster is open", "cluster.insecure=true"]);

        let node = start_alone(&user, &["--host", HOST, INSECURE]);
        let remote = format!("--server {HOST}:50051");
        wait_healthy(&user, &remote);
        run(&user, &format!("{remote} access key create admin --role admin --on * --file ~/admin.key")).ok();
        run(&user, &format!("{remote} access mode observed")).ok();
        fs::write(user.home().join("ca.pem"), run(&user, &format!("{remote} access ca")).ok().out).unwrap();
        let administrator = format!("{remote} --ca-file ~/ca.pem --key-file ~/admin.key");
        eventually("TLS", || run(&user, &format!("{administrator} access mode closed")).code.filter(|code| *code == 0));
        node.stop();

        let _node = start_alone(&user, &["--host", HOST]);
        wait_healthy(&user, &administrator);
    });
}

#[test]
fn a_new_node_that_would_be_in_an_open_cluster_is_refused() {
    in_own_network(|| {
        let user = User::new();
        let voters = format!("--set=node.id=1 --set=cluster.voters=1={HOST}:50052,2={HOST}:2,3={HOST}:3");
        let joiner = format!("--join {HOST}:2");
        for (options, needed) in [(voters, "cluster.admin_key_file"), (joiner, "cluster.invitation_file")] {
            for command in ["server check", "server"] {
                run(&user, &format!("{command} --host {HOST} --set=node.data_dir=~/data {options}"))
                    .fails(1, &["other machines can reach listen.client", needed, "cluster.insecure=true"]);
            }
        }
    });
}

/// Starts a node that other machines can reach, and that joins the node of [`start_alone`] with an invitation.
fn start_invited(user: &User, data: &Path, options: &[&str]) -> Server {
    let own = format!(
        "--join 127.0.0.1:50052 --set=cluster.invitation_file={} --set=listen.client={HOST}:50061 \
         --set=listen.peer=127.0.0.1:50062 --set=listen.metrics=",
        user.home().join("invitation").display()
    );
    Server::start_with_only(user, data, &Vec::from_iter(own.split(' ').chain(options.iter().copied())))
}

#[test]
fn a_node_stops_if_its_cluster_was_opened_while_it_was_down() {
    in_own_network(|| {
        let user = User::new();
        let key = format!("--set=cluster.admin_key_file={}", user.home().join("admin.key").display());
        let first = start_alone(&user, &[&key]);
        first.logs("the new cluster is secured");
        let administrator = "--server 127.0.0.1:50051 --ca-file ~/data/ca.pem --key-file ~/admin.key";
        run(&user, &format!("{administrator} node invite --file ~/invitation")).ok();
        let data = user.home().join("second");
        let second = start_invited(&user, &data, &[]);
        second.logs("node registered");
        second.stop();

        let open = format!("{administrator} access mode open");
        eventually("the mode changes", || run(&user, &open).code.filter(|code| *code == 0));
        start_invited(&user, &data, &[]).fails(&["the cluster is open", "cluster.insecure=true"]);
        start_invited(&user, &data, &[INSECURE]).logs("node registered");
    });
}
