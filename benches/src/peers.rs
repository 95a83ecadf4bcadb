//! Starts three nodes of NATS, RabbitMQ or etcd. [`crate::kafka::brokers`] starts Kafka.

use crate::failure::Failure;
use crate::processes::{Processes, free_ports};
use std::path::Path;
use std::process::Command;

/// Debian's server script. The one in PATH would run it as another user.
const DEBIAN: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

/// A running cluster of another product. Dropping it stops the processes and deletes the data.
#[derive(Debug)]
pub struct PeerCluster {
    /// The nodes' addresses, in the form that the product's clients take.
    pub servers: Vec<String>,
    /// The nodes' processes.
    pub processes: Processes,
}

/// Starts NATS with JetStream. Its nodes are called `n1` to `n3`. With `fsync`, they sync each write.
pub async fn start_nats(binary: &str, fsync: bool) -> Result<PeerCluster, Failure> {
    let mut processes = Processes::new()?;
    // Known since NATS 2.10; older versions refuse to start with it.
    let sync = if fsync { ", sync_interval: always" } else { "" };
    let ports: [u16; 6] = free_ports()?;
    let (client_ports, cluster_ports) = ports.split_at(3);
    let routes: Vec<String> = cluster_ports.iter().map(|port| format!("nats://127.0.0.1:{port}")).collect();
    for (node, (client, cluster)) in (1..).zip(client_ports.iter().zip(cluster_ports)) {
        let store = processes.directory().join(format!("store-{node}"));
        let text = format!(
            "server_name: n{node}\nlisten: 127.0.0.1:{client}\njetstream {{ store_dir: \"{}\"{sync} }}\n\
             cluster {{ name: bench, listen: 127.0.0.1:{cluster}, routes: [{}] }}\n",
            store.display(),
            routes.join(", ")
        );
        let config = processes.write(&format!("n{node}.conf"), &text)?;
        processes.start(&format!("n{node}"), Command::new(binary).arg("-c").arg(config))?;
    }
    for (node, port) in (1..).zip(client_ports) {
        processes.wait_for_port(&format!("n{node}"), *port).await?;
    }
    let servers = client_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    Ok(PeerCluster { servers, processes })
}

/// Returns RabbitMQ's server script: `asked` if it exists, or else the installed one.
#[must_use]
pub fn rabbitmq_script(asked: Option<&str>) -> Option<String> {
    let on_path = || {
        let directories = std::env::var_os("PATH")?;
        let found = std::env::split_paths(&directories).map(|directory| directory.join("rabbitmq-server"));
        found.into_iter().find(|path| path.exists()).map(|path| path.display().to_string())
    };
    let debian = || Path::new(DEBIAN).exists().then(|| DEBIAN.to_owned());
    asked.map(str::to_owned).filter(|path| Path::new(path).exists()).or_else(debian).or_else(on_path)
}

/// Starts RabbitMQ with a script from [`rabbitmq_script`].
pub async fn start_rabbitmq(script: &str) -> Result<PeerCluster, Failure> {
    let mut processes = Processes::new()?;
    let ports: [u16; 7] = free_ports()?;
    let epmd = ports[6];
    let ports = &ports[..6];
    let (client_ports, peer_ports) = ports.split_at(3);

    // Runs Erlang's port mapper, epmd, as a child process. The epmd that Erlang starts by itself would outlive the
    // benchmark.
    let mut names = Command::new("epmd");
    names.args(["-port", &epmd.to_string(), "-address", "127.0.0.1"]);
    processes.start("epmd", &mut names)?;
    processes.wait_for_port("epmd", epmd).await?;

    for (node, (client, peer)) in (1..).zip(client_ports.iter().zip(peer_ports)) {
        let name = format!("rabbit{node}");
        let home = processes.directory().join(&name);
        std::fs::create_dir_all(&home)?;
        std::fs::write(home.join(".erlang.cookie"), "quoratebench")?;
        let secret = std::os::unix::fs::PermissionsExt::from_mode(0o400);
        std::fs::set_permissions(home.join(".erlang.cookie"), secret)?;

        let mut text = format!(
            "listeners.tcp.1 = 127.0.0.1:{client}\ncluster_name = bench\n\
             cluster_formation.peer_discovery_backend = classic_config\n"
        );
        // A node would look for the later ones for a minute before it serves.
        for other in 1..=node {
            text.push_str(&format!("cluster_formation.classic_config.nodes.{other} = rabbit{other}@localhost\n"));
        }
        let config = processes.write(&format!("{name}.conf"), &text)?;
        let plugins = processes.write("plugins", "[].\n")?;

        let mut command = Command::new(script);
        command.env("HOME", &home).env("RABBITMQ_NODENAME", format!("{name}@localhost"));
        command.env("RABBITMQ_CONFIG_FILE", config).env("RABBITMQ_ENABLED_PLUGINS_FILE", plugins);
        command.env("RABBITMQ_MNESIA_BASE", home.join("data")).env("RABBITMQ_LOG_BASE", home.join("log"));
        command.env("RABBITMQ_DIST_PORT", peer.to_string()).env("ERL_EPMD_PORT", epmd.to_string());
        command.env("ERL_EPMD_ADDRESS", "127.0.0.1");
        processes.start(&name, &mut command)?;
        // Nodes start in sequence: the first one creates the cluster, and the others join it.
        processes.wait_for_port(&name, *client).await?;
    }

    let servers = client_ports.iter().map(|port| format!("amqp://127.0.0.1:{port}/%2f")).collect();
    Ok(PeerCluster { servers, processes })
}

/// Starts the `etcd` in PATH.
pub(crate) async fn start_etcd() -> Result<PeerCluster, Failure> {
    let mut processes = Processes::new()?;
    let ports: [u16; 6] = free_ports()?;
    let urls = ports.map(|port| format!("http://127.0.0.1:{port}"));
    let members = Vec::from_iter((0..3).map(|node| format!("e{node}={}", urls[3 + node]))).join(",");
    for node in 0..3 {
        let name = format!("e{node}");
        let mut etcd = Command::new("etcd");
        etcd.args(["--name", &name, "--initial-cluster", &members]).current_dir(processes.directory());
        etcd.args(["--listen-client-urls", &urls[node], "--advertise-client-urls", &urls[node]]);
        etcd.args(["--listen-peer-urls", &urls[3 + node], "--initial-advertise-peer-urls", &urls[3 + node]]);
        processes.start(&name, &mut etcd)?;
    }
    for (node, port) in ports[..3].iter().enumerate() {
        processes.wait_for_port(&format!("e{node}"), *port).await?;
    }
    Ok(PeerCluster { servers: urls[..3].to_vec(), processes })
}
