//! `DeleteStream`: deletes the messages of a stream. The stream keeps its version.

use std::ops::Range;

use quorate_model::limits::DELETIONS_MAX;
use quorate_model::partition::TransactionRejected;
use quorate_model::partition::streams::ANY_VERSION;
use quorate_model::{Executed, Offset, Reason};
use quorate_proto::v1;

use super::{Stream, read};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// The most separate ranges of one stream that a call collects. They take 16 MB.
const RANGES_MAX: usize = 1_000_000;

unary_operations! {
    /// Deletes the events of a stream.
    delete_stream(DeleteStreamRequest) -> DeleteStreamResponse = handle_delete_stream;
}

impl Session {
    async fn handle_delete_stream(
        &self,
        request: v1::DeleteStreamRequest,
        deadline: Deadline,
    ) -> Result<v1::DeleteStreamResponse, ApiError> {
        let stream = Stream::find(self, &request.topic, &request.key).await?;
        let expected = match request.expected_version.as_str() {
            "" | ANY_VERSION => None,
            text => Some(stream.parse_version("expected_version", text, "a version, `none` or `any`")?),
        };
        self.check_no_store(&stream.partition)?;
        let (ranges, version) = self.find_events(&request, deadline).await?;
        let current = stream.parse_version("version", &version, "a version")?;
        if let Some(expected) = expected.filter(|expected| *expected != current) {
            return Err(
                TransactionRejected::VersionMismatch { partition: stream.partition.id, expected, current }.into()
            );
        }
        if !ranges.is_empty() {
            // The key isn't recorded, because it may be the personal data that is to be erased.
            self.audit("streams.delete", &request.topic, format!("up to version {version}"), deadline).await?;
        }
        let mut deleted = 0;
        for some in ranges.chunks(DELETIONS_MAX) {
            deleted += match self.delete_in(&stream.partition, some.to_vec(), deadline).await {
                Ok(count) => count,
                Err(error) if deleted == 0 => return Err(error),
                Err(error) => {
                    let note = format!("the first {deleted} events of the stream are deleted");
                    return Err(error.with_note(&note).executed(Executed::Maybe));
                }
            };
        }
        Ok(v1::DeleteStreamResponse { deleted, version })
    }

    /// Returns the offsets of a stream's events that aren't deleted, and its version.
    async fn find_events(
        &self,
        request: &v1::DeleteStreamRequest,
        deadline: Deadline,
    ) -> Result<(Vec<Range<Offset>>, String), ApiError> {
        let mut ranges = Vec::<Range<Offset>>::new();
        let mut after = String::new();
        loop {
            let topic = request.topic.clone();
            let key = request.key.clone();
            let page = v1::ReadStreamRequest { topic, key, after, last: false };
            let page = read(self, page, Routing::Forward, deadline).await?;
            for offset in page.events.iter().map(|event| Offset::new(event.offset)) {
                match ranges.last_mut().filter(|last| last.end == offset) {
                    Some(last) => last.end = offset.next(),
                    None => ranges.push(offset..offset.next()),
                }
            }
            if ranges.len() > RANGES_MAX {
                let text = format!("the stream's events form more than {RANGES_MAX} ranges, which is the limit");
                return Err(ApiError::new(Reason::TooManyDeleted, text).with("limit", &RANGES_MAX));
            }
            if !page.more {
                return Ok((ranges, page.version));
            }
            after = page.version;
        }
    }
}
