//! `PublishBlob`: stores a blob, and then publishes the message that names it.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_model::access::{Permission, Resource};
use quorate_model::blob::{BlobId, BlobReference, CHUNK_BYTES_MAX, is_sha256};
use quorate_model::{Reason, TopicName};
use quorate_proto::v1::{self, PublishBlobRequest, PublishBlobResponse};

use super::to_wire;
use crate::access::quotas::Meters;
use crate::features::blobs::engine::transfers::Transfer;
use crate::features::blobs::engine::writer::BlobWriter;
use crate::log::convert;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::STREAM_STALL;
use crate::session::publishing::check_id;
use crate::session::{Admission, NewMessage, Publish, Responses, Session};

/// The time for publishing the message, once the blob is stored.
const PUBLISH_TIME: Duration = Duration::from_secs(20);

/// The state of the response stream.
enum Step {
    Begin(Box<Session>, Responses<PublishBlobRequest>),
    Receive(Box<Upload>),
    Done,
}

/// The message that is published for a blob.
struct Announcement {
    session: Session,
    topic: String,
    partition: Option<u32>,
    message: v1::Message,
}

/// An accepted upload.
struct Upload {
    announcement: Announcement,
    requests: Responses<PublishBlobRequest>,
    writer: BlobWriter,
    meters: Meters,
    size: Option<u64>,
    max_bytes: u64,
    _transfer: Transfer,
}

impl Session {
    /// Stores the blob in a client's stream, and publishes a message that names it.
    pub fn publish_blob(&self, requests: Responses<PublishBlobRequest>) -> Responses<PublishBlobResponse> {
        let steps = stream::try_unfold(Step::Begin(Box::new(self.clone()), requests), |step| async move {
            match step {
                Step::Begin(session, requests) => begin(*session, requests).await.map(Some),
                Step::Receive(upload) => upload.receive().await.map(|response| Some((response, Step::Done))),
                Step::Done => Ok(None),
            }
        });
        steps.boxed()
    }
}

/// Checks the first request. Publishes at once if the topic already has the blob.
async fn begin(
    session: Session,
    mut requests: Responses<PublishBlobRequest>,
) -> Result<(PublishBlobResponse, Step), ApiError> {
    let mut first = next(&session, &mut requests).await?;
    let name = std::mem::take(&mut first.topic);
    let message = first.message.take().unwrap_or_default();
    let admission = Admission { lasts: true, spends: Some(Resource::In), ..Admission::default() };
    let meters = session.enter(admission, &|needs| needs.on(Permission::TopicsPublish, &name)).await?;
    let cluster = Arc::clone(&session.cluster);
    let max_bytes = cluster.blobs.settings()?.max_bytes;
    let topic = cluster.topic(TopicName::parse(&name)?.as_str()).await?;
    cluster.check_open(topic.id).await?;
    session.wait_for_cluster_id(session.deadline.for_election()).await;
    let area = cluster.blobs.area(cluster.map.current().id.ok_or_else(|| cluster.no_metadata_leader())?)?;

    // Refuse an invalid message before the upload instead of after it.
    let sha256 = sha256_of(&first)?;
    let size = first.size;
    check_size(size.unwrap_or(0), max_bytes)?;
    check_id(message.deduplication_id.as_deref())?;
    let mut record = convert::record(message.clone(), session.now_ms())?;
    let id = BlobId { cluster: area.cluster, topic: topic.id, token: 0 };
    BlobReference { id, sha256: String::new(), size: 0 }.attach_to(&mut record);
    let partition = match first.partition {
        Some(index) => Some(cluster.partition(topic.id, index).await?),
        None => None,
    };
    let mut rules = TopicRules::of_topic(&cluster, &topic, Origin::Blob);
    rules.limit_delays(&cluster, record.options.deliver_at_ms).await;
    rules.check(&record, partition.as_ref())?;
    rules.check_schema(&cluster, &record).await?;

    cluster.blobs.check_key(&cluster.map.current())?;
    let transfer = cluster.blobs.begin_transfer(session.fairness_key().producer_scope())?;
    session.check_shared(&area).await?;
    let announcement = Announcement { session, topic: name, partition: first.partition, message };
    if let Some(sha256) = sha256
        && let Some(blob) = area.reuse(topic.id, &sha256).await?
    {
        check_declared("size", size.as_ref(), &blob.size)?;
        return Ok((announcement.publish(&blob).await?, Step::Done));
    }
    meters.check_storage_for(size.unwrap_or(0))?;
    let writer = BlobWriter::create(area, topic.id, Arc::clone(&cluster.blobs.usage)).await?;
    let requests = stream::iter([Ok(first)]).chain(requests).boxed();
    let upload = Upload { announcement, requests, writer, meters, size, max_bytes, _transfer: transfer };
    Ok((PublishBlobResponse::default(), Step::Receive(Box::new(upload))))
}

