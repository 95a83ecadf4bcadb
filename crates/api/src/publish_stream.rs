//! One publish stream. Batches are submitted in arrival order and answered in completion order, so that a slow
//! partition doesn't block the others.
//!
//! ```text
//!  client ──batch 1──batch 2──batch 3──►  check · admit · submit   ──►  groups
//!         ◄──answer 2──answer 1──answer 3──  answers, as they come  ◄──
//! ```

use std::collections::VecDeque;
use std::pin::pin;

use futures::future::{Fuse, FusedFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use quorate_broker::limits::{STREAM_RESPONSES, STREAM_STALL, STREAM_WINDOW};
use quorate_broker::{ApiError, Responses, Session, Turn};
use quorate_model::{Appended, PartitionId, TopicId};
use quorate_proto::v1;
use quorate_proto::v1::publish_stream_response::Outcome;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;

/// Starts serving a stream, and returns its responses.
pub(crate) fn serve(
    session: Session,
    requests: Responses<v1::PublishStreamRequest>,
) -> Responses<v1::PublishStreamResponse> {
    let (responses, outbound) = mpsc::channel(STREAM_RESPONSES);
    // The stream runs in its own task, so that completed batches release their memory even if the client reads slowly.
    tokio::spawn(run(session, requests, responses));
    ReceiverStream::new(outbound).boxed()
}

async fn run(
    session: Session,
    mut requests: Responses<v1::PublishStreamRequest>,
    responses: mpsc::Sender<Result<v1::PublishStreamResponse, ApiError>>,
) {
    let mut appender = session.appender();
    let mut in_flight = FuturesUnordered::new();
    // Responses waiting for the connection. Their batches are complete and have released their memory.
    let mut unread: VecDeque<v1::PublishStreamResponse> = VecDeque::new();
    let mut stalls_at = Instant::now() + STREAM_STALL;
    // The final status, set when reading stops. The stream ends with it after all responses are sent.
    let mut ending: Option<Result<(), ApiError>> = None;
    // A request that has been read, and waits until its publisher has little enough in flight not to delay other
    // publishers. No further request is read meanwhile.
    let mut waiting = pin!(Fuse::terminated());

    loop {
        let is_waiting = !waiting.is_terminated();
        let reading = ending.is_none() && !is_waiting && in_flight.len() + unread.len() < STREAM_WINDOW;
        // Responses come first, because each one that is sent makes room for another request within `STREAM_WINDOW`.
        tokio::select! {
            biased;
            Some(response) = in_flight.next() => {
                if unread.is_empty() {
                    stalls_at = Instant::now() + STREAM_STALL;
                }
                unread.push_back(response);
            }
            slot = responses.reserve(), if !unread.is_empty() => match (slot, unread.pop_front()) {
                (Ok(slot), Some(response)) => {
                    slot.send(Ok(response));
                    stalls_at = Instant::now() + STREAM_STALL;
                }
                // The client is gone.
                _ => return,
            },
            () = session.draining(), if ending.is_none() => ending = Some(Err(ApiError::draining())),
            (request, turn) = &mut waiting, if is_waiting => {
                let v1::PublishStreamRequest { sequence, topic_id, partition, batch } = request;
                let appended = appender.append(PartitionId::new(TopicId::new(topic_id), partition), batch).await;
                in_flight.push(appended.map(move |result| response(sequence, turn, result)));
            }
            request = async { appender.ready().await; requests.next().await }, if reading => match request {
                Some(Ok(request)) => waiting.set(session.await_turn(request.batch.len()).map(|turn| (request, turn)).fuse()),
                Some(Err(error)) => ending = Some(Err(error)),
                None => ending = Some(Ok(())),
            },
            () = sleep_until(stalls_at), if !unread.is_empty() => return,
            else => break,
        }
    }

    if let Some(Err(error)) = ending {
        // This fails only if the client is gone.
        let _ = responses.send_timeout(Err(error), STREAM_STALL).await;
    }
}

fn response(sequence: u64, turn: Turn, outcome: Result<Appended, ApiError>) -> v1::PublishStreamResponse {
    turn.end(outcome.is_ok());
    let outcome = match outcome {
        Ok(appended) => {
            Outcome::Appended(v1::Appended { base_offset: appended.base_offset.get(), duplicate: appended.duplicate })
        }
        Err(error) => Outcome::Error(error.into_publish_error()),
    };
    v1::PublishStreamResponse { sequence, outcome: Some(outcome) }
}
