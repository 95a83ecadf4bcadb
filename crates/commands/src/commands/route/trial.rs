//! `quorate route test`: shows what a route would do with real messages.

use std::collections::BTreeMap;

use clap::{Args, value_parser};
use quorate_client::{ReceivedMessage, Route, RouteTested, Routes};
use serde_json::{Value, json};

use super::Settings;
use crate::failure::Failure;
use crate::output::{Output, split_lines, table};
use crate::values::counted;

/// Maximum number of payload characters in the table.
const DATA_SHOWN: usize = 60;

/// Try a route on the newest messages of its topic, without publishing anything
///
/// Name an existing route, with options to try a change; or describe a new one with --from and --to.
#[derive(Debug, Args)]
pub(crate) struct Test {
    /// Name of an existing route
    #[arg(required_unless_present = "from")]
    name: Option<String>,
    /// Source topic of a new route
    #[arg(long, value_name = "TOPIC", conflicts_with = "name", requires = "to")]
    from: Option<String>,
    #[command(flatten)]
    settings: Settings,
    /// Number of messages to try
    #[arg(long, value_name = "COUNT", default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000))]
    last: u32,
}

impl Test {
    pub(super) async fn run(&self, routes: &Routes, output: Output) -> Result<(), Failure> {
        let route = match &self.name {
            Some(name) => routes.get(name).await?,
            None => Route { source: self.from.clone().unwrap_or_default(), ..Route::default() },
        };
        let tested = routes.test(self.settings.over(route), self.last).await?;
        output.lines(&object(&tested), || text(&tested))
    }
}

fn object(RouteTested { tested, routed, failed, destinations, samples, failure, .. }: &RouteTested) -> Value {
    let sample = |(message, to): &(ReceivedMessage, Vec<String>)| {
        json!({
            "message_id": message.message_id.to_string(),
            "to": to,
            "ordering_key": message.ordering_key(),
            "attributes": message.attributes.iter().cloned().collect::<BTreeMap<_, _>>(),
            "data": String::from_utf8_lossy(&message.data),
        })
    };
    json!({
        "tested": tested, "routed": routed, "failed": failed, "destinations": destinations,
        "samples": samples.iter().map(sample).collect::<Vec<_>>(),
        "failure": failure.as_ref().map(|failure| json!({"message_id": failure.message_id, "error": failure.error})),
    })
}

fn text(RouteTested { tested, routed, failed, destinations, samples, failure, .. }: &RouteTested) -> Vec<String> {
    let skipped = tested.saturating_sub(routed + failed);
    let mut lines =
        vec![format!("{}: {routed} routed, {skipped} skipped, {failed} failed", counted(*tested, "message"))];
    lines.extend(destinations.iter().map(|(topic, count)| format!("{count} to {topic}")));
    lines.extend(failure.iter().map(|failure| format!("message {} failed: {}", failure.message_id, failure.error)));
    let cells = |(message, to): &(ReceivedMessage, Vec<String>)| {
        let attributes: Vec<String> =
            message.attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let data: String = String::from_utf8_lossy(&message.data).chars().take(DATA_SHOWN).collect();
        let id = message.message_id.to_string();
        vec![id, to.join(" "), message.ordering_key().to_owned(), attributes.join(" "), data]
    };
    if !samples.is_empty() {
        lines.extend(split_lines(&table(&["message", "to", "key", "attributes", "data"], samples.iter().map(cells))));
    }
    lines
}
