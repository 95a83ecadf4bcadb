//! Serves the reads of other nodes.

use futures::stream::{self, BoxStream, StreamExt};
use quorate_consensus::RaftGroup;
use quorate_model::{GroupId, Offset};
use quorate_proto::internal as wire;
use quorate_proto::internal::fetch_response::Content;

use super::service::PeerService;
use crate::log::read::{self, Consistency, FetchOptions, Fetched, Start};
use crate::platform::error::ApiError;
use crate::platform::limits::READ_BYTES_MIN;

impl PeerService {
    /// This node's replica of the group, whether it leads or not.
    fn held(&self, group: u64, what: &str) -> Result<RaftGroup, ApiError> {
        self.cluster.accepting()?;
        let held = self.cluster.router.groups().get(GroupId::new(group));
        held.ok_or_else(|| ApiError::no_replica(what, self.cluster.node, &[]))
    }

    pub(super) async fn open_fetch(
        &self,
        request: wire::FetchRequest,
    ) -> Result<BoxStream<'static, Result<wire::FetchResponse, ApiError>>, ApiError> {
        let what = format!("topic {} partition {}", request.topic_id, request.partition);
        let (group, consistency) = if request.local {
            (self.held(request.group_id, &what)?, Consistency::Local)
        } else {
            (self.led(request.group_id)?, Consistency::Leader)
        };

        let reads = self.cluster.reads.of(self.cluster.caller_limits.of(&request.caller));
        let part_bytes = usize::try_from(request.part_bytes).ok().filter(|bytes| *bytes > 0);
        let options = FetchOptions {
            start: Start::from_wire(request.start),
            consistency,
            reads: if request.is_stream { reads.for_stream(part_bytes) } else { reads },
            stop_at_end: request.stop_at_end,
            uncommitted: request.uncommitted,
            tombstones: tombstone_check(&request),
            bytes_max: READ_BYTES_MIN,
            map: self.cluster.map.watch(),
            draining: self.cluster.draining.clone(),
        };
        let fetch = read::local(group, what, options).await?;

        // The first response says where the read starts.
        let start = Content::StartOffset(fetch.start.get());
        let compacted_offset = fetch.compacted.get();
        let first = stream::iter([Ok(wire::FetchResponse { content: Some(start), compacted_offset })]);

        let is_stream = request.is_stream;
        let responses = fetch.content.flat_map(move |fetched| {
            let announced = fetched.as_ref().ok().filter(|_| is_stream).and_then(read::bytes_to_announce);
            let announcement = announced.map(|bytes| Ok(Content::AnnouncedBytes(bytes as u64)));
            stream::iter(announcement.into_iter().chain([fetched.map(content)]))
        });
        let response = |content| wire::FetchResponse { content: Some(content), compacted_offset: 0 };
        Ok(first.chain(responses.map(move |content| content.map(response))).boxed())
    }
}

fn tombstone_check(request: &wire::FetchRequest) -> read::TombstoneCheck {
    match (request.seen_compacted_offset, request.reader_compacted_offset) {
        (Some(seen), _) => read::TombstoneCheck::Watch(Offset::new(seen)),
        (None, Some(seen)) => read::TombstoneCheck::ResumedReader(Offset::new(seen)),
        (None, None) if request.is_reader => read::TombstoneCheck::NewReader,
        (None, None) => read::TombstoneCheck::Off,
    }
}

fn content(fetched: Fetched) -> Content {
    match fetched {
        Fetched::End(end) => Content::EndOffset(end.get()),
        Fetched::Deleted(range, compacted, aborted) => {
            let base_offset = range.start.get();
            let end_offset = range.end.get();
            Content::Deleted(wire::FetchDeleted { base_offset, end_offset, compacted_offset: compacted.get(), aborted })
        }
        Fetched::Batch(stored) => {
            Content::Batch(wire::FetchBatch { base_offset: stored.base_offset.get(), batch: stored.batch })
        }
    }
}
