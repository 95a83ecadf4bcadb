//! Deletes the blobs that no kept message names. The leader of the metadata group does this in passes.
//!
//! A pass isn't a snapshot: a route may copy a message while retention removes the original. So a blob is deleted only
//! after all passes of a grace period have found it unused and unchanged. A pass that fails restarts that period.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_model::blob::BlobId;
use quorate_model::{GroupId, PartitionId};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

use super::api::references::References;
use super::engine::area::{Area, Inventory};
use super::engine::file::Fingerprint;
use crate::features::transactions::api::named_blobs;
use crate::platform::background::{RETRY_INTERVAL_MAX, report};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;
use crate::platform::partition::Partition;
use crate::session::Session;

/// How often a node checks whether it leads the metadata group.
const LEADERSHIP_POLL: Duration = Duration::from_millis(500);

/// The state of the clean-up, while this node leads.
struct Cleanup<'a> {
    session: &'a Session,
    grace: Duration,
    references: BTreeMap<PartitionId, References>,
    /// For each unused blob, its fingerprint, and since when it has been unused and unchanged.
    unused: BTreeMap<BlobId, (Fingerprint, Instant)>,
    /// The blobs that were unused in the first pass after the last erasure, and aren't deleted yet.
    left_by_erasure: BTreeSet<BlobId>,
    /// Whether the present pass is the first after an erasure, so that it must read all logs from their start.
    follows_erasure: bool,
}

impl Session {
    /// Cleans up the blob store for as long as the node runs. Returns at once if the node has no store.
    pub fn clean_up_blobs(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Ok(settings) = self.cluster.blobs.settings() else { return };
            loop {
                self.until_leading_is(true).await;
                let cleanup = Cleanup {
                    session: &self,
                    grace: settings.grace,
                    references: BTreeMap::new(),
                    unused: BTreeMap::new(),
                    left_by_erasure: BTreeSet::new(),
                    follows_erasure: false,
                };
                *self.cluster.cleanup.blob_search.lock() = Some((0, 0));
                tokio::select! {
                    () = cleanup.run(settings.cleanup_interval()) => {}
                    () = self.until_leading_is(false) => self.report_stored(&Inventory::new()),
                }
                *self.cluster.cleanup.blob_search.lock() = None;
            }
        })
    }

    async fn until_leading_is(&self, wanted: bool) {
        while self.cluster.router.groups().get(GroupId::METADATA).is_some_and(|it| it.leadership().is_self) != wanted {
            sleep(LEADERSHIP_POLL).await;
        }
    }

    fn report_stored(&self, inventory: &Inventory) {
        self.cluster.blobs.usage.set_listed(inventory, self.now_ms());
        let bytes: u64 = inventory.values().flatten().map(|object| object.bytes).sum();
        self.cluster.metrics.blobs.stored_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}

