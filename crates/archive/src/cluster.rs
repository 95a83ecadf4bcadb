//! A cluster as the source or the target of a copy.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use quorate_client::{Archive, Client};
use quorate_model::access::{AccessMode, PrivateKey};
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::meta::details::Details;
use quorate_model::meta::import::{ImportChange, ImportCommand};
use quorate_model::meta::kafka_export::KafkaTopics;
use quorate_model::meta::{LaterSettings, Level5Settings, decode_owners};
use quorate_model::partition::import::Positions;
use quorate_model::{
    AccessChange, AccessCommand, ClusterMap, GroupId, MapSupplement, MetaCommand, Offset, Reason, RecordBatch, TopicId,
    TopicState,
};
use quorate_proto::v1::{
    CertificateAuthority, ExportMetadataRequest, ExportPartitionRequest, ExportPartitionResponse, ExportedBatch,
    ImportMetadataRequest, ImportPartitionRequest, RecordBackupRequest, SourceMarks,
};

use crate::access::AccessSummary;
use crate::{Error, Result, blocks, each, placeholders};

#[derive(Clone)]
pub(crate) struct Cluster {
    archive: Archive,
    client: Client,
    /// Identifies this backup or mirror to the source. A queue *holds* the messages that a copy still needs, which
    /// means that it doesn't free them for a while.
    pub(crate) copy_id: u64,
}

/// The metadata of a cluster.
pub(crate) struct Exported {
    pub(crate) map: Arc<ClusterMap>,
    /// The cluster's time before the map was read.
    pub(crate) time_ms: u64,
    pub(crate) has_blob_store: bool,
    /// Whether the cluster is encrypted, and asks the same of its backups.
    pub(crate) requires_encryption: bool,
    /// The subscriptions whose push secrets the caller may not see.
    pub(crate) hidden_secrets: Arc<BTreeSet<String>>,
}

/// A warning for each subscription that is copied without its push secrets.
pub(crate) fn secret_warnings(subscriptions: &BTreeSet<String>) -> impl Iterator<Item = String> {
    subscriptions.iter().map(|name| {
        format!("subscription {name} is copied as paused, without its push secrets: they need subscriptions.update")
    })
}

/// The position at which an export continues.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    pub(crate) offset: u64,
    pub(crate) released_ms: u64,
}

impl Cursor {
    pub(crate) fn after(batch: &ExportedBatch) -> Self {
        let count = RecordBatch::trusted(batch.batch.clone()).map_or(0, |batch| batch.header().count);
        Self {
            offset: batch.base_offset.saturating_add(batch.gap_offsets.max(batch.block_offsets).max(count.into())),
            released_ms: batch.released_ms,
        }
    }

    /// Builds the request that exports the batches, blocks and gaps from this position on.
    pub(crate) fn request(self, group: GroupId) -> ExportPartitionRequest {
        ExportPartitionRequest {
            from_offset: Some(self.offset),
            released_ms: self.released_ms,
            ..export_request(group)
        }
    }
}

/// The base of every request for a partition's batches or positions. A node of 0.5.0 leaves out whatever the flags
/// don't ask for.
fn export_request(group: GroupId) -> ExportPartitionRequest {
    ExportPartitionRequest {
        group_id: group.get(),
        reads_kafka_batches: true,
        reads_gaps: true,
        reads_blocks: true,
        reads_jobs: true,
        reads_schedule_details: true,
        ..Default::default()
    }
}

pub(crate) fn groups(topic: &TopicState) -> impl Iterator<Item = GroupId> {
    topic.partitions.iter().map(|partition| partition.group)
}

/// Refuses a cluster whose feature level is too low. It can neither export nor import all state.
fn check_level(level: u32) -> Result<()> {
    if level >= OLDEST_LEVEL {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "the cluster has feature level {level}, and this command needs {OLDEST_LEVEL}; upgrade its nodes, run `quorate \
         cluster finish-upgrade` if the upgrade is held, or use the `quorate` of the cluster's version"
    )))
}

impl Cluster {
    pub(crate) fn new(client: &Client) -> Self {
        Self { archive: client.archive(), client: client.clone(), copy_id: fastrand::u64(1..) }
    }

