//! `ExportPartition`: reads a partition's offsets, positions or batches at its leader.
//!
//! The log ends at its stable offset unless the caller asks for more. Placeholders replace the records of aborted Kafka
//! transactions.
//!
//! The *positions* of a partition are the states of its subscriptions, which say what each has settled. A *copy* is a
//! backup or a mirror of the partition.

mod batches;

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::RaftGroup;
use quorate_model::limits::POSITIONS_BYTES_MAX;
use quorate_model::meta::cleanup::Cleanup;
use quorate_model::meta::kept_time::KEPT_MS_DEFAULT;
use quorate_model::partition::subscription::{Lane, LanePosition};
use quorate_model::{ClusterMap, Executed, Offset, PartitionMachine, Reason, RecordBatch, TopicId};
use quorate_proto::internal::FetchExportRequest;
use quorate_proto::v1::{ExportPartitionRequest, ExportPartitionResponse, ExportedBatch, ExportedRange, SourceMarks};

use super::partition_of;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::OUTGOING_CONFIRM_PAUSE;
use crate::routing::cluster::Leader;
use crate::routing::peers::Traffic;
use crate::routing::router::Routing;
use crate::session::Session;

/// How long an export waits for outbox entries and dead letters to be sent. Any that remain may be restored twice.
const SENDING_TIME: Duration = Duration::from_secs(2);

/// For how long a queue keeps messages for a backup or a mirror, after it has read the positions, a page of batches,
/// and the last page. The last hold is short, because a mirror asks again within a second.
const POSITIONS_HOLD: Duration = Duration::from_secs(600);
const PAGE_HOLD: Duration = Duration::from_secs(60);
const END_HOLD: Duration = Duration::from_secs(10);

pub(crate) async fn export(
    session: &Session,
    mut request: ExportPartitionRequest,
    routing: Routing,
    deadline: Deadline,
) -> Result<ExportPartitionResponse, ApiError> {
    if request.positions && request.from_offset.is_some() {
        return Err(ApiError::invalid(Reason::InvalidArgument, "positions", &true, "false together with from_offset"));
    }
    // Every backup and mirror reads positions, so this stops an old command before it makes an incomplete copy.
    if request.positions && !request.reads_schedule_details {
        let text = "reads_schedule_details: expected true with positions; this cluster needs the `quorate` command of \
                    0.5.0 or later for backups, restores and mirrors";
        return Err(ApiError::new(Reason::InvalidArgument, text).with("field", &"reads_schedule_details"));
    }

    let partition = partition_of(&session.cluster, request.group_id).await?;
    session.check_audit(&partition.topic)?;
    if let Some(connection) = session.connection.as_ref().filter(|_| request.copy_id == 0) {
        request.copy_id = session.cluster.node.get().rotate_right(16) ^ connection.number();
    }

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
    let page = session.cluster.ask_leader(&partition, routing, deadline, Executed::No, ask).await?;
    if routing == Routing::Forward {
        session.cluster.metrics.topic_exported(partition.topic.as_str(), super::count_messages(&page.batches));
    }
    Ok(page)
}

/// A response with the offsets and the counters of a partition. It has the ranges of open Kafka transactions only with
/// `lists_open`.
fn describe_log(machine: &PartitionMachine, lists_open: bool) -> ExportPartitionResponse {
    ExportPartitionResponse {
        log_start_offset: machine.log_start().get(),
        end_offset: machine.stable_offset().get(),
        uncommitted_end_offset: Some(machine.next_offset().get()).filter(|end| *end > machine.stable_offset().get()),
        released_ms: machine.lanes().released_ms(),
        finished: machine.is_imported(),
        append_offset: Some(machine.append_offset().get()).filter(|offset| *offset > machine.next_offset().get()),
        removed_before_offset: machine.removed_before().get(),
        open_transactions: if lists_open { open_transactions(machine) } else { Vec::new() },
        generation: machine.exported_generation(),
        deletions: machine.deleted().deletions(),
        erasure: machine.completed_erasure(),
        erasure_left_values: machine.rewrites().fulfilled.erasure_without_compaction
            >= machine.completed_erasure().max(1),
        tombstone_floor: machine.rewrites().tombstone_floor().get(),
        has_sent: Some(!machine.outgoing().is_unused()),
        replacement: super::replacement::status(machine),
        compacted_offset: machine.rewrites().compacted_offset().get(),
        freeing_rounds: machine.rewrites().freeing_rounds,
        source: Some(SourceMarks {
            compacted_offset: machine.rewrites().source.compacted_offset.get(),
            freeing_rounds: machine.rewrites().source.freeing_rounds,
        }),
        ..ExportPartitionResponse::default()
    }
}

