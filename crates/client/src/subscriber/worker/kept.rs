//! Settles *kept* deliveries: those whose leases have outlasted their stream, after a planned change of leader or the
//! shutdown of a node. Their acks, nacks and extensions go to any node as unary calls, one after another.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::Request;
use quorate_proto::v1::subscribe_response::Response;
use quorate_proto::v1::subscriber_service_client::SubscriberServiceClient;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Worker;
use crate::call::call;
use crate::retry::Backoff;
use crate::routing::{Router, StreamId};
use crate::subscriber::answers::unknown;
use crate::subscriber::in_flight::DeliveryNumber;
use crate::subscriber::stream::{ACK_IDS_MAX, StreamEvent};

/// The shortest time that an extension asks for when it is sent again. The broker accepts no shorter lease.
const EXTENSION_MIN: Duration = Duration::from_secs(1);

/// A request, and the stream that had delivered its messages.
pub(super) type KeptRequest = (StreamId, Request);

impl Worker {
    /// Sends a request about deliveries of a stream: on that stream, or else as a unary call.
    pub(super) fn send_for(&mut self, stream: StreamId, request: Request) {
        if let Some(stream) = self.assignment.stream(stream) {
            return stream.send(request);
        }
        self.call_for(stream, request);
    }

    /// Repeats a nack whose outcome is unknown. Its leader may have shut down, and left the lease to the next one.
    pub(super) fn repeat_nack(&mut self, number: DeliveryNumber) {
        let Some(entry) = self.in_flight.get(&number) else { return };
        let nack = pb::Nack { ack_ids: vec![entry.ack_id.to_string()], ..entry.sent_nack() };
        self.call_for(entry.stream, Request::Nack(nack));
    }

    fn call_for(&mut self, stream: StreamId, request: Request) {
        let requests = self.kept_requests.get_or_insert_with(|| {
            let (requests, queue) = mpsc::unbounded_channel();
            let router = Arc::clone(&self.router);
            let subscription = self.settings.subscription.clone();
            self.tasks.spawn(run(router, subscription, queue, self.event_sender.clone()));
            requests
        });
        // Sending can't fail, because the task runs until the worker drops this sender.
        let _ = requests.send((stream, request));
    }

    /// Sends the extensions and the ack or nack of a kept delivery again, because its stream has ended without
    /// answering them.
    pub(super) fn resend_kept(&mut self, number: DeliveryNumber) {
        let Some(entry) = self.in_flight.get_mut(&number) else { return };
        let stream = entry.stream;
        let ack_ids = vec![entry.ack_id.to_string()];
        let now = Instant::now();
        entry.extended_at = None;
        entry.extensions.retain(|extension| extension.answer.is_some());
        let extensions = entry.extensions.len();
        let time = entry.keep_until.map_or(self.settings.ack_deadline, |until| (until - now).max(EXTENSION_MIN));
        let sent_action = entry.sent_action.or(entry.is_recalled.then_some(pb::Action::Nack));
        let settlement = sent_action.map(|action| match action {
            pb::Action::Ack => Request::Ack(pb::Ack { ack_ids: ack_ids.clone() }),
            _ => Request::Nack(pb::Nack { ack_ids: ack_ids.clone(), ..entry.sent_nack() }),
        });
        (0..extensions).for_each(|_| self.request_extension(stream, ack_ids.clone(), time));
        settlement.into_iter().for_each(|request| self.send_for(stream, request));
    }
}

/// Sends the queued requests as unary calls, and reports their results to the worker as if the streams had answered.
async fn run(
    router: Arc<Router>,
    subscription: String,
    mut queue: mpsc::UnboundedReceiver<KeptRequest>,
    events: mpsc::Sender<StreamEvent>,
) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, ACK_IDS_MAX).await > 0 {
        let mut requests = waiting.drain(..).peekable();
        while let Some((stream, mut request)) = requests.next() {
            // Consecutive acks are merged into one call. They fit, because each has one id, and at most `ACK_IDS_MAX`
            // requests are taken from the queue at once.
            while let Request::Ack(ack) = &mut request
                && let Some((_, Request::Ack(next))) = requests.next_if(|(_, next)| matches!(next, Request::Ack(_)))
            {
                ack.ack_ids.extend(next.ack_ids);
            }
            let settlements = settle(&router, &subscription, &request).await;
            let ranges = settlements.into_iter().map(|first| pb::SettlementRange { first: Some(first), following: 0 });
            let response = Response::SettlementRanges(pb::SettlementRanges { ranges: ranges.collect() });
            // The worker may have ended.
            let _ = events.send(StreamEvent::Response(stream, response)).await;
        }
    }
}

/// Repeats a request until its outcomes are known. If the retries run out, an ack gets the outcome `Unknown`, and a
/// nack or an extension gets `LeaseLost`.
async fn settle(router: &Router, subscription: &str, request: &Request) -> Vec<pb::Settlement> {
    let (action, ack_ids) = match request {
        Request::Ack(ack) => (pb::Action::Ack, &ack.ack_ids),
        Request::Nack(nack) => (pb::Action::Nack, &nack.ack_ids),
        Request::Extend(extend) => (pb::Action::Extend, &extend.ack_ids),
        _ => return Vec::new(),
    };
    let mut backoff = Backoff::new(router.retry());
    let until = Instant::now() + router.retry().total;
    while let Some(settlements) = call_once(router, subscription, request).await {
        // An ack with an unknown outcome isn't repeated here, because the worker repeats it.
        let is_known = action == pb::Action::Ack || settlements.iter().all(|it| it.outcome() != pb::Outcome::Unknown);
        if is_known {
            return settlements;
        }
        if Instant::now() > until {
            break;
        }
        tokio::time::sleep(backoff.after(&unknown())).await;
    }
    let outcome = if action == pb::Action::Ack { pb::Outcome::Unknown } else { pb::Outcome::LeaseLost };
    let failed =
        |ack_id: &String| pb::Settlement { ack_id: ack_id.clone(), outcome: outcome.into(), action: action.into() };
    ack_ids.iter().map(failed).collect()
}

async fn call_once(router: &Router, subscription: &str, request: &Request) -> Option<Vec<pb::Settlement>> {
    let rpc = match request {
        Request::Ack(_) => "Acknowledge",
        Request::Nack(_) => "Nack",
        _ => "ModifyAckDeadline",
    };
    let answered = call(router, rpc, |channel| {
        let subscription = subscription.to_owned();
        let request = request.clone();
        Box::pin(async move {
            let mut client = SubscriberServiceClient::new(channel);
            Ok(match request {
                Request::Ack(pb::Ack { ack_ids }) => {
                    client.acknowledge(pb::AcknowledgeRequest { subscription, ack_ids }).await?.map(|it| it.settlements)
                }
                Request::Nack(nack) => {
                    client.nack(pb::NackRequest { subscription, nack: Some(nack) }).await?.map(|it| it.settlements)
                }
                Request::Extend(extend) => {
                    let request = pb::ModifyAckDeadlineRequest { subscription, extend: Some(extend) };
                    client.modify_ack_deadline(request).await?.map(|it| it.settlements)
                }
                _ => tonic::Response::new(Vec::new()),
            })
        })
    });
    answered.await.into_result().ok()
}
