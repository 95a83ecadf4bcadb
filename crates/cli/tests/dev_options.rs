//! Options of `quorate dev`.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use crate::support::{Cluster, User, eventually};

/// Relays connections to a node, and counts the bytes that clients send.
async fn relay(listener: TcpListener, node: String, sent: Arc<AtomicUsize>) {
    while let Ok((client, _)) = listener.accept().await {
        let Ok(server) = TcpStream::connect(&node).await else { continue };
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_server, mut to_server) = server.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });

        let sent = Arc::clone(&sent);
        tokio::spawn(async move {
            let mut buffer = vec![0; 16 << 10];
            while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                sent.fetch_add(length, Ordering::Relaxed);
                if to_server.write_all(&buffer[..length]).await.is_err() {
                    return;
                }
            }
        });
    }
}

/// One field of each node in `dev status`.
fn status_column(cluster: &Cluster, field: &str) -> Vec<String> {
    let text = |row: &Value| row[field].as_str().unwrap().to_owned();
    cluster.line("dev status -o json").ok().objects().iter().map(text).collect()
}

#[test]
fn clients_use_the_advertised_proxy_and_dev_controls_its_nodes_without_it() {
    let runtime = Runtime::new().unwrap();
    let mut listeners = Vec::from_iter((0..5).map(|_| runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap()));
    let mut proxies = Vec::from_iter(listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()));

    // The proxies don't relay yet, so `dev` must reach its nodes directly.
    let first_three = proxies[..3].join(",");
    let cluster = Cluster::start_with(3, &["--advertise", &first_three]);
    eventually("a leader is killed", || cluster.line("dev kill leader").code.filter(|code| *code == 0));
    cluster.line("dev restart all").ok();
    cluster.line("dev join").fails(2, &["--advertise", &first_three]);
    cluster.line(&format!("dev join --advertise {}", proxies[..4].join(","))).ok();

    // Node 1 moves to the fifth proxy's address.
    proxies.swap_remove(0);
    drop(listeners.swap_remove(0));
    cluster.line(&format!("dev restart 2 --advertise {}", proxies.join(","))).fails(2, &["node 1", "keeps running"]);
    let onto_node_2 = format!("{},{}", cluster.node(2).client, proxies[1..].join(","));
    cluster.line(&format!("dev restart 1 --advertise {onto_node_2}")).fails(2, &["node 2 listens"]);
    cluster.line(&format!("dev restart 1 --advertise {}", proxies.join(","))).ok();
    assert_eq!(status_column(&cluster, "advertised"), proxies);

    let sent = Arc::new(AtomicUsize::new(0));
    for (listener, node) in listeners.into_iter().zip(status_column(&cluster, "client")) {
        runtime.spawn(relay(listener, node, Arc::clone(&sent)));
    }
    cluster.line("topic create scans --partitions 4").ok();
    // Random letters stay above half of their size if the client compresses them.
    let data = String::from_iter(std::iter::repeat_with(fastrand::alphanumeric).take(100_000));
    cluster.run(&["pub", "scans", &data]).ok();
    assert!(sent.load(Ordering::Relaxed) > data.len() / 2, "{sent:?}");
    eventually("the map names only the proxy", || {
        let nodes = cluster.line("node ls -o json").ok().objects();
        nodes.iter().map(|node| node["address"].as_str().unwrap()).eq(proxies.iter().map(String::as_str)).then_some(())
    });
}

#[test]
fn a_wrong_list_of_advertised_addresses_is_refused_before_a_node_starts() {
    let user = User::new();
    let start = |list: &str| user.run(&["dev", "--nodes", "2", "--ephemeral", "--detach", "--advertise", list]);
    start("127.0.0.1:1").fails(2, &["127.0.0.1:1 for 2 nodes"]);
    start("127.0.0.1:1,127.0.0.1:1").fails(2, &["127.0.0.1:1 twice"]);
    start("127.0.0.1:1,127.0.0.1").fails(2, &["--advertise", "HOST:PORT"]);
    user.run(&["dev", "status"]).fails(1, &["no development cluster"]);
}

#[test]
fn dev_commands_accept_only_the_data_directory_of_the_running_cluster() {
    let cluster = Cluster::start(1);
    let directory = cluster.node(1).config.ancestors().nth(2).unwrap();
    let with_data = |command: &str, data: &Path| cluster.line(&format!("dev {command} --data {}", data.display()));
    for command in ["status", "kill 1", "join", "demo", "stop"] {
        with_data(command, cluster.user().home()).fails(1, &["no development cluster is running in"]);
    }
    assert_eq!(status_column(&cluster, "state"), ["running"]);

    let relative = Path::new("..").join(directory.file_name().unwrap());
    with_data("status", &relative).ok();
    let data_first = |data: &Path| cluster.line(&format!("dev --data {} status", data.display()));
    data_first(directory).ok();
    data_first(cluster.user().home()).fails(1, &["no development cluster is running in"]);
    cluster.line("dev --nodes 1 stop").fails(2, &["can't be used with a command"]);
    for command in ["pause 1", "resume 1", "kill 1", "restart 1", "stop"] {
        with_data(command, directory).ok();
    }
    cluster.line("dev --ephemeral --data kept").fails(2, &["--ephemeral", "--data"]);
}

#[test]
fn the_demo_uses_its_own_names_and_leaves_the_users_topics_and_messages_alone() {
    let cluster = Cluster::start(1);
    cluster.line("topic create orders --partitions 1").ok();
    cluster.line("subscription create billing --topic orders").ok();
    cluster.line("pub orders mine").ok();

    let demo = cluster.background("dev demo", "demo.log");
    eventually("the shop bills its orders", || {
        let payments = cluster.line("read demo.payments --from earliest --count 1 --exit -o raw");
        (!payments.out.is_empty()).then_some(())
    });
    drop(demo);

    assert_eq!(cluster.line("read orders --from earliest --exit -o raw").ok().text(), "mine\n");
    assert_eq!(cluster.line("sub billing --count 1 -o raw").ok().text(), "mine\n");
    for (kind, own) in [("topic", "orders"), ("subscription", "billing")] {
        let rows = cluster.line(&format!("{kind} ls -o json")).ok().objects();
        let names = rows.iter().map(|row| row["name"].as_str().unwrap());
        assert_eq!(Vec::from_iter(names.filter(|name| !name.starts_with("demo.") && !name.starts_with('_'))), [own]);
    }
}

#[test]
fn a_development_node_keeps_the_smallest_reserve() {
    let cluster = Cluster::start(1);
    let config = cluster.node(1).config.to_str().unwrap();
    let mut check = cluster.user().command(&["server", "check", "--config", config]);
    let report = check.env_remove("QUORATE_STORAGE_MAX_RESERVE_BYTES").output().unwrap().stdout;
    assert!(String::from_utf8(report).unwrap().contains("storage.max_reserve_bytes = \"256MiB\""));
    assert!((1..=256 << 20).contains(&cluster.metric("quorate_disk_reserve_bytes")));
}