fn open_transactions(machine: &PartitionMachine) -> Vec<ExportedRange> {
    let ranges = machine.kafka_transactions().open().flat_map(|(_, open)| &open.offsets);
    ranges.map(|it| ExportedRange { start_offset: it.start.get(), end_offset: it.end.get() }).collect()
}

/// Returns the end of the running or else the last compaction, and the end of the last compaction whose verification
/// has begun. A verification notices only the deletions from before its beginning.
fn compaction_ends(machine: &PartitionMachine) -> (u64, u64) {
    let rewrites = machine.rewrites();
    let running = rewrites.running.as_ref().filter(|it| it.purpose.compacts && !machine.is_being_replaced());
    let verified = running.filter(|it| it.cursor.max(machine.log_start()) >= it.end);
    [running, verified].map(|rewrite| rewrite.map_or(rewrites.compacted_offset(), |it| it.end).get()).into()
}

/// Whether a topic frees acknowledged messages sooner than a default topic does. A copy of such a topic takes another
/// cut after every rewrite, and never replaces its log, so it misses the deletions that an erasure has freed.
fn frees_soon(cleanup: Cleanup) -> bool {
    cleanup.is_queue || cleanup.acknowledged_ms.is_some_and(|kept_ms| kept_ms < KEPT_MS_DEFAULT)
}

/// An offset before which all subscriptions have settled every message. `None`: they have settled all.
fn first_unsettled(machine: &PartitionMachine, map: &ClusterMap) -> Option<Offset> {
    let id = machine.partition();
    let log_start = machine.log_start();
    // Messages with a priority or a delay are settled in another order than that of their offsets. With any of them,
    // only the log start is safe.
    let has_lanes = machine.lanes().end_offsets().values().any(|end| *end > log_start);
    let firsts = map.subscriptions_of(id.topic).iter().map(|it| match machine.subscriptions().get(it.id) {
        _ if has_lanes => log_start,
        Some(state) => {
            let start = LanePosition::at(state.start().max(log_start));
            state.lanes().get(&Lane::LOG).map_or(start, |settled| settled.first_unsettled(start)).offset
        }
        None => it.start_of(id.index).max(log_start),
    });
    firsts.min().filter(|first| *first < machine.next_offset())
}

/// The offset after a batch, a block or a gap.
fn end_of(exported: &ExportedBatch) -> u64 {
    let count = RecordBatch::trusted(exported.batch.clone()).map_or(0, |batch| batch.header().count);
    exported.base_offset + exported.gap_offsets.max(exported.block_offsets).max(count.into())
}

