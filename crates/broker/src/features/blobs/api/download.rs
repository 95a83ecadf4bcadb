//! `ReadBlob`: streams the blob of a message to a caller who may read or consume that message.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures::stream::{self, StreamExt};
use quorate_model::blob::{BlobReference, CHUNK_BYTES};
use quorate_model::{MessageId, Reason, Record, SubscriptionInfo};
use quorate_proto::v1;
use tracing::error;

use super::to_wire;
use crate::features::blobs::engine::file::{BlobFile, Part};
use crate::features::blobs::engine::transfers::Transfer;
use crate::features::messages::{message_id, trace};
use crate::log::read::filtering::{PacedFilter as _, Selector};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::cluster::Cluster;
use crate::routing::router::Routing;
use crate::session::consuming::check_not_stopped;
use crate::session::operations::streaming_operations;
use crate::session::{Responses, Session};

/// After this time, the first response is sent without a chunk. Over a slow link, reading a part from the store may
/// take longer than the request's deadline allows.
const FIRST_CHUNK_WAIT: std::time::Duration = std::time::Duration::from_secs(2);

/// A download, with one part in memory.
struct Download {
    cluster: Arc<Cluster>,
    blob: BlobReference,
    file: BlobFile,
    /// The parts after `buffer`, each with the position of its first byte.
    parts: std::vec::IntoIter<(u64, Part)>,
    /// The rest of the current part, from `range.start` on.
    buffer: Bytes,
    /// The bytes that aren't sent yet.
    range: Range<u64>,
    _transfer: Transfer,
}

streaming_operations! {
    /// Reads the blob of a message. The stream ends if the caller loses the permission.
    read_blob(ReadBlobRequest) -> ReadBlobResponse = handle_read_blob;
}

impl Session {
    async fn handle_read_blob(
        &self,
        request: v1::ReadBlobRequest,
        deadline: Deadline,
    ) -> Result<Responses<v1::ReadBlobResponse>, ApiError> {
        let id = message_id(&request.message_id, "message_id")?;
        let record = match request.subscription.as_str() {
            "" => self.find_message(id, deadline).await?.1,
            name => self.find_delivered(&*self.cluster.subscription(name).await?, id, deadline).await?,
        };
        let blob = BlobReference::of(&record.attributes)
            .ok_or_else(|| ApiError::new(Reason::BlobNotFound, format!("message {id} has no blob")))?;
        let range = range_of(&request, blob.size)?;

        let transfer = self.cluster.blobs.begin_transfer(self.fairness_key().producer_scope())?;
        let (file, parts) = self.find_blob(blob.id, blob.size).await?;
        let mut end = 0;
        let parts = parts.into_iter().filter_map(|part| {
            end += part.bytes;
            (end > range.start).then_some((end - part.bytes, part))
        });
        let parts = parts.collect::<Vec<_>>().into_iter();

        let cluster = Arc::clone(&self.cluster);
        let buffer = Bytes::new();
        let header = v1::ReadBlobResponse {
            blob: Some(to_wire(&blob)),
            offset: range.start,
            end: range.end,
            ..Default::default()
        };
        let download = Download { cluster, blob, file, parts, buffer, range, _transfer: transfer };
        let chunks = stream::try_unfold(download, |mut download| async move {
            if download.range.is_empty() {
                return Ok(None);
            }
            download.cluster.accepting()?;
            Ok(Some((download.next().await?, download)))
        });

        // The first response carries the first chunk too, if that arrives in time.
        let mut chunks = chunks.boxed();
        let first = match tokio::time::timeout(FIRST_CHUNK_WAIT, chunks.next()).await {
            Ok(Some(first)) => v1::ReadBlobResponse { chunk: first?.chunk, ..header },
            Ok(None) => return Ok(stream::iter([Ok(header)]).boxed()),
            Err(_) => header,
        };
        Ok(stream::iter([Ok(first)]).chain(chunks).boxed())
    }

