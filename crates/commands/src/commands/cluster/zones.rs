//! `quorate cluster zones`: shows what each zone holds, and sets the zones in which leaders and Kafka's readers stay.

use std::collections::BTreeMap;

use clap::Args;
use quorate_client::Client;
use serde::Serialize;

use crate::failure::Failure;
use crate::output::{Output, split_lines, table};

/// Show the nodes, replicas and leaders in each zone, and change how the cluster uses its zones
#[derive(Debug, Args)]
pub(crate) struct Zones {
    /// Let the replicas in this zone lead while they are healthy
    #[arg(long, value_name = "ZONE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    leaders_in: Option<String>,
    /// Spread the leaders over all zones again
    #[arg(long, conflicts_with = "leaders_in")]
    leaders_anywhere: bool,
    /// Let a Kafka consumer whose client.rack names a zone fetch from a replica there
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    kafka_reads_in_zone: Option<bool>,
}

#[derive(Serialize)]
struct ZonesRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_zone: Option<String>,
    kafka_reads_in_zone: bool,
    zones: BTreeMap<String, ZoneRow>,
}

#[derive(Default, Serialize)]
struct ZoneRow {
    node_ids: Vec<u64>,
    replicas: u32,
    leads: u32,
}

impl Zones {
    pub(super) async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let cluster = client.cluster();
        if self.leaders_in.is_some() || self.leaders_anywhere {
            cluster.set_leader_zone(self.leaders_in.as_deref()).await?;
        }
        if let Some(is_set) = self.kafka_reads_in_zone {
            cluster.set_kafka_reads_in_zone(is_set).await?;
        }
        let quorate_client::Zones { leader_zone, kafka_reads_in_zone, .. } = cluster.zones().await?;
        let mut row = ZonesRow { leader_zone, kafka_reads_in_zone, zones: BTreeMap::new() };
        for node in cluster.status().await?.nodes {
            let zone = row.zones.entry(node.zone).or_default();
            zone.node_ids.push(node.node_id.get());
            zone.replicas += node.replicas;
            zone.leads += node.leads;
        }
        output.lines(&row, || row.text())
    }
}

impl ZonesRow {
    fn text(&self) -> Vec<String> {
        let cells = |(name, zone): (&String, &ZoneRow)| {
            let name = if name.is_empty() { "–".to_owned() } else { name.clone() };
            let nodes = Vec::from_iter(zone.node_ids.iter().map(u64::to_string)).join(",");
            vec![name, nodes, zone.replicas.to_string(), zone.leads.to_string()]
        };
        let settings = vec![
            format!("leaders      in {}", self.leader_zone.as_deref().unwrap_or("any zone")),
            format!(
                "Kafka reads  {}",
                if self.kafka_reads_in_zone { "in the zone of client.rack" } else { "at the leader" }
            ),
            String::new(),
        ];
        [settings, split_lines(&table(&["zone", "nodes", "replicas", "leads"], self.zones.iter().map(cells)))].concat()
    }
}
