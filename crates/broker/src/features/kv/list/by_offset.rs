//! Lists a partition in the order of revisions: reads its log, and keeps the records that are the last of their key.
//!
//! A key that is put during the list is listed again.

use futures::future::try_join_all;
use prost::Message as _;
use quorate_consensus::RaftGroup;
use quorate_model::batch::kafka::is_tombstone;
use quorate_model::partition::streams::StreamKey;
use quorate_model::{MessageId, Offset, Record};
use quorate_proto::v1;

use super::{last_page_of, listed, page_size};
use crate::platform::error::ApiError;
use crate::platform::limits::{LIST_BYTES, READ_BYTES_MIN};
use crate::platform::partition::Partition;
use crate::session::Session;

/// A page ends after it has read this many records or bytes of the log, even if few of them are listed.
const READ_RECORDS_MAX: usize = 50_000;
const READ_BYTES_MAX: usize = 16 << 20;
/// The most concurrent lookups in the index.
const LOOKUPS_AT_ONCE: usize = 64;

pub(super) async fn page(
    session: &Session,
    group: &RaftGroup,
    partition: &Partition,
    mut next: Offset,
    request: &v1::ListValuesRequest,
) -> Result<v1::ListValuesResponse, ApiError> {
    let decoder = session.cluster.reads.decoder();
    let label = partition.label();
    let unreadable = |error| ApiError::from_read(error, &label);
    let size = page_size(request);
    let until = |entries, partition, offset| {
        Ok(v1::ListValuesResponse { entries, next_page_token: MessageId::new(partition, offset).to_string() })
    };

    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut read = (0, 0);
    // The end of the log is looked up again in each round. A record is skipped if its key has a newer one, so the list
    // must also reach records that were appended after it began.
    loop {
        let scope = group.index_scope();
        next = group.first_kept(next.max(scope.offsets.start));
        if next >= scope.offsets.end {
            break;
        }
        if read.0 >= READ_RECORDS_MAX || read.1 >= READ_BYTES_MAX {
            return until(entries, partition.id, next);
        }

        let batches = group.read_uncommitted(next, READ_BYTES_MIN).await.map_err(unreadable)?;
        // The Raft group publishes its progress a moment after its state machine has changed, so the read may have
        // returned nothing. Yielding lets that task run before the next round.
        tokio::task::yield_now().await;
        for stored in batches.into_iter().take_while(|stored| stored.end_offset() <= scope.offsets.end) {
            let (mut records, _memory) = decoder.records(&stored, partition.id).await?;
            read = (read.0 + records.len(), read.1 + records.iter().map(|(_, it)| it.data.len()).sum::<usize>());
            records.retain(|(offset, it)| *offset >= next && is_value_with_prefix(it, &request.prefix));

            for records in records.chunks(LOOKUPS_AT_ONCE) {
                let lookups = records.iter().map(|(_, it)| group.last_event(StreamKey::of(&it.ordering_key), &scope));
                let rows = try_join_all(lookups.collect::<Vec<_>>()).await.map_err(unreadable)?;
                for ((offset, record), row) in records.iter().zip(rows) {
                    if row.is_none_or(|last| last.offset != *offset) || group.is_deleted(*offset) {
                        continue;
                    }
                    let entry = listed(request, partition.id, *offset, record.clone());
                    bytes += entry.encoded_len();
                    if entries.len() == size || (bytes > LIST_BYTES && !entries.is_empty()) {
                        return until(entries, partition.id, *offset);
                    }
                    entries.push(entry);
                }
            }

            next = stored.end_offset();
            if read.0 >= READ_RECORDS_MAX || read.1 >= READ_BYTES_MAX {
                break;
            }
        }
    }
    Ok(last_page_of(partition, entries))
}

/// Whether the record sets a key that begins with `prefix`. A tombstone deletes its key, so it is never listed.
fn is_value_with_prefix(record: &Record, prefix: &str) -> bool {
    record.ordering_key.starts_with(prefix.as_bytes()) && !is_tombstone(record)
}
