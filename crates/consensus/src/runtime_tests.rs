//! Consensus depends on no runtime but its own.

#![allow(clippy::unwrap_used)]

use tokio::runtime::Builder;

use crate::cluster_tests::{Cluster, PATIENCE};

/// A node is started on the runtime for clients, which a burst of requests may keep busy.
#[test]
fn replication_goes_on_while_the_runtime_that_started_the_nodes_stands_still() {
    let runtime = || Builder::new_current_thread().enable_time().build().unwrap();
    let starter = runtime();
    let cluster = starter.block_on(Cluster::start());
    runtime().block_on(async {
        let published = cluster.publish(cluster.leader().await, "a");
        tokio::time::timeout(PATIENCE, published).await.unwrap().unwrap();
    });
}