    /// Finds a message that a subscription delivers. Every other message gets the error of a missing one, so that a
    /// consumer learns nothing about it.
    async fn find_delivered(
        &self,
        subscription: &SubscriptionInfo,
        id: MessageId,
        deadline: Deadline,
    ) -> Result<Record, ApiError> {
        check_not_stopped(&self.cluster.map.current(), subscription)?;
        let text = format!("subscription {} has no message {id}", subscription.name);
        let missing = ApiError::new(Reason::MessageNotFound, text);
        if id.topic != subscription.topic {
            return Err(missing);
        }
        let (partition, record) = match self.find_message(id, deadline).await {
            Err(error) if error.reason() == Reason::MessageNotFound => return Err(missing),
            found => found?,
        };
        let selector = Selector::of(subscription, &self.cluster.map.current())?;
        let is_delivered = selector.verdict(&partition, id.offset, &record).await.may_match()
            && (id.offset >= subscription.start_of(id.partition) || self.was_seeked_to(subscription, id).await?);
        if is_delivered { Ok(record) } else { Err(missing) }
    }

    /// Whether a seek has moved a subscription's start to or before a message. Only the partition's leader knows that,
    /// so this asks for the message's trace.
    async fn was_seeked_to(&self, subscription: &SubscriptionInfo, id: MessageId) -> Result<bool, ApiError> {
        let search = Some(prost_types::Duration { seconds: 0, nanos: 1_000_000 });
        let request = v1::TraceMessageRequest { message_id: id.to_string(), search };
        let system = Session::system(&self.broker, self.deadline);
        let traced = Box::pin(trace::trace(&system, request, Routing::Forward, self.deadline)).await?;
        let mut found = traced.subscriptions.iter().filter(|it| it.subscription == subscription.name.as_str());
        Ok(found.any(|it| it.state != trace::BEFORE_START))
    }
}

impl Download {
    /// Returns the next chunk. It is empty only if no bytes remain to be sent.
    async fn next(&mut self) -> Result<v1::ReadBlobResponse, ApiError> {
        let offset = self.range.start;
        if self.buffer.is_empty() && !self.range.is_empty() {
            // An empty buffer still holds the memory of the previous part, which is freed before the next part is read.
            self.buffer = Bytes::new();
            let (start, part) = self.parts.next().ok_or_else(ApiError::unexpected_reply)?;
            self.buffer = self.read(&part).await?;
            self.buffer.advance(usize::try_from(offset - start).unwrap_or(usize::MAX));
        }
        let wanted = usize::try_from(self.range.end - offset).unwrap_or(usize::MAX);
        let chunk = self.buffer.split_to(self.buffer.len().min(wanted).min(CHUNK_BYTES));
        self.range.start += chunk.len() as u64;
        self.cluster.metrics.blobs.sent_bytes.inc_by(chunk.len() as u64);
        Ok(v1::ReadBlobResponse { offset, chunk, ..Default::default() })
    }

    async fn read(&self, part: &Part) -> Result<Bytes, ApiError> {
        let content = self.file.read(part).await;
        if content.as_ref().is_err_and(|error| error.reason() == Reason::BlobDamaged) {
            error!(sha256 = self.blob.sha256, "a blob is damaged");
            // Publishing the same content again must not reuse the damaged blob.
            if self.cluster.map.current().id == Some(self.blob.id.cluster) {
                _ = self.file.retire().await;
            }
        }
        content
    }
}

fn range_of(request: &v1::ReadBlobRequest, size: u64) -> Result<Range<u64>, ApiError> {
    let start = u64::try_from(request.offset).unwrap_or_else(|_| size.saturating_sub(request.offset.unsigned_abs()));
    if start > size {
        let text = format!("offset: {start} is beyond the end of the blob, which has {size} bytes");
        let error = ApiError::new(Reason::OffsetOutOfRange, text);
        return Err(error.with("field", &"offset").with("value", &start).with("size", &size));
    }
    Ok(start..request.length.map_or(size, |length| start.saturating_add(length).min(size)))
}
