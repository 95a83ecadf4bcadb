//! Compares the copies of a rewrite with the old log, before that is purged.
//!
//! A wrong copy would reach all replicas. So this module reads the copies back from the log, and checks them without
//! the set of survivors that the copying has used. A record may be missing only if it is deleted, aborted, replaced by
//! a later record of its key, an expired tombstone, or freed by its queue.

use std::collections::{BTreeSet, VecDeque};

use quorate_model::batch::CompactionKey;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::block::CopiedBatch;
use quorate_model::partition::rewrite::Tombstones;
use quorate_model::partition::streams::StreamKey;
use quorate_model::partition::subscription::Lost;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{BatchError, Offset, PartitionMachine, RecordBatch};

use super::scan::{Attempt, OldPart};
use super::survivors::KeyHashRange;
use crate::platform::error::ApiError;
use crate::routing::batch_parts::corrupt;

/// In the map of keys, the value of a key whose last record so far is copied, or is an expired tombstone. Any other
/// value is the offset of a missing record, which a later record must replace.
const ACCOUNTED_FOR: u64 = u64::MAX;

pub(super) enum Verdict {
    Correct { tombstones: Tombstones, lost: Vec<Lost> },
    Wrong(String),
}

/// Reads the copies in order.
struct Copies {
    next: Offset,
    batches: VecDeque<CopiedBatch>,
    versions: BTreeSet<(Offset, StreamKey)>,
}

/// A comparison of the old log with its copies.
struct Pass<'a> {
    attempt: &'a Attempt<'a>,
    copies: Copies,
    /// Whether this is the first pass, which also compares contents. Later passes only check their range of the keys.
    is_first: bool,
    tombstones: Tombstones,
    /// The last readable record, and whether it was copied.
    last: Option<(Offset, bool)>,
    /// If the compaction may remove owed messages: how many of them each subscription loses, and which it owes.
    subscriptions: Vec<(Lost, OffsetSet)>,
}

/// Why a pass has ended early.
enum PassError {
    Wrong(String),
    /// The map of keys was full at this offset.
    Full(Offset),
    Failed(ApiError),
}

impl From<ApiError> for PassError {
    fn from(error: ApiError) -> Self {
        Self::Failed(error)
    }
}

impl Attempt<'_> {
    /// Compares the copies with the old log, in one pass for each range of the keys. `key_range` is `None` unless the
    /// rewrite compacts.
    pub(super) async fn verify(&self, mut key_range: Option<KeyHashRange>) -> Result<Verdict, ApiError> {
        let mut verdict = None;
        loop {
            let mut pass = self.pass(verdict.is_none()).await?;
            match pass.run(&mut key_range).await {
                Ok(()) => {}
                // While a bug is planted, wrong copies pass this check, so that the tests can show that they find the
                // bug too. The exception is a bug that clients can't see, which only this check can find.
                Err(PassError::Wrong(_))
                    if Bug::ALL.into_iter().any(is_planted) && !is_planted(Bug::AppendTimeReplaced) => {}
                Err(PassError::Wrong(why)) => return Ok(Verdict::Wrong(why)),
                Err(PassError::Failed(error)) => return Err(error),
                Err(PassError::Full(offset)) => {
                    key_range.iter_mut().for_each(|key_range| key_range.narrow(self.share_before(offset)));
                    continue;
                }
            }
            let lost = pass.subscriptions.into_iter().map(|(lost, _)| lost).filter(|it| it.messages > 0).collect();
            let correct = verdict.take().unwrap_or(Verdict::Correct { tombstones: pass.tombstones, lost });
            if !key_range.as_mut().is_some_and(KeyHashRange::advance) {
                return Ok(correct);
            }
            verdict = Some(correct);
        }
    }

    async fn pass(&self, is_first: bool) -> Result<Pass<'_>, ApiError> {
        let mut subscriptions = Vec::new();
        if is_first && self.rewrite.purpose.compacts && self.led.may_lose(&self.rewrite) {
            subscriptions = self.dispatch.scans.backlogs_before(self.led, self.rewrite.end).await?;
            subscriptions.iter_mut().for_each(|(lost, _)| lost.messages = 0);
        }
        let copies = Copies { next: Offset::ZERO, batches: VecDeque::new(), versions: BTreeSet::new() };
        let tombstones = Tombstones::default();
        Ok(Pass { attempt: self, copies, is_first, tombstones, last: None, subscriptions })
    }
}

