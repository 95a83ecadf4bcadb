//! The directories, ports and generated configuration files of a development cluster.
//!
//! ```text
//! DIR/node-1/config.toml   rewritten at every start
//!            server.log    standard output and error, appended to
//!            data/         the database
//!            removed       marks a removed node: it isn't started again, and its id isn't reused
//! DIR/node-2/…
//! DIR/blobs/               the blob store of all nodes
//! DIR/tier/                the older messages of topics with a local retention
//! DIR/master.key           if it exists, it encrypts the data of all nodes
//! ```

use super::advertise;
use crate::commands::master_key;
use crate::directories;
use crate::failure::Failure;
use crate::values::counted;
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Maximum number of nodes; more on one machine would show nothing new.
pub(crate) const NODES_MAX: u64 = 9;

/// Listening ports. They are below Linux's ephemeral range, so that no outgoing connection takes a stopped node's port.
const PORTS: Range<u16> = 20_000..32_000;

/// The default client port, which the first node takes if it is free. Only the cluster in the default directory does
/// so, because clusters in other directories may run at the same time.
const FIRST_CLIENT_PORT: u16 = 50_051;

/// Name of the directory that all nodes use as their blob store.
const BLOBS: &str = "blobs";
/// Name of the file that all nodes of an encrypted cluster use as their `blobs.key_file`.
const BLOBS_KEY: &str = "blobs.key";
/// Name of the directory that all nodes use as their `tier.store`.
const TIER: &str = "tier";
/// Name of the file that all nodes of an encrypted cluster use as their `tier.key_file`.
const TIER_KEY: &str = "tier.key";

/// Name of the marker file of a removed node.
const REMOVED: &str = "removed";

/// Name of the key file of an encrypted cluster.
const MASTER_KEY: &str = "master.key";

/// The id, directory and addresses that are chosen for a node before its process is started.
#[derive(Clone, Debug)]
pub(crate) struct NodeLayout {
    pub(crate) id: u64,
    pub(crate) directory: PathBuf,
    pub(crate) client: String,
    pub(crate) peer: String,
    pub(crate) metrics: String,
}

/// Assigns ports and writes the configuration files: for the nodes that `directory` already holds, or else for `nodes`
/// new ones.
pub(crate) fn lay_out(
    directory: &Path,
    nodes: Option<u64>,
    encrypted: bool,
    first_port: Option<u16>,
    advertised: &[String],
) -> Result<Vec<NodeLayout>, Failure> {
    let ids = node_ids(directory, nodes)?;
    advertise::check_list(advertised, ids.len())?;
    let ports = choose_ports(directory, &ids, first_port, &advertise::local_ports(advertised))?;
    if encrypted && !directory.join(MASTER_KEY).exists() {
        fs::create_dir_all(directory)?;
        master_key::create(&directory.join(MASTER_KEY))?;
    }
    let address = |port: u16| format!("127.0.0.1:{port}");
    let node = |(id, ports): (u64, &[u16])| NodeLayout {
        id,
        directory: node_directory(directory, id),
        client: address(ports[0]),
        peer: address(ports[1]),
        metrics: address(ports[2]),
    };
    let layouts: Vec<NodeLayout> = ids.into_iter().zip(ports.chunks(3)).map(node).collect();
    create_stores(directory)?;
    for layout in &layouts {
        directories::replace_file(
            &layout.directory.join("config.toml"),
            &configuration(layout, &initial_voters(&layouts)),
        )?;
    }
    Ok(layouts)
}

/// Configures an additional node, which joins the cluster through the peer addresses in `others`. A closed cluster
/// needs an `invitation`.
pub(crate) fn add(
    directory: &Path,
    others: &[String],
    invitation: Option<String>,
    advertised: &[String],
) -> Result<NodeLayout, Failure> {
    let id = (1..=NODES_MAX).find(|id| !node_directory(directory, *id).is_dir());
    let id = id.ok_or_else(|| Failure::new(format!("a development cluster has at most {NODES_MAX} nodes")))?;
    let reserved = advertise::local_ports(advertised);
    let ports = joining_ports(directory, &reserved).map_err(|error| Failure::new(format!("no free ports: {error}")))?;
    let address = |port: u16| format!("127.0.0.1:{port}");
    let client = address(ports[0]);
    let peer = address(ports[1]);
    let metrics = address(ports[2]);
    let layout = NodeLayout { id, directory: node_directory(directory, id), client, peer, metrics };
    let mut joins = format!("join = {}", toml::Value::from(others.join(",")));
    if let Some(invitation) = invitation {
        let file = layout.directory.join("invitation");
        directories::replace_file(&file, &invitation)?;
        let _ = write!(joins, "\ninvitation_file = {}", toml::Value::from(file.display().to_string()));
    }
    create_stores(directory)?;
    let text = configuration(&layout, &joins);
    directories::replace_file(&layout.directory.join("config.toml"), &text)?;
    Ok(layout)
}