impl Cleanup<'_> {
    async fn run(mut self, interval: Duration) {
        let cluster = &self.session.cluster;
        let mut searched = 0;
        // This is the last erasure that the node has finished. Only then have its compactions removed the messages that
        // name blobs.
        let erased = || cluster.cleanup.erasure(&cluster.map.current()).erased;
        let erased_before = cluster.router.groups().storage().load_erasure().await.unwrap_or(0);
        loop {
            let erasure = erased();
            self.follows_erasure = erasure > erased_before.max(searched);
            let result = self.pass().await;
            report("", &result);
            if result.is_err() {
                self.unused.clear();
                cluster.metrics.blobs.cleanups_failed.inc();
            } else {
                if std::mem::replace(&mut searched, erasure) < erasure {
                    self.left_by_erasure = self.unused.keys().copied().collect();
                }
                self.left_by_erasure.retain(|id| self.unused.contains_key(id));
            }
            // An erasure doesn't wait for a blob store that fails. But it must not be reported as complete, so at least
            // one blob counts as left.
            let left = self.left_by_erasure.len().max((searched < erasure).into());
            *cluster.cleanup.blob_search.lock() = Some((erasure, left as u64));
            let next = Instant::now() + if result.is_ok() { interval } else { interval.min(RETRY_INTERVAL_MAX / 2) };
            while Instant::now() < next && erased() == erasure {
                sleep_until(next.min(Instant::now() + LEADERSHIP_POLL)).await;
            }
        }
    }

    async fn pass(&mut self) -> Result<(), ApiError> {
        let cluster = &self.session.cluster;
        let Some(cluster_id) = cluster.map.current().id else { return Ok(()) };
        let area = cluster.blobs.area(cluster_id)?;
        let begun = Instant::now();
        // The index is listed first. A blob has its objects before it has an index entry, so an entry whose blob the
        // later inventory lacks can be deleted.
        let index = area.index().await?;
        let mut inventory = area.inventory().await?;
        self.session.report_stored(&inventory);
        let used = if inventory.is_empty() { BTreeSet::new() } else { self.find_used(&area, &inventory).await? };

        let mut unused = BTreeMap::new();
        for (id, objects) in inventory.iter().filter(|(id, _)| !used.contains(*id)) {
            let fingerprint = Fingerprint::of(objects);
            let known = self.unused.get(id).copied().filter(|(known, _)| *known == fingerprint);
            unused.insert(*id, known.unwrap_or((fingerprint, Instant::now())));
        }
        self.unused = unused;
        for (id, (fingerprint, since)) in &self.unused {
            if *since + self.grace <= begun && area.file(*id).delete_unless_changed(*fingerprint).await? {
                debug!(topic = %id.topic, "an unused blob was deleted");
                cluster.metrics.blobs.deleted.inc();
                inventory.remove(id);
            }
        }
        self.unused.retain(|id, _| inventory.contains_key(id));
        self.session.report_stored(&inventory);
        for entry in index.iter().filter(|entry| !inventory.contains_key(&entry.id)) {
            area.remove_from_index(entry).await?;
        }
        Ok(())
    }

    /// Finds the blobs that kept messages name.
    async fn find_used(&mut self, area: &Area, inventory: &Inventory) -> Result<BTreeSet<BlobId>, ApiError> {
        let cluster = &self.session.cluster;
        // The store is listed before the newest map is fetched, so a listed topic or node that the map lacks has been
        // removed.
        let mut topics = area.registered().await?;
        let markers = area.update_markers(cluster.node).await?;
        let map = cluster.newest_map(Deadline::after(REQUEST_TIME_MAX)).await;
        let map = map.ok_or_else(|| cluster.no_metadata_leader())?;
        area.store.prune_markers(&area.cluster.to_string(), &markers, &map).await?;
        for deleted in topics.iter().filter(|topic| map.topic_by_id(**topic).is_none()) {
            area.unregister(*deleted).await?;
        }
        // An import appends batches without reading their messages, so it registers no topic.
        topics.extend(map.imports.keys());
        topics.extend(inventory.keys().map(|id| id.topic));
        // The pending transactions are searched before the logs. A message moves from its transaction into a log, so
        // the other order could miss it in both.
        let tokens = self.unused.keys().map(|id| id.token);
        let pending = named_blobs::find(cluster, &map, &tokens.collect::<Vec<_>>()).await?;

        self.references.retain(|partition, _| map.topic_by_id(partition.topic).is_some());
        area.delete_references_unless(|partition| map.partition_state(partition).is_some()).await?;
        let mut used: BTreeSet<BlobId> = self.unused.keys().filter(|id| pending.contains(&id.token)).copied().collect();
        for topic in topics.iter().filter_map(|topic| map.topic_by_id(*topic)) {
            for partition in Partition::all(topic)? {
                let references = self.references.entry(partition.id).or_default();
                references.update(self.session, &partition, area, inventory, self.follows_erasure).await?;
                used.extend(references.ids());
            }
        }
        Ok(used)
    }
}
