//! Concurrent requests share a `BatchSendRequests` call.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use quorate_proto::v1 as pb;
use quorate_proto::v1::request_result::Outcome;
use quorate_proto::v1::request_service_client::RequestServiceClient;
use quorate_types::limits::BATCHED_REQUESTS_MAX;
use tonic::Status;

use crate::batching::{Batched, Outcomes};
use crate::call::TimedChannel;
use crate::error::{Cause, ClientError};

impl Batched for pb::SendRequestRequest {
    type Response = pb::SendRequestResponse;
    const RPC: &'static str = "SendRequest";
    const BATCH_MAX: usize = BATCHED_REQUESTS_MAX;
    const GRACE: Duration = super::GRACE;

    fn send(channel: TimedChannel, requests: Vec<Self>) -> BoxFuture<'static, Result<Outcomes<Self>, Status>> {
        Box::pin(async move {
            let mut client = RequestServiceClient::new(channel).max_decoding_message_size(crate::ANSWER_BYTES_MAX);
            let responses = client.batch_send_requests(pb::BatchSendRequestsRequest { requests }).await?;
            Ok(responses.into_inner().map_ok(|response| response.results.into_iter().map(outcome).collect()).boxed())
        })
    }
}

fn outcome(result: pb::RequestResult) -> (u32, Result<pb::SendRequestResponse, ClientError>) {
    let outcome = match result.outcome {
        Some(Outcome::Reply(reply)) => Ok(reply),
        Some(Outcome::Error(error)) => Err(ClientError::from_publish_error(error)),
        None => Err(ClientError::new(Cause::Protocol, "the result of a request is empty")),
    };
    (result.index, outcome)
}
