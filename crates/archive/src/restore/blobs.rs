//! Restores the blobs that the messages name. A blob that the backup lacks is taken from the target's object store,
//! which may be the same as the original cluster's.

use std::collections::BTreeMap;

use futures::StreamExt;
use quorate_model::{ClusterMap, GroupId, Offset};

use super::{Damage, Restorer};
use crate::blobs::{Blob, NO_BLOB_STORE, NamedBlobs};
use crate::cluster::{Exported, groups};
use crate::original::Original;
use crate::run::Partition;
use crate::run::blobs::{Content, ListedBlob};
use crate::{Error, MissingBlob, Result, each};

/// The blobs that a restore has found before it changes anything.
#[derive(Default)]
pub(super) struct FoundBlobs<'a> {
    /// The blobs that can be imported, each with its topic and partition.
    wanted: Vec<(&'a Original, u32, ListedBlob)>,
    report: BlobReport,
    /// A warning with the reason, if the target can't store any of the blobs.
    pub(super) warning: Option<String>,
}

/// The imported, missing and damaged blobs of a restore.
#[derive(Default)]
pub(super) struct BlobReport {
    pub(super) imported: u64,
    pub(super) missing: Vec<MissingBlob>,
    pub(super) damaged: Vec<Damage>,
}

impl FoundBlobs<'_> {
    /// Describes the missing blobs that the original cluster may have had. `--strict` refuses the restore because of
    /// them.
    pub(super) fn objection(&self) -> Option<String> {
        let mut missing = self.report.missing.iter().filter(|it| !it.was_lost);
        let first = missing.next()?;
        Some(match missing.count() {
            0 => first.to_string(),
            more => format!("{first}; {more} more blobs are missing"),
        })
    }
}

impl BlobReport {
    /// Records that a blob is damaged or lost. Without `blob`, the error concerns a partition's whole list of blobs.
    /// Returns any other kind of error.
    fn note(&mut self, original: &Original, partition: u32, blob: Option<&ListedBlob>, error: Error) -> Result<()> {
        let topic = original.name.clone();
        let offset = blob.and_then(|it| it.offset);
        match error {
            Error::Damaged { file, why } => {
                let offsets = offset.map(|offset| offset..offset + 1);
                self.damaged.push(Damage { topic, partition, file, why, offsets, is_of_blob: true });
            }
            Error::BlobLost(why) => {
                let was_lost = blob.is_some_and(|it| matches!(it.content, Content::Lost(_) | Content::Deleted));
                self.missing.push(MissingBlob { topic, partition, offset, was_lost, why });
            }
            error => return Err(error),
        }
        Ok(())
    }
}

