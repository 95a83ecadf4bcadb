//! Keeps a session attached to the leaders of its partitions, wherever they are.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use quorate_model::{AckId, PartitionId, SubscriptionInfo};
use quorate_proto::internal::dispatch_request::Request;
use quorate_proto::internal::dispatch_response::Response;
use quorate_proto::{internal as wire, v1};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::delivery;
use crate::delivery::convert::controls;
use crate::delivery::dispatch::{
    AckKind, ConsumerSession, Credit, Delivery, Dispatch, DispatchCommand, Event, Handle, LeaveMode, PrefetchProgress,
};
use crate::net::framing::{Decoded, for_decoding};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{CREDIT_LENT, DETACH_TIMEOUT};
use crate::platform::partition::Partition;
use crate::routing::leaders::KnownLeader;
use crate::routing::peers::Traffic;
use crate::routing::router::{LEADER_POLL, NextHop, Routing};

/// Capacity of the request queue of a remote `Dispatch` stream.
const REMOTE_REQUESTS: usize = 4;

/// A partition to which a consumer's session is no longer attached.
pub struct Lost {
    /// The index of the partition.
    pub partition: u32,
    /// Why the attachment has ended.
    pub error: ApiError,
    /// Whether the messages that the partition has delivered stay in flight, so that the consumer can still ack them.
    pub leases_kept: bool,
}

/// A session's attachments, one per partition.
pub(crate) struct Attachments {
    dispatch: Arc<Dispatch>,
    subscription: Arc<SubscriptionInfo>,
    session: ConsumerSession,
    routing: Routing,
    tasks: JoinSet<Lost>,
    /// For each attached partition, the token that ends its attachment.
    attached: BTreeMap<u32, CancellationToken>,
    /// For each partition whose attachment [`Attachments::end`] is ending, the error to report once it has ended.
    ending: BTreeMap<u32, ApiError>,
    /// Marks the subscription as used for as long as the session exists.
    _in_use: Arc<()>,
    leaving: CancellationToken,
    keeping: CancellationToken,
}

impl Attachments {
    /// Attaches a session to partitions of a subscription's topic.
    pub(crate) fn of(
        dispatch: &Arc<Dispatch>,
        subscription: &Arc<SubscriptionInfo>,
        partitions: Vec<Partition>,
        session: &ConsumerSession,
        routing: Routing,
    ) -> Self {
        let mut attachments = Self {
            dispatch: Arc::clone(dispatch),
            subscription: Arc::clone(subscription),
            session: session.clone(),
            routing,
            tasks: JoinSet::new(),
            attached: BTreeMap::new(),
            ending: BTreeMap::new(),
            _in_use: dispatch.mark_used(subscription.id),
            leaving: CancellationToken::new(),
            keeping: CancellationToken::new(),
        };
        partitions.into_iter().for_each(|partition| attachments.add(partition));
        attachments
    }

    /// Attaches the session to one more partition.
    pub(crate) fn add(&mut self, partition: Partition) {
        let leaving = self.leaving.child_token();
        self.attached.insert(partition.id.index, leaving.clone());
        let attachment = Attachment {
            dispatch: Arc::clone(&self.dispatch),
            subscription: Arc::clone(&self.subscription),
            partition,
            session: self.session.clone(),
            routing: self.routing,
            leaving,
            keeping: self.keeping.clone(),
        };
        self.tasks.spawn(async move {
            let mut has_kept = false;
            let partition = attachment.partition.id.index;
            let error = attachment.keep(&mut has_kept).await;
            let leases_kept = attachment.session.keeps_leases && (has_kept || attachment.keeping.is_cancelled());
            Lost { partition, error, leases_kept }
        });
    }

    /// Whether the partition with this index is attached, or waits for its leader.
    pub(crate) fn has(&self, partition: u32) -> bool {
        self.attached.contains_key(&partition)
    }

    /// Ends the attachment of one partition. [`Attachments::lost`] then reports it with this error.
    pub(crate) fn end(&mut self, partition: u32, error: ApiError) {
        if let Some(leaving) = self.attached.remove(&partition) {
            self.ending.insert(partition, error);
            leaving.cancel();
        }
    }

