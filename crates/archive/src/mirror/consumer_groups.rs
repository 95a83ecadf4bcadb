//! Mirrors the committed offsets of consumer groups.

use std::collections::BTreeMap;

use quorate_model::PartitionId;

use super::follower::Link;
use crate::Result;
use crate::cut::Cut;
use crate::group_offsets::{ByCoordinator, GroupOffsets};
use crate::original::Original;

/// The offsets that this process has written, by coordinator. The mirror removes only offsets that it has written
/// itself, because other offsets may belong to consumer groups that read the copy.
#[derive(Default)]
pub(super) struct WrittenOffsets(BTreeMap<u32, GroupOffsets>);

impl WrittenOffsets {
    /// Writes the offsets in the topics `originals` that have changed, or all of them if `rewrites` is set. Problems
    /// are only reported, so that they don't hold up the sync of the topics.
    pub(super) async fn sync(
        &mut self,
        link: &Link,
        read: &ByCoordinator,
        originals: &[Original],
        cut: &Cut,
        rewrites: bool,
    ) {
        let partitions = originals.iter().flat_map(|it| it.topic.partition_ids());
        let ends: BTreeMap<_, _> =
            partitions.filter_map(|(id, it)| Some((id, cut.get(&it.group)?.end_offset))).collect();
        for (index, offsets) in read {
            let written = match offsets {
                Ok(offsets) => self.write(link, *index, offsets, &ends, rewrites).await,
                Err(_) => Ok(()),
            };
            if let Err(error) = offsets.as_ref().and(written.as_ref()) {
                (link.report)(format!("the offsets of some consumer groups aren't synced: {error}"));
            }
        }
    }

    async fn write(
        &mut self,
        link: &Link,
        coordinator: u32,
        offsets: &GroupOffsets,
        ends: &BTreeMap<PartitionId, u64>,
        rewrites: bool,
    ) -> Result<()> {
        // The coordinator's entry is removed until the import has succeeded. After an error, the next sync therefore
        // writes all of its offsets again.
        let before = self.0.remove(&coordinator).unwrap_or_default();
        let wanted = offsets.clone().within(ends);
        let changed = wanted.without(&before, |new, old| !rewrites && new == old);
        let removed = before.without(&wanted, |_, _| true).within(ends);
        link.target.import_group_offsets(&changed, &removed).await?;
        self.0.insert(coordinator, wanted);
        Ok(())
    }
}
