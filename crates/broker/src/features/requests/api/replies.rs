//! Serves the stream of one replier: sends it requests, and passes its answers to the senders that wait for them.

use std::collections::BTreeMap;
use std::future::Future;

use futures::future::BoxFuture;
use futures::stream::StreamExt;
use prost::Message as _;
use quorate_model::access::Permission;
use quorate_model::{Reason, TopicName};
use quorate_proto::v1;
use quorate_proto::v1::reply_request::{Answer, Message, Open};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{REPLIER_ID, check_size, no_reply};
use crate::features::requests::engine::{PendingRequest, Replier};
use crate::platform::background::spawn_scoped;
use crate::platform::error::ApiError;
use crate::platform::limits::{REPLY_ERROR_BYTES_MAX, REQUESTS_AT_ONCE_MAX, STREAM_RESPONSES, STREAM_STALL};
use crate::session::consumer::identity::check_consumer_name;
use crate::session::{Admission, Responses, Session};

type Outbound = mpsc::Sender<Result<v1::ReplyResponse, ApiError>>;

impl Session {
    /// Serves a replier's stream. The first message gives the request name that the replier serves.
    pub fn reply(
        &self,
        inbound: Responses<v1::ReplyRequest>,
    ) -> BoxFuture<'_, Result<Responses<v1::ReplyResponse>, ApiError>> {
        Box::pin(serve(self, inbound))
    }
}

async fn serve(
    session: &Session,
    mut inbound: Responses<v1::ReplyRequest>,
) -> Result<Responses<v1::ReplyResponse>, ApiError> {
    let first = session.deadline.limit(inbound.next()).await.map_err(|_| ApiError::expired())?.transpose()?;
    let Some(Message::Open(Open { name, concurrency, consumer_name })) = first.and_then(|first| first.message) else {
        return Err(ApiError::invalid(Reason::InvalidArgument, "message", "", "`open` as the first message"));
    };
    let admission = Admission { lasts: true, ..Admission::default() };
    session.enter(admission, &|needs| needs.on(Permission::SubscriptionsConsume, &name)).await?;
    TopicName::parse_plain(&name)?;
    check_consumer_name(&consumer_name)?;
    if concurrency > REQUESTS_AT_ONCE_MAX {
        let expected = format!("1 to {REQUESTS_AT_ONCE_MAX}");
        return Err(ApiError::invalid(Reason::InvalidArgument, "open.concurrency", &concurrency, &expected)
            .with("limit", &REQUESTS_AT_ONCE_MAX));
    }
    let concurrency = usize::try_from(concurrency.max(1)).unwrap_or(1);
    let replier = session.broker.repliers.enter(&name, concurrency)?;
    let (outbound, responses) = mpsc::channel(STREAM_RESPONSES);
    let stream = Stream {
        node_id: session.cluster.node.get(),
        id: replier.id(),
        consumer_name,
        replier: Some(replier),
        concurrency,
        asked: BTreeMap::new(),
        last: 0,
        outbound,
    };
    let draining = session.cluster.draining.clone();
    spawn_scoped(async move { stream.run(inbound, Box::pin(draining.cancelled_owned())).await });
    Ok(ReceiverStream::new(responses).boxed())
}

struct Stream {
    node_id: u64,
    id: u64,
    consumer_name: String,
    /// `None` once the replier gets no further requests.
    replier: Option<Replier>,
    concurrency: usize,
    /// Requests that the replier is handling, by number. Dropping one signals to its sender that the replier is gone.
    asked: BTreeMap<u64, PendingRequest>,
    /// The number of the last request that was sent to the replier.
    last: u64,
    outbound: Outbound,
}

impl Stream {
    async fn run(mut self, mut inbound: Responses<v1::ReplyRequest>, mut draining: impl Future<Output = ()> + Unpin) {
        let mut is_draining = false;
        let ending = loop {
            if self.replier.is_none() && self.asked.is_empty() {
                break is_draining.then(ApiError::draining);
            }
            let has_room = self.asked.len() < self.concurrency;
            tokio::select! {
                received = inbound.next() => match received {
                    Some(Ok(received)) => match self.handle_message(received) {
                        Ok(()) => {}
                        Err(error) => break Some(error),
                    },
                    None | Some(Err(_)) => return,
                },
                asked = next(self.replier.as_ref()), if has_room => {
                    if !self.send_to_replier(asked).await {
                        return;
                    }
                }
                // Queued requests go to other repliers. Requests already sent can still be answered on this stream.
                () = &mut draining, if !is_draining => (is_draining, self.replier) = (true, None),
            }
        };
        if let Some(error) = ending {
            // The send fails only if the client is gone or stalled.
            let _ = self.outbound.send_timeout(Err(error), STREAM_STALL).await;
        }
    }

    /// Sends a request to the replier. Returns whether that succeeded.
    async fn send_to_replier(&mut self, asked: PendingRequest) -> bool {
        self.last += 1;
        let v1::SendRequestRequest { data, attributes, .. } = asked.request.clone();
        // Rounds up, so that the replier doesn't time out before the deadline.
        let timeout_ms = u64::try_from(asked.deadline.remaining().as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        let request = v1::ReplyResponse { number: self.last, data, attributes, timeout_ms };
        self.asked.insert(self.last, asked);
        self.outbound.send_timeout(Ok(request), STREAM_STALL).await.is_ok()
    }

    fn handle_message(&mut self, received: v1::ReplyRequest) -> Result<(), ApiError> {
        let answer = match received.message {
            Some(Message::Answer(answer)) => answer,
            Some(Message::Close(_)) => {
                self.replier = None;
                return Ok(());
            }
            Some(Message::Open(_)) | None => {
                return Err(ApiError::invalid(Reason::InvalidArgument, "message", "", "`answer` or `close`"));
            }
        };
        check_size(answer.encoded_len(), "answer.data")?;
        let Answer { number, data, attributes, error } = answer;
        let Some(asked) = self.asked.remove(&number) else {
            let expected = "the number of a request without an answer";
            return Err(ApiError::invalid(Reason::InvalidArgument, "answer.number", &number, expected));
        };
        self.replier.iter().for_each(|replier| replier.count_answer(!error.is_empty(), &self.consumer_name));
        let replied = if error.is_empty() {
            Ok(v1::SendRequestResponse { data, attributes, node_id: self.node_id })
        } else if asked.deadline.expired() {
            // The replier timed out at the deadline. The sender gets the same error whichever timer fires first.
            Err(no_reply(&asked.request.name))
        } else {
            let most = error.floor_char_boundary(REPLY_ERROR_BYTES_MAX);
            let failed = ApiError::new(Reason::RequestFailed, &error[..most]).with(REPLIER_ID, &self.id);
            Err(if self.consumer_name.is_empty() { failed } else { failed.with("replier", &self.consumer_name) })
        };
        // The sender may have stopped waiting.
        asked.answer(replied);
        Ok(())
    }
}

async fn next(replier: Option<&Replier>) -> PendingRequest {
    match replier {
        Some(replier) => replier.next().await,
        None => std::future::pending().await,
    }
}
