//! `BatchSendRequests`: independent requests that share a call.

use futures::stream::{self, FuturesUnordered, StreamExt};
use prost::Message as _;
use quorate_model::Reason;
use quorate_model::limits::BATCHED_REQUESTS_MAX;
use quorate_proto::v1;
use quorate_proto::v1::request_result::Outcome;

use crate::deadline::Deadline;
use crate::error::ApiError;
use crate::metrics::calls::CallKind;
use crate::session::{Responses, Session};

/// A response takes no more results once it has this size. With one more reply it stays below gRPC's usual limit of
/// 4 MiB.
const RESPONSE_BYTES: usize = 256 << 10;

impl Session {
    /// Sends all requests concurrently, and returns each result when it is known. Each is checked and counted like a
    /// single call; the batch itself counts as one more request.
    pub(in crate::session) async fn handle_batch_send_requests(
        &self,
        v1::BatchSendRequestsRequest { requests }: v1::BatchSendRequestsRequest,
        _: Deadline,
    ) -> Result<Responses<v1::BatchSendRequestsResponse>, ApiError> {
        if !(1..=BATCHED_REQUESTS_MAX).contains(&requests.len()) {
            let expected = format!("1 to {BATCHED_REQUESTS_MAX}");
            return Err(ApiError::invalid(Reason::InvalidArgument, "requests", &requests.len(), &expected)
                .with("limit", &BATCHED_REQUESTS_MAX));
        }
        let send = |(index, request)| {
            let session = self.fork();
            async move {
                let call = session.call("SendRequest", CallKind::Unary);
                let replied = session.deadline.answer(session.send_request(request)).await;
                drop(call.finish(replied.as_ref().map_err(ApiError::clone), |_| tonic::Code::Ok));
                let outcome = match replied {
                    Ok(reply) => Outcome::Reply(reply),
                    Err(error) => Outcome::Error(error.into_publish_error()),
                };
                v1::RequestResult { index, outcome: Some(outcome) }
            }
        };
        let results: FuturesUnordered<_> = (0..).zip(requests).map(send).collect();
        Ok(results.ready_chunks(BATCHED_REQUESTS_MAX).flat_map(|ready| stream::iter(responses(ready))).map(Ok).boxed())
    }
}

/// Splits results into responses of limited size.
fn responses(results: Vec<v1::RequestResult>) -> Vec<v1::BatchSendRequestsResponse> {
    let (mut responses, mut bytes) = (Vec::<v1::BatchSendRequestsResponse>::new(), 0);
    for result in results {
        let length = result.encoded_len();
        match responses.last_mut().filter(|_| bytes < RESPONSE_BYTES) {
            Some(response) => response.results.push(result),
            None => {
                responses.push(v1::BatchSendRequestsResponse { results: vec![result] });
                bytes = 0;
            }
        }
        bytes += length;
    }
    responses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_replies_are_spread_over_responses() {
        let result = |bytes| {
            let reply = v1::SendRequestResponse { data: vec![0; bytes].into(), ..Default::default() };
            v1::RequestResult { index: 0, outcome: Some(Outcome::Reply(reply)) }
        };
        let split = responses([1, 1, RESPONSE_BYTES, RESPONSE_BYTES, 1, 1].map(result).into());
        assert_eq!(split.iter().map(|response| response.results.len()).collect::<Vec<_>>(), [3, 1, 2]);
    }
}
