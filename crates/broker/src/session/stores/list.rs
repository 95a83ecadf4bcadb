//! `ListValues`: reads a partition's log at its leader, and keeps the records that the index has as the last of a key.

use futures::future::try_join_all;
use prost::Message as _;
use quorate_consensus::RaftGroup;
use quorate_model::batch::kafka::is_tombstone;
use quorate_model::partition::streams::StreamKey;
use quorate_model::{Executed, MessageId, Offset, PartitionId, Reason};
use quorate_proto::internal::FetchValuesRequest;
use quorate_proto::v1;
use tonic::Response;

use super::entry;
use crate::deadline::Deadline;
use crate::error::ApiError;
use crate::limits::{LIST_BYTES, READ_BYTES_MIN};
use crate::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: u32 = 1_000;

/// A page ends after so many records or bytes of the log, however few match.
const READ_RECORDS_MAX: usize = 50_000;
const READ_BYTES_MAX: usize = 16 << 20;
/// The most concurrent lookups in the index.
const LOOKUPS_AT_ONCE: usize = 64;
/// The most empty partitions that one call skips.
const PARTITIONS_PER_PAGE: u32 = 16;

impl Session {
    pub(in crate::session) async fn handle_list_values(
        &self,
        mut request: v1::ListValuesRequest,
        deadline: Deadline,
    ) -> Result<v1::ListValuesResponse, ApiError> {
        let mut skipped = 1..PARTITIONS_PER_PAGE;
        loop {
            let page = list_in_partition(self, request.clone(), Routing::Forward, deadline).await?;
            let starts_partition = MessageId::parse(&page.next_page_token).is_ok_and(|it| it.offset == Offset::ZERO);
            if !page.entries.is_empty() || !starts_partition || skipped.next().is_none() {
                return Ok(page);
            }
            request.page_token = page.next_page_token;
        }
    }
}

/// Reads a page of the partition that the request's token names. A token is the id of the next message.
pub(crate) async fn list_in_partition(
    session: &Session,
    request: v1::ListValuesRequest,
    routing: Routing,
    deadline: Deadline,
) -> Result<v1::ListValuesResponse, ApiError> {
    if request.page_size > PAGE_SIZE_MAX {
        let expected = format!("1 to {PAGE_SIZE_MAX}");
        return Err(ApiError::invalid(Reason::InvalidArgument, "page_size", &request.page_size, &expected));
    }
    let topic = session.store(&request.store).await?;
    let from = match request.page_token.as_str() {
        "" => Some(MessageId::new(PartitionId::new(topic.id, 0), Offset::ZERO)),
        token => MessageId::parse(token).ok().filter(|it| it.partition_id().topic == topic.id),
    };
    let expected = "the `next_page_token` of this store";
    let from =
        from.ok_or_else(|| ApiError::invalid(Reason::InvalidArgument, "page_token", &request.page_token, expected))?;
    let partition = Partition::of(&topic, from.partition_id().index)?;
    let ask = |leader| async {
        match leader {
            Leader::Local(group) => page(session, &group, &partition, from.offset, &request).await,
            Leader::Remote(leader, mut client) => {
                let page = client.fetch_values(FetchValuesRequest { request: Some(request.clone()) }).await;
                page.map(Response::into_inner).map_err(|status| ApiError::from_peer(leader.node, &status))
            }
        }
    };
    session.cluster.ask_leader(&partition, routing, deadline, Executed::No, ask).await
}

async fn page(
    session: &Session,
    group: &RaftGroup,
    partition: &Partition,
    mut next: Offset,
    request: &v1::ListValuesRequest,
) -> Result<v1::ListValuesResponse, ApiError> {
    let (_place, decoder, label) = (session.cluster.reads.enter()?, session.cluster.reads.decoder(), partition.label());
    let unreadable = |error| ApiError::from_read(error, &label);
    group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &label))?;
    let size = if request.page_size == 0 { PAGE_SIZE_DEFAULT } else { request.page_size as usize };
    let until = |entries, partition, offset| {
        Ok(v1::ListValuesResponse { entries, next_page_token: MessageId::new(partition, offset).to_string() })
    };
    let (mut entries, mut bytes, mut read) = (Vec::new(), 0, (0, 0));
    // The end isn't fixed: the successor of a replaced record must be read.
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
        // Progress is published a moment after the state machine has changed.
        tokio::task::yield_now().await;
        for stored in batches.into_iter().take_while(|stored| stored.end_offset() <= scope.offsets.end) {
            let (mut records, _memory) = decoder.records(&stored, partition.id).await?;
            read = (read.0 + records.len(), read.1 + records.iter().map(|(_, it)| it.data.len()).sum::<usize>());
            records.retain(|(offset, it)| {
                *offset >= next && it.ordering_key.starts_with(request.prefix.as_bytes()) && !is_tombstone(it)
            });
            for records in records.chunks(LOOKUPS_AT_ONCE) {
                let lookups = records.iter().map(|(_, it)| group.last_event(StreamKey::of(&it.ordering_key), &scope));
                let rows = try_join_all(lookups.collect::<Vec<_>>()).await.map_err(unreadable)?;
                for ((offset, record), row) in records.iter().zip(rows) {
                    if row.is_none_or(|last| last.offset != *offset) || group.is_deleted(*offset) {
                        continue;
                    }
                    let mut entry = entry(partition.id, *offset, record.clone());
                    // A copy, because a slice would keep its whole batch in memory.
                    entry.value = if request.keys_only { Default::default() } else { entry.value.to_vec().into() };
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
    match partition.id.index + 1 {
        index if index < partition.count => until(entries, PartitionId::new(partition.id.topic, index), Offset::ZERO),
        _ => Ok(v1::ListValuesResponse { entries, next_page_token: String::new() }),
    }
}
