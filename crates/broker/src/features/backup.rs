//! `ArchiveService`: export and import of topics, for backups and mirrors.

mod authority;
mod commands;
pub(crate) mod export;
mod push_secrets;
mod record_backup;
mod replacement;

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::meta::catalog::ResourceChange;
use quorate_model::meta::details::Details;
use quorate_model::meta::encode_owners;
use quorate_model::meta::import::{ImportChange, ImportCommand};
use quorate_model::partition::block::Block;
use quorate_model::partition::import::ImportStep;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{
    AccessChange, AccessCommand, ClusterMap, CodecError, GroupId, MapSupplement, MetaCommand, PartitionCommand, Reason,
    RecordBatch, Reply, TopicId, TopicName,
};
use quorate_proto::v1;

use crate::log::append::append_reply;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::platform::settings::ENCRYPTED_COPIES_LEVEL;
use crate::routing::cluster::Cluster;
use crate::routing::router::{RouteError, Routing};
use crate::session::Session;
use crate::session::operations::unary_operations;

/// The highest id, without its flag bits, that an imported topic may keep. New topics get higher ids than all imported
/// ones, and must stay below the flag bits, which begin at 2^51. This limit leaves ids for 17 billion new topics.
const KEPT_TOPIC_ID_MAX: u64 = 1 << 50;

unary_operations! {
    /// Returns the cluster map for a backup or a mirror.
    export_metadata(ExportMetadataRequest) -> ExportMetadataResponse = handle_export_metadata;
    /// Returns a page of a partition for a backup or a mirror.
    export_partition(ExportPartitionRequest) -> ExportPartitionResponse = handle_export_partition;
    /// Begins, updates or ends the import of a topic.
    import_metadata(ImportMetadataRequest) -> ImportMetadataResponse = handle_import_metadata;
    /// Appends exported batches to a partition that is being imported.
    import_partition(ImportPartitionRequest) -> ImportPartitionResponse = handle_import_partition;
}

impl Session {
    async fn handle_export_metadata(
        &self,
        request: v1::ExportMetadataRequest,
        deadline: Deadline,
    ) -> Result<v1::ExportMetadataResponse, ApiError> {
        let time_ms = self.cluster.env.wall_clock_ms();
        let map = self.exportable_map(deadline).await?;
        let ca = if request.with_ca { Some(self.export_authority(&map, deadline).await?) } else { None };
        self.audit_export().await;
        let window = |(topic, ms): (&TopicId, &u64)| v1::ExportedWindow { topic_id: topic.get(), window_ms: *ms };
        let MapSupplement {
            deduplication_windows,
            mut delivery_controls,
            kafka_topics,
            subscription_settings,
            cleanup,
            level_5,
            later,
        } = map.supplement();

        let hidden_push_secrets = self.hide_push_secrets(&map, &mut delivery_controls);

        Ok(v1::ExportMetadataResponse {
            cluster_map: map.encode_for_export(request.with_access),
            hidden_push_secrets,
            time_ms,
            delivery_controls: Details::of(delivery_controls).export(),
            kafka_topics: kafka_topics.encode(),
            subscription_settings: quorate_model::meta::numbered::export(&subscription_settings),
            cleanup_settings: quorate_model::meta::cleanup::export(&cleanup),
            level_5_settings: level_5.encode(),
            later_settings: later.encode(),
            has_access: request.with_access,
            ca,
            owners: encode_owners(&map.owners_for_export()),
            requires_encryption: self.broker.storage.encryption_status().is_some()
                && map.writable_level() >= ENCRYPTED_COPIES_LEVEL,
            has_blob_store: Some(self.cluster.blobs.settings().is_ok()),
            deduplication_windows: deduplication_windows.iter().map(window).collect(),
        })
    }

    /// The newest map, once the cluster has an id.
    async fn exportable_map(&self, deadline: Deadline) -> Result<Arc<ClusterMap>, ApiError> {
        let soon = deadline.for_election();
        self.wait_for_cluster_id(soon).await;
        let map = self.cluster.newest_map(soon).await.ok_or_else(|| self.cluster.no_metadata_leader())?;
        if map.id.is_none() {
            return Err(self.cluster.no_metadata_leader());
        }
        Ok(map)
    }

