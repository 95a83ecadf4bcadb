//! Asks the nodes whether damaged replicas have been rebuilt.

use std::collections::BTreeSet;

use quorate_client::{Client, ClusterStatus};

use super::RealWorld;

impl RealWorld {
    /// Lists the lagging replicas as `topic/partition on node`, while a node has damaged files or is being replaced.
    #[must_use]
    pub fn incomplete(&self) -> Vec<String> {
        let damaged: Vec<_> = self.nodes.iter().filter(|node| node.is_damaged()).collect();
        if let Some(lost) = self.lost.filter(|_| self.lacks_a_disk()) {
            return vec![format!("all of node {lost}")];
        }
        if damaged.is_empty() {
            return Vec::new();
        }
        let Some(status) = self.status() else { return vec!["nobody says how the replicas are".to_owned()] };
        let answers = |address: &str| status.nodes.iter().any(|node| node.answers && node.address == address);
        let silent = damaged.iter().filter(|node| !answers(&node.client));
        silent.map(|node| format!("all on {}", node.client)).chain(incomplete(&status)).collect()
    }

    fn status(&self) -> Option<ClusterStatus> {
        let runtime = self.runtime.as_ref()?;
        let servers: Vec<String> =
            self.nodes.iter().filter(|node| node.process.is_some()).map(|node| node.client.clone()).collect();
        // Runs on a runtime thread, because only those are in the clients' network namespace.
        let asked = runtime
            .spawn(async move { Client::builder().servers(servers).build().ok()?.cluster().status().await.ok() });
        runtime.block_on(asked).ok().flatten()
    }
}

fn incomplete(status: &ClusterStatus) -> Vec<String> {
    let running: BTreeSet<_> = status.nodes.iter().filter(|node| node.answers).map(|node| node.node_id).collect();
    let of = |condition: &quorate_client::PartitionCondition| {
        let topic = condition.topic.clone().unwrap_or_else(|| "metadata".to_owned());
        let partition = condition.partition;
        let lagging = condition.lagging.iter().filter(|node| running.contains(node));
        lagging.map(move |node| format!("{topic}/{partition} on {node}")).collect::<Vec<_>>()
    };
    status.conditions.iter().flat_map(of).collect()
}
