//! The calls of `ArchiveService` for the committed offsets of consumer groups.

use quorate_model::coordinator::{GroupCommand, NewOffset, OFFSET_METADATA_BYTES_MAX};
use quorate_model::limits::IMPORT_OFFSETS_MAX;
use quorate_model::{PartitionId, Reason, TopicId};
use quorate_proto::internal::query_groups_request::Query;
use quorate_proto::v1;

use super::check_name;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Returns a page of the committed offsets of consumer groups, for a backup or a mirror.
    export_group_offsets(ExportGroupOffsetsRequest) -> ExportGroupOffsetsResponse = handle_export_group_offsets;
    /// Sets a consumer group's offsets in topics that are being imported.
    import_group_offsets(ImportGroupOffsetsRequest) -> ImportGroupOffsetsResponse = handle_import_group_offsets;
}

impl Session {
    async fn handle_export_group_offsets(
        &self,
        request: v1::ExportGroupOffsetsRequest,
        deadline: Deadline,
    ) -> Result<v1::ExportGroupOffsetsResponse, ApiError> {
        self.audit_frequent("cluster.export", "", "backup or mirror".to_owned()).await;
        let partitions = self.group_partitions().await?;
        let coordinators = u32::try_from(partitions.len()).unwrap_or(u32::MAX);
        let Some(index) = request.coordinator else {
            return Ok(v1::ExportGroupOffsetsResponse { coordinators, ..Default::default() });
        };
        let partition = partitions.get(index as usize).ok_or_else(|| {
            ApiError::invalid(Reason::InvalidArgument, "coordinator", &index, &format!("less than {coordinators}"))
        })?;
        let page = self.query_groups(partition, Query::Export(request), deadline).await?;
        Ok(v1::ExportGroupOffsetsResponse { coordinators, groups: page.offsets, more: page.more })
    }

    /// Unlike an operator's change of offsets, an import also works while the group has members, because they may
    /// consume other topics.
    async fn handle_import_group_offsets(
        &self,
        request: v1::ImportGroupOffsetsRequest,
        deadline: Deadline,
    ) -> Result<v1::ImportGroupOffsetsResponse, ApiError> {
        let v1::ImportGroupOffsetsRequest { group, offsets, removed } = request;
        check_name("group", &group)?;

        let too_large = |field, value: usize, limit: usize| {
            Err(ApiError::invalid(Reason::InvalidArgument, field, &value, &format!("a length of at most {limit}")))
        };
        if offsets.len() + removed.len() > IMPORT_OFFSETS_MAX {
            return too_large("offsets", offsets.len() + removed.len(), IMPORT_OFFSETS_MAX);
        }
        if let Some(it) = offsets.iter().find(|it| it.metadata.len() > OFFSET_METADATA_BYTES_MAX) {
            return too_large("offsets.metadata", it.metadata.len(), OFFSET_METADATA_BYTES_MAX);
        }

        // The newest map is needed, because a mirror must not move a group after the topic's promotion, which this node
        // may not have applied yet.
        let map = self.cluster.newest_map(deadline).await.ok_or_else(|| self.cluster.no_metadata_leader())?;
        let partition = |it: &v1::ExportedOffset| PartitionId::new(TopicId::new(it.topic_id), it.partition);
        for PartitionId { topic, index } in offsets.iter().chain(&removed).map(partition) {
            if !map.is_importing(topic) || map.topic_by_id(topic).is_none_or(|it| index >= it.partition_count()) {
                let text = format!("partition {index} of the topic with id {topic} isn't being imported");
                return Err(ApiError::new(Reason::ImportRefused, text));
            }
        }

        let offsets = offsets.into_iter().map(|it| NewOffset {
            partition: partition(&it),
            offset: it.offset,
            leader_epoch: -1,
            metadata: it.metadata,
        });
        let offsets = offsets.collect();
        let removed = removed.iter().map(partition).collect();
        self.change_group(&group, GroupCommand::Import { group: group.clone(), offsets, removed }, deadline).await?;
        Ok(v1::ImportGroupOffsetsResponse {})
    }
}
