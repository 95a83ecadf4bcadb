//! A fake subscriber service: each stream delivers every unacknowledged message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_model::RecordBatch;
use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::Request as ClientRequest;
use quorate_proto::v1::subscribe_response::Response as Answer;
use quorate_proto::v1::subscriber_service_server::SubscriberService;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::FakeCluster;
use super::nodes::{Answers, Node, received};

#[derive(Default)]
pub(super) struct Deliveries {
    /// Counts the scans for messages to deliver. It is part of each ack id, so that two deliveries of a message have
    /// different ids.
    rounds: u64,
    /// The attempt numbers of messages, by offset. A message without an entry is delivered as attempt 1.
    attempts: BTreeMap<u64, u32>,
    /// The error text of all deliveries.
    last_error: String,
    requests: Vec<ClientRequest>,
    is_ordered: bool,
    /// The offsets of the messages that have ended without an ack from the client under test.
    ended: BTreeSet<u64>,
}

impl FakeCluster {
    /// Delivers the message at this offset as `attempt`, without an error text.
    pub(crate) fn set_attempt(&self, offset: u64, attempt: u32) {
        self.state().deliveries.attempts.insert(offset, attempt);
    }

    /// Stops delivering the message at this offset, as if it were a dead letter or another worker had handled it.
    pub(crate) fn end_elsewhere(&self, offset: u64) {
        self.state().deliveries.ended.insert(offset);
    }

    pub(crate) fn set_last_error(&self, error: &str) {
        error.clone_into(&mut self.state().deliveries.last_error);
    }

    /// Returns the requests of all subscribers' streams, in order.
    pub(crate) fn subscriber_requests(&self) -> Vec<ClientRequest> {
        self.state().deliveries.requests.clone()
    }

    /// Returns the nacks that count as an attempt.
    pub(crate) fn failures(&self) -> Vec<pb::Nack> {
        let failure = |request| match request {
            ClientRequest::Nack(nack) if !nack.untouched => Some(nack),
            _ => None,
        };
        self.subscriber_requests().into_iter().filter_map(failure).collect()
    }

    /// Delivers all messages as those of one key in an ordered subscription.
    pub(crate) fn order_deliveries(&self) {
        self.state().deliveries.is_ordered = true;
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.state().acknowledged.len()
    }
}

fn done(ack_ids: Vec<String>, action: pb::Action) -> Vec<pb::Settlement> {
    let outcome = pb::Outcome::Done.into();
    let action = action.into();
    ack_ids.into_iter().map(|ack_id| pb::Settlement { ack_id, outcome, action }).collect()
}

fn settled(settlements: Vec<pb::Settlement>) -> Answer {
    let range = |first| pb::SettlementRange { first: Some(first), following: 0 };
    Answer::SettlementRanges(pb::SettlementRanges { ranges: settlements.into_iter().map(range).collect() })
}

fn delivered(deliveries: Vec<pb::Delivery>) -> Answer {
    let range = |first| pb::DeliveryRange { first: Some(first), following: Vec::new() };
    Answer::DeliveryRanges(pb::DeliveryRanges { ranges: deliveries.into_iter().map(range).collect() })
}

impl Node {
    async fn deliver(
        self,
        mut requests: Streaming<pb::SubscribeRequest>,
        answers: mpsc::UnboundedSender<Result<pb::SubscribeResponse, Status>>,
    ) {
        let mut changes = self.cluster.0.changes.subscribe();
        let answer = |response| answers.send(Ok(pb::SubscribeResponse { response: Some(response) }));
        // For each partition of this stream, the offset from which messages are yet to be delivered.
        let mut positions: BTreeMap<u32, u64> = BTreeMap::new();

        loop {
            for (partition, next) in &mut positions {
                let deliveries = self.unacknowledged(*partition, *next);
                *next = self.cluster.state().partitions[*partition as usize].end;
                if !deliveries.is_empty() && answer(delivered(deliveries)).is_err() {
                    return;
                }
            }

            tokio::select! {
                request = requests.message() => {
                    let Ok(Some(request)) = request else { return self.count_graceful_close(&answers).await };
                    self.cluster.state().deliveries.requests.extend(request.request.clone());
                    match request.request {
                        Some(ClientRequest::Open(open)) => {
                            positions.extend(open.partitions.into_iter().map(|it| (it, 0)));
                        }
                        Some(ClientRequest::Ack(ack)) => {
                            let _ = answer(settled(self.settle(ack.ack_ids)));
                        }
                        Some(ClientRequest::Nack(nack)) => {
                            let _ = answer(settled(done(nack.ack_ids, pb::Action::Nack)));
                        }
                        Some(ClientRequest::Extend(extend)) => {
                            let _ = answer(settled(done(extend.ack_ids, pb::Action::Extend)));
                        }
                        _ => {}
                    }
                }
                _ = changes.changed() => {}
                () = answers.closed() => return,
            }
        }
    }

