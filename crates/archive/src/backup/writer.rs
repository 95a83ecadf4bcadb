//! [`Writer`]: copies what the last run lacks of a partition: messages, positions and blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::OnceLock;
use std::time::SystemTime;

use bytes::Bytes;
use futures::TryStreamExt;
use parking_lot::Mutex;
use quorate_model::partition::import::Positions;
use quorate_model::{GroupId, Offset, PartitionId};
use quorate_proto::v1::{ExportPartitionRequest, ExportPartitionResponse};

use crate::blobs::{Blob, NamedBlobs};
use crate::cluster::{Cluster, Cursor};
use crate::removals::{is_outrun, is_overtaken, may_revive};
use crate::run::blobs::{Content, ListedBlob};
use crate::run::{DATA, Partition, Segment, split_positions};
use crate::segments::SegmentWriter;
use crate::{Error, Result, Store, blocks};

/// A last segment below this size is rewritten together with the new messages, so that frequent runs don't leave many
/// small files.
const SMALL_BYTES: u64 = 256 << 10;

pub(super) struct Writer<'a> {
    pub(super) source: Cluster,
    pub(super) store: &'a Store,
    /// The files in the store before the run.
    pub(super) present: &'a BTreeMap<String, SystemTime>,
    /// The files of the last run that are still in the store, and so needn't be written again.
    pub(super) reusable: BTreeSet<&'a String>,
    /// `None`: the source exports no blobs.
    pub(super) blobs: Option<CopiedBlobs>,
}

/// The blobs that a run has copied so far.
#[derive(Default)]
pub(super) struct CopiedBlobs {
    /// The blobs that were read from the source, and the sum of their sizes. A blob that several partitions name is
    /// read only once.
    read: Mutex<(BTreeMap<Blob, Content>, u64)>,
    /// The first failure of the source's store. No further blob is tried, because each would wait for a timeout.
    failure: OnceLock<String>,
}

impl CopiedBlobs {
    pub(super) fn bytes(&self) -> u64 {
        self.read.lock().1
    }
}

/// The messages of one partition, after they were copied.
struct CopiedLog {
    offsets: Range<u64>,
    segments: Vec<Segment>,
    /// The highest offset up to which the source had compacted the copied pages.
    compacted_offset: u64,
    /// Whether the cut was [overtaken](is_overtaken) while the messages were copied.
    overtaken: bool,
}

