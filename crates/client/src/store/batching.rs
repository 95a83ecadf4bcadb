//! Concurrent gets, puts and deletes share a `BatchValues` call.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use quorate_proto::v1 as pb;
use quorate_proto::v1::key_value_service_client::KeyValueServiceClient;
use quorate_proto::v1::value_operation::Request;
use quorate_proto::v1::value_result::Outcome;
use quorate_types::limits::BATCHED_REQUESTS_MAX;
use tonic::Status;

use crate::batching::{Batched, Outcomes};
use crate::call::{TimedChannel, answer_of};
use crate::error::{Cause, ClientError};

impl Batched for pb::ValueOperation {
    /// Never [`Outcome::Error`].
    type Response = Outcome;
    const RPC: &'static str = "BatchValues";
    const BATCH_MAX: usize = BATCHED_REQUESTS_MAX;
    const GRACE: Duration = Duration::ZERO;

    fn send(channel: TimedChannel, operations: Vec<Self>) -> BoxFuture<'static, Result<Outcomes<Self>, Status>> {
        Box::pin(async move {
            let responses = service(channel).batch_values(pb::BatchValuesRequest { operations }).await?;
            Ok(responses.into_inner().map_ok(|response| response.results.into_iter().map(outcome).collect()).boxed())
        })
    }
}

/// Sends an operation with its own RPC.
pub(super) async fn send_alone(channel: TimedChannel, operation: pb::ValueOperation) -> Result<Outcome, ClientError> {
    let mut service = service(channel);
    match operation.request.expect("the store has set the request") {
        Request::Get(request) => answer_of(service.get_value(request).await).map(Outcome::Get),
        Request::Put(request) => answer_of(service.put_value(request).await).map(Outcome::Put),
        Request::Delete(request) => answer_of(service.delete_value(request).await).map(Outcome::Delete),
    }
}

fn service(channel: TimedChannel) -> KeyValueServiceClient<TimedChannel> {
    KeyValueServiceClient::new(channel).max_decoding_message_size(crate::ANSWER_BYTES_MAX)
}

fn outcome(result: pb::ValueResult) -> (u32, Result<Outcome, ClientError>) {
    let outcome = match result.outcome {
        Some(Outcome::Error(error)) => Err(ClientError::from_publish_error(error)),
        Some(response) => Ok(response),
        None => Err(ClientError::new(Cause::Protocol, "the result of an operation is empty")),
    };
    (result.index, outcome)
}