impl Pass<'_> {
    async fn run(&mut self, key_range: &mut Option<KeyHashRange>) -> Result<(), PassError> {
        let attempt = self.attempt;
        let end = self.attempt.rewrite.end;
        let mut scan =
            attempt.scan("verifying", key_range.as_ref().map_or(0.0..1.0, KeyHashRange::place), attempt.start);

        while let Some(old) = scan.next().await? {
            match old {
                OldPart::Batch(old, _) => {
                    let copies = self.copies_before(old.base_offset, old.offsets().end).await?;
                    if self.is_first {
                        self.compare(&old, &copies).await?;
                    }
                    self.account(&old, &copies, key_range.as_mut())?;
                }
                OldPart::Version(stream, offset) => {
                    let copies = self.copies_before(offset, offset.next()).await?;
                    if !copies.is_empty()
                        || (self.is_first
                            && !self.has_version(stream, offset)
                            && attempt.is_version(stream, offset).await?)
                    {
                        return Err(PassError::Wrong(format!(
                            "the version of the stream that ends at offset {offset} has changed"
                        )));
                    }
                }
            }
        }

        // No further copy may exist, and each missing record must have been replaced by now.
        self.copies_before(end, end).await?;
        let log_start = attempt.led.look(PartitionMachine::log_start);
        let missing =
            key_range.iter().flat_map(KeyHashRange::values).filter(|it| *it != ACCOUNTED_FOR).map(Offset::new);
        let last = self.last.filter(|(_, is_copied)| !is_copied).map(|(offset, _)| offset);
        if let Some(offset) = missing.chain(last).find(|offset| *offset >= log_start) {
            return Err(PassError::Wrong(format!("the record at offset {offset} is missing, and nothing replaces it")));
        }
        // The log's last record is never removed. If it is a tombstone, its expiry must not make a compaction due.
        self.tombstones.first_kept = self.tombstones.first_kept.filter(|first| Some((*first, true)) != self.last);
        Ok(())
    }

    /// Takes the copies that begin before `end`. Fails if one begins before `start`, where the old log has no record.
    async fn copies_before(&mut self, start: Offset, end: Offset) -> Result<Vec<CopiedBatch>, PassError> {
        let led = self.attempt.led;
        let copies = &mut self.copies;
        copies.versions = copies.versions.split_off(&(start, StreamKey(0)));
        let mut taken = Vec::new();
        loop {
            while copies.batches.front().is_some_and(|copy| copy.base_offset < end)
                && let Some(copy) = copies.batches.pop_front()
            {
                if copy.base_offset >= start {
                    taken.push(copy);
                } else if copy.offsets().end > led.look(PartitionMachine::log_start) {
                    return Err(PassError::Wrong(format!("the old log has no record at offset {}", copy.base_offset)));
                }
            }
            if copies.next >= end {
                return Ok(taken);
            }
            let block = led.group.records().running_block(copies.next).await;
            let Some(block) = block.map_err(|error| ApiError::from_read(error.into(), &led.label()))? else {
                self.attempt.check_running()?;
                return Ok(taken);
            };
            copies.batches.extend(block.batches().map_err(|error| PassError::Wrong(error.to_string()))?);
            copies.versions.extend(block.versions.iter().map(|(stream, offset)| (*offset, *stream)));
            copies.next = block.summary.offsets.end;
        }
    }

    fn has_version(&self, stream: StreamKey, offset: Offset) -> bool {
        self.copies.versions.contains(&(offset, stream))
    }

    /// Checks that the copies have the records and times of the old batch, and no deleted or aborted record. Also
    /// checks that each stream whose last event is left out keeps its version.
    async fn compare(&self, old: &CopiedBatch, copies: &[CopiedBatch]) -> Result<(), PassError> {
        let attempt = self.attempt;
        let led = self.attempt.led;
        let content = |batch: &RecordBatch| -> Result<Vec<_>, BatchError> {
            let batch = RecordBatch::decode(batch.bytes().clone(), led.id)?;
            Ok(batch.records()?.into_iter().zip(batch.compaction_keys()?).collect())
        };
        let is_cut = copies.iter().any(|copy| copy.batch != old.batch);
        let records = if is_cut { content(&old.batch) } else { Ok(Vec::new()) };
        let records = records.map_err(|error| corrupt(old.base_offset, &error.to_string()))?;

        for copy in copies {
            let at = copy.base_offset;
            let offsets = copy.offsets();
            let position = |offset: Offset| usize::try_from(offset.get() - old.base_offset.get()).unwrap_or(usize::MAX);
            let is_equal = match is_cut {
                true => content(&copy.batch)
                    .is_ok_and(|it| records.get(position(at)..position(offsets.end)) == Some(&it[..])),
                false => at == old.base_offset,
            };
            if !is_equal
                || copy.appended_ms != old.appended_ms
                || copy.batch.header().is_kafka != old.batch.header().is_kafka
            {
                return Err(PassError::Wrong(format!("the copy at offset {at} differs from its original")));
            }

            let is_hidden = led.group.kept(offsets.clone()) != [offsets];
            let (deletions, log_start) = led.look(|machine| (machine.deleted().deletions(), machine.log_start()));
            if is_hidden && at >= log_start && (deletions == attempt.rewrite.deletions || led.group.is_aborted(at)) {
                return Err(PassError::Wrong(format!("the copy at offset {at} has a deleted or aborted record")));
            }
        }

        let copied: Vec<_> = copies.iter().map(CopiedBatch::offsets).collect();
        let erased = attempt.erased_versions(old, &old.offsets(), &copied).await?;
        match erased.into_iter().find(|(stream, offset)| !self.has_version(*stream, *offset)) {
            Some((_, offset)) => {
                Err(PassError::Wrong(format!("the stream that ends at offset {offset} has lost its version")))
            }
            None => Ok(()),
        }
    }

    /// Checks that each readable record of an old batch is copied. In a compaction, a record with a key may be missing:
    /// `key_range` then notes that a later record of that key must follow.
    fn account(
        &mut self,
        old: &CopiedBatch,
        copies: &[CopiedBatch],
        key_range: Option<&mut KeyHashRange>,
    ) -> Result<(), PassError> {
        let is_copied = |offset: Offset| {
            copies
                .get(copies.partition_point(|it| it.offsets().end <= offset))
                .is_some_and(|it| it.base_offset <= offset)
        };
        let led = self.attempt.led;
        let tombstones_before = self.attempt.rewrite.purpose.tombstones_before;
        let missing = |offset| match offset < led.look(PartitionMachine::log_start) {
            true => Ok(()),
            false => Err(PassError::Wrong(format!("the record at offset {offset} is missing"))),
        };

        // Without a compaction, only the messages that a queue has freed may be missing.
        let Some(key_range) = key_range else {
            let kept = led.group.kept(old.offsets()).into_iter().flat_map(|it| it.start.get()..it.end.get());
            let is_freed = |offset| self.attempt.freed.as_ref().is_some_and(|freed| freed.contains(offset));
            return kept
                .map(Offset::new)
                .find(|offset| !is_copied(*offset) && !is_freed(*offset))
                .map_or(Ok(()), missing);
        };

        for (offset, CompactionKey { key, is_tombstone }) in self.attempt.readable_keys(old)? {
            let is_copied = is_copied(offset);
            self.last = Some((offset, is_copied));
            let Some(key) = key else {
                if !is_copied {
                    missing(offset)?;
                }
                continue;
            };

            let has_expired = is_tombstone && offset < tombstones_before;
            if !key_range.set(&key, if is_copied || has_expired { ACCOUNTED_FOR } else { offset.get() }) {
                return Err(PassError::Full(offset));
            }
            if is_tombstone && is_copied {
                self.tombstones.first_kept.get_or_insert(offset);
            } else if has_expired {
                self.tombstones.removed_end = offset.next();
            }

            for (lost, owed) in self.subscriptions.iter_mut().filter(|_| !is_copied) {
                lost.messages += u64::from(owed.contains(offset));
            }
        }
        Ok(())
    }
}
