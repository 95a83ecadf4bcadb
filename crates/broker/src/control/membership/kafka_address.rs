//! Records this node's `node.kafka_address` in the cluster map. This takes a command of its own, because the format of
//! a registration is released, and can't get another field.

use std::sync::Arc;

use quorate_model::{MetaCommand, NodeCommand};

use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::limits::{PEER_CALL_TIMEOUT, RETRY_PAUSE};
use crate::routing::cluster::Cluster;
use crate::routing::map::jittered;

/// Sets or removes this node's address whenever the map differs from `address`.
pub(crate) async fn publish(cluster: Arc<Cluster>, address: Option<String>) {
    let node = cluster.node;
    let mut maps = cluster.map.watch();
    loop {
        let outdated =
            maps.wait_for(|map| map.nodes.contains_key(&node) && map.kafka_address(node) != address.as_deref());
        if outdated.await.is_err() {
            return;
        }
        let command = MetaCommand::Node(NodeCommand::SetKafkaAddress { node, address: address.clone() });
        report("", &cluster.change(&command, Deadline::after(PEER_CALL_TIMEOUT)).await);
        tokio::time::sleep(jittered(RETRY_PAUSE.end)).await;
    }
}
