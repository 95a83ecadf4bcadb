//! [`Follower`]: copies the log of one partition as it grows.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::{ClusterId, GroupId, Reason, TopicId};
use quorate_proto::v1::{ExportPartitionRequest, ExportPartitionResponse, ExportedBatch, SourceMarks};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::Options;
use crate::blobs::{NO_BLOB_STORE, NamedBlobs};
use crate::blocks::is_block;
use crate::cluster::{Cluster, Cursor, Exported};
use crate::import::Importer;
use crate::placeholders::last_gap;
use crate::removals::{is_outrun, is_overtaken, may_revive};
use crate::{Error, Result};

/// The range of the polling interval at the end of a log. It doubles while the partition is idle.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The pause before a stopped follower tries again. Another mirror may meanwhile have moved the copy past the lost
/// messages.
const STOPPED_PAUSE: Duration = Duration::from_secs(10);

/// The remedy for a copy that may keep what its source has removed.
pub(super) const COPY_AGAIN: &str = "delete the topic in the target, and the mirror copies it again";

/// The two clusters and the settings of a mirror, which all of its followers share.
pub(super) struct Link {
    pub(super) source: Cluster,
    pub(super) target: Cluster,
    pub(super) target_id: Option<ClusterId>,
    pub(super) options: Options,
    /// Each sync updates this, because a restart can give a cluster a store.
    pub(super) blob_stores: watch::Sender<BlobStores>,
    /// Limits the number of exported pages in memory.
    pub(super) page_permits: Semaphore,
    pub(super) report: Box<dyn Fn(String) + Send + Sync>,
}

/// Which of the two clusters have a store for blobs.
#[derive(Clone, Copy)]
pub(super) struct BlobStores {
    /// Without a store, the source's messages name no blobs.
    pub(super) at_source: bool,
    at_target: bool,
}

impl BlobStores {
    pub(super) fn of(source: &Exported, target: &Exported) -> Self {
        Self { at_source: source.has_blob_store, at_target: target.has_blob_store }
    }
}

/// A partition of the source, and its copy.
pub(super) struct Pair {
    /// The partition's name in reports: `TOPIC/INDEX`.
    pub(super) label: String,
    pub(super) topic: TopicId,
    pub(super) from: GroupId,
    pub(super) to: GroupId,
}

/// The task that copies one partition. Dropping this value aborts it.
pub(super) struct Follower {
    /// `None`: the follower has stopped at messages that retention removed, or the topic is being promoted.
    progress: watch::Receiver<Option<Progress>>,
    _task: AbortOnDropHandle<()>,
}

/// How far a follower has come.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    /// The copy's end offset.
    pub(super) end: u64,
    /// Since when an open Kafka transaction has kept the follower from reading beyond `end`.
    pub(super) blocked_since: Option<Instant>,
    /// The offset after the last messages that the source had freed before they were read.
    skipped_end: u64,
    /// The generation of the source's log when the follower last read a page with a block or a gap, which a rewrite may
    /// have left. The generation is a number that changes with every rewrite of the log, such as a compaction.
    generation: u64,
    /// The source's compacted offset and its count of deletions when the follower read that page.
    compacted_offset: u64,
    deletions: u64,
}

impl Progress {
    /// Records which removals at the source are visible in a page that was read at `offset`.
    fn note_removals(&mut self, offset: u64, page: &ExportPartitionResponse) {
        if page.log_start_offset > offset.max(page.removed_before_offset) {
            self.skipped_end = page.log_start_offset;
        }
        if page.batches.iter().any(|it| is_block(it) || it.gap_offsets > 0) {
            self.generation = page.generation;
            self.compacted_offset = page.compacted_offset;
            self.deletions = page.deletions;
        }
    }

