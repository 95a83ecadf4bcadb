//! Checks combinations of settings that are valid individually, but would keep the node from starting or being reached.

use std::net::IpAddr;

use quorate_broker::settings::is_loopback;
use quorate_consensus::DetectionSettings;

use super::units::Unit;
use super::{ClusterConfig, Config, ListenConfig, NodeConfig};

/// The setting that a conflict is reported for, and the conflict's description.
type Conflict = (&'static str, String);

/// Returns the conflicts that keep a node from running.
pub(super) fn problems(
    node: &NodeConfig,
    cluster: &ClusterConfig,
    listen: &ListenConfig,
    detection: DetectionSettings,
) -> Vec<Conflict> {
    let mut problems = Vec::new();
    problems.extend(early_suspicion(detection));
    problems.extend(impossible_disk_replacement(node, cluster));
    problems.extend(wildcard_addresses(node, cluster, listen));
    problems.extend(colliding_listeners(listen));
    problems.extend(repeated_voter_addresses(cluster));
    problems
}

/// Refuses to suspect a node before it has missed three heartbeats.
fn early_suspicion(detection: DetectionSettings) -> Option<Conflict> {
    let least = 3 * detection.heartbeat_ms;
    if detection.suspect_after_ms >= least {
        return None;
    }

    let time = |ms| Unit::Milliseconds.format(ms);
    let detail = format!(
        "{} is too short: expected at least three times detection.heartbeat_ms, which is {}",
        time(detection.suspect_after_ms),
        time(least)
    );
    Some(("detection.suspect_after_ms", detail))
}

/// Refuses `cluster.replace_damaged_disk` on a node that couldn't rebuild its replicas afterwards.
fn impossible_disk_replacement(node: &NodeConfig, cluster: &ClusterConfig) -> Option<Conflict> {
    if !cluster.replace_damaged_disk {
        return None;
    }

    let is_alone = cluster.join.is_empty() && cluster.voters.iter().all(|voter| voter.node == node.id);
    let missing = match (cluster.replace_lost_disk, is_alone) {
        (false, _) => "cluster.replace_lost_disk=true",
        (_, true) => "another node to rebuild from, in cluster.voters or cluster.join",
        _ => return None,
    };
    Some(("cluster.replace_damaged_disk", format!("true needs {missing}")))
}

/// Refuses to advertise a wildcard address such as `0.0.0.0`, to which nobody can connect.
fn wildcard_addresses(node: &NodeConfig, cluster: &ClusterConfig, listen: &ListenConfig) -> Vec<Conflict> {
    let mut problems = Vec::new();
    // For the example in the error, use this node's host from `cluster.voters`, if it is listed there.
    let own = cluster.voters.iter().find(|voter| voter.node == node.id).map(|voter| host(&voter.peer_address));
    for (advertised, bound, field, listener) in [
        (&node.client_address, Some(&listen.client), "node.client_address", "listen.client"),
        (&node.peer_address, Some(&listen.peer), "node.peer_address", "listen.peer"),
        (&node.kafka_address, listen.kafka.as_ref(), "node.kafka_address", "listen.kafka"),
    ] {
        let Some(bound) = bound else { continue };
        let (shown, origin) = advertised.as_ref().map_or((bound, listener), |address| (address, field));
        if Host::of(shown) == Host::Any {
            problems.push((
                field,
                format!(
                    "expected an address that others can connect to, which {shown} ({origin}) isn't: set it to the name \
                     or address of this machine, such as {}:{}",
                    own.unwrap_or("broker-1"),
                    port(shown)
                ),
            ));
        }
    }
    problems
}

/// Refuses listeners that need the same port.
fn colliding_listeners(listen: &ListenConfig) -> Vec<Conflict> {
    let mut problems = Vec::new();
    let listeners = [
        ("listen.client", Some(&listen.client)),
        ("listen.peer", Some(&listen.peer)),
        ("listen.metrics", listen.metrics.as_ref()),
        ("listen.kafka", listen.kafka.as_ref()),
    ];
    for (index, (field, address)) in listeners.iter().enumerate() {
        for (earlier, other) in &listeners[..index] {
            if let (Some(address), Some(other)) = (address, other)
                && collide(address, other)
            {
                problems
                    .push((*field, format!("{address} has the same port as {earlier}: expected a port of its own")));
            }
        }
    }
    problems
}

/// Refuses voters that have the same address.
fn repeated_voter_addresses(cluster: &ClusterConfig) -> Vec<Conflict> {
    let mut problems = Vec::new();
    for (index, voter) in cluster.voters.iter().enumerate() {
        if let Some(other) = cluster.voters[..index].iter().find(|other| other.peer_address == voter.peer_address) {
            problems.push((
                "cluster.voters",
                format!(
                    "nodes {} and {} have the same address {}: expected the address of each node's own peer listener",
                    other.node, voter.node, voter.peer_address
                ),
            ));
        }
    }
    problems
}

/// Returns warnings about combinations that are valid but probably a mistake.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let Config { node, cluster, listen, .. } = config;
    let mut warnings = Vec::new();
    let peer_address = node.peer_address.as_ref().unwrap_or(&listen.peer);
    if !cluster.join.is_empty() {
        if cluster.join.iter().all(|address| address == peer_address || *address == listen.peer) {
            warnings.push(format!(
                "cluster.join: {} is this node itself; name the peer listener of a node that is in the cluster",
                cluster.join.join(",")
            ));
        }
        return warnings;
    }

    let voters = cluster.voters.len();
    if voters == 1 && cluster.replace_lost_disk && config.is_voter() {
        warnings.push(
            "cluster.replace_lost_disk: no effect, because no other node is configured; set cluster.join".to_owned(),
        );
    }
    if voters == 1 {
        warnings.push("cluster.voters: one voter: when its disk is lost, the cluster is lost".to_owned());
    } else if voters.is_multiple_of(2) {
        warnings.push(format!("cluster.voters: {voters} voters survive no more failures than {} would", voters - 1));
    }

    let Some(own) = cluster.voters.iter().find(|voter| voter.node == node.id) else {
        let numbers: Vec<String> = cluster.voters.iter().map(|voter| voter.node.to_string()).collect();
        warnings.push(format!(
            "node.id: {} isn't among cluster.voters ({}): this node doesn't help to found the cluster, it registers with \
             one that those nodes have founded",
            node.id,
            numbers.join(", ")
        ));
        return warnings;
    };
    warnings.extend(address_warnings(config, &own.peer_address));
    warnings
}