    /// Resolves when a partition can't be kept attached.
    pub(crate) async fn lost(&mut self) -> Lost {
        loop {
            match self.tasks.join_next().await {
                Some(Ok(Lost { partition, error, leases_kept })) => {
                    self.attached.remove(&partition);
                    return Lost { partition, error: self.ending.remove(&partition).unwrap_or(error), leases_kept };
                }
                Some(Err(broken)) => tracing::error!(%broken, "an attachment ended before its time"),
                None => std::future::pending().await,
            }
        }
    }

    /// Whether every attachment has ended, and [`Attachments::lost`] has reported it.
    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Ends all attachments, and leaves the messages in flight. [`Attachments::lost`] reports each partition only after
    /// that partition's last delivery has been sent to the session.
    pub(crate) fn leave_keeping_leases(&self) {
        self.keeping.cancel();
        self.leaving.cancel();
    }

    /// Detaches the session, whose messages stay in flight until their ack deadlines. Returns the deliveries that were
    /// still on their way to the session. The caller must hold no clone of the session, because a clone keeps `events`
    /// open, and this call waits for that channel to close.
    pub(crate) async fn detach(self, mut events: mpsc::UnboundedReceiver<Event>) -> Vec<Delivery> {
        self.keeping.cancel();
        drop(self);
        let until = Deadline::of_request_or(DETACH_TIMEOUT);
        let mut deliveries = Vec::new();
        while let Ok(Some(event)) = until.limit(events.recv()).await {
            if let Event::Delivered(more) = event {
                deliveries.extend(more);
            }
        }
        deliveries
    }
}

impl Drop for Attachments {
    /// Closes the session. Its in-flight messages are redelivered, unless it was detached.
    fn drop(&mut self) {
        self.leaving.cancel();
        // Don't abort the tasks: each notifies its leader, then ends.
        self.tasks.detach_all();
    }
}

/// Attaches one session to the leader of one partition.
struct Attachment {
    dispatch: Arc<Dispatch>,
    subscription: Arc<SubscriptionInfo>,
    partition: Partition,
    session: ConsumerSession,
    routing: Routing,
    leaving: CancellationToken,
    keeping: CancellationToken,
}

impl Attachment {
    /// Reattaches after every leader change, until the session leaves or an error is final. Sets `has_kept` if the last
    /// dispatch actor ran on this node, and has left its leases to the next leader.
    async fn keep(&self, has_kept: &mut bool) -> ApiError {
        let mut attempt = 0;
        loop {
            *has_kept = false;
            let next_hop = self.dispatch.cluster.router.route(self.partition.target(), attempt);
            let has_leader = next_hop.is_some();
            let ended = match next_hop {
                None => Err(ApiError::no_leader(&self.partition.label())),
                Some(NextHop::Local(group)) => {
                    let handle = self.dispatch.of(&group, &self.partition, &self.subscription);
                    self.local(&handle).await;
                    *has_kept = handle.has_kept_leases();
                    Ok(())
                }
                Some(NextHop::Remote(leader)) if self.routing == Routing::Direct => {
                    Err(ApiError::not_leader(&self.partition.label(), leader, &self.dispatch.cluster.map.current()))
                }
                Some(NextHop::Remote(leader)) => self.remote(leader).await,
            };

            if self.session.follows_leases {
                // The leases have ended with the attachment.
                self.session.send(Event::InFlight(self.partition.id.index, Credit::default()));
            }
            if self.session.answers_recalls && has_leader {
                self.session.send(Event::Detached(self.partition.id));
            }

            if self.leaving.is_cancelled() {
                return ApiError::draining();
            }
            if self.dispatch.cluster.map.current().subscription_by_id(self.subscription.id).is_none() {
                return ApiError::subscription_not_found(&self.subscription.name);
            }
            match ended {
                Err(error) if self.routing == Routing::Direct || !error.is_about_leadership() => return error,
                Ok(()) if self.routing == Routing::Direct => return ApiError::no_leader(&self.partition.label()),
                _ => {}
            }

            attempt += 1;
            tokio::select! {
                () = sleep(LEADER_POLL) => {}
                () = self.leaving.cancelled() => return ApiError::draining(),
            }
        }
    }

