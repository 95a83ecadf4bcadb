//! Uploads blobs.

use std::fmt::Display;
use std::io::{self, SeekFrom};
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use quorate_proto::v1::blob_service_client::BlobServiceClient;
use quorate_proto::v1::{PublishBlobRequest, PublishBlobResponse};
use quorate_types::blob::{CHUNK_BYTES, sha256_text};
use quorate_types::{Executed, MessageId};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeek, AsyncSeekExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Streaming};

use super::{Blob, Blobs, PublishedBlob, Retries, io_error};
use crate::call::call;
use crate::wire::{request_id, wire_message};
use crate::{Cause, ClientError, Message, Published};

/// While the source has no data, an empty request is sent this often. A node ends a stream that is silent for 30 s.
const HEARTBEAT: Duration = Duration::from_secs(10);

/// A stream that a node has accepted.
struct Upload {
    requests: mpsc::Sender<PublishBlobRequest>,
    responses: Streaming<PublishBlobResponse>,
    first: Option<PublishBlobResponse>,
}

/// How far an upload has got.
#[derive(Default)]
struct Progress {
    bytes: u64,
    /// Whether any attempt may have published the message.
    may_be_published: bool,
}

impl Blobs {
    /// Stores a file as a blob, and publishes `message` with it. The file is read twice: its hash comes first, so that
    /// content which the topic already has isn't sent again. After a lost node, the upload starts again at another.
    /// Retries never publish twice within the topic's deduplication window.
    ///
    /// # Errors
    /// `UNSUPPORTED` if the cluster has no blob store; `MESSAGE_TOO_LARGE`, `TOPIC_NOT_FOUND`, `IO_ERROR`, …
    /// `INVALID_ARGUMENT` if the file changes meanwhile.
    pub async fn publish_file(
        &self,
        topic: impl Into<String>,
        mut message: Message,
        path: impl AsRef<Path>,
    ) -> Result<PublishedBlob, ClientError> {
        let topic = topic.into();
        let span = self.client.router().spans.send(&topic);
        span.inject(&mut message.attributes);
        span.end(self.upload_file(topic, message, path.as_ref()).await)
    }

    async fn upload_file(&self, topic: String, message: Message, path: &Path) -> Result<PublishedBlob, ClientError> {
        let unreadable = |error: io::Error| io_error(path.display(), &error);
        let file = File::open(path).await.map_err(unreadable)?;
        let kind = file.metadata().await.map_err(unreadable)?;
        if !kind.is_file() && !kind.is_dir() {
            // A pipe can be read only once.
            return self.upload_once(topic, message, file).await;
        }
        self.upload_seekable(topic, message, file, path.display()).await
    }

    /// Like [`publish_file`](Self::publish_file), for the rest of any source that can seek.
    ///
    /// # Errors
    /// As [`publish_file`](Self::publish_file).
    pub async fn publish_seekable(
        &self,
        topic: impl Into<String>,
        mut message: Message,
        source: impl AsyncRead + AsyncSeek + Unpin,
    ) -> Result<PublishedBlob, ClientError> {
        let topic = topic.into();
        let span = self.client.router().spans.send(&topic);
        span.inject(&mut message.attributes);
        span.end(self.upload_seekable(topic, message, source, "the blob can't be read").await)
    }

    /// `name` stands for the file in errors.
    async fn upload_seekable(
        &self,
        topic: String,
        message: Message,
        mut file: impl AsyncRead + AsyncSeek + Unpin,
        name: impl Display,
    ) -> Result<PublishedBlob, ClientError> {
        let unreadable = |error: io::Error| io_error(&name, &error);
        let start = file.stream_position().await.map_err(unreadable)?;
        let mut hash = Context::new(&SHA256);
        let mut size = 0;
        while let Some(chunk) = next_chunk(&mut file).await.map_err(unreadable)? {
            hash.update(&chunk);
            size += chunk.len() as u64;
        }
        let sha256 = sha256_text(hash.finish().as_ref());
        let first = PublishBlobRequest { sha256, size: Some(size), ..self.first_request(topic, message) };
        let mut retries = Retries::new(&self.client);
        let mut progress = Progress::default();
        loop {
            file.seek(SeekFrom::Start(start)).await.map_err(unreadable)?;
            let upload = self.open(&first, &mut progress).await.map_err(|error| progress.explain(error))?;
            match upload.send(&mut file, None, &mut progress).await {
                Ok(published) => return Ok(published),
                Err(error) => retries.pause_after(error, progress.bytes).await.map_err(|it| progress.explain(it))?,
            }
        }
    }

    /// Like [`publish_file`](Self::publish_file), for a source that can be read only once. All bytes are sent, and the
    /// upload fails if its node is lost.
    ///
    /// # Errors
    /// As [`publish_file`](Self::publish_file). [`ClientError::executed`] shows whether the message may be published.
    pub async fn publish_reader(
        &self,
        topic: impl Into<String>,
        mut message: Message,
        source: impl AsyncRead + Unpin,
    ) -> Result<PublishedBlob, ClientError> {
        let topic = topic.into();
        let span = self.client.router().spans.send(&topic);
        span.inject(&mut message.attributes);
        span.end(self.upload_once(topic, message, source).await)
    }

