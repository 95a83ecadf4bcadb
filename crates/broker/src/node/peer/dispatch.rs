//! The leader's side of dispatch for subscribers that are connected to another node.

use std::sync::Arc;

use futures::stream::{BoxStream, StreamExt};
use quorate_model::partition::subscription::deliver::{Return, StepAttempt};
use quorate_model::{AckId, GroupId, SubscriptionId, SubscriptionInfo, TopicId, TopicName};
use quorate_proto::internal::dispatch_request::Request as Wire;
use quorate_proto::internal::dispatch_response::Response as Content;
use quorate_proto::internal::settle_request;
use quorate_proto::{internal as wire, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::service::PeerService;
use crate::delivery;
use crate::delivery::convert::{AckRequest, controls, settlement};
use crate::delivery::dispatch::{
    AckAction, AckSink, Credit, CreditWindow, DeliveryMemory, DispatchCommand, Event, Handle, LeaveMode,
    PrefetchProgress,
};
use crate::log::convert::packing::packed;
use crate::platform::background::spawn_scoped;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{REQUEST_TIME_MAX, STREAM_RESPONSES, STREAM_STALL};
use crate::platform::partition::Partition;

type Answer = Result<wire::DispatchResponse, ApiError>;

impl PeerService {
    /// Delivers to a subscriber of another node.
    pub(super) async fn open_dispatch(
        &self,
        mut inbound: Streaming<wire::DispatchRequest>,
    ) -> Result<BoxStream<'static, Answer>, ApiError> {
        let first = Deadline::after(REQUEST_TIME_MAX).limit(inbound.message()).await;
        let first = first.map_err(|_| ApiError::expired())?.map_err(|status| ApiError::unreadable(&status))?;
        let Some(Wire::Open(open)) = first.and_then(|first| first.request) else {
            return Err(ApiError::internal("a node asked for deliveries without saying of what"));
        };
        let (handle, topic) = self.actor(open.group_id, open.topic_id, open.partition, open.subscription_id).await?;
        let taken = (open.has_store || open.one_per_key).then(PrefetchProgress::default);
        let (mut session, events) = self.broker.dispatch.session(CreditWindow::on_demand(), taken.clone());
        session.follows_leases = open.follows_leases;
        session.one_per_key = open.one_per_key;
        session.keeps_leases = open.keeps_leases;
        session.answers_recalls = open.recalls;
        session.identity = open.consumer.map(controls::consumer).unwrap_or_default();
        handle.send(DispatchCommand::Join(session.clone())).await;
        let (answers, outbound) = mpsc::channel(STREAM_RESPONSES);
        let consumer = RemoteConsumer { handle, topic, id: session.id, window: session.window.clone(), taken, answers };
        drop(session);
        spawn_scoped(consumer.run(inbound, events));
        Ok(ReceiverStream::new(outbound).map(|(answer, _memory)| answer).boxed())
    }

    /// Applies the acks, nacks or extensions of a subscriber on another node.
    pub(super) async fn settle_here(&self, request: wire::SettleRequest) -> Result<wire::SettleResponse, ApiError> {
        let (handle, _) =
            self.actor(request.group_id, request.topic_id, request.partition, request.subscription_id).await?;
        let (action, ack_ids) = match request.say {
            Some(settle_request::Say::Ack(ack)) if request.expired => (AckAction::Expire, ack.ack_ids),
            Some(settle_request::Say::Ack(ack)) if request.neutral => (AckAction::Dismiss, ack.ack_ids),
            Some(settle_request::Say::Ack(ack)) => AckRequest::Ack(ack).check()?,
            Some(settle_request::Say::AckInOrder(ack)) => (AckAction::AckInOrder, ack.ack_ids),
            Some(settle_request::Say::Nack(nack)) => match AckRequest::Nack(nack).check()? {
                (AckAction::Nack(Return::Failed { pause_ms: Some(pause_ms), error }), ack_ids) if request.neutral => {
                    (AckAction::Nack(Return::Postponed { pause_ms, error }), ack_ids)
                }
                checked => checked,
            },
            Some(settle_request::Say::JudgeStep(wire::JudgeStep { ack_ids, error, last })) => {
                let attempt = if last { StepAttempt::Last } else { StepAttempt::Other };
                (AckAction::JudgeStep { attempt, error }, ack_ids)
            }
            Some(settle_request::Say::Extend(extend)) => AckRequest::Extend(extend).check()?,
            None => return Err(ApiError::internal("a node said nothing of deliveries")),
        };
        let deliveries = ack_ids.iter().map(|ack_id| AckId::parse(ack_id));
        let deliveries =
            deliveries.collect::<Result<Vec<AckId>, _>>().map_err(|error| ApiError::internal(error.to_string()))?;
        let (answers, mut answered) = mpsc::unbounded_channel();
        handle.send(DispatchCommand::settle(action, &deliveries, &AckSink::Alone(answers))).await;
        let mut settlements = Vec::with_capacity(ack_ids.len());
        while let Some(one) = answered.recv().await {
            settlements.push(settlement(&one));
        }
        Ok(wire::SettleResponse { settlements })
    }

    /// The actor of a subscription in a partition that this node leads.
    async fn actor(
        &self,
        group: u64,
        topic: u64,
        index: u32,
        subscription: u64,
    ) -> Result<(Handle, TopicName), ApiError> {
        let led = self.led(group)?;
        let partition: Partition = self.cluster.partition(TopicId::new(topic), index).await?;
        if partition.group != GroupId::new(group) {
            return Err(ApiError::internal(format!("partition {} is not group {group}", partition.label())));
        }
        let id = SubscriptionId::new(subscription);
        let found = self.cluster.find(|map| map.subscription_by_id(id).cloned()).await?;
        let subscription: Arc<SubscriptionInfo> = found.ok_or_else(|| ApiError::subscription_not_found(&id))?;
        self.cluster.check_open(subscription.topic).await?;
        Ok((self.broker.dispatch.of(&led, &partition, &subscription), partition.topic))
    }
}