    async fn handle_import_metadata(
        &self,
        request: v1::ImportMetadataRequest,
        deadline: Deadline,
    ) -> Result<v1::ImportMetadataResponse, ApiError> {
        let command = MetaCommand::decode(&request.command).map_err(|error| malformed("command", &error))?;
        if let MetaCommand::Access(AccessCommand {
            change: AccessChange::AnnounceAuthority { authority, key }, ..
        }) = &command
        {
            let ca_awaits_rotation = self.import_authority(authority, key, deadline).await?;
            return Ok(v1::ImportMetadataResponse { ca_awaits_rotation });
        }

        if let MetaCommand::Access(AccessCommand { change, .. }) = &command
            && is_restorable(change)
        {
            // The command may name another caller as its author. That name is ignored, and the change needs the
            // permissions of this request's caller.
            self.change_access(change.clone(), deadline).await?;
            return Ok(v1::ImportMetadataResponse::default());
        }

        let MetaCommand::Import(import) = command else {
            return Err(ApiError::new(Reason::InvalidArgument, "command: expected one about an import")
                .with("field", &"command"));
        };
        check_import(&import)?;

        let import = match *import {
            ImportCommand::Change(topic, ImportChange::Controls(name, controls)) => {
                let map = self.cluster.fresh_map(deadline).await;
                ImportCommand::Change(topic, self.keeping_push_secrets(&map, name, controls))
            }
            ImportCommand::Change(topic, ImportChange::Owners(name, mut owners)) => {
                let map = self.cluster.fresh_map(deadline).await;
                if let Some(subscription) = map.subscription(name.as_str()) {
                    map.drop_owners_that_stop_pulls(subscription, &mut owners);
                }
                ImportCommand::Change(topic, ImportChange::Owners(name, owners))
            }
            import => import,
        };

        self.change(&MetaCommand::Import(Box::new(import)), deadline).await?;
        Ok(v1::ImportMetadataResponse::default())
    }

    /// If a request would move the copy's log start beyond the end of its log, replaces that by a gap of offsets
    /// without messages, so that the copy keeps the messages that it has. This happens when the source is a queue, and
    /// has freed jobs before they were copied. The copy's subscriptions may still need its older jobs.
    async fn keep_log(&self, request: &mut v1::ImportPartitionRequest, deadline: Deadline) -> Result<(), ApiError> {
        let Some(start) = request.start_offset else { return Ok(()) };
        let offsets = v1::ExportPartitionRequest { group_id: request.group_id, ..Default::default() };
        let log = Box::pin(export::export(self, offsets, Routing::Forward, deadline)).await?;
        if log.log_start_offset < log.end_offset && log.end_offset < start {
            let base_offset = log.end_offset;
            let gap_offsets = start - log.end_offset;
            request.start_offset = None;
            request.batches.insert(0, v1::ExportedBatch { base_offset, gap_offsets, ..Default::default() });
        }
        Ok(())
    }

    /// Proposes all commands of the request at once. If one fails, the later commands don't continue the log at its
    /// end, and so change nothing.
    async fn handle_import_partition(
        &self,
        mut request: v1::ImportPartitionRequest,
        deadline: Deadline,
    ) -> Result<v1::ImportPartitionResponse, ApiError> {
        let cluster = &self.cluster;
        let partition = partition_of(&self.cluster, request.group_id).await?;
        let map = cluster.map.current();
        if !map.imports.get(&partition.id.topic).is_some_and(|import| request.finish || !import.is_finished) {
            return Err(ApiError::new(
                Reason::ImportRefused,
                format!("topic {} isn't being imported", partition.topic),
            ));
        }

        let _permit = self.reserve(prost::Message::encoded_len(&request))?;
        let is_synced = map.imports.get(&partition.id.topic).is_some_and(|import| import.synced_ms > 0);
        if is_synced && map.cleanup(partition.id.topic).is_queue && !is_planted(Bug::MirrorDropsCopy) {
            self.keep_log(&mut request, deadline).await?;
        }
        let commands = commands::of(request, partition.id, cluster.env.wall_clock_ms())?;
        let counts: Vec<u64> = commands.iter().map(count_imported).collect();

        let failed = |error| cluster.route_error(error, &partition, Routing::Forward);
        let applied = async {
            let mut pending = Vec::with_capacity(commands.len());
            for command in commands {
                pending.push(
                    cluster
                        .router
                        .submit(partition.target(), command.encode(), Routing::Forward, deadline)
                        .await
                        .map_err(failed)?,
                );
            }

            let mut refused = false;
            for (reply, count) in pending.into_iter().zip(counts) {
                match cluster.router.outcome(partition.group, reply).await.map_err(failed)? {
                    Reply::CleanedUp(is_accepted) => refused = !is_accepted,
                    Reply::Deleted(Ok(_)) => {}
                    reply => {
                        let count = if append_reply(reply)??.duplicate { 0 } else { count };
                        cluster.metrics.topic_imported(partition.topic.as_str(), count);
                    }
                }
            }
            Ok(v1::ImportPartitionResponse { refused })
        };
        deadline
            .limit(applied)
            .await
            .map_err(|_| failed(RouteError::Unknown("no reply before the deadline".to_owned())))?
    }
}