    async fn upload_once(
        &self,
        topic: String,
        message: Message,
        mut source: impl AsyncRead + Unpin,
    ) -> Result<PublishedBlob, ClientError> {
        let first = self.first_request(topic, message);
        let mut progress = Progress::default();
        let sent = match self.open(&first, &mut progress).await {
            Ok(upload) => upload.send(&mut source, Some(Context::new(&SHA256)), &mut progress).await,
            Err(error) => Err(error),
        };
        sent.map_err(|error| progress.explain(error))
    }

    fn first_request(&self, topic: String, mut message: Message) -> PublishBlobRequest {
        let id = message.deduplication_id.take().unwrap_or_else(request_id);
        let partition = message.partition;
        let message = wire_message(&message.into_record(self.client.now_ms()), Some(id));
        PublishBlobRequest { topic, partition, message: Some(message), ..Default::default() }
    }

    /// Sends the first request to any node, with retries.
    async fn open(&self, first: &PublishBlobRequest, progress: &mut Progress) -> Result<Upload, ClientError> {
        let answered = call(self.client.router(), "PublishBlob", |channel| {
            let (requests, rest) = mpsc::channel(2);
            let all = stream::iter([first.clone()]).chain(ReceiverStream::new(rest));
            Box::pin(async move {
                let mut responses = BlobServiceClient::new(channel).publish_blob(all).await?.into_inner();
                let first = responses.message().await?;
                Ok(Response::new(Upload { requests, responses, first }))
            })
        })
        .await;
        // The first request can publish the message without an upload, but only if it has the blob's hash.
        let is_unknown = answered.outcome.as_ref().is_err_and(|error| error.executed() == Executed::Maybe);
        progress.may_be_published |= !first.sha256.is_empty() && (answered.earlier_attempt_lost || is_unknown);
        answered.outcome
    }
}

impl Upload {
    /// Sends the bytes of `source`, unless the node has already published the message. If `hash` is given, the SHA-256
    /// is computed on the way, and sent in the last request.
    async fn send(
        self,
        source: &mut (impl AsyncRead + Unpin),
        hash: Option<Context>,
        progress: &mut Progress,
    ) -> Result<PublishedBlob, ClientError> {
        let Self { requests, mut responses, first } = self;
        if first.as_ref().is_some_and(|first| first.published.is_some()) {
            return published(first, false);
        }
        let mut is_finished = false;
        let sending = async {
            let last = send_chunks(&requests, source, hash, &mut progress.bytes).await?;
            is_finished = requests.send(last).await.is_ok();
            Ok::<(), io::Error>(())
        };
        let result = tokio::select! {
            response = responses.message() => response.map_err(|status| ClientError::from_status(&status)),
            Err(error) = sending => Err(io_error("the blob can't be read", &error)),
        };
        let result = result.and_then(|response| published(response, true));
        progress.may_be_published |= is_finished && result.as_ref().is_err_and(|it| it.executed() == Executed::Maybe);
        result
    }
}

impl Progress {
    /// Marks the error with whether any attempt may have published the message.
    fn explain(&self, error: ClientError) -> ClientError {
        error.with_executed(if self.may_be_published { Executed::Maybe } else { Executed::No })
    }
}

/// Sends all of the source, and returns the request that ends the blob. Stops early if the stream has ended.
async fn send_chunks(
    requests: &mpsc::Sender<PublishBlobRequest>,
    source: &mut (impl AsyncRead + Unpin),
    mut hash: Option<Context>,
    sent: &mut u64,
) -> io::Result<PublishBlobRequest> {
    *sent = 0;
    loop {
        let chunk = tokio::time::timeout(HEARTBEAT, next_chunk(source)).await.unwrap_or(Ok(Some(Bytes::new())))?;
        let Some(chunk) = chunk else { break };
        hash.iter_mut().for_each(|hash| hash.update(&chunk));
        *sent += chunk.len() as u64;
        if requests.send(PublishBlobRequest { chunk, ..Default::default() }).await.is_err() {
            return Ok(PublishBlobRequest::default());
        }
    }
    let sha256 = hash.map(|hash| sha256_text(hash.finish().as_ref())).unwrap_or_default();
    Ok(PublishBlobRequest { sha256, finish: true, ..Default::default() })
}

/// Reads the next chunk with a single read of `source`. Returns `None` at the end. Cancel-safe.
async fn next_chunk(source: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Bytes>> {
    let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
    Ok((source.read_buf(&mut chunk).await? > 0).then(|| chunk.freeze()))
}

fn published(response: Option<PublishBlobResponse>, uploaded: bool) -> Result<PublishedBlob, ClientError> {
    let Some(PublishBlobResponse { published: Some(it), blob: Some(blob) }) = response else {
        return Err(ClientError::new(Cause::ConnectionLost, "the node ended the upload without a result"));
    };
    let message_id =
        MessageId::parse(&it.message_id).map_err(|it| ClientError::new(Cause::Protocol, it.to_string()))?;
    let published = Published { message_id, partition: it.partition, offset: it.offset, duplicate: it.duplicate() };
    Ok(PublishedBlob { published, blob: Blob { sha256: blob.sha256, size: blob.size }, uploaded })
}
