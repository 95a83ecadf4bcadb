//! Resolves positions in a log to offsets.

use quorate_model::Offset;

use super::{Consistency, Fetch, FetchOptions, Start};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::READ_BYTES_MIN;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::router::Routing;

impl Cluster {
    /// Resolves a position to an offset within the current log, including its end. `field` names the position in
    /// errors.
    pub(crate) async fn offset_in(
        &self,
        partition: &Partition,
        start: Start,
        field: &str,
        deadline: Deadline,
    ) -> Result<Offset, ApiError> {
        self.offset_within(partition, start, field, false, deadline).await
    }

    /// Like [`Cluster::offset_in`]. With `uncommitted`, the log includes the records from the first open Kafka
    /// transaction on.
    pub(crate) async fn offset_within(
        &self,
        partition: &Partition,
        start: Start,
        field: &str,
        uncommitted: bool,
        deadline: Deadline,
    ) -> Result<Offset, ApiError> {
        let offset_of = |start| self.offset_of(partition, start, uncommitted, deadline);
        let Start::Offset(offset) = start else { return offset_of(start).await };
        let log_start = offset_of(Start::Earliest).await?;
        let end = offset_of(Start::Latest).await?;
        if (log_start..=end).contains(&offset) {
            return Ok(offset);
        }
        Err(ApiError::out_of_range(&partition.label(), offset, log_start, end)
            .with("field", &format!("{field}.offset"))
            .with("topic", &partition.topic)
            .with("partition", &partition.id.index))
    }

    /// Resolves a position by opening a fetch and reading only its start offset.
    async fn offset_of(
        &self,
        partition: &Partition,
        start: Start,
        uncommitted: bool,
        deadline: Deadline,
    ) -> Result<Offset, ApiError> {
        let options = FetchOptions { uncommitted, ..self.fetch_to_end(start) };
        Ok(self.fetch(partition, Routing::Forward, deadline, &options).await?.start)
    }

    /// Reads the leader's log up to its current end, also beyond the stable offset.
    pub(crate) async fn fetch_uncommitted(
        &self,
        partition: &Partition,
        start: Start,
        deadline: Deadline,
    ) -> Result<Fetch, ApiError> {
        let options = FetchOptions { uncommitted: true, ..self.fetch_to_end(start) };
        self.fetch(partition, Routing::Forward, deadline, &options).await
    }

    /// Options for reading the leader's log up to its current end, in small reads.
    pub(crate) fn fetch_to_end(&self, start: Start) -> FetchOptions {
        FetchOptions {
            start,
            consistency: Consistency::Leader,
            stop_at_end: true,
            uncommitted: false,
            tombstones: super::TombstoneCheck::Off,
            bytes_max: READ_BYTES_MIN,
            reads: self.reads.clone(),
            map: self.map.watch(),
            draining: self.draining.clone(),
        }
    }
}
