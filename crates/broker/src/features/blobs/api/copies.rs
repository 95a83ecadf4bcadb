//! `ExportBlob` and `ImportBlob`. An imported blob keeps its id, and is stored among the cluster's own objects.

use quorate_model::blob::{BlobId, PART_BYTES};
use quorate_model::{Reason, TopicId};
use quorate_proto::v1;

use crate::features::blobs::engine::area::Area;
use crate::features::blobs::engine::file::{BlobFile, Part};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Returns the parts of a blob, for a backup or a mirror.
    export_blob(ExportBlobRequest) -> ExportBlobResponse = handle_export_blob;
    /// Stores a blob of a topic that is being imported.
    import_blob(ImportBlobRequest) -> ImportBlobResponse = handle_import_blob;
}

impl Session {
    /// Finds a blob among this cluster's objects. If it is missing or incomplete there, looks among the objects of the
    /// cluster that it was first uploaded to, which may use the same store.
    pub(super) async fn find_blob(&self, id: BlobId, size: u64) -> Result<(BlobFile, Vec<Part>), ApiError> {
        let own = self.own_area(id)?;
        let original = self.cluster.blobs.area(id.cluster)?;
        let find = async |file: BlobFile| file.parts(size).await.map(|parts| (file, parts));
        let mut found = find(own.file(id)).await;
        if own.cluster != id.cluster && found.as_ref().is_err_and(is_missing) {
            found = find(original.file(id)).await;
        }
        if found.as_ref().is_err_and(is_missing) {
            // The blob may only seem missing, because this node hasn't mounted the network share. That gets its own
            // error.
            self.check_shared(&own).await?;
        }
        found
    }

    fn own_area(&self, id: BlobId) -> Result<Area, ApiError> {
        self.cluster.blobs.area(self.cluster.map.current().id.unwrap_or(id.cluster))
    }

    async fn handle_export_blob(
        &self,
        request: v1::ExportBlobRequest,
        _deadline: Deadline,
    ) -> Result<v1::ExportBlobResponse, ApiError> {
        let id = blob_id(&request.blob_id)?;
        self.audit_export().await;
        let _transfer = self.cluster.blobs.begin_transfer(self.fairness_key().producer_scope())?;
        if request.part.is_empty() {
            let parts = self.find_blob(id, request.size).await?.1.into_iter().map(|part| part.name).collect();
            return Ok(v1::ExportBlobResponse { parts, ..Default::default() });
        }
        for area in [self.own_area(id)?, self.cluster.blobs.area(id.cluster)?] {
            if let Some(content) = area.file(id).read_named(&request.part).await {
                let content = content?;
                self.cluster.metrics.blobs.sent_bytes.inc_by(content.len() as u64);
                return Ok(v1::ExportBlobResponse { content, ..Default::default() });
            }
        }
        Err(ApiError::invalid(Reason::InvalidArgument, "part", &request.part, "one of the blob's parts"))
    }

    async fn handle_import_blob(
        &self,
        request: v1::ImportBlobRequest,
        _deadline: Deadline,
    ) -> Result<v1::ImportBlobResponse, ApiError> {
        let v1::ImportBlobRequest { topic_id, blob_id: id, size, part, content } = request;
        let id = blob_id(&id)?;
        let topic = TopicId::new(topic_id);
        let is_last = part.map(|number| check_part(number, content.len() as u64, size)).transpose()?;
        let importing = self.cluster.find(|map| map.is_importing(topic).then_some(())).await?;
        importing.ok_or_else(|| ApiError::new(Reason::ImportRefused, format!("topic {topic} isn't being imported")))?;
        let _transfer = self.cluster.blobs.begin_transfer(self.fairness_key().producer_scope())?;
        let area = self.own_area(id)?;
        let file = area.file(id);
        let Some(number) = part else {
            self.check_shared(&area).await?;
            return Ok(v1::ImportBlobResponse { complete: file.renew(size).await? });
        };
        self.cluster.blobs.check_key(&self.cluster.map.current())?;
        self.cluster.metrics.blobs.received_bytes.inc_by(content.len() as u64);
        file.write_part(number, content).await?;
        if is_last != Some(true) {
            return Ok(v1::ImportBlobResponse::default());
        }
        self.check_shared(&area).await?;
        match file.parts(size).await {
            Err(error) if !is_missing(&error) => Err(error),
            parts => Ok(v1::ImportBlobResponse { complete: parts.is_ok() }),
        }
    }
}

fn is_missing(error: &ApiError) -> bool {
    matches!(error.reason(), Reason::BlobNotFound | Reason::BlobDamaged)
}

fn blob_id(text: &str) -> Result<BlobId, ApiError> {
    let invalid = || ApiError::invalid(Reason::InvalidArgument, "blob_id", &text, "the attribute quorate.blob.id");
    BlobId::parse(text).ok_or_else(invalid)
}

/// Checks that a blob of `size` bytes has a part with this number and this many bytes. Returns whether it is the last
/// part.
fn check_part(number: u64, bytes: u64, size: u64) -> Result<bool, ApiError> {
    let parts = size.div_ceil(PART_BYTES as u64);
    if number >= parts {
        return Err(ApiError::invalid(Reason::InvalidArgument, "part", &number, &format!("less than {parts}")));
    }
    let expected = (size - number * PART_BYTES as u64).min(PART_BYTES as u64);
    if bytes != expected {
        let value = format!("{bytes} bytes");
        let expected = format!("{expected} bytes");
        return Err(ApiError::invalid(Reason::InvalidArgument, "content", &value, &expected));
    }
    Ok(number + 1 == parts)
}
