//! Reads the records that have moved to the tier.

use std::ops::Range;
use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_model::partition::block::{Block, BlockBuilder, CopiedBatch};
use quorate_model::partition::tier::manifest::{Manifest, ManifestPointer, Object, ObjectIndex};
use quorate_model::{IndexBlock, Offset};

use super::{ReadRecordsError, RecordReader};
use crate::{StateStore, Storage};

/// The offsets that a block covers, and its batches.
pub type TierBlock = (Range<Offset>, Arc<Vec<CopiedBatch>>);

/// A node's access to the tier, the object store to which older records move. The text of an error may be shown to
/// clients.
pub trait TierSource: Send + Sync {
    /// Reads a manifest.
    fn manifest<'a>(&'a self, pointer: &'a ManifestPointer) -> BoxFuture<'a, Result<Arc<Manifest>, String>>;

    /// Reads the newest manifest that the store has of a pointer's partition. Only a salvage may rely on it.
    fn newest_manifest<'a>(&'a self, pointer: &'a ManifestPointer) -> BoxFuture<'a, Result<Arc<Manifest>, String>>;

    /// Reads the index of an object.
    fn index<'a>(&'a self, object: &'a Object) -> BoxFuture<'a, Result<Arc<ObjectIndex>, String>>;

    /// Reads the block that covers an offset.
    fn block<'a>(&'a self, manifest: &'a Manifest, offset: Offset) -> BoxFuture<'a, Result<TierBlock, String>>;
}

impl Storage {
    /// Gives the node's readers access to the tier. Call it once, before any replica is opened.
    pub fn use_tier(&self, tier: Arc<dyn TierSource>) {
        self.tier.get_or_init(|| tier);
    }

    fn tier(&self) -> Option<&dyn TierSource> {
        self.tier.get().map(|tier| &**tier)
    }
}

impl StateStore {
    /// Whether the node has access to a tier.
    pub fn has_tier(&self) -> bool {
        self.storage().tier().is_some()
    }
}

impl RecordReader {
    fn tier(&self) -> Result<&dyn TierSource, ReadRecordsError> {
        self.log.storage().tier().ok_or_else(|| ReadRecordsError::Tier("this node has no tier.store".to_owned()))
    }

    /// The offset before which records are in the tier.
    pub fn local_start(&self) -> Offset {
        self.copies.get().map_or(Offset::ZERO, |index| index.local_start())
    }

    /// The version of the tier that readers use.
    pub fn tier_version(&self) -> u64 {
        self.copies.epoch().1
    }

    /// Returns the tier's current manifest, and loads it if necessary. Loading also adds its absent offsets to the
    /// index of blocks.
    pub async fn manifest(&self) -> Result<Arc<Manifest>, ReadRecordsError> {
        let known = self.copies.get().map(|it| (it.tiered.state.manifest.clone(), it.tiered.manifest.clone()));
        match known.unwrap_or_default() {
            (None, _) => Ok(Arc::default()),
            (Some(pointer), Some((name, manifest))) if pointer.name == name => Ok(manifest),
            (Some(pointer), _) => {
                let manifest = self.tier()?.manifest(&pointer).await.map_err(ReadRecordsError::Tier)?;
                self.copies.set_manifest(pointer.name, Arc::clone(&manifest));
                Ok(manifest)
            }
        }
    }

    pub(super) async fn tier_batches(&self, offset: Offset) -> Result<TierBlock, ReadRecordsError> {
        let manifest = self.manifest().await?;
        if manifest.objects_from(offset).first().is_none_or(|object| object.offsets.start > offset) {
            return Err(ReadRecordsError::BeforeLogStart { offset });
        }
        self.tier()?.block(&manifest, offset).await.map_err(ReadRecordsError::Tier)
    }

    pub(super) async fn tier_block(&self, offset: Offset) -> Result<Block, ReadRecordsError> {
        let (offsets, batches) = self.tier_batches(offset).await?;
        let mut block = BlockBuilder::new(offsets.start);
        batches.iter().for_each(|copy| block.push(copy));
        Ok(block.finish(offsets.end))
    }

    /// The first block in the tier that ends after `from`, and has a timestamp of at least `time_ms`.
    pub(super) async fn tier_block_since(
        &self,
        time_ms: u64,
        from: Offset,
    ) -> Result<Option<IndexBlock>, ReadRecordsError> {
        let newest_ms = self.copies.get().and_then(|it| Some(it.tiered.state.manifest.as_ref()?.max_timestamp_ms));
        if newest_ms < Some(time_ms) {
            return Ok(None);
        }
        let manifest = self.manifest().await?;
        for object in manifest.objects_from(from).iter().filter(|it| it.max_timestamp_ms >= time_ms) {
            let index = self.tier()?.index(object).await.map_err(ReadRecordsError::Tier)?;
            if let Some(block) = index.0[index.position(from)..].iter().find(|it| it.max_timestamp_ms >= time_ms) {
                return Ok(Some(described(&block.offsets, block.max_timestamp_ms)));
            }
        }
        Ok(None)
    }

    /// Describes the tier's objects that end after `from` as blocks of the offset index.
    pub async fn tier_index_blocks(&self, from: Offset) -> Result<Vec<IndexBlock>, ReadRecordsError> {
        let manifest = self.manifest().await?;
        Ok(manifest.objects_from(from).iter().map(|it| described(&it.offsets, it.max_timestamp_ms)).collect())
    }
}

fn described(offsets: &Range<Offset>, max_timestamp_ms: u64) -> IndexBlock {
    IndexBlock { end_offset: offsets.end, max_timestamp_ms, ..IndexBlock::empty(0, offsets.start) }
}