/// Creates the directories that all nodes share, and their keys in an encrypted cluster.
fn create_stores(directory: &Path) -> Result<(), Failure> {
    [BLOBS, TIER].into_iter().try_for_each(|store| fs::create_dir_all(directory.join(store)))?;
    for key_file in [BLOBS_KEY, TIER_KEY].map(|name| directory.join(name)) {
        if directory.join(MASTER_KEY).exists() && !key_file.exists() {
            master_key::create(&key_file)?;
        }
    }
    Ok(())
}

/// Marks a node's directory as removed.
pub(crate) fn retire(node: &Path) -> Result<(), Failure> {
    directories::replace_file(&node.join(REMOVED), "")
}

/// Returns the ids of the existing nodes, or of the requested number of new ones.
fn node_ids(directory: &Path, asked: Option<u64>) -> Result<Vec<u64>, Failure> {
    let is_present = |id: &u64| {
        let node = node_directory(directory, *id);
        node.is_dir() && !node.join(REMOVED).exists()
    };
    let present: Vec<u64> = (1..=NODES_MAX).filter(is_present).collect();
    let count = present.len() as u64;
    if count > 0 {
        return match asked {
            Some(asked) if asked != count => {
                let nodes = counted(count, "node");
                Err(Failure::new(format!("{} holds a cluster of {nodes}, not {asked}", directory.display()))
                    .advise("omit --nodes, or choose another directory with --data"))
            }
            _ => Ok(present),
        };
    }
    // Never create a cluster among other files.
    let occupied = fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some());
    if occupied {
        return Err(Failure::new(format!("{} holds files, but no development cluster", directory.display()))
            .advise("choose an empty directory with --data"));
    }
    Ok((1..=asked.unwrap_or(3)).collect())
}

fn node_directory(directory: &Path, id: u64) -> PathBuf {
    directory.join(format!("node-{id}"))
}

/// Formats the `voters` setting that bootstraps the cluster.
fn initial_voters(all: &[NodeLayout]) -> String {
    // Use an odd number of metadata voters, up to five: an even number tolerates no more failures.
    let voters = match all.len() {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    };
    let voters = all.iter().take(voters).map(|voter| format!("{}={}", voter.id, voter.peer));
    format!("voters = {}", toml::Value::from(voters.collect::<Vec<_>>()))
}

/// Formats a node's configuration file. `others` holds the lines of the section `cluster` by which the node finds the
/// other nodes: either `voters` or `join`.
fn configuration(node: &NodeLayout, others: &str) -> String {
    let mut text = String::from("# Made by `quorate dev`; rewritten at its next start.\n");
    let quoted = |value: &str| toml::Value::from(value).to_string();
    let data = quoted(&node.directory.join("data").display().to_string());
    let _ = write!(
        text,
        "\n[node]\nid = {}\ndata_dir = {data}\n\n[cluster]\nname = \"dev\"\n{others}\n\n\
         [listen]\nclient = {}\npeer = {}\nmetrics = {}\n",
        node.id,
        quoted(&node.client),
        quoted(&node.peer),
        quoted(&node.metrics)
    );
    text.push_str("\n[kafka]\ninitial_rebalance_delay_ms = 0\n");
    text.push_str("\n[push]\nallowed_urls = \"http://localhost:*, http://127.0.0.1:*, http://[::1]:*\"\n");
    let shared = |name| quoted(&node.directory.with_file_name(name).display().to_string());
    let is_encrypted = node.directory.with_file_name(MASTER_KEY).exists();
    for (section, store, key_file) in [("blobs", BLOBS, BLOBS_KEY), ("tier", TIER, TIER_KEY)] {
        let _ = write!(text, "\n[{section}]\nstore = {}\n", shared(store));
        if is_encrypted {
            let _ = writeln!(text, "key_file = {}", shared(key_file));
        }
    }
    text.push_str("\n[storage]\nmax_reserve_bytes = \"256MiB\"\n");
    if is_encrypted {
        let _ = writeln!(text, "key_file = {}", shared(MASTER_KEY));
    }
    text
}

