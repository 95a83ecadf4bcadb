//! `BatchSendRequests`: sends several independent requests with one call, and streams their results.

use std::time::Duration;

use futures::StreamExt as _;
use prost::Message as _;
use quorate_model::limits::BATCHED_REQUESTS_MAX;
use quorate_model::{Executed, Reason};
use quorate_proto::v1;
use quorate_proto::v1::request_result::Outcome;
use tokio::time::sleep;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::batch::{SMALL_RESULT_BYTES, Unread, responses};
use crate::session::operations::streaming_operations;
use crate::session::{Responses, Session};

/// How long a large reply waits for a reservation of memory, and the pause between its tries. Earlier replies release
/// their reservations when the client reads them.
const RESERVE_WAIT: Duration = Duration::from_secs(2);
const RESERVE_PAUSE: Duration = Duration::from_millis(20);

streaming_operations! {
    /// Sends independent requests, and returns each result when it is known.
    batch_send_requests(BatchSendRequestsRequest) -> BatchSendRequestsResponse = handle_batch_send_requests;
}

impl Session {
    async fn handle_batch_send_requests(
        &self,
        v1::BatchSendRequestsRequest { requests }: v1::BatchSendRequestsRequest,
        _: Deadline,
    ) -> Result<Responses<v1::BatchSendRequestsResponse>, ApiError> {
        let send = |session: Session, index, request| async move {
            let mut memory = None;
            let replied = async {
                let reply = session.send_request(request).await?;
                memory = reserve_reply(reply.encoded_len(), |bytes| session.reserve(bytes)).await?;
                Ok(Outcome::Reply(reply))
            };
            let outcome = session.as_call("SendRequest", replied).await;
            let outcome = outcome.unwrap_or_else(|error| Outcome::Error(error.into_publish_error()));
            Unread { result: v1::RequestResult { index, outcome: Some(outcome) }, _memory: memory }
        };
        let running = self.begin_batch("requests", requests, BATCHED_REQUESTS_MAX, send)?;
        Ok(responses(running).map(|results| Ok(v1::BatchSendRequestsResponse { results })).boxed())
    }
}

/// Reserves the memory of a reply, unless it is small.
///
/// # Errors
/// Fails with `MESSAGE_TOO_LARGE` if no memory becomes free in time, like a reply that `GatherReplies` drops. The
/// reason isn't `OVERLOADED`, because clients would then repeat a request that was executed.
async fn reserve_reply<R>(bytes: usize, reserve: impl Fn(usize) -> Result<R, ApiError>) -> Result<Option<R>, ApiError> {
    if bytes <= SMALL_RESULT_BYTES {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_large_reply_waits_for_memory_and_is_dropped_without_it() {
        let full = |_: usize| Err::<(), _>(ApiError::new(Reason::Overloaded, "full"));
        assert!(matches!(reserve_reply(SMALL_RESULT_BYTES, full).await, Ok(None)));

        let freed = Deadline::after(RESERVE_WAIT / 2);
        let later = |bytes| if freed.expired() { Ok(()) } else { full(bytes) };
        assert!(matches!(reserve_reply(SMALL_RESULT_BYTES + 1, later).await, Ok(Some(()))));

        let dropped = reserve_reply(SMALL_RESULT_BYTES + 1, full).await.expect_err("the memory stays full");
        assert_eq!((dropped.reason(), dropped.may_be_executed()), (Reason::MessageTooLarge, true));
    }
}
