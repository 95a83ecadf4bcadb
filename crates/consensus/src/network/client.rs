//! openraft's network traits over links.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use parking_lot::{Mutex, MutexGuard};
use quorate_model::GroupId;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_proto::internal::{self as wire, envelope::Body};
use quorate_storage::RaftLog;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::commits::CommitPacer;
use super::link::{Link, SessionSender};
use super::peers::Peers;
use super::throttle::Throttle;
use super::{Class, SESSION_BYTES, SESSION_WINDOW};
use crate::codec;
use crate::comparison::digest;
use crate::log_store::LastAppended;
use crate::tasks::Tasks;
use crate::types::{LogId, Member, Snapshot, Types, Vote};

type AppendResponses<'s> = BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>;

/// Creates the network clients of one group.
pub(crate) struct NetworkFactory {
    group: u64,
    peers: Peers,
    appended: LastAppended,
    log: RaftLog,
}

impl NetworkFactory {
    pub(crate) fn new(group: u64, peers: Peers, appended: LastAppended, log: RaftLog) -> Self {
        Self { group, peers, appended, log }
    }

    fn client(&self, target: u64, member: Member, class: Class) -> Client {
        Client {
            group: self.group,
            target,
            class,
            link: self.peers.link(member.node, class),
            throttle: self.peers.throttle().clone(),
            control: self.peers.link(member.node, Class::Control),
            appended: self.appended.clone(),
            log: self.log.clone(),
            tasks: self.peers.tasks().clone(),
        }
    }
}

impl RaftNetworkFactory<Types> for NetworkFactory {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Member) -> Client {
        self.client(target, *node, Class::Data)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Client {
        self.client(target, *node, Class::Control)
    }
}

/// A group's network client for one remote replica.
pub(crate) struct Client {
    group: u64,
    target: u64,
    class: Class,
    /// The link that carries `class`.
    link: Link,
    throttle: Throttle,
    /// The control link, used for votes and leadership transfers.
    control: Link,
    appended: LastAppended,
    log: RaftLog,
    tasks: Tasks,
}

impl Client {
    async fn call(&self, link: &Link, body: Body, option: &RPCOption) -> Result<Body, Unreachable<Types>> {
        let call = link.call(self.group, self.target, body);
        match tokio::time::timeout(option.hard_ttl(), call).await {
            Ok(answer) => answer.map_err(|error| Unreachable::new(&error)),
            Err(elapsed) => Err(Unreachable::new(&elapsed)),
        }
    }

    async fn ask_vote(&self, body: Body, option: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let Body::VoteReply(reply) = self.call(&self.control, body, &option).await? else {
            return Err(unexpected());
        };
        let vote = codec::wire_to_vote(reply.vote.ok_or_else(unexpected)?);
        Ok(VoteResponse::new(vote, reply.last_log_id.map(codec::wire_to_log_id), reply.granted))
    }

    /// Sends a heartbeat as a single request on the control connection.
    async fn append_once<S>(&self, mut input: S, option: RPCOption) -> Result<AppendResponses<'static>, RPCError<Types>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let Some(request) = input.next().await else {
            return Ok(stream::empty().boxed());
        };
        let body = Body::Append(append_to_wire(request, Part::Single));
        let Body::AppendReply(reply) = self.call(&self.link, body, &option).await? else {
            return Err(unexpected());
        };
        let result = append_result(reply)?;
        Ok(stream::once(async move { Ok(result) }).boxed())
    }

    /// Opens a replication session: pipelined requests, with responses in the same order.
    async fn append_session<S>(&self, mut input: S) -> Result<AppendResponses<'static>, RPCError<Types>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let session = match self.link.open_session(self.group, self.target) {
            Ok(session) => session,
            Err(error) => {
                // openraft's back-off runs inside its input stream. Failing without polling it would make openraft spin
                // on a dead peer.
                let _ = input.next().await;
                return Err(Unreachable::new(&error).into());
            }
        };

        // Only the planted bug tracks the last entry that was sent, to report it as stored.
        let sent = is_planted(Bug::SentCountedAsStored).then(|| Arc::new(Mutex::new(None)));
        let newest = sent.clone();
        let input = input.inspect(move |request| {
            if let (Some(newest), Some(last)) = (&newest, request.entries.last()) {
                *newest.lock() = Some(last.log_id);
            }
        });

        let window = Window::new(self.link.budget(), self.throttle.clone(), self.target);
        // Every node acts on the metadata that it has applied, so its commits are announced at once.
        let pacer = (self.group != GroupId::METADATA.get()).then(|| CommitPacer::new(self.appended.clone()));
        // The task that sends the requests must end when the response stream is dropped, because openraft holds a lock
        // inside the input stream. Dropping `Pump` aborts it.
        let pumping = pump(input, pacer, session.requests.clone(), window.clone(), self.log.clone());
        let task = self.tasks.spawn("raft_replication", pumping);
        let pump = Pump { task, requests: session.requests.clone() };

        let responses = stream::unfold(Some((session, window, sent, pump)), |mut state| async move {
            let (session, window, sent, _pump) = state.as_mut()?;
            let result = match session.responses.next().await.map(|answer| answer.body) {
                Some(Some(Body::AppendReply(reply))) => {
                    window.answered();
                    append_result(reply)
                }
                Some(Some(Body::SessionEnd(_))) => return None,
                Some(Some(Body::Refusal(refusal))) => Err(Unreachable::from_string(refusal.reason).into()),
                Some(_) => Err(unexpected()),
                None => Err(Unreachable::from_string("connection lost during replication").into()),
            };
            // The session goes on only if the follower accepted the entries.
            let Ok(Ok(matching)) = result else { return Some((result, None)) };
            let sent = sent.as_ref().and_then(|sent| *sent.lock());
            Some((Ok(Ok(matching.max(sent))), state))
        });
        Ok(responses.boxed())
    }
}

