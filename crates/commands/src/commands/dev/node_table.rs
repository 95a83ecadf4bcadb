//! The table of nodes that `quorate dev` prints at its start and for `status`.

use crate::dev::cluster::{DevCluster, DevNode};
use crate::dev::process::ProcessState;
use crate::dev::secure;
use crate::failure::Failure;
use crate::output::{Output, table};
use serde::Serialize;
use std::path::PathBuf;

/// A node, as printed by `status` and `--detach`.
#[derive(Debug, Serialize)]
pub(super) struct NodeRow {
    node_id: u64,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pid: Option<i32>,
    client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    advertised: Option<String>,
    peer: String,
    metrics: String,
    config: PathBuf,
    log: PathBuf,
}

impl NodeRow {
    pub(super) fn of(node: &DevNode) -> NodeRow {
        let state = match node.state() {
            ProcessState::Running => "running",
            ProcessState::Paused => "paused",
            ProcessState::Gone => "stopped",
        };
        NodeRow {
            node_id: node.id,
            state,
            pid: node.pid(),
            client: node.client.clone(),
            advertised: node.advertised.clone(),
            peer: node.peer.clone(),
            metrics: node.metrics.clone(),
            config: node.config(),
            log: node.log(),
        }
    }

    fn cells(&self) -> Vec<String> {
        let pid = self.pid.map_or_else(|| "–".to_owned(), |pid| pid.to_string());
        let metrics = format!("http://{}/metrics", self.metrics);
        let mut cells = vec![
            self.node_id.to_string(),
            self.state.to_owned(),
            pid,
            self.client.clone(),
            metrics,
            self.log.display().to_string(),
        ];
        cells.extend(self.advertised.clone());
        cells
    }
}

fn header(cluster: &DevCluster) -> Vec<&'static str> {
    let mut header = vec!["node", "state", "pid", "client", "metrics", "log"];
    if cluster.nodes.iter().any(|node| node.advertised.is_some()) {
        header.push("advertised");
    }
    header
}

pub(super) fn status(output: Output) -> Result<(), Failure> {
    let cluster = DevCluster::running()?;
    let rows: Vec<NodeRow> = cluster.nodes.iter().map(NodeRow::of).collect();
    output.list(&header(&cluster), &rows, NodeRow::cells)
}

/// The nodes, and how Kafka clients connect to them.
pub(super) fn overview(cluster: &DevCluster) -> String {
    let nodes = table(&header(cluster), cluster.nodes.iter().map(|node| NodeRow::of(node).cells()));
    let servers = cluster.public_addresses().join(",");
    let login = secure::key_file(&cluster.directory).map(|key| {
        let ca_file = secure::ca_file(&cluster.directory);
        format!("\n  SASL_SSL with PLAIN: trust {}; the password is in {}", ca_file.display(), key.display())
    });
    let first = servers.split(',').next().unwrap_or_default();
    format!(
        "{nodes}\n\nWeb console: http://{first}/\nKafka clients: bootstrap.servers={servers}{}",
        login.unwrap_or_default()
    )
}
