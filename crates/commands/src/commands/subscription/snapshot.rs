//! `quorate subscription snapshot`: saves a subscription's acknowledgement state to a file.

use crate::failure::Failure;
use crate::output::Output;
use clap::Args;
use quorate_client::Subscriptions;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Save to a file which messages a subscription has acknowledged
///
/// `quorate subscription seek NAME --to-snapshot FILE` restores it. A snapshot doesn't keep retention from deleting
/// messages.
#[derive(Debug, Args)]
pub(crate) struct Take {
    /// Name of the subscription
    name: String,
    /// File to write; an existing one is replaced
    #[arg(long, value_name = "FILE")]
    file: PathBuf,
}

/// A snapshot that was written, as JSON.
#[derive(Serialize)]
struct SnapshotRow<'a> {
    name: &'a str,
    file: &'a Path,
    bytes: usize,
}

impl Take {
    pub(super) async fn run(&self, subscriptions: &Subscriptions, output: Output) -> Result<(), Failure> {
        let snapshot = subscriptions.snapshot(&self.name).await?;
        std::fs::write(&self.file, &snapshot).map_err(|error| unusable(&self.file, &error))?;
        let taken = SnapshotRow { name: &self.name, file: &self.file, bytes: snapshot.len() };
        output.result(&taken, || {
            format!("snapshot of subscription {} saved to {} ({} bytes)", self.name, self.file.display(), taken.bytes)
        })
    }
}

pub(super) fn read(file: &Path) -> Result<bytes::Bytes, Failure> {
    std::fs::read(file).map(Into::into).map_err(|error| unusable(file, &error))
}

fn unusable(file: &Path, error: &std::io::Error) -> Failure {
    Failure::new(format!("{}: {error}", file.display()))
}