/// Forwards requests until openraft's stream ends, then half-closes the session. openraft's first stream to a follower
/// is a finite probe, and replication stalls unless its response stream ends too.
async fn pump<S>(mut input: S, mut pacer: Option<CommitPacer>, requests: SessionSender, window: Window, log: RaftLog)
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin,
{
    let mut part = Part::First;
    while let Some(mut request) = input.next().await {
        let round_trip = window.round_trip();
        let last = request.entries.last().map(|entry| entry.log_id.index);
        if let Some(pacer) = &mut pacer {
            pacer.delay_commit(&mut request, round_trip);
        }
        let prev_digest = match request.prev_log_id {
            Some(prev) if part == Part::First => Box::pin(digest_of(&log, prev)).await,
            _ => None,
        };
        window.acquire(&request).await;
        if requests.send(Body::Append(wire::Append { prev_digest, ..append_to_wire(request, part) })).await.is_err() {
            return;
        }
        // The first request may be a probe. openraft sends no more entries until its stream has ended.
        if let (Some(pacer), Some(last), Part::Later) = (&mut pacer, last, part) {
            pacer.wait_for_entries(last, round_trip).await;
        }
        part = Part::Later;
    }
    let _ = requests.send(Body::SessionEnd(wire::SessionEnd {})).await;
}

/// The digest of an entry, unless it is purged or unreadable.
async fn digest_of(log: &RaftLog, id: LogId) -> Option<u64> {
    let entries = log.read(id.index..id.index + 1, 1).await.ok()?;
    entries.first().filter(|entry| entry.id == codec::log_id_to_entry_id(&id)).map(digest)
}

/// Flow control for one replication session. Requests in flight are limited to what the follower buffers, so that a
/// slow group can't block the link. Bytes in flight are limited per session and per link, so that a follower catching
/// up in many groups can't exhaust either node's memory.
#[derive(Clone)]
struct Window {
    requests: Arc<Semaphore>,
    session_bytes: Arc<Semaphore>,
    link_bytes: Arc<Semaphore>,
    in_flight: Arc<Mutex<InFlight>>,
    throttle: Throttle,
    target: u64,
}

#[derive(Default)]
struct InFlight {
    /// When each unanswered request was sent, and the permits that it holds in the window.
    requests: VecDeque<(Instant, [OwnedSemaphorePermit; 3])>,
    /// Round-trip time of the last response.
    round_trip: Duration,
}

impl Window {
    fn new(link_bytes: Arc<Semaphore>, throttle: Throttle, target: u64) -> Self {
        Self {
            requests: Arc::new(Semaphore::new(SESSION_WINDOW)),
            session_bytes: Arc::new(Semaphore::new(SESSION_BYTES as usize)),
            link_bytes,
            in_flight: Arc::default(),
            throttle,
            target,
        }
    }

    async fn acquire(&self, request: &AppendEntriesRequest<Types>) {
        let bytes: usize = request.entries.iter().map(codec::entry_bytes).sum();
        self.throttle.wait(self.target, request.entries.first().map_or(u64::MAX, |it| it.log_id.index), bytes).await;
        // A request larger than the session's budget takes all of it, and so is sent alone.
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).clamp(1, SESSION_BYTES);
        // These semaphores are never closed.
        let Ok(slot) = Arc::clone(&self.requests).acquire_owned().await else { return };
        let Ok(of_session) = Arc::clone(&self.session_bytes).acquire_many_owned(bytes).await else { return };
        let Ok(of_link) = Arc::clone(&self.link_bytes).acquire_many_owned(bytes).await else { return };
        let mut in_flight = self.lock();
        assert!(in_flight.requests.len() < SESSION_WINDOW, "more requests in flight than the follower buffers");
        in_flight.requests.push_back((Instant::now(), [slot, of_session, of_link]));
    }

    /// Releases the oldest request's permits. Responses arrive in request order.
    fn answered(&self) {
        let mut in_flight = self.lock();
        if let Some((sent_at, _)) = in_flight.requests.pop_front() {
            in_flight.round_trip = sent_at.elapsed();
        }
    }

    fn round_trip(&self) -> Duration {
        self.lock().round_trip
    }

    fn lock(&self) -> MutexGuard<'_, InFlight> {
        self.in_flight.lock()
    }
}

