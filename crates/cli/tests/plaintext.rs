//! The command line and the gateway, for clients on other machines of a secured cluster.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;

use crate::support::{Cluster, HOST, Running, User, eventually, in_own_network, shell, typed};

/// Writes a new self-signed certificate for [`HOST`] and its key to `tls.pem` and `tls.key`.
fn certify(directory: &Path) {
    let certified = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    fs::write(directory.join("tls.key"), certified.signing_key.serialize_pem()).unwrap();
    fs::write(directory.join("tls.pem"), certified.cert.pem()).unwrap();
}

/// Starts a gateway that reaches the node over loopback, and returns its port.
fn start_gateway(cluster: &Cluster, settings: &[&str]) -> (Running, u16) {
    let mut command = cluster.user().command(&["gateway", "--listen", "0.0.0.0:0"]);
    command.args(settings.iter().flat_map(|setting| ["--set", setting]));
    let mut gateway = Running(command.spawn().unwrap());
    let mut line = String::new();
    BufReader::new(gateway.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    (gateway, line.rsplit(':').next().unwrap().trim_end_matches(['/', '\n']).parse().expect(&line))
}

#[test]
fn commands_without_tls_say_what_they_lack_without_waiting_for_their_timeout() {
    in_own_network(|| {
        let cluster = Cluster::start_with(1, &["--secure"]);
        cluster.line("topic create orders").ok();
        cluster.line("subscription create billing --topic orders").ok();
        let address = cluster.expose(&[]);

        // A command that retried would outlast the limit on a test's commands.
        let stranger = User::new();
        for command in ["topic ls", "pub orders one", "read orders", "sub billing", "cluster health", "diagnose"] {
            let line = format!("--server {address} --timeout 1h {command}");
            let refused = stranger.run(&Vec::from_iter(line.split(' ')));
            assert_ne!(refused.code, Some(0), "{command}");
            assert!(refused.err.contains("TLS_REQUIRED") && refused.err.contains("--ca-file"), "{}", refused.err);
        }
        let report = cluster.line("access report -o json").ok().object();
        assert_eq!([&report["permission"], &report["address"]], ["TLS", HOST]);
    });
}

#[test]
fn a_gateway_serves_tls_and_does_not_pass_remote_plaintext_off_as_local() {
    in_own_network(|| {
        let cluster = Cluster::start_with(1, &["--secure"]);
        cluster.line("topic create orders").ok();
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::copy(cluster.admin_key_file(), directory.join("admin.key")).unwrap();
        let curl = |url: &str| format!("curl -s --cacert tls.pem -H \"authorization: Bearer $(cat admin.key)\" {url}");
        let get = |url: &str| shell(&cluster, directory, &curl(url));

        let certificate = format!("tls.certificate_file={}", directory.join("tls.pem").display());
        let key = format!("tls.key_file={}", directory.join("tls.key").display());
        let start = ["gateway", "--listen", "127.0.0.1:0", "--set", &certificate, "--set", &key];
        cluster.run(&start).fails(1, &["tls.certificate_file", "can't be read"]);
        certify(directory);
        let (_gateway, port) = start_gateway(&cluster, &[&certificate, &key]);
        for path in ["v1/topics", "v1/projects/shop/topics"] {
            assert!(
                get(&format!("http://{HOST}:{port}/{path}")).contains("reached its gateway in plaintext"),
                "{path}"
            );
        }
        let grpc = User::new().run(&["--server", &format!("{HOST}:{port}"), "topic", "ls"]);
        grpc.fails(1, &["TLS_REQUIRED", "reached its gateway in plaintext"]);
        assert!(get(&format!("http://127.0.0.1:{port}/v1/topics")).contains("orders"));

        let encrypted = format!("https://{HOST}:{port}/v1/topics");
        assert!(get(&encrypted).contains("orders"));
        let list = format!("quorate --server {HOST}:{port} --ca-file tls.pem --key-file admin.key topic ls");
        assert!(shell(&cluster, directory, &list).contains("orders"));
        certify(directory);
        let is_served = || typed(&cluster, directory, &curl(&encrypted)).text().contains("orders");
        eventually("the gateway shows the renewed certificate", || is_served().then_some(()));

        let (_behind_proxy, port) = start_gateway(&cluster, &["tls.trusted_proxies=192.0.2.0/24"]);
        assert!(get(&format!("http://{HOST}:{port}/v1/topics")).contains("orders"));
    });
}

#[test]
fn a_gateway_exposes_an_open_cluster_only_if_its_nodes_are_set_to_be_insecure() {
    in_own_network(|| {
        let cluster = Cluster::start(1);
        cluster.line("topic create orders").ok();
        let (_gateway, port) = start_gateway(&cluster, &["tls.trusted_proxies=192.0.2.0/24"]);
        let list = |host: &str| shell(&cluster, cluster.user().home(), &format!("curl -s {host}:{port}/v1/topics"));
        assert!(list("127.0.0.1").contains("orders"));
        assert!(list(HOST).contains("set cluster.insecure on its nodes"));

        cluster.reconfigure(1, &[("cluster", "insecure", Some("true"))]);
        eventually("other machines are served", || list(HOST).contains("orders").then_some(()));
    });
}

#[test]
fn a_gateway_for_clients_with_tls_does_not_start_without_tls_to_remote_nodes() {
    in_own_network(|| {
        let node = format!("{HOST}:50051");
        let start = ["gateway", "--server", &node, "--set", "tls.trusted_proxies=10.0.0.0/8"];
        User::new().run(&start).fails(2, &[&format!("{node} in plaintext"), "--ca-file"]);
    });
}