    /// Counts a graceful close if the client still reads responses shortly after its last request.
    async fn count_graceful_close<T>(&self, answers: &mpsc::UnboundedSender<T>) {
        tokio::time::sleep(Duration::from_millis(10)).await;
        self.cluster.state().graceful_closes += usize::from(!answers.is_closed());
    }

    fn unacknowledged(&self, partition: u32, from: u64) -> Vec<pb::Delivery> {
        let mut state = self.cluster.state();
        state.deliveries.rounds += 1;
        let policy = state.subscribed.last().and_then(|request| request.subscription.clone()?.dead_letter_policy);
        let attempts_max = policy.and_then(|policy| policy.max_delivery_attempts);
        let mut deliveries = Vec::new();
        for (base_offset, batch) in &state.partitions[partition as usize].log {
            let records = RecordBatch::trusted(batch.clone()).unwrap().records().unwrap();
            for (offset, record) in (*base_offset..).zip(records) {
                let message = received(partition, offset, record);
                let ack_id = format!("{}/{}", message.message_id, state.deliveries.rounds);
                let has_ended = state.deliveries.ended.contains(&offset);
                if offset >= from && !has_ended && !state.acknowledged.contains(&message.message_id) {
                    let delivery_attempt = state.deliveries.attempts.get(&offset).copied().unwrap_or(1);
                    let message = Some(message);
                    let last_error = state.deliveries.last_error.clone();
                    deliveries.push(pb::Delivery {
                        message,
                        ack_id,
                        delivery_attempt,
                        run_alone: attempts_max.is_some() && delivery_attempt > 1 && last_error.is_empty(),
                        attempts_left: attempts_max.map(|attempts| attempts.saturating_sub(delivery_attempt)),
                        last_error,
                        ..pb::Delivery::default()
                    });
                }
            }
        }
        for (index, delivery) in deliveries.iter_mut().enumerate().filter(|_| state.deliveries.is_ordered) {
            delivery.set_key_order(if index == 0 { pb::KeyOrder::First } else { pb::KeyOrder::Next });
        }
        deliveries
    }

    fn settle(&self, ack_ids: Vec<String>) -> Vec<pb::Settlement> {
        let message_ids = ack_ids.iter().map(|id| id.split_once('/').unwrap().0.to_owned());
        self.cluster.state().acknowledged.extend(message_ids);
        done(ack_ids, pb::Action::Ack)
    }
}

#[tonic::async_trait]
impl SubscriberService for Node {
    type SubscribeStream = Answers<pb::SubscribeResponse>;

    async fn subscribe(
        &self,
        request: Request<Streaming<pb::SubscribeRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let (answers, receiver) = mpsc::unbounded_channel();
        tokio::spawn(self.clone().deliver(request.into_inner(), answers));
        Ok(self.stream(UnboundedReceiverStream::new(receiver)))
    }

    async fn pull(&self, _: Request<pb::PullRequest>) -> Result<Response<pb::PullResponse>, Status> {
        Err(Status::unimplemented("the client takes deliveries by streams"))
    }

    async fn acknowledge(
        &self,
        request: Request<pb::AcknowledgeRequest>,
    ) -> Result<Response<pb::AcknowledgeResponse>, Status> {
        let settlements = self.settle(request.into_inner().ack_ids);
        Ok(Response::new(pb::AcknowledgeResponse { settlements }))
    }

    async fn modify_ack_deadline(
        &self,
        _: Request<pb::ModifyAckDeadlineRequest>,
    ) -> Result<Response<pb::ModifyAckDeadlineResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake cluster"))
    }

    async fn nack(&self, _: Request<pb::NackRequest>) -> Result<Response<pb::NackResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake cluster"))
    }
}