    pub(crate) fn archive(&self) -> &Archive {
        &self.archive
    }

    /// Returns the newest cluster map, and the cluster's time before it was read.
    pub(crate) async fn map(&self) -> Result<(Arc<ClusterMap>, u64)> {
        self.export(false).await.map(|it| (it.map, it.time_ms))
    }

    /// Reads the newest metadata. With `with_access`, the map has keys, grants, quotas and the access mode. Every
    /// command begins with this call, which refuses a cluster below [`OLDEST_LEVEL`].
    pub(crate) async fn export(&self, with_access: bool) -> Result<Exported> {
        let request = ExportMetadataRequest { with_access, with_ca: false, reads_owners: true, reads_passwords: true };
        let answer = self.archive.export_metadata(request).await?;
        let map = ClusterMap::decode(&answer.cluster_map)?;
        check_level(map.writable_level())?;

        let windows = answer.deduplication_windows.iter().map(|it| (TopicId::new(it.topic_id), it.window_ms));
        let supplement = MapSupplement {
            deduplication_windows: windows.collect(),
            delivery_controls: Details::import(&answer.delivery_controls)?.to_controls(),
            subscription_settings: quorate_model::meta::numbered::import(&answer.subscription_settings)?,
            kafka_topics: KafkaTopics::decode(&answer.kafka_topics)?,
            cleanup: quorate_model::meta::cleanup::import(&answer.cleanup_settings)?,
            level_5: Level5Settings::decode(&answer.level_5_settings)?,
            later: LaterSettings::decode(&answer.later_settings)?,
        };
        let mut map = map.with_supplement(supplement);
        map.exported_owners = decode_owners(&answer.owners)?.map(Arc::new);
        let hidden_secrets = Arc::new(answer.hidden_push_secrets.into_iter().collect());
        Ok(Exported {
            map: Arc::new(map),
            time_ms: answer.time_ms,
            has_blob_store: answer.has_blob_store.unwrap_or_default(),
            requires_encryption: answer.requires_encryption,
            hidden_secrets,
        })
    }

    /// Returns the certificate authority that signs the nodes' certificates.
    pub(crate) async fn authority(&self) -> Result<CertificateAuthority> {
        let request = ExportMetadataRequest { with_access: true, with_ca: true, ..Default::default() };
        let answer = self.archive.export_metadata(request).await?;
        answer.ca.ok_or_else(|| Error::Refused("--with-ca: the cluster has sent no certificate authority".to_owned()))
    }

    /// Installs a certificate authority. Returns whether the new authority signs certificates only after a rotation has
    /// ended, because the cluster had another one.
    pub(crate) async fn import_authority(&self, ca: CertificateAuthority) -> Result<bool> {
        let change =
            AccessChange::AnnounceAuthority { authority: ca.certificate.into(), key: PrivateKey::new(ca.key.into()) };
        let command = MetaCommand::Access(AccessCommand { by: Vec::new(), change }).encode();
        Ok(self.archive.import_metadata(ImportMetadataRequest { command }).await?.ca_awaits_rotation)
    }

    /// Reports a run of a backup, for the cluster's metrics.
    pub(crate) async fn record_backup(&self, request: RecordBackupRequest) -> Result<()> {
        self.archive.record_backup(request).await?;
        Ok(())
    }

    /// Summarizes access control, as far as the caller may see it. Returns `None` if this version doesn't know the
    /// cluster's access mode.
    pub(crate) async fn access(&self) -> Result<Option<AccessSummary>> {
        let it = self.client.access().get().await?;
        let rules = (it.keys.len() + it.grants.len() + it.quotas.len()) as u64;
        Ok(it.mode.map(|mode| AccessSummary { mode: mode.to_string(), rules, is_included: false }))
    }

    /// Whether the cluster refuses callers without a permission.
    pub(crate) async fn is_secured(&self) -> Result<bool> {
        Ok(self.client.access().who_am_i().await?.mode == Some(AccessMode::Closed))
    }

