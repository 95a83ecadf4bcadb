//! Replaces the log of a copy before a sync would make it differ from its source (docs/design/copies.md).
//!
//! This file fetches the state of the copy and carries out the replacement. [`super::sync_plan`] decides whether one is
//! needed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{ClusterMap, GroupId, Offset, PartitionId};
use quorate_proto::v1::{ExportPartitionRequest, ExportPartitionResponse, SourceMarks};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::follower::{Link, Pair};
use super::pairs;
use super::sync_plan::{PartitionSync, SyncPlan};
use crate::blobs::NamedBlobs;
use crate::cluster::Cursor;
use crate::cut::Cut;
use crate::deletions::Deletions;
use crate::original::Original;
use crate::removals::{is_outrun, is_overtaken, may_revive};
use crate::replacement::Replacement;
use crate::{Error, Result};

/// A mirror takes over another mirror's replacement once that has made no progress for this time. It also waits this
/// long for the copy to catch up before it finishes a replacement.
const IDLE_MAX: Duration = Duration::from_secs(15);
/// The interval between two looks at the end of the copy's log.
const END_POLL: Duration = Duration::from_millis(200);

/// The target's Raft groups that a sync has checked, each with the task that replaces its log while that task is
/// running.
#[derive(Default)]
pub(super) struct Replacements(BTreeMap<GroupId, Option<AbortOnDropHandle<Result<()>>>>);

/// The positions that this process last wrote to each partition of the target, and the source's count of *freeing
/// rounds* that it last wrote. A freeing round is a rewrite that has removed deleted messages from the source's log.
pub(super) struct LastWritten<'a> {
    pub(super) positions: &'a BTreeMap<GroupId, Bytes>,
    pub(super) freeing_rounds: &'a BTreeMap<GroupId, u64>,
}

impl Replacements {
    /// Starts the replacements that a topic needs before it gets the cut's positions. Returns whether all have ended.
    pub(super) async fn prepare(
        &mut self,
        link: &Arc<Link>,
        original: &Original,
        target: &ClusterMap,
        cut: &Cut,
        written: &LastWritten<'_>,
    ) -> Result<bool> {
        let mut is_prepared = true;
        for (index, (from, to)) in (0..).zip(pairs(original, target)) {
            let Some(cut) = cut.get(&from) else { continue };
            if let Entry::Vacant(unchecked) = self.0.entry(to) {
                let id = PartitionId::new(original.topic.id, index);
                let deletions = deletions_for_replacement(link, target, id, to, cut, written).await?;
                let task = deletions.map(|deletions| {
                    let pair = Pair { label: format!("{}/{index}", original.name), topic: id.topic, from, to };
                    let link = Arc::clone(link);
                    let cut = cut.clone();
                    AbortOnDropHandle::new(tokio::spawn(async move { link.replace(&pair, &cut, &deletions).await }))
                });
                unchecked.insert(task);
            }
            let task = self.0.entry(to).or_default();
            if let Some(ended) = task.take_if(|task| task.is_finished()) {
                ended.await.map_err(|error| Error::Source(error.to_string()))??;
            }
            is_prepared &= task.is_none();
        }
        Ok(is_prepared)
    }
}

/// Checks whether the log of the copy `to` must be replaced before it gets the cut's positions. If so, returns the
/// deletions that the new log must leave out. Fails if the partition can't be synced now.
async fn deletions_for_replacement(
    link: &Link,
    target: &ClusterMap,
    id: PartitionId,
    to: GroupId,
    cut: &ExportPartitionResponse,
    written: &LastWritten<'_>,
) -> Result<Option<Deletions>> {
    let sync = PartitionSync {
        cut,
        copy_compacts: target.cleanup(id.topic).compacts,
        written_positions: written.positions.get(&to),
        written_freeing_rounds: written.freeing_rounds.get(&to).copied().unwrap_or(0),
    };
    let Some(deleted) = sync.deletions_to_check()? else { return Ok(None) };
    if is_planted(Bug::MirrorKeepsOwnLog) {
        return Ok(None);
    }

    let deletions = Deletions::new(id, target, deleted);
    let copy = link.target.log_with_positions(to).await?;

    match sync.plan(&deletions, &copy)? {
        SyncPlan::KeepLog => Ok(None),
        SyncPlan::ReplaceLog => Ok(Some(deletions)),
        SyncPlan::WaitForCompaction => {
            Err(Error::Source(format!("it waits for the end of a compaction in partition {}", id.index)))
        }
    }
}

impl Link {
    async fn replace(&self, pair: &Pair, cut: &ExportPartitionResponse, deletions: &Deletions) -> Result<()> {
        let replacement = Replacement::begin(&self.target, pair.to, deletions, IDLE_MAX).await?;
        let log = replacement.log();
        let result = self.read_again(pair, cut, replacement).await;
        if result.is_err() {
            log.abort().await;
        }
        result
    }

    /// Reads the source's log again into the replacement, and finishes it. Fails if the source meanwhile removes
    /// records in a way that would make the copy wrong.
    async fn read_again(&self, pair: &Pair, cut: &ExportPartitionResponse, mut into: Replacement<'_>) -> Result<()> {
        let offsets = into.log().offsets();
        let mut cursor = Cursor { offset: offsets.start, released_ms: 0 };
        let mut compacted_offset = cut.compacted_offset;

        while cursor.offset < offsets.end {
            let _permit = self.page_permits.acquire().await;
            let request = ExportPartitionRequest {
                seen_compacted_offset: cut.compacted_offset,
                holds_nothing: true,
                ..cursor.request(pair.from)
            };
            let page = self.source.archive().export_partition(request).await?;
            let has_ended = page.batches.is_empty() && page.end_offset < offsets.end;
            let lacks_needed = is_overtaken(cut, cursor.offset, &page) || is_outrun(cut, cursor.offset, &page);
            if lacks_needed || may_revive(cut, &page) || has_ended {
                return Err(Error::Source(
                    "the source has removed messages while the copy's log was replaced".to_owned(),
                ));
            }

            compacted_offset = compacted_offset.max(page.compacted_offset);
            if self.blob_stores.borrow().at_source {
                // The target may have deleted the blob of a record that its own compaction had removed.
                let mut named = NamedBlobs::default();
                page.batches.iter().for_each(|batch| named.add_batch(batch));
                named.0.retain(|_, at| at.is_none_or(|at| !into.is_deleted(Offset::new(at))));
                self.copy_blobs(&pair.label, pair.topic, &named).await?;
            }
            into.add(&page.batches).await?;
            let at_start = Cursor { offset: cursor.offset.max(page.log_start_offset), ..cursor };
            cursor = page.batches.last().map_or(at_start, Cursor::after);
        }

        // If the source has compacted meanwhile, a key's only remaining record may lie beyond the replaced offsets. The
        // follower must have copied it before the old log is dropped.
        let began = Instant::now();
        while self.target.offsets(pair.to).await?.end_offset < compacted_offset {
            if began.elapsed() >= IDLE_MAX {
                return Err(Error::Source("the copy is too far behind for its log to be replaced".to_owned()));
            }
            sleep(END_POLL).await;
        }

        let marks = SourceMarks { compacted_offset: cut.compacted_offset, freeing_rounds: cut.freeing_rounds };
        into.finish(marks, cut.tombstone_floor).await
    }
}