    /// Records that the copy ends at `end` after a page, and whether an open Kafka transaction stops it there.
    fn advance_to(&mut self, end: u64, page: &ExportPartitionResponse) {
        let is_blocked = end >= page.end_offset && page.uncommitted_end_offset.is_some();
        let since = self.blocked_since.filter(|_| self.end == end);
        self.end = end;
        self.blocked_since = is_blocked.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Whether the copy can't take the positions of `cut`, because the source has removed messages that the follower
    /// hadn't copied yet. `before` is the follower's progress before the cut was taken.
    pub(super) fn has_outrun(self, before: Self, cut: &ExportPartitionResponse) -> bool {
        let log_start_offset = if self.skipped_end > before.skipped_end { self.skipped_end } else { 0 };
        let generation = self.generation.max(cut.generation);
        let Self { compacted_offset, deletions, .. } = self;
        let seen =
            ExportPartitionResponse { log_start_offset, generation, compacted_offset, deletions, ..Default::default() };
        is_outrun(cut, before.end, &seen)
            || is_overtaken(cut, before.end, &seen)
            || (before.end < cut.end_offset && may_revive(cut, &seen))
    }
}

impl Follower {
    /// Spawns the task. `has_begun` means that the copy's start offset is fixed, so a later log start at the source is
    /// a loss even if the copy is empty.
    pub(super) fn start(link: &Arc<Link>, pair: Pair, mut has_begun: bool) -> Self {
        let link = Arc::clone(link);
        let (progress, seen) = watch::channel(Some(Progress::default()));
        let task = tokio::spawn(async move {
            loop {
                match link.copy(&pair, &mut has_begun, &progress).await {
                    Ok(()) => {
                        progress.send_replace(None);
                        sleep(STOPPED_PAUSE).await;
                    }
                    Err(error) => {
                        (link.report)(format!("{}: {error}", pair.label));
                        sleep(PAUSE_MAX).await;
                    }
                }
            }
        });
        Self { progress: seen, _task: AbortOnDropHandle::new(task) }
    }

    /// `None` if the follower has stopped.
    pub(super) fn progress(&self) -> Option<Progress> {
        *self.progress.borrow()
    }

    /// Waits until the copy reaches an offset, or the follower stops.
    pub(super) async fn reaches(&self, offset: u64) {
        drop(self.progress.clone().wait_for(|progress| progress.is_none_or(|it| it.end >= offset)).await);
    }
}

impl Link {
    /// Refuses to copy from a secured cluster into an open one. Either cluster's mode can change while the mirror runs,
    /// so this check stands between each read of the source and the write that follows it.
    pub(super) async fn check_exposure(&self) -> Result<()> {
        if self.options.accept_exposure || self.target.is_secured().await? || !self.source.is_secured().await? {
            return Ok(());
        }
        let text = "the source is a secured cluster, and anybody who reaches the target could read its topics; secure \
                    the target, or add --accept-exposure";
        Err(Error::Refused(text.to_owned()))
    }

