//! `--advertise`: the nodes tell clients the addresses of a proxy that the user runs.
//!
//! The SDKs learn the nodes' addresses from the cluster map, so they go around a proxy that the map doesn't name.

use super::cluster::DevNode;
use crate::failure::Failure;
use crate::values::counted;
use quorate_client::{Connector, tcp_connector};
use quorate_model::limits::ADDRESS_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

/// Parses one address of `--advertise`. A node would refuse an invalid address too, but `quorate dev restart` would
/// have stopped the running node by then.
pub(crate) fn parse_address(text: &str) -> Result<String, String> {
    if text.len() > ADDRESS_BYTES_MAX {
        return Err(format!("the address has {} bytes; the limit is {ADDRESS_BYTES_MAX}", text.len()));
    }

    let is_name = |host: &str| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    let is_port = |port: &str| !port.starts_with('+') && port.parse::<NonZeroU16>().is_ok();
    let is_valid = match text.parse::<SocketAddr>() {
        Ok(address) => !address.ip().is_unspecified() && address.port() != 0,
        Err(_) => text.split_once(':').is_some_and(|(host, port)| !host.is_empty() && is_name(host) && is_port(port)),
    };
    if !is_valid {
        return Err("expected a HOST:PORT that clients can connect to, such as 127.0.0.1:26001".to_owned());
    }
    Ok(text.to_owned())
}

/// Checks that the list has an address of its own for each node. An empty list means that the option wasn't given.
pub(crate) fn check_list(addresses: &[String], nodes: usize) -> Result<(), Failure> {
    if !addresses.is_empty() && addresses.len() != nodes {
        let wanted = counted(nodes as u64, "node");
        return Err(Failure::usage(format!("--advertise names {} for {wanted}", addresses.join(",")))
            .advise("give one address for each node of the cluster, in the order of their ids"));
    }

    let mut seen = BTreeSet::new();
    match addresses.iter().find(|address| !seen.insert(address.as_str())) {
        Some(address) => Err(Failure::usage(format!("--advertise names {address} twice"))
            .advise("give each node its own port of the proxy, because clients choose the node")),
        None => Ok(()),
    }
}

/// Checks the addresses of `--advertise` against the cluster's present nodes. Only the nodes in `restarted` can get
/// another address, and the proxy can't have an address on which a node listens.
pub(crate) fn check_change(addresses: &[String], nodes: &[DevNode], restarted: &[u64]) -> Result<(), Failure> {
    for (position, node) in nodes.iter().enumerate() {
        let own = addresses.get(position);
        let present = node.public_address();
        if let Some(address) = own.filter(|address| address.as_str() != present && !restarted.contains(&node.id)) {
            let what = format!("--advertise gives {address} to node {}, which keeps running with {present}", node.id);
            return Err(Failure::usage(what).advise("repeat its address, or use `quorate dev restart all --advertise`"));
        }

        let is_taken = |address: &&String| {
            **address == node.peer || **address == node.metrics || (**address == node.client && Some(*address) != own)
        };
        if let Some(address) = addresses.iter().find(is_taken) {
            return Err(Failure::usage(format!("--advertise names {address}, on which node {} listens", node.id))
                .advise("give the proxy other ports"));
        }
    }
    Ok(())
}

/// Returns the ports that the proxy needs on this machine. The proxy may start after the nodes, so the nodes must leave
/// these ports free.
pub(crate) fn local_ports(addresses: &[String]) -> Vec<u16> {
    let local_port = |address: &String| match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().is_loopback().then_some(address.port()),
        Err(_) => address.strip_prefix("localhost:")?.parse().ok(),
    };
    addresses.iter().filter_map(local_port).collect()
}

/// Returns a connector that connects to the nodes' own listeners in place of their advertised addresses, so that
/// `quorate dev` controls its nodes even while the proxy is down. Returns `None` if no node advertises another address.
pub(crate) fn direct_connector(nodes: &[DevNode]) -> Option<Connector> {
    if nodes.iter().all(|node| node.advertised.is_none()) {
        return None;
    }

    let mut listeners = BTreeMap::new();
    for node in nodes {
        listeners.insert(node.client.clone(), node.client.clone());
        listeners.insert(node.public_address().to_owned(), node.client.clone());
    }

    // A client with a custom connector sends its API key over every connection, even without TLS. So this connector
    // refuses every address that isn't a node's.
    let connect = tcp_connector();
    let connector: Connector = Arc::new(move |address: String| match listeners.get(&address) {
        Some(listener) => connect(listener.clone()),
        None => {
            let error = io::Error::new(io::ErrorKind::NotFound, format!("{address} is no development node"));
            Box::pin(async move { Err(error) })
        }
    });
    Some(connector)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_is_one_that_clients_can_connect_to() {
        let longest = format!("{}:1", "a".repeat(ADDRESS_BYTES_MAX - 2));
        for address in ["127.0.0.1:26001", "[::1]:26001", "proxy-1.test:1", longest.as_str()] {
            assert_eq!(parse_address(address).as_deref(), Ok(address));
        }

        let too_long = format!("a{longest}");
        for address in ["", "proxy", ":1", "proxy:0", "0.0.0.0:1", "::1:1", "http://proxy:1", too_long.as_str()] {
            assert!(parse_address(address).is_err(), "{address}");
        }
    }

    #[test]
    fn only_the_ports_of_a_proxy_on_this_machine_are_kept_free() {
        let addresses = ["127.0.0.1:1", "localhost:2", "proxy.test:3", "192.0.2.1:4"].map(str::to_owned);
        assert_eq!(local_ports(&addresses), [1, 2]);
    }
}
