//! `quorate access report`: the requests that were denied, or would be denied in a closed cluster.

use quorate_client::{Access, Refusal};
use quorate_model::period::rfc3339_seconds;
use serde::Serialize;

use crate::failure::Failure;
use crate::output::Output;

#[derive(Serialize)]
struct RefusalRow {
    caller: String,
    permission: String,
    name: String,
    address: String,
    count: u64,
    last: String,
}

/// The last line of a report that lacks the refusals of some nodes.
#[derive(Serialize)]
struct UnavailableRow {
    unavailable_node_ids: Vec<u64>,
}

pub(super) async fn show(access: &Access, output: Output) -> Result<(), Failure> {
    let report = access.refusals().await?;
    let rows: Vec<RefusalRow> = report.refusals.into_iter().map(RefusalRow::from).collect();
    output.list(&["caller", "lacks", "on", "address", "times", "last"], &rows, RefusalRow::cells)?;
    if report.unavailable_nodes.is_empty() {
        return Ok(());
    }

    let unavailable_node_ids: Vec<u64> = report.unavailable_nodes.iter().map(|node| node.get()).collect();
    output.lines(&UnavailableRow { unavailable_node_ids }, || {
        let nodes: Vec<String> = report.unavailable_nodes.iter().map(ToString::to_string).collect();
        vec![String::new(), format!("The report is incomplete: no answer from node {}", nodes.join(", "))]
    })?;
    Err(Failure::partial("the report lacks the refusals of some nodes").advise("see `quorate cluster status`"))
}

impl From<Refusal> for RefusalRow {
    fn from(refusal: Refusal) -> RefusalRow {
        let Refusal { caller, permission, name, address, count, last } = refusal;
        RefusalRow { caller, permission, name, address, count, last: rfc3339_seconds(last) }
    }
}

impl RefusalRow {
    fn cells(&self) -> Vec<String> {
        let or = |text: &str, missing: &str| if text.is_empty() { missing.to_owned() } else { text.to_owned() };
        vec![
            or(&self.caller, "no key"),
            or(&self.permission, "a key"),
            or(&self.name, "–"),
            or(&self.address, "–"),
            self.count.to_string(),
            self.last.clone(),
        ]
    }
}