    /// Copies the log as it grows. Returns `Ok` only if the follower must stop, because the source has removed messages
    /// that the copy lacks, or because the copy is being promoted.
    async fn copy(&self, pair: &Pair, has_begun: &mut bool, progress: &watch::Sender<Option<Progress>>) -> Result<()> {
        let Some((mut cursor, marks)) = self.find_start(pair).await? else { return Ok(()) };
        let mut importer = Importer::new(&self.target, pair.to, cursor.offset);
        let mut pause = PAUSE_MIN;
        let mut bounds = (0, 0);

        loop {
            let permit = self.page_permits.acquire().await;
            let Some(mut page) = self.read_page(pair, cursor, marks).await? else { return Ok(()) };
            // The removals are recorded before the copy changes, so that a sync also sees them if the import fails.
            progress.send_modify(|progress| progress.get_or_insert_default().note_removals(cursor.offset, &page));

            if page.log_start_offset > cursor.offset {
                if (cursor.offset > 0 || *has_begun) && !self.accepts_loss(&pair.label, cursor.offset, &page) {
                    return Ok(());
                }
                self.target.start_at(pair.to, page.log_start_offset).await?;
                cursor.offset = page.log_start_offset;
                importer.end = page.log_start_offset;
            }
            if let Some(next) = page.batches.last().map(Cursor::after) {
                self.check_exposure().await?;
                self.append(pair, &mut importer, std::mem::take(&mut page.batches)).await?;
                cursor = next;
                pause = PAUSE_MIN;
            }

            // Two limits of the source are passed on to the copy. The first is the offset before which Kafka's
            // `DeleteRecords` has removed all messages. The second is the offset that a client's next record will get.
            // That lies beyond the end of the source's log if a restore or promotion has left offsets unused there, and
            // no record was appended since. The copy takes it only once it has reached that end.
            let append_offset =
                page.append_offset.filter(|_| cursor.offset >= page.end_offset).unwrap_or(cursor.offset);
            let pending_end = if append_offset > importer.end { append_offset } else { 0 };
            let wanted = (page.removed_before_offset.min(importer.end), pending_end);
            if std::mem::replace(&mut bounds, wanted) != wanted {
                importer.set_bounds(wanted.0, wanted.1).await?;
            }

            drop(permit);
            *has_begun = true;
            progress.send_modify(|progress| progress.get_or_insert_default().advance_to(cursor.offset, &page));
            if cursor.offset >= page.end_offset {
                sleep(pause).await;
                pause = PAUSE_MAX.min(2 * pause);
            }
        }
    }

    /// Returns the position at which the copy continues, and the copy's [`SourceMarks`]: how far the source had
    /// compacted when the copy began, and how many of the source's rewrites of deleted messages the copy has seen.
    /// Returns `None` if the copy is promoted, or being promoted.
    async fn find_start(&self, pair: &Pair) -> Result<Option<(Cursor, SourceMarks)>> {
        let Pair { ref label, from, to, .. } = *pair;
        // These calls wait for the leaders without a page permit, so that leaderless partitions don't block the others.
        let source = self.source.offsets(from).await?;
        let present = self.target.offsets(to).await?;
        if present.finished {
            return Ok(None);
        }
        if last_gap(&self.target, self.target_id, to, &present).await?.is_some() {
            (self.report)(format!(
                "{label}: stopped, because its promotion has begun; `quorate mirror promote` ends it"
            ));
            return Ok(None);
        }

        // An empty copy has none of the records that the source has removed so far, so it takes the source's marks.
        let mut marks = present.source.unwrap_or_default();
        let source_marks =
            SourceMarks { compacted_offset: source.compacted_offset, freeing_rounds: source.freeing_rounds };
        if present.end_offset == present.log_start_offset && marks != source_marks {
            self.target.set_source_marks(to, source_marks).await?;
            marks = source_marks;
        }
        Ok(Some((Cursor { offset: present.end_offset, released_ms: present.released_ms }, marks)))
    }

    /// Reads the source's next page. If compaction has removed records that the copy needs, reports that and returns
    /// `None`.
    async fn read_page(
        &self,
        pair: &Pair,
        cursor: Cursor,
        marks: SourceMarks,
    ) -> Result<Option<ExportPartitionResponse>> {
        let request = ExportPartitionRequest {
            seen_compacted_offset: marks.compacted_offset,
            copy_id: self.source.copy_id,
            ..cursor.request(pair.from)
        };
        match self.source.archive().export_partition(request).await {
            Err(error) if error.is(Reason::CompactedPast) => {
                (self.report)(format!("{}: stopped: {error}; {COPY_AGAIN}", pair.label));
                Ok(None)
            }
            page => Ok(Some(page?)),
        }
    }