/// Chooses three ports for each node, none of which is in `reserved`. They are the free ports from `first_port` upwards
/// if that is given, else the ports of the last start if all are free, else random ports.
fn choose_ports(directory: &Path, ids: &[u64], first_port: Option<u16>, reserved: &[u16]) -> Result<Vec<u16>, Failure> {
    let count = ids.len() * 3;
    if let Some(first) = first_port {
        return first_free(count, first..=u16::MAX, reserved).map_err(|_| {
            Failure::new(format!("--first-port {first}: fewer than {count} ports are free up to {}", u16::MAX))
                .advise("choose a lower port")
        });
    }
    let first = directories::dev_data().is_ok_and(|usual| usual == directory).then_some(FIRST_CLIENT_PORT);
    let previous = previous_ports(directory, ids).filter(|ports| ports.iter().all(|port| !reserved.contains(port)));
    previous.map_or_else(|| free_ports(count, first, reserved), Ok).map_err(|error| {
        Failure::new(format!("no free ports from {} to {}: {error}", PORTS.start, PORTS.end))
            .advise("stop programs that listen on these ports")
    })
}

/// Returns the ports of the last start, if all are free, so that the nodes keep their addresses.
fn previous_ports(directory: &Path, ids: &[u64]) -> Option<Vec<u16>> {
    let ports = ids.iter().map(|id| configured_ports(directory, *id)).collect::<Option<Vec<_>>>()?.concat();
    let free = ports.iter().all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    free.then_some(ports)
}

/// Reads a node's client, peer and metrics ports from its configuration.
fn configured_ports(directory: &Path, id: u64) -> Option<Vec<u16>> {
    let text = fs::read_to_string(node_directory(directory, id).join("config.toml")).ok()?;
    let config: toml::Table = text.parse().ok()?;
    let port = |listener| config.get("listen")?.get(listener)?.as_str()?.rsplit_once(':')?.1.parse().ok();
    ["client", "peer", "metrics"].into_iter().map(port).collect()
}

/// Chooses a joining node's ports: the free ones that follow the last node's. It skips all ports in the nodes'
/// configurations, because a killed node's ports are free, but the node needs them again when it restarts.
fn joining_ports(directory: &Path, reserved: &[u16]) -> io::Result<Vec<u16>> {
    let ids = (1..=NODES_MAX).filter(|id| !node_directory(directory, *id).join(REMOVED).exists());
    let configured: Vec<u16> = ids.filter_map(|id| configured_ports(directory, id)).flatten().collect();
    let last = configured.last().copied().unwrap_or(PORTS.start);
    first_free(3, (last..=u16::MAX).chain(PORTS).filter(|port| !configured.contains(port)), reserved)
}

/// Finds `count` free ports, beginning with `first` if it is free.
fn free_ports(count: usize, first: Option<u16>, reserved: &[u16]) -> io::Result<Vec<u16>> {
    let start = fastrand::u16(PORTS);
    first_free(count, first.into_iter().chain(start..PORTS.end).chain(PORTS.start..start), reserved)
}