    /// Classifies the error of an operation on one partition. The inner error affects only that partition, so the
    /// caller can continue with the others. The outer error means that the topic is gone, or that the whole operation
    /// must fail.
    pub(crate) async fn isolate<T>(&self, outcome: Result<T>) -> Result<Result<T>> {
        match outcome {
            Err(Error::Cluster(error)) if error.is(Reason::TopicNotFound) => Err(error.into()),
            // If the whole cluster is gone, fail now instead of after a timeout for every partition.
            Err(error @ (Error::Cluster(_) | Error::Source(_))) => self.map().await.map(|_| Err(error)),
            outcome => outcome.map(Ok),
        }
    }

    pub(crate) async fn positions(&self, group: GroupId) -> Result<Bytes> {
        Ok(self.log_with_positions(group).await?.positions)
    }

    /// Reads the offsets of a partition, and its positions: the state of subscriptions, deletions and pending
    /// transactions.
    pub(crate) async fn log_with_positions(&self, group: GroupId) -> Result<ExportPartitionResponse> {
        let request = ExportPartitionRequest { positions: true, holds_nothing: true, ..export_request(group) };
        Ok(self.archive.export_partition(request).await?)
    }

    /// Reads a partition's offsets and positions for a cut. A queue then holds the messages that those positions need.
    pub(crate) async fn held_positions(&self, group: GroupId) -> Result<ExportPartitionResponse> {
        let request = ExportPartitionRequest { positions: true, copy_id: self.copy_id, ..export_request(group) };
        Ok(self.archive.export_partition(request).await?)
    }

    /// Lets a queue free the messages that it holds for this copy. A hold also expires, so a failure needs no report.
    pub(crate) async fn release(&self, group: GroupId) {
        let group_id = group.get();
        let copy_id = self.copy_id;
        let request = ExportPartitionRequest { group_id, copy_id, holds_nothing: true, ..Default::default() };
        drop(self.archive.export_partition(request).await);
    }

    /// The offsets of a partition, including everything acknowledged so far.
    pub(crate) async fn offsets(&self, group: GroupId) -> Result<ExportPartitionResponse> {
        Ok(self
            .archive
            .export_partition(ExportPartitionRequest { group_id: group.get(), ..Default::default() })
            .await?)
    }

    /// Reads the ends of the logs, including the records that open Kafka transactions keep from readers.
    pub(crate) async fn ends(&self, groups: impl Iterator<Item = GroupId>) -> Result<BTreeMap<GroupId, u64>> {
        Ok(each(groups.map(async |group| {
            Ok((group, self.offsets(group).await.map(|it| it.uncommitted_end_offset.unwrap_or(it.end_offset))?))
        }))
        .await?
        .into_iter()
        .collect())
    }

    /// Reads a page of batches and gaps, with the blocks unpacked. Sets no hold, and accepts that compaction may have
    /// removed records.
    pub(crate) async fn page(&self, group: GroupId, cursor: Cursor) -> Result<ExportPartitionResponse> {
        let request =
            ExportPartitionRequest { seen_compacted_offset: u64::MAX, holds_nothing: true, ..cursor.request(group) };
        let mut page = self.archive.export_partition(request).await?;
        let unpack = |it: ExportedBatch| {
            if !blocks::is_block(&it) {
                return vec![it];
            }
            let mut batches: Vec<_> = blocks::batches(&it).collect();
            let after = batches.last().map_or(it.base_offset, |last| Cursor::after(last).offset);
            let end = Cursor::after(&it).offset;
            let gap = ExportedBatch {
                base_offset: after,
                gap_offsets: end - after,
                released_ms: it.released_ms,
                ..Default::default()
            };
            batches.extend((after < end).then_some(gap));
            batches
        };
        page.batches = std::mem::take(&mut page.batches).into_iter().flat_map(unpack).collect();
        Ok(page)
    }

    pub(crate) async fn change(&self, command: ImportCommand) -> Result<()> {
        self.archive
            .import_metadata(ImportMetadataRequest { command: MetaCommand::Import(Box::new(command)).encode() })
            .await?;
        Ok(())
    }

