//! `DeleteStream`: deletes the events of a stream, and its snapshots. The stream keeps its version.

use std::ops::Range;

use quorate_model::limits::DELETIONS_MAX;
use quorate_model::partition::TransactionRejected;
use quorate_model::partition::streams::ANY_VERSION;
use quorate_model::{Executed, Offset, Reason, TopicName};
use quorate_proto::v1;

use super::{Stream, read};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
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
        let (ranges, version) = self.find_events(&request.topic, &request.key, deadline).await?;
        let current = stream.parse_version("version", &version, "a version")?;
        if let Some(expected) = expected.filter(|expected| *expected != current) {
            return Err(
                TransactionRejected::VersionMismatch { partition: stream.partition.id, expected, current }.into()
            );
        }
        // The snapshots go first, because a snapshot that outlived its events would bring the state back.
        self.delete_snapshots(&request.topic, &request.key, deadline).await?;
        if !ranges.is_empty() {
            // The key isn't recorded, because it may be the personal data that is to be erased.
            self.audit("streams.delete", &request.topic, format!("up to version {version}"), deadline).await?;
        }
        let deleted = self.delete_events(&stream.partition, &ranges, deadline).await?;
        Ok(v1::DeleteStreamResponse { deleted, version })
    }

    /// Deletes the stream with the same key in `TOPIC.snapshots`, where the SDKs store snapshots. They are derived from
    /// the events, so the permission for the events' topic is enough.
    async fn delete_snapshots(&self, topic: &str, key: &str, deadline: Deadline) -> Result<(), ApiError> {
        let name = format!("{topic}.snapshots");
        if TopicName::parse(&name).is_err() {
            return Ok(());
        }
        let snapshots = match Stream::find(self, &name, key).await {
            Err(error) if matches!(error.reason(), Reason::TopicNotFound | Reason::TopicNotKeyed) => return Ok(()),
            found => found?,
        };
        if self.cluster.map.current().is_store(snapshots.partition.id.topic) {
            return Ok(());
        }
        let ranges = self.find_events(&name, key, deadline).await?.0;
        if !ranges.is_empty() {
            self.audit("streams.delete", &name, format!("with a stream of {topic}"), deadline).await?;
        }
        self.delete_events(&snapshots.partition, &ranges, deadline).await.map(drop)
    }

    /// Returns the number of deleted events.
    async fn delete_events(
        &self,
        partition: &Partition,
        ranges: &[Range<Offset>],
        deadline: Deadline,
    ) -> Result<u64, ApiError> {
        let mut deleted = 0;
        for some in ranges.chunks(DELETIONS_MAX) {
            deleted += match self.delete_in(partition, some.to_vec(), deadline).await {
                Ok(count) => count,
                Err(error) if deleted == 0 => return Err(error),
                Err(error) => {
                    let note = format!("the first {deleted} events of the stream are deleted");
                    return Err(error.with_note(&note).executed(Executed::Maybe));
                }
            };
        }
        Ok(deleted)
    }

    /// Returns the offsets of a stream's events that aren't deleted, and its version.
    async fn find_events(
        &self,
        topic: &str,
        key: &str,
        deadline: Deadline,
    ) -> Result<(Vec<Range<Offset>>, String), ApiError> {
        let mut ranges = Vec::<Range<Offset>>::new();
        let mut after = String::new();
        loop {
            let page = v1::ReadStreamRequest { topic: topic.to_owned(), key: key.to_owned(), after, last: false };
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
