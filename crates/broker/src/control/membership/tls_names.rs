//! The setting `tls.names`. A node records its names in the cluster map, because another node signs its certificate.

use quorate_model::{ClusterMap, MetaCommand, NodeCommand, NodeId};
use tokio_rustls::rustls::pki_types::ServerName;

use crate::net::node_tls::NODE_DOMAIN;

/// The feature level of [`NodeCommand::SetTlsNames`].
const TLS_NAMES_LEVEL: u32 = 7;

/// Whether a node's certificate may cover this host. The names in the nodes' own domain identify nodes to each other,
/// so no setting may claim one.
#[must_use]
pub fn is_certifiable(host: &str) -> bool {
    ServerName::try_from(host).is_ok() && !host.trim_end_matches('.').to_ascii_lowercase().ends_with(NODE_DOMAIN)
}

/// The command that records a node's names, if the map has others and the cluster's feature level allows it.
pub(super) fn update(map: &ClusterMap, node: NodeId, names: &[String]) -> Option<MetaCommand> {
    let is_due = map.level >= TLS_NAMES_LEVEL && map.tls_names(node) != names;
    is_due.then(|| MetaCommand::Node(NodeCommand::SetTlsNames { node, names: names.to_vec() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_recorded_only_from_level_7() {
        let names = ["bus".to_owned()];
        let node = NodeId::new(1);
        let mut map = ClusterMap::default();
        map.level = 6;
        assert_eq!(update(&map, node, &names), None);
        map.level = 7;
        assert!(update(&map, node, &names).is_some());
        assert_eq!(update(&map, node, &[]), None);
    }
}
