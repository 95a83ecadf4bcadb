//! One `Subscribe` call to one node, for some partitions of a subscription's topic.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::Request;
use quorate_proto::v1::subscriber_service_client::SubscriberServiceClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::ack_ids::{Acks, DeliveryId};
use super::in_flight::DeliveryNumber;
use super::window::Window;
use crate::error::ClientError;
use crate::routing::{Route, StreamId};

/// Maximum number of ack ids in one request.
pub(super) const ACK_IDS_MAX: usize = 1_000;

/// Longest wait for a node to end a stream that the client has closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A response on a stream, or its end.
#[derive(Debug)]
pub(super) enum StreamEvent {
    Response(StreamId, pb::subscribe_response::Response),
    Ended(StreamId, Option<ClientError>),
}

/// An open `Subscribe` call. Dropping it closes the call gracefully: the requests end, and responses are discarded
/// until the node ends the call. If the call were cut off, the node would assume a crash and count a delivery in
/// transit as an attempt.
pub(super) struct SubscribeStream {
    /// The request queue. Its length is limited by the number of in-flight messages.
    requests: mpsc::UnboundedSender<pb::SubscribeRequest>,
    /// Whether the stream is open; shared with its deliveries.
    pub(super) stream_open: Arc<AtomicBool>,
    /// The deliveries that the application hasn't taken according to the last report to the node, in order of arrival.
    waiting: VecDeque<DeliveryNumber>,
    /// The number of deliveries reported as taken.
    taken: u64,
    pub(super) window: Window,
    /// Acks that wait for the next flush.
    acks: Acks,
    _ends_task: DropGuard,
}

impl SubscribeStream {
    pub(super) fn open(
        id: StreamId,
        route: Route,
        open: pb::subscribe_request::Open,
        events: mpsc::Sender<StreamEvent>,
        tasks: &TaskTracker,
    ) -> Self {
        let (requests, outbound) = mpsc::unbounded_channel();
        let stop = CancellationToken::new();
        let window = Window::new(open.credit.unwrap_or_default(), route.mode);
        let dropped = stop.clone();
        tasks.spawn(async move {
            tokio::select! {
                biased;
                () = run(id, route, UnboundedReceiverStream::new(outbound), events, &dropped) => {}
                () = dropped.cancelled().then(|()| tokio::time::sleep(CLOSE_TIMEOUT)) => {}
            }
        });
        let stream_open = Arc::new(AtomicBool::new(true));
        let waiting = VecDeque::new();
        let _ends_task = stop.drop_guard();
        let stream = Self { requests, stream_open, waiting, taken: 0, window, acks: Acks::default(), _ends_task };
        stream.send(Request::Open(open));
        stream
    }

    /// Records a delivery with `bytes` of data.
    pub(super) fn arrived(&mut self, number: DeliveryNumber, bytes: u64) {
        self.window.spend(bytes);
        self.waiting.push_back(number);
    }

    /// Counts all deliveries before `done` as taken. Returns the stream's total if it has changed.
    fn newly_taken(&mut self, done: DeliveryNumber) -> Option<u64> {
        let more = self.waiting.partition_point(|number| *number < done);
        self.waiting.drain(..more);
        self.taken += more as u64;
        (more > 0).then_some(self.taken)
    }

    /// Sends the queued acks, and reports the deliveries before `done` as taken by the application. If `is_fetching`,
    /// also grants credit for more deliveries.
    pub(super) fn flush(&mut self, done: DeliveryNumber, is_fetching: bool) {
        let taken = self.newly_taken(done);
        let is_sending = taken.is_some() || self.acks.len() > 0;
        self.send_acks();
        let granted = if is_fetching { self.window.grant(is_sending) } else { pb::Credit::default() };
        let credit = pb::Credit { taken: taken.unwrap_or_default(), ..granted };
        if credit != pb::Credit::default() {
            self.send(Request::Credit(credit));
        }
    }

    /// Makes the node drop its unused credit, so that the deliveries that are returned next don't come back.
    pub(super) fn end_credit(&self) {
        self.send(Request::Credit(pb::Credit { ends: true, ..pb::Credit::default() }));
    }

    /// Queues an ack for the next flush.
    pub(super) fn ack(&mut self, id: &DeliveryId) {
        if self.acks.len() == ACK_IDS_MAX {
            self.send_acks();
        }
        self.acks.push(id);
    }

    pub(super) fn send_acks(&mut self) {
        if let Some(request) = self.acks.take() {
            self.send(request);
        }
    }

    /// Queues a request. A failure is ignored here: the end of the stream is reported as an event.
    pub(super) fn send(&self, request: Request) {
        let _ = self.requests.send(pb::SubscribeRequest { request: Some(request) });
    }
}

impl Drop for SubscribeStream {
    fn drop(&mut self) {
        self.stream_open.store(false, Ordering::Relaxed);
    }
}

async fn run(
    id: StreamId,
    route: Route,
    outbound: UnboundedReceiverStream<pb::SubscribeRequest>,
    events: mpsc::Sender<StreamEvent>,
    dropped: &CancellationToken,
) {
    let emit = async |event| {
        if !dropped.is_cancelled() {
            // The worker may have ended.
            let _ = events.send(event).await;
        }
    };
    let channel = route.connection.channel.clone();
    let mut client = SubscriberServiceClient::new(channel).max_decoding_message_size(crate::ANSWER_BYTES_MAX);
    let error = match client.subscribe(route.request(outbound)).await {
        Ok(response) => {
            let mut responses = response.into_inner();
            loop {
                match responses.message().await {
                    Ok(Some(pb::SubscribeResponse { response: Some(response) })) => {
                        emit(StreamEvent::Response(id, response)).await;
                    }
                    // Content of a kind that this client doesn't know.
                    Ok(Some(_)) => {}
                    Ok(None) => break None,
                    Err(status) => break Some(ClientError::from_status(&status)),
                }
            }
        }
        Err(status) => Some(ClientError::from_status(&status)),
    };
    emit(StreamEvent::Ended(id, error)).await;
}
