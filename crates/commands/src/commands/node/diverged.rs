//! `quorate node diverged`: lists or deletes the old data that nodes keep of replicas which differed from the others.

use crate::failure::Failure;
use crate::output::Output;
use crate::values::counted;
use crate::values::node_id;
use clap::Args;
use quorate_client::{Client, DivergedCopy, NodeId};
use quorate_model::period::rfc3339_seconds;
use serde::Serialize;

/// List or delete the old data of replicas that differed from the others. Exit code 3 if a node doesn't answer
///
/// A diverged copy may hold acknowledged messages that no replica has. `quorate backup salvage --diverged` saves them.
#[derive(Debug, Args)]
pub(crate) struct Diverged {
    /// Id of the node [default: all]
    #[arg(value_name = "NODE", value_parser = node_id)]
    node: Option<u64>,
    /// Permanently delete all diverged copies of the node
    #[arg(long, requires = "node")]
    delete: bool,
}

#[derive(Serialize)]
struct CopyRow {
    node_id: u64,
    name: String,
    time: String,
}

#[derive(Serialize)]
struct DeletedRow {
    node_id: u64,
    deleted: u32,
}

impl Diverged {
    pub(super) async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        if let Some(node_id) = self.node.filter(|_| self.delete) {
            let deleted = client.cluster().delete_diverged_copies(NodeId::new(node_id)).await?;
            let text = || format!("node {node_id}: deleted the old data of {}", counted(deleted, "replica"));
            return output.result(&DeletedRow { node_id, deleted }, text);
        }
        let status = client.cluster().status().await?;
        let is_asked = |node: NodeId| self.node.is_none_or(|asked| asked == node.get());
        let mut nodes = status.nodes.iter().filter(|it| is_asked(it.node_id)).peekable();
        if let (None, Some(node)) = (nodes.peek(), self.node) {
            return Err(
                Failure::new(format!("the cluster has no node {node}")).advise("`quorate node ls` lists the nodes")
            );
        }
        let rows: Vec<_> = status.diverged_copies.iter().filter(|it| is_asked(it.node_id)).map(CopyRow::of).collect();
        output.list(&["node", "copy of", "found"], &rows, |it| {
            vec![it.node_id.to_string(), it.name.clone(), it.time.clone()]
        })?;
        let silent = nodes.find(|it| !it.answers).map(|it| it.node_id);
        silent.map_or(Ok(()), |node| {
            Err(Failure::partial(format!("node {node} doesn't answer, so its copies are unknown")))
        })
    }
}

impl CopyRow {
    fn of(copy: &DivergedCopy) -> Self {
        let time = rfc3339_seconds(copy.time);
        Self { node_id: copy.node_id.get(), name: copy.name.clone(), time }
    }
}