impl Restorer<'_> {
    /// Lists the blobs that the messages of these topics name, and checks which of them can be imported.
    pub(super) async fn find_blobs<'a>(&self, originals: &'a [Original], target: &Exported) -> Result<FoundBlobs<'a>> {
        let mut found = FoundBlobs::default();
        let partitions = originals.iter().flat_map(|it| (0..).zip(groups(&it.topic)).map(move |at| (it, at)));
        let lists =
            each(partitions.map(async |(original, (index, group))| Ok((original, index, self.blobs_of(group).await))));
        let mut all = Vec::new();
        for (original, index, blobs) in lists.await? {
            match blobs {
                Ok(blobs) => all.extend(blobs.into_values().map(|it| (original, index, it))),
                Err(error) => found.report.note(original, index, None, error)?,
            }
        }

        if !target.has_blob_store {
            let count =
                all.iter().filter(|(.., it)| matches!(it.content, Content::Files(_) | Content::NotCopied(_))).count();
            found.warning =
                (count > 0).then(|| format!("the payloads of {count} blobs aren't restored: {NO_BLOB_STORE}"));
            return Ok(found);
        }

        let checked = each(all.into_iter().map(async |(original, index, it)| {
            let available = match &it.content {
                Content::Files(_) => Ok(()),
                Content::Lost(why) => Err(Error::BlobLost(format!("the original cluster had lost it: {why}"))),
                Content::Deleted => Err(Error::BlobLost("it was deleted with its message before the run".to_owned())),
                Content::NotCopied(why) => match self.target.blob_parts(&it.blob).await {
                    Err(Error::BlobLost(_)) => {
                        Err(Error::BlobLost(format!("{why}, and this cluster's store lacks it")))
                    }
                    parts => parts.map(drop),
                },
            };
            Ok((original, index, it, available))
        }));
        for (original, index, it, available) in checked.await? {
            match available {
                Ok(()) => found.wanted.push((original, index, it)),
                Err(error) => found.report.note(original, index, Some(&it), error)?,
            }
        }
        Ok(found)
    }

    /// Lists the blobs of one partition in the runs that are restored.
    async fn blobs_of(&self, group: GroupId) -> Result<BTreeMap<Blob, ListedBlob>> {
        let mut blobs: BTreeMap<_, ListedBlob> = BTreeMap::new();
        let parts = self.parts(group);
        for part in parts.into_iter().flatten() {
            // If a run copies blobs but hasn't searched this partition for them, the source had no blob store, so the
            // partition has no blobs. That doesn't hold for a *stale* partition, which the run couldn't read: its entry
            // may come from an older run.
            let has_list = part.is_scanned || (part.stale.is_none() && self.runs().all(|run| run.has_blobs));
            let listed = if has_list { part.blobs(self.store).await? } else { self.scan(part).await? };
            blobs.extend(listed.into_iter().map(|it| (it.blob.clone(), it)));
        }

        // A message that the earlier run has as deleted stays deleted, and needs no blob. The later run's deletions are
        // undone, so the blobs that were deleted with those messages stay in the list, and are reported as missing.
        if let Some(before) = parts[0].filter(|_| blobs.values().any(|it| matches!(it.content, Content::Deleted))) {
            // The restore of the partition reports an unreadable file.
            let deleted = before.positions(self.store).await.unwrap_or_default().deleted;
            let stays_deleted = |offset| deleted.iter().any(|range| range.contains(&Offset::new(offset)));
            blobs.retain(|_, it| !(matches!(it.content, Content::Deleted) && it.offset.is_some_and(stays_deleted)));
        }
        Ok(blobs)
    }

    /// Finds the blobs of a partition that has no list of them, by reading its messages. Skips damaged files, because
    /// the restore of the messages reports them.
    async fn scan(&self, part: &Partition) -> Result<Vec<ListedBlob>> {
        let mut named = NamedBlobs::default();
        for segment in part.segments.chunks(1) {
            match part.scan(self.store, segment, &mut named).await {
                Err(Error::Damaged { .. }) => {}
                scanned => scanned?,
            }
        }
        let positions = match part.positions(self.store).await {
            Err(Error::Damaged { .. }) => Default::default(),
            positions => positions?,
        };
        let is_gone =
            |offset| offset < part.start || positions.deleted.iter().any(|it| it.contains(&Offset::new(offset)));
        named.0.retain(|_, offset| !offset.is_some_and(is_gone));
        named.add_pending(&positions);
        let content = || Content::NotCopied("the backup has no blobs".to_owned());
        Ok(named.0.into_iter().map(|(blob, offset)| ListedBlob { blob, offset, content: content() }).collect())
    }

    /// Imports the blobs. Call this after the messages are imported, or the target's clean-up could delete the blobs as
    /// unused.
    pub(super) async fn import_blobs(&self, found: FoundBlobs<'_>, map: &ClusterMap) -> Result<BlobReport> {
        let FoundBlobs { wanted, mut report, .. } = found;
        let wanted = wanted.iter().filter_map(|entry| Some((entry, entry.0.importing_in(map)?.id)));
        let imports = each(wanted.map(async |(entry @ (_, _, it), topic)| {
            let parts = match it.content {
                Content::Files(_) => it.read(self.store).left_stream(),
                _ => self.target.read_blob(&it.blob).right_stream(),
            };
            match self.target.import_blob(topic, &it.blob, parts).await {
                Err(error) if !matches!(error, Error::Damaged { .. } | Error::BlobLost(_)) => Err(error),
                imported => Ok((entry, imported)),
            }
        }));
        for ((original, index, it), imported) in imports.await? {
            match imported {
                Ok(()) => report.imported += 1,
                Err(error) => report.note(original, *index, Some(it), error)?,
            }
        }
        Ok(report)
    }
}