/// Serves one request at the leader of its partition.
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
        let _place = session.reads().enter()?;
        if request.from_offset.is_none_or(|from| from > self.group.progress().borrow().stable.get()) {
            self.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &self.label))?;
        }

        let lists_open = request.uncommitted && request.from_offset.is_none();
        let page = self.group.look(|machine| describe_log(machine, lists_open));
        let mut page = page.ok_or_else(ApiError::unexpected_reply)?;
        let map = session.cluster.map.current();
        let cleanup = map.partition(self.group.id()).map(|(id, _)| map.cleanup(id.topic)).unwrap_or_default();
        let status = &session.cluster.cleanup;
        let group = self.group.id();
        if request.holds_nothing {
            status.holds.release(group, request.copy_id);
        }
        page.is_queue = cleanup.is_queue;
        if map.partition(group).is_some_and(|(id, _)| map.rewrite_requests(id.topic, group).erasure == 0) {
            // The partition was created after the last erasure, so it has nothing that this erasure covers.
            page.erasure = map.erasure().number;
        }
        page.time_ms = session.cluster.env.wall_clock_ms();

        if request.positions {
            let unsettled = self.group.look(|it| first_unsettled(it, &map)).flatten();
            let mut needed = status.needed_offset(&self.group);
            if !frees_soon(cleanup) {
                // The task of such a topic rarely looks at the positions, so its offset may be far behind them.
                needed = needed.max(unsettled.unwrap_or(Offset::new(page.end_offset)));
            }
            self.hold(session, request, cleanup, needed, POSITIONS_HOLD);
            page.unsettled_offset = unsettled.map(Offset::get);
            page.positions = self.positions(session, deadline).await?;
            (page.compacting_offset, page.verified_offset) = self.group.look(compaction_ends).unwrap_or_default();
            let destinations = self.group.look(|it| it.transaction_destinations().map(TopicId::get).collect());
            page.transaction_topic_ids = destinations.unwrap_or_default();
            page.needed_offset = frees_soon(cleanup).then(|| needed.min(status.needed_offset(&self.group)).get());
        }
        if let Some(from) = request.from_offset {
            self.add_batches(&mut page, session, request, cleanup, from).await?;
        }
        Ok(page)
    }

    /// Adds the batches from the offset `from` on to a response, and updates the fields that a rewrite may have changed
    /// during the read.
    async fn add_batches(
        &self,
        page: &mut ExportPartitionResponse,
        session: &Session,
        request: ExportPartitionRequest,
        cleanup: Cleanup,
        from: u64,
    ) -> Result<(), ApiError> {
        self.hold(session, request, cleanup, Offset::new(from), PAGE_HOLD);
        let end = page.uncommitted_end_offset.filter(|_| request.uncommitted).unwrap_or(page.end_offset);
        page.batches = match self.batches(Offset::new(from.max(page.log_start_offset)), request).await {
            // Retention has just deleted the offset. The caller retries.
            Err(error) if error.reason() == Reason::OffsetOutOfRange && from <= end => Vec::new(),
            other => other?,
        };
        let next = page.batches.last().map_or(from, end_of);
        if next >= page.end_offset {
            self.hold(session, request, cleanup, Offset::new(next), END_HOLD);
        }

        // A rewrite may have finished during the read.
        page.compacted_offset = self.check_rewrites(Offset::new(from.max(page.log_start_offset)), request)?.get();
        let after = self.group.look(|machine| (machine.exported_generation(), machine.deleted().deletions()));
        (page.generation, page.deletions) = after.unwrap_or((page.generation, page.deletions));
        Ok(())
    }

    /// Keeps the messages from an offset on for the caller's copy, if the topic frees acknowledged messages.
    fn hold(&self, session: &Session, request: ExportPartitionRequest, cleanup: Cleanup, from: Offset, time: Duration) {
        if cleanup.acknowledged_ms.is_some() && !request.holds_nothing {
            session.cluster.cleanup.holds.hold(self.group.id(), request.copy_id, from, time);
        }
    }

    /// Refuses a caller whose copy would miss tombstones that a compaction has removed. Returns the compacted offset.
    fn check_rewrites(&self, from: Offset, request: ExportPartitionRequest) -> Result<Offset, ApiError> {
        let looked = self.group.look(|machine| {
            let rewrites = machine.rewrites();
            (rewrites.compacted_offset(), rewrites.tombstone_floor())
        });
        let (compacted, floor) = looked.unwrap_or_default();
        if from.max(Offset::new(request.seen_compacted_offset)) < floor {
            return Err(ApiError::compacted_past(&self.label, from, floor));
        }
        Ok(compacted)
    }

    /// Encodes the partition's positions and pending transactions. Waits briefly until its outbox entries and dead
    /// letters are sent.
    async fn positions(&self, session: &Session, deadline: Deadline) -> Result<Bytes, ApiError> {
        let until = deadline.within(SENDING_TIME.min(deadline.remaining() / 2));
        let map = session.cluster.map.current();
        let filter_of = |id| map.subscription_by_id(id).map(|info| map.filter_version(info));
        let positions = self.group.look(|machine| machine.positions_with(filter_of));
        let mut positions = positions.ok_or_else(ApiError::unexpected_reply)?;

        while self.group.look(|now| !now.is_importing() && positions.drop_sent(now)) == Some(true) && !until.expired() {
            tokio::time::sleep(OUTGOING_CONFIRM_PAUSE).await;
        }

        let encoded = positions.encode();
        if encoded.len() > POSITIONS_BYTES_MAX {
            let label = &self.label;
            let bytes = encoded.len();
            let text = format!(
                "{label} has {bytes} bytes of positions and pending transactions; an export's limit is {POSITIONS_BYTES_MAX}"
            );
            return Err(ApiError::new(Reason::BatchTooLarge, text).with("limit", &POSITIONS_BYTES_MAX));
        }
        Ok(encoded)
    }
}
