//! The server side of peer streams: checks the peer, routes each request to its group, and sends the response.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::{Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft_rt::{Mpsc as _, MpscSender as _};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Appended, GroupId, PartitionCommand, ReplicaId};
use quorate_proto::internal::{self as wire, Envelope, envelope::Body};
use tokio::sync::mpsc;
use tokio::task::unconstrained;
use tonic::Status;
use tonic::body::Body as HttpBody;
use tonic::server::NamedService;

use super::requests::{answer, append_from_wire, append_reply, run_session};
use super::streams::{self, Incoming};
use super::{
    Class, FORWARD_TIME_MAX, HELLO_TIMEOUT, Identity, OTHER_REPLICA, OUTBOX_ENVELOPES, SESSION_WINDOW, address, refusal,
};
use crate::admission::{Overload, Permit};
use crate::codec;
use crate::detection::space::DiskLevel;
use crate::env::CertifiedNode;
use crate::group::{ProposeError, RaftGroup};
use crate::groups::RaftGroups;
use crate::runtime::queue::{self, CompactQueue};
use crate::tasks::Tasks;
use crate::types::Types;
use crate::{comparison, repair};

/// No caller waits longer than this for a single response.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(20);

/// The service `RaftService` of a node's peer listener.
#[derive(Clone)]
pub struct RaftService {
    groups: RaftGroups,
}

impl RaftService {
    pub(crate) fn new(groups: RaftGroups) -> Self {
        Self { groups }
    }

    /// Returns at once, so that the response headers are sent. A task serves the stream until it ends.
    fn accept(&self, request: http::Request<HttpBody>) -> http::Response<HttpBody> {
        if Class::ALL.iter().all(|class| class.path() != request.uri().path()) {
            return Status::unimplemented("").into_http();
        }
        let (outbox, waiting) = mpsc::channel(OUTBOX_ENVELOPES);
        let certified = request.extensions().get::<CertifiedNode>().copied();
        let inbound = Inbound { groups: self.groups.clone(), outbox, sessions: BTreeMap::new(), certified };
        self.groups.tasks().spawn("peer_stream", inbound.run(Incoming::new(request.into_body())));
        streams::response(waiting)
    }
}

impl NamedService for RaftService {
    const NAME: &'static str = quorate_proto::internal::raft_service_server::SERVICE_NAME;
}

impl tower::Service<http::Request<HttpBody>> for RaftService {
    type Response = http::Response<HttpBody>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<HttpBody>) -> Self::Future {
        ready(Ok(self.accept(request)))
    }
}

/// One peer's stream to this node.
struct Inbound {
    groups: RaftGroups,
    outbox: mpsc::Sender<Envelope>,
    sessions: BTreeMap<u64, queue::Sender<AppendEntriesRequest<Types>>>,
    /// The node named in the peer's certificate, if it presented one.
    certified: Option<CertifiedNode>,
}

impl Inbound {
    /// Checks the peer's `Hello`, and then serves its requests until the stream ends or the peer is no longer accepted.
    async fn run(mut self, mut incoming: Incoming) {
        let Ok(Ok(Some(first))) = tokio::time::timeout(HELLO_TIMEOUT, incoming.next()).await else { return };
        let mut envelopes = first.envelopes.into_iter();
        let Some(Body::Hello(hello)) = envelopes.next().and_then(|envelope| envelope.body) else { return };

        let identity = Identity::from(hello.clone());
        if let Some(reason) = self.rejection_reason(hello) {
            self.log_refusal(&identity, &reason);
            if self.groups.is_unused_cluster(&identity) {
                self.groups.report_failure(format!(
                    "{reason}. This node has founded a new cluster, because its data directory was empty. Remove the directory, start the node with `--join` and without its number, and let it take the old one's place with `quorate node replace`"
                ));
            }
            let _ = self.outbox.send(address(0, 0, 0, refusal(&reason))).await;
            return;
        }

        let _ = self.outbox.send(self.groups.peers().hello(identity.node)).await;
        for envelope in envelopes {
            self.serve(envelope).await;
        }

        while let Ok(Some(frame)) = incoming.next().await {
            // Check again for each frame: the cluster map may since show that the peer's disk was replaced, and it must
            // not keep voting.
            if let Some(reason) = self.groups.peers().rejection_reason(&identity) {
                self.log_refusal(&identity, &reason);
                return;
            }
            self.groups.peers().detector().heard(identity.node);
            for envelope in frame.envelopes {
                match envelope.body {
                    Some(Body::NodeHeartbeat(heartbeat)) => {
                        let env = self.groups.peers().env();
                        env.record_peer_clock(identity.node, heartbeat.clock_ms, heartbeat.agreed_time_ms);
                        if let Some(position) = heartbeat.position.map(codec::wire_to_position) {
                            self.groups.peers().history().record_peer_position(identity.node, position);
                        }
                        self.groups.peers().detector().heartbeat(identity.node, heartbeat);
                    }
                    _ => self.serve(envelope).await,
                }
            }
        }
    }

