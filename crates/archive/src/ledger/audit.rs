//! Compares the messages that a topic holds now with its signed trees.

use std::fmt;

use quorate_client::{Client, PartitionStatus};
use serde::Serialize;

use super::checkpoint::Checkpoint;
use super::entry::{is_missed, missed};
use super::key::Key;
use super::log::{Directory, Log};
use super::merkle::leaf_hash;
use super::refused;
use super::source::{ENTRIES_MAX, Source, check_available};
use crate::{Result, Store, each};

/// The most ranges of offsets that an [`Offsets`] keeps, and the most that its text shows.
const RANGES_MAX: usize = 1_000;
const SHOWN_MAX: usize = 10;

/// The result of comparing one partition.
#[derive(Debug, Default, Serialize)]
pub struct Audit {
    /// The partition's index.
    pub partition: u32,
    /// Whether the store has a checkpoint of the partition.
    pub has_checkpoint: bool,
    /// Messages that are as they were signed.
    pub intact: u64,
    /// Signed offsets before the log start: retention has removed them.
    pub expired: u64,
    /// Offsets of the log that the tree doesn't cover, usually because they are newer.
    pub unsigned: u64,
    /// Messages that differ from what was signed.
    pub changed: Offsets,
    /// Signed offsets after the end of the log.
    pub truncated: Offsets,
    /// Signed messages that were deleted, also by Kafka's `DeleteRecords`.
    pub deleted: Offsets,
    /// Offsets whose message was gone before the signer read it.
    pub missed: Offsets,
    /// Offsets that were signed as missed, and that the cluster reports as records of aborted Kafka transactions.
    pub aborted: Offsets,
    /// Missed offsets that have a message now, as after a restore. Nothing proves their content.
    pub reappeared: Offsets,
}

/// A set of offsets.
#[derive(Debug, Default, Serialize)]
pub struct Offsets {
    /// The number of offsets.
    pub count: u64,
    /// The first 1,000 ranges, each as its first and its last offset.
    pub ranges: Vec<(u64, u64)>,
}

impl Offsets {
    fn add(&mut self, first: u64, last: u64) {
        self.count += last - first + 1;
        if let Some((_, previous)) = self.ranges.last_mut().filter(|(_, previous)| *previous + 1 == first) {
            *previous = last;
        } else if self.ranges.len() < RANGES_MAX {
            self.ranges.push((first, last));
        }
    }
}

impl fmt::Display for Offsets {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (first, last)) in self.ranges.iter().take(SHOWN_MAX).enumerate() {
            write!(out, "{}{first}", if index > 0 { ", " } else { "" })?;
            if last > first {
                write!(out, "-{last}")?;
            }
        }
        if self.ranges.len() > SHOWN_MAX { write!(out, ", … ({} in all)", self.count) } else { Ok(()) }
    }
}

impl Audit {
    /// Describes how the partition contradicts its tree; `None` if it doesn't.
    #[must_use]
    pub fn contradiction(&self) -> Option<String> {
        self.describe(&[("changed", &self.changed), ("past the end of the log", &self.truncated)])
    }

    /// Describes the offsets that can't be compared; `None` if there are none.
    #[must_use]
    pub fn gaps(&self) -> Option<String> {
        if !self.has_checkpoint {
            return Some(format!("partition {}: the store has no checkpoint", self.partition));
        }
        self.describe(&[("deleted", &self.deleted), ("missed", &self.missed), ("reappeared", &self.reappeared)])
    }

    fn describe(&self, findings: &[(&str, &Offsets)]) -> Option<String> {
        let found = findings.iter().filter(|(_, offsets)| offsets.count > 0);
        let found: Vec<_> = found.map(|(what, offsets)| format!("offsets {what}: {offsets}")).collect();
        (!found.is_empty()).then(|| format!("partition {}: {}", self.partition, found.join("; ")))
    }
}

