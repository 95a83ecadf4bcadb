//! `quorate blob get`, and `quorate pub --blob`.

use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::stop;
use crate::values::counted;
use clap::{Args, Subcommand};
use quorate_client::{BlobReader, Message, PublishedBlob};
use serde_json::json;
use std::fs::{self, File, Permissions};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Subcommand)]
pub(crate) enum BlobCommand {
    /// Download the blob of a message, and verify its SHA-256
    Get(Get),
}

#[derive(Debug, Args)]
pub(crate) struct Get {
    /// Message id, as printed by `quorate pub --blob` and `quorate sub`
    message_id: String,
    /// File to write; it appears only once it is complete [default: standard output]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// Subscription that delivered the message, for callers who may consume it but not read its topic
    #[arg(long, value_name = "NAME")]
    subscription: Option<String>,
    /// First byte to read; a negative number counts from the end
    #[arg(long, value_name = "BYTES", default_value_t = 0, allow_negative_numbers = true)]
    offset: i64,
    /// Maximum size to read, such as 4096 or 1MiB [default: to the end]
    #[arg(long, value_name = "SIZE", value_parser = crate::values::size)]
    length: Option<u64>,
}

impl BlobCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let Self::Get(get) = self;
        let to = get.to.as_deref().filter(|path| *path != Path::new("-"));
        if to.is_none() && io::stdout().is_terminal() {
            return Err(Failure::usage("a blob isn't written to a terminal").advise("give --to FILE, or redirect it"));
        }
        let mut reader = connect.client()?.blobs().read(&get.message_id).offset(get.offset);
        if let Some(name) = &get.subscription {
            reader = reader.subscription(name);
        }
        if let Some(length) = get.length {
            reader = reader.length(length);
        }
        let Some(path) = to else { return copy(&mut reader, &mut io::stdout()).await.map(drop) };
        let bytes = tokio::select! {
            saved = save(&mut reader, path) => saved.map_err(|failure| failure.during(path.display()))?,
            () = stop::requested()? => return Err(Failure::new("stopped before the end of the blob")),
        };
        let (sha256, size) = reader.blob().map(|blob| (blob.sha256.as_str(), blob.size)).unzip();
        let object = json!({ "file": path.to_string_lossy(), "bytes": bytes, "sha256": sha256, "size": size });
        output.result(&object, || format!("{} written to {}", counted(bytes, "byte"), path.display()))
    }
}

async fn copy(reader: &mut BlobReader, out: &mut impl Write) -> Result<u64, Failure> {
    let mut bytes = 0;
    while let Some(chunk) = reader.next_chunk().await? {
        out.write_all(&chunk)?;
        bytes += chunk.len() as u64;
    }
    out.flush()?;
    Ok(bytes)
}

/// Writes to a temporary file beside `path`, and renames it. Links, devices and pipes are written directly.
async fn save(reader: &mut BlobReader, path: &Path) -> Result<u64, Failure> {
    let existing = fs::symlink_metadata(path).ok();
    if existing.as_ref().is_some_and(|existing| !existing.is_file()) {
        return copy(reader, &mut File::create(path)?).await;
    }
    let permissions = existing.map_or_else(|| Permissions::from_mode(0o666), |existing| existing.permissions());
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = tempfile::Builder::new().prefix(".quorate-").permissions(permissions).tempfile_in(directory)?;
    let bytes = copy(reader, &mut file).await?;
    file.as_file().sync_all()?;
    file.persist(path).map_err(|failed| failed.error)?;
    Ok(bytes)
}

/// Publishes a message with a file, or standard input, as its blob.
pub(super) async fn publish(
    connect: &Connect,
    output: Output,
    topic: &str,
    message: Message,
    path: &Path,
) -> Result<(), Failure> {
    let blobs = connect.client()?.blobs();
    let PublishedBlob { published, blob, uploaded, .. } = if path == Path::new("-") {
        let input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        blobs.publish_reader(topic, message, tokio::fs::File::from_std(input)).await?
    } else {
        blobs.publish_file(topic, message, path).await?
    };
    let object = json!({
        "topic": topic,
        "message_id": published.message_id.to_string(),
        "partition": published.partition,
        "offset": published.offset,
        "duplicate": published.duplicate,
        "sha256": blob.sha256,
        "size": blob.size,
        "uploaded": uploaded,
    });
    output.result(&object, || {
        let verb = if published.duplicate { "was already published" } else { "published" };
        let note = if uploaded { "" } else { ", which the topic already had" };
        format!(
            "message {} {verb} to {topic} with a blob of {}{note}",
            published.message_id,
            counted(blob.size, "byte")
        )
    })
}
