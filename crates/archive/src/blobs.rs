//! Finds the blobs that messages name, and reads them from a cluster or writes them to one.

use std::collections::BTreeMap;
use std::pin::pin;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use futures::{Stream, TryStreamExt, stream};
use quorate_client::ClientError;
use quorate_model::blob::{BlobReference, sha256_text};
use quorate_model::partition::import::Positions;
use quorate_model::{Reason, RecordBatch, TopicId, TopicName};
use quorate_proto::v1::{ExportBlobRequest, ExportedBatch, ImportBlobRequest};
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::{Error, Result};

/// The reason for which a copy lacks all blobs.
pub(crate) const NO_BLOB_STORE: &str = "this cluster has no blobs.store";

/// The attributes by which a message names its blob. A publisher can set them to anything, so the blob may not exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Blob {
    id: String,
    sha256: String,
    size: u64,
}

/// The blobs that some messages name, each with the offset of the newest of those messages. The offset is `None` if
/// only a pending transaction names the blob.
#[derive(Default)]
pub(crate) struct NamedBlobs(pub(crate) BTreeMap<Blob, Option<u64>>);

/// A blob that a copy lacks.
#[derive(Debug, Serialize)]
pub struct MissingBlob {
    /// The topic.
    pub topic: TopicName,
    /// The partition's index.
    pub partition: u32,
    /// The newest message that names the blob; `None`: it belongs to a pending transaction.
    pub offset: Option<u64>,
    /// Whether the source's store had already lost the blob, or never had it.
    pub was_lost: bool,
    /// The error.
    pub why: String,
}

impl std::fmt::Display for MissingBlob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let message = self.offset.map_or_else(|| "a pending transaction".to_owned(), |it| format!("offset {it}"));
        write!(f, "{}/{} lacks the blob of {message}: {}", self.topic, self.partition, self.why)
    }
}

impl NamedBlobs {
    pub(crate) fn add_batch(&mut self, batch: &ExportedBatch) {
        if crate::blocks::is_block(batch) {
            return crate::blocks::batches(batch).for_each(|batch| self.add_batch(&batch));
        }
        for (position, blob) in blobs_of(&batch.batch) {
            let newest = self.0.entry(blob).or_default();
            *newest = Some(batch.base_offset + position).max(*newest);
        }
    }

    pub(crate) fn add_pending(&mut self, positions: &Positions) {
        for (_, blob) in positions.batches().flat_map(|batch| blobs_of(&batch.0)) {
            self.0.entry(blob).or_default();
        }
    }
}

/// The blobs that a batch names, each with the position of its message.
fn blobs_of(batch: &Bytes) -> impl Iterator<Item = (u64, Blob)> + use<> {
    let records = RecordBatch::trusted(batch.clone()).and_then(|batch| batch.records()).unwrap_or_default();
    (0..).zip(records).filter_map(|(position, record)| {
        let BlobReference { id, sha256, size } = BlobReference::of(&record.attributes)?;
        Some((position, Blob { id: id.to_string(), sha256, size }))
    })
}

fn lost_or_failed(error: ClientError) -> Error {
    let is_lost = error.is(Reason::BlobNotFound) || error.is(Reason::BlobDamaged);
    if is_lost { Error::BlobLost(error.to_string()) } else { error.into() }
}

impl Cluster {
    /// Lists the parts of a blob. Fails with [`Error::BlobLost`] if the cluster doesn't have all of them.
    pub(crate) async fn blob_parts(&self, blob: &Blob) -> Result<Vec<String>> {
        let request = ExportBlobRequest { blob_id: blob.id.clone(), size: blob.size, part: String::new() };
        Ok(self.archive().export_blob(request).await.map_err(lost_or_failed)?.parts)
    }

    /// Reads the parts of a blob. Checks its SHA-256 before it yields the last one.
    pub(crate) fn read_blob<'a>(&'a self, blob: &'a Blob) -> impl Stream<Item = Result<Bytes>> + 'a {
        let read = move |(mut parts, mut hash): (std::vec::IntoIter<String>, Context)| async move {
            let Some(part) = parts.next() else { return Ok(None) };
            let request = ExportBlobRequest { blob_id: blob.id.clone(), size: blob.size, part };
            let content = self.archive().export_blob(request).await.map_err(lost_or_failed)?.content;
            hash.update(&content);
            if parts.len() == 0 && sha256_text(hash.clone().finish().as_ref()) != blob.sha256 {
                return Err(Error::BlobLost("the stored blob has another SHA-256 than the message names".to_owned()));
            }
            Ok(Some((content, (parts, hash))))
        };
        let parts = stream::once(self.blob_parts(blob));
        parts.map_ok(move |parts| stream::try_unfold((parts.into_iter(), Context::new(&SHA256)), read)).try_flatten()
    }

    /// Gives the cluster its own copy of a blob. Reads `parts` only if the cluster doesn't have a complete copy yet.
    pub(crate) async fn import_blob(
        &self,
        topic: TopicId,
        blob: &Blob,
        parts: impl Stream<Item = Result<Bytes>>,
    ) -> Result<()> {
        let topic_id = topic.get();
        let blob_id = blob.id.clone();
        let size = blob.size;
        let request = ImportBlobRequest { topic_id, blob_id, size, ..Default::default() };
        let mut is_complete = self.archive().import_blob(request.clone()).await?.complete;
        let mut parts = pin!(parts);
        let mut numbers = 0..;
        while !is_complete && let Some(content) = parts.try_next().await? {
            let request = ImportBlobRequest { part: numbers.next(), content, ..request.clone() };
            is_complete = self.archive().import_blob(request).await?.complete;
        }
        if is_complete || size == 0 {
            return Ok(());
        }
        Err(Error::Refused("the clean-up has deleted a blob during its import; try again".to_owned()))
    }
}