/// Refuses the commands that no restore or mirror sends, and that would damage the metadata. The state machine can't
/// refuse them, because it must apply old log entries as before.
fn check_import(import: &ImportCommand) -> Result<(), ApiError> {
    match import {
        ImportCommand::Begin { topic, id, keeps_id, .. } => {
            TopicName::parse(topic.name.as_str())?;
            if *keeps_id && id.unmarked() > KEPT_TOPIC_ID_MAX {
                let expected = format!("a topic id of at most {KEPT_TOPIC_ID_MAX}, without its flag bits");
                return Err(ApiError::invalid(Reason::ImportRefused, "command", id, &expected));
            }
            Ok(())
        }
        // Only the change of the catalog around a retirement raises the map's version. Without a new version, the nodes
        // would go on serving the topic under its old name.
        ImportCommand::Change(_, ImportChange::Resource(ResourceChange::RetireTopic(name))) => {
            let expected = "the deletion of a topic only as a part of a change of the catalog";
            Err(ApiError::invalid(Reason::InvalidArgument, "command", name.as_str(), expected))
        }
        _ => Ok(()),
    }
}

/// Counts the records that a command of an import appends.
fn count_imported(command: &PartitionCommand) -> u64 {
    match command {
        PartitionCommand::ImportBatch(imported) => count_records(&imported.batch),
        PartitionCommand::ImportStep(ImportStep::Block { block, .. }) => block.summary.count(),
        _ => 0,
    }
}

/// Counts the records in exported batches and blocks.
fn count_messages(batches: &[v1::ExportedBatch]) -> u64 {
    let in_block = |block| Block::decode(block).map_or(0, |block| block.summary.count());
    batches.iter().map(|it| if it.block.is_empty() { count_records(&it.batch) } else { in_block(&it.block) }).sum()
}

fn count_records(batch: &Bytes) -> u64 {
    RecordBatch::trusted(batch.clone()).map_or(0, |batch| batch.header().count.into())
}

/// Whether a restore makes this kind of change.
fn is_restorable(change: &AccessChange) -> bool {
    use AccessChange::{AddKey, Grant, SetMode, SetPassword, SetQuota};
    matches!(change, AddKey { .. } | SetPassword { .. } | Grant { .. } | SetQuota { .. } | SetMode(_))
}

fn malformed(field: &str, error: &CodecError) -> ApiError {
    ApiError::new(Reason::InvalidArgument, format!("{field}: {error}")).with("field", &field)
}

async fn partition_of(cluster: &Cluster, group: u64) -> Result<Partition, ApiError> {
    let found = cluster.find(|map| Some(map.partition(GroupId::new(group))?.0)).await?;
    let id = found.ok_or_else(|| {
        ApiError::new(Reason::TopicNotFound, format!("group_id: no topic has group {group}; it may have been deleted"))
    })?;
    cluster.partition(id.topic, id.index).await
}

impl Session {
    async fn handle_export_partition(
        &self,
        request: v1::ExportPartitionRequest,
        deadline: Deadline,
    ) -> Result<v1::ExportPartitionResponse, ApiError> {
        self.audit_export().await;
        export::export(self, request, Routing::Forward, deadline).await
    }

    pub(crate) async fn audit_export(&self) {
        self.audit_frequent("cluster.export", "", "backup or mirror".to_owned()).await;
    }
}
