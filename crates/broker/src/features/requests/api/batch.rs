//! `BatchSendRequests`: sends several independent requests with one call, and streams their results.

use std::time::Duration;

use futures::stream::{self, FuturesUnordered, StreamExt};
use prost::Message as _;
use quorate_consensus::Permit;
use quorate_model::limits::BATCHED_REQUESTS_MAX;
use quorate_model::{Executed, Reason};
use quorate_proto::v1;
use quorate_proto::v1::request_result::Outcome;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::access::fairness::InFlight;
use crate::platform::background::spawn_scoped;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::metrics::calls::CallKind;
use crate::session::operations::streaming_operations;
use crate::session::{Responses, Session};

/// A response takes no more results once it has this size. With one more reply it stays below gRPC's usual limit of
/// 4 MiB.
const RESPONSE_BYTES: usize = 256 << 10;

/// A reply up to this size needs no reservation of memory, so it is never dropped. The small replies of one batch take
/// at most 400 KiB.
const SMALL_REPLY_BYTES: usize = 4 << 10;

/// How long a larger reply waits for a reservation of memory, and the pause between its tries. Earlier replies release
/// their reservations when the client reads them.
const RESERVE_WAIT: Duration = Duration::from_secs(2);
const RESERVE_PAUSE: Duration = Duration::from_millis(20);

/// A result that waits for the client, and the reservation of its memory.
type Unread = (v1::RequestResult, Option<(InFlight, Permit)>);

streaming_operations! {
    /// Sends independent requests, and returns each result when it is known.
    batch_send_requests(BatchSendRequestsRequest) -> BatchSendRequestsResponse = handle_batch_send_requests;
}

impl Session {
    /// Sends all requests concurrently, and returns each result when it is known. Each is checked and counted like a
    /// single call; the batch itself counts as one more request.
    async fn handle_batch_send_requests(
        &self,
        v1::BatchSendRequestsRequest { requests }: v1::BatchSendRequestsRequest,
        _: Deadline,
    ) -> Result<Responses<v1::BatchSendRequestsResponse>, ApiError> {
        if !(1..=BATCHED_REQUESTS_MAX).contains(&requests.len()) {
            let expected = format!("1 to {BATCHED_REQUESTS_MAX}");
            return Err(ApiError::invalid_length(Reason::InvalidArgument, "requests", requests.len(), &expected)
                .with("limit", &BATCHED_REQUESTS_MAX));
        }

        let send = |(index, request)| {
            let session = self.fork();
            async move {
                let call = session.call("SendRequest", CallKind::Unary);
                let (replied, reserved) = match session.deadline.answer(session.send_request(request)).await {
                    Ok(reply) => match reserve_reply(reply.encoded_len(), |bytes| session.reserve(bytes)).await {
                        Ok(reserved) => (Ok(reply), reserved),
                        Err(error) => (Err(error), None),
                    },
                    Err(error) => (Err(error), None),
                };
                drop(call.finish(replied.as_ref().map_err(ApiError::clone), |_| tonic::Code::Ok));
                let outcome = match replied {
                    Ok(reply) => Outcome::Reply(reply),
                    Err(error) => Outcome::Error(error.into_publish_error()),
                };
                (v1::RequestResult { index, outcome: Some(outcome) }, reserved)
            }
        };
        let mut results: FuturesUnordered<_> = (0..).zip(requests).map(send).collect();

        // A task runs the requests, so that they finish and time out even while the client doesn't read. The channel
        // holds at most one result for each request.
        let (finished, unread) = mpsc::unbounded_channel::<Unread>();
        spawn_scoped(async move {
            loop {
                tokio::select! {
                    biased;
                    () = finished.closed() => break,
                    result = results.next() => match result {
                        Some(result) => _ = finished.send(result),
                        None => break,
                    },
                }
            }
        });

        let next = |mut unread| async move { next_response(&mut unread).await.map(|response| (Ok(response), unread)) };
        Ok(stream::unfold(unread, next).boxed())
    }
}

/// Reserves the memory of a reply, unless it is small.
///
/// # Errors
/// Fails with `MESSAGE_TOO_LARGE` if no memory becomes free in time, like a reply that `GatherReplies` drops. The
/// reason isn't `OVERLOADED`, because clients would then repeat a request that was executed.
async fn reserve_reply<R>(bytes: usize, reserve: impl Fn(usize) -> Result<R, ApiError>) -> Result<Option<R>, ApiError> {
    if bytes <= SMALL_REPLY_BYTES {
        return Ok(None);
    }
    let until = Deadline::after(RESERVE_WAIT);
    loop {
        match reserve(bytes) {
            Ok(reserved) => return Ok(Some(reserved)),
            Err(refusal) if until.expired() => {
                let text = format!("a reply of {bytes} bytes was dropped: {}", refusal.message());
                return Err(ApiError::new(Reason::MessageTooLarge, text).executed(Executed::Maybe));
            }
            Err(_) => {}
        }
        sleep(RESERVE_PAUSE).await;
    }
}

/// Waits for one result, and adds further results that are ready, up to the size of a response. Their reservations of
/// memory are released.
async fn next_response(unread: &mut mpsc::UnboundedReceiver<Unread>) -> Option<v1::BatchSendRequestsResponse> {
    let (first, _) = unread.recv().await?;
    let mut bytes = first.encoded_len();
    let mut results = vec![first];
    while bytes < RESPONSE_BYTES
        && let Ok((result, _)) = unread.try_recv()
    {
        bytes += result.encoded_len();
        results.push(result);
    }
    Some(v1::BatchSendRequestsResponse { results })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_replies_are_spread_over_responses() {
        let (finished, mut unread) = mpsc::unbounded_channel();
        for bytes in [1, 1, RESPONSE_BYTES, RESPONSE_BYTES, 1, 1] {
            let reply = v1::SendRequestResponse { data: vec![0; bytes].into(), ..Default::default() };
            let result = v1::RequestResult { index: 0, outcome: Some(Outcome::Reply(reply)) };
            assert!(finished.send((result, None)).is_ok());
        }
        drop(finished);
        let mut lengths = Vec::new();
        while let Some(response) = next_response(&mut unread).await {
            lengths.push(response.results.len());
        }
        assert_eq!(lengths, [3, 1, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_reply_waits_for_memory_and_is_dropped_without_it() {
        let full = |_: usize| Err::<(), _>(ApiError::new(Reason::Overloaded, "full"));
        assert!(matches!(reserve_reply(SMALL_REPLY_BYTES, full).await, Ok(None)));

        let freed = Deadline::after(RESERVE_WAIT / 2);
        let later = |bytes| if freed.expired() { Ok(()) } else { full(bytes) };
        assert!(matches!(reserve_reply(SMALL_REPLY_BYTES + 1, later).await, Ok(Some(()))));

        let dropped = reserve_reply(SMALL_REPLY_BYTES + 1, full).await.expect_err("the memory stays full");
        assert_eq!((dropped.reason(), dropped.may_be_executed()), (Reason::MessageTooLarge, true));
    }
}