    fn rejection_reason(&self, hello: wire::Hello) -> Option<String> {
        let other = self.certified.filter(|certified| certified.0.get() != hello.node_id);
        let borrowed =
            |other: CertifiedNode| format!("node {} shows the certificate of node {}", hello.node_id, other.0);
        other.map(borrowed).or_else(|| self.groups.peers().accept_hello(hello).err())
    }

    /// Logs a refused connection with a rate limit, because the peer reconnects several times a second.
    fn log_refusal(&self, identity: &Identity, reason: &str) {
        if let Some(times) = self.groups.peers().refusals().note(identity.node, reason) {
            tracing::warn!(node = identity.node, reason, times, "refused the connection of another node");
        }
    }

    /// Routes one request. Slow work runs in tasks, so that it doesn't delay the other groups on this stream.
    async fn serve(&mut self, request: Envelope) {
        let Envelope { group_id, to_replica_id, call_id, body } = request;
        let reply = Reply { outbox: self.outbox.clone(), group_id, call_id };
        if let Some(Body::SessionEnd(_)) = body {
            self.sessions.remove(&call_id);
            return;
        }

        // Repairs also read replicas that aren't open.
        if let Some(request @ (Body::FetchEntry(_) | Body::VerifyReplica(_))) = body {
            let groups = self.groups.clone();
            let group = GroupId::new(group_id);
            let replica = ReplicaId::new(to_replica_id);
            let answering = async move { reply.send(repair::answer(&groups, group, replica, request).await).await };
            self.groups.tasks().spawn("peer_request", answering);
            return;
        }

        let Some(group) = self.groups.get(GroupId::new(group_id)) else {
            return reply.send(refusal(&format!("group {group_id} is not open on this node"))).await;
        };
        if group.replica().get() != to_replica_id {
            let held = group.replica();
            return reply.send(refusal(&format!("{OTHER_REPLICA} {held}, not {to_replica_id}"))).await;
        }

        match body {
            Some(Body::Append(append)) if !append.single => self.serve_session(&group, append, reply).await,
            Some(Body::Propose(propose)) => self.serve_propose(group, propose, reply).await,
            Some(
                body @ (Body::DigestLog(_) | Body::DigestState(_) | Body::Comparison(_) | Body::ComparisonResult(_)),
            ) => {
                reply.send_later(self.groups.tasks(), comparison::answer(self.groups.clone(), group, body));
            }
            Some(body) => reply.send_later(self.groups.tasks(), async move { answer(&group, body).await }),
            None => reply.send(refusal(&"unknown request")).await,
        }
    }

    /// Proposes a command that another node has forwarded, and replies with its outcome.
    async fn serve_propose(&self, group: RaftGroup, propose: wire::Propose, reply: Reply) {
        let time = Duration::from_millis(u64::from(propose.timeout_ms)).min(FORWARD_TIME_MAX);
        let permit = match self.admit(group.id(), propose.command.len()) {
            Ok(permit) => permit,
            Err(overload) => return reply.send(propose_reply(Err(ProposeError::Overloaded(overload)))).await,
        };

        // The sender may have learned of a cluster upgrade before this node.
        self.groups.raise_level(propose.cluster_level);
        let command = match group.id() {
            GroupId::METADATA => propose.command,
            _ => PartitionCommand::proposed_at(propose.command, self.groups.peers().env().wall_clock_ms()),
        };

        let mut proposing = Box::pin(async move {
            if is_planted(Bug::AnswerBeforeCommit) && group.id() != GroupId::METADATA {
                let base_offset = group.progress().borrow().end;
                drop(group.submit(command).await);
                let appended = Appended { base_offset, count: 1, duplicate: false };
                return reply.send(propose_reply(Ok(quorate_model::Reply::Partition(Ok(appended))))).await;
            }
            let outcome = tokio::time::timeout(time, group.propose(command)).await;
            // Release the permit even after a timeout. The command may still commit, but no caller waits for it.
            drop(permit);
            let late = |_| Err(ProposeError::Unknown { why: "no quorum within the sender's time".to_owned() });
            reply.send(propose_reply(outcome.unwrap_or_else(late))).await;
        });

        // The first poll enqueues the proposal, which preserves arrival order. The rest runs in a task, so that one
        // group can't block the others. The poll is unconstrained, because it would return without enqueueing once
        // tokio's budget is used up.
        if futures::poll!(unconstrained(proposing.as_mut())).is_pending() {
            self.groups.tasks().spawn("peer_request", proposing);
        }
    }

