//! Writes a partition's readable records to objects, replaces objects, and commits manifests.

use std::ops::Range;

use quorate_model::partition::block::CopiedBatch;
use quorate_model::partition::tier::TierStep;
use quorate_model::partition::tier::manifest::{Manifest, Object, ObjectName};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{BatchError, Offset, PartitionMachine, RecordBatch};
use quorate_storage::{StoredBatch, Urgency};

use super::{TierPass, Unfinished, deleted};
use crate::features::tier::engine::status::TierBlocker;
use crate::features::tier::engine::writer::ObjectWriter;
use crate::platform::error::ApiError;
use crate::routing::batch_parts::corrupt;

/// An object is full once its batches have this size.
pub(super) const OBJECT_BYTES: u64 = 16 << 20;
/// Bytes per read of the log.
const READ_BYTES: u64 = 256 << 10;
/// An upload runs without pauses while about this many bytes, or more, wait to be uploaded.
const URGENT_BYTES: f64 = (16 * OBJECT_BYTES) as f64;
/// The fewest small objects that are merged into one.
const MERGED_OBJECTS: usize = 8;
/// The most objects that are replaced for one commit.
const REPLACED_PER_COMMIT: usize = 16;

impl TierPass<'_> {
    /// Fails unless all nodes use this node's store, and have its key.
    pub(super) async fn check_shared(&self) -> Result<(), Unfinished> {
        let store = &self.tier.store;
        let cluster = self.led.cluster;
        self.tier.check_key(cluster.node).map_err(TierBlocker::Configuration)?;
        if let Some(pointer) = self.state().manifest
            && !deleted::is_registered(self.tier, self.cluster, self.led.group.id()).await?
        {
            if self.tier.read_manifest(&pointer).await.is_err() {
                let node = cluster.node;
                let advice = "check its location or mount";
                let why = format!("the tier.store of node {node} isn't the one with the partition's objects: {advice}");
                return Err(TierBlocker::Configuration(why).into());
            }
            deleted::register(self.tier, self.cluster, self.led.group.id()).await?;
        }
        let markers = store.update_markers(&ObjectName::root(self.cluster), cluster.node).await?;
        let map = cluster.map.current();
        store
            .disagreement(&markers, &map, map.nodes.len())
            .map_or(Ok(()), |why| Err(TierBlocker::Configuration(why).into()))
    }

    /// Uploads an object with the readable records of `offsets`, or with about the first `bytes_max` of them. Adds the
    /// object to `manifest`, and returns the offset at which it ends.
    pub(super) async fn write_object(
        &self,
        version: u64,
        offsets: Range<Offset>,
        bytes_max: u64,
        manifest: &mut Manifest,
    ) -> Result<Offset, Unfinished> {
        if self.tier.limits.upload_bytes_per_second == 0 {
            return Err(TierBlocker::Paused.into());
        }
        let _turn = self.node.objects_in_memory.acquire().await;
        let group = self.led.group;
        let start = offsets.start.max(self.log_start());
        let mut writer = ObjectWriter::new(self.tier, self.new_name(version), start);
        let mut next = start;
        if start >= offsets.end {
            return Ok(offsets.end);
        }
        self.check_shared().await?;

        let pacer = self.led.cluster.router.groups().storage().background_budget().pacer();
        'reading: while writer.bytes() < bytes_max {
            next = group.first_kept(next.max(self.log_start())).min(offsets.end);
            if next == offsets.end {
                break;
            }
            self.check_term()?;
            let read =
                group.read(next, READ_BYTES).await.map_err(|error| ApiError::from_read(error, &self.led.label()))?;
            let end = read.last().ok_or_else(|| self.interrupted())?.end_offset().min(offsets.end);
            let bytes = read.iter().map(|it| it.batch.len() as u64).sum();
            pacer.uncharged(async { self.node.rate_limiter.lock().await.spend(bytes).await }).await;
            for stored in read {
                for part in self.readable_parts(stored, next..end)? {
                    // A message with a priority or a delay stays in the local log, because a new replica couldn't
                    // rebuild its index row from the tier.
                    match first_with_lane(&part) {
                        None => writer.push(&part),
                        Some(offset) if writer.bytes() == 0 => return Err(TierBlocker::Priority(offset).into()),
                        Some(_) => {
                            next = part.base_offset;
                            break 'reading;
                        }
                    }
                }
            }

            next = end;
            let waiting = offsets.end.checked_since(next).unwrap_or(0);
            let progress = *group.progress().borrow();
            let record_bytes = progress.local_bytes as f64 / group.count_present(&(start..progress.end)).max(1) as f64;
            pacer.step(Urgency(waiting as f64 * record_bytes / URGENT_BYTES)).await;
            tokio::task::yield_now().await;
        }

        let (object, absent) = writer.upload(next).await?;
        self.check_gaps(object.name, &absent)?;
        manifest.insert(object, absent);
        Ok(next)
    }

    /// Fails if the log has a readable record at one of the offsets that are `absent` from a new object. That record
    /// would be lost on all replicas once the log is purged.
    fn check_gaps(&self, name: ObjectName, absent: &[Range<Offset>]) -> Result<(), ApiError> {
        let group = self.led.group;
        let mut gaps = absent.iter().map(|gap| (group.first_kept(gap.start.max(self.log_start())), gap.end));
        match gaps.find(|(kept, end)| kept < end) {
            Some((offset, _)) => Err(ApiError::internal(format!("object {name} lacks the record at offset {offset}"))),
            None => Ok(()),
        }
    }

    /// The records of a batch within `offsets` that are neither deleted nor aborted.
    fn readable_parts(&self, stored: StoredBatch, offsets: Range<Offset>) -> Result<Vec<CopiedBatch>, ApiError> {
        let offsets = offsets.start.max(stored.base_offset)..offsets.end.min(stored.end_offset());
        let kept = if offsets.is_empty() { Vec::new() } else { self.led.group.kept(offsets) };
        let StoredBatch { base_offset, appended_ms, batch, .. } = stored;
        let damaged = |error: BatchError| corrupt(base_offset, &error.to_string());
        let batch = RecordBatch::decode(batch, self.led.id).map_err(damaged)?;
        CopiedBatch { base_offset, appended_ms, released_ms: 0, batch }.parts(self.led.id, &kept).map_err(damaged)
    }

    /// Uploads a manifest without its expired objects, and proposes it. After a failure, the uploaded objects aren't
    /// deleted until the tier's version has changed, because the proposal may yet be committed.
    pub(super) async fn commit(&self, version: u64, mut manifest: Manifest) -> Result<(), Unfinished> {
        manifest.trim_to(self.log_start());
        if !manifest.objects.is_empty() {
            self.check_shared().await?;
        }
        let name = self.new_name(version);
        let pointer = self.tier.upload_manifest(name, &manifest).await?;
        let proposed = self.propose(TierStep::SetManifest { expected: version, manifest: pointer }).await;
        if proposed.is_err() && is_planted(Bug::TierDeletesAfterUnknownOutcome) {
            self.tier.store.delete(&name.to_string()).await?;
        }
        proposed
    }

    /// Merges the newest objects if they are small, so that a quiet partition's manifest grows only with its bytes.
    pub(super) async fn merge_small_objects(&self, version: u64, manifest: &Manifest) -> Result<(), Unfinished> {
        let Some(offsets) = mergeable(&manifest.objects) else { return Ok(()) };
        let mut manifest = manifest.clone();
        self.write_object(version, offsets, u64::MAX, &mut manifest).await?;
        self.commit(version, manifest).await
    }

    /// Replaces the objects that hold deleted records, if an erasure or a rewrite waits for that. An erasure also
    /// replaces those with an older key, and deletes all unused objects at once.
    pub(super) async fn clean(&self) -> Result<(), Unfinished> {
        let led = &self.led;
        let state = self.state();
        let erasure = led.map.rewrite_requests(led.id.topic, led.group.id()).erasure;
        // The tier waits for the erasure's rewrite of the log, because a compaction in that rewrite makes further
        // objects unused.
        let erasure = erasure.min(led.look(|it| it.rewrites().fulfilled.erasure));
        let erases = state.is_used() && erasure > state.erased;
        let generation = led.look(PartitionMachine::rewrite_awaiting_tier);
        if !erases && generation.is_none() {
            return Ok(());
        }

        let unreadable =
            |_| TierBlocker::Configuration(format!("node {} can't read its tier.key_file", led.cluster.node));
        self.tier.reload_keys().map_err(unreadable)?;
        // The step `Fence` is a log entry that raises the tier's version. Once this replica has applied it, it has also
        // applied all deletions that were committed before it.
        self.propose(TierStep::Fence(0)).await?;

        let mut next = Offset::ZERO;
        let key = self.tier.key_id();
        loop {
            let (version, old) = self.manifest().await?;
            let is_outdated = |it: &&Object| self.holds_removed(it) || (erases && it.key != key);
            let outdated: Vec<_> =
                old.objects_from(next).iter().filter(is_outdated).take(REPLACED_PER_COMMIT).collect();
            let mut manifest = Manifest::clone(&old);
            for object in &outdated {
                match self.write_object(version, object.offsets.clone(), u64::MAX, &mut manifest).await {
                    Ok(end) => next = end,
                    Err(stop) if manifest == *old => return Err(stop),
                    // The replacements so far are committed. Otherwise every retry would upload them again, only to
                    // fail at the same damaged object.
                    Err(stop) => return self.commit(version, manifest).await.and(Err(stop)),
                }
            }

            // An unchanged manifest isn't written again, because snapshots of the nodes' disks name it, and would no
            // longer find it.
            let has_expired = old.objects_from(self.log_start()).len() < old.objects.len();
            if !outdated.is_empty() || has_expired || !self.is_stored_with_current_key(&old).await? {
                self.commit(version, manifest).await?;
            }
            if outdated.len() < REPLACED_PER_COMMIT {
                break;
            }
        }

        if erases {
            self.delete_all_unused().await?;
        }
        self.propose(TierStep::Cleaned { expected: self.state().version, generation: generation.unwrap_or(0), erasure })
            .await
    }

    /// Whether the stored manifest can stay, because it has the current key. A manifest whose objects have all expired
    /// can't stay.
    async fn is_stored_with_current_key(&self, read: &Manifest) -> Result<bool, Unfinished> {
        let Some(pointer) = self.state().manifest else { return Ok(true) };
        Ok(!read.objects.is_empty() && self.tier.has_current_key(&pointer).await.map_err(ApiError::from)?)
    }

    /// Whether an object has a record that was deleted, or that retention has removed.
    fn holds_removed(&self, Object { offsets, records, .. }: &Object) -> bool {
        let kept = self.led.group.kept(self.log_start().clamp(offsets.start, offsets.end)..offsets.end);
        let readable: u64 = kept.iter().filter_map(|it| it.end.checked_since(it.start)).sum();
        readable < *records && !is_planted(Bug::TierErasureSkipsObjects)
    }
}

/// The offset of the batch's first message with a priority or a delay.
fn first_with_lane(copy: &CopiedBatch) -> Option<Offset> {
    let records = copy.batch.header().flags.lanes.then(|| copy.batch.records().unwrap_or_default())?;
    let position = records.iter().position(|record| record.options.needs_lane()).unwrap_or(0);
    Some(Offset::new(copy.base_offset.get() + position as u64))
}

/// Chooses the objects to merge, and returns their offsets. They are the longest run of the newest objects that fits
/// into one object, and whose first object has at most a quarter of the bytes. Each merge thus at least quadruples the
/// object that holds a byte of that first object, so bytes are rewritten only a logarithmic number of times.
fn mergeable(objects: &[Object]) -> Option<Range<Offset>> {
    let sums = objects.iter().rev().scan(0, |sum, object| {
        *sum += object.batch_bytes;
        (*sum <= OBJECT_BYTES).then_some((object, *sum))
    });
    let (first, _) = sums.skip(MERGED_OBJECTS - 1).filter(|(first, sum)| 4 * first.batch_bytes <= *sum).last()?;
    Some(first.offsets.start..objects.last()?.offsets.end)
}