    /// Attaches the session to a dispatch actor on this node, until the actor ends or the session leaves.
    async fn local(&self, handle: &Handle) {
        let mut filled = self.session.window.watch();
        self.reset();
        if !handle.send(DispatchCommand::Join(self.session.clone())).await {
            return;
        }
        loop {
            tokio::select! {
                () = self.leaving.cancelled() => break,
                () = handle.ended() => return,
                changed = filled.changed() => match changed {
                    Ok(()) => handle.wake(),
                    Err(_) => break,
                },
            }
        }
        handle
            .send(DispatchCommand::Leave {
                session: self.session.id,
                how: LeaveMode::announced(self.keeping.is_cancelled()),
            })
            .await;
        if self.keeping.is_cancelled() {
            handle.barrier().await;
        }
    }

    /// Resets the prefetch progress, because a new dispatcher uses different lease ids.
    fn reset(&self) {
        if let Some(taken) = &self.session.taken {
            taken.forget(self.partition.id);
        }
    }

    /// Attaches the session to a dispatch actor on another node, until the actor ends, the session leaves, or that
    /// leader is abandoned. Whenever that node asks for credit, it is lent a part of the session's.
    async fn remote(&self, leader: KnownLeader) -> Result<(), ApiError> {
        let client = self.dispatch.cluster.peers.client(leader.node, Traffic::Records);
        let mut client = client.ok_or_else(|| ApiError::no_leader(&self.partition.label()))?;
        let (requests, receiver) = mpsc::channel(REMOTE_REQUESTS);
        let open = wire::DispatchOpen {
            group_id: self.partition.group.get(),
            topic_id: self.partition.id.topic.get(),
            partition: self.partition.id.index,
            subscription_id: self.subscription.id.get(),
            has_store: self.session.taken.is_some() && !self.session.one_per_key,
            one_per_key: self.session.one_per_key,
            follows_leases: self.session.follows_leases,
            keeps_leases: self.session.keeps_leases,
            recalls: self.session.answers_recalls,
            consumer: Some(controls::wire_consumer(&self.session.identity)),
        };
        self.reset();

        let broken = move |status: tonic::Status| ApiError::from_peer(leader.node, &status);
        let _ = requests.send(request(Request::Open(open))).await;
        let opening = client.dispatch(for_decoding(ReceiverStream::new(receiver)));
        let mut abandoned = self.dispatch.cluster.router.abandoned(self.partition.group, leader);
        let responses = tokio::select! {
            error = &mut abandoned => return Err(error),
            responses = opening => Decoded::new(responses.map_err(broken)?),
            () = self.leaving.cancelled() => return Ok(()),
        };

        let mut remote_stream = RemoteStream {
            session: &self.session,
            partition: self.partition.id,
            requests,
            lent: Credit::default(),
            waiting: false,
            reported: None,
        };
        let ended = tokio::select! {
            ended = remote_stream.run(responses, &self.leaving, &self.keeping) => ended.map_err(broken),
            error = abandoned => Err(error),
        };
        self.session.window.put(remote_stream.lent);
        ended
    }
}

/// A stream from a remote leader, with the credit that was lent to it.
struct RemoteStream<'a> {
    session: &'a ConsumerSession,
    partition: PartitionId,
    requests: mpsc::Sender<wire::DispatchRequest>,
    lent: Credit,
    /// Whether the leader has requested more credit.
    waiting: bool,
    /// The last delivery of which the leader has been told that the application took it.
    reported: Option<AckId>,
}