    /// Applies admission control to a forwarded command. The metadata group is exempt: its commands are small, and may
    /// be needed to relieve the overload.
    fn admit(&self, group: GroupId, bytes: usize) -> Result<Option<Permit>, Overload> {
        if group == GroupId::METADATA {
            return Ok(None);
        }
        let admission = self.groups.admission();
        admission.check_write_queue()?;
        admission.admit(bytes).map(Some)
    }

    async fn serve_session(&mut self, group: &RaftGroup, append: wire::Append, reply: Reply) {
        let call_id = reply.call_id;
        if !append.opens_session && !self.sessions.contains_key(&call_id) {
            // The request is left over from a session that has ended.
            return;
        }
        group.on_leader_append(&append);
        let prev_digest = append.prev_digest;
        // A full disk's reserve is kept for restarting and for freeing space. The leader resends the entries, or sends
        // a snapshot once retention has removed them.
        let level = self.groups.peers().detector().disk_level();
        if level >= DiskLevel::Full && append.entries.iter().any(|entry| codec::is_refused_at(entry, level)) {
            self.sessions.remove(&call_id);
            return reply.send(refusal(&"the disk of this node is full")).await;
        }
        let request = match append_from_wire(append) {
            Ok(request) => request,
            Err(error) => return reply.send(refusal(&error)).await,
        };
        let requests = self.sessions.entry(call_id).or_insert_with(|| {
            let (requests, receiver) = CompactQueue::channel(SESSION_WINDOW);
            let answering = answer_session(run_session(group, receiver, prev_digest), reply);
            self.groups.tasks().spawn("raft_replication", answering);
            requests
        });
        // The leader respects the session window, so this send doesn't wait and can't block other groups.
        if requests.send(request).await.is_err() {
            self.sessions.remove(&call_id);
        }
    }
}

async fn answer_session<E: std::fmt::Display>(
    results: impl Stream<Item = Result<AppendResult<Types>, E>> + Send,
    reply: Reply,
) {
    let mut results = std::pin::pin!(results);
    while let Some(result) = results.next().await {
        match result {
            Ok(result) => reply.send(append_reply(&result)).await,
            Err(fatal) => return reply.send(refusal(&fatal)).await,
        }
    }
    reply.send(Body::SessionEnd(wire::SessionEnd {})).await;
}

/// The destination of a request's responses.
struct Reply {
    outbox: mpsc::Sender<Envelope>,
    group_id: u64,
    call_id: u64,
}

impl Reply {
    /// Sends a response once it is ready. Gives up after a while, so that requests don't pile up behind a hung disk.
    fn send_later(self, tasks: &Tasks, answer: impl Future<Output = Body> + Send + 'static) {
        let answering = tokio::time::timeout(ANSWER_TIME_MAX, answer).then(|answer| async move {
            self.send(answer.unwrap_or_else(|elapsed| refusal(&elapsed))).await;
        });
        tasks.spawn("peer_request", answering);
    }

    /// Sends a response. Ignores a closed stream, which the peer notices by itself.
    async fn send(&self, body: Body) {
        let _ = self.outbox.send(address(self.group_id, 0, self.call_id, body)).await;
    }
}

fn propose_reply(result: Result<quorate_model::Reply, ProposeError>) -> Body {
    use wire::propose_reply::Outcome;
    let mut limit = None;
    let outcome = match result {
        Ok(reply) => Outcome::Reply(reply.encode()),
        Err(ProposeError::NotLeader { leader, term }) => Outcome::NotLeader(wire::NotLeader {
            leader_replica_id: leader.map_or(0, |leader| leader.id.get()),
            leader_node_id: leader.map_or(0, |leader| leader.node.get()),
            term,
        }),
        Err(ProposeError::Overloaded(Overload { setting, limit })) => {
            Outcome::Overloaded(wire::Overloaded { setting: setting.into_owned(), limit })
        }
        Err(ProposeError::NotYetSupported { level, cluster: cluster_level }) => {
            Outcome::NotYetSupported(wire::NotYetSupported { level, cluster_level })
        }
        Err(ProposeError::DiskFull { node, backlog }) => {
            limit = backlog.map(|limit| wire::BacklogLimit {
                bytes: limit.bytes,
                subscription_id: limit.subscription.map(quorate_model::SubscriptionId::get),
            });
            Outcome::FullDiskNodeId(node.get())
        }
        Err(ProposeError::QueueFull(Overload { setting, limit })) => {
            Outcome::QueueFull(wire::Overloaded { setting: setting.into_owned(), limit })
        }
        Err(ProposeError::Unknown { why }) => Outcome::Unknown(why),
        Err(ProposeError::Stopped) => return refusal(&"the group stopped"),
    };
    Body::ProposeReply(wire::ProposeReply { outcome: Some(outcome), backlog: limit })
}