/// Handle of the task that sends a session's requests. Dropping it also ends the session on the follower.
struct Pump {
    task: tokio::task::JoinHandle<()>,
    requests: SessionSender,
}

impl Drop for Pump {
    fn drop(&mut self) {
        self.task.abort();
        // If the outbox is full, the follower keeps an idle session until the link closes, which costs little.
        let _ = self.requests.try_send(Body::SessionEnd(wire::SessionEnd {}));
    }
}

impl NetBackoff<Types> for Client {
    /// Returns `None`, which selects the back-off in openraft's configuration.
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetStreamAppend<Types> for Client {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResponses<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            match self.class {
                Class::Control => self.append_once(input, option).await,
                Class::Data | Class::Forward => self.append_session(input).await,
            }
        })
    }
}

impl NetVote<Types> for Client {
    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_vote(Body::Vote(vote_request_to_wire(&rpc)), option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_vote(Body::PreVote(vote_request_to_wire(&rpc)), option).await
    }
}

impl NetSnapshot<Types> for Client {
    type SnapshotData = Bytes;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let membership = &snapshot.meta.last_membership;
        let body = Body::Snapshot(wire::Snapshot {
            vote: Some(codec::vote_to_wire(&vote)),
            last_log_id: snapshot.meta.last_log_id.as_ref().map(codec::log_id_to_wire),
            membership: codec::stored_membership_to_bytes(membership),
            data: snapshot.snapshot,
        });
        let answer = tokio::select! {
            answer = self.call(&self.link, body, &option) => answer?,
            closed = cancel => return Err(closed.into()),
        };
        let Body::SnapshotReply(reply) = answer else {
            return Err(Unreachable::from_string("unexpected answer").into());
        };
        let vote = reply.vote.ok_or_else(|| Unreachable::<Types>::from_string("answer without a vote"))?;
        Ok(SnapshotResponse::new(codec::wire_to_vote(vote)))
    }
}

impl NetTransferLeader<Types> for Client {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let body = Body::TransferLeader(wire::TransferLeader {
            from_leader: Some(codec::vote_to_wire(req.from_leader())),
            to: *req.to_node_id(),
            last_log_id: req.last_log_id().map(codec::log_id_to_wire),
        });
        let Body::TransferLeaderReply(reply) = self.call(&self.control, body, &option).await? else {
            return Err(unexpected());
        };
        // Report a refused transfer to openraft as a failed call.
        if reply.refusal.is_empty() { Ok(Ok(())) } else { Err(Unreachable::from_string(reply.refusal).into()) }
    }
}

/// The position of an append request in its session.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    /// A standalone request, outside any session.
    Single,
    /// The request that opens a session.
    First,
    /// Any later request of a session.
    Later,
}

fn append_to_wire(request: AppendEntriesRequest<Types>, part: Part) -> wire::Append {
    wire::Append {
        vote: Some(codec::vote_to_wire(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(codec::log_id_to_wire),
        leader_commit: request.leader_commit.as_ref().map(codec::log_id_to_wire),
        entries: request.entries.into_iter().map(codec::entry_to_wire).collect(),
        single: part == Part::Single,
        opens_session: part == Part::First,
        prev_digest: None,
    }
}

fn append_result(reply: wire::AppendReply) -> Result<AppendResult<Types>, RPCError<Types>> {
    use wire::append_reply::Outcome;
    match reply.outcome {
        Some(Outcome::Matching(matching)) => Ok(Ok(matching.log_id.map(codec::wire_to_log_id))),
        Some(Outcome::Conflict(id)) => Ok(Err(AppendError::Conflict { log_id: codec::wire_to_log_id(id), hint: None })),
        Some(Outcome::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(codec::wire_to_vote(vote)))),
        None => Err(unexpected()),
    }
}

fn vote_request_to_wire(request: &VoteRequest<Types>) -> wire::Vote {
    wire::Vote {
        vote: Some(codec::vote_to_wire(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(codec::log_id_to_wire),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    }
}

fn unexpected() -> RPCError<Types> {
    Unreachable::from_string("unexpected answer").into()
}