/// A dispatch session whose subscriber is connected to another node. That node lends it *credit*, which is the number
/// of messages and bytes that this partition may deliver.
struct RemoteConsumer {
    handle: Handle,
    topic: TopicName,
    id: quorate_model::partition::subscription::deliver::SessionId,
    window: CreditWindow,
    /// The last delivery that the subscriber has taken from its prefetched messages, if it reports that.
    taken: Option<PrefetchProgress>,
    answers: mpsc::Sender<(Answer, Vec<DeliveryMemory>)>,
}

impl RemoteConsumer {
    /// Relays between the subscription's actor and the other node, until either ends the session.
    async fn run(self, mut inbound: Streaming<wire::DispatchRequest>, mut events: mpsc::UnboundedReceiver<Event>) {
        let mut released = self.window.watch();
        let how = loop {
            let sent = tokio::select! {
                event = events.recv() => match event {
                    Some(event) => self.pass_on(event).await,
                    None => return self.gone().await,
                },
                request = inbound.message() => match request.map(|request| request.and_then(|it| it.request)) {
                    Ok(Some(Wire::Credit(v1::Credit { messages, bytes, .. }))) => {
                        self.window.put(Credit { messages: messages.into(), bytes });
                        Ok(())
                    }
                    Ok(Some(Wire::Taken(ack_id))) => {
                        if let (Some(taken), Ok(last)) = (&self.taken, AckId::parse(&ack_id)) {
                            taken.note(last);
                        }
                        Ok(())
                    }
                    Ok(Some(Wire::Detach(keeps))) => break LeaveMode::announced(keeps),
                    Ok(Some(Wire::Open(_)) | None) | Err(_) => break LeaveMode::CutOff,
                },
                Ok(()) = released.changed() => {
                    self.handle.wake();
                    Ok(())
                }
                () = self.handle.ended() => {
                    // The leases of the last deliveries may go to the next leader, so their subscriber must get them.
                    while let Ok(event) = events.try_recv()
                        && self.pass_on(event).await.is_ok()
                    {}
                    return self.gone().await;
                }
            };
            if sent.is_err() {
                break LeaveMode::CutOff;
            }
        };

        self.handle.send(DispatchCommand::Leave { session: self.id, how }).await;
        // Forward the deliveries that the actor made before it processed the detach.
        while how == LeaveMode::Keeps
            && let Some(event) = events.recv().await
        {
            if self.pass_on(event).await.is_err() {
                return;
            }
        }
    }

    /// Sends one of the actor's events to the other node. Fails if that node is gone, or doesn't read its stream.
    async fn pass_on(&self, event: Event) -> Result<(), ()> {
        let content = match event {
            Event::Delivered(deliveries) => {
                let memory = DeliveryMemory::of(&deliveries);
                let wire = |delivery| delivery::convert::to_wire(self.topic.as_str(), delivery);
                for response in packed(deliveries.into_iter().map(wire).collect()) {
                    self.send_holding(Content::Deliveries(response), memory.clone()).await?;
                }
                // Once messages or bytes run out, return the rest of the credit: other partitions need it.
                return if self.window.has_credit() { Ok(()) } else { self.return_credit().await };
            }
            Event::InFlight(_, Credit { messages, bytes }) => Content::InFlight(v1::Credit {
                messages: u32::try_from(messages).unwrap_or(u32::MAX),
                bytes,
                taken: 0,
                ends: false,
            }),
            Event::Waiting => {
                // Large messages use up the byte credit first. The other node lends bytes only together with messages,
                // so the unused message credit goes back to it.
                if self.window.bytes() == 0 {
                    self.return_credit().await?;
                }
                Content::Waiting(true)
            }
            Event::Idle => return self.return_credit().await,
            // Only the subscriber's own node sends this event.
            Event::Detached(_) => return Ok(()),
            Event::Recalled(deliveries) => {
                Content::Recall(v1::Recall { ack_ids: deliveries.iter().map(ToString::to_string).collect() })
            }
            // The results of the subscriber's own acks are returned by `Settle` calls. So it hasn't asked for this
            // result, which reports a lost lease.
            Event::AckResult(result) => Content::LostLease(settlement(&result)),
        };

        self.send(content).await
    }

    async fn return_credit(&self) -> Result<(), ()> {
        let Credit { messages, bytes } = self.window.empty();
        if messages == 0 && bytes == 0 {
            return Ok(());
        }
        let messages = u32::try_from(messages).unwrap_or(u32::MAX);
        self.send(Content::Unspent(v1::Credit { messages, bytes, taken: 0, ends: false })).await
    }

    async fn send(&self, content: Content) -> Result<(), ()> {
        self.send_holding(content, Vec::new()).await
    }

    async fn send_holding(&self, content: Content, memory: Vec<DeliveryMemory>) -> Result<(), ()> {
        let response = wire::DispatchResponse { response: Some(content) };
        self.answers.send_timeout((Ok(response), memory), STREAM_STALL).await.map_err(drop)
    }

    /// Ends the stream with an error that makes the subscriber's node look up the leader again.
    async fn gone(&self) {
        let error = ApiError::no_leader("the partition of this stream");
        let _ = self.answers.send_timeout((Err(error), Vec::new()), STREAM_STALL).await;
    }
}