impl Upload {
    async fn receive(mut self: Box<Self>) -> Result<PublishBlobResponse, ApiError> {
        let session = self.announcement.session.clone();
        let mut declared = None;

        loop {
            let request = next(&session, &mut self.requests).await?;
            declared = sha256_of(&request)?.or(declared);
            let bytes = request.chunk.len();
            if bytes > CHUNK_BYTES_MAX {
                let value = format!("{bytes} bytes");
                let expected = format!("at most {CHUNK_BYTES_MAX} bytes");
                let error = ApiError::invalid(Reason::InvalidArgument, "chunk", &value, &expected);
                return Err(error.with("limit", &CHUNK_BYTES_MAX));
            }

            check_size(self.writer.size() + bytes as u64, self.max_bytes)?;
            self.meters.check_storage()?;
            self.meters.charge(Resource::In, bytes);
            session.cluster.metrics.blobs.received_bytes.inc_by(bytes as u64);
            self.writer.write(&request.chunk, session.now_ms()).await?;

            // A quota slows the upload down, instead of failing it.
            while let Some(delay) = self.meters.delay(Resource::In) {
                session.cluster.accepting()?;
                tokio::time::sleep(delay).await;
            }
            if request.finish {
                break;
            }
        }

        check_declared("size", self.size.as_ref(), &self.writer.size())?;
        check_declared("sha256", declared.as_ref(), &self.writer.sha256())?;
        let Self { announcement, writer, .. } = *self;
        let blob = writer.finish(session.now_ms()).await?;
        // The store's network share may have been unmounted during the upload, so that only this node has the blob.
        session.check_shared(&session.cluster.blobs.area(blob.id.cluster)?).await?;
        announcement.publish(&blob).await
    }
}

impl Announcement {
    async fn publish(self, blob: &BlobReference) -> Result<PublishBlobResponse, ApiError> {
        let Self { session, topic, partition, mut message } = self;
        let session = session.with_deadline(Deadline::after(PUBLISH_TIME)).forwarding();
        let deduplication_id = message.deduplication_id.take();
        let mut record = convert::record(message, session.now_ms())?;
        blob.attach_to(&mut record);
        let messages = Box::new(std::iter::once(Ok(NewMessage { record, deduplication_id })));
        let mut results = session.publish(Publish { topic, partition, messages, is_atomic: true }).await?;
        let published = results.pop().ok_or_else(ApiError::unexpected_reply)??;
        let id = published.id;
        let duplicate = published.duplicate;
        let published =
            v1::Published { message_id: id.to_string(), partition: id.partition, offset: id.offset.get(), duplicate };
        Ok(PublishBlobResponse { published: Some(published), blob: Some(to_wire(blob)) })
    }
}

/// Waits for the next request. The end of the stream is an error, because it can't be told from a cancelled call. A
/// complete upload ends with `finish` instead.
async fn next(session: &Session, requests: &mut Responses<PublishBlobRequest>) -> Result<PublishBlobRequest, ApiError> {
    let arrived = session.cluster.draining.run_until_cancelled(tokio::time::timeout(STREAM_STALL, requests.try_next()));
    let stalled = |_| ApiError::expired_while(format!("nothing more of the blob arrived for {STREAM_STALL:?}"));
    let request = arrived.await.ok_or_else(ApiError::draining)?.map_err(stalled)??;
    request.ok_or_else(|| ApiError::new(Reason::InvalidArgument, "the stream ended without `finish`"))
}

fn sha256_of(request: &PublishBlobRequest) -> Result<Option<String>, ApiError> {
    match request.sha256.to_ascii_lowercase() {
        text if text.is_empty() => Ok(None),
        text if is_sha256(&text) => Ok(Some(text)),
        _ => Err(ApiError::invalid(Reason::InvalidArgument, "sha256", &request.sha256, "64 hexadecimal digits")),
    }
}

fn check_size(bytes: u64, limit: u64) -> Result<(), ApiError> {
    if bytes <= limit {
        return Ok(());
    }
    let text = format!("the blob has at least {bytes} bytes, the limit is {limit} (blobs.max_bytes)");
    Err(ApiError::new(Reason::MessageTooLarge, text).with("field", &"size").with("value", &bytes).with("limit", &limit))
}

fn check_declared<T: PartialEq + std::fmt::Display>(
    field: &str,
    declared: Option<&T>,
    actual: &T,
) -> Result<(), ApiError> {
    match declared.filter(|declared| *declared != actual) {
        Some(declared) => {
            Err(ApiError::invalid(Reason::InvalidArgument, field, declared, &format!("that of the blob, {actual}")))
        }
        None => Ok(()),
    }
}
