//! Reads the records of deliveries in Kafka's format. A delivery's own copy lacks what only that format has, such as
//! repeated headers.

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
    /// The offsets of their records. It lacks those that were deleted since their delivery.
    pub(in crate::features::kafka::api) offsets: Vec<Offset>,
}

/// Reads the records of deliveries that are sorted by offset, and no others: those may be delayed or filtered.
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
