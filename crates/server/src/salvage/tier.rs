//! Yields the messages that a salvaged partition has in the tier, before those of its log.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_broker::settings::TierLimits;
use quorate_model::partition::block::Block;
use quorate_model::partition::tier::manifest::{Manifest, ManifestPointer};
use quorate_model::{GroupId, Offset, PartitionId};
use quorate_objects::Location;
use quorate_storage::TierSource;

use super::{Replay, Survivors, text};
use crate::config::TierConfig;

/// How many times a read of the tier is tried, and the pause between two attempts.
const ATTEMPTS: usize = 5;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The lost cluster's `tier.store`.
pub struct SurvivingTier(Arc<dyn TierSource>);

/// The offsets that a replay has yet to read from the tier.
pub(super) struct Remaining {
    source: Arc<dyn TierSource>,
    manifest: Arc<Manifest>,
    offsets: Range<Offset>,
}

impl SurvivingTier {
    /// Opens a store for reading.
    ///
    /// # Errors
    /// If the location or the key file can't be used.
    pub fn open(store: &str, key_file: Option<&Path>) -> Result<Self, String> {
        let limits = TierLimits {
            grace: Duration::MAX,
            cache_bytes: 64 << 20,
            uploads: 0,
            upload_bytes_per_second: 0,
            check_bytes_per_day: 0,
        };
        let config = TierConfig {
            store: Location::parse(store),
            opened: None,
            requires_key: false,
            key_file: key_file.map(Path::to_owned),
            limits,
        };
        let settings = crate::blob_store::open_tier(&config)?
            .ok_or_else(|| format!("--tier-store is {store:?}; expected {}", Location::FORMS))?;
        quorate_broker::tier::open(settings).map(Self).map_err(text)
    }

    /// Loads the manifest that `pointer` names, to read `offsets` from the tier. If it can't be read, loads the newest
    /// manifest instead, because an erasure deletes an old one without a grace period. Also returns whether that
    /// happened.
    async fn remaining(&self, pointer: &ManifestPointer, offsets: Range<Offset>) -> Result<(Remaining, bool), String> {
        let (manifest, is_newer) = match retried(|| self.0.manifest(pointer)).await {
            Ok(manifest) => (manifest, false),
            Err(why) => (self.0.newest_manifest(pointer).await.map_err(|_| why)?, true),
        };
        Ok((Remaining { manifest, source: Arc::clone(&self.0), offsets }, is_newer))
    }
}

async fn retried<T, F: Future<Output = Result<T, String>>>(read: impl Fn() -> F) -> Result<T, String> {
    for _ in 1..ATTEMPTS {
        if let Ok(found) = read().await {
            return Ok(found);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    read().await
}

impl Survivors {
    /// Like [`Survivors::replay`], with the partition's messages in the tier. If they can't be read, the replay reports
    /// that as damage, and still yields the log.
    ///
    /// # Errors
    /// As [`Survivors::replay`].
    pub async fn replay_with_tier(
        &self,
        partition: PartitionId,
        group: GroupId,
        tier: Option<&SurvivingTier>,
    ) -> Result<Replay, String> {
        let mut replay = self.replay(partition, group).await?;
        let rewrite = replay.copies.as_ref().and(replay.partition().rewrites().running.as_ref());
        let snapshot_end = replay.first_offset;
        let rewrite = rewrite.map(|it| (it.generation, it.start));
        if replay.partition().log_start() >= snapshot_end {
            return Ok(replay);
        }

        // Replay the whole log once, because only the state at its end names the manifest that is in use.
        let mut whole = replay.without_copies();
        while whole.next_batches().await.is_some() {}
        let has_copies = rewrite.is_some_and(|(generation, _)| whole.finished.contains(&generation));
        let end = rewrite.filter(|_| has_copies).map_or(snapshot_end, |(_, start)| start);
        let state = whole.partition().tier();
        let offsets = whole.partition().log_start()..end;
        if offsets.is_empty() || !(state.is_used() || self.map.local_retention(partition.topic).is_some()) {
            return Ok(replay);
        }

        let found = match (state.manifest.as_ref().filter(|it| it.offsets.end >= end), tier) {
            (None, _) => Err("the replica doesn't know their objects".to_owned()),
            (Some(_), None) => Err("give --tier-store".to_owned()),
            (Some(pointer), Some(tier)) => tier.remaining(pointer, offsets.clone()).await,
        };
        replay.copies.take_if(|_| !has_copies);
        replay.tier_start = Some(if found.is_ok() { offsets.start } else { end });

        match found {
            Ok((remaining, is_newer)) => {
                replay.tier = Some(remaining);
                if is_newer && self.map.cleanup(partition.topic).compacts {
                    let why = "the tier is newer than the directory, so it may lack values that were replaced since";
                    replay.unread.push(why.to_owned());
                }
            }
            Err(why) => replay.note_unread(&offsets, &why),
        }
        Ok(replay)
    }
}

impl Replay {
    /// Another replay of the same log from the same entry on, which doesn't yield the blocks of a rewrite at the log's
    /// start.
    fn without_copies(&self) -> Self {
        Self::new(self.log.clone(), self.machine.clone(), self.next_index)
    }

    /// Reads the next block of the tier. The rest of an unreadable object becomes a gap, and is reported.
    pub(super) async fn next_from_tier(&mut self) -> Option<Block> {
        let partition = self.machine.as_partition()?.partition();
        let Remaining { source, manifest, offsets } = self.tier.as_mut().filter(|it| !it.offsets.is_empty())?;
        let Range { start, end } = *offsets;
        let read = retried(|| source.block(manifest, start)).await;
        match read.and_then(|(covered, batches)| {
            Block::of(partition, start..covered.end.min(end), &batches, &[]).map_err(text)
        }) {
            Ok(block) => {
                offsets.start = block.summary.offsets.end;
                Some(block)
            }
            Err(why) => {
                // Skip the rest of the unreadable object. If a newer manifest begins after `start`, skip only up to its
                // first object.
                let object = manifest.objects_from(start).first().map(|it| &it.offsets);
                let unread = start..object.map_or(end, |it| end.min(if it.start > start { it.start } else { it.end }));
                offsets.start = unread.end;
                self.note_unread(&unread, &why);
                Block::of(partition, unread, &[], &[]).ok()
            }
        }
    }

    fn note_unread(&mut self, offsets: &Range<Offset>, why: &str) {
        let first = offsets.start;
        let last = offsets.end.get() - 1;
        self.unread.push(format!("offsets {first} to {last} are in the tier, and are left out: {why}"));
    }
}
