//! Runs the independent requests of one call concurrently. Each is checked and counted like a single call, and the
//! batch itself counts as one more request.

use futures::stream::{self, FuturesUnordered, Stream, StreamExt};
use prost::Message;
use quorate_model::Reason;
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::Session;
use crate::platform::background::spawn_scoped;
use crate::platform::error::ApiError;
use crate::platform::metrics::calls::CallKind;

/// A result up to this size needs no reservation of memory. The small results of one batch take at most 400 KiB.
pub(crate) const SMALL_RESULT_BYTES: usize = 4 << 10;

/// A response takes no more results once it has this size.
const RESPONSE_BYTES: usize = 256 << 10;

/// A result that waits for the client, and the reservation of its memory.
pub(crate) struct Unread<R, M> {
    pub(crate) result: R,
    pub(crate) _memory: Option<M>,
}

impl Session {
    /// Begins each request of a batch with its position and a session of its own. `field` names the list, for errors.
    pub(crate) fn begin_batch<Q, F>(
        &self,
        field: &'static str,
        requests: Vec<Q>,
        limit: usize,
        begin: impl Fn(Session, u32, Q) -> F,
    ) -> Result<FuturesUnordered<F>, ApiError> {
        if !(1..=limit).contains(&requests.len()) {
            let expected = format!("1 to {limit}");
            let error = ApiError::invalid_length(Reason::InvalidArgument, field, requests.len(), &expected);
            return Err(error.with("limit", &limit));
        }
        Ok((0..).zip(requests).map(|(index, request)| begin(self.fork(), index, request)).collect())
    }

    /// Runs one request of a batch, and records it as a call of `rpc`.
    pub(crate) async fn as_call<T>(
        &self,
        rpc: &'static str,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let call = self.call(rpc, CallKind::Unary);
        let outcome = self.deadline.answer(work).await;
        drop(call.finish(outcome.as_ref().map_err(ApiError::clone), |_| tonic::Code::Ok));
        outcome
    }
}

/// Returns the results of each response. A task runs the requests, so that they finish and time out even while the
/// client doesn't read.
pub(crate) fn responses<R, M, F>(mut running: FuturesUnordered<F>) -> impl Stream<Item = Vec<R>> + Send
where
    R: Message + 'static,
    M: Send + 'static,
    F: Future<Output = Unread<R, M>> + Send + 'static,
{
    // The channel holds at most one result for each request.
    let (finished, unread) = mpsc::unbounded_channel();
    spawn_scoped(async move {
        loop {
            tokio::select! {
                biased;
                () = finished.closed() => break,
                result = running.next() => match result {
                    Some(result) => _ = finished.send(result),
                    None => break,
                },
            }
        }
    });
    stream::unfold(unread, |mut unread| async move { Some((next_response(&mut unread).await?, unread)) })
}

/// Waits for one result, and adds further results that are ready, up to the size of a response. Their reservations of
/// memory are released.
async fn next_response<R: Message, M>(unread: &mut UnboundedReceiver<Unread<R, M>>) -> Option<Vec<R>> {
    let first = unread.recv().await?.result;
    let mut bytes = first.encoded_len();
    let mut results = vec![first];
    while bytes < RESPONSE_BYTES
        && let Ok(Unread { result, .. }) = unread.try_recv()
    {
        bytes += result.encoded_len();
        results.push(result);
    }
    Some(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_results_are_spread_over_responses() {
        let (finished, mut unread) = mpsc::unbounded_channel();
        for bytes in [1, 1, RESPONSE_BYTES, RESPONSE_BYTES, 1, 1] {
            assert!(finished.send(Unread { result: vec![0_u8; bytes], _memory: None::<()> }).is_ok());
        }
        drop(finished);
        let mut lengths = Vec::new();
        while let Some(results) = next_response(&mut unread).await {
            lengths.push(results.len());
        }
        assert_eq!(lengths, [3, 1, 2]);
    }
}
