//! [`Blobs`]: payloads of any size, which the nodes keep in their blob store. Requires the feature `blobs`.

mod read_ahead;
mod reader;
mod upload;

use std::io;

use quorate_types::blob::BlobReference;

pub use self::reader::BlobReader;
use crate::retry::{Backoff, Deadline, RetrySettings};
use crate::{Cause, Client, ClientError, Published, ReceivedMessage};

/// Publishes and reads blobs; from [`Client::blobs`]. The topic gets a small message that names the blob.
///
/// ```no_run
/// # use quorate_client::{Client, Message};
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let sent = client.blobs().publish_file("photos", Message::new("a cat"), "cat.mov").await?;
/// let mut copy = tokio::fs::File::create("copy.mov").await?;
/// client.blobs().read(sent.published.message_id).write_to(&mut copy).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Blobs {
    client: Client,
}

/// The hash and size of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Blob {
    /// The SHA-256, in lowercase hexadecimal digits.
    pub sha256: String,
    /// The size in bytes.
    pub size: u64,
}

/// A stored blob and its published message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishedBlob {
    /// The id and position of the published message.
    pub published: Published,
    /// The hash and size of the stored blob.
    pub blob: Blob,
    /// Whether the bytes were uploaded. The upload is skipped if the topic already has a blob with this content.
    pub uploaded: bool,
}

impl Client {
    /// Publishes and reads payloads of any size. With the feature `blobs`.
    #[must_use]
    pub fn blobs(&self) -> Blobs {
        Blobs { client: self.clone() }
    }
}

impl ReceivedMessage {
    /// The blob that the message names, if it has one. [`Blobs::read`] reads it.
    #[must_use]
    pub fn blob(&self) -> Option<Blob> {
        BlobReference::of(&self.attributes).map(|blob| Blob { sha256: blob.sha256, size: blob.size })
    }
}

/// Decides whether a broken upload or download is tried again. The total timeout starts again whenever an attempt fails
/// at a later byte than all earlier attempts.
#[derive(Debug)]
struct Retries {
    settings: RetrySettings,
    backoff: Backoff,
    /// The furthest position at which an attempt has failed, and the deadline for getting past it.
    furthest: Option<(u64, Deadline)>,
}

impl Retries {
    fn new(client: &Client) -> Self {
        let settings = client.router().retry();
        Self { settings, backoff: Backoff::new(settings), furthest: None }
    }

    /// Waits before the next attempt, after an attempt has failed with `error` at the byte `position`. Returns `error`
    /// if no further attempt is to be made.
    async fn pause_after(&mut self, error: ClientError, position: u64) -> Result<(), ClientError> {
        let known = self.furthest.filter(|(furthest, _)| position <= *furthest);
        let (_, deadline) = *self.furthest.insert(known.unwrap_or((position, Deadline::after(self.settings.total))));
        let pause = self.backoff.after(&error);
        if !error.retryable() || pause >= deadline.remaining() {
            return Err(error);
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

fn io_error(what: impl std::fmt::Display, error: &io::Error) -> ClientError {
    ClientError::new(Cause::Io, format!("{what}: {error}"))
}
