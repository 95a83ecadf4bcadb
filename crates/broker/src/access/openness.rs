//! Warns when other machines can reach a cluster that has no access control.

use std::net::IpAddr;
use std::sync::Arc;

use quorate_model::access::AccessMode;
use tracing::warn;

use crate::access::control::AccessControl;
use crate::routing::cluster::Cluster;

/// Waits for the first cluster map, and warns if access is open and `address` isn't a loopback address.
pub(crate) async fn warn_if_open(cluster: Arc<Cluster>, access: Arc<AccessControl>, address: String) {
    if is_local(&address) {
        return;
    }
    let mut maps = cluster.map.watch();
    if maps.wait_for(|map| !map.nodes.is_empty()).await.is_err() {
        return;
    }
    // Access control may have been enabled while the node was down.
    access.await_first_refresh().await;
    if cluster.map.current().access.mode == AccessMode::Open {
        warn!(
            address,
            "the cluster is open: whoever reaches this address can publish, read and delete everything. docs/operating/security.md says how to close it"
        );
    }
}

/// Whether an address is reachable only from this machine.
fn is_local(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|host: IpAddr| host.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::is_local;

    #[test]
    fn only_addresses_of_the_same_machine_are_local() {
        assert!(["127.0.0.1:50051", "[::1]:50051", "localhost:50051"].into_iter().all(is_local));
        assert!(!["0.0.0.0:50051", "[::]:50051", "broker-1:50051", "10.0.0.1:50051"].into_iter().any(is_local));
    }
}
