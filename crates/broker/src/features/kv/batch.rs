//! `BatchValues`: runs several independent gets, puts and deletes with one call, and streams their results.

use futures::{StreamExt as _, TryFutureExt as _};
use prost::Message as _;
use quorate_consensus::Overload;
use quorate_model::limits::BATCHED_REQUESTS_MAX;
use quorate_proto::v1;
use quorate_proto::v1::value_operation::Request;
use quorate_proto::v1::value_result::Outcome;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::read_budget::Ahead;
use crate::session::batch::{SMALL_RESULT_BYTES, Unread, responses};
use crate::session::operations::streaming_operations;
use crate::session::{Responses, Session};

streaming_operations! {
    /// Runs independent gets, puts and deletes, and returns each result when it is known.
    batch_values(BatchValuesRequest) -> BatchValuesResponse = handle_batch_values;
}

impl Session {
    async fn handle_batch_values(
        &self,
        v1::BatchValuesRequest { operations }: v1::BatchValuesRequest,
        _: Deadline,
    ) -> Result<Responses<v1::BatchValuesResponse>, ApiError> {
        let running = self.begin_batch("operations", operations, BATCHED_REQUESTS_MAX, Self::run_on_value)?;
        Ok(responses(running).map(|results| Ok(v1::BatchValuesResponse { results })).boxed())
    }

    async fn run_on_value(self, index: u32, operation: v1::ValueOperation) -> Unread<v1::ValueResult, Ahead> {
        let mut memory = None;
        let outcome = match operation.request {
            Some(Request::Get(request)) => {
                let get = async {
                    let response = self.get_value(request).await?;
                    memory = self.reserve_value(response.encoded_len())?;
                    Ok(Outcome::Get(response))
                };
                self.as_call("GetValue", get).await
            }
            Some(Request::Put(request)) => self.as_call("PutValue", self.put_value(request).map_ok(Outcome::Put)).await,
            Some(Request::Delete(request)) => {
                self.as_call("DeleteValue", self.delete_value(request).map_ok(Outcome::Delete)).await
            }
            None => Err(ApiError::missing("request")),
        };
        let outcome = outcome.unwrap_or_else(|error| Outcome::Error(error.into_publish_error()));
        Unread { result: v1::ValueResult { index, outcome: Some(outcome) }, _memory: memory }
    }

    /// Reserves the memory of a value until the client reads it, unless it is small.
    fn reserve_value(&self, bytes: usize) -> Result<Option<Ahead>, ApiError> {
        if bytes <= SMALL_RESULT_BYTES {
            return Ok(None);
        }
        let reads = self.reads();
        let mut ahead = reads.ahead(0);
        if !ahead.reserve(bytes) {
            return Err(Overload::new("limits.read_ahead_bytes", reads.bytes_limit).into());
        }
        Ok(Some(ahead))
    }
}
