//! [`BlobReader`]: downloads a blob, and continues at another node after a failure.

use std::fmt;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use quorate_proto::v1::blob_service_client::BlobServiceClient;
use quorate_proto::v1::{ReadBlobRequest, ReadBlobResponse};
use quorate_types::Reason;
use quorate_types::blob::sha256_text;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tonic::{Response, Status};

use super::read_ahead::read_ahead;
use super::{Blob, Blobs, Retries, io_error};
use crate::call::call;
use crate::{Cause, Client, ClientError};

/// Reads one blob; from [`Blobs::read`]. A read of the whole blob ends with `BLOB_DAMAGED` if the SHA-256 differs, so
/// don't trust the bytes before the end. A range is verified only by the node, with checksums.
pub struct BlobReader {
    client: Client,
    request: ReadBlobRequest,
    retries: Retries,
    stream: Option<mpsc::Receiver<Result<ReadBlobResponse, Status>>>,
    /// The blob's size and how much of it was read; `None` until the first response.
    progress: Option<Progress>,
}

struct Progress {
    blob: Blob,
    next: u64,
    end: u64,
    /// The hash of the bytes so far, if the whole blob is read.
    hash: Option<Context>,
}

impl Blobs {
    /// Prepares to read the blob of a message, by its id or the text of that id. Nothing is requested yet.
    #[must_use]
    pub fn read(&self, message_id: impl Into<String>) -> BlobReader {
        let request = ReadBlobRequest { message_id: message_id.into(), ..Default::default() };
        let retries = Retries::new(&self.client);
        BlobReader { client: self.client.clone(), request, retries, stream: None, progress: None }
    }
}

impl BlobReader {
    /// Reads as a consumer of the subscription that delivered the message. The permission to read the topic is then
    /// not needed.
    #[must_use]
    pub fn subscription(mut self, name: impl Into<String>) -> Self {
        self.request.subscription = name.into();
        self
    }

    /// Starts at this byte. A negative offset counts from the end.
    #[must_use]
    pub fn offset(mut self, offset: i64) -> Self {
        self.request.offset = offset;
        self
    }

    /// Reads at most this many bytes.
    #[must_use]
    pub fn length(mut self, bytes: u64) -> Self {
        self.request.length = Some(bytes);
        self
    }

    /// The hash and size of the whole blob, once reading has begun.
    #[must_use]
    pub fn blob(&self) -> Option<&Blob> {
        self.progress.as_ref().map(|progress| &progress.blob)
    }

    /// Returns the next bytes; `None` at the end.
    ///
    /// # Errors
    /// `MESSAGE_NOT_FOUND`, `BLOB_NOT_FOUND`, `BLOB_DAMAGED`; `OFFSET_OUT_OF_RANGE` for an offset beyond the end.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            if let Some(progress) = self.progress.as_ref().filter(|progress| progress.next == progress.end) {
                self.stream = None;
                return progress.verify().map(|()| None);
            }
            let received = match &mut self.stream {
                Some(stream) => stream.recv().await.transpose().map_err(|status| ClientError::from_status(&status)),
                None => Ok(self.open().await?),
            };
            let ended = || ClientError::new(Cause::ConnectionLost, "the node ended the download early");
            match received.and_then(|response| response.ok_or_else(ended)) {
                Ok(response) => {
                    let chunk = self.accept(response)?;
                    if !chunk.is_empty() {
                        return Ok(Some(chunk));
                    }
                }
                Err(error) => {
                    self.stream = None;
                    let position = self.progress.as_ref().map_or(0, |progress| progress.next);
                    self.retries.pause_after(error, position).await?;
                }
            }
        }
    }

    /// Writes all remaining bytes and flushes the writer. Returns their number.
    ///
    /// # Errors
    /// As [`next_chunk`](Self::next_chunk); `IO_ERROR` if the writer fails.
    pub async fn write_to(&mut self, writer: &mut (impl AsyncWrite + Unpin)) -> Result<u64, ClientError> {
        let unwritable = |error| io_error("the blob can't be written", &error);
        let mut bytes = 0;
        while let Some(chunk) = self.next_chunk().await? {
            writer.write_all(&chunk).await.map_err(unwritable)?;
            bytes += chunk.len() as u64;
        }
        writer.flush().await.map_err(unwritable)?;
        Ok(bytes)
    }

    /// Opens a stream for the remaining bytes at any node, and returns its first response.
    async fn open(&mut self) -> Result<Option<ReadBlobResponse>, ClientError> {
        let mut request = self.request.clone();
        if let Some(Progress { next, end, .. }) = self.progress {
            request.offset = next.cast_signed();
            request.length = Some(end - next);
        }
        let answered = call(self.client.router(), "ReadBlob", move |channel| {
            let request = request.clone();
            Box::pin(async move {
                let mut stream = BlobServiceClient::new(channel).read_blob(request).await?.into_inner();
                Ok(Response::new((stream.message().await?, stream)))
            })
        });
        let (first, stream) = answered.await.outcome?;
        self.stream = Some(read_ahead(stream));
        Ok(first)
    }

    fn accept(&mut self, response: ReadBlobResponse) -> Result<Bytes, ClientError> {
        let ReadBlobResponse { blob, offset, chunk, end } = response;
        if let (None, Some(blob)) = (&self.progress, blob) {
            let hash = (offset == 0 && end == blob.size).then(|| Context::new(&SHA256));
            let blob = Blob { sha256: blob.sha256, size: blob.size };
            self.progress = Some(Progress { blob, next: offset, end, hash });
        }
        let next = offset.saturating_add(chunk.len() as u64);
        let Some(progress) = self.progress.as_mut().filter(|it| it.next == offset && next <= it.end) else {
            return Err(ClientError::new(Cause::Protocol, format!("the node sent an unexpected chunk at {offset}")));
        };
        progress.hash.iter_mut().for_each(|hash| hash.update(&chunk));
        progress.next = next;
        Ok(chunk)
    }
}

impl Progress {
    fn verify(&self) -> Result<(), ClientError> {
        let found = self.hash.clone().map(|hash| sha256_text(hash.finish().as_ref()));
        let expected = &self.blob.sha256;
        match found.filter(|found| found != expected) {
            Some(found) => {
                let text = format!("the blob has the SHA-256 {found}, but its message names {expected}");
                Err(ClientError::known(Reason::BlobDamaged, text))
            }
            None => Ok(()),
        }
    }
}

impl fmt::Debug for BlobReader {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("BlobReader").field("request", &self.request).finish_non_exhaustive()
    }
}
