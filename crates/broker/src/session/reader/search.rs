//! Reads a partition through a filter.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_filter::Filter;
use quorate_model::Offset;
use quorate_proto::v1;
use quorate_proto::v1::read_response::{Content, LookedThrough};
use quorate_storage::StoredBatch;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::{Reads, deleted, end_of, messages, response};
use crate::log::read::filtering::PacedFilter as _;
use crate::log::read::{Fetch, Fetched};
use crate::platform::error::ApiError;
use crate::platform::limits::READ_PROGRESS_PAUSE;
use crate::platform::partition::Partition;
use crate::routing::read_budget::Decoder;

/// Sends matching messages to the reader, and reports its position periodically while nothing matches. Without these
/// reports, a reader that reconnects would rescan the log, or find that retention has deleted its position.
pub(super) struct Search {
    partition: Partition,
    fetch: Fetch,
    filter: Arc<Filter>,
    decoder: Decoder,
    /// The reservation of memory for the decoded batch from which the responses in `found` were made.
    memory: Option<OwnedSemaphorePermit>,
    /// Responses that haven't been sent yet.
    found: VecDeque<v1::ReadResponse>,
    /// The failure of the filter that ends the read, once the messages before it are sent.
    failure: Option<ApiError>,
    /// The resume offset, if it hasn't been reported to the reader yet.
    unreported: Option<Offset>,
    progress: Interval,
    /// The last compacted offset that was reported.
    compacted: Offset,
}

impl Search {
    pub(super) fn new(partition: Partition, fetch: Fetch, filter: Arc<Filter>, decoder: Decoder) -> Self {
        let mut progress = interval(READ_PROGRESS_PAUSE);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let found = VecDeque::new();
        let compacted = Offset::ZERO;
        Self {
            partition,
            fetch,
            filter,
            decoder,
            memory: None,
            found,
            failure: None,
            unreported: None,
            progress,
            compacted,
        }
    }

    pub(super) fn responses(self) -> Reads {
        let responses = stream::try_unfold(self, |mut search| async move {
            let response = search.next().await?;
            Ok(response.map(|response| (response, search)))
        });
        responses.boxed()
    }

    async fn next(&mut self) -> Result<Option<v1::ReadResponse>, ApiError> {
        let partition = self.partition.id.index;
        loop {
            if let Some(found) = self.found.pop_front() {
                return Ok(Some(found));
            }

            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }

            self.memory = None;
            let fetched = tokio::select! {
                biased;
                _ = self.progress.tick(), if self.unreported.is_some() => {
                    let next_offset = self.unreported.take().unwrap_or_default().get();
                    return Ok(Some(response(Content::LookedThrough(LookedThrough { partition, next_offset }))));
                }
                fetched = self.fetch.content.try_next() => fetched?,
            };

            match fetched {
                None => return Ok(None),
                Some(Fetched::End(end)) => return Ok(Some(end_of(partition, end))),
                Some(Fetched::Deleted(range, compacted, aborted)) => {
                    // A reader that stops at an end offset of its own must move that end after a compaction, because
                    // the newer value of a removed record may lie beyond it. So each compaction is reported once.
                    if compacted > self.compacted {
                        let before = LookedThrough { partition, next_offset: range.start.get() };
                        self.found.extend([
                            response(Content::LookedThrough(before)),
                            deleted(partition, &range, compacted, aborted),
                        ]);
                        self.compacted = compacted;
                    }
                    self.unreported = Some(range.end);
                }
                Some(Fetched::Batch(stored)) => self.look_through(&stored).await?,
            }
        }
    }

    async fn look_through(&mut self, stored: &StoredBatch) -> Result<(), ApiError> {
        let mut found = Vec::new();
        let (records, memory) = self.decoder.records(stored, self.partition.id).await?;
        for (offset, record) in records.into_iter().filter(|(offset, _)| *offset >= self.fetch.start) {
            match self.filter.verdict(&self.partition, offset, &record).await.for_reader(&self.partition, offset) {
                Ok(true) => found.push((offset, record)),
                Ok(false) => {}
                Err(failure) => {
                    self.failure = Some(failure);
                    break;
                }
            }
        }
        self.memory = memory;
        self.found = messages(&self.partition, found).into();
        self.unreported = Some(stored.end_offset());
        Ok(())
    }
}
