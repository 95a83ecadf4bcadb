//! `ExportPartition`: reads a partition's offsets, positions or batches at its leader.

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::RaftGroup;
use quorate_model::limits::{IMPORT_BATCHES_MAX, IMPORT_BYTES, POSITIONS_BYTES_MAX};
use quorate_model::partition::subscription::{Lane, LanePosition};
use quorate_model::{Executed, Offset, PartitionMachine, Reason, RecordBatch};
use quorate_proto::internal::FetchExportRequest;
use quorate_proto::v1::{ExportPartitionRequest, ExportPartitionResponse, ExportedBatch};
use quorate_storage::StoredBatch;

use super::partition_of;
use crate::deadline::Deadline;
use crate::error::ApiError;
use crate::limits::OUTGOING_CONFIRM_PAUSE;
use crate::routing::cluster::Leader;
use crate::routing::peers::Traffic;
use crate::routing::router::Routing;
use crate::session::Session;

/// How long an export waits for outbox entries and dead letters to be sent. Any that remain may be restored twice.
const SENDING_TIME: Duration = Duration::from_secs(2);

/// Bytes read in one step. A page of small batches is full long before [`IMPORT_BYTES`].
const STEP_BYTES: u64 = 64 << 10;

pub(crate) async fn export(
    session: &Session,
    request: ExportPartitionRequest,
    routing: Routing,
    deadline: Deadline,
) -> Result<ExportPartitionResponse, ApiError> {
    if request.positions && request.from_offset.is_some() {
        return Err(ApiError::invalid(Reason::InvalidArgument, "positions", &true, "false together with from_offset"));
    }
    let partition = partition_of(&session.cluster, request.group_id).await?;
    session.check_audit(&partition.topic)?;
    let ask = |leader| async {
        match leader {
            Leader::Local(group) => Exporter { group, label: partition.label() }.run(session, request, deadline).await,
            Leader::Remote(leader, client) => {
                let mut client = session.cluster.peers.client(leader.node, Traffic::Records).unwrap_or(client);
                let page = client.fetch_export(FetchExportRequest { request: Some(request) }).await;
                page.map(tonic::Response::into_inner).map_err(|status| ApiError::from_peer(leader.node, &status))
            }
        }
    };
    session.cluster.ask_leader(&partition, routing, deadline, Executed::No, ask).await
}

struct Exporter {
    group: RaftGroup,
    label: String,
}

impl Exporter {
    async fn run(
        self,
        session: &Session,
        request: ExportPartitionRequest,
        deadline: Deadline,
    ) -> Result<ExportPartitionResponse, ApiError> {
        let _place = session.cluster.reads.enter()?;
        if request.from_offset.is_none_or(|from| from > self.group.progress().borrow().end.get()) {
            self.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &self.label))?;
        }
        let page = self.group.look(|machine| ExportPartitionResponse {
            log_start_offset: machine.log_start().get(),
            end_offset: machine.next_offset().get(),
            released_ms: machine.lanes().released_ms(),
            finished: machine.is_imported(),
            ..ExportPartitionResponse::default()
        });
        let mut page = page.ok_or_else(ApiError::unexpected_reply)?;
        page.time_ms = session.cluster.env.wall_clock_ms();
        if request.positions {
            page.positions = self.positions(deadline.within(SENDING_TIME.min(deadline.remaining() / 2))).await?;
        }
        if let Some(from) = request.from_offset {
            page.batches = match self.batches(Offset::new(from.max(page.log_start_offset)), request.released_ms).await {
                // Retention has just deleted the offset. The caller retries.
                Err(error) if error.reason() == Reason::OffsetOutOfRange && from <= page.end_offset => Vec::new(),
                other => other?,
            };
        }
        Ok(page)
    }

    async fn positions(&self, until: Deadline) -> Result<Bytes, ApiError> {
        let mut positions = self.group.look(PartitionMachine::positions).ok_or_else(ApiError::unexpected_reply)?;
        while self.group.look(|now| !now.is_importing() && positions.drop_sent(now)) == Some(true) && !until.expired() {
            tokio::time::sleep(OUTGOING_CONFIRM_PAUSE).await;
        }
        let encoded = positions.encode();
        if encoded.len() > POSITIONS_BYTES_MAX {
            let (label, bytes) = (&self.label, encoded.len());
            let text = format!(
                "{label} has {bytes} bytes of positions and pending transactions; an export's limit is {POSITIONS_BYTES_MAX}"
            );
            return Err(ApiError::new(Reason::BatchTooLarge, text).with("limit", &POSITIONS_BYTES_MAX));
        }
        Ok(encoded)
    }

    async fn batches(&self, mut from: Offset, mut released_ms: u64) -> Result<Vec<ExportedBatch>, ApiError> {
        let (mut batches, mut bytes) = (Vec::new(), 0);
        loop {
            let step =
                self.group.read(from, STEP_BYTES).await.map_err(|error| ApiError::from_read(error, &self.label))?;
            let Some(last) = step.last() else { return Ok(batches) };
            from = last.end_offset();
            for stored in step {
                released_ms = self.released_before(&stored, released_ms).await?;
                let StoredBatch { base_offset, batch, appended_ms, .. } = stored;
                bytes += batch.len();
                let (base_offset, (batch, publishers)) = (base_offset.get(), RecordBatch::split_stored(batch));
                batches.push(ExportedBatch { base_offset, appended_ms, released_ms, batch, publishers });
                if bytes >= IMPORT_BYTES || batches.len() == IMPORT_BATCHES_MAX {
                    return Ok(batches);
                }
            }
        }
    }

    /// Finds a release time that gives the batch's delayed messages the same lane positions after an import. It is
    /// derived from the position of the earliest one.
    async fn released_before(&self, stored: &StoredBatch, at_least_ms: u64) -> Result<u64, ApiError> {
        let batch = RecordBatch::trusted(stored.batch.clone())?;
        let records = if batch.header().flags.lanes { batch.records()? } else { Vec::new() };
        let delayed = (stored.base_offset.get()..).zip(&records).filter_map(|(offset, record)| {
            Some((record.options.deliver_at_ms, Offset::new(offset), Lane::of(record).filter(|lane| lane.delayed)?))
        });
        let Some((asked_ms, offset, lane)) = delayed.min() else { return Ok(at_least_ms) };
        let from = LanePosition { due_ms: asked_ms.max(at_least_ms.saturating_add(1)), offset };
        let found = self.group.find_place(lane, from).await.map_err(|error| ApiError::from_read(error, &self.label))?;
        match (found, self.group.look(PartitionMachine::log_start).unwrap_or_default()) {
            (Some(place), _) => Ok(if place.due_ms > asked_ms { place.due_ms - 1 } else { at_least_ms }),
            (None, start) if offset < start => Err(ApiError::out_of_range(&self.label, offset, start, start)),
            (None, _) => Err(ApiError::invalid(
                Reason::InvalidArgument,
                "released_ms",
                &at_least_ms,
                "that of the batch before, or less",
            )),
        }
    }
}
