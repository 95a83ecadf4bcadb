//! Builds objects and manifests, uploads them, and reads them back.

use std::ops::Range;

use quorate_model::Offset;
use quorate_model::partition::block::{Block, BlockBuilder, CopiedBatch};
use quorate_model::partition::tier::manifest::{
    BlockEntry, Manifest, ManifestPointer, Object, ObjectIndex, ObjectName,
};
use xxhash_rust::xxh3::Xxh3Default;

use super::TierStore;
use crate::platform::error::ApiError;

/// Collects batches into an object.
pub(crate) struct ObjectWriter<'a> {
    tier: &'a TierStore,
    name: ObjectName,
    /// The id of the key that encrypts the first block. Later blocks may get a newer key.
    key: Option<String>,
    block: BlockBuilder,
    index: ObjectIndex,
    stored: Vec<u8>,
    content: Content,
}

/// A summary of batches. The upload compares the summary of the stored object with that of the added batches.
struct Content {
    offsets: Range<Offset>,
    /// The ranges within `offsets` that have no record.
    absent: Vec<Range<Offset>>,
    records: u64,
    bytes: u64,
    hash: Box<Xxh3Default>,
}

impl Content {
    fn new(start: Offset) -> Self {
        Self { offsets: start..start, absent: Vec::new(), records: 0, bytes: 0, hash: Box::default() }
    }

    fn skip_to(&mut self, offset: Offset) {
        self.absent.extend(Some(self.offsets.end..offset).filter(|gap| !gap.is_empty()));
        self.offsets.end = offset;
    }

    fn add(&mut self, copy: &CopiedBatch) {
        self.skip_to(copy.base_offset);
        self.offsets.end = copy.offsets().end;
        self.records += u64::from(copy.batch.header().count);
        self.bytes += copy.batch.len_bytes() as u64;
        self.hash.update([copy.base_offset.get(), copy.appended_ms].map(u64::to_le_bytes).as_flattened());
        self.hash.update(copy.batch.bytes());
    }
}

impl<'a> ObjectWriter<'a> {
    pub(crate) fn new(tier: &'a TierStore, name: ObjectName, start: Offset) -> Self {
        let block = BlockBuilder::new(start);
        let content = Content::new(start);
        Self { tier, name, key: tier.key_id(), block, index: ObjectIndex::default(), stored: Vec::new(), content }
    }

    /// The bytes of the batches so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.content.bytes
    }

    /// Adds a batch, which must follow the earlier ones.
    pub(crate) fn push(&mut self, copy: &CopiedBatch) {
        if !self.block.has_room(&copy.batch) {
            self.end_block(self.block.end());
        }
        self.block.push(copy);
        self.content.add(copy);
    }

    fn end_block(&mut self, end: Offset) {
        let block = std::mem::replace(&mut self.block, BlockBuilder::new(end)).finish(end);
        self.index.0.push(BlockEntry {
            extent: self.tier.append_extent(self.name, &mut self.stored, &block.encode()),
            memory_bytes: block.bytes() + (block.summary.runs().count() * size_of::<CopiedBatch>()) as u64,
            max_timestamp_ms: block.summary.max_timestamp_ms,
            offsets: block.summary.offsets,
        });
    }

    /// Uploads the object, which covers the offsets up to `end`, and verifies it by reading it back. Also returns the
    /// ranges of its offsets that have no record.
    pub(crate) async fn upload(mut self, end: Offset) -> Result<(Object, Vec<Range<Offset>>), ApiError> {
        self.end_block(end);
        let Self { tier, name, key, index, mut stored, content: added, .. } = self;
        let object = Object {
            name,
            offsets: added.offsets.start..end,
            records: added.records,
            batch_bytes: added.bytes,
            max_timestamp_ms: index.0.iter().map(|it| it.max_timestamp_ms).max().unwrap_or(0),
            key,
            index: tier.append_extent(name, &mut stored, &index.encode()),
        };
        tier.put(name, stored).await?;
        let mut read = Content::new(object.offsets.start);
        tier.verify(&object, |block| {
            Block::decode(block)?.batches()?.iter().for_each(|copy| read.add(copy));
            Ok(())
        })
        .await?;
        if read.hash.digest128() != added.hash.digest128() || read.offsets.end > end {
            return Err(ApiError::internal(format!("object {name} doesn't decode to the batches that it was made of")));
        }
        read.skip_to(end);
        Ok((object, read.absent))
    }
}

impl TierStore {
    async fn put(&self, name: ObjectName, stored: Vec<u8>) -> Result<(), ApiError> {
        let bytes = stored.len() as u64;
        self.store.put(&name.to_string(), stored.into()).await?;
        self.metrics.tier.uploaded_bytes.inc_by(bytes);
        Ok(())
    }

    /// Uploads a manifest, unless it has no object.
    pub(crate) async fn upload_manifest(
        &self,
        name: ObjectName,
        manifest: &Manifest,
    ) -> Result<Option<ManifestPointer>, ApiError> {
        if manifest.objects.is_empty() {
            return Ok(None);
        }
        let mut stored = Vec::new();
        let pointer = manifest.pointer(name, self.append_extent(name, &mut stored, &manifest.encode()));
        let pointer =
            pointer.ok_or_else(|| ApiError::internal(format!("the objects of manifest {name} aren't consecutive")))?;
        self.put(name, stored).await?;
        self.read_manifest(&pointer).await?;
        Ok(Some(pointer))
    }
}