impl Writer<'_> {
    pub(super) async fn put(&self, stem: &str, content: Bytes) -> Result<String> {
        let name = self.store.name_for(stem, content.clone())?;
        if self.reusable.contains(&name) { Ok(name) } else { self.store.put(stem, content).await }
    }

    /// Copies a partition up to the cut, and reuses the files of `earlier`. That is the partition's entry in the last
    /// run or, with `is_of_this_run`, the entry that this run has made for an earlier cut. Returns `None` if another
    /// cut is needed, because this one is [outrun](is_outrun) or the copy [may revive](may_revive) a value.
    pub(super) async fn partition(
        &self,
        group: GroupId,
        id: PartitionId,
        cut: &ExportPartitionResponse,
        earlier: Option<&Partition>,
        is_of_this_run: bool,
    ) -> Result<Option<Partition>> {
        let reused = self.reused_segments(cut, earlier, is_of_this_run);
        let (known, mut named) = self.known_blobs(earlier, &reused).await?;
        if is_outrun(cut, 0, cut) {
            return Ok(None);
        }

        let writer = SegmentWriter::new(self.store, group, id, reused, cut.log_start_offset);
        let Some(log) = self.copy_log(writer, group, cut, &mut named).await? else { return Ok(None) };
        let CopiedLog { offsets, segments, compacted_offset, overtaken } = log;

        let (positions, jobs, schedule_details) = split_positions(Positions::decode(&cut.positions)?);
        let positions = self.put(&format!("{DATA}/{group}/positions"), positions).await?;
        named.0.retain(|_, offset| *offset >= Some(offsets.start));
        Ok(Some(Partition {
            jobs,
            schedule_details,
            append_offset: cut.append_offset.unwrap_or_default(),
            removed_before: cut.removed_before_offset,
            open_from: cut.open_transactions.iter().map(|it| it.start_offset).min(),
            generation: cut.generation,
            compacted_offset,
            first_compacted_offset: Some(cut.compacted_offset).filter(|first| *first < compacted_offset),
            keeps_replaced: cut.erasure_left_values,
            freeing_rounds: cut.freeing_rounds,
            erasure: cut.erasure,
            overtaken,
            is_scanned: self.blobs.is_some(),
            blobs: self.list_blobs(group, named, known, &cut.positions).await?,
            ..Partition::new(id, offsets, positions, segments)
        }))
    }

    /// Chooses the segments of `earlier` that this run keeps, so that their messages needn't be copied again.
    fn reused_segments(
        &self,
        cut: &ExportPartitionResponse,
        earlier: Option<&Partition>,
        is_of_this_run: bool,
    ) -> Vec<Segment> {
        // The generation of a log changes with every rewrite, such as a compaction. The files of an older generation
        // have records that the source has removed since. The source may also have dropped the tombstones and deletions
        // for those records, so a restore would bring them back.
        let current = earlier.filter(|it| it.generation == cut.generation);
        let retained =
            current.iter().flat_map(|it| it.segments.iter().take_while(|segment| !it.is_provisional(segment)));
        let retained = retained.filter(|it| it.end > cut.log_start_offset);
        let mut segments: Vec<Segment> =
            retained.take_while(|it| is_of_this_run || self.reusable.contains(&it.file)).cloned().collect();
        segments.pop_if(|last| last.bytes < SMALL_BYTES && last.end < cut.end_offset);
        segments
    }

    /// Copies the messages from the writer's position up to the cut, and adds their blobs to `named`. Returns `None` if
    /// another cut is needed.
    async fn copy_log(
        &self,
        mut writer: SegmentWriter<'_>,
        group: GroupId,
        cut: &ExportPartitionResponse,
        named: &mut NamedBlobs,
    ) -> Result<Option<CopiedLog>> {
        let open: BTreeMap<_, _> = cut.open_transactions.iter().map(|it| (it.start_offset, it.end_offset)).collect();
        let copy_id = self.source.copy_id;
        let mut start = cut.log_start_offset;
        let mut end = cut.end_offset;
        let mut overtaken = is_overtaken(cut, 0, cut);
        let mut compacted_offset = cut.compacted_offset;

        while writer.cursor.offset < end {
            let uncommitted = !open.is_empty();
            let seen_compacted_offset = cut.compacted_offset;
            let request =
                ExportPartitionRequest { uncommitted, seen_compacted_offset, copy_id, ..writer.cursor.request(group) };
            let page = self.source.archive().export_partition(request).await?;
            if is_outrun(cut, writer.cursor.offset, &page) || may_revive(cut, &page) {
                return Ok(None);
            }
            overtaken |= is_overtaken(cut, writer.cursor.offset, &page);

            // After a compaction during the run, a key's only record may be newer than the cut. So the copy continues
            // up to the end of that compaction.
            if page.batches.iter().any(blocks::is_block) {
                compacted_offset = compacted_offset.max(page.compacted_offset);
                end = end.max(compacted_offset);
            }
            if page.log_start_offset > writer.cursor.offset {
                // Retention has removed messages that weren't copied yet, so the run restarts at the new log start.
                start = page.log_start_offset;
                writer.restart_at(start);
            } else if page.batches.is_empty() && page.uncommitted_end_offset.is_some() && !open.is_empty() {
                return Err(Error::Source(format!("a Kafka transaction is still open at offset {}", page.end_offset)));
            }

            for batch in page.batches.iter().take_while(|batch| batch.base_offset < end) {
                let is_open =
                    open.range(..=batch.base_offset).next_back().is_some_and(|(_, end)| batch.base_offset < *end);
                if is_open && !blocks::is_block(batch) {
                    writer.skip_to(Cursor::after(batch).offset);
                    continue;
                }
                writer.push(batch).await?;
                if self.blobs.is_some() {
                    named.add_batch(batch);
                }
            }
        }

        let offsets = start..writer.cursor.offset;
        Ok(Some(CopiedLog { offsets, segments: writer.finish().await?, compacted_offset, overtaken }))
    }

    /// Returns the blobs of `earlier` that needn't be read again, and the blobs that the messages in the reused
    /// `segments` name.
    async fn known_blobs(
        &self,
        earlier: Option<&Partition>,
        segments: &[Segment],
    ) -> Result<(BTreeMap<Blob, Content>, NamedBlobs)> {
        let mut known = BTreeMap::new();
        let mut named = NamedBlobs::default();
        let Some(earlier) = earlier.filter(|_| self.blobs.is_some()) else { return Ok((known, named)) };
        let listed = match earlier.blobs(self.store).await {
            Err(Error::Damaged { .. }) => None,
            listed => earlier.is_scanned.then_some(listed?),
        };
        let Some(listed) = listed else {
            for segment in segments.chunks(1) {
                match earlier.scan(self.store, segment, &mut named).await {
                    // A damaged segment is skipped: `verify` reports it. Once the operator has deleted the file, the
                    // next run copies and scans its messages again.
                    Err(Error::Damaged { .. }) => {}
                    scanned => scanned?,
                }
            }
            return Ok((known, named));
        };
        for it in listed {
            if !segments.is_empty() {
                named.0.insert(it.blob.clone(), it.offset);
            }
            let is_present = it.files().iter().all(|file| self.present.contains_key(file));
            if is_present && matches!(it.content, Content::Files(_) | Content::Deleted) {
                known.insert(it.blob, it.content);
            }
        }
        Ok((known, named))
    }

    /// Copies the named blobs that aren't `known`, and writes the partition's list of blobs. Returns the file with that
    /// list, or `None` if there are no blobs.
    async fn list_blobs(
        &self,
        group: GroupId,
        mut named: NamedBlobs,
        mut known: BTreeMap<Blob, Content>,
        positions: &[u8],
    ) -> Result<Option<String>> {
        let Some(copied) = &self.blobs else { return Ok(None) };
        let positions = Positions::decode(positions)?;
        let mut list = Vec::new();
        named.add_pending(&positions);
        for (blob, offset) in named.0 {
            let content = match known.remove(&blob) {
                Some(content) => content,
                None => self.copy_blob(&blob, copied).await?,
            };
            // The source's clean-up deletes the blobs of deleted messages, so the absence of such a blob is no loss.
            let is_deleted = |offset| positions.deleted.iter().any(|range| range.contains(&Offset::new(offset)));
            let is_cleaned_up = matches!(content, Content::Lost(_)) && offset.is_some_and(is_deleted);
            list.push(ListedBlob { blob, offset, content: if is_cleaned_up { Content::Deleted } else { content } });
        }
        if list.is_empty() {
            return Ok(None);
        }
        let list = serde_json::to_vec(&list).expect("it has only numbers and text");
        self.put(&format!("{DATA}/{group}/blobs"), list.into()).await.map(Some)
    }

    async fn copy_blob(&self, blob: &Blob, copied: &CopiedBlobs) -> Result<Content> {
        let read = || copied.read.lock();
        let known = read().0.get(blob).cloned();
        if let Some(content) = known.or_else(|| copied.failure.get().cloned().map(Content::NotCopied)) {
            return Ok(content);
        }
        let files = self.source.read_blob(blob).and_then(async |content| {
            read().1 += content.len() as u64;
            self.store.put(&format!("{DATA}/blobs/part"), content).await
        });
        let content = match files.try_collect().await {
            Ok(files) => Content::Files(files),
            Err(Error::BlobLost(why)) => Content::Lost(why),
            Err(Error::Cluster(error)) => Content::NotCopied(copied.failure.get_or_init(|| error.to_string()).clone()),
            Err(error) => return Err(error),
        };
        read().0.insert(blob.clone(), content.clone());
        Ok(content)
    }
}
