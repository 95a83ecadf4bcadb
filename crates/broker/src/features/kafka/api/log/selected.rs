//! Reads the records of deliveries from the log again, in Kafka's format. The record in a delivery lacks the details
//! that only that format has, such as repeated headers.

use bytes::Bytes;
use quorate_consensus::RaftGroup;
use quorate_model::Offset;

use super::Isolation;
use super::batches::LogView;
use crate::delivery::dispatch::{Delivery, content_bytes};
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::platform::yielding::pace_decompression;

/// The records of some deliveries.
#[derive(Default)]
pub(in crate::features::kafka::api) struct Selected {
    /// Whole batches, in chunks that follow each other.
    pub(in crate::features::kafka::api) chunks: Vec<Bytes>,
    /// The offsets of the records in `chunks`. Records that were deleted since their delivery are missing.
    pub(in crate::features::kafka::api) offsets: Vec<Offset>,
}

/// Reads exactly the records of `deliveries`, which must be sorted by offset. The other records of their batches are
/// left out, because they may be delayed, or not match the subscription's filter.
pub(in crate::features::kafka::api) async fn read(
    group: &RaftGroup,
    partition: &Partition,
    mut deliveries: &[Delivery],
) -> Result<Selected, ApiError> {
    let view = LogView { group, isolation: Isolation::Committed, takes_zstd: true };
    let offset = |delivery: &Delivery| delivery.ack_id.position.offset();
    let mut selected = Selected::default();
    while let Some(run) = deliveries.chunk_by(|one, next| offset(one).next() == offset(next)).next() {
        let wanted = view.first_kept(offset(&run[0]))..offset(&run[run.len() - 1]).next();
        let bytes = run.iter().map(|delivery| content_bytes(&delivery.record) + 1).sum();
        let batches =
            if wanted.is_empty() { Vec::new() } else { view.read_once(wanted, bytes, || partition.label()).await? };
        let before = deliveries.len();
        for mut batch in batches {
            let (inside, rest) = deliveries.split_at(deliveries.partition_point(|it| offset(it) < batch.offsets.end));
            deliveries = rest;
            let offsets = batch.select(inside.iter().map(offset));
            if !offsets.is_empty() {
                if batch.is_converted() {
                    pace_decompression(batch.batch.header()).await;
                }
                batch.put(&mut selected.chunks, partition.id)?;
                selected.offsets.extend(offsets);
            }
        }
        if deliveries.len() == before {
            deliveries = &deliveries[run.len()..];
        }
    }
    Ok(selected)
}
