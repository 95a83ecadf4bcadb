//! `quorate subscription seek`: moves a subscription to a position, or restores a snapshot of its acknowledgements.

use super::snapshot;
use crate::failure::Failure;
use crate::output::Output;
use crate::removal::{Confirmation, Removal, forcing};
use crate::terminal::notice;
use crate::values::{position, shown_time};
use clap::Args;
use quorate_client::{Client, ClientError, Start};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Move a subscription to another position in its topic, to deliver messages again or to skip them
///
/// Messages after the position are delivered, also those that were acknowledged already. Messages before it are
/// skipped, but a seek to a time keeps the unfinished ones unless it has --yes. Subscribers stay connected.
#[derive(Debug, Args)]
pub(crate) struct Seek {
    /// Name of the subscription
    name: String,
    /// New position: `earliest`, `latest`, an offset, or a time such as 2026-01-31T12:00:00Z or `2h ago`
    #[arg(long, value_name = "POSITION", value_parser = position, allow_hyphen_values = true,
          required_unless_present = "to_snapshot")]
    to: Option<Start>,
    /// Restore the acknowledgements in this file, which `quorate subscription snapshot` saved from a subscription of
    /// the same topic
    #[arg(long, value_name = "FILE", conflicts_with_all = ["to", "partition"])]
    to_snapshot: Option<PathBuf>,
    /// Partition to seek; may be repeated [default: all]
    #[arg(short, long)]
    partition: Vec<u32>,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The new positions, as JSON.
#[derive(Serialize)]
struct Moved<'a> {
    name: &'a str,
    partitions: Vec<Place>,
}

#[derive(Serialize)]
struct Place {
    partition: u32,
    offset: u64,
}

impl Seek {
    pub(super) async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        match self.to {
            Some(Start::Time(ms)) => notice!("moving subscription {} to {}", self.name, shown_time(ms)),
            Some(to) => _ = self.confirmation.ask(client, &[Removal::Seek(&self.name, to, &self.partition)]).await?,
            None => {}
        }
        let subscriptions = forcing(client, self.confirmation.yes);
        let moved = match (&self.to_snapshot, self.to) {
            (Some(file), _) => subscriptions.restore(&self.name, snapshot::read(file)?).await,
            (None, Some(to)) if self.partition.is_empty() => subscriptions.seek(&self.name, to).await,
            (None, to) => {
                let to: BTreeMap<u32, Start> =
                    self.partition.iter().filter_map(|partition| Some((*partition, to?))).collect();
                subscriptions.seek_partitions(&self.name, &to).await
            }
        };
        let partitions: Vec<Place> =
            moved.map_err(failed)?.into_iter().map(|(partition, offset)| Place { partition, offset }).collect();
        let shown = Moved { name: &self.name, partitions };
        output.result(&shown, || {
            if let Some(file) = &self.to_snapshot {
                return format!("subscription {} restored from {}", self.name, file.display());
            }
            let places =
                shown.partitions.iter().map(|it| format!("partition {} to offset {}", it.partition, it.offset));
            format!("subscription {} moved: {}", self.name, places.collect::<Vec<_>>().join(", "))
        })
    }
}

/// Adds advice after a partial seek: moved partitions stay moved, and a second seek moves the others.
fn failed(error: ClientError) -> Failure {
    let partly = error.metadata().get("moved_partitions").is_some_and(|moved| !moved.is_empty());
    let failure = Failure::from(error);
    if partly { failure.advise("run the command again to move the other partitions") } else { failure }
}