    /// Appends batches, each after copying the blobs that it names. The target's clean-up deletes a blob that no
    /// message has named during its grace period. So a batch with blobs is appended at once, and its blobs are checked
    /// again afterwards.
    async fn append(&self, pair: &Pair, importer: &mut Importer<'_>, batches: Vec<ExportedBatch>) -> Result<()> {
        let mut batches = batches.into_iter().peekable();
        let mut step = Vec::new();
        while let Some(batch) = batches.next() {
            let mut named = NamedBlobs::default();
            if self.blob_stores.borrow().at_source {
                named.add_batch(&batch);
            }
            step.push(batch);
            if named.0.is_empty() && batches.peek().is_some() {
                continue;
            }
            self.copy_blobs(&pair.label, pair.topic, &named).await?;
            importer.append(std::mem::take(&mut step)).await?;
            self.copy_blobs(&pair.label, pair.topic, &named).await?;
        }
        Ok(())
    }

    /// Decides whether the copy continues at the source's log start, which has moved past `offset`, the next offset to
    /// copy. Reports the loss, if there is one.
    fn accepts_loss(&self, label: &str, offset: u64, page: &ExportPartitionResponse) -> bool {
        // Nothing is lost if a client has removed the skipped messages, and with them all that the copy has. Nothing is
        // lost in a queue either: every subscription has settled the skipped jobs, and the target keeps the older ones.
        if page.log_start_offset <= page.removed_before_offset || page.is_queue {
            return true;
        }
        let last = page.log_start_offset - 1;
        let loss =
            format!("{label}: retention at the source removed offsets {offset} to {last} before they were copied");
        let stopped = "; stopped. --accept-gap drops this partition's copy and continues after them";
        (self.report)(if self.options.accept_gap { loss } else { loss + stopped });
        self.options.accept_gap
    }

    /// Copies the blobs that the target lacks. Reports those that can't be copied.
    pub(super) async fn copy_blobs(&self, label: &str, topic: TopicId, named: &NamedBlobs) -> Result<()> {
        if !named.0.is_empty() && !self.blob_stores.borrow().at_target {
            (self.report)(format!("{label}: the payloads of blobs aren't copied: {NO_BLOB_STORE}"));
            return Ok(());
        }

        for blob in named.0.keys() {
            match self.target.import_blob(topic, blob, self.source.read_blob(blob)).await {
                Err(Error::BlobLost(why)) => (self.report)(format!("{label}: a blob isn't copied: {why}")),
                imported => imported?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The progress of a follower that was at offset 20, after it has read this page and reached offset 100.
    fn after_reading(page: &ExportPartitionResponse) -> Progress {
        let mut progress = Progress { end: 20, ..Progress::default() };
        progress.note_removals(20, page);
        progress.advance_to(100, page);
        progress
    }

    #[test]
    fn positions_are_outdated_only_if_the_source_freed_uncopied_messages_after_the_positions_were_read() {
        let cut = ExportPartitionResponse { end_offset: 100, needed_offset: Some(10), ..Default::default() };
        let before = Progress { end: 20, ..Progress::default() };
        let now = after_reading(&ExportPartitionResponse { log_start_offset: 30, ..Default::default() });

        assert!(now.has_outrun(before, &cut));
        assert!(!now.has_outrun(Progress { skipped_end: 30, ..before }, &cut));
    }

    #[test]
    fn a_follower_may_revive_a_value_only_if_it_has_read_rewritten_offsets_before_the_cut() {
        let cut = ExportPartitionResponse { end_offset: 100, ..Default::default() };
        let before = Progress { end: 20, ..Progress::default() };
        let mut page = ExportPartitionResponse { compacted_offset: 50, deletions: 1, ..Default::default() };
        assert!(!after_reading(&page).has_outrun(before, &cut));

        page.batches.push(ExportedBatch { base_offset: 20, gap_offsets: 5, ..Default::default() });
        assert!(after_reading(&page).has_outrun(before, &cut));
        assert!(!after_reading(&page).has_outrun(Progress { end: 100, ..before }, &cut));
    }
}