/// Audits every partition of a topic. `since` has earlier checkpoints, and each partition's tree must extend the ones
/// of that partition.
///
/// # Errors
/// If the ledger is damaged, is of another topic or contradicts `since`; if the cluster or the store fails.
pub async fn audit(client: &Client, store: &Store, key: &Key, topic: &str, since: &[Checkpoint]) -> Result<Vec<Audit>> {
    let secret = key.salt_secret()?;
    let topic = client.topics().get(topic).await?;
    let is_foreign = |old: &&Checkpoint| old.origin.topic != topic.name || old.origin.partition >= topic.partitions;
    if let Some(old) = since.iter().find(is_foreign) {
        return Err(refused(format!("the checkpoint of {} is of no partition of {}", old.origin, topic.name)));
    }
    let one = async |status: &PartitionStatus| {
        check_available(status)?;
        let mut since = since.iter().filter(|old| old.origin.partition == status.partition);
        let Some(mut log) = Log::open(Directory::new(store, &topic.name, status.partition), key).await? else {
            let unsigned = status.end_offset - status.log_start_offset;
            return match since.next() {
                Some(old) => Err(refused(format!("{} has lost the tree of {}", store.location, old.origin))),
                None => Ok(Audit { partition: status.partition, unsigned, ..Audit::default() }),
            };
        };
        log.check_topic(topic.topic_id)?;
        for old in since {
            log.consistency(old).await?;
        }
        let removed_before = topic.removed_before_offsets.get(status.partition as usize).copied().unwrap_or_default();
        compare(&Source::new(client, secret, log.checkpoint.origin.clone(), status), &mut log, removed_before, u64::MAX)
            .await
    };
    let mut audits = each(topic.partition_status.iter().map(&one)).await?;
    if !audits.iter().any(|audit| audit.has_checkpoint) {
        return Err(refused(format!("{} has no ledger of topic {}", store.location, topic.name)));
    }
    audits.sort_by_key(|audit| audit.partition);
    Ok(audits)
}

/// Compares the retained messages among the `last` signed ones with their leaves. `removed_before` is the offset before
/// which a client has removed messages with Kafka's `DeleteRecords`.
pub(super) async fn compare(source: &Source<'_>, log: &mut Log<'_>, removed_before: u64, last: u64) -> Result<Audit> {
    let status = source.status;
    let first = log.checkpoint.origin.first_offset;
    let end = log.checkpoint.end_offset();
    let mut start = status.log_start_offset.clamp(first, end);
    let before = first.min(status.end_offset).saturating_sub(status.log_start_offset);
    let unsigned = before + status.end_offset.saturating_sub(end.max(status.log_start_offset));
    let mut audit = Audit {
        partition: status.partition,
        has_checkpoint: true,
        expired: start - first,
        unsigned,
        ..Audit::default()
    };

    // The signed offsets before the log start count as deleted if a client has moved the log start there. Once
    // retention has moved it further, those messages would have expired anyway.
    if removed_before >= status.log_start_offset && std::mem::take(&mut audit.expired) > 0 {
        audit.deleted.add(first, start - 1);
    }

    let present_end = if source.reaches(end).await? { end } else { status.end_offset };
    if present_end < end {
        audit.truncated.add(present_end, end - 1);
    }

    start = start.max(end.saturating_sub(last));
    while start < present_end {
        let offsets = start..present_end.min(start.saturating_add(ENTRIES_MAX));
        start = offsets.end;
        let mut absent = Vec::new();
        for (offset, entry) in offsets.clone().zip(source.entries(offsets).await?) {
            let signed = log.leaf(offset).await?;
            match (signed == leaf_hash(&entry), is_missed(&entry)) {
                (true, false) => audit.intact += 1,
                (true, true) => absent.push(offset),
                (false, true) => audit.deleted.add(offset, offset),
                (false, false) if signed == leaf_hash(&missed(offset)) => audit.reappeared.add(offset, offset),
                (false, false) => audit.changed.add(offset, offset),
            }
        }
        let aborted = source.aborted_among(&absent).await?;
        for offset in absent {
            let found = if aborted.contains(&offset) { &mut audit.aborted } else { &mut audit.missed };
            found.add(offset, offset);
        }
    }
    Ok(audit)
}
