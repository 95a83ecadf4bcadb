//! [`BlobWriter`]: uploads a blob in parts, with one part in memory.

use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use quorate_model::blob::{BlobId, BlobReference, PART_BYTES, sha256_text};
use quorate_model::{Reason, TopicId};
use tokio::runtime::Handle;

use super::area::Area;
use super::file::BlobFile;
use super::usage::Usage;
use crate::platform::background::spawn_scoped_on;
use crate::platform::error::ApiError;

/// An upload. Dropping it before it is finished deletes its parts.
pub(crate) struct BlobWriter {
    area: Area,
    id: BlobId,
    file: BlobFile,
    usage: Arc<Usage>,
    buffer: Vec<u8>,
    parts: u64,
    size: u64,
    hash: Context,
    /// Whether other publishers may have found the blob, so that only the clean-up may delete it.
    is_shared: bool,
}

impl BlobWriter {
    pub(crate) async fn create(area: Area, topic: TopicId, usage: Arc<Usage>) -> Result<Self, ApiError> {
        let mut token = [0; 16];
        aws_lc_rs::rand::fill(&mut token).map_err(|_| ApiError::internal("the system has no random numbers"))?;
        let id = BlobId { cluster: area.cluster, topic, token: u128::from_le_bytes(token) };
        let file = area.file(id);
        let hash = Context::new(&SHA256);
        let writer = Self { area, id, file, usage, buffer: Vec::new(), parts: 0, size: 0, hash, is_shared: false };
        writer.file.create().await?;
        Ok(writer)
    }

    /// The number of bytes so far.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// The hash of the bytes so far.
    pub(crate) fn sha256(&self) -> String {
        sha256_text(self.hash.clone().finish().as_ref())
    }

    pub(crate) async fn write(&mut self, mut chunk: &[u8], now_ms: u64) -> Result<(), ApiError> {
        self.hash.update(chunk);
        self.size += chunk.len() as u64;
        while !chunk.is_empty() {
            let free = PART_BYTES - self.buffer.len();
            let (taken, rest) = chunk.split_at(chunk.len().min(free));
            self.buffer.reserve_exact(free);
            self.buffer.extend_from_slice(taken);
            chunk = rest;
            if self.buffer.len() == PART_BYTES {
                self.flush(now_ms).await?;
            }
        }
        Ok(())
    }

    /// Ends the upload, and returns a blob with the written content whose grace period has just restarted. If the topic
    /// already has such a blob, that one is returned, and the upload is deleted.
    pub(crate) async fn finish(mut self, now_ms: u64) -> Result<BlobReference, ApiError> {
        let sha256 = self.sha256();
        if let Some(older) = self.area.reuse(self.id.topic, &sha256).await? {
            return Ok(older);
        }
        if !self.buffer.is_empty() {
            self.flush(now_ms).await?;
        }
        if !self.file.renew(self.size).await? {
            let text = "the upload paused for longer than blobs.grace_ms, and was deleted";
            return Err(ApiError::new(Reason::BlobStoreUnavailable, text));
        }
        self.is_shared = true;
        let blob = BlobReference { id: self.id, sha256, size: self.size };
        self.area.add_to_index(&blob).await?;
        Ok(blob)
    }

    async fn flush(&mut self, now_ms: u64) -> Result<(), ApiError> {
        let content = Bytes::from(std::mem::take(&mut self.buffer));
        self.usage.add_written(self.id, content.len() as u64, now_ms);
        self.file.write_part(self.parts, content).await?;
        self.parts += 1;
        Ok(())
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        if self.is_shared {
            return;
        }
        self.usage.remove_written(self.id);
        if let Ok(runtime) = Handle::try_current() {
            let file = self.file.clone();
            // If this deletion fails, the clean-up deletes the parts later.
            spawn_scoped_on(&runtime, async move { _ = file.discard().await });
        }
    }
}