/// Returns the first `count` free ports among `candidates`. Each stays bound until the last is found, so that no port
/// is returned twice.
fn first_free(count: usize, candidates: impl Iterator<Item = u16>, reserved: &[u16]) -> io::Result<Vec<u16>> {
    let candidates = candidates.filter(|port| !reserved.contains(port));
    let listeners: Vec<TcpListener> =
        candidates.filter_map(|port| TcpListener::bind(("127.0.0.1", port)).ok()).take(count).collect();
    if listeners.len() < count {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_distinct_and_below_the_ephemeral_range() {
        let mut ports = free_ports(9, None, &[]).expect("nine ports are free");
        assert!(ports.iter().all(|port| PORTS.contains(port)), "{ports:?}");
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 9);
    }

    #[test]
    fn a_preferred_port_is_used_only_if_it_is_free() {
        let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = taken.local_addr().expect("its address").port();
        assert!(!free_ports(3, Some(port), &[]).expect("three ports are free").contains(&port));
        drop(taken);
        assert_eq!(free_ports(3, Some(port), &[]).expect("three ports are free").first(), Some(&port));
    }

    #[test]
    fn ports_rise_from_the_first_port_and_skip_those_in_use() {
        let directory = tempfile::tempdir().expect("a directory");
        let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = taken.local_addr().expect("its address").port();
        let ports = choose_ports(directory.path(), &[1, 2], Some(port), &[]).expect("six ports are free");
        assert!(ports.len() == 6 && ports.is_sorted() && ports[0] > port, "{ports:?} from {port}");
        assert!(choose_ports(directory.path(), &[1, 2], Some(u16::MAX - 2), &[]).is_err());
    }

    #[test]
    fn a_joining_node_gets_the_ports_after_those_of_the_stopped_nodes() {
        let directory = tempfile::tempdir().expect("a directory");
        // The first port lies below the range of random ports, so the test can tell that no random port was chosen.
        lay_out(directory.path(), Some(2), false, Some(15_000), &[]).expect("laid out");
        for id in 3..=4 {
            add(directory.path(), &[], None, &[]).expect("one more");
            let ports: Vec<u16> =
                (1..=id).flat_map(|id| configured_ports(directory.path(), id).expect("read")).collect();
            assert!(ports.is_sorted_by(|a, b| a < b) && ports.iter().all(|port| *port < PORTS.start), "{ports:?}");
        }
    }

    #[test]
    fn nodes_do_not_take_the_advertised_ports_of_a_proxy_that_starts_later() {
        let directory = tempfile::tempdir().expect("a directory");
        let first = lay_out(directory.path(), Some(1), false, None, &[]).expect("laid out").remove(0);

        let advertised = [first.client];
        let port = advertise::local_ports(&advertised)[0];
        for first_port in [None, Some(port)] {
            lay_out(directory.path(), None, false, first_port, &advertised).expect("laid out");
            assert!(!configured_ports(directory.path(), 1).expect("read").contains(&port));
        }
    }

    #[test]
    fn a_start_without_free_ports_leaves_the_directory_usable() {
        let directory = tempfile::tempdir().expect("a directory");
        assert!(lay_out(directory.path(), Some(3), true, Some(u16::MAX), &[]).is_err());
        lay_out(directory.path(), Some(3), true, None, &[]).expect("laid out");
    }

    #[test]
    fn each_node_gets_a_configuration_with_all_voters() {
        let directory = tempfile::tempdir().expect("a directory");
        let nodes = lay_out(directory.path(), Some(3), false, None, &[]).expect("laid out");
        let text = fs::read_to_string(directory.path().join("node-2/config.toml")).expect("written");
        let config: toml::Table = text.parse().expect("well-formed");
        assert_eq!(config["node"]["id"].as_integer(), Some(2));
        assert_eq!(config["cluster"]["voters"].as_array().map(Vec::len), Some(3));
        assert_eq!(config["listen"]["client"].as_str(), Some(nodes[1].client.as_str()));
    }

    #[test]
    fn a_restarted_dev_cluster_reuses_its_ports_unless_one_is_in_use() {
        let directory = tempfile::tempdir().expect("a directory");
        let addresses = |nodes: Vec<NodeLayout>| nodes.into_iter().map(|node| node.peer).collect::<Vec<_>>();
        let first = addresses(lay_out(directory.path(), Some(3), false, None, &[]).expect("laid out"));
        assert_eq!(addresses(lay_out(directory.path(), None, false, None, &[]).expect("laid out")), first);

        let _taken = TcpListener::bind(&first[1]).expect("it is free");
        let third = addresses(lay_out(directory.path(), None, false, None, &[]).expect("laid out"));
        assert!(!third.contains(&first[1]), "{third:?}");
    }

    #[test]
    fn dev_refuses_a_directory_with_another_cluster_size_or_unrelated_files() {
        let directory = tempfile::tempdir().expect("a directory");
        lay_out(directory.path(), Some(5), false, None, &[]).expect("laid out");
        assert_eq!(node_ids(directory.path(), None).expect("known"), [1, 2, 3, 4, 5]);
        assert!(node_ids(directory.path(), Some(3)).is_err());
        retire(&node_directory(directory.path(), 4)).expect("noted");
        assert_eq!(node_ids(directory.path(), None).expect("known"), [1, 2, 3, 5]);
        assert_eq!(add(directory.path(), &[], None, &[]).expect("one more").id, 6, "numbers aren't used again");

        let foreign = tempfile::tempdir().expect("a directory");
        fs::write(foreign.path().join("thesis.txt"), "words").expect("written");
        assert!(lay_out(foreign.path(), Some(3), false, None, &[]).is_err());
    }

    #[test]
    fn an_even_number_of_nodes_gets_an_odd_number_of_voters() {
        let directory = tempfile::tempdir().expect("a directory");
        lay_out(directory.path(), Some(4), false, None, &[]).expect("laid out");
        let text = fs::read_to_string(directory.path().join("node-4/config.toml")).expect("written");
        assert_eq!(text.matches("=127.0.0.1:").count(), 3, "{text}");
    }
}
