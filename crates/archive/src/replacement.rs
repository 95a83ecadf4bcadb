//! [`Replacement`]: replaces the log of a copy by the records that its source has now (docs/design/copies.md).
//!
//! A copy needs that if it may have records that its source has compacted away, or lack some that the source has kept.

use std::time::Duration;

use quorate_model::limits::{IMPORT_BLOCKS_MAX, IMPORT_BYTES};
use quorate_model::partition::block::Block;
use quorate_model::{GroupId, Offset};
use quorate_proto::v1::replacement_step::{Blocks, Finish, Step};
use quorate_proto::v1::{self, ExportedBatch, ExportedRange, ImportPartitionRequest, ReplacementStep, SourceMarks};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::deletions::{Deletions, Survivors};
use crate::{Error, Result};

/// For how long a replacement waits for an erasure's rewrite or another replacement, and the pause between its tries.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(120);
const BEGIN_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Replacement<'a> {
    log: ReplacedLog<'a>,
    deletions: &'a Deletions,
    survivors: Survivors<'a>,
}

/// The running replacement in the target.
#[derive(Clone, Copy)]
pub(crate) struct ReplacedLog<'a> {
    target: &'a Cluster,
    group: GroupId,
    status: v1::Replacement,
}

fn interrupted() -> Error {
    Error::Source("the replacement of the copy's log was interrupted".to_owned())
}

impl Cluster {
    /// Sends one step of a replacement, and returns whether the target has accepted it. A retry of an accepted step is
    /// refused.
    async fn replace(&self, group: GroupId, generation: u64, step: Step) -> Result<bool> {
        let replacement = Some(ReplacementStep { generation, step: Some(step) });
        let request = ImportPartitionRequest { group_id: group.get(), replacement, ..Default::default() };
        Ok(!self.archive().import_partition(request).await?.refused)
    }
}

impl<'a> Replacement<'a> {
    /// Begins to replace the log up to its present end. If another mirror or restore is replacing it, takes over once
    /// that has made no progress for `idle_max`.
    pub(crate) async fn begin(
        target: &'a Cluster,
        group: GroupId,
        deletions: &'a Deletions,
        idle_max: Duration,
    ) -> Result<Self> {
        let began = Instant::now();
        let mut seen = None;
        let mut idle_since = Instant::now();
        loop {
            let running = target.offsets(group).await?.replacement;
            if std::mem::replace(&mut seen, running) != running {
                idle_since = Instant::now();
            }
            if running.is_none() || idle_since.elapsed() >= idle_max {
                let earlier = running.map_or(0, |it| it.generation);
                let has_begun = target.replace(group, earlier, Step::Begin(true)).await?;
                let now = target.offsets(group).await?;
                let is_new = |it: &v1::Replacement| has_begun && it.cursor_offset == it.start_offset;
                if let Some(status) = now.replacement.filter(is_new) {
                    let survivors = Survivors::new(deletions, Offset::new(status.start_offset));
                    return Ok(Self { log: ReplacedLog { target, group, status }, deletions, survivors });
                } else if now.finished {
                    return Err(interrupted());
                }
            }
            if began.elapsed() >= BEGIN_TIMEOUT {
                let why = "the copy's log must be replaced, but is being rewritten; `quorate topic get` shows that";
                return Err(Error::Source(why.to_owned()));
            }
            sleep(BEGIN_PAUSE).await;
        }
    }

    pub(crate) fn log(&self) -> ReplacedLog<'a> {
        self.log
    }

    pub(crate) fn is_deleted(&self, offset: Offset) -> bool {
        self.deletions.kept(offset..offset.next()).is_empty()
    }

    /// Adds the source's next batches. The offsets between them get no records.
    pub(crate) async fn add(&mut self, batches: &[ExportedBatch]) -> Result<()> {
        let end = Offset::new(self.log.status.end_offset);
        batches.iter().try_for_each(|batch| self.survivors.add(batch, end))?;
        self.log.send(self.survivors.take_full()).await
    }

    /// Switches the copy to the new log, and deletes the source's deleted messages in the same step.
    pub(crate) async fn finish(self, source: SourceMarks, tombstone_floor: u64) -> Result<()> {
        let ReplacedLog { target, group, status } = self.log;
        self.log.send(self.survivors.finish(Offset::new(status.end_offset))).await?;
        let ranges = self.deletions.ranges().iter();
        let deleted =
            ranges.map(|it| ExportedRange { start_offset: it.start.get(), end_offset: it.end.get() }).collect();
        let finish = Step::Finish(Finish { source: Some(source), tombstone_floor, deleted });
        if target.replace(group, status.generation, finish).await? { Ok(()) } else { Err(interrupted()) }
    }
}

impl ReplacedLog<'_> {
    /// The offsets whose records are replaced.
    pub(crate) fn offsets(&self) -> std::ops::Range<u64> {
        self.status.start_offset..self.status.end_offset
    }

    /// Aborts the replacement, so that the copy keeps its old log. The target also aborts an idle replacement after a
    /// while, so a failure needs no report.
    pub(crate) async fn abort(self) {
        drop(self.target.replace(self.group, self.status.generation, Step::Abort(true)).await);
    }

    async fn send(&self, blocks: Vec<Block>) -> Result<()> {
        let mut blocks = blocks.into_iter().peekable();
        while blocks.peek().is_some() {
            let mut request = Vec::new();
            let mut bytes = 0;
            let mut end = 0;
            while let Some(block) = blocks.next_if(|_| request.len() < IMPORT_BLOCKS_MAX && bytes < IMPORT_BYTES) {
                let encoded = block.encode();
                bytes += encoded.len();
                end = block.summary.offsets.end.get();
                request.push(encoded);
            }
            let step = Step::Blocks(Blocks { blocks: request });
            if !self.target.replace(self.group, self.status.generation, step).await? {
                let now = self.target.offsets(self.group).await?.replacement;
                now.filter(|it| *it == v1::Replacement { cursor_offset: end, ..self.status })
                    .ok_or_else(interrupted)?;
            }
        }
        Ok(())
    }
}
