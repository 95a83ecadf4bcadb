//! Uploads and downloads of blobs. Python's files may block, so they are used in threads.

use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;
use tokio::io::{AsyncRead, AsyncSeek, ReadBuf};

use crate::call::Call;
use crate::client::Client;
use crate::error::Failure;
use crate::message::Outgoing;
use crate::publisher::Stored;
use crate::runtime::attach_blocking;

/// Reads through a Python function that takes a position and a size.
struct Source {
    read: Arc<Py<PyAny>>,
    position: u64,
    reading: Option<BoxFuture<'static, Result<Bytes, Failure>>>,
    unread: Bytes,
    /// The function's exception, of which the Rust SDK would keep only a text.
    failure: Option<Failure>,
}

impl AsyncRead for Source {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.unread.is_empty() {
            let reading = this.reading.get_or_insert_with(|| {
                let read = Arc::clone(&this.read);
                let range = (this.position, buffer.remaining());
                let chunk =
                    move |py: Python<'_>| Ok(read.bind(py).call1(range)?.extract::<PyBackedBytes>()?.to_vec().into());
                attach_blocking(chunk).boxed()
            });
            let chunk = ready!(reading.poll_unpin(context));
            this.reading = None;
            this.unread = chunk.map_err(|failure| {
                this.failure = Some(failure);
                io::ErrorKind::Other
            })?;
        }
        let part = this.unread.split_to(this.unread.len().min(buffer.remaining()));
        this.position += part.len() as u64;
        buffer.put_slice(&part);
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for Source {
    fn start_seek(self: Pin<&mut Self>, target: SeekFrom) -> io::Result<()> {
        let this = self.get_mut();
        this.position = match target {
            SeekFrom::Start(position) => position,
            SeekFrom::Current(0) => this.position,
            SeekFrom::Current(_) | SeekFrom::End(_) => return Err(io::ErrorKind::Unsupported.into()),
        };
        this.reading = None;
        this.unread.clear();
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}

/// `start` is the position of the blob's first byte, if the source can seek.
#[pyfunction]
pub(crate) fn publish_blob(
    client: &Client,
    topic: String,
    message: Outgoing,
    read: Py<PyAny>,
    start: Option<u64>,
) -> PyResult<Call> {
    let blobs = client.link.client()?.blobs();
    let position = start.unwrap_or_default();
    let mut source = Source { read: Arc::new(read), position, reading: None, unread: Bytes::new(), failure: None };
    Ok(client.link.call(async move {
        let sent = match start {
            Some(_) => blobs.publish_seekable(topic, message.0, &mut source).await,
            None => blobs.publish_reader(topic, message.0, &mut source).await,
        };
        Ok(Stored::from(sent.map_err(|error| source.failure.take().unwrap_or_else(|| error.into()))?.published))
    }))
}

/// Passes each chunk to `write`, and returns the blob's hash and size.
#[pyfunction]
pub(crate) fn read_blob(
    client: &Client,
    message_id: String,
    subscription: String,
    offset: i64,
    length: Option<u64>,
    write: Py<PyAny>,
) -> PyResult<Call> {
    let mut reader = client.link.client()?.blobs().read(message_id).subscription(subscription).offset(offset);
    if let Some(length) = length {
        reader = reader.length(length);
    }
    let write = Arc::new(write);
    Ok(client.link.call(async move {
        while let Some(chunk) = reader.next_chunk().await? {
            let write = Arc::clone(&write);
            attach_blocking(move |py| write.bind(py).call1((PyBytes::new(py, &chunk),)).map(drop)).await?;
        }
        Ok(reader.blob().map(|blob| (blob.sha256.clone(), blob.size)))
    }))
}

/// Calls a function that may block, such as one that opens a named pipe.
#[pyfunction]
pub(crate) fn in_thread(client: &Client, function: Py<PyAny>) -> Call {
    client.link.call(attach_blocking(move |py| function.call0(py)))
}