/// Warns of addresses of a voter that don't fit `dialled`, the address under which `cluster.voters` lists it.
fn address_warnings(config: &Config, dialled: &str) -> Vec<String> {
    let Config { node, cluster, listen, .. } = config;
    let mut warnings = Vec::new();
    let peer_address = node.peer_address.as_ref().unwrap_or(&listen.peer);
    if node.peer_address.as_ref().is_some_and(|address| address != dialled) {
        warnings.push(format!(
            "node.peer_address: {peer_address}, but cluster.voters says that the other nodes reach this one at {dialled}"
        ));
    } else if port(dialled) != port(&listen.peer) && port(&listen.peer) != "0" && node.peer_address.is_none() {
        warnings.push(format!(
            "listen.peer: {}, but cluster.voters says that the other nodes reach this one at {dialled}, which is another port",
            listen.peer
        ));
    } else if Host::of(&listen.peer) == Host::Loopback && Host::of(dialled) != Host::Loopback {
        warnings.push(format!(
            "listen.peer: {} can only be reached from this machine, but cluster.voters says that the other nodes reach this \
             one at {dialled}",
            listen.peer
        ));
    }

    if cluster.voters.len() > 1 && Host::of(dialled) != Host::Loopback {
        let client_address = node.client_address.as_ref().unwrap_or(&listen.client);
        if Host::of(client_address) == Host::Loopback {
            warnings.push(format!(
                "{}: {client_address} can only be reached from this machine, so clients elsewhere won't find this node",
                if node.client_address.is_some() { "node.client_address" } else { "listen.client" }
            ));
        }
    }
    warnings
}

/// The kind of host in an address.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Host {
    /// The wildcard address: valid for listening, not for connecting.
    Any,
    /// Reachable only from this machine.
    Loopback,
    Other(String),
}

impl Host {
    fn of(address: &str) -> Self {
        let host = host(address);
        match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => Self::Any,
            _ if is_loopback(address) => Self::Loopback,
            _ => Self::Other(host.to_owned()),
        }
    }
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn port(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(_, port)| port)
}

/// Whether two listener addresses conflict. Port 0 never does, because it picks a free port.
fn collide(one: &str, other: &str) -> bool {
    let is_any = |address| Host::of(address) == Host::Any;
    let overlap = host(one) == host(other) || is_any(one) || is_any(other);
    overlap && port(one) == port(other) && port(one) != "0"
}