impl RemoteStream<'_> {
    async fn run(
        &mut self,
        mut responses: Decoded<wire::DispatchResponse>,
        leaving: &CancellationToken,
        keeping: &CancellationToken,
    ) -> Result<(), tonic::Status> {
        let mut filled = self.session.window.watch();
        let mut taken = self.session.taken.as_ref().map(PrefetchProgress::watch);
        let mut detached = false;
        loop {
            tokio::select! {
                response = responses.next() => match response.transpose()? {
                    Some(response) => self.handle_response(response)?,
                    None => return Ok(()),
                },
                Ok(()) = filled.changed(), if self.waiting => {}
                () = changed(&mut taken) => self.report_taken().await,
                () = leaving.cancelled(), if !detached => {
                    self.report_taken().await;
                    // Wait for the leader to end the stream. The leader would take a dropped stream for a crash of the
                    // consumer, and count a failed attempt.
                    detached = true;
                    let _ = self.requests.send(request(Request::Detach(keeping.is_cancelled()))).await;
                }
            }
            if self.waiting && !detached && self.session.memory.has_room() {
                self.lend().await;
            }
        }
    }

    fn handle_response(&mut self, response: wire::DispatchResponse) -> Result<(), ApiError> {
        match response.response {
            Some(Response::Deliveries(v1::Deliveries { deliveries })) => {
                let sizes = deliveries.iter().filter_map(|delivery| delivery.message.as_ref()?.message.as_ref());
                let bytes: u64 = sizes.map(|message| message.data.len() as u64).sum();
                self.lent.messages = self.lent.messages.saturating_sub(deliveries.len() as u64);
                self.lent.bytes = self.lent.bytes.saturating_sub(bytes);
                let mut deliveries =
                    deliveries.into_iter().map(delivery::convert::from_wire).collect::<Result<Vec<_>, _>>()?;
                self.session.memory.charge(&mut deliveries);
                self.session.send(Event::Delivered(deliveries));
            }

            Some(Response::InFlight(v1::Credit { messages, bytes, .. })) => {
                self.session.send(Event::InFlight(self.partition.index, Credit { messages: messages.into(), bytes }));
            }
            Some(Response::Recall(v1::Recall { ack_ids })) => {
                let deliveries = ack_ids.iter().filter_map(|ack_id| AckId::parse(ack_id).ok());
                self.session.send(Event::Recalled(deliveries.collect()));
            }
            Some(Response::LostLease(settlement)) => {
                if let Some(result) = delivery::convert::result_from_wire(&settlement, AckKind::Extend) {
                    self.session.send(Event::AckResult(result));
                }
            }

            Some(Response::Waiting(_)) => self.waiting = true,
            Some(Response::Unspent(v1::Credit { messages, bytes, .. })) => {
                let unspent =
                    Credit { messages: u64::from(messages).min(self.lent.messages), bytes: bytes.min(self.lent.bytes) };
                self.lent.messages -= unspent.messages;
                self.lent.bytes -= unspent.bytes;
                self.session.window.put(unspent);
            }
            None => {}
        }
        Ok(())
    }

    /// Reports to the leader the last delivery that the application took.
    async fn report_taken(&mut self) {
        let last = self.session.taken.as_ref().and_then(|taken| taken.last(self.partition));
        if let Some(last) = last.filter(|last| self.reported != Some(*last)) {
            self.reported = Some(last);
            let _ = self.requests.send(request(Request::Taken(last.to_string()))).await;
        }
    }

    /// Moves a part of the session's credit to the leader, if the session has any.
    async fn lend(&mut self) {
        let Credit { messages, bytes } = self.session.window.split(CREDIT_LENT);
        if messages == 0 {
            return;
        }
        self.waiting = false;
        self.lent.messages += messages;
        self.lent.bytes += bytes;
        let credit = v1::Credit { messages: u32::try_from(messages).unwrap_or(u32::MAX), bytes, taken: 0, ends: false };
        let _ = self.requests.send(request(Request::Credit(credit))).await;
    }
}

/// Resolves when the application takes a delivery. Never resolves if the client doesn't prefetch.
async fn changed(taken: &mut Option<watch::Receiver<()>>) {
    let changed = match taken {
        Some(taken) => taken.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending::<()>().await;
    }
}

fn request(request: Request) -> wire::DispatchRequest {
    wire::DispatchRequest { request: Some(request) }
}
