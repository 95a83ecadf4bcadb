//! `quorate node keys`: the state of encryption at rest on each node.

use crate::failure::Failure;
use crate::output::Output;
use crate::values::shown_time;
use futures::{StreamExt as _, stream};
use quorate_client::{Client, NodeEncryption, NodeId, NodeStatus};
use serde::Serialize;

/// Maximum number of nodes that are asked at once.
const CONCURRENT_REQUESTS: usize = 32;

#[derive(Default, Serialize)]
struct KeysRow {
    node_id: u64,
    /// Whether the node encrypts its data directory. It is `None` if the node didn't answer.
    encrypted: Option<bool>,
    master_key_id: Option<String>,
    /// The creation time of each of the node's data keys, the oldest first. The last key encrypts new data.
    data_keys_created_ms: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

pub(super) async fn show(client: &Client, output: Output) -> Result<(), Failure> {
    let cluster = client.cluster();
    let status = cluster.status().await?;
    let ask = async |node: &NodeStatus| {
        if !node.answers {
            return KeysRow::of(node.node_id, Err("it is down".to_owned()));
        }
        let metrics = cluster.metrics(node.node_id).await;
        KeysRow::of(node.node_id, metrics.map(|it| it.encryption).map_err(|error| error.to_string()))
    };
    let rows: Vec<KeysRow> = stream::iter(status.nodes.iter().map(ask)).buffered(CONCURRENT_REQUESTS).collect().await;
    let header = ["node", "encrypted", "master key", "data keys", "oldest created", "current created"];
    output.list(&header, &rows, KeysRow::cells)?;
    let problems: Vec<String> =
        rows.iter().filter_map(|row| Some(format!("node {}: {}", row.node_id, row.problem.as_ref()?))).collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(Failure::partial(problems.join("\n")).advise("keep the old master keys until every node shows the new one"))
}

impl KeysRow {
    fn of(node: NodeId, answer: Result<Option<NodeEncryption>, String>) -> KeysRow {
        let row = KeysRow { node_id: node.get(), ..KeysRow::default() };
        match answer {
            Ok(Some(NodeEncryption { master_key_id, data_keys_created_ms, problem, .. })) => KeysRow {
                encrypted: Some(true),
                master_key_id: Some(master_key_id),
                data_keys_created_ms,
                problem,
                ..row
            },
            Ok(None) => KeysRow { encrypted: Some(false), ..row },
            Err(why) => KeysRow { problem: Some(why), ..row },
        }
    }

    fn cells(&self) -> Vec<String> {
        let created = &self.data_keys_created_ms;
        let none = || "–".to_owned();
        vec![
            self.node_id.to_string(),
            self.encrypted.map_or("unknown", |is_encrypted| if is_encrypted { "yes" } else { "no" }).to_owned(),
            self.master_key_id.clone().unwrap_or_else(none),
            created.last().map_or_else(none, |_| created.len().to_string()),
            created.first().copied().map_or_else(none, shown_time),
            created.last().copied().map_or_else(none, shown_time),
        ]
    }
}
