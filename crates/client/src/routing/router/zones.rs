//! The zones of the nodes, for readers that stay in their own zone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_proto::v1 as pb;
use quorate_types::NodeId;

use super::{Route, Router, RoutingMode};
use crate::routing::Leadership;

/// The nodes of the newest cluster map, and its version.
#[derive(Default)]
pub(super) struct KnownNodes(Mutex<(u64, Vec<pb::Node>)>);

impl KnownNodes {
    pub(super) fn learn(&self, version: u64, nodes: &[pb::Node]) {
        let mut known = self.locked();
        if version >= known.0 {
            *known = (version, nodes.to_vec());
        }
    }

    fn locked(&self) -> MutexGuard<'_, (u64, Vec<pb::Node>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Router {
    pub(crate) fn zones(&self) -> BTreeSet<String> {
        self.nodes.locked().1.iter().map(|node| node.zone.clone()).filter(|zone| !zone.is_empty()).collect()
    }

    /// Returns the nodes that can serve a zone, each with a route if it is connected. Starts to connect to the others.
    pub(crate) fn zone_routes(&self, zone: &str) -> BTreeMap<NodeId, Option<Route>> {
        let route = |node: &pb::Node| {
            let connection = self.links.connection(&node.address)?;
            Some(Route { connection, mode: RoutingMode::Forwarded, leadership: Leadership::default() })
        };
        let known = self.nodes.locked();
        members(&known.1, zone).map(|node| (NodeId::new(node.node_id), route(node))).collect()
    }
}

fn members<'a>(nodes: &'a [pb::Node], zone: &'a str) -> impl Iterator<Item = &'a pb::Node> {
    // An address that several nodes share is a load balancer's, and may lead to any zone.
    let has_own_address = |node: &pb::Node| {
        !node.address.is_empty() && nodes.iter().filter(|other| other.address == node.address).count() == 1
    };
    nodes.iter().filter(move |node| node.zone == zone && !node.draining && has_own_address(node))
}

#[cfg(test)]
mod tests {
    use super::{members, pb};

    #[test]
    fn a_zone_leaves_out_draining_nodes_and_those_without_an_address_of_their_own() {
        let node = |node_id, zone: &str, address: &str| pb::Node {
            node_id,
            zone: zone.to_owned(),
            address: address.to_owned(),
            ..pb::Node::default()
        };
        let nodes = [
            node(1, "a", "one:1"),
            pb::Node { draining: true, ..node(2, "a", "two:1") },
            node(3, "a", "balancer:1"),
            node(4, "b", "balancer:1"),
            node(5, "a", ""),
            node(6, "b", "six:1"),
        ];
        assert_eq!(members(&nodes, "a").map(|node| node.node_id).collect::<Vec<_>>(), [1]);
    }
}