    pub(crate) async fn change_access(&self, change: AccessChange) -> Result<()> {
        let command = MetaCommand::Access(AccessCommand { by: Vec::new(), change }).encode();
        self.archive.import_metadata(ImportMetadataRequest { command }).await?;
        Ok(())
    }

    pub(crate) async fn start_at(&self, group: GroupId, offset: u64) -> Result<()> {
        self.import(group, ImportPartitionRequest { start_offset: Some(offset), ..Default::default() }).await
    }

    /// Appends copied batches, blocks and gaps. Marks the offsets of the gaps as deleted at once.
    pub(crate) async fn append(&self, group: GroupId, batches: Vec<ExportedBatch>) -> Result<()> {
        let deleted: Vec<_> = batches.iter().filter_map(placeholders::offsets_of).collect();
        let positions = if deleted.is_empty() { Bytes::new() } else { self.positions_deleting(group, deleted).await? };
        self.import(group, ImportPartitionRequest { batches, positions, ..Default::default() }).await
    }

    /// Encodes the partition's present positions in a form whose import marks the ranges as deleted.
    pub(crate) async fn positions_deleting(&self, group: GroupId, deleted: Vec<Range<Offset>>) -> Result<Bytes> {
        Ok(Positions { deleted, ..Positions::decode(&self.positions(group).await?)? }.encode())
    }

    pub(crate) async fn set_source_marks(&self, group: GroupId, marks: SourceMarks) -> Result<()> {
        self.import(group, ImportPartitionRequest { source: Some(marks), ..Default::default() }).await
    }

    pub(crate) async fn set_positions(&self, group: GroupId, positions: Bytes) -> Result<()> {
        self.import(group, ImportPartitionRequest { positions, ..Default::default() }).await
    }

    /// Raises the leader epochs of a copy above those that Kafka's clients have seen at the source. The copy has the
    /// same topic id, so those clients would take a lower epoch for outdated metadata.
    pub(crate) async fn raise_leader_epochs(&self, topic: TopicId, now_ms: u64) -> Result<()> {
        let base = ClusterMap::leader_epoch_base_of_copy(now_ms);
        self.change(ImportCommand::Change(topic, ImportChange::LeaderEpochBase(base))).await
    }

    /// Makes a partition refuse imports, and skips `skipped_offsets` offsets after its end.
    pub(crate) async fn finish(&self, group: GroupId, skipped_offsets: u64) -> Result<()> {
        self.import(group, ImportPartitionRequest { finish: true, skipped_offsets, ..Default::default() }).await
    }

    /// Makes the partitions of a topic refuse imports, so that no import can follow a client's write.
    pub(crate) async fn fence(&self, topic: &TopicState) -> Result<()> {
        each(groups(topic).map(|group| self.finish(group, 0))).await.map(drop)
    }

    /// Opens a fenced topic to clients. With `paused`, the same command pauses its schedules and push subscriptions.
    pub(crate) async fn open(&self, topic: &TopicState, paused: bool) -> Result<()> {
        let id = topic.id;
        let partitions = topic.partition_count();
        let command =
            if paused { ImportCommand::FinishPaused(id, partitions) } else { ImportCommand::Finish(id, partitions) };
        self.change(command).await
    }

    /// Reads the newest cluster map, or returns `earlier` if that fails. The map is only for a report on finished work,
    /// so its failure must not fail the restore or promotion.
    pub(crate) async fn map_for_report(&self, earlier: &Arc<ClusterMap>) -> Arc<ClusterMap> {
        self.map().await.map_or_else(|_| Arc::clone(earlier), |(map, _)| map)
    }

    pub(crate) async fn import(&self, group: GroupId, request: ImportPartitionRequest) -> Result<()> {
        self.archive.import_partition(ImportPartitionRequest { group_id: group.get(), ..request }).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_below_the_oldest_feature_level_is_refused_with_its_level_and_the_remedies() {
        assert!(check_level(OLDEST_LEVEL).is_ok());

        let refusal = check_level(5).expect_err("level 5 is too low").to_string();
        assert!(refusal.contains("has feature level 5") && refusal.contains("finish-upgrade"), "{refusal}");
    }
}
